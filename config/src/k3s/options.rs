//! Mirrors and flags of k3s.

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::names::string_serde;
use crate::{InvalidInput, check_setting, k3s_keys};

/// The base URL of a mirror of the k3s releases, without a trailing slash. The mirror has the
/// layout of the official releases: `URL/VERSION/k3s`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct K3sMirror(String);

impl K3sMirror {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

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
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct K3sArg(String);

impl K3sArg {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the k3s config key and the value that the flag sets. The value of a flag without `=`
    /// is `true`.
    pub(crate) fn setting(&self) -> (&str, &str) {
        let flag = self.0.trim_start_matches('-');
        let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
        (k3s_keys::canonical(key), value)
    }
}

impl FromStr for K3sArg {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| Err(InvalidInput::new("k3s flag", s, reason));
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

string_serde!(K3sMirror);
string_serde!(K3sArg);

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
        for reserved in [
            "--https-listen-port=6443",
            "-https-listen-port=6443",
            "-d=data",
            "--with-node-id",
            "--server=https://h1:6443",
        ] {
            assert!(reserved.parse::<K3sArg>().is_err(), "{reserved}");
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
        let e = "--etcd-s3-secret-key=s3cret"
            .parse::<K3sArg>()
            .unwrap_err()
            .to_string();
        assert!(
            e.contains("AWS_SECRET_ACCESS_KEY") && !e.contains("s3cret"),
            "{e}"
        );
    }

    #[test]
    fn mirrors() {
        assert_eq!(
            "http://h:1/k3s/".parse::<K3sMirror>().unwrap().as_str(),
            "http://h:1/k3s"
        );
        for bad in ["", "ftp://x", "https://", "https:///", "http://a b"] {
            assert!(bad.parse::<K3sMirror>().is_err(), "{bad}");
        }
    }
}
