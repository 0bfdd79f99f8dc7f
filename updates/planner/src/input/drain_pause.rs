//! The causes that pause the drains and reboots of a node. A pause holds no update that needs no drain, and no
//! rollback or isolation.

use updates_api::api::{Reason, UpdateManagerStatus};

use super::{NodeInput, PlanInput};

/// A cause outside smartup that pauses the drains and reboots of all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainPause {
    pub message: String,
    pub remedy: String,
    /// True if an administrator probably knows the cause, or if the cause often ends by itself. Such a cause
    /// needs action only after it has held up work for hours. Any other cause needs action at once.
    pub is_expected: bool,
}

impl DrainPause {
    /// Returns the pause that the controller has last reported.
    pub(crate) fn stored(status: &UpdateManagerStatus) -> Option<Self> {
        let mut findings = status.overview.as_ref()?.findings.iter();
        let finding = findings.find(|finding| {
            finding.reason == Some(Reason::DrainsPaused) && finding.nodes.is_empty()
        })?;
        Some(Self {
            message: finding.message.clone(),
            remedy: finding.remedy.clone(),
            is_expected: !finding.needs_action,
        })
    }
}

impl NodeInput<'_> {
    /// Returns true if the pause of the cluster, or a cause on this node, holds the drains and reboots.
    pub(crate) fn is_drain_paused(&self, of_cluster: Option<&DrainPause>) -> bool {
        of_cluster.is_some() || self.unknown_etcd_members().is_some()
    }
}

impl PlanInput<'_> {
    /// Returns the first cause that pauses the drains and reboots of `node`.
    pub(crate) fn describe_pause(&self, node: &NodeInput<'_>) -> Option<String> {
        match self.drain_pause {
            Some(pause) => Some(pause.message.clone()),
            None => node.describe_unknown_members(),
        }
    }
}
