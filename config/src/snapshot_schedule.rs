//! The interval, retention and targets of scheduled etcd backups.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::names::string_serde;
use crate::{AgeRecipient, HostKeyFingerprint, InvalidInput, SshHost, SshUser, TcpPort, Timeout};

/// The schedule for uploading etcd snapshots to backup targets outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotSchedule {
    /// The interval between scheduled uploads of an etcd snapshot.
    pub every: Timeout,
    /// The number of snapshots to retain in each backup target. The oldest snapshots are deleted
    /// first.
    pub keep: u16,
    /// The age recipients for which the snapshots are encrypted. Never empty.
    pub recipients: Vec<AgeRecipient>,
    /// The backup targets that receive the snapshots. Never empty.
    pub targets: Vec<BackupTarget>,
}

impl SnapshotSchedule {
    /// The default snapshot interval, 12 hours. k3s uses the same interval for its local snapshots.
    pub const DEFAULT_INTERVAL: Timeout = Timeout::TWELVE_HOURS;
    /// The default number of snapshots to retain, which covers two weeks at the default interval.
    pub const DEFAULT_RETENTION: u16 = 28;
    pub const PATH: &str = "/etc/smartup/snapshots.json";
    /// The path of the file in which a server records the time (RFC 3339) up to which all backup
    /// targets have snapshots. The update agent reports this time.
    pub const NEWEST_PATH: &str = "/run/smartup-snapshot.newest";

    /// Returns true if `newest`, the time of the latest snapshot, is more than two intervals before
    /// `now`, in whole seconds. A time that is equally far in the future is not trusted, and also
    /// counts as overdue.
    pub fn is_overdue(newest: Timestamp, every: Duration, now: Timestamp) -> bool {
        now.duration_since(newest).as_secs().unsigned_abs() > every.as_secs().saturating_mul(2)
    }
}

/// The location and the credentials of a backup target for etcd snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupTarget {
    /// The URL of the backup target: an S3 bucket, or a directory on an SSH server.
    pub url: BackupUrl,
    /// The path of the file that contains the credentials for the backup target: an SSH private
    /// key, or `ACCESS_KEY_ID:SECRET_ACCESS_KEY` for S3.
    pub key_file: PathBuf,
    /// The fingerprint of the only host key that is accepted from the SSH server. `None` for S3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_key: Option<HostKeyFingerprint>,
    /// The region of the S3 bucket. Defaults to `us-east-1`, which S3 services without regions
    /// accept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum BackupUrl {
    /// An S3 bucket: `s3://ENDPOINT/BUCKET/PREFIX`, or `s3+http://…` for an endpoint without TLS.
    S3 {
        /// True if the endpoint uses TLS. False for the scheme `s3+http`.
        tls: bool,
        /// The host of the S3 endpoint, with an optional port.
        endpoint: String,
        /// The name of the S3 bucket that stores the snapshots.
        bucket: String,
        /// The prefix of the object names in the S3 bucket, without leading or trailing slashes.
        /// Can be empty.
        prefix: String,
    },
    /// A directory on an SSH server: `ssh://USER@HOST:PORT/DIRECTORY`.
    Ssh {
        user: SshUser,
        /// The hostname or IP address of the SSH server that stores the backups.
        host: SshHost,
        /// The port of the SSH server that stores the backups. `None` selects port 22.
        port: Option<TcpPort>,
        /// The absolute path of the backup directory on the SSH server.
        directory: String,
    },
}

impl FromStr for BackupUrl {
    type Err = InvalidInput;

    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| InvalidInput::new("backup target", s, reason);
        let (scheme, rest) = s.split_once("://").unwrap_or_default();
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        if path.chars().any(char::is_control) || path.split('/').any(|part| part == "..") {
            return Err(bad("the path must not contain '..' or control characters"));
        }

        match scheme {
            "s3" | "s3+http" => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                if !is_url_part(authority, ".-:[]") || !is_url_part(bucket, ".-_") {
                    return Err(bad("must have the form s3://ENDPOINT/BUCKET/PREFIX"));
                }
                Ok(Self::S3 {
                    tls: scheme == "s3",
                    endpoint: authority.to_owned(),
                    bucket: bucket.to_owned(),
                    prefix: prefix.trim_matches('/').to_owned(),
                })
            }
            "ssh" => {
                let login: crate::SshDestination = authority.parse()?;
                let path = path.trim_end_matches('/');
                match login.user {
                    Some(user) if !path.is_empty() => Ok(Self::Ssh {
                        user,
                        host: login.host,
                        port: login.port,
                        directory: format!("/{path}"),
                    }),
                    _ => Err(bad("must have the form ssh://USER@HOST/DIRECTORY")),
                }
            }
            _ => Err(bad(
                "must have the form ssh://USER@HOST/DIRECTORY or s3://ENDPOINT/BUCKET/PREFIX",
            )),
        }
    }
}

/// Returns true if `text` is not empty and contains only letters, digits and characters from
/// `extra_chars`.
fn is_url_part(text: &str, extra_chars: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 {
                tls,
                endpoint,
                bucket,
                prefix,
            } => {
                let scheme = if *tls { "s3" } else { "s3+http" };
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "{scheme}://{endpoint}/{bucket}{slash}{prefix}")
            }
            Self::Ssh {
                user,
                host,
                port,
                directory,
            } => {
                let authority = crate::SshDestination {
                    user: Some(user.clone()),
                    host: host.clone(),
                    port: *port,
                };
                write!(f, "ssh://{authority}{directory}")
            }
        }
    }
}

string_serde!(BackupUrl);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_urls_round_trip() {
        for url in [
            "s3://s3.example.com/backups/office/k3s",
            "s3+http://10.0.0.9:9000/backups",
            "ssh://backup@nas/srv/snapshots",
            "ssh://backup@nas:2222/srv/my snapshots",
            "ssh://backup@[fd00::9]:22/srv",
        ] {
            let parsed: BackupUrl = url.parse().unwrap();
            assert_eq!(parsed.to_string(), url);
        }
    }

    #[test]
    fn rejects_invalid_backup_urls() {
        for url in [
            "",
            "/srv/snapshots",
            "https://s3.example.com/backups",
            "s3://s3.example.com",
            "s3://user@s3.example.com/backups",
            "s3://s3.example.com/backups/../others",
            "ssh://nas/srv",
            "ssh://backup@nas",
            "ssh://backup@nas//",
            "ssh://backup@-oProxyCommand=x/srv",
            "ssh://backup@nas/srv\nx",
        ] {
            assert!(url.parse::<BackupUrl>().is_err(), "{url}");
        }
    }
}
