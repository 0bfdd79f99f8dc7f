//! `smartup snapshot`: saves, lists and restores etcd snapshots.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::config::input::read_secret;
use cluster::hosts::local::LocalHost;
use cluster::hosts::prompt_target;
use cluster::restore::snapshot_restore::SnapshotRestore;
use cluster::restore::snapshots::{
    SnapshotList, SnapshotRow, list_snapshots, read_recipients, run_backup, save_snapshots,
};
use cluster::target::Scope;
use config::{AgeRecipient, JoinCredentials, JoinToken, format_table};
use host::job::snapshot::{BackUp, RejoinCluster, SaveSnapshot, StopForRestore};
use host::snapshot::{BackupReport, ListedSnapshot, TokenStorage};
use k3s::SnapshotName;
use remote::protocol::WireSecret;
use serde::Serialize;
use system::platform::require_linux;
use system::{Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs, parse_duration};
use crate::exit;
use crate::local::this_k3s_host;
use crate::output::{self, OutputArgs};

/// Save and restore etcd snapshots
///
/// An etcd snapshot contains all Kubernetes objects, but not the data in volumes. A restore
/// requires the k3s server token that was valid when the snapshot was saved, so smartup stores that
/// token with each snapshot.
#[derive(Debug, Args)]
pub struct SnapshotCommand {
    #[command(subcommand)]
    command: SnapshotAction,
}

#[derive(Debug, Subcommand)]
enum SnapshotAction {
    Save(SaveCommand),
    List(ListSnapshotsCommand),
    Restore(Box<RestoreCommand>),
    Stop(StopCommand),
    Rejoin(RejoinCommand),
}

/// Save an etcd snapshot
///
/// With a cluster config, every server saves a snapshot on its own disk. Otherwise, only this
/// server saves a snapshot. smartup stores the k3s server token with each snapshot, because a
/// restore requires the token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Save a snapshot on every server
  smartup snapshot save -f cluster.yaml --name before-upgrade

  # Upload an encrypted snapshot to the backup targets in the cluster config
  smartup snapshot save -f cluster.yaml --upload

  # Save a snapshot on this server, and encrypt the stored token
  smartup snapshot save --local --recipients-file recipients.txt")]
struct SaveCommand {
    /// Prefix of the snapshot name. k3s appends the node name and a timestamp
    #[arg(long, value_name = "NAME", default_value = "smartup")]
    name: SnapshotName,
    /// Public key (age1...) for encrypting the server token that is stored with the snapshot
    /// (repeatable) [default: `snapshots.recipients` in the cluster config]
    #[arg(long, value_name = "KEY")]
    recipient: Vec<AgeRecipient>,
    /// Like --recipient, but read the public keys from this file, one key per line
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// Save one snapshot, verify the snapshot with a test restore, and upload an encrypted copy to
    /// the backup targets (the storage locations in `snapshots.targets` of the cluster config)
    #[arg(long, conflicts_with_all = ["name", "recipient", "recipients_file"])]
    upload: bool,
    /// With --upload, run only if the next scheduled upload is due and this server is responsible
    /// for uploads: the server that holds the virtual IP (VIP) or, with an endpoint, the Ready API
    /// server with the lowest node name. Implies --local
    #[arg(long, requires = "upload", conflicts_with = "file")]
    if_due: bool,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    reach: ReachArgs,
}

/// List etcd snapshots
///
/// With a cluster config, lists the snapshots on all servers and in the backup targets (the storage
/// locations in `snapshots.targets`). Without a config, lists the snapshots on this server.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # List the snapshots of the cluster
  smartup snapshot list -f cluster.yaml

  # List the snapshots on this server as JSON
  smartup snapshot list --local -o json")]
struct ListSnapshotsCommand {
    /// Also list the snapshots of other clusters in the backup targets
    #[arg(long, conflicts_with = "local")]
    all: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Restore the cluster from an etcd snapshot
///
/// All changes to Kubernetes objects since the snapshot are lost.
///
/// With a cluster config, smartup stops k3s on all servers and restores one server. The other
/// servers then rejoin the cluster, and the agent nodes restart. Each server keeps a copy of its
/// old etcd data. If the snapshot is in a backup target (a storage location in
/// `snapshots.targets`), you can also restore onto new, empty hosts.
///
/// Without a cluster config, smartup restores only this server. Run `smartup snapshot stop` on the
/// other servers first, and `smartup snapshot rejoin` on all other nodes afterward.
///
/// Run the command again to resume an interrupted restore.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Preview a restore
  smartup snapshot restore smartup-node1-1790000000 -f cluster.yaml --dry-run

  # Restore the cluster although node3 is permanently lost
  smartup snapshot restore smartup-node1-1790000000 -f cluster.yaml --without node3

