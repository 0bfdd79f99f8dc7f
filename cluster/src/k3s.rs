//! Releases, mirrors and flags of k3s.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::names::string_serde;
use crate::{InvalidInput, check_setting, k3s_keys};

/// A release of k3s, as in `v1.31.2+k3s1`; pinned to one binary where the SHA-256 of that follows,
/// as in `v1.31.2+k3s1@sha256:0123…`. The release becomes a part of a URL.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct K3sVersion(String);

impl FromStr for K3sVersion {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let (release, digest) = s.split_once(PIN).unzip();
        let release = release.unwrap_or(s);
        let (kubernetes, build) = release
            .strip_prefix('v')
            .and_then(|number| number.split_once("+k3s"))
            .unwrap_or_default();
        if starts_with_digit(kubernetes)
            && starts_with_digit(build)
            && digest.is_none_or(is_sha256_hex)
            && release
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        {
            Ok(Self(s.to_owned()))
        } else {
            Err(InvalidInput::new(
                "k3s version",
                s,
                "must be a k3s release such as v1.31.2+k3s1, optionally with the checksum of the \
                 binary (v1.31.2+k3s1@sha256:...)",
            ))
        }
    }
}

/// True if this part of a version begins with a digit.
fn starts_with_digit(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_digit())
}

/// True if the text is a SHA-256 in lower-case hexadecimal digits.
fn is_sha256_hex(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// Between a release and the SHA-256 of its binary.
const PIN: &str = "@sha256:";

impl K3sVersion {
    /// The release alone.
    pub fn release(&self) -> &str {
        self.0
            .split_once(PIN)
            .map_or(&self.0, |(release, _)| release)
    }

    /// SHA-256 of the binary, in hexadecimal; None: any that the release's own list names.
    pub fn sha256(&self) -> Option<&str> {
        self.0.split_once(PIN).map(|(_, digest)| digest)
    }
}

/// Base URL of a mirror of k3s's releases, laid out as k3s's own: `URL/VERSION/k3s`. Without a
/// slash at its end.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct K3sMirror(String);

impl FromStr for K3sMirror {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let host = s
            .strip_prefix("https://")
            .or_else(|| s.strip_prefix("http://"));
        match host.map(|h| h.trim_end_matches('/')) {
            Some(h)
                if !h.is_empty() && !h.contains(|c: char| c.is_whitespace() || c.is_control()) =>
            {
                Ok(Self(s.trim_end_matches('/').to_owned()))
            }
            _ => Err(InvalidInput::new(
                "mirror",
                s,
                "must be an HTTP or HTTPS URL",
            )),
        }
    }
}

/// A k3s setting in the form of a flag, for example `--disable=traefik`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct K3sArg(String);

impl K3sArg {
    /// Returns the config key and the value. The value of a flag without `=` is `true`.
    pub(crate) fn setting(&self) -> (&str, &str) {
        let flag = self.0.trim_start_matches('-');
        let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
        (k3s_keys::canonical(key), value)
    }
}

impl FromStr for K3sArg {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |why: &str| Err(InvalidInput::new("k3s flag", s, why));
        // k3s accepts one dash or two dashes.
        let flag = s.trim_start_matches('-');
        // This check is first, because the other errors print the value, which can be a secret.
        let (key, value) = flag
            .split_once(|c: char| c == '=' || c.is_whitespace())
            .unwrap_or((flag, "true"));
        check_setting(key, value)?;
        let name = flag.split_once('=').map_or(flag, |(name, _)| name);
        if !s.starts_with('-')
            || name.is_empty()
            || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        {
            return bad("must have the form --flag or --flag=value, for example --disable=traefik");
        }
        if name == flag && k3s_keys::is_list(name) {
            return bad("requires a value, in the form --flag=value");
        }
        if s.contains(char::is_control) {
            return bad("must not contain control characters");
        }
        Ok(Self(s.to_owned()))
    }
}

macro_rules! text {
    ($($t:ty),*) => {$(
        impl $t {
            /// Flag as it was written.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $t {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        string_serde!($t);
    )*};
}

text!(K3sVersion, K3sMirror, K3sArg);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags() {
        assert_eq!(
            "--disable=traefik".parse::<K3sArg>().unwrap().as_str(),
            "--disable=traefik"
        );
        for good in [
            "--a=b c",
            "--a=100%",
            "--a={\"b\": 'c'}",
            "--a=$HOME",
            "--a=b\\c",
            "--node-name=cp1",
            "-d=/data",
            "--write-kubeconfig=/root/kubeconfig",
        ] {
            assert_eq!(good.parse::<K3sArg>().unwrap().as_str(), good);
        }
        for bad in ["", "--", "traefik", "--a b", "--a\n", "--a=\n", "--disable"] {
            assert!(bad.parse::<K3sArg>().is_err(), "{bad}");
        }
        for not_yours in [
            "--https-listen-port=6443",
            "-https-listen-port=6443",
            "-d=data",
            "--with-node-id",
            "--server=https://h1:6443",
        ] {
            assert!(not_yours.parse::<K3sArg>().is_err(), "{not_yours}");
        }
        for secret in [
            "--token=s3cret",
            "--token s3cret",
            "--agent-token=s3cret",
            "-t=s3cret",
            "-token=s3cret",
        ] {
            let e = secret.parse::<K3sArg>().unwrap_err().to_string();
            assert!(e.contains("token file") && !e.contains("s3cret"), "{e}");
        }
        let e = "--etcd-s3-secret-key=s3cret".parse::<K3sArg>().unwrap_err();
        let e = e.to_string();
        assert!(
            e.contains("AWS_SECRET_ACCESS_KEY") && !e.contains("s3cret"),
            "{e}"
        );
    }

    #[test]
    fn releases() {
        for release in ["v1.31.2+k3s1", "v1.37.2+k3s1", "v1.31.0-rc2+k3s1"] {
            assert_eq!(release.parse::<K3sVersion>().unwrap().to_string(), release);
        }
        let digest = "0f".repeat(32);
        let pinned: K3sVersion = format!("v1.31.2+k3s1@sha256:{digest}").parse().unwrap();
        assert_eq!(
            (pinned.release(), pinned.sha256()),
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
            assert!(bad.parse::<K3sVersion>().is_err(), "{bad}");
        }
        assert_eq!(
            "http://h:1/k3s/".parse::<K3sMirror>().unwrap().as_str(),
            "http://h:1/k3s"
        );
        for bad in ["", "ftp://x", "https://", "https:///", "http://a b"] {
            assert!(bad.parse::<K3sMirror>().is_err(), "{bad}");
        }
    }
}
