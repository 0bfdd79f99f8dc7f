#!/usr/bin/env python3
"""Generates the seed corpus and the dictionary for a fuzz target. Usage: integration/fuzz/seeds.py TARGET

The seeds are the string literals in the tests, and the fixtures, of the directories that the target uses. corpus/TARGET gets one file per seed and parser,
whose first byte selects the parser. libFuzzer keeps the seeds that add coverage. corpus/TARGET.dict lists the strings and field names in the code.
"""
import hashlib
import json
import pathlib
import re
import sys

FUZZ = pathlib.Path(__file__).resolve().parent
ROOT = FUZZ.parent.parent
TEXT = re.compile(r'(?<![\w\'])(?:b?r(#*)"(?P<raw>.*?)"\1|b?"(?P<text>(?:[^"\\]|\\.)*)")', re.S)
FIELD = re.compile(r"^\s*(?:pub(?:\(\w+\))? )?([a-z]\w+): ", re.M)
ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "0": "\0"}
# Inputs that no test contains as a single literal. NUL separates the outputs of consecutive commands.
EXTRA_SEEDS = {
    "host": [
        "set default='0>0'\nsubmenu 'More' --id more {\nmenuentry 'Linux' --id gnulinux-6.1-advanced {\n"
        "linux /vmlinuz-6.1 ro -- single\ninitrd /initrd.img-6.1\n}\n}\n"
    ],
    "packages": [
        "installed lab-good=1-1 lab-good=1-1\n\0Package: lab-good\nVersion: 2-1\nSize: 1\n\0"
        "@lab-good=2-1\nlab-good (2-1) stable;\nCVE-2026-0001\n -- Lab <lab@example.com>  Tue, 01 Dec 2026 10:00:00 +0000\n\0lab-good\n"
    ],
}


def unescape(text):
    text = re.sub(r"\\\n\s*", "", text)
    text = re.sub(r"\\u\{([0-9a-fA-F]+)\}|\\x([0-9a-fA-F]{2})", lambda m: chr(int(m[1] or m[2], 16)), text)
    return re.sub(r"\\(.)", lambda m: ESCAPES.get(m[1], m[1]), text, flags=re.S)


def texts(code):
    for match in TEXT.finditer(re.sub(r"^\s*//.*$", "", code, flags=re.M)):
        yield match["raw"] if match["raw"] is not None else unescape(match["text"])


def objects(code):
    """Yields the body of each json!(…) that is valid JSON after its Rust expressions are replaced with strings."""
    for start in (match.end() for match in re.finditer(r"json!\(", code)):
        depth, end = 1, start
        while depth and end < len(code):
            depth += {"(": 1, ")": -1}.get(code[end], 0)
            end += 1
        text = re.sub(r"(?<=\d)_(?=\d)", "", code[start:end - 1])
        text = re.sub(r"([:\[,]\s*)(?!true|false|null)&?[A-Za-z_][^,\]}]*", r'\1"x"', text)
        try:
            yield json.dumps(json.loads(re.sub(r",(\s*[\]}])", r"\1", text)))
        except ValueError:
            pass


def main(target):
    source = (FUZZ / "targets" / f"{target}.rs").read_text()
    parsers = sorted(set(re.findall(r"b'([a-z])'", source)))
    crates = {ROOT / name.replace("_", "/") for name in re.findall(r"\b(\w+)::", source)}
    directories = {crate for crate in crates if (crate / "Cargo.toml").exists() and crate != FUZZ}
    directories |= {(FUZZ / "targets" / path).parent for path in re.findall(r'#\[path = "(.*)"\]', source)}
    seeds, words = set(EXTRA_SEEDS.get(target, [])), set()
    for path in (path for directory in directories for path in directory.rglob("*")):
        if path.suffix == ".rs":
            code, _, tests = path.read_text().partition("#[cfg(test)]")
            if path.name.endswith("tests.rs") or "tests" in path.relative_to(ROOT).parts:
                code, tests = "", code + tests
            seeds.update(texts(tests), objects(tests))
            words.update(word for word in [*texts(code), *FIELD.findall(code)] if 2 <= len(word) <= 32)
        elif path.is_file() and path.stat().st_size < 1 << 14:
            seeds.add(path.read_text(errors="replace"))
    corpus = FUZZ / "corpus" / target
    corpus.mkdir(parents=True, exist_ok=True)
    for content in ((parser + seed).encode() for seed in seeds for parser in parsers):
        (corpus / hashlib.sha1(content).hexdigest()).write_bytes(content)
    escaped = ("".join(f"\\x{byte:02x}" for byte in word.encode()) for word in sorted(words))
    (FUZZ / "corpus" / f"{target}.dict").write_text("".join(f'"{word}"\n' for word in escaped))
    print(f"{target}: {len(seeds)} seeds for {len(parsers)} parsers, {len(words)} words")


main(sys.argv[1])
