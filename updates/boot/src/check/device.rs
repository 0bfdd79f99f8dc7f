//! The syntax that fstab(5) and crypttab(5) share.

use std::fmt::Write as _;

use system::{Machine, Result};

/// Reads a file whose comments can have any encoding. A missing file is empty.
pub(super) fn read_lossy(machine: &Machine, path: &str) -> Result<String> {
    let file = machine.fs.read_optional(path)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&file.content).into_owned())
}

pub(super) fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .map(|line| line.split_whitespace().collect())
}

/// Returns the value of an option in a comma-separated list. A flag has an empty value.
pub(super) fn option<'a>(options: &'a str, name: &str) -> Option<&'a str> {
    options.rsplit(',').find_map(|option| {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        (key == name).then_some(value)
    })
}

/// Returns true if the boot continues without an entry that has these options.
pub(super) fn is_optional(options: &str) -> bool {
    selects(options, "nofail", "fail") || selects(options, "noauto", "auto")
}

/// Returns true if `options` contains `flag`, and no later `opposite` overrides the flag.
pub(super) fn selects(options: &str, flag: &str, opposite: &str) -> bool {
    options
        .rsplit(',')
        .find(|option| [flag, opposite].contains(option))
        == Some(flag)
}

/// Returns the path that systemd waits for, or `None` if `source` is neither a tag nor a path.
/// The escapes in `source` must already be decoded.
pub(super) fn device_path(source: &str) -> Option<String> {
    if source.starts_with('/') {
        return Some(source.to_owned());
    }

    let (tag, value) = source.split_once('=')?;
    if !["UUID", "LABEL", "PARTUUID", "PARTLABEL"].contains(&tag) {
        return None;
    }

    // udev(7) escapes all other ASCII characters in the name of a link.
    let mut path = format!("/dev/disk/by-{}/", tag.to_ascii_lowercase());
    for c in value.trim_matches(['"', '\'']).chars() {
        if !c.is_ascii() || c.is_ascii_alphanumeric() || "#+-.:=@_".contains(c) {
            path.push(c);
        } else {
            let _ = write!(path, "\\x{:02x}", u32::from(c));
        }
    }
    Some(path)
}
