//! SHA-256 checksums and hexadecimal encoding.

use sha2::{Digest as _, Sha256};

/// Returns the SHA-256 of `content` in lowercase hexadecimal, which is the format of the journal.
pub(crate) fn sha256_hex(content: &[u8]) -> String {
    encode_hex(&Sha256::digest(content))
}

/// Encodes bytes as lowercase hexadecimal, for example to format a checksum.
pub fn encode_hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut s, b| {
        let _ = write!(s, "{b:02x}");
        s
    })
}
