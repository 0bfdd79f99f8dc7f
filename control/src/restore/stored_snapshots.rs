//! Lists the snapshots in the backup locations of cluster.yaml, and transfers a snapshot to a
//! server.

use cluster::JoinToken;
use cluster::file::HostSpec;
use engine::Result;
use fleet::upload::{FileKind, LocalFile};
use lifecycle::age::AgeIdentity;
use lifecycle::snapshot::OpenedSnapshot;
use lifecycle::snapshot::store::{OpenStore, StoredName, StoredSnapshot, fetch_snapshot};

use crate::hosts::remote::RemoteHosts;

/// Returns the URL of each backup location, with the list of snapshots or the error of the query.
pub async fn list_stores(
    remote: &RemoteHosts,
) -> Result<Vec<(String, Result<Vec<StoredSnapshot>>)>> {
    let stores = remote.snapshot_stores()?;
    let listings = stores
        .into_iter()
        .map(|(url, store)| async move { (url, store.list().await) });
    Ok(futures::future::join_all(listings).await)
}

/// A snapshot that was downloaded from a backup location and decrypted. The local file is deleted
/// on drop.
pub struct FetchedSnapshot {
    opened: OpenedSnapshot,
    file: LocalFile,
}

impl FetchedSnapshot {
    /// Fetches the snapshot from the first backup location that has an intact copy.
    ///
    /// # Errors
    /// Returns `Invalid` if no location has a copy that the identities can decrypt.
    pub async fn fetch(
        remote: &RemoteHosts,
        name: &StoredName,
        identities: &[AgeIdentity],
    ) -> Result<Self> {
        let stores = remote.snapshot_stores()?;
        let stores: Vec<OpenStore> = stores.into_iter().map(|(_, store)| store).collect();
        let report = |line: &str| remote.console.notice(line);
        let opened = fetch_snapshot(&stores, name, identities, report).await?;
        let file = LocalFile::read(&opened.path, FileKind::Snapshot)?;
        Ok(Self { opened, file })
    }

    /// Returns the server token that was valid when the snapshot was taken.
    pub fn token(&self) -> &JoinToken {
        &self.opened.token
    }

    /// Uploads the snapshot to a server, and returns the path on the server.
    ///
    /// # Errors
    /// Fails if the host is unreachable or has too little disk space.
    pub async fn send_to(&self, remote: &RemoteHosts, server: &HostSpec) -> Result<String> {
        remote
            .console
            .notice(&format!("{}: uploading the snapshot", server.host));
        remote.upload(server, &self.file).await?;
        Ok(self.file.remote_path())
    }

    /// Deletes the uploaded snapshot from a server.
    ///
    /// # Errors
    /// Fails if the host is unreachable.
    pub async fn remove_from(&self, remote: &RemoteHosts, server: &HostSpec) -> Result<()> {
        remote.remove_upload(server, &self.file).await
    }
}
