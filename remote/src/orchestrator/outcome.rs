//! The hosts of a run, and their outcomes.

use config::Role;
use system::Error;

use crate::protocol::ClusterNode;

/// Index of a host in the list given to `Orchestrator::new`.
pub type HostId = usize;

#[derive(Debug, Clone)]
pub struct ListedHost {
    pub name: String,
    /// The role of the host in cluster.yaml: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd. A witness can neither initialize
    /// a cluster nor hold the VIP.
    pub witness: bool,
    /// True if this run may change the host. Unselected servers are only queried for their state
    /// and for join tokens.
    pub selected: bool,
}

impl ListedHost {
    /// Returns true for a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }
}

#[derive(Debug)]
pub enum HostOutcome {
    /// The host already had the desired state.
    Unchanged,
    /// In plan mode, the host differs from the desired state and would be changed.
    WouldChange,
    Changed,
    /// The host is not listed in cluster.yaml and was removed from the cluster. The strings
    /// describe the actions that were taken.
    Removed(Vec<String>),
    Failed {
        error: Error,
        /// True if the state of the host is unknown, because the connection was lost during a
        /// change.
        unknown: bool,
    },
    /// The host was skipped or stopped early, for example because another host failed. The string
    /// contains the reason.
    NotStarted(String),
}

impl HostOutcome {
    /// Returns the `Failed` outcome with `error`, for a host whose state is still known.
    pub fn from_error(error: &Error) -> Self {
        Self::Failed {
            error: error.clone(),
            unknown: false,
        }
    }

    /// Returns true if the host neither failed nor was skipped.
    pub fn is_success(&self) -> bool {
        matches!(
            self,
            Self::Unchanged | Self::WouldChange | Self::Changed | Self::Removed(_)
        )
    }
}

#[derive(Debug)]
pub struct RunResults<'a> {
    /// The result of each selected host. The result is `None` if the host has not finished.
    pub hosts: Vec<(HostId, &'a ListedHost, Option<&'a HostOutcome>)>,
    /// The nodes that cluster.yaml does not list. `None` if no server could list the nodes.
    pub unlisted_nodes: Option<Vec<&'a ClusterNode>>,
    /// True if a host was told to start its setup.
    pub has_started: bool,
}

impl RunResults<'_> {
    /// Returns true if the run began to change hosts and did not finish.
    pub fn is_partial(&self) -> bool {
        let has_changed = self.hosts.iter().any(|(.., outcome)| match outcome {
            Some(HostOutcome::Changed | HostOutcome::Removed(_)) => true,
            Some(HostOutcome::Failed { unknown, .. }) => *unknown,
            _ => false,
        });
        (self.has_started || has_changed) && !self.all_succeeded()
    }

    pub fn all_succeeded(&self) -> bool {
        self.hosts
            .iter()
            .all(|(_, _, outcome)| outcome.is_some_and(HostOutcome::is_success))
    }
}
