//! `smartup snapshot`: saves, lists and restores snapshots of etcd.

use crate::exit;
use crate::input::read_secret;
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
use lifecycle::snapshot::store::StoredName;
use lifecycle::snapshot::{
    self, BackupReport, FoundSnapshot, ListedSnapshot, RestoreResult, TokenKeeping,
};
use lifecycle::{age, format_table};
use serde::Serialize;

use super::apply::set_up_hosts;
use super::args::{ReachArgs, parse_duration};
use crate::local;
use crate::output::{self, OutputArgs};
use crate::remote::RemoteHosts;
use crate::restore::{ClusterRestore, wire_token};
use crate::restore_plan::{
    RestoreCandidate, RestorePlan, RestoreTarget, check_origin, describe_loss, reported_state,
};
use crate::signals::stop_on_signal;
use crate::stored_snapshots::{FetchedSnapshot, list_stores};

/// Save the cluster's data, and bring it back after a disaster
///
/// k3s's own snapshots of etcd, each with the token that it takes to restore it.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  smartup snapshot save\n  smartup snapshot list -f cluster.yaml\n  \
    smartup snapshot restore -f cluster.yaml --dry-run smartup-h1-1790000000"
)]
pub struct SnapshotCommand {
    #[command(subcommand)]
    command: SnapshotAction,
}

#[derive(Debug, Subcommand)]
enum SnapshotAction {
    Save(SaveCommand),
    Backup(BackupCommand),
    List(ListSnapshotsCommand),
    Restore(Box<RestoreCommand>),
    Stop(StopCommand),
    Rejoin(RejoinCommand),
}

