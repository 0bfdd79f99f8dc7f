//! The version of this binary.

use std::sync::OnceLock;

/// The number of hexadecimal digits in a build ID, as `cli/build.rs` generates the ID.
const ID_LENGTH: usize = 12;
/// The build of a test binary, which does not call [`set_build`].
const TEST_BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), "-000000000000");

static BUILD: OnceLock<&str> = OnceLock::new();

/// Sets the build of this binary, in the form `VERSION-ID`. Only the first call has an effect.
pub fn set_build(name: &'static str) {
    BUILD.get_or_init(|| name);
}

/// A build of smartup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Build<'a> {
    /// The semantic version, for example `0.1.0` or `0.2.0-rc.1`.
    pub version: &'a str,
    /// The hash of the commit and the sources. Empty for an operator image from a registry.
    pub id: &'a str,
}

impl<'a> Build<'a> {
    /// Returns the build of this binary.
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

#[cfg(test)]
mod tests {
    use super::*;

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
