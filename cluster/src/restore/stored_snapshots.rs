//! Lists and downloads the snapshots in the backup locations of cluster.yaml.

use host::age::AgeIdentity;
use host::snapshot::OpenedSnapshot;
use host::snapshot::store::{OpenStore, StoredName, StoredSnapshot, fetch_snapshot};
use system::Result;

use crate::hosts::remote::RemoteHosts;

/// Returns the URL of each backup location, with the list of snapshots or the error of the query.
pub async fn list_stores(
    remote: &RemoteHosts,
) -> Result<Vec<(String, Result<Vec<StoredSnapshot>>)>> {
    let listings = remote
        .snapshot_stores()?
        .into_iter()
        .map(|(url, store)| async move { (url, store.list().await) });
    Ok(futures::future::join_all(listings).await)
}

/// Downloads and decrypts a snapshot from the first backup location that has an intact copy.
///
/// # Errors
/// Returns `Invalid` if no location has a copy that the identities can decrypt.
pub async fn fetch_stored(
    remote: &RemoteHosts,
    name: &StoredName,
    identities: &[AgeIdentity],
) -> Result<OpenedSnapshot> {
    let stores: Vec<OpenStore> = remote
        .snapshot_stores()?
        .into_iter()
        .map(|(_, store)| store)
        .collect();
    let report = |line: &str| remote.console.notice(line);
    fetch_snapshot(&stores, name, identities, report).await
}
