//! Lets the caller of a drain postpone evictions that the API would accept.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;

use super::pod_filter::PodName;

/// The last check before the evictions of a round.
pub trait EvictionGate {
    /// Returns the pods of `batch` that must wait for a later round, each with the reason. The
    /// other pods are evicted together. No other node can run the `pinned` pods.
    fn postponed(
        &mut self,
        batch: &[&Pod],
        pinned: &BTreeSet<PodName>,
    ) -> impl Future<Output = BTreeMap<PodName, String>> + Send;
}

/// The gate that postpones no eviction.
pub(super) struct OpenGate;

impl EvictionGate for OpenGate {
    fn postponed(
        &mut self,
        _: &[&Pod],
        _: &BTreeSet<PodName>,
    ) -> impl Future<Output = BTreeMap<PodName, String>> + Send {
        std::future::ready(BTreeMap::new())
    }
}
