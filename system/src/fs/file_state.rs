//! A snapshot of a file, in the form that the journal stores.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A snapshot of the content, mode and owner of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// The content of the file. The journal stores the content as base64.
    #[serde(with = "base64_bytes")]
    pub content: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The target, if the path is a symbolic link. The other fields then describe the linked file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) link: Option<PathBuf>,
}

mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(d)?;
        STANDARD.decode(text).map_err(serde::de::Error::custom)
    }
}