  # Restore an encrypted snapshot from a backup target
  smartup snapshot restore 3f9a0c1b7d2e4a60-20261222T183342Z-node1 --identity key.txt")]
struct RestoreCommand {
    /// Snapshot name from `smartup snapshot list`, or the path of a snapshot file on a server
    snapshot: String,
    /// File that contains the k3s server token that was valid when the snapshot was saved [default:
    /// the token stored with the snapshot, or the current token]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File that contains the private key for decryption (an `age` identity file). Required if the
    /// snapshot or its stored server token is encrypted
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Permanently lost host to leave out of the restore (repeatable). A server must remain
    /// powered off until you reinstall it
    #[arg(long, value_name = "HOST", conflicts_with = "local")]
    without: Vec<String>,
    /// Allow a snapshot that was saved in another cluster. The restore replaces the CA of this
    /// cluster with the CA in the snapshot
    #[arg(long)]
    allow_other_cluster: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Run the checks and print the planned changes, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait for each host, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Stop k3s on this server before a manual restore
///
/// A manual restore is a `smartup snapshot restore` without a cluster config. Before that restore,
/// run this command on every server except the server that you restore. k3s remains stopped, even
/// after a reboot, until you run `smartup snapshot rejoin`. If you restore with a cluster config,
/// you do not need this command.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Stop k3s before you restore a snapshot on another server
  smartup snapshot stop")]
struct StopCommand {
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Rejoin this node to the cluster after a manual restore
///
/// A manual restore is a `smartup snapshot restore` without a cluster config. After that restore,
/// run this command on every remaining server, one at a time, and then on the agent nodes. A server
/// keeps a copy of its old etcd data and joins the restored cluster. An agent node restarts k3s. If
/// you restored with a cluster config, smartup has already run this command on the nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Rejoin the restored cluster
  smartup snapshot rejoin

  # Rejoin a server after the restore on node1 has changed the server token
  ssh node1 smartup token create --role server | smartup snapshot rejoin --join-token-file -")]
struct RejoinCommand {
    /// File that contains a join token from `smartup token create` on the restored server, or '-'
    /// for stdin. Required if the restore changed the k3s server token
    #[arg(long, value_name = "FILE")]
    join_token_file: Option<PathBuf>,
    /// Maximum time to wait for this node to rejoin, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl SnapshotCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        match self.command {
            SnapshotAction::Save(c) => c.run(machine).await,
            SnapshotAction::List(c) => c.run(machine).await,
            SnapshotAction::Restore(c) => Box::pin(c.run(machine, verbose)).await,
            SnapshotAction::Stop(c) => c.run(machine, verbose).await,
            SnapshotAction::Rejoin(c) => c.run(machine, verbose).await,
        }
    }
}

/// Returns the table cells of an etcd snapshot: name, size, creation time, how the server token is
/// stored, and the host if the row has one.
fn table_cells(row: &SnapshotRow) -> Vec<String> {
    let ListedSnapshot { snapshot, token } = &row.listed;
    let token = match token {
        TokenStorage::Plain => "stored",
        TokenStorage::Encrypted => "encrypted",
        TokenStorage::None => "-",
    };
    let created = snapshot
        .created
        .strftime("%Y-%m-%d %H:%M:%S UTC")
        .to_string();

    let mut cells = vec![
        snapshot.name.clone(),
        format!("{} KiB", snapshot.size.div_ceil(1024)),
        created,
        token.into(),
    ];
    cells.extend(row.host.clone());
    cells
}

fn print_snapshots(list: SnapshotList, output: &OutputArgs) -> Result<ExitCode> {
    output.print(Ok(list.rows), |rows| {
        if rows.is_empty() {
            return "No snapshots found.".into();
        }
        let mut head = vec!["name", "size", "created", "token"];
        head.extend(rows.iter().any(|r| r.host.is_some()).then_some("host"));
        format_table(&head, rows.iter().map(table_cells).collect())
    })?;
    Ok(exit::report_code(list.complete))
}

impl SaveCommand {
    async fn run(self, machine: &Machine) -> Result<ExitCode> {
        if self.upload {
            return self.run_upload(machine).await;
        }
        let mut recipients = self
            .recipients_file
            .as_deref()
            .map(read_recipients)
            .transpose()?
            .unwrap_or_default();
        recipients.extend(self.recipient);
        let job = SaveSnapshot {
            name: self.name,
            recipients,
        };

        let hosts = self
            .reach
            .hosts(machine, Scope::ConfigOrLocal, self.dry_run.enabled, 0)
            .await?;
        let saved = save_snapshots(&*hosts, job).await;
        if hosts.is_dry_run() {
            return self
                .reach
                .output
                .print_dry_run(saved.map(|_| hosts.planned()));
        }
        print_snapshots(saved?, &self.reach.output)
    }

