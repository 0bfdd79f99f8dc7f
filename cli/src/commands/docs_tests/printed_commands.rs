//! Parses the smartup commands in hints, remedies and the documentation.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};

use crate::commands::tests::smartup_invocations;
use crate::commands::usage_tip::parse_command_line;

/// The files and directories whose text no user sees.
const SKIPPED: [&str; 6] = [
    "docs_tests",
    "integration",
    "node_modules",
    "target",
    "tests",
    "tests.rs",
];

/// The values that can replace a placeholder such as `ROLE` or `{package}`.
const SAMPLES: [&str; 5] = [
    "agent",
    "10.0.0.10",
    "CVE-2026-1000",
    "bash=5",
    "v1.36.3+k3s1",
];

#[derive(Clone, Copy, PartialEq)]
enum Usage {
    /// The reader is expected to run the command as it is.
    Instruction,
    /// The text only names a command or a flag, so required arguments can be missing.
    Mention,
}

fn source_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.starts_with('.') || SKIPPED.contains(&name) {
            continue;
        }

        if path.is_dir() {
            files.extend(source_files(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Returns the commands in backticks. `is_instruction` receives the text before and after a command.
fn inline_commands(text: &str, is_instruction: fn(&str, &str) -> bool) -> Vec<(String, Usage)> {
    let text = text.replace('\n', " ");
    let parts: Vec<_> = text.split('`').collect();

    let mut commands = Vec::new();
    for window in parts.windows(3) {
        let code = window[1]
            .trim_start_matches("sudo ")
            .trim_start_matches("kubectl ");
        // `smartup namespaces=...` lists the publisher's key, and is not a command.
        if !code.starts_with("smartup ") || code.starts_with("smartup namespaces=") {
            continue;
        }

        let usage = if is_instruction(window[0], window[2]) {
            Usage::Instruction
        } else {
            Usage::Mention
        };
        commands.push((code.to_owned(), usage));
    }
    commands
}

/// Returns the commands in Rust strings. Each is an instruction, unless the word "command" follows.
fn commands_in_source(source: &str) -> Vec<(String, Usage)> {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines: Vec<_> = source
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with("//"))
        .collect();
    let text = lines.join("\n").replace("\\\n", "");

    inline_commands(&text, |_, after| !after.starts_with(" command"))
}

/// Returns the commands of a page. The instructions are in code blocks, or follow the word "run".
fn commands_in_page(page: &str) -> Vec<(String, Usage)> {
    let mut commands = inline_commands(page, |before, _| {
        before.trim_end().to_lowercase().ends_with("run")
    });

    for block in page.split("```").skip(1).step_by(2) {
        for line in block.replace("\\\n", " ").lines().map(str::trim) {
            let code = match line.split_once(' ') {
                Some((prompt, rest)) if prompt != "#" && prompt.ends_with(['$', '#']) => rest,
                _ if line.starts_with("smartup ") || line.starts_with("sudo smartup ") => line,
                _ => continue,
            };

            let is_diagram = code.contains('─');
            if !is_diagram {
                commands.push((code.to_owned(), Usage::Instruction));
            }
        }
    }
    commands
}

fn is_placeholder(word: &str) -> bool {
    let name = word.split_once('@').map_or(word, |(name, _)| name);
    name.starts_with('{') || name.chars().all(|c| c.is_ascii_uppercase() || c == '_')
}

/// Returns true if clap accepts `words`, with suitable values for their placeholders.
fn parses(words: &[String], usage: Usage) -> bool {
    let arguments: Vec<_> = words.iter().map(OsString::from).collect();
    let Err(error) = parse_command_line(&arguments) else {
        return true;
    };

    let context = |kind: ContextKind| error.get(kind).map_or_default(ToString::to_string);
    let argument = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue);
    let parses_with = |placeholder: &str, sample: &str| {
        let Some(index) = words.iter().position(|word| word == placeholder) else {
            return false;
        };
        let mut filled = words.to_vec();
        sample.clone_into(&mut filled[index]);
        parses(&filled, usage)
    };

    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => usage == Usage::Mention,
        ErrorKind::InvalidValue if value.is_empty() => usage == Usage::Mention,
        // The date of an example must not fail the test when that date has passed.
        ErrorKind::ValueValidation if argument.starts_with("--until") => {
            value.parse::<jiff::civil::Date>().is_ok()
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            is_placeholder(&value) && SAMPLES.iter().any(|sample| parses_with(&value, sample))
        }
        ErrorKind::UnknownArgument => parses_with("{target_flag}", "--local"),
        _ => false,
    }
}

fn invalid_commands(commands: &[(String, Usage)]) -> Vec<String> {
    let mut invalid = Vec::new();
    for (code, usage) in commands {
        for words in smartup_invocations(code) {
            // The name alone is an argument, for example in `journalctl -t smartup`.
            if words.len() > 1 && !parses(&words, *usage) {
                invalid.push(words.join(" "));
            }
        }
    }
    invalid
}

#[test]
fn every_printed_command_parses() {
    let mut invalid = Vec::new();
    for path in source_files(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))) {
        let read = || fs::read_to_string(&path).unwrap();
        let commands = match path.extension().unwrap_or_default().to_str() {
            Some("rs") => commands_in_source(&read()),
            Some("md" | "tera" | "yaml") => commands_in_page(&read()),
            _ => continue,
        };

        for command in invalid_commands(&commands) {
            invalid.push(format!("{}: {command}", path.display()));
        }
    }

    assert!(invalid.is_empty(), "{invalid:#?}");
}

#[test]
fn only_a_mention_can_omit_required_arguments() {
    let source = "use `smartup updates \\\n  approve`, `smartup token create --role {role}` or \
                  the same `smartup remove` command";
    assert_eq!(
        invalid_commands(&commands_in_source(source)),
        ["smartup updates approve"]
    );

    let page = "See `smartup remove` and `smartup updates state`. Run `smartup reboot`.\n\
                ```\nnode1# smartup apply --wait\n```";
    assert_eq!(
        invalid_commands(&commands_in_page(page)),
        [
            "smartup updates state",
            "smartup reboot",
            "smartup apply --wait"
        ]
    );
}
