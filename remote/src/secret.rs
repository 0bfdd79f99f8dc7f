//! A wrapper for secrets in protocol messages.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A secret in a protocol message. The `Debug` output is redacted. The value is transmitted through
/// SSH and through the stdin and stdout of `smartup node`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WireSecret(pub String);

impl fmt::Debug for WireSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}
