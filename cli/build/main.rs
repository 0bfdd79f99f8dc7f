//! Sets `SMARTUP_COMMIT` to the Git commit, and `SMARTUP_BUILD_ID` to a hash of the commit and of
//! smartup's sources. Only this crate reads the values, so a commit rebuilds no other crate.
//!
//! The ID is part of the operator's image tag. Binaries for different CPU architectures have the
//! same ID, so that one DaemonSet can run on all nodes.

mod link;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The path of the Cargo workspace root, relative to this crate.
const ROOT: &str = "..";
/// The directories whose content is not part of the binary, and therefore not of the build ID.
const EXCLUDED: [&str; 3] = ["fake-api", "integration", "target"];

/// The initial value of the 64-bit FNV-1a hash that computes the build ID. The ID distinguishes
/// builds, and is not a security measure.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

fn main() -> io::Result<()> {
    link::configure()?;

    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=SMARTUP_COMMIT={commit}");

    // The commit is part of the binary, and an image tag must not name two different binaries.
    let mut hash = extend_hash(FNV_OFFSET_BASIS, commit.bytes());
    for path in source_files()? {
        // A new file needs no trigger, because an existing file must change to include it.
        println!("cargo::rerun-if-changed={}", path.display());
        let content = fs::read(&path)?;
        let header = format!("{}\0{}\0", path.display(), content.len());
        hash = extend_hash(hash, header.bytes().chain(content));
    }
    println!("cargo::rustc-env=SMARTUP_BUILD_ID={:012x}", hash >> 16);
    Ok(())
}

fn extend_hash(hash: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(hash, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    })
}

/// Returns `$SMARTUP_COMMIT`, or else the commit of the checkout. Returns `None` if the sources are
/// not a Git checkout.
fn commit() -> Option<String> {
    println!("cargo::rerun-if-env-changed=SMARTUP_COMMIT");
    if let Ok(commit) = std::env::var("SMARTUP_COMMIT") {
        return Some(commit);
    }

    // Each commit appends to the reflog. A missing trigger file would cause a rebuild every time.
    let directory = PathBuf::from(rev_parse("--absolute-git-dir")?);
    for path in ["HEAD", "logs/HEAD"].map(|name| directory.join(name)) {
        if path.exists() {
            println!("cargo::rerun-if-changed={}", path.display());
        }
    }
    rev_parse("HEAD")
}

/// Runs `git rev-parse`. The explicit `--git-dir` excludes a repository in a parent directory.
fn rev_parse(argument: &str) -> Option<String> {
    let args = ["-C", ROOT, "--git-dir=.git", "rev-parse", argument];
    let output = Command::new("git").args(args).output().ok()?;

    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns the sorted paths of the lock file, the Cargo manifests, the code and the templates.
fn source_files() -> io::Result<Vec<PathBuf>> {
    let root = Path::new(ROOT);
    let mut files = vec![root.join("Cargo.lock"), root.join("Cargo.toml")];
    collect_files(&root.join("templates"), &mut files)?;
    for directory in subdirectories(root)? {
        // A layer, such as `updates`, can have one crate in each subdirectory.
        let nested = subdirectories(&directory)?;
        for candidate in nested.into_iter().chain([directory]) {
            let manifest = candidate.join("Cargo.toml");
            if manifest.is_file() {
                files.push(manifest);
                collect_files(&candidate.join("src"), &mut files)?;
            }
        }
    }

    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns the subdirectories of `directory`, except hidden and [`EXCLUDED`] directories.
fn subdirectories(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_excluded = name.starts_with('.') || EXCLUDED.contains(&name.as_str());
        if entry.file_type()?.is_dir() && !is_excluded {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Adds all files below `directory`, except hidden files, editor backups and test snapshots.
fn collect_files(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_snapshot = name.split('.').skip(1).any(|part| part == "snap");
        if name.starts_with('.') || name.ends_with('~') || is_snapshot {
            continue;
        }
        if entry.file_type()?.is_dir() {
            collect_files(&entry.path(), files)?;
        } else {
            files.push(entry.path());
        }
    }
    Ok(())
}
