#!/usr/bin/env bash
# The Rust crate procfs-core 0.18.0 does not decode a space in a mount point.
#
# The kernel writes a space, a tab, a newline and a backslash in its mount tables as octal escapes, such as \040
# (getmntent(3)). For /proc/mounts, the crate decodes every escape except that of the space. For mountinfo, the
# crate decodes none. The returned path then does not exist, so a caller cannot unmount the file system, and
# does not recognize the directory as a mount point.
#
# Seen:
#   mounts: "/mnt/a\\040b"
#   mounts: "/mnt/a\tb"
#   mountinfo: "/mnt/a\\040b"
#   mountinfo: "/mnt/a\\011b"
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat > Cargo.toml << 'TOML'
[package]
name = "mounts"
version = "0.0.0"
edition = "2021"
[dependencies]
procfs-core = { version = "=0.18.0", default-features = false }
TOML
cat > src/main.rs << 'RUST'
use procfs_core::{process::MountInfo, FromBufRead, MountEntry};

fn main() {
    let paths = [r"/mnt/a\040b", r"/mnt/a\011b"];
    for path in paths {
        let line = format!("tmpfs {path} tmpfs rw 0 0\n");
        let entries = Vec::<MountEntry>::from_buf_read(line.as_bytes()).unwrap();
        println!("mounts: {:?}", entries[0].fs_file);
    }
    for path in paths {
        let line = format!("40 25 0:35 / {path} rw - tmpfs tmpfs rw");
        println!("mountinfo: {:?}", MountInfo::from_line(&line).unwrap().mount_point);
    }
}
RUST
cargo run --quiet | tee seen
diff seen - << 'SEEN'
mounts: "/mnt/a\\040b"
mounts: "/mnt/a\tb"
mountinfo: "/mnt/a\\040b"
mountinfo: "/mnt/a\\011b"
SEEN
