//! `smartup snapshot`: saves, lists and restores snapshots of etcd.

use crate::exit;
use crate::input::read_secret;
use crate::prompt_target;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand};
use cluster::file::HostSpec;
use cluster::{AgeRecipient, JoinTicket, JoinToken, Role};
use engine::{Context as _, Error, Result};
use fleet::protocol::WireSecret;
use jiff::Timestamp;
use k3s::{EtcdSnapshot, SnapshotName};
use lifecycle::job::snapshot::{
    BackUp, ExamineRestore, ListSnapshots, RejoinCluster, RestoreSnapshot, SaveSnapshot,
    StopForRestore,
};
use lifecycle::job::{DryRun, Job};
use lifecycle::snapshot::store::StoredName;
use lifecycle::snapshot::{
    self, BackupReport, FoundSnapshot, ListedSnapshot, RestoreResult, TokenKeeping,
};
use lifecycle::{age, format_table};
use serde::Serialize;

use super::apply::set_up_hosts;
use super::args::{ConfirmArgs, DryRunArgs, ReachArgs, parse_duration};
use super::target::Scope;
use crate::local;
use crate::output::{self, OutputArgs};
use crate::remote::RemoteHosts;
use crate::restore::{ClusterRestore, wire_token};
use crate::restore_plan::{
    RestoreCandidate, RestorePlan, RestoreTarget, check_origin, describe_loss, reported_state,
};
use crate::signals::stop_on_signal;
use crate::stored_snapshots::{FetchedSnapshot, list_stores};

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
    /// Permanently lost server to leave out of the restore (repeatable). The server must remain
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
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        match self.command {
            SnapshotAction::Save(c) => c.run().await,
            SnapshotAction::List(c) => c.run().await,
            SnapshotAction::Restore(c) => Box::pin(c.run(verbose)).await,
            SnapshotAction::Stop(c) => c.run(verbose).await,
            SnapshotAction::Rejoin(c) => c.run(verbose).await,
        }
    }
}

/// A snapshot and the host that has it.
#[derive(Debug, Serialize)]
struct SnapshotRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    #[serde(flatten)]
    listed: ListedSnapshot,
}

impl SnapshotRow {
    /// Cells of the snapshot's row in the table.
    fn table_cells(&self) -> Vec<String> {
        let ListedSnapshot { snapshot, token } = &self.listed;
        let token = match token {
            TokenKeeping::Plain => "stored",
            TokenKeeping::Encrypted => "encrypted",
            TokenKeeping::None => "-",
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
        cells.extend(self.host.clone());
        cells
    }
}

fn print_snapshots(rows: Vec<SnapshotRow>, output: &OutputArgs) -> Result<()> {
    output.print(Ok(rows), |rows| {
        if rows.is_empty() {
            return "No snapshots found.".into();
        }
        let mut head = vec!["name", "size", "created", "token"];
        head.extend(rows.iter().any(|r| r.host.is_some()).then_some("host"));
        format_table(&head, rows.iter().map(SnapshotRow::table_cells).collect())
    })
}

/// Returns the rows of all hosts, and true if every host succeeded. Errors are printed.
fn collect_rows<T>(
    results: Vec<(&HostSpec, Result<T>)>,
    mut snapshots: impl FnMut(T) -> Vec<ListedSnapshot>,
) -> (Vec<SnapshotRow>, bool) {
    let (mut rows, mut complete) = (Vec::new(), true);
    for (HostSpec { host, .. }, result) in results {
        match result {
            Ok(value) => rows.extend(snapshots(value).into_iter().map(|listed| SnapshotRow {
                host: Some(host.to_string()),
                listed,
            })),
            Err(e) => {
                anstream::eprintln!("{host}: {}", e.chain());
                complete = false;
            }
        }
    }
    (rows, complete)
}

impl SaveCommand {
    async fn run(self) -> Result<ExitCode> {
        if self.upload {
            return self.run_upload().await;
        }
        let mut recipients: Vec<AgeRecipient> = Vec::new();
        if let Some(path) = &self.recipients_file {
            let text = read_secret(path, "recipients")?;
            for line in text.lines().map(str::trim) {
                if !line.is_empty() && !line.starts_with('#') {
                    recipients.push(line.parse()?);
                }
            }
            if recipients.is_empty() {
                return Err(Error::invalid(format!(
                    "{} contains no age recipients",
                    path.display()
                ))
                .hint(
                    "add one public key (age1...) per line. To print the public key of a \
                         private key, run `age-keygen -y KEY_FILE`",
                ));
            }
        }
        recipients.extend(self.recipient);
        let mut job = SaveSnapshot {
            name: self.name,
            recipients,
        };
        let (dry_run, output) = (self.dry_run.enabled, &self.reach.output);
        let (rows, whole) = match self.reach.target.load_remote(!dry_run)? {
            None if dry_run => return output.print_dry_run(local::query(DryRun(job)).await),
            None => {
                let listed = local::query(job).await?;
                (vec![SnapshotRow { host: None, listed }], true)
            }
            Some(remote) => {
                remote.survey(remote.cluster.servers()).await?;
                if dry_run {
                    let changes = remote.preview(remote.cluster.servers(), &DryRun(job)).await;
                    return output.print_dry_run(changes);
                }
                if job.recipients.is_empty() {
                    job.recipients
                        .clone_from(&remote.cluster.snapshot_recipients);
                }
                collect_rows(
                    remote.call_all(remote.cluster.servers(), &job).await,
                    |one| vec![one],
                )
            }
        };
        print_snapshots(rows, &self.reach.output)?;
        Ok(exit::report_code(whole))
    }

