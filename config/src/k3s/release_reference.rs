//! A reference to a k3s release that a host can download.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::names::string_serde;
use crate::{InvalidInput, K3sVersion};

/// The version of a published k3s release, with an optional SHA-256 checksum that pins the binary.
///
/// The text form is `v1.31.2+k3s1` or `v1.31.2+k3s1@sha256:0123…`. The version contains only
/// characters that are safe in a download URL and in a path.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ReleaseReference {
    version: K3sVersion,
    sha256: Option<String>,
}

impl ReleaseReference {
    /// The release that `smartup init` installs on a host without k3s. Keep this value at a version
    /// that docs/getting-started/requirements.md lists as tested.
    pub const DEFAULT: &'static str = "v1.36.3+k3s1";

    /// Creates a reference to the release `version`. `sha256` is the checksum of the binary in
    /// lowercase hexadecimal. Returns `None` if the checksum is malformed, or if the version does
    /// not have the form of a release, such as `v1.31.2+k3s1`.
    pub fn new(version: K3sVersion, sha256: Option<&str>) -> Option<Self> {
        let name = version.as_str();
        let is_valid = name
            .strip_prefix('v')
            .and_then(|number| number.split_once("+k3s"))
            .is_some_and(|(core, build)| starts_with_digit(core) && starts_with_digit(build))
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
            && sha256.is_none_or(is_sha256_hex);
        is_valid.then(|| Self {
            version,
            sha256: sha256.map(str::to_owned),
        })
    }

    /// Returns the version of the release, for example `v1.31.2+k3s1`.
    pub fn version(&self) -> &K3sVersion {
        &self.version
    }

    /// Returns the pinned SHA-256 checksum of the binary in hexadecimal. `None` means that the
    /// checksum file of the release determines the checksum.
    pub fn sha256(&self) -> Option<&str> {
        self.sha256.as_deref()
    }
}

impl FromStr for ReleaseReference {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let (name, sha256) = s.split_once(CHECKSUM_SEPARATOR).unzip();
        let version = name.unwrap_or(s).parse::<K3sVersion>().ok();
        let reference = version.and_then(|version| Self::new(version, sha256));
        reference.ok_or_else(|| {
            InvalidInput::new(
                "k3s version",
                s,
                "must be a k3s release such as v1.31.2+k3s1, optionally with the checksum of the \
                 binary (v1.31.2+k3s1@sha256:...)",
            )
        })
    }
}

impl fmt::Display for ReleaseReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.version.as_str())?;
        match &self.sha256 {
            Some(sha256) => write!(f, "{CHECKSUM_SEPARATOR}{sha256}"),
            None => Ok(()),
        }
    }
}

string_serde!(ReleaseReference);

fn starts_with_digit(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_digit())
}

/// Returns true if `text` is a SHA-256 checksum in lowercase hexadecimal.
fn is_sha256_hex(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// The separator between a release name and the SHA-256 checksum of the binary.
const CHECKSUM_SEPARATOR: &str = "@sha256:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases() {
        for release in ["v1.31.2+k3s1", "v1.37.2+k3s1", "v1.31.0-rc2+k3s1"] {
            assert_eq!(
                release.parse::<ReleaseReference>().unwrap().to_string(),
                release
            );
        }
        let digest = "0f".repeat(32);
        let pinned: ReleaseReference = format!("v1.31.2+k3s1@sha256:{digest}").parse().unwrap();
        assert_eq!(
            (pinned.version().as_str(), pinned.sha256()),
            ("v1.31.2+k3s1", Some(digest.as_str()))
        );
        for bad in [
            "",
            "v",
            "v1.31.2+k3s1@sha256:0f",
            "v1.31.2+k3s1@md5:0f",
            "1.31",
            "v1.31.2",
            "v1.31.2-k3s1",
            "v1/2",
            "latest",
            "v1..\n",
            "./v1.37.2+k3s1",
            "versions",
            "target/debug/k3s",
        ] {
            assert!(bad.parse::<ReleaseReference>().is_err(), "{bad}");
        }
        assert_eq!(pinned.to_string(), format!("v1.31.2+k3s1@sha256:{digest}"));
    }

    /// Otherwise, the first `apply` to a single node would change the version of k3s.
    #[test]
    fn the_example_config_has_the_default_release() {
        let release: ReleaseReference = ReleaseReference::DEFAULT.parse().unwrap();
        assert!(crate::file::EXAMPLE.contains(&format!("\n  version: {release}\n")));
    }
}
