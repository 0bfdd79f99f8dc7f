//! The version of k3s, and the order of versions.

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

/// A k3s version with a total order, for example `v1.31.2+k3s1` or `v1.31.2-rc1+k3s1`.
///
/// The k3s revision after the `+` is optional and can contain any text, because a node can run a
/// custom build. Use [`crate::ReleaseReference`] for a version that becomes part of a URL or a
/// path. The serialized form is the original string.
///
/// # Examples
/// ```
/// use config::K3sVersion;
///
/// let version: K3sVersion = "v1.31.10+k3s1".parse()?;
/// assert_eq!(version.minor(), (1, 31));
/// assert!(version > "v1.31.9+k3s2".parse::<K3sVersion>()?);
/// assert!(version > "v1.31.10-rc1+k3s1".parse::<K3sVersion>()?);
/// assert!("1.31".parse::<K3sVersion>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
#[display("{text}")]
pub struct K3sVersion {
    /// The parsed components of the k3s version. The box keeps the enums and futures that contain a
    /// version small.
    parts: Box<VersionParts>,
    text: String,
}

/// The components of a version, from the most significant to the least significant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct VersionParts {
    major: u64,
    minor: u64,
    patch: u64,
    stage: ReleaseStage,
    /// The k3s revision, which follows the `+`.
    revision: Vec<VersionPiece>,
    revision_stage: ReleaseStage,
}

/// The stage of a k3s version: a pre-release, which has a suffix after a dash, or a final release.
/// A pre-release sorts before the final release.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum ReleaseStage {
    PreRelease(Vec<VersionPiece>),
    Released,
}

/// A run of digits or of other characters in a version. Digits compare numerically, so `k3s10`
/// sorts after `k3s2`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum VersionPiece {
    Number(u64),
    Text(String),
}

fn parse_pieces(text: &str) -> Option<Vec<VersionPiece>> {
    let mut rest = text;
    let mut found = Vec::new();

    while let Some(first) = rest.chars().next() {
        let digits = first.is_ascii_digit();
        let end = rest
            .find(|c: char| c.is_ascii_digit() != digits)
            .unwrap_or(rest.len());
        let (piece, more) = rest.split_at(end);

        found.push(if digits {
            VersionPiece::Number(piece.parse().ok()?)
        } else {
            VersionPiece::Text(piece.to_owned())
        });
        rest = more;
    }
    Some(found)
}

fn parse_stage(text: &str) -> Option<(&str, ReleaseStage)> {
    match text.split_once('-') {
        Some((before, stage)) => Some((before, ReleaseStage::PreRelease(parse_pieces(stage)?))),
        None => Some((text, ReleaseStage::Released)),
    }
}

impl VersionParts {
    fn parse(text: &str) -> Option<Self> {
        let number = text.strip_prefix('v')?;
        let (core, revision) = number.split_once('+').unwrap_or((number, ""));
        let (core, stage) = parse_stage(core)?;
        let (revision, revision_stage) = parse_stage(revision)?;

        // A node can report any version. Parse each number as a `u32`, so that additions in `u64`
        // cannot overflow.
        let mut numbers = core
            .split('.')
            .map(|n| n.parse::<u32>().ok().map(u64::from));
        let major = numbers.next()??;
        let minor = numbers.next()??;
        let patch = numbers.next()??;

        let parts = Self {
            major,
            minor,
            patch,
            stage,
            revision: parse_pieces(revision)?,
            revision_stage,
        };
        numbers.next().is_none().then_some(parts)
    }
}

impl K3sVersion {
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the major and minor version of Kubernetes, for example `(1, 31)`.
    pub fn minor(&self) -> (u64, u64) {
        (self.parts.major, self.parts.minor)
    }

    /// Returns the first number of the version, for example 1 for `v1.31.2+k3s1`.
    pub fn major_number(&self) -> u64 {
        self.parts.major
    }

    /// Returns the second number of the version, for example 31 for `v1.31.2+k3s1`.
    pub fn minor_number(&self) -> u64 {
        self.parts.minor
    }
}

impl FromStr for K3sVersion {
    type Err = InvalidInput;
    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let parts = VersionParts::parse(text).ok_or_else(|| {
            InvalidInput::new(
                "k3s version",
                text,
                "expected a version such as v1.31.2+k3s1",
            )
        })?;
        Ok(Self {
            parts: Box::new(parts),
            text: text.to_owned(),
        })
    }
}

impl fmt::Debug for K3sVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "K3sVersion({:?})", self.as_str())
    }
}

string_serde!(K3sVersion);

#[cfg(test)]
mod tests {
    use super::*;

    fn v(text: &str) -> K3sVersion {
        text.parse().unwrap()
    }

    #[test]
    fn orders_versions_and_rejects_invalid_versions() {
        let sorted = [
            "v1.9.9",
            "v1.30.2-rc2+k3s1",
            "v1.30.2-rc10+k3s1",
            "v1.30.2+k3s1-rc1",
            "v1.30.2+k3s1",
            "v1.30.2+k3s2",
            "v1.30.2+k3s10",
            "v1.30.10+k3s1",
            "v2.0.0",
        ];
        for pair in sorted.windows(2) {
            assert!(v(pair[0]) < v(pair[1]), "{pair:?}");
        }
        for bad in [
            "",
            "1.30.2",
            "v1.30",
            "v1.30.2.1",
            "v1.x.2",
            "v1.99999999999999999999.1",
            "v1.18446744073709551615.1",
        ] {
            assert_eq!(
                bad.parse::<K3sVersion>().unwrap_err().to_string(),
                format!("invalid k3s version '{bad}': expected a version such as v1.31.2+k3s1")
            );
        }
    }
}