    async fn run_upload(&self) -> Result<ExitCode> {
        let (if_due, dry_run) = (self.if_due, self.dry_run.enabled);
        let (job, scope) = (BackUp { if_due }, Scope::local_if(if_due));
        let remote = self.reach.target.load_remote_in(scope, !dry_run)?;
        if dry_run {
            let changes = run_backup(remote.as_ref(), DryRun(job)).await;
            return self.reach.output.print_dry_run(changes);
        }
        let done = run_backup(remote.as_ref(), job).await;
        let report = done.as_ref().ok().and_then(Option::as_ref);
        let whole = report.is_none_or(|report| report.failures.is_empty());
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
                lines.extend(failures.iter().map(|why| format!("failed: {why}")));
                lines.join("\n")
            }
        })?;
        Ok(exit::report_code(whole))
    }
}

/// Runs a backup job on this host, or on the first server on which the job does not fail.
async fn run_backup<J: Job>(remote: Option<&RemoteHosts>, job: J) -> Result<J::Output> {
    let Some(remote) = remote else {
        return local::query(job).await;
    };
    remote.survey(remote.cluster.servers()).await?;
    let mut failure: Option<Error> = None;
    for server in remote.cluster.servers() {
        if let Some(earlier) = &failure {
            anstream::eprintln!("{}", earlier.chain());
        }
        match remote.call(server, &job).await {
            Err(e) if e.kind == engine::ErrorKind::Failed => {
                failure = Some(e.on_host(&server.host));
            }
            answer => return answer,
        }
    }
    Err(failure.unwrap_or_else(|| Error::invalid("the cluster config lists no servers")))
}

/// Lists the snapshots of `cluster` in the backup locations, or all snapshots if `cluster` is `None`.
async fn list_stored(
    remote: &RemoteHosts,
    cluster: Option<&str>,
) -> Result<(Vec<SnapshotRow>, bool)> {
    let (mut rows, mut whole) = (Vec::new(), true);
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
                            token: TokenKeeping::Encrypted,
                        },
                    }),
            ),
            Err(e) => {
                anstream::eprintln!("{}", e.chain());
                whole = false;
            }
        }
    }
    Ok((rows, whole))
}

impl ListSnapshotsCommand {
    async fn run(self) -> Result<ExitCode> {
        let (rows, whole) = match self.reach.load_remote_in(Scope::config_if(self.all))? {
            None => (
                local::query(ListSnapshots)
                    .await?
                    .snapshots
                    .into_iter()
                    .map(|listed| SnapshotRow { host: None, listed })
                    .collect(),
                true,
            ),
            Some(remote) => {
                let results = remote
                    .call_all(remote.cluster.servers(), &ListSnapshots)
                    .await;
                let mut cluster = None;
                let (mut rows, whole) = collect_rows(results, |server| {
                    cluster = cluster.take().or(server.cluster);
                    server.snapshots
                });
                let cluster = cluster.as_deref().filter(|_| !self.all);
                let (stored, all_stores) = list_stored(&remote, cluster).await?;
                rows.extend(stored);
                (rows, whole && all_stores)
            }
        };
        print_snapshots(rows, &self.reach.output)?;
        Ok(exit::report_code(whole))
    }
}

/// Report of what was done for a restore, or would be.
#[derive(Debug, Serialize)]
struct RestoreReport {
    dry_run: bool,
    changes: Vec<String>,
}

