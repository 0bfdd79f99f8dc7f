#!/usr/bin/env bash
# The Rust crate ssh-key 0.6.7 cannot parse 1 in 256 ECDSA P-256 keys from OpenSSH. 0.7.0 parses all keys.
#
# OpenSSH (9.2 here) writes the private scalar without leading zeros, so the scalar has 31 bytes instead of 32
# if the first byte is 0. ssh-key 0.6.7 requires 32 bytes. Every application that uses the crate rejects such
# a key, with or without a passphrase, although `ssh` accepts the key. russh up to 0.65 used a pre-release of
# 0.7 with the same bug. The symptom is a key that "is invalid" or a passphrase that is "wrong", on 1 in 256
# machines of a fleet whose keys are generated in the same way.
#
# Seen:
#   ssh-key 0.6.7: a key of 32 bytes: read
#   ssh-key 0.6.7: a key of 31 bytes: length invalid
#   ssh-key 0.7.0: a key of 31 bytes: read
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

# Generates keys until the private scalar has the length $1, in bytes as two hexadecimal digits.
key() {
    until [ -f "$1" ] && grep -v -- ----- "$1" | base64 -d | od -An -v -tx1 | tr -d ' \n' | grep -q "000000$1"; do
        rm -f "$1" "$1.pub"
        ssh-keygen -q -t ecdsa -b 256 -C '' -N '' -f "$1"
    done
}
key 20
key 1f

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "reads"
version = "0.0.0"
edition = "2021"
[dependencies]
old = { package = "ssh-key", version = "=0.6.7" }
new = { package = "ssh-key", version = "=0.7.0" }
TOML
cat >src/main.rs <<'RUST'
fn main() {
    let file = |name| std::fs::read_to_string(name).unwrap();
    let told = |result: Result<(), String>| result.err().unwrap_or("read".into());
    let old = |name| told(old::PrivateKey::from_openssh(file(name)).map(drop).map_err(|e| e.to_string()));
    let new = |name| told(new::PrivateKey::from_openssh(file(name)).map(drop).map_err(|e| e.to_string()));
    println!("ssh-key 0.6.7: a key of 32 bytes: {}", old("20"));
    println!("ssh-key 0.6.7: a key of 31 bytes: {}", old("1f"));
    println!("ssh-key 0.7.0: a key of 31 bytes: {}", new("1f"));
}
RUST
cargo run --quiet | tee seen
diff seen - <<'SEEN'
ssh-key 0.6.7: a key of 32 bytes: read
ssh-key 0.6.7: a key of 31 bytes: length invalid
ssh-key 0.7.0: a key of 31 bytes: read
SEEN
