//! The order in which the nodes get a version.

use updates_api::{NodePolicy, UpdateStage};

use super::NodeInput;

/// Position of a node in the rollout of a version. A node waits only for nodes with a lower rank,
/// so nodes never wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) stage: UpdateStage,
    is_server: bool,
}

impl Rank {
    pub(crate) fn of(node: &NodeInput<'_>) -> Self {
        // The server that holds the VIP goes last, unless an administrator has chosen its stage.
        let goes_last = node.server
            && node.status().is_some_and(|status| status.has_vip)
            && node
                .spec()
                .is_some_and(|spec| spec.requested_stage == NodePolicy::Auto);
        Self {
            stage: if goes_last {
                UpdateStage::Stable
            } else {
                node.update_stage()
            },
            is_server: node.server,
        }
    }
}