/// Take a snapshot on this server, or on all servers of a file
#[derive(Debug, Args)]
struct SaveCommand {
    /// What its name begins with; k3s adds the node and the time
    #[arg(long, value_name = "NAME", default_value = "smartup")]
    name: SnapshotName,
    /// Encrypt the token that is kept with it for this key of age's, age1… (may be given several
    /// times) [default: those of cluster.yaml]
    #[arg(long, value_name = "KEY")]
    recipient: Vec<AgeRecipient>,
    /// The same, with a file of such keys, one a line
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Take a snapshot now, try it, and put it into the stores of cluster.yaml
///
/// It is restored into an etcd of its own first, which proves that it can be read, and encrypted
/// for the file's recipients. A timer on the servers does the same on schedule.
#[derive(Debug, Args)]
struct BackupCommand {
    /// Only where this server has the floating address, and only into stores whose newest snapshot
    /// is old enough
    #[arg(long, conflicts_with = "file")]
    if_due: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// List the snapshots on this server, or on all servers of a file and in its stores
#[derive(Debug, Args)]
struct ListSnapshotsCommand {
    /// Also list the snapshots of other clusters in the backup locations
    #[arg(long, requires = "file")]
    all: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Bring the cluster back to a snapshot: all that was written since is lost
///
/// With a file the whole cluster: k3s is stopped on all servers, the one that has the snapshot is
/// restored, the others join it anew (their old data is set aside, not deleted), and the agents
/// start anew. Without one this server only; then it says what to do on the others. Run again, it
/// goes on where it was cut off.
#[derive(Debug, Args)]
struct RestoreCommand {
    /// The snapshot's name, or a path on the server
    snapshot: String,
    /// The token that the cluster had
    /// [default: the one that is kept with the snapshot, or the present one]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Open the token that is kept with the snapshot with this file of age's identities
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// A server of the file that is gone, and stays off until it has been set up anew (may be given
    /// several times)
    #[arg(long, value_name = "HOST", requires = "file")]
    without: Vec<String>,
    /// Restore a snapshot that does not contain the CA key of the running cluster
    #[arg(long)]
    allow_other_cluster: bool,
    /// Do not ask; also where the cluster is healthy
    #[arg(long)]
    yes: bool,
    /// Only say what would be done, and where
    #[arg(long)]
    dry_run: bool,
    /// How long each host may take, as in 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    reach: ReachArgs,
}

/// Stop k3s on this server, until another one has been restored
#[derive(Debug, Args)]
struct StopCommand {
    /// Do not ask
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Bring this host into the cluster that was restored on another one
///
/// A server that was stopped for it (smartup snapshot stop) loses its old data, which is set aside;
/// an agent starts anew.
#[derive(Debug, Args)]
struct RejoinCommand {
    /// A ticket of the restored cluster, where its token is another one than before (- for standard
    /// input)
    #[arg(long, value_name = "FILE")]
    ticket: Option<PathBuf>,
    /// How long it may take, as in 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

impl SnapshotCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        match self.command {
            SnapshotAction::Save(c) => c.run().await,
            SnapshotAction::Backup(c) => c.run().await,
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
            TokenKeeping::Plain => "kept",
            TokenKeeping::Encrypted => "kept, encrypted",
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
            return "There are no snapshots.".into();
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
        let mut recipients: Vec<AgeRecipient> = Vec::new();
        if let Some(path) = &self.recipients_file {
            let text = read_secret(path, "recipients")?;
            for line in text.lines().map(str::trim) {
                if !line.is_empty() && !line.starts_with('#') {
                    recipients.push(line.parse()?);
                }
            }
            if recipients.is_empty() {
                return Err(
                    Error::invalid(format!("{} has no recipients", path.display())).hint(
                        "write one public key (age1…) on each line; age-keygen -y KEY prints it",
                    ),
                );
            }
        }
        recipients.extend(self.recipient);
        let mut job = SaveSnapshot {
            name: self.name,
            recipients,
        };
        let (rows, whole) = match self.reach.load_remote()? {
            None => {
                let listed = local::query(job).await?;
                (vec![SnapshotRow { host: None, listed }], true)
            }
            Some(remote) => {
                remote.survey(remote.cluster.servers()).await?;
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
}

impl BackupCommand {
    async fn run(self) -> Result<ExitCode> {
        let done = match self.reach.load_remote()? {
            None => {
                local::query(BackUp {
                    if_due: self.if_due,
                })
                .await
            }
            Some(remote) => back_up_from_elsewhere(&remote).await,
        };
        let report = done.as_ref().ok().and_then(Option::as_ref);
        let whole = report.is_none_or(|report| report.failures.is_empty());
        self.reach.output.print(done, |report| match report {
            None => "No snapshot is due here.".into(),
            Some(BackupReport {
                name,
                stores,
                failures,
            }) => {
                let stores: Vec<String> = stores.iter().map(ToString::to_string).collect();
                let mut lines = vec![format!("{name} is in {}", stores.join(", "))];
                lines.extend(failures.iter().map(|why| format!("failed: {why}")));
                lines.join("\n")
            }
        })?;
        Ok(exit::report_code(whole))
    }
}

/// Has the first server do it that can.
async fn back_up_from_elsewhere(remote: &RemoteHosts) -> Result<Option<BackupReport>> {
    remote.survey(remote.cluster.servers()).await?;
    let mut failure: Option<Error> = None;
    for server in remote.cluster.servers() {
        if let Some(earlier) = &failure {
            anstream::eprintln!("{}", earlier.chain());
        }
        match remote.call(server, &BackUp { if_due: false }).await {
            Err(e) if e.kind == engine::ErrorKind::Failed => {
                failure = Some(e.on_host(&server.host));
            }
            answer => return answer,
        }
    }
    Err(failure.unwrap_or_else(|| Error::invalid("the file has no server")))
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
        let (rows, whole) = match self.reach.load_remote()? {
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
    done: Vec<String>,
}

/// Asks, with what is lost; where there is nobody to ask, a healthy cluster is left alone.
fn confirm_restore(yes: bool, course: &RestorePlan, cost: &str) -> Result<()> {
    if yes || course.goes_on {
        return Ok(());
    }
    let healthy = course
        .healthy
        .map(|q| format!("The cluster is healthy ({q}). "));
    if !std::io::stdin().is_terminal() {
        return Err(match healthy {
            Some(healthy) => Error::refused(format!("{healthy}A restore loses {cost}"))
                .hint("if that is what you want: --yes"),
            None => Error::invalid(format!(
                "this asks before it restores, and there is no terminal to ask on; lost is {cost}"
            ))
            .hint("give --yes"),
        });
    }
    if output::ask_yes_no(&format!(
        "{}This loses {cost}.\n",
        healthy.unwrap_or_default()
    ))? {
        Ok(())
    } else {
        Err(Error::failed("nothing was restored: you did not say yes"))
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
        let done = match self.reach.load_remote()? {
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
        let done = done.map(|done| RestoreReport {
            dry_run: self.dry_run,
            done,
        });
        self.reach
            .output
            .print(done, |RestoreReport { dry_run, done }| {
                if *dry_run {
                    format!("{}\nNothing was changed.", done.join("\n"))
                } else {
                    done.join("\n")
                }
            })?;
        Ok(ExitCode::SUCCESS)
    }

    /// The token, opened with the identity where it is encrypted.
    fn open_token(&self, found: Option<&FoundSnapshot>) -> Result<Option<JoinToken>> {
        let (Some(path), Some(found)) = (&self.identity, found) else {
            return Ok(None);
        };
        let Some(sealed) = &found.sealed else {
            return Err(Error::invalid(format!(
                "there is no encrypted token beside {}",
                found.snapshot.path.display()
            ))
            .hint("leave out --identity, or put NAME.token.age beside the snapshot"));
        };
        let identities = age::AgeIdentity::parse_all(&read_secret(path, "identities")?)?;
        let sealed = BASE64_STANDARD
            .decode(sealed)
            .context("the encrypted token is not understood")?;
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
            "then, on each other server, one after the other, and after that on each agent: \
             smartup snapshot rejoin{}",
            if token.is_some() {
                " (if the token is not the one that they have: with --ticket FILE, from `smartup \
                 ticket` here)"
            } else {
                ""
            }
        );
        if self.dry_run {
            let mut lines = vec![if others.is_empty() {
                "first, on each other server that runs: smartup snapshot stop".to_owned()
            } else {
                format!(
                    "first, on each of the other servers ({}): smartup snapshot stop",
                    others.join(", ")
                )
            }];
            lines.extend(course.in_words(&all, found));
            lines.push(after);
            return Ok(lines);
        }
        let loss = describe_loss(found.snapshot.created, Timestamp::now());
        confirm_restore(self.yes, &course, &loss.to_string())?;
        let job = RestoreSnapshot {
            snapshot: self.snapshot.clone(),
            token: token.as_ref().map(wire_token),
            finish: true,
            timeout: self.timeout,
        };
        let RestoreResult { mut done, old, .. } =
            local::run(job, &self.reach.output, verbose).await?;
        done.extend(
            old.iter()
                .map(|o| format!("{name}: its old data is in {}", o.display())),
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
            Error::invalid("snapshots in a store are encrypted, and no key was given").hint(
                "give --identity FILE, with the private key (from age-keygen) of one of \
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
                "{}: becomes the first server, with the data of {day}; then the other hosts of \
                 the file join it",
                server.host
            )
        } else {
            format!(
                "{}: gets the snapshot of {day}, and the cluster is restored from it",
                server.host
            )
        };
        if self.dry_run {
            return Ok(vec![plan]);
        }
        if target.is_new && !self.yes {
            output::require_consent(&format!("{plan}.\n"))?;
        }
        // whoever stops it leaves no decrypted snapshot behind
        let stop = stop_on_signal()?;
        let restore = async {
            let fetched = FetchedSnapshot::fetch(&remote, name, &identities).await?;
            if expected_token.is_some_and(|token| token.password() != fetched.token().password()) {
                return Err(Error::refused(format!(
                    "{name} was not taken with the token in --token-file"
                ))
                .hint("check the name of the snapshot and the token"));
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
            () = stop.cancelled() => Err(Error::failed("stopped")
                .hint("run the same command again to resume. On new hosts, add --allow-other-cluster")),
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
        done.push("the other hosts of the file have joined".into());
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
        confirm_restore(self.yes || source.on_new_hosts, &plan, &loss.to_string())?;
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
        if !self.yes {
            output::require_consent(
                "This stops k3s on this server, also at boot, until it joins a restored cluster \
                 (smartup snapshot rejoin).\n",
            )?;
        }
        let done = local::run(StopForRestore, &self.output, verbose).await;
        print_done(done, &self.output)
    }
}

impl RejoinCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        let ticket = self
            .ticket
            .as_ref()
            .map(|f| read_secret(f, "ticket"))
            .transpose()?;
        let ticket = ticket.map(|t| JoinTicket::parse(&t)).transpose()?;
        let job = RejoinCluster {
            ticket: ticket.map(|t| t.expose()).transpose()?.map(WireSecret),
            finish: true,
            timeout: self.timeout,
        };
        let done = local::run(job, &self.output, verbose).await;
        print_done(done, &self.output)
    }
}

fn print_done(done: Result<Vec<String>>, output: &OutputArgs) -> Result<ExitCode> {
    output.print(done.map(|done| DoneReport { done }), |all| {
        all.done.join("\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Serialize)]
struct DoneReport {
    done: Vec<String>,
}
