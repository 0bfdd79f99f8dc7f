//! SSH hosts, users, destinations and host key fingerprints.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::names::string_serde;
use crate::{InvalidInput, TcpPort};

/// An SSH destination: a hostname, an IP address, or an alias from `~/.ssh/config`.
///
/// Parsing rejects characters that a shell or an option parser would interpret, because attackers
/// have used such hostnames to run commands (CVE-2017-1000117, CVE-2023-51385).
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct SshHost(String);

impl SshHost {
    /// Returns the SSH destination as a string. An IPv6 address has no brackets.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the IP address, or `None` if the destination is a hostname or an alias.
    pub fn addr(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }
}

impl FromStr for SshHost {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| Err(InvalidInput::new("host", s, reason));
        let name = s
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(s);
        if name.is_empty() {
            return bad("must not be empty");
        }

        let is_ipv6 = name
            .split_once('%')
            .map_or(name, |(address, _zone)| address)
            .parse::<Ipv6Addr>()
            .is_ok();

        if name.contains('@') {
            return bad("must not include a user name; set ssh.user instead");
        }
        if name.contains(':') && !is_ipv6 {
            return bad(
                "must not contain ':' unless the host is an IPv6 address; set the port with \
                 ssh.port",
            );
        }
        if name.contains("://")
            || !is_ipv6 && name.contains(['%', ':', '[', ']'])
            || !is_plain_word(name)
        {
            return bad("must be a hostname or an IP address");
        }

        Ok(Self(name.to_owned()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct SshUser(String);

impl SshUser {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for SshUser {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.is_empty() || s.contains([':', '%']) || !is_plain_word(s) {
            return Err(InvalidInput::new(
                "user",
                s,
                "must be a user name without whitespace or special characters",
            ));
        }
        Ok(Self(s.to_owned()))
    }
}

/// Returns true if `word` has no special meaning to a shell or an option parser.
fn is_plain_word(word: &str) -> bool {
    !word.starts_with('-')
        && !word
            .chars()
            .any(|c| c.is_whitespace() || c.is_control() || "'\"`\\$;&<>|(){}*?!#,/~^=".contains(c))
}

/// An SSH host with an optional user and port, in the syntax of OpenSSH's `ProxyJump`:
/// `[USER@]HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SshDestination {
    pub user: Option<SshUser>,
    /// The hostname, IP address or alias of the host.
    pub host: SshHost,
    pub port: Option<TcpPort>,
}

impl FromStr for SshDestination {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let (user, rest) = match s.rsplit_once('@') {
            Some((user, rest)) => (Some(user.parse()?), rest),
            None => (None, s),
        };
        // A colon in an IPv6 address without brackets is not a port separator.
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
                (host, Some(port.parse()?))
            }
            _ => (rest, None),
        };
        Ok(Self {
            user,
            host: host.parse()?,
            port,
        })
    }
}

impl fmt::Display for SshDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.port {
            Some(port) if self.host.0.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => write!(f, "{}", self.host),
        }
    }
}

/// The SHA-256 fingerprint of an SSH host key, in the format of `ssh-keygen -l`: `SHA256:` followed
/// by base64 without padding.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct HostKeyFingerprint(String);

impl HostKeyFingerprint {
    /// Returns the fingerprint in the format of `ssh-keygen -l`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostKeyFingerprint {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let hash = s
            .strip_prefix("SHA256:")
            .and_then(|text| STANDARD_NO_PAD.decode(text).ok());
        match hash {
            Some(hash) if hash.len() == 32 => Ok(Self(s.to_owned())),
            _ => Err(InvalidInput::new(
                "host key",
                s,
                "must be a SHA256 fingerprint (SHA256:...); run `ssh-keygen -lf \
                 /etc/ssh/ssh_host_ed25519_key.pub` on the host to print the fingerprint",
            )),
        }
    }
}

string_serde!(SshHost);
string_serde!(SshUser);
string_serde!(SshDestination);
string_serde!(HostKeyFingerprint);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts() {
        for ok in [
            "node1",
            "node1.example.org",
            "10.0.0.11",
            "fd00::11",
            "fe80::1%eth0",
            "my_alias",
            "12e4",
        ] {
            assert_eq!(ok.parse::<SshHost>().unwrap().as_str(), ok);
        }
        assert_eq!(
            "[fd00::11]".parse::<SshHost>().unwrap().addr(),
            Some("fd00::11".parse().unwrap())
        );
        for bad in [
            "",
            "-oProxyCommand=x",
            "a b",
            "a;b",
            "a$(b)",
            "root@a",
            "a:22",
            "[a",
            "a/b",
            "ssh://a",
            "a%b",
            "[]",
            "x\n",
        ] {
            assert!(bad.parse::<SshHost>().is_err(), "{bad}");
        }
    }

    #[test]
    fn users() {
        for ok in ["root", "admin-1", "first.last", "me@REALM"] {
            assert_eq!(ok.parse::<SshUser>().unwrap().as_str(), ok);
        }
        for bad in ["", "-l", "a b", "a`b`", "a:b", "%r"] {
            assert!(bad.parse::<SshUser>().is_err(), "{bad}");
        }
    }

    #[test]
    fn valid_destinations_round_trip() {
        for ok in [
            "bastion",
            "admin@bastion",
            "admin@bastion:2222",
            "10.0.0.1:2222",
            "fd00::1",
            "[fd00::1]:2222",
            "me@REALM@bastion",
        ] {
            assert_eq!(ok.parse::<SshDestination>().unwrap().to_string(), ok);
        }
        for bad in ["", "@bastion", "bastion:", "bastion:x", "a,b", "a@", "-x"] {
            assert!(bad.parse::<SshDestination>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fingerprints() {
        let ok = "SHA256:47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU";
        assert_eq!(ok.parse::<HostKeyFingerprint>().unwrap().as_str(), ok);
        for bad in [
            "",
            "SHA256:",
            "MD5:00:11",
            "SHA256:abc",
            &ok[7..],
            &format!("{ok}="),
        ] {
            assert!(bad.parse::<HostKeyFingerprint>().is_err(), "{bad}");
        }
    }
}
