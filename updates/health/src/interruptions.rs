//! Records what the drains and reboots of an update interrupt or delete.

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use updates_api::api::{Interruptions, UpdateTransaction};

use crate::shutdown::pods_on;

/// Returns what the end of `pods` interrupts now.
pub(crate) async fn find(client: &Client, pods: &[Pod]) -> kube::Result<Interruptions> {
    let found = kubernetes::find_interruptions(client, pods).await?;
    Ok(Interruptions {
        workloads: Vec::from_iter(found.workloads),
        jobs: Vec::from_iter(found.jobs),
        empty_dirs: Vec::from_iter(found.empty_dirs),
        truncated: false,
    })
}

pub(crate) fn add(transaction: &mut UpdateTransaction, found: &Interruptions) {
    if *found != Interruptions::default() {
        transaction.interruptions.get_or_insert_default().add(found);
    }
}

/// Adds the harm to the pods that no drain has evicted, and that the reboot of `node` ends.
///
/// # Errors
/// Fails if the API is unavailable or rejects a query.
pub async fn record_reboot(
    client: &Client,
    node: &str,
    transaction: &mut UpdateTransaction,
) -> kube::Result<()> {
    let pods = pods_on(client, node).await?;
    add(transaction, &find(client, &pods).await?);
    Ok(())
}
