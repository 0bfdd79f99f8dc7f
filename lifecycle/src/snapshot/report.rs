//! A host's reports on its snapshots, and on what a restore would find.

use std::path::{Path, PathBuf};

use cluster::{NodeName, Role};
use engine::{Error, Result};
use fleet::protocol::JoinTickets;
use k3s::restore::RestoreMarker;
use k3s::{EtcdSnapshot, KeptSetting, Quorum};
use serde::{Deserialize, Serialize};

/// A snapshot, and how its token is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The snapshot.
    #[serde(flatten)]
    pub snapshot: EtcdSnapshot,
    /// Way in which its token is kept.
    pub token: TokenKeeping,
}

/// Way in which the token of a snapshot is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenKeeping {
    /// In a file that only root can read.
    Plain,
    /// Encrypted with age.
    Encrypted,
    /// Not at all.
    None,
}

/// State of a host before a restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreState {
    /// The node name.
    pub node: NodeName,
    /// Part in the cluster; None = smartup has not set it up.
    pub role: Option<Role>,
    /// True if its k3s runs.
    pub running: bool,
    /// Number of members that its etcd counts; None = it does not answer.
    pub quorum: Option<Quorum>,
    /// Other members of its etcd that are healthy, by name.
    pub healthy: Vec<String>,
    /// Progress of a restore here.
    pub marker: Option<RestoreMarker>,
    /// The snapshot, if this host has it.
    pub found: Option<FoundSnapshot>,
    /// The k3s settings that smartup cannot change on this server.
    pub fixed_settings: Vec<KeptSetting>,
}

/// A snapshot that could be restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FoundSnapshot {
    /// The snapshot.
    pub snapshot: EtcdSnapshot,
    /// Reason why it cannot be restored; None = it can.
    pub error: Option<String>,
    /// The token that goes with it.
    pub token: FittingToken,
    /// True if the snapshot contains the private key of this server's CA.
    pub same_cluster: bool,
    /// True if Secrets are encrypted in it.
    pub encrypted_secrets: bool,
    /// The encrypted token that is kept with it, in base64.
    pub encrypted_token: Option<String>,
    /// The k3s settings that every server must change to run with the data of the snapshot.
    pub changed_settings: Vec<KeptSetting>,
}

/// The token that goes with a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FittingToken {
    /// The one that was given.
    Provided,
    /// The one beside it.
    Stored,
    /// This host's own.
    Current,
    /// None of them: it was taken with another one.
    None,
}

/// A server that has been restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreResult {
    /// A description of each change.
    pub changes: Vec<String>,
    /// Folders into which k3s moved the old data.
    pub old_data_dirs: Vec<PathBuf>,
    /// Tickets with which the others join.
    pub tickets: JoinTickets,
}

impl FoundSnapshot {
    /// Checks that `server` can get the settings that the snapshot requires.
    ///
    /// # Errors
    /// Refuses if a setting must change that smartup cannot change on that server.
    pub fn check_settings(&self, server: &RestoreState) -> Result<()> {
        let mut changed = self.changed_settings.iter();
        match changed.find(|setting| server.fixed_settings.contains(setting)) {
            Some(setting) => Err(Error::refused(format!(
                "the snapshot requires another value of the k3s setting `{setting}`, but a drop-in \
                 cannot override the setting on {}",
                server.node
            ))
            .hint(setting.hint())),
            None => Ok(()),
        }
    }

    /// Checks that it can be restored.
    ///
    /// # Errors
    /// Why not.
    pub fn check_usable(&self) -> Result<()> {
        match (&self.error, self.token) {
            (Some(why), _) => Err(Error::invalid(why.clone())),
            (None, FittingToken::None) if self.encrypted_token.is_some() => {
                Err(no_token(&self.snapshot.path).hint(
                    "pass --identity FILE to decrypt the server token that is stored with the \
                 snapshot, or pass the server token directly with --token-file FILE",
                ))
            }
            (None, FittingToken::None) => Err(no_token(&self.snapshot.path)),
            (None, _) => Ok(()),
        }
    }
}

/// k3s could not read the cluster's keys.
pub fn no_token(snapshot: &Path) -> Error {
    Error::refused(format!(
        "cannot restore {}: the snapshot was saved with a different server token",
        snapshot.display()
    ))
    .hint(
        "use --token-file FILE to pass the server token that the cluster had when the snapshot \
         was saved",
    )
}
