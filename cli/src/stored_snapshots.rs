//! Snapshots in the stores of cluster.yaml: which there are, and how one comes to a server.

use cluster::JoinToken;
use cluster::file::HostSpec;
use engine::{Context as _, Error, Result};
use fleet::ssh;
use fleet::upload::{FileKind, LocalFile, remove_upload, upload_file};
use lifecycle::age::AgeIdentity;
use lifecycle::snapshot::open_snapshot;
use lifecycle::snapshot::store::{StoredName, StoredSnapshot};
use tempfile::TempDir;

use crate::remote::RemoteHosts;

/// Snapshots of each store, or why it could not be asked.
pub async fn list_stores(
    remote: &RemoteHosts,
) -> Result<Vec<(String, Result<Vec<StoredSnapshot>>)>> {
    let stores = remote.snapshot_stores()?;
    let asked = stores
        .into_iter()
        .map(async |(url, store)| (url, store.list().await));
    Ok(futures::future::join_all(asked).await)
}

/// Snapshot that was fetched from a store and decrypted; gone when this is dropped.
pub struct FetchedSnapshot {
    token: JoinToken,
    file: LocalFile,
    #[expect(dead_code, reason = "removed with the snapshot")]
    folder: TempDir,
}

impl FetchedSnapshot {
    /// Fetches it from the first store that has it.
    ///
    /// # Errors
    /// Invalid when no store has it, or it was encrypted for others.
    pub async fn fetch(
        remote: &RemoteHosts,
        name: &StoredName,
        identities: &[AgeIdentity],
    ) -> Result<Self> {
        let folder = TempDir::new().context("cannot make a folder for the snapshot")?;
        let sealed = folder.path().join("sealed");
        let mut reasons = Vec::new();
        for (url, store) in remote.snapshot_stores()? {
            anstream::eprintln!("fetching {name} from {url}");
            match store.get(name, &sealed).await {
                Ok(()) => {
                    let opened = open_snapshot(&sealed, identities, folder.path())?;
                    return Ok(Self {
                        file: LocalFile::read(&opened.path, FileKind::Snapshot)?,
                        token: opened.token,
                        folder,
                    });
                }
                Err(e) => reasons.push(e.chain()),
            }
        }
        let why = match reasons.as_slice() {
            [] => "the file names no store (snapshots.stores)".into(),
            reasons => reasons.join("\n  "),
        };
        Err(Error::invalid(format!("{name} cannot be fetched: {why}"))
            .hint("smartup snapshot list -f FILE shows those that are there"))
    }

    /// The token that it was taken with.
    pub fn token(&self) -> &JoinToken {
        &self.token
    }

    /// Sends it to a server. Answers its path there.
    ///
    /// # Errors
    /// When the host cannot be reached, or has no room.
    pub async fn send_to(&self, remote: &RemoteHosts, server: &HostSpec) -> Result<String> {
        anstream::eprintln!("{}: sending the snapshot", server.host);
        let connection = ssh::connect(&remote.ssh_target(server), &remote.common.ssh).await?;
        let sent = upload_file(&connection, &self.file, |_| {}).await;
        connection.close().await;
        sent.map(|()| self.file.remote_path())
    }

    /// Removes it from a server.
    ///
    /// # Errors
    /// When the host cannot be reached.
    pub async fn remove_from(&self, remote: &RemoteHosts, server: &HostSpec) -> Result<()> {
        let connection = ssh::connect(&remote.ssh_target(server), &remote.common.ssh).await?;
        let removed = remove_upload(&connection, &self.file).await;
        connection.close().await;
        removed
    }
}