    async fn run_upload(&self, machine: &Machine) -> Result<ExitCode> {
        let if_due = self.if_due;
        let hosts = self
            .reach
            .hosts(machine, Scope::local_if(if_due), self.dry_run.enabled, 0)
            .await?;

        let done = run_backup(&*hosts, BackUp { if_due }).await;

        if hosts.is_dry_run() {
            return self
                .reach
                .output
                .print_dry_run(done.map(|_| hosts.planned()));
        }

        let report = done.as_ref().ok().and_then(Option::as_ref);
        let complete = report.is_none_or(|report| report.failures.is_empty());

        self.reach.output.print(done, |report| match report {
            None => "No snapshot was uploaded, because no scheduled backup is due on this \
            server."
                .into(),
            Some(BackupReport {
                name,
                targets,
                failures,
            }) => {
                let targets: Vec<String> = targets.iter().map(ToString::to_string).collect();
                let mut lines = vec![format!("uploaded {name} to {}", targets.join(", "))];
                lines.extend(failures.iter().map(|failure| format!("failed: {failure}")));
                lines.join("\n")
            }
        })?;
        Ok(exit::report_code(complete))
    }
}

impl ListSnapshotsCommand {
    async fn run(self, machine: &Machine) -> Result<ExitCode> {
        let hosts = self
            .reach
            .hosts(machine, Scope::config_if(self.all), false, 0)
            .await?;
        let list = list_snapshots(&*hosts, self.all).await?;
        print_snapshots(list, &self.reach.output)
    }
}

/// The report of `smartup snapshot restore`: the changes that the restore has made, or would make
/// in a dry run.
#[derive(Debug, Serialize)]
struct RestoreReport {
    dry_run: bool,
    changes: Vec<String>,
}

impl RestoreCommand {
    async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let token = self
            .token_file
            .as_ref()
            .map(|f| read_secret(f, "token"))
            .transpose()?
            .map(|t| JoinToken::parse(&t))
            .transpose()?;

        let scope = Scope::config_if(!self.without.is_empty());
        let output = &self.reach.output;
        let restore = SnapshotRestore {
            snapshot: self.snapshot,
            identity: self.identity,
            without: self.without,
            allow_other_cluster: self.allow_other_cluster,
            confirmed: self.confirm.yes,
            timeout: self.timeout,
            progress: output.progress(verbose),
        };

        let hosts = self
            .reach
            .hosts(machine, scope, self.dry_run, verbose)
            .await?;
        let done = Box::pin(restore.run(&*hosts, token))
            .await
            .map(|changes| RestoreReport {
                dry_run: self.dry_run,
                changes,
            });

        self.reach
            .output
            .print(done, |RestoreReport { dry_run, changes }| {
                if *dry_run {
                    format!("{}\nDry run: nothing was changed.", changes.join("\n"))
                } else {
                    changes.join("\n")
                }
            })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl StopCommand {
    async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        require_linux("smartup snapshot stop")?;
        let host =
            this_k3s_host(machine, self.dry_run.enabled, self.output.progress(verbose)).await?;
        if !self.confirm.yes && !host.is_dry_run() {
            output::require_confirmation(
                &prompt_target::hosts(&host),
                "This stops k3s on this server. k3s remains stopped, even after a reboot, until \
                 you run `smartup snapshot rejoin`.\n",
            )?;
        }

        print_done(
            &host,
            host.change(&host.spec, &StopForRestore).await,
            &self.output,
        )
    }
}

impl RejoinCommand {
    async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        require_linux("smartup snapshot rejoin")?;
        let join_token = self
            .join_token_file
            .as_ref()
            .map(|f| read_secret(f, "join token"))
            .transpose()?
            .map(|t| JoinCredentials::parse(&t))
            .transpose()?;
        let job = RejoinCluster {
            join_token: join_token.map(|t| t.expose()).transpose()?.map(WireSecret),
            finish: true,
            timeout: self.timeout,
        };

        let host =
            this_k3s_host(machine, self.dry_run.enabled, self.output.progress(verbose)).await?;
        print_done(&host, host.change(&host.spec, &job).await, &self.output)
    }
}

fn print_done(
    host: &LocalHost,
    done: Result<Option<Vec<String>>>,
    output: &OutputArgs,
) -> Result<ExitCode> {
    let done = done.map(|changes| changes.unwrap_or_else(|| host.planned()));
    if host.is_dry_run() {
        return output.print_dry_run(done);
    }

    output.print(done.map(|changes| DoneReport { changes }), |all| {
        all.changes.join("\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Serialize)]
struct DoneReport {
    changes: Vec<String>,
}
