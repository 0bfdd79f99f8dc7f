//! Jobs that save, list and restore etcd snapshots.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use config::{AgeRecipient, JoinCredentials, NodeName};
use k3s::SnapshotName;
use k3s::restore::{RestoreMarker, remove_rejoin_drop_in};
use remote::protocol::WireSecret;
use serde::{Deserialize, Serialize};
use system::{HostLock, Result};

use super::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::lock::lock_for_changes;
use crate::restore;
use crate::snapshot::{self, BackupReport, ListedSnapshot, RestoreResult, RestoreState};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServerSnapshots {
    /// The ID of the server's cluster in the names of stored snapshots. `None` if k3s has no CA yet.
    pub cluster: Option<String>,
    /// The snapshots, oldest first.
    pub snapshots: Vec<ListedSnapshot>,
}

/// A job that saves an etcd snapshot and its token on the server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SaveSnapshot {
    /// The prefix of the snapshot name.
    pub name: SnapshotName,
    /// The age recipients of the tokens that are stored with snapshots. If the list is empty, the
    /// host's recorded recipients are used.
    pub recipients: Vec<AgeRecipient>,
}

impl Job for SaveSnapshot {
    /// `None` in a dry run.
    type Output = Option<ListedSnapshot>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let k3s = &context.k3s;
        let membership = snapshot::server_membership(k3s)?;
        let _lock = lock_for_changes(k3s, HostLock::PATH)?;
        snapshot::save_with_token(k3s, &membership, &self.name, &self.recipients).await
    }
}

/// A job that saves an etcd snapshot, verifies the snapshot, and uploads it to the backup targets.
/// The job returns `None` if no backup is due.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackUp {
    /// If true, the backup runs only if it is due, and only on the server that is responsible for
    /// scheduled backups.
    pub if_due: bool,
}

impl Job for BackUp {
    type Output = Option<BackupReport>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        // A backup has no steps, and an unresponsive backup target must not delay an interruption.
        let backup = Box::pin(snapshot::back_up(&context.k3s, self.if_due));
        context
            .stop
            .run_until_cancelled(backup)
            .await
            .ok_or_else(|| system::Error::failed("the backup was interrupted"))?
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListSnapshots;

impl Job for ListSnapshots {
    type Output = ServerSnapshots;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        snapshot::server_membership(&context.k3s)?;
        Ok(ServerSnapshots {
            cluster: snapshot::cluster_id(&context.k3s).ok(),
            snapshots: snapshot::list_snapshots(&context.k3s)?,
        })
    }
}

/// A job that reports the state of the host and of the etcd snapshot before a restore. The job
/// changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExamineRestore {
    /// The name or path of the etcd snapshot to check before the restore.
    pub snapshot: String,
    /// The server token for restoring the snapshot. `None` selects the token that is stored with
    /// the snapshot, or otherwise the host's token.
    pub token: Option<WireSecret>,
}

impl Job for ExamineRestore {
    type Output = RestoreState;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let token = snapshot::parse_token(self.token)?;
        restore::examine_restore(
            &context.k3s,
            &context.open_host(DEFAULT_TIMEOUT).await?,
            &self.snapshot,
            token.as_ref(),
        )
        .await
    }
}

/// A job that stops k3s on a server until another server has been restored from a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StopForRestore;

impl Job for StopForRestore {
    type Output = Vec<String>;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        restore::stop_for_restore(&context.k3s, &context.open_host(DEFAULT_TIMEOUT).await?).await
    }
}

/// A job that restores an etcd snapshot on a server, which becomes the only etcd member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreSnapshot {
    /// The name or path of the etcd snapshot to restore.
    pub snapshot: String,
    /// The server token for restoring the snapshot. `None` selects the token that is stored with
    /// the snapshot, or otherwise the host's token.
    pub token: Option<WireSecret>,
    /// The addresses of the servers that rejoin. These servers need an admission if the snapshot
    /// lacks their Nodes.
    pub servers: Vec<IpAddr>,
    pub timeout: Duration,
}

impl Job for RestoreSnapshot {
    /// `None` in a dry run.
    type Output = Option<RestoreResult>;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(self.timeout).await?;
        let token = snapshot::parse_token(self.token)?;
        restore::restore_snapshot(&context.k3s, &host, &self.snapshot, token, &self.servers).await
    }
}

/// A job that joins a server to the restored cluster, or restarts k3s on an agent node after a
/// restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RejoinCluster {
    /// A join token of the restored cluster. The default is the host's current token.
    pub join_token: Option<WireSecret>,
    /// If true, the job also removes the restore marker, so [`FinishRestore`] is not needed.
    pub finish: bool,
    /// The time limit for the host to rejoin the restored cluster.
    pub timeout: Duration,
}

impl Job for RejoinCluster {
    type Output = Vec<String>;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(self.timeout).await?;
        let credentials = self
            .join_token
            .map(|text| JoinCredentials::parse(&text.0))
            .transpose()?;
        restore::rejoin_cluster(&context.k3s, &host, credentials, self.finish).await
    }
}

/// A job that deletes a k3s node password from the restored cluster, so that the node can register
/// its current password. The job runs on a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeleteNodePassword {
    /// The node that was reinstalled after the snapshot.
    pub node: NodeName,
}

impl Job for DeleteNodePassword {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        let client = k3s::api_client(&context.k3s, Path::new(k3s::paths::KUBECONFIG), None).await?;
        if context
            .k3s
            .dry_run
            .skips(format!("delete the node password Secret of {}", self.node))
        {
            return Ok(());
        }

        k3s::retry_request(|| k3s::delete_node_password(&client, self.node.as_str())).await?;
        Ok(())
    }
}

/// A job that finishes a snapshot restore by deleting the stale Nodes and removing the restore
/// marker from a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FinishRestore {
    /// The nodes whose hosts were reinstalled after the snapshot. k3s would reject their new node
    /// passwords.
    pub stale_nodes: Vec<NodeName>,
}

impl Job for FinishRestore {
    type Output = Vec<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let k3s = &context.k3s;

        k3s.dry_run.record(
            self.stale_nodes
                .iter()
                .map(|name| format!("delete node {name}, because its host is not set up")),
        );
        if k3s.dry_run.is_active() {
            return Ok(Vec::new());
        }

        let mut changes = Vec::new();
        if !self.stale_nodes.is_empty() {
            let client = k3s::api_client(k3s, Path::new(k3s::paths::KUBECONFIG), None).await?;
            for name in &self.stale_nodes {
                if k3s::delete_node_with_password(&host, &client, name.as_str()).await? {
                    changes.push(format!("deleted node {name} and its node password Secret"));
                }
            }
        }

        remove_rejoin_drop_in(k3s).await?;
        RestoreMarker::clear(k3s)?;
        Ok(changes)
    }
}
