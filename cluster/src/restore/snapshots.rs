//! Saves, uploads and lists the etcd snapshots of a cluster or of this server.

use std::path::Path;

use config::AgeRecipient;
use config::file::HostSpec;
use host::job::snapshot::{BackUp, ListSnapshots, SaveSnapshot};
use host::snapshot::{BackupReport, ListedSnapshot, TokenStorage};
use k3s::EtcdSnapshot;
use serde::Serialize;
use system::{Error, Result};

use crate::config::input::read_secret;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::set::HostSet;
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

#[derive(Debug)]
pub struct SnapshotList {
    pub rows: Vec<SnapshotRow>,
    /// False if the snapshot list is incomplete because a server or a backup target failed. The
    /// console has shown each error.
    pub complete: bool,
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

/// Saves a snapshot on every server. A job without recipients uses `snapshots.recipients` from the
/// cluster config. The list is empty in a dry run.
///
/// # Errors
/// Fails if a server belongs to another cluster, or if a local run or a dry run fails.
pub async fn save_snapshots(hosts: &dyn HostSet, mut job: SaveSnapshot) -> Result<SnapshotList> {
    AgeRecipient::check_same_type(&job.recipients)?;
    hosts.survey(hosts.servers()).await?;
    if job.recipients.is_empty()
        && let Some(config) = hosts.config()
    {
        job.recipients
            .clone_from(&config.cluster.snapshot_recipients);
    }

    let saves = hosts.servers().into_iter().map(async |server| {
        (
            server,
            hosts.change(server, &job).await.map(Option::flatten),
        )
    });
    let results = futures::future::join_all(saves).await;
    if hosts.is_dry_run()
        && let Some((server, Err(error))) = results.iter().find(|(_, result)| result.is_err())
    {
        return Err(hosts.on_host(server, error.clone()));
    }

    collect_rows(hosts, results, Vec::from_iter)
}

/// Lists the snapshots on the servers and in the backup targets of the cluster config. Includes the
/// stored snapshots of other clusters if `all_clusters` is true.
///
/// # Errors
/// Fails if the key of a backup target is unreadable, or if a local run fails.
pub async fn list_snapshots(hosts: &dyn HostSet, all_clusters: bool) -> Result<SnapshotList> {
    let results = hosts.call_all(hosts.servers(), &ListSnapshots).await;
    let mut cluster = None;
    let mut list = collect_rows(hosts, results, |server| {
        cluster = cluster.take().or(server.cluster);
        server.snapshots
    })?;

    if let Some(config) = hosts.config() {
        let only_cluster = if all_clusters {
            None
        } else {
            cluster.as_deref()
        };
        let stored = list_stored(config, only_cluster).await?;
        list.rows.extend(stored.rows);
        list.complete &= stored.complete;
    }
    Ok(list)
}

/// Tries the servers in order until the backup returns anything other than a `Failed` error.
/// Returns `None` in a dry run, and if no backup is due.
///
/// # Errors
/// Returns the error of the last server that was tried.
pub async fn run_backup(hosts: &dyn HostSet, job: BackUp) -> Result<Option<BackupReport>> {
    hosts.survey(hosts.servers()).await?;

    let mut failure: Option<Error> = None;
    for server in hosts.servers() {
        if let Some(earlier) = &failure {
            hosts.console.notice(&earlier.chain());
        }
        match hosts.change(server, &job).await {
            Err(e) if e.kind == system::ErrorKind::Failed => {
                failure = Some(hosts.on_host(server, e));
            }
            result => return result.map(Option::flatten),
        }
    }
    Err(failure.unwrap_or_else(|| Error::invalid("the cluster config lists no servers")))
}

/// Returns the snapshots of all hosts, and reports the error of each host that failed.
fn collect_rows<T>(
    hosts: &dyn HostSet,
    results: Vec<(&HostSpec, Result<T>)>,
    mut snapshots: impl FnMut(T) -> Vec<ListedSnapshot>,
) -> Result<SnapshotList> {
    let mut rows = Vec::new();
    let mut complete = true;

    for (HostSpec { host, .. }, result) in results {
        match result {
            Ok(value) => rows.extend(snapshots(value).into_iter().map(|listed| SnapshotRow {
                host: (!hosts.is_local()).then(|| host.to_string()),
                listed,
            })),
            Err(e) if hosts.is_local() => return Err(e),
            Err(e) => {
                hosts.console.notice(&format!("{host}: {}", e.chain()));
                complete = false;
            }
        }
    }
    Ok(SnapshotList { rows, complete })
}

/// Lists the snapshots of `cluster` in the backup locations, or all snapshots if `cluster` is `None`.
async fn list_stored(remote: &RemoteHosts, cluster: Option<&str>) -> Result<SnapshotList> {
    let mut rows = Vec::new();
    let mut complete = true;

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