/// Asks, with what is lost; where there is nobody to ask, a healthy cluster is left alone.
fn confirm_restore(target: &str, yes: bool, course: &RestorePlan, cost: &str) -> Result<()> {
    if yes || course.goes_on {
        return Ok(());
    }
    let healthy = course.healthy;
    if !std::io::stdin().is_terminal() {
        return Err(match healthy {
            Some(quorum) => Error::refused(format!(
                "refusing to restore a healthy cluster ({quorum}): a restore discards {cost}"
            ))
            .hint("pass `--yes` to restore the snapshot anyway"),
            None => Error::invalid(format!(
                "confirmation required, but stdin is not a terminal: a restore discards {cost}"
            ))
            .hint("pass `--yes` to skip the confirmation prompt"),
        });
    }
    if output::ask_yes_no(
        target,
        &format!(
            "{}This restore discards {cost}.\n",
            healthy
                .map(|quorum| format!("The cluster is healthy ({quorum}).\n"))
                .unwrap_or_default()
        ),
    )? {
        Ok(())
    } else {
        Err(Error::failed("canceled: nothing was restored"))
    }
}

impl RestoreCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        let token = self
            .token_file
            .as_ref()
            .map(|f| read_secret(f, "token"))
            .transpose()?;
        let token = token.map(|t| JoinToken::parse(&t)).transpose()?;
        let scope = Scope::config_if(!self.without.is_empty());
        let done = match self.reach.target.load_remote_in(scope, !self.dry_run)? {
            Some(remote) => {
                if let Ok(name) = self.snapshot.parse::<StoredName>() {
                    self.restore_stored(remote, &name, token.as_ref(), verbose)
                        .await
                } else {
                    let source = SnapshotSource {
                        path: &self.snapshot,
                        token,
                        created: None,
                        on_new_hosts: false,
                    };
                    self.restore_all(&remote, source).await
                }
            }
            None => self.restore_here(token, verbose).await,
        };
        let done = done.map(|changes| RestoreReport {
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

    /// The token, opened with the identity where it is encrypted.
    fn open_token(&self, found: Option<&FoundSnapshot>) -> Result<Option<JoinToken>> {
        let (Some(path), Some(found)) = (&self.identity, found) else {
            return Ok(None);
        };
        let Some(sealed) = &found.encrypted_token else {
            return Err(Error::invalid(format!(
                "no encrypted copy of the server token found for the snapshot {}",
                found.snapshot.path.display()
            ))
            .hint(
                "omit --identity, or copy the encrypted server token (NAME.token.age) to the \
                directory of the snapshot",
            ));
        };
        let identities = age::AgeIdentity::parse_all(&read_secret(path, "identities")?)?;
        let sealed = BASE64_STANDARD
            .decode(sealed)
            .context("cannot decode the encrypted token")?;
        Ok(Some(JoinToken::parse(&String::from_utf8_lossy(
            &age::decrypt(&sealed, &identities)?,
        ))?))
    }

    async fn restore_here(&self, token: Option<JoinToken>, verbose: u8) -> Result<Vec<String>> {
        snapshot::server_membership()?;
        k3s::EtcdSnapshot::find(&self.snapshot)?;
        let examine = |token: Option<&JoinToken>| {
            local::query(ExamineRestore {
                snapshot: self.snapshot.clone(),
                token: token.map(wire_token),
            })
        };
        let mut seen = examine(token.as_ref()).await?;
        let opened = self.open_token(seen.found.as_ref())?;
        let token = token.or(opened);
        if token.is_some() {
            seen = examine(token.as_ref()).await?;
        }
        let name = seen.node.to_string();
        let (role, others) = (seen.role.unwrap_or(Role::Server), seen.healthy.clone());
        let all = [RestoreCandidate {
            host: name.clone(),
            role,
            witness: false,
            seen: Ok(seen),
        }];
        let course = RestorePlan::of(&all, &self.snapshot, &[])?;
        let found = self.checked_snapshot(&all, &course, false)?;
        let after = format!(
            "After the restore, run `smartup snapshot rejoin` on the other servers, one at a time, \
             and then on each agent node.{}",
            if token.is_some() {
                "\nIf the server token has changed, run `smartup token create` on this server, and \
                 pass the join token with `--join-token-file FILE`."
            } else {
                ""
            }
        );
        if self.dry_run {
            let mut lines = vec![if others.is_empty() {
                "Before the restore, run `smartup snapshot stop` on all other running servers."
                    .to_owned()
            } else {
                format!(
                    "Before the restore, run `smartup snapshot stop` on the other servers ({}).",
                    others.join(", ")
                )
            }];
            lines.extend(course.in_words(&all, found));
            lines.push(after);
            return Ok(lines);
        }
        let loss = describe_loss(found.snapshot.created, Timestamp::now());
        confirm_restore(
            &prompt_target::hosts(None),
            self.confirm.yes,
            &course,
            &loss.to_string(),
        )?;
        let job = RestoreSnapshot {
            servers: Vec::new(),
            snapshot: self.snapshot.clone(),
            token: token.as_ref().map(wire_token),
            finish: true,
            timeout: self.timeout,
        };
        let RestoreResult {
            changes: mut done,
            old_data_dirs,
            ..
        } = local::run(job, &self.reach.output, verbose).await?;
        done.extend(
            old_data_dirs
                .iter()
                .map(|o| format!("{name}: the previous etcd data is in {}", o.display())),
        );
        done.push(after);
        Ok(done)
    }

    /// Returns the snapshot that `plan` restores, after checking its origin.
    fn checked_snapshot<'a>(
        &self,
        hosts: &'a [RestoreCandidate],
        plan: &RestorePlan,
        on_new_hosts: bool,
    ) -> Result<&'a FoundSnapshot> {
        let server = reported_state(hosts, plan.first);
        let (server, found) = (server.and_then(|server| Some((server, server.found.as_ref()?))))
            .ok_or_else(|| Error::failed("no server has the snapshot"))?;
        if !self.allow_other_cluster && !on_new_hosts {
            check_origin(server, found)?;
        }
        let others = plan.rejoin.iter().filter_map(|n| reported_state(hosts, *n));
        for state in others.chain([server]) {
            found.check_settings(state)?;
        }
        Ok(found)
    }

    /// The whole cluster, from a store: also onto hosts that are new and empty.
    async fn restore_stored(
        &self,
        remote: RemoteHosts,
        name: &StoredName,
        expected_token: Option<&JoinToken>,
        verbose: u8,
    ) -> Result<Vec<String>> {
        let identity = self.identity.as_ref().ok_or_else(|| {
            Error::invalid("a private key is required to decrypt a snapshot from a backup target")
                .hint(
                    "pass `--identity FILE` with the age private key for one of the public keys in \
                 `snapshots.recipients`",
                )
        })?;
        let identities = age::AgeIdentity::parse_all(&read_secret(identity, "identities")?)?;
        let hosts = ClusterRestore::examine(&remote, &self.snapshot, self.allow_other_cluster)
            .await?
            .candidates;
        let target = RestoreTarget::choose(&hosts)?;
        let server = remote.cluster.hosts[target.server].clone();
        let day = name.taken.strftime("%Y-%m-%d %H:%M:%S UTC");
        let plan = if target.is_new {
            format!(
                "{}: create a new cluster from the snapshot of {day}, then join the other hosts in \
                 the cluster config",
                server.host
            )
        } else {
            format!(
                "{}: copy the snapshot of {day} to this server, then restore the cluster",
                server.host
            )
        };
        if self.dry_run {
            return Ok(vec![plan]);
        }
        if target.is_new && !self.confirm.yes {
            output::require_consent(
                &prompt_target::config(&remote.file),
                &format!("Planned changes:\n  {plan}\n"),
            )?;
        }
        // whoever stops it leaves no decrypted snapshot behind
        let stop = stop_on_signal()?;
        let restore = async {
            let fetched = FetchedSnapshot::fetch(&remote, name, &identities).await?;
            if expected_token.is_some_and(|token| token.password() != fetched.token().password()) {
                return Err(Error::refused(format!(
                    "the token in --token-file does not match the server token of snapshot {name}"
                ))
                .hint(
                    "check the snapshot name, and use the server token that the cluster had \
                    when the snapshot was saved",
                ));
            }
            if target.is_new {
                self.restore_on_new(remote, &server, &fetched, name, verbose)
                    .await
            } else {
                self.restore_fetched(&remote, &server, &fetched, name, false)
                    .await
            }
        };
        tokio::select! {
            done = restore => done,
            () = stop.cancelled() => Err(Error::failed("the restore was interrupted")
                .hint("run the same command again to resume. If you are restoring onto new hosts, \
                    also pass --allow-other-cluster")),
        }
    }

    /// Restores the cluster that there is from a snapshot that was fetched.
    async fn restore_fetched(
        &self,
        remote: &RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
        name: &StoredName,
        on_new_hosts: bool,
    ) -> Result<Vec<String>> {
        let path = fetched.send_to(remote, server).await?;
        let source = SnapshotSource {
            path: &path,
            token: Some(fetched.token().clone()),
            created: Some(name.taken),
            on_new_hosts,
        };
        let done = self.restore_all(remote, source).await;
        let removed = fetched.remove_from(remote, server).await;
        done.and_then(|done| removed.map(|()| done))
    }

    /// Makes a cluster of new hosts with the data of a snapshot that was fetched.
    async fn restore_on_new(
        &self,
        remote: RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
        name: &StoredName,
        verbose: u8,
    ) -> Result<Vec<String>> {
        let mut remote = remote.with_files()?;
        let all = std::mem::replace(&mut remote.cluster.hosts, vec![server.clone()]);
        remote.token = Some(WireSecret(fetched.token().password().to_owned()));
        set_up_hosts(&remote, &[], &self.reach.output, verbose).await?;
        remote.cluster.hosts = all;
        let mut done = self
            .restore_fetched(&remote, server, fetched, name, true)
            .await?;
        set_up_hosts(&remote, &[], &self.reach.output, verbose).await?;
        done.push("the other hosts joined the restored cluster".into());
        Ok(done)
    }

    /// Restores all hosts of cluster.yaml.
    async fn restore_all(
        &self,
        remote: &RemoteHosts,
        source: SnapshotSource<'_>,
    ) -> Result<Vec<String>> {
        let replaces_ca = self.allow_other_cluster || source.on_new_hosts;
        let mut restore = ClusterRestore::examine(remote, source.path, replaces_ca).await?;
        let mut states = restore.candidates.iter().flat_map(|host| &host.seen);
        let token = match source.token {
            Some(token) => Some(token),
            None => self.open_token(states.find_map(|state| state.found.as_ref()))?,
        };
        if let Some(token) = &token {
            restore.try_token(token).await;
        }
        let plan = RestorePlan::of(&restore.candidates, source.path, &self.without)?;
        let found = self.checked_snapshot(&restore.candidates, &plan, source.on_new_hosts)?;
        if self.dry_run {
            return Ok(plan.in_words(&restore.candidates, found));
        }
        let loss = describe_loss(
            source.created.unwrap_or(found.snapshot.created),
            Timestamp::now(),
        );
        confirm_restore(
            &prompt_target::config(&remote.file),
            self.confirm.yes || source.on_new_hosts,
            &plan,
            &loss.to_string(),
        )?;
        restore.run(&plan, token.as_ref(), self.timeout).await
    }
}

