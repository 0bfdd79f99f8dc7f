//! Saves, uploads and lists the etcd snapshots of a cluster or of this server.

use std::path::Path;

use cluster::AgeRecipient;
use cluster::file::HostSpec;
use engine::{Error, Result};
use k3s::EtcdSnapshot;
use lifecycle::job::Job;
use lifecycle::job::snapshot::{ListSnapshots, SaveSnapshot};
use lifecycle::snapshot::{ListedSnapshot, TokenStorage};
use serde::Serialize;

use crate::config::input::read_secret;
use crate::console::Console;
use crate::hosts::local;
use crate::hosts::remote::RemoteHosts;
use crate::restore::stored_snapshots::list_stores;

/// A row of the snapshot list: a snapshot, and the host or backup target that stores the snapshot.
#[derive(Debug, Serialize)]
pub struct SnapshotRow {
    /// The name of the server or the URL of the backup target that stores the snapshot, or `None`
    /// for this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The snapshot, and how its server token is stored.
    #[serde(flatten)]
    pub listed: ListedSnapshot,
}

/// The snapshots that an operation has saved or found.
#[derive(Debug)]
pub struct SnapshotList {
    /// One row for each copy of a snapshot.
    pub rows: Vec<SnapshotRow>,
    /// False if the snapshot list is incomplete because a server or a backup target failed. The
    /// console has shown each error.
    pub complete: bool,
}

impl SnapshotList {
    fn on_this_host(snapshots: Vec<ListedSnapshot>) -> Self {
        let rows = snapshots
            .into_iter()
            .map(|listed| SnapshotRow { host: None, listed });
        Self {
            rows: rows.collect(),
            complete: true,
        }
    }
}

/// Reads a file with one age public key per line. Ignores empty lines and comments.
///
/// # Errors
/// Fails if the file is unreadable, or contains an invalid key or no key.
pub fn read_recipients(path: &Path) -> Result<Vec<AgeRecipient>> {
    let mut recipients: Vec<AgeRecipient> = Vec::new();
    let text = read_secret(path, "recipients")?;
    for line in text.lines().map(str::trim) {
        if !line.is_empty() && !line.starts_with('#') {
            recipients.push(line.parse()?);
        }
    }
    if recipients.is_empty() {
        return Err(
            Error::invalid(format!("{} contains no age recipients", path.display())).hint(
                "add one public key (age1...) per line. To print the public key of a \
                         private key, run `age-keygen -y KEY_FILE`",
            ),
        );
    }
    Ok(recipients)
}

/// Saves a snapshot on every server of `remote`, or on this server if `remote` is `None`. A job
/// without recipients uses `snapshots.recipients` from the cluster config.
///
/// # Errors
/// Fails if a server belongs to another cluster, or if the snapshot on this server fails.
pub async fn save_snapshots(
    remote: Option<&RemoteHosts>,
    mut job: SaveSnapshot,
) -> Result<SnapshotList> {
    let Some(remote) = remote else {
        return Ok(SnapshotList::on_this_host(vec![local::query(job).await?]));
    };
    remote.survey(remote.cluster.servers()).await?;
    if job.recipients.is_empty() {
        job.recipients
            .clone_from(&remote.cluster.snapshot_recipients);
    }
    let results = remote.call_all(remote.cluster.servers(), &job).await;
    Ok(collect_rows(&*remote.console, results, |saved| vec![saved]))
}

/// Lists the snapshots on the servers and in the backup targets of `remote`, or on this server if
/// `remote` is `None`. Includes the stored snapshots of other clusters if `all_clusters` is true.
///
/// # Errors
/// Fails if the key of a backup target is unreadable, or if the query on this server fails.
pub async fn list_snapshots(
    remote: Option<&RemoteHosts>,
    all_clusters: bool,
) -> Result<SnapshotList> {
    let Some(remote) = remote else {
        let server = local::query(ListSnapshots).await?;
        return Ok(SnapshotList::on_this_host(server.snapshots));
    };
    let results = remote
        .call_all(remote.cluster.servers(), &ListSnapshots)
        .await;
    let mut cluster = None;
    let mut list = collect_rows(&*remote.console, results, |server| {
        cluster = cluster.take().or(server.cluster);
        server.snapshots
    });
    let stored = list_stored(remote, cluster.as_deref().filter(|_| !all_clusters)).await?;
    list.rows.extend(stored.rows);
    list.complete &= stored.complete;
    Ok(list)
}

/// Runs a backup job on this host if `remote` is `None`. Otherwise, tries the servers in order
/// until the job returns anything other than a `Failed` error.
pub async fn run_backup<J: Job>(remote: Option<&RemoteHosts>, job: J) -> Result<J::Output> {
    let Some(remote) = remote else {
        return local::query(job).await;
    };
    remote.survey(remote.cluster.servers()).await?;
    let mut failure: Option<Error> = None;
    for server in remote.cluster.servers() {
        if let Some(earlier) = &failure {
            remote.console.notice(&earlier.chain());
        }
        match remote.call(server, &job).await {
            Err(e) if e.kind == engine::ErrorKind::Failed => {
                failure = Some(e.on_host(&server.host));
            }
            result => return result,
        }
    }
    Err(failure.unwrap_or_else(|| Error::invalid("the cluster config lists no servers")))
}

/// Returns the snapshots of all hosts, and reports the error of each host that failed.
fn collect_rows<T>(
    console: &dyn Console,
    results: Vec<(&HostSpec, Result<T>)>,
    mut snapshots: impl FnMut(T) -> Vec<ListedSnapshot>,
) -> SnapshotList {
    let (mut rows, mut complete) = (Vec::new(), true);
    for (HostSpec { host, .. }, result) in results {
        match result {
            Ok(value) => rows.extend(snapshots(value).into_iter().map(|listed| SnapshotRow {
                host: Some(host.to_string()),
                listed,
            })),
            Err(e) => {
                console.notice(&format!("{host}: {}", e.chain()));
                complete = false;
            }
        }
    }
    SnapshotList { rows, complete }
}

/// Lists the snapshots of `cluster` in the backup locations, or all snapshots if `cluster` is `None`.
async fn list_stored(remote: &RemoteHosts, cluster: Option<&str>) -> Result<SnapshotList> {
    let (mut rows, mut complete) = (Vec::new(), true);
    for (url, listed) in list_stores(remote).await? {
        match listed {
            Ok(listed) => rows.extend(
                listed
                    .into_iter()
                    .filter(|stored| cluster.is_none_or(|id| stored.name.cluster == id))
                    .map(|stored| SnapshotRow {
                        host: Some(url.clone()),
                        listed: ListedSnapshot {
                            snapshot: EtcdSnapshot {
                                name: stored.name.to_string(),
                                path: stored.name.to_string().into(),
                                size: stored.size,
                                created: stored.name.taken,
                            },
                            token: TokenStorage::Encrypted,
                        },
                    }),
            ),
            Err(e) => {
                remote.console.notice(&e.chain());
                complete = false;
            }
        }
    }
    Ok(SnapshotList { rows, complete })
}
