//! The cache and state directories of the lab. Both are outside the repository.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Result, anyhow};

/// Returns the directory for build results that all labs share. Uses `$SMARTUP_LAB_CACHE` if set,
/// and otherwise `smartup-lab` in `$XDG_CACHE_HOME` or `~/.cache`.
pub fn cache() -> Result<PathBuf> {
    let set = |name: &str| {
        std::env::var_os(name)
            .filter(|value: &OsString| !value.is_empty())
            .map(PathBuf::from)
    };
    set("SMARTUP_LAB_CACHE")
        .or_else(|| Some(set("XDG_CACHE_HOME")?.join("smartup-lab")))
        .or_else(|| Some(set("HOME")?.join(".cache/smartup-lab")))
        .ok_or_else(|| anyhow!("cannot determine the lab's cache directory; set SMARTUP_LAB_CACHE"))
}

/// Returns the state directory of the running labs. Uses `$SMARTUP_LAB_STATE` if set, and otherwise
/// `/var/tmp/smartup-lab`. The directory must not be on an overlay file system.
pub fn state() -> PathBuf {
    std::env::var_os("SMARTUP_LAB_STATE")
        .filter(|value| !value.is_empty())
        .map_or_else(|| PathBuf::from("/var/tmp/smartup-lab"), PathBuf::from)
}