/// A snapshot on a server.
struct SnapshotSource<'a> {
    /// The name or path on the server.
    path: &'a str,
    token: Option<JoinToken>,
    /// The time of the snapshot, if the file on the server is an uploaded copy.
    created: Option<Timestamp>,
    /// True if this command created the cluster that is restored.
    on_new_hosts: bool,
}

impl StopCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.dry_run.enabled {
            let changes = local::query(DryRun(StopForRestore)).await;
            return self.output.print_dry_run(changes);
        }
        if !self.confirm.yes {
            output::require_consent(
                &prompt_target::hosts(None),
                "This stops k3s on this server. k3s remains stopped, even after a reboot, until \
                 you run `smartup snapshot rejoin`.\n",
            )?;
        }
        let done = local::run(StopForRestore, &self.output, verbose).await;
        print_done(done, &self.output)
    }
}

impl RejoinCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        let join_token = self
            .join_token_file
            .as_ref()
            .map(|f| read_secret(f, "join token"))
            .transpose()?;
        let join_token = join_token.map(|t| JoinTicket::parse(&t)).transpose()?;
        let job = RejoinCluster {
            join_token: join_token.map(|t| t.expose()).transpose()?.map(WireSecret),
            finish: true,
            timeout: self.timeout,
        };
        if self.dry_run.enabled {
            return self.output.print_dry_run(local::query(DryRun(job)).await);
        }
        let done = local::run(job, &self.output, verbose).await;
        print_done(done, &self.output)
    }
}

fn print_done(done: Result<Vec<String>>, output: &OutputArgs) -> Result<ExitCode> {
    output.print(done.map(|changes| DoneReport { changes }), |all| {
        all.changes.join("\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Serialize)]
struct DoneReport {
    changes: Vec<String>,
}
