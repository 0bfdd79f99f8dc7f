//! Update slots. A slot is a numbered Lease that a node must hold during an update.

use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt as _;

use crate::names;

/// Observed state of the Lease that a node holds during an update.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpdateSlot {
    /// Number of the update slot, from the name of the Lease.
    pub number: u32,
    /// Name of the node that holds the update slot. Empty if the Lease has no holder.
    pub node: String,
    /// UID of the node that holds the update slot. Empty if the Lease has no owner.
    pub uid: String,
}

impl UpdateSlot {
    /// Returns the update slot that `lease` represents. Returns `None` if the Lease is not an
    /// update slot.
    pub fn of(lease: &Lease) -> Option<Self> {
        let number = lease
            .name_any()
            .strip_prefix(names::LOCK_PREFIX)?
            .parse()
            .ok()?;
        let node = lease
            .spec
            .as_ref()
            .and_then(|s| s.holder_identity.clone())
            .unwrap_or_default();
        let uid = lease
            .owner_references()
            .first()
            .map_or_default(|o| o.uid.clone());
        Some(Self { number, node, uid })
    }

    pub fn lock(&self) -> SlotLease<'_> {
        SlotLease {
            slot: self.number,
            node: &self.node,
            uid: &self.uid,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotLease<'a> {
    /// Number of the update slot, which is part of the name of the Lease.
    pub slot: u32,
    pub node: &'a str,
    /// UID of the node that holds the slot. The Lease of a deleted node with the same name is
    /// orphaned.
    pub uid: &'a str,
}
