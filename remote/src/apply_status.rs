//! The status of the last cluster.yaml change, which `apply --watch` records in the cluster.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use strum::Display;

/// The status of the last change to cluster.yaml.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyStatus {
    /// The revision of cluster.yaml that the status refers to: the Git commit, or the SHA-256 of
    /// the file if the file is not in a repository.
    pub revision: String,
    /// The first line of the commit message, or the file name if the file is not in a repository.
    pub subject: String,
    /// Whether the change to cluster.yaml is in progress, applied or failed.
    pub state: ApplyState,
    /// The first error from applying the change to cluster.yaml. `None` if the change has not
    /// failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The time at which the change to cluster.yaml entered its current state: applying, applied or
    /// failed.
    pub since: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ApplyState {
    /// The change to cluster.yaml is being applied to the hosts.
    Applying,
    /// All hosts match cluster.yaml.
    Applied,
    /// Some hosts do not match cluster.yaml. The change will be retried.
    Failed,
}

impl fmt::Display for ApplyStatus {
    /// Formats the status as a single human-readable line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revision = self.revision.get(..12).unwrap_or(&self.revision);
        let Self {
            subject,
            state,
            since,
            ..
        } = self;
        write!(f, "{revision} ({subject}): {state} since {since}")?;
        match self.error.as_ref().and_then(|error| error.lines().next()) {
            Some(error) => write!(f, ": {error}"),
            None => Ok(()),
        }
    }
}
