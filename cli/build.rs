//! Sets `SMARTUP_BUILD_ID` to a hash of smartup's sources.
//!
//! The ID is part of the operator's image tag. Binaries for different CPU architectures have the
//! same ID, so that one DaemonSet can run on all nodes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The path of the Cargo workspace root, relative to this crate.
const ROOT: &str = "..";
/// The test crates of the workspace. The build ID excludes their sources, because these crates are
/// not part of the binary.
const TEST_CRATES: [&str; 3] = ["fuzz", "integration", "simulation"];

/// The initial value of the 64-bit FNV-1a hash that computes the build ID. The ID distinguishes
/// builds, and is not a security measure.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

fn main() -> io::Result<()> {
    let mut hash = FNV_OFFSET_BASIS;
    for path in source_files()? {
        // A new file needs no trigger, because an existing file must change to include it.
        println!("cargo::rerun-if-changed={}", path.display());
        let content = fs::read(&path)?;
        let header = format!("{}\0{}\0", path.display(), content.len());
        for byte in header.bytes().chain(content) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
    }
    println!("cargo::rustc-env=SMARTUP_BUILD_ID={:012x}", hash >> 16);
    Ok(())
}

/// Returns the sorted paths of the lock file, the Cargo manifests, the code and the templates.
fn source_files() -> io::Result<Vec<PathBuf>> {
    let root = Path::new(ROOT);
    let mut files = vec![root.join("Cargo.lock"), root.join("Cargo.toml")];
    for entry in fs::read_dir(root)? {
        let directory = entry?.path();
        let manifest = directory.join("Cargo.toml");
        if !manifest.is_file() || TEST_CRATES.iter().any(|name| directory.ends_with(name)) {
            continue;
        }
        if directory.ends_with("templates") {
            collect_files(&directory, &mut files)?;
        } else if directory.join("src").is_dir() {
            files.push(manifest);
            collect_files(&directory.join("src"), &mut files)?;
        }
    }
    files.sort();
    Ok(files)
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
