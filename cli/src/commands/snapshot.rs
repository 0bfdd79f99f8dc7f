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
use engine::{Context as _, Error, EventReporter, Host, Result};
use fleet::protocol::{NodeJob, WireSecret};
use fleet::snapshot::SnapshotJob;
use k3s::{EtcdSnapshot, SnapshotName};
use lifecycle::format_table;
use lifecycle::snapshot::store::StoredName;
use lifecycle::snapshot::{
    self, BackupReport, FoundSnapshot, ListedSnapshot, RestoreResult, RestoreState, TokenKeeping,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::apply::set_up_hosts;
use super::args::{ReachArgs, parse_duration};
use crate::output::{self, OutputArgs, ProgressDisplay};
use crate::remote::{RemoteHosts, at_host, parse_answer};
use crate::restore_plan::{
    RestoreCandidate, RestorePlan, RestoreTarget, describe_loss, reported_state,
};
use crate::signals::stop_on_signal;
use crate::stored_snapshots::{FetchedSnapshot, list_stores};
use lifecycle::age;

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
    #[arg(long, value_name = "FILE", conflicts_with = "token_file")]
    identity: Option<PathBuf>,
    /// A server of the file that is gone, and stays off until it has been set up anew (may be given
    /// several times)
    #[arg(long, value_name = "HOST", requires = "file")]
    without: Vec<String>,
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

/// Collects the answers of several hosts; those that did not answer are told on stderr.
fn collect_answers<T>(
    answers: Vec<(String, Result<Value>)>,
    rows: impl Fn(T) -> Vec<ListedSnapshot>,
) -> (Vec<SnapshotRow>, bool)
where
    T: DeserializeOwned,
{
    let (mut all, mut whole) = (Vec::new(), true);
    for (host, answer) in answers {
        match parse_answer(answer) {
            Ok(listed) => all.extend(rows(listed).into_iter().map(|listed| SnapshotRow {
                host: Some(host.clone()),
                listed,
            })),
            Err(e) => {
                anstream::eprintln!("{host}: {}", e.chain());
                whole = false;
            }
        }
    }
    (all, whole)
}

impl SaveCommand {
    async fn run(self) -> Result<ExitCode> {
        let mut recipients: Vec<String> = Vec::new();
        if let Some(path) = &self.recipients_file {
            let text = read_secret(path, "recipients")?;
            recipients.extend(
                text.lines()
                    .map(str::trim)
                    .filter(|l| !l.is_empty() && !l.starts_with('#'))
                    .map(str::to_owned),
            );
            if recipients.is_empty() {
                return Err(
                    Error::invalid(format!("{} has no recipients", path.display())).hint(
                        "write one public key (age1…) on each line; age-keygen -y KEY prints it",
                    ),
                );
            }
        }
        recipients.extend(self.recipient.iter().map(ToString::to_string));
        let parsed = snapshot::parse_recipients(&recipients)?;
        let remote = self.reach.load_remote()?;
        if let Some(remote) = &remote
            && recipients.is_empty()
        {
            recipients = remote.snapshot_recipients();
        }
        let (rows, whole) = match remote {
            None => (
                vec![SnapshotRow {
                    host: None,
                    listed: snapshot::save_snapshot(&self.name, &parsed).await?,
                }],
                true,
            ),
            Some(remote) => {
                let job = NodeJob::Snapshot(SnapshotJob::Save {
                    name: self.name.into(),
                    recipients,
                });
                collect_answers(
                    remote.run_job_on_all(remote.cluster.servers(), &job).await,
                    |one: ListedSnapshot| vec![one],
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
            None => snapshot::back_up(self.if_due).await,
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
    let mut failure: Option<Error> = None;
    for server in remote.cluster.servers() {
        if let Some(earlier) = &failure {
            anstream::eprintln!("{}", earlier.chain());
        }
        let job = NodeJob::Snapshot(SnapshotJob::BackUp);
        let answer = remote.run_job(server, job, &EventReporter::default()).await;
        match parse_answer(answer) {
            Err(e) if e.kind == engine::ErrorKind::Failed => {
                failure = Some(at_host(&server.host.to_string(), e));
            }
            answer => return answer,
        }
    }
    Err(failure.unwrap_or_else(|| Error::invalid("the file has no server")))
}

/// The snapshots in the file's stores, as rows of the list.
async fn list_stored(remote: &RemoteHosts) -> Result<(Vec<SnapshotRow>, bool)> {
    let (mut rows, mut whole) = (Vec::new(), true);
    for (url, listed) in list_stores(remote).await? {
        match listed {
            Ok(listed) => rows.extend(listed.into_iter().map(|stored| SnapshotRow {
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
            })),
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
                snapshot::list_snapshots()?
                    .into_iter()
                    .map(|listed| SnapshotRow { host: None, listed })
                    .collect(),
                true,
            ),
            Some(remote) => {
                let list = NodeJob::Snapshot(SnapshotJob::List);
                let answers = remote.run_job_on_all(remote.cluster.servers(), &list).await;
                let (mut rows, whole) = collect_answers(answers, |all: Vec<ListedSnapshot>| all);
                let (stored, all_stores) = list_stored(&remote).await?;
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
            Some(remote) => match self.snapshot.parse::<StoredName>() {
                Ok(name) => self.restore_stored(remote, &name, verbose).await,
                Err(_) => {
                    self.restore_all(&remote, &self.snapshot, token, self.yes)
                        .await
                }
            },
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
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let host = Host::open(progress.reporter(), stop_on_signal()?, self.timeout).await?;
        let done = self.restore_on(&host, token).await;
        drop(host);
        progress.finish().await;
        done
    }

    async fn restore_on(&self, host: &Host, token: Option<JoinToken>) -> Result<Vec<String>> {
        snapshot::server_membership()?;
        k3s::EtcdSnapshot::find(&self.snapshot)?;
        let mut seen = snapshot::examine_restore(host, &self.snapshot, token.as_ref()).await?;
        let opened = self.open_token(seen.found.as_ref())?;
        let token = token.or(opened);
        if token.is_some() {
            seen = snapshot::examine_restore(host, &self.snapshot, token.as_ref()).await?;
        }
        let name = seen.node.clone();
        let (role, others) = (seen.role.unwrap_or(Role::Server), seen.healthy.clone());
        let all = [RestoreCandidate {
            host: name.clone(),
            role,
            witness: false,
            seen: Ok(seen),
        }];
        let course = RestorePlan::of(&all, &self.snapshot, &[])?;
        let Some(found) = all
            .first()
            .and_then(|o| o.seen.as_ref().ok()?.found.as_ref())
        else {
            return Ok(Vec::new());
        };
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
        confirm_restore(
            self.yes,
            &course,
            &describe_loss(found, jiff::Timestamp::now()).to_string(),
        )?;
        let RestoreResult { mut done, old, .. } =
            snapshot::restore_snapshot(host, &self.snapshot, token, true).await?;
        done.extend(
            old.iter()
                .map(|o| format!("{name}: its old data is in {}", o.display())),
        );
        done.push(after);
        Ok(done)
    }

    /// The whole cluster, from a store: also onto hosts that are new and empty.
    async fn restore_stored(
        &self,
        remote: RemoteHosts,
        name: &StoredName,
        verbose: u8,
    ) -> Result<Vec<String>> {
        let identity = self.identity.as_ref().ok_or_else(|| {
            Error::invalid("snapshots in a store are encrypted, and no key was given").hint(
                "give --identity FILE, with the private key (from age-keygen) of one of \
                     `snapshots.recipients`",
            )
        })?;
        let identities = age::AgeIdentity::parse_all(&read_secret(identity, "identities")?)?;
        let hosts: Vec<&HostSpec> = remote.cluster.hosts.iter().collect();
        let seen = self
            .examine_hosts(&remote, &hosts, &self.snapshot, None)
            .await;
        let target = RestoreTarget::choose(&seen)?;
        let server = hosts[target.server].clone();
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
            if target.is_new {
                self.restore_on_new(remote, &server, &fetched, verbose)
                    .await
            } else {
                self.restore_fetched(&remote, &server, &fetched, self.yes)
                    .await
            }
        };
        tokio::select! {
            done = restore => done,
            () = stop.cancelled() => Err(Error::failed("stopped")
                .hint("run the same command again: it goes on where it was")),
        }
    }

    /// Restores the cluster that there is from a snapshot that was fetched.
    async fn restore_fetched(
        &self,
        remote: &RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
        agreed: bool,
    ) -> Result<Vec<String>> {
        let path = fetched.send_to(remote, server).await?;
        let token = Some(fetched.token().clone());
        let done = self.restore_all(remote, &path, token, agreed).await;
        let removed = fetched.remove_from(remote, server).await;
        done.and_then(|done| removed.map(|()| done))
    }

    /// Makes a cluster of new hosts with the data of a snapshot that was fetched.
    async fn restore_on_new(
        &self,
        remote: RemoteHosts,
        server: &HostSpec,
        fetched: &FetchedSnapshot,
        verbose: u8,
    ) -> Result<Vec<String>> {
        let mut remote = remote.with_files()?;
        let all = std::mem::replace(&mut remote.cluster.hosts, vec![server.clone()]);
        remote.token = Some(WireSecret(fetched.token().password().to_owned()));
        set_up_hosts(&remote, &[], &self.reach.output, verbose).await?;
        remote.cluster.hosts = all;
        let mut done = self.restore_fetched(&remote, server, fetched, true).await?;
        set_up_hosts(&remote, &[], &self.reach.output, verbose).await?;
        done.push("the other hosts of the file have joined".into());
        Ok(done)
    }

    /// The whole cluster.
    async fn restore_all(
        &self,
        remote: &RemoteHosts,
        snapshot: &str,
        token: Option<JoinToken>,
        agreed: bool,
    ) -> Result<Vec<String>> {
        let hosts: Vec<&HostSpec> = remote.cluster.hosts.iter().collect();
        let mut all = self.examine_hosts(remote, &hosts, snapshot, None).await;
        let found = all
            .iter()
            .find_map(|o| o.seen.as_ref().ok()?.found.as_ref());
        let token = match token {
            Some(token) => Some(token),
            None => self.open_token(found)?,
        };
        if let Some(token) = &token {
            // only where the snapshot is: the token is the whole cluster
            let with: Vec<usize> = (0..all.len())
                .filter(|n| is_server_with_snapshot(&all[*n]))
                .collect();
            let specs: Vec<&HostSpec> = with.iter().map(|n| hosts[*n]).collect();
            let answers = self
                .examine_hosts(remote, &specs, snapshot, Some(token))
                .await;
            for (n, answer) in with.into_iter().zip(answers) {
                all[n] = answer;
            }
        }
        let course = RestorePlan::of(&all, snapshot, &self.without)?;
        let Some(found) = reported_state(&all, course.first).and_then(|s| s.found.as_ref()) else {
            return Ok(Vec::new());
        };
        if self.dry_run {
            return Ok(course.in_words(&all, found));
        }
        confirm_restore(
            agreed,
            &course,
            &describe_loss(found, jiff::Timestamp::now()).to_string(),
        )?;
        let part = RestoreHosts {
            remote,
            hosts: &hosts,
        };
        let mut done = Vec::new();
        for n in &course.stop {
            done.extend(
                part.run_snapshot_job::<Vec<String>>(*n, SnapshotJob::Stop, "stopping k3s")
                    .await?,
            );
        }
        let token = token.map(|t| WireSecret(t.expose().to_owned()));
        let restore = SnapshotJob::Restore {
            snapshot: snapshot.to_owned(),
            token,
        };
        let RestoreResult {
            done: restored,
            old,
            tickets,
        } = part
            .run_snapshot_job(course.first, restore, "restoring etcd from the snapshot")
            .await?;
        done.extend(restored);
        let first = hosts.get(course.first).map_or("?", |h| h.host.as_str());
        done.extend(
            old.iter()
                .map(|o| format!("{first}: its old data is in {}", o.display())),
        );
        let rejoin = |role| SnapshotJob::Rejoin {
            ticket: snapshot::ticket_for(&tickets, role),
        };
        for n in &course.rejoin {
            done.extend(
                part.run_snapshot_job::<Vec<String>>(
                    *n,
                    rejoin(Role::Server),
                    "joining the restored cluster",
                )
                .await?,
            );
        }
        let agents = course.agents.iter().map(|n| {
            part.run_snapshot_job::<Vec<String>>(*n, rejoin(Role::Agent), "starting k3s anew")
        });
        for agent in futures::future::join_all(agents).await {
            done.extend(agent?);
        }
        for n in &course.rejoin {
            part.run_snapshot_job::<Vec<String>>(
                *n,
                SnapshotJob::Finish { forget: Vec::new() },
                "finishing",
            )
            .await?;
        }
        let forget = course
            .bare
            .iter()
            .filter_map(|n| reported_state(&all, *n))
            .map(|s| s.node.clone())
            .collect();
        done.extend(
            part.run_snapshot_job::<Vec<String>>(
                course.first,
                SnapshotJob::Finish { forget },
                "finishing",
            )
            .await?,
        );
        if !course.bare.is_empty() {
            done.push("hosts that are not set up join with: smartup apply".into());
        }
        let names = course
            .absent
            .iter()
            .filter_map(|n| hosts.get(*n))
            .map(|h| h.host.as_str());
        done.extend(names.map(|h| {
            format!(
                "{h}: was left out; if it is gone for ever: smartup remove {h}; if it comes \
                 back: smartup reset there first"
            )
        }));
        Ok(done)
    }

    async fn examine_hosts(
        &self,
        remote: &RemoteHosts,
        hosts: &[&HostSpec],
        snapshot: &str,
        token: Option<&JoinToken>,
    ) -> Vec<RestoreCandidate> {
        let token = token.map(|t| WireSecret(t.expose().to_owned()));
        let job = NodeJob::Snapshot(SnapshotJob::Look {
            snapshot: snapshot.to_owned(),
            token,
        });
        let answers = remote.run_job_on_all(hosts.iter().copied(), &job).await;
        answers
            .into_iter()
            .zip(hosts)
            .map(|((host, answer), spec)| RestoreCandidate {
                host,
                role: spec.role,
                witness: spec.witness,
                seen: parse_answer::<RestoreState>(answer).map_err(|e| e.chain()),
            })
            .collect()
    }
}

/// True if the host is a server that has found the snapshot.
fn is_server_with_snapshot(host: &RestoreCandidate) -> bool {
    host.role == Role::Server && host.seen.as_ref().is_ok_and(|s| s.found.is_some())
}

/// The hosts at work.
struct RestoreHosts<'a> {
    remote: &'a RemoteHosts,
    hosts: &'a [&'a HostSpec],
}

impl RestoreHosts<'_> {
    async fn run_snapshot_job<T: DeserializeOwned>(
        &self,
        n: usize,
        job: SnapshotJob,
        what: &str,
    ) -> Result<T> {
        let spec = self
            .hosts
            .get(n)
            .copied()
            .ok_or_else(|| Error::failed("there is no such host"))?;
        anstream::eprintln!("{}: {what}", spec.host);
        parse_answer(
            self.remote
                .run_job(spec, NodeJob::Snapshot(job), &EventReporter::default())
                .await,
        )
        .map_err(|e| {
            let hint = e
                .hint
                .clone()
                .unwrap_or_else(|| "run the same command again: it goes on where it was".into());
            at_host(&spec.host.to_string(), e).hint(hint)
        })
    }
}

impl StopCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.yes {
            output::require_consent(
                "This stops k3s on this server, also at boot, until it joins a restored cluster \
                 (smartup snapshot rejoin).\n",
            )?;
        }
        let progress = ProgressDisplay::start(self.output.events, verbose > 0, false);
        let host = Host::open(
            progress.reporter(),
            stop_on_signal()?,
            Duration::from_secs(300),
        )
        .await?;
        let done = snapshot::stop_for_restore(&host).await;
        drop(host);
        progress.finish().await;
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
        let progress = ProgressDisplay::start(self.output.events, verbose > 0, false);
        let host = Host::open(progress.reporter(), stop_on_signal()?, self.timeout).await?;
        let done = snapshot::rejoin_cluster(&host, ticket, true).await;
        drop(host);
        progress.finish().await;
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
