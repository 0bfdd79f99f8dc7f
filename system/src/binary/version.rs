//! The version of this binary, and the refusal of downgrades.

use std::sync::OnceLock;

use config::K3sVersion;

use crate::{Error, ErrorReason, Result};

/// The number of hexadecimal digits in a build ID, as `cli/build/main.rs` generates the ID.
const ID_LENGTH: usize = 12;
/// The build of a test binary, which does not call [`set_build`].
const TEST_BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "-000000000000");

static BUILD: OnceLock<&str> = OnceLock::new();

/// Sets the build of this binary, in the form `VERSION-ID`. Only the first call has an effect.
pub fn set_build(name: &'static str) {
    BUILD.get_or_init(|| name);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Build<'a> {
    /// The semantic version, for example `0.1.0` or `0.2.0-rc.1`.
    pub version: &'a str,
    /// The hash of the commit and the sources. Empty for an operator image from a registry.
    pub id: &'a str,
}

impl<'a> Build<'a> {
    pub fn own() -> Self {
        Self::parse(BUILD.get().copied().unwrap_or(TEST_BUILD))
    }

    /// Splits `VERSION-ID` or `VERSION`. Does not validate the version.
    pub fn parse(name: &'a str) -> Self {
        let is_id = |id: &str| id.len() == ID_LENGTH && id.chars().all(|c| c.is_ascii_hexdigit());
        let parts = name.rsplit_once('-').filter(|(_, id)| is_id(id));

        let (version, id) = parts.unwrap_or((name, ""));
        Self { version, id }
    }
}

/// Checks that the version `installed`, which `subject` has, is not newer than this binary.
///
/// # Errors
/// Refuses with [`ErrorReason::NewerVersion`]. Fails if `installed` is not a version.
pub fn refuse_downgrade(subject: &str, installed: &str) -> Result<()> {
    let is_downgrade = is_newer(installed, Build::own().version).ok_or_else(|| {
        Error::failed(format!(
            "{subject} has the invalid smartup version {installed:?}"
        ))
    })?;

    if is_downgrade {
        let problem = format!("cannot downgrade {subject}");
        return Err(newer_version_error(&problem, installed));
    }
    Ok(())
}

/// Compares two semantic versions. Returns `None` if a version is invalid.
fn is_newer(version: &str, other: &str) -> Option<bool> {
    // A k3s version is a semantic version with the prefix `v`.
    let parse = |text: &str| format!("v{text}").parse::<K3sVersion>().ok();
    Some(parse(version)? > parse(other)?)
}

/// Returns the refusal for `problem`, which the newer smartup version `installed` causes.
pub fn newer_version_error(problem: &str, installed: &str) -> Error {
    let own = Build::own().version;
    Error::refused(format!(
        "{problem}: smartup {installed} is installed, and this binary is smartup {own}"
    ))
    .with_reason(ErrorReason::NewerVersion)
    .hint(format!("run the command with smartup {installed} or later"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_the_order_of_semantic_versioning() {
        let ordered = ["0.9.0", "0.10.0-rc.9", "0.10.0-rc.10", "0.10.0", "1.0.0"];
        for (a, version) in ordered.iter().enumerate() {
            for (b, other) in ordered.iter().enumerate() {
                assert_eq!(is_newer(version, other), Some(a > b), "{version} {other}");
            }
        }
        assert_eq!(is_newer("latest", "0.1.0"), None);
    }

    #[test]
    fn a_pre_release_is_not_a_build_id() {
        for (name, version, id) in [
            ("0.1.0-1a2b3c4d5e6f", "0.1.0", "1a2b3c4d5e6f"),
            ("0.2.0-rc.1-1a2b3c4d5e6f", "0.2.0-rc.1", "1a2b3c4d5e6f"),
            ("0.2.0-rc.1", "0.2.0-rc.1", ""),
            ("0.1.0", "0.1.0", ""),
        ] {
            assert_eq!(Build::parse(name), Build { version, id });
        }
    }
}
