//! SHA-256 checksums and hexadecimal encoding.

use ring::digest::{SHA256, digest};

/// Returns the SHA-256 of `content` in lowercase hexadecimal, which is the format of the journal.
pub fn sha256_hex(content: &[u8]) -> String {
    encode_hex(digest(&SHA256, content).as_ref())
}

/// Encodes bytes as lowercase hexadecimal, for example to format a checksum.
pub fn encode_hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut s, b| {
        let _ = write!(s, "{b:02x}");
        s
    })
}
