//! Issues join tokens, and locates the tokens of an unfinished rotation.

pub mod join_token;

use std::path::{Path, PathBuf};

use system::Host;

/// Returns the path of the file that stores the new tokens of an unfinished token rotation.
pub(crate) fn pending_tokens_path() -> PathBuf {
    Path::new(Host::STATE).join("token-rotation")
}
