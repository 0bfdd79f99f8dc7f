//! The reports that a host sends about its snapshots and about its state before and after a
//! restore.

use std::path::{Path, PathBuf};

use config::{NodeName, Role};
use k3s::restore::RestoreMarker;
use k3s::{EtcdSnapshot, KeptSetting};
use k3s_safety::restore::OtherMembers;
use kubernetes::Quorum;
use remote::protocol::{JoinTokens, WireFailure};
use serde::{Deserialize, Serialize};
use system::{Error, Result};

/// An etcd snapshot on a server, with the way in which the snapshot's server token is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSnapshot {
    #[serde(flatten)]
    pub snapshot: EtcdSnapshot,
    /// The way in which the server token of the snapshot is stored.
    pub token: TokenStorage,
}

/// The way in which the server token of a snapshot is stored on a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenStorage {
    /// The server token of the snapshot is stored unencrypted in a file that only root can read.
    Plain,
    /// The server token of the snapshot is stored encrypted with age.
    Encrypted,
    /// No server token is stored with the snapshot.
    None,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreState {
    pub node: NodeName,
    /// The role of the host in the cluster (server or agent), or `None` if smartup has not set up
    /// the host.
    pub role: Option<Role>,
    pub running: bool,
    /// The numbers of voting and healthy etcd members, or `None` if etcd does not respond on the
    /// host.
    pub quorum: Option<Quorum>,
    pub others: OtherMembers,
    /// The progress of a restore on the host, or `None` if no restore is in progress.
    pub marker: Option<RestoreMarker>,
    /// The result of inspecting the snapshot to restore, or `None` if the host is not a server or
    /// does not have the snapshot.
    pub found: Option<FoundSnapshot>,
    /// The k3s settings that smartup cannot change on this server.
    pub fixed_settings: Vec<KeptSetting>,
    /// The error with which the setup of this server would fail after the restore. `None` if the
    /// settings are valid, or if the host is not a server.
    pub settings_error: Option<WireFailure>,
}

/// The result of inspecting a snapshot file before a restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FoundSnapshot {
    pub snapshot: EtcdSnapshot,
    /// The reason why the snapshot cannot be restored, or `None` if the file is a readable
    /// snapshot.
    pub error: Option<String>,
    pub token: MatchingToken,
    /// True if the snapshot comes from this server's cluster, which means that the snapshot
    /// contains the private key of this server's CA.
    pub same_cluster: bool,
    pub encrypted_secrets: bool,
    /// The age-encrypted server token that is stored with the snapshot, in base64. `None` if no
    /// encrypted token is stored.
    pub encrypted_token: Option<String>,
    /// The k3s settings that every server must change to run with the data of the snapshot.
    pub changed_settings: Vec<KeptSetting>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MatchingToken {
    /// The token that the caller provided matches the snapshot.
    Provided,
    /// The unencrypted server token that is stored with the snapshot matches the snapshot.
    Stored,
    /// The current server token of the host matches the snapshot.
    Current,
    /// No available server token matches the snapshot, or the snapshot is unreadable.
    None,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreResult {
    /// A description of each change that the restore made on the server.
    pub changes: Vec<String>,
    /// The directories into which k3s moved the previous etcd data during the restore.
    pub old_data_dirs: Vec<PathBuf>,
    /// The join tokens with which the other nodes rejoin the restored cluster.
    pub join_tokens: JoinTokens,
}

impl FoundSnapshot {
    /// Checks that smartup can change every k3s setting on `server` for which the snapshot requires
    /// another value.
    ///
    /// # Errors
    /// Refuses if a setting must change that smartup cannot change on that server.
    pub fn check_settings(&self, server: &RestoreState) -> Result<()> {
        match self
            .changed_settings
            .iter()
            .find(|setting| server.fixed_settings.contains(setting))
        {
            Some(setting) => Err(Error::refused(format!(
                "the snapshot requires another value of the k3s setting `{setting}`, but a drop-in \
                 cannot override the setting on {}",
                server.node
            ))
            .hint(setting.hint())),
            None => Ok(()),
        }
    }

    /// Checks that the snapshot can be restored.
    ///
    /// # Errors
    /// Returns `Invalid` if the file is not a readable snapshot. Refuses if no server token matches
    /// the snapshot.
    pub fn check_usable(&self) -> Result<()> {
        match (&self.error, self.token) {
            (Some(reason), _) => Err(Error::invalid(reason.clone())),
            (None, MatchingToken::None) if self.encrypted_token.is_some() => {
                Err(token_mismatch_error(&self.snapshot.path).hint(
                    "pass --identity FILE to decrypt the server token that is stored with the \
                 snapshot, or pass the server token directly with --token-file FILE",
                ))
            }
            (None, MatchingToken::None) => Err(token_mismatch_error(&self.snapshot.path)),
            (None, _) => Ok(()),
        }
    }
}

/// Returns the error for a snapshot without a matching server token. Without the token, k3s cannot
/// decrypt the cluster's keys.
pub fn token_mismatch_error(snapshot: &Path) -> Error {
    Error::refused(format!(
        "cannot restore {}: the snapshot was saved with a different server token",
        snapshot.display()
    ))
    .hint(
        "use --token-file FILE to pass the server token that the cluster had when the snapshot \
         was saved",
    )
}
