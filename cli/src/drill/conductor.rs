//! Conducts a drill: talks to all hosts at once, collects what they see, and lets one fault happen
//! after the other.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::Role;
use cluster::file::HostSpec;
use engine::{Error, EventReporter, Result, RunEvent};
use fleet::drill::{
    ApiQuestion as Asked, DrillFault, DrillJob, DrillOrder, DrillReply, ParticipantInfo,
};
use fleet::protocol::{FromNode, ToNode};
use fleet::session::{SessionInput, run_session};
use lifecycle::drill::{BOUND, LINK, TICK};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster_health::{ServerHealth, find_holder, refuse_drill};
use super::outage::{
    HolderChange, TimedQuestion, is_calm, measure_outage, shared_time, to_ms, worst_outage,
};
use super::report::{FaultReport, VipTransition};
use crate::clock::ClockOffset;
use crate::remote::RemoteHosts;

/// Time that a host may take to be connected to, with what is sent there.
const OPEN: Duration = Duration::from_secs(60);
/// Time that an answer may take that needs no look at anything.
const PROMPT: Duration = Duration::from_secs(10);
/// Time that a look may take: at units, the API, etcd's members, and the wire.
const LOOK: Duration = Duration::from_secs(20);
/// A lease that somebody left behind is watched for 15 s.
const LEASE: Duration = Duration::from_secs(40);
/// Time that undoing may take: systemd waits 90 s before it kills.
const UNDO: Duration = Duration::from_secs(110);
/// Time that the hosts have to undo what is left when all is over.
const FAREWELL: Duration = Duration::from_secs(20);
/// A clock is read so often, and the quickest answer counts.
const READINGS: usize = 5;
/// So long the API must answer without a miss before a fault, and in it before it is undone.
const CALM: Duration = Duration::from_secs(2);
/// Longest time to wait for that.
const CALM_LIMIT: Duration = Duration::from_secs(30);
const NOT_CALM: &str = "the Kubernetes API is not continuously reachable";
/// Requests are at most 200 ms apart, so this time without a response indicates an outage.
const PAUSE: Duration = Duration::from_millis(500);
/// A fault lasts so long at least: systemd starts a k3s that was killed again after 5 s.
const LEAST: Duration = Duration::from_secs(8);
/// And at most, before this side undoes it; the host does it by itself soon after.
const MOST: Duration = Duration::from_secs(25);
/// So long the cluster must be whole without a break: a k3s that was frozen may end some seconds
/// after it goes on.
const STEADY: Duration = Duration::from_secs(5);
/// Between two looks, and between two tries to connect anew.
const AGAIN: Duration = Duration::from_secs(1);
/// Time for which it is not known yet whether a question is answered: a question may take this long
/// until it counts as not answered.
const OPEN_QUESTIONS: i64 = 1_000_000;

/// Runs the faults one at a time. After the checks, `agree` receives the target of
/// the first fault, and returns false to skip the faults.
/// Answers what was seen, also when it ends early, and why it did. When this returns, or is
/// dropped, the hosts undo what is left.
pub async fn run_drill(
    remote: &RemoteHosts,
    faults: &[DrillFault],
    limit: Duration,
    agree: impl FnOnce(&str) -> Result<bool>,
    reporter: EventReporter,
    stop: CancellationToken,
) -> (Vec<FaultReport>, Result<()>) {
    let mut stage = DrillSession::new(remote, reporter, stop);
    let mut done = Vec::new();
    let end = stage.rehearse_all(faults, limit, agree, &mut done).await;
    stage.end_session().await;
    (done, end)
}

/// The conversation with one host.
struct PeerLink<'a> {
    host: &'a HostSpec,
    /// Counts the conversations: what an earlier one still says is not heard.
    talk: u64,
    /// None = there is no conversation.
    orders: Option<UnboundedSender<ToNode>>,
    /// Identity of the host; None = it has not said it yet.
    here: Option<ParticipantInfo>,
    /// Reason why there is no connection, or none yet.
    missing: String,
    clock: ClockOffset,
    /// True if it had the VIP when it was heard of last.
    holds: bool,
}

impl<'a> PeerLink<'a> {
    fn name(&self) -> String {
        self.host.host.to_string()
    }

    fn is_server(&self) -> bool {
        self.host.role == Role::Server
    }

    /// A link to a host with which no conversation has begun.
    fn not_connected(host: &'a HostSpec) -> Self {
        Self {
            host,
            talk: 0,
            orders: None,
            here: None,
            missing: String::new(),
            clock: ClockOffset { ahead: 0, error: 0 },
            holds: false,
        }
    }

    /// True if the host has said that this is its boot id.
    fn has_boot(&self, boot: &str) -> bool {
        self.here.as_ref().is_some_and(|h| h.boot == boot)
    }
}

/// Record of what was seen since a fault began.
#[derive(Default)]
struct DrillRecord {
    version: BTreeMap<usize, Vec<TimedQuestion>>,
    writes: BTreeMap<usize, Vec<TimedQuestion>>,
    changes: Vec<HolderChange>,
    /// A server that had the VIP could not be watched any more.
    unseen: bool,
}

/// Next thing that happens.
enum PeerNews {
    /// A host answers.
    Said(usize, DrillReply),
    /// A conversation has ended.
    Lost(usize, Error),
    /// The time is over.
    Time,
}

/// All hosts that take part: all servers, and one agent to ask the API from, if there is one.
struct DrillSession<'a> {
    remote: &'a RemoteHosts,
    lines: Vec<PeerLink<'a>>,
    /// The target of every fault in a cluster without a VIP: the first API server.
    fixed_target: Option<usize>,
    inputs: UnboundedReceiver<(usize, u64, SessionInput)>,
    input: UnboundedSender<(usize, u64, SessionInput)>,
    talks: JoinSet<()>,
    record: DrillRecord,
    /// Hosts that ask the API now.
    asking: Vec<usize>,
    began: Instant,
    reporter: EventReporter,
    stop: CancellationToken,
}

impl<'a> DrillSession<'a> {
    fn new(remote: &'a RemoteHosts, reporter: EventReporter, stop: CancellationToken) -> Self {
        let agent = remote.cluster.hosts.iter().find(|h| h.role == Role::Agent);
        let (input, inputs) = unbounded_channel();
        let first_api_server = remote.cluster.servers().position(HostSpec::runs_api);
        Self {
            remote,
            lines: remote
                .cluster
                .servers()
                .chain(agent)
                .map(PeerLink::not_connected)
                .collect(),
            fixed_target: first_api_server.filter(|_| remote.cluster.api.vip().is_none()),
            inputs,
            input,
            talks: JoinSet::new(),
            record: DrillRecord::default(),
            asking: Vec::new(),
            began: Instant::now(),
            reporter,
            stop,
        }
    }

    async fn rehearse_all(
        &mut self,
        faults: &[DrillFault],
        limit: Duration,
        agree: impl FnOnce(&str) -> Result<bool>,
        done: &mut Vec<FaultReport>,
    ) -> Result<()> {
        let everybody: Vec<usize> = (0..self.lines.len()).collect();
        for host in &everybody {
            self.open_link(*host);
        }
        self.report_waiting(
            "SSH connections",
            "connecting to all servers and one agent node",
        );
        let here = self
            .collect_answers(&everybody, None, OPEN, |_, said| {
                matches!(said, DrillReply::Ready(_)).then_some(())
            })
            .await?;
        let troubles: Vec<String> = here
            .into_iter()
            .filter_map(|(host, here)| {
                Some(format!(
                    "{}: {}",
                    self.lines[host].name(),
                    here.err()?.chain()
                ))
            })
            .collect();
        if !troubles.is_empty() {
            return Err(refuse_drill(&troubles));
        }
        self.not_under_us(faults)?;
        self.report_waiting("cluster health", "checking the hosts, the API and etcd");
        let holder = self
            .observe_cluster()
            .await?
            .map_err(|troubles| refuse_drill(&troubles))?;
        if !agree(&self.lines[holder].name())? {
            return Ok(());
        }
        for fault in faults {
            let rehearsal = self.rehearse_fault(*fault, limit).await?;
            let whole = rehearsal.recovery_ms.is_some();
            done.push(rehearsal);
            if !whole {
                let why = format!(
                    "the cluster did not recover within {}s after the fault {fault}, so the \
                     drill was stopped",
                    limit.as_secs()
                );
                return Err(
                    Error::failed(why).hint("run `smartup doctor -f FILE` to find the cause")
                );
            }
        }
        Ok(())
    }

    /// Refuses faults that would take away the ground that smartup itself stands on: it would see
    /// nothing any more.
    fn not_under_us(&self, faults: &[DrillFault]) -> Result<()> {
        let Some(fault) = faults
            .iter()
            .find(|f| matches!(f, DrillFault::LinkDown | DrillFault::Reboot))
        else {
            return Ok(());
        };
        let own = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        match self
            .lines
            .iter()
            .find(|l| l.is_server() && l.has_boot(own.trim()))
        {
            None => Ok(()),
            Some(line) => Err(Error::invalid(format!(
                "cannot run the fault `{fault}` from the server {}, because the fault could also \
                 interrupt this command",
                line.name()
            ))
            .hint("run the drill from an agent node or from a machine outside the cluster")),
        }
    }

    /// One fault: from a whole cluster to a whole cluster.
    async fn rehearse_fault(&mut self, fault: DrillFault, limit: Duration) -> Result<FaultReport> {
        let (holder, keeper) = self.hold_the_cluster(fault).await?;
        let name = self.lines[holder].name();
        let askers = self.choose_askers(holder);
        self.read_clocks().await?;
        self.record = DrillRecord::default();
        self.ask_api(askers.clone());
        self.report_waiting(
            fault.name(),
            &format!("probing the API before the fault on {name}"),
        );
        if !self
            .wait_calm(&askers, self.elapsed_us(), CALM, CALM_LIMIT)
            .await?
        {
            return Err(refuse_drill(&[NOT_CALM.to_owned()]));
        }
        self.tell_host(
            keeper,
            DrillOrder::RenewLease,
            LEASE,
            &DrillReply::LeaseHeld,
        )
        .await??;

        self.record.changes.clear();
        self.report_waiting(fault.name(), &format!("injecting the fault on {name}"));
        let began = self.inject_fault(fault, holder).await?;
        self.wait_calm(&askers, began, LEAST, MOST).await?;
        if fault != DrillFault::Reboot {
            self.report_waiting(fault.name(), &format!("reverting the fault on {name}"));
            // a host that is not there any more does it by itself
            if let Err(e) = self
                .tell_host(holder, DrillOrder::Restore, UNDO, &DrillReply::Restored)
                .await?
            {
                self.reporter.warn(
                    format!("{name}: {}", e.chain()),
                    Some(format!(
                        "wait up to {}s for the host to revert the fault automatically",
                        BOUND.as_secs()
                    )),
                );
            }
        }
        let (whole_at, troubles) = self.whole_again(fault, &askers, limit).await?;
        let until = self.elapsed_us() - OPEN_QUESTIONS;
        self.ask_api(Vec::new());
        // where it has lost the lease, it has none to give back
        let _ = self
            .tell_host(
                keeper,
                DrillOrder::ReleaseLease,
                PROMPT,
                &DrillReply::LeaseReleased,
            )
            .await?;
        Ok(self.summarize_fault(fault, holder, began, until, whole_at, troubles))
    }

    /// True if the next fault would affect this host.
    fn is_target(&self, host: usize) -> bool {
        self.fixed_target
            .map_or(self.lines[host].holds, |target| target == host)
    }

    /// Acquires the Lease on a server other than the target, and checks the cluster again. Returns
    /// the target and the server that holds the Lease.
    async fn hold_the_cluster(&mut self, fault: DrillFault) -> Result<(usize, usize)> {
        for _ in 0..3 {
            let Some(keeper) = (0..self.lines.len())
                .find(|n| self.lines[*n].host.runs_api() && !self.is_target(*n))
            else {
                return Err(Error::refused(
                    "cannot inject a fault because no other API server can take over",
                )
                .hint("add a server that is not a witness"));
            };
            self.tell_host(
                keeper,
                DrillOrder::AcquireLease { fault },
                LEASE,
                &DrillReply::LeaseHeld,
            )
            .await??;
            let holder = self
                .observe_cluster()
                .await?
                .map_err(|troubles| refuse_drill(&troubles))?;
            if holder != keeper {
                return Ok((holder, keeper));
            }
            self.tell_host(
                keeper,
                DrillOrder::ReleaseLease,
                PROMPT,
                &DrillReply::LeaseReleased,
            )
            .await??;
        }
        Err(
            Error::failed("cannot inject a fault because the VIP keeps moving between servers")
                .hint("run `smartup doctor -f FILE` to find the cause"),
        )
    }

    /// From where the API is asked: an agent, which never has the VIP; otherwise all servers but
    /// the one that is disturbed.
    fn choose_askers(&self, holder: usize) -> Vec<usize> {
        let all = (0..self.lines.len()).filter(|n| *n != holder);
        let agents: Vec<usize> = all
            .clone()
            .filter(|n| !self.lines[*n].is_server())
            .collect();
        if agents.is_empty() {
            all.collect()
        } else {
            agents
        }
    }

    /// Answers when it began, in our time.
    async fn inject_fault(&mut self, fault: DrillFault, holder: usize) -> Result<i64> {
        let sent = self.elapsed_us();
        let limit = if fault == DrillFault::LinkDown {
            PROMPT + LINK * 3
        } else {
            PROMPT
        };
        let answer = self
            .ask_host(
                holder,
                DrillOrder::InjectFault { fault },
                limit,
                |said| match said {
                    DrillReply::FaultInjected { us } => Some(us),
                    _ => None,
                },
            )
            .await?;
        match answer {
            Ok(us) => Ok(self.lines[holder].clock.to_local(us)),
            // it may be gone before it has said so
            Err(_) if fault == DrillFault::Reboot && self.lines[holder].here.is_none() => Ok(sent),
            Err(e) => Err(e),
        }
    }

    /// Waits until the API has answered for a while without a miss, from `since` on for `least` and
    /// for `most`. Whether it has.
    async fn wait_calm(
        &mut self,
        askers: &[usize],
        since: i64,
        least: Duration,
        most: Duration,
    ) -> Result<bool> {
        loop {
            let lasted =
                Duration::from_micros(u64::try_from(self.elapsed_us() - since).unwrap_or(0));
            let calm = self.is_calm(askers);
            if lasted >= most || (lasted >= least && calm) {
                return Ok(calm);
            }
            self.pass_time(PAUSE / 2).await?;
        }
    }

    /// Waits until the cluster has been whole for a while; answers since when, or what was missing
    /// in the end.
    async fn whole_again(
        &mut self,
        fault: DrillFault,
        askers: &[usize],
        limit: Duration,
    ) -> Result<(Option<i64>, Vec<String>)> {
        let until = Instant::now() + limit;
        let mut since: Option<(i64, Instant)> = None;
        let mut said = String::new();
        loop {
            for host in 0..self.lines.len() {
                if self.lines[host].orders.is_none() {
                    self.open_link(host);
                }
            }
            let (at, now) = (self.elapsed_us(), Instant::now());
            let troubles = match self.observe_cluster().await? {
                Ok(_) if !self.is_calm(askers) => vec![NOT_CALM.to_owned()],
                Ok(_) => {
                    let (whole_at, begun) = *since.get_or_insert((at, now));
                    if now - begun >= STEADY {
                        return Ok((Some(whole_at), Vec::new()));
                    }
                    Vec::new()
                }
                Err(troubles) => troubles,
            };
            if !troubles.is_empty() {
                since = None;
            }
            if let Some(first) = troubles.first().filter(|t| **t != said) {
                self.report_waiting(
                    fault.name(),
                    &format!("waiting for the cluster to recover: {first}"),
                );
                said.clone_from(first);
            }
            if !troubles.is_empty() && Instant::now() >= until {
                return Ok((None, troubles));
            }
            self.pass_time(AGAIN).await?;
        }
    }

    /// Checks the health of the cluster. Returns the target of the next fault, or the problems.
    async fn observe_cluster(&mut self) -> Result<Result<usize, Vec<String>>> {
        let everybody: Vec<usize> = (0..self.lines.len()).collect();
        let looked = self
            .collect_answers(
                &everybody,
                Some(DrillOrder::CheckHost),
                LOOK,
                |_, said| match said {
                    DrillReply::HostChecked(looked) => Some(looked),
                    _ => None,
                },
            )
            .await?;
        for (host, looked) in &looked {
            if let Ok(looked) = looked {
                self.lines[*host].holds = looked.holds;
            }
        }
        // Neither the target of a fault nor an unhealthy server can check the cluster reliably.
        let asked = looked
            .iter()
            .filter(|(n, _)| self.lines[**n].is_server())
            .filter_map(|(n, l)| Some((*n, l.as_ref().ok()?)))
            .filter(|(n, _)| !self.is_target(*n))
            .min_by_key(|(_, l)| !l.problems.is_empty())
            .map(|(n, _)| n);
        let survey = match asked {
            None => Err(
                "cannot check the cluster: the check requires a reachable server other than the \
                 target of the fault"
                    .to_owned(),
            ),
            Some(server) => self
                .ask_host(server, DrillOrder::CheckCluster, LOOK, |said| match said {
                    DrillReply::ClusterChecked(survey) => Some(survey),
                    _ => None,
                })
                .await?
                .map_err(|e| format!("{}: {}", self.lines[server].name(), e.chain())),
        };
        let names: Vec<String> = self.lines.iter().map(PeerLink::name).collect();
        let servers: Vec<ServerHealth<'_>> = everybody
            .iter()
            .map(|n| ServerHealth {
                name: &names[*n],
                address: self.lines[*n].here.as_ref().map(|h| h.address),
                looked: match looked.get(n) {
                    Some(Ok(looked)) => Ok(looked),
                    Some(Err(e)) => Err(e.chain()),
                    None => Err("the host was not queried".to_owned()),
                },
            })
            .collect();
        Ok(find_holder(&servers, &survey, self.fixed_target))
    }

    /// Report on a fault, from all that was seen.
    fn summarize_fault(
        &self,
        fault: DrillFault,
        holder: usize,
        began: i64,
        until: i64,
        whole_at: Option<i64>,
        troubles: Vec<String>,
    ) -> FaultReport {
        let DrillRecord {
            version,
            writes,
            changes,
            unseen,
        } = &self.record;
        let of = |all: &BTreeMap<usize, Vec<TimedQuestion>>| {
            let seen: Vec<_> = all
                .iter()
                .map(|(host, questions)| (*host, measure_outage(questions, began, until)))
                .collect();
            worst_outage(&seen, changes)
        };
        let (gone, unwritten) = (of(version), of(writes));
        let mut errors: Vec<i64> = self
            .lines
            .iter()
            .filter(|l| l.is_server())
            .map(|l| l.clock.error)
            .collect();
        errors.sort_unstable();
        let tick = to_us(TICK);
        let mut changes = changes.clone();
        changes.sort_by_key(|c| c.at);
        let has_vip = self.fixed_target.is_none();
        FaultReport {
            fault,
            has_vip,
            server: self.lines[holder].name(),
            probed_from: gone.map(|(host, _)| self.lines[host].name()),
            api_downtime: gone.map(|(_, a)| a),
            write_downtime: unwritten.map(|(_, a)| a),
            split_brain_ms: (has_vip && !unseen)
                .then(|| to_ms(shared_time(holder, &changes, until))),
            split_brain_error_ms: to_ms(tick + errors.iter().rev().take(2).sum::<i64>()),
            transitions: changes
                .iter()
                .map(|c| VipTransition {
                    after_ms: to_ms(c.at - began),
                    host: self.lines[c.host].name(),
                    holds_vip: c.holds,
                })
                .collect(),
            recovery_ms: whole_at.map(|at| to_ms(at - began)),
            problems: troubles,
        }
    }

    fn is_calm(&self, askers: &[usize]) -> bool {
        let now = self.elapsed_us();
        askers.iter().all(|n| {
            self.record
                .version
                .get(n)
                .is_some_and(|q| is_calm(q, now, to_us(CALM), to_us(PAUSE)))
        })
    }

    async fn read_clocks(&mut self) -> Result<()> {
        let everybody: Vec<usize> = (0..self.lines.len()).collect();
        let mut best: BTreeMap<usize, ClockOffset> = BTreeMap::new();
        for _ in 0..READINGS {
            let asked = self.elapsed_us();
            let readings =
                self.collect_answers(&everybody, Some(DrillOrder::Time), PROMPT, |at, said| {
                    match said {
                        DrillReply::Time { us } => Some((us, at)),
                        _ => None,
                    }
                })
                .await?;
            for (host, read) in readings {
                let (us, answered) = read?;
                let clock = ClockOffset::from_reading(asked, us, answered);
                best.entry(host)
                    .and_modify(|b| *b = if clock.error < b.error { clock } else { *b })
                    .or_insert(clock);
            }
        }
        for (host, clock) in best {
            self.lines[host].clock = clock;
        }
        Ok(())
    }

    /// Begins a conversation.
    fn open_link(&mut self, host: usize) {
        let line = &mut self.lines[host];
        line.talk += 1;
        let (orders, heard) = unbounded_channel();
        line.orders = Some(orders);
        line.here = None;
        if line.missing.is_empty() {
            "the SSH connection is not established yet".clone_into(&mut line.missing);
        }
        let (common, target, input, talk) = (
            self.remote.common.clone(),
            self.remote.ssh_target(line.host),
            self.input.clone(),
            line.talk,
        );
        let job = self.remote.request(&DrillJob);
        self.talks.spawn(async move {
            // Sending fails only if the drill is over.
            let forward = |message| drop(input.send((host, talk, message)));
            match job {
                Ok(job) => run_session(&common, &target, job, heard, forward).await,
                Err(error) => forward(SessionInput::Lost(error)),
            }
        });
    }

    /// One that is not there is noticed where it is asked.
    fn send_order(&self, host: usize, order: DrillOrder) {
        if let Some(orders) = &self.lines[host].orders {
            let _ = orders.send(ToNode::Drill(order));
        }
    }

    /// From now on these ask the API, and no others.
    fn ask_api(&mut self, askers: Vec<usize>) {
        for host in std::mem::replace(&mut self.asking, askers) {
            self.send_order(host, DrillOrder::ProbeApi { on: false });
        }
        for host in &self.asking {
            self.send_order(*host, DrillOrder::ProbeApi { on: true });
        }
    }

    /// Tells hosts something and collects their answers, with whatever else is said meanwhile.
    /// Every one of them has an entry.
    async fn collect_answers<T>(
        &mut self,
        hosts: &[usize],
        order: Option<DrillOrder>,
        limit: Duration,
        mut pick: impl FnMut(i64, DrillReply) -> Option<T>,
    ) -> Result<BTreeMap<usize, Result<T>>> {
        let mut answers = BTreeMap::new();
        for host in hosts {
            if order.is_some() && self.lines[*host].here.is_none() {
                answers.insert(*host, Err(Error::failed(self.lines[*host].missing.clone())));
            } else if let Some(order) = order {
                self.send_order(*host, order);
            }
        }
        let until = Instant::now() + limit;
        while hosts.iter().any(|h| !answers.contains_key(h)) {
            match self.next_news(until).await? {
                PeerNews::Said(host, said) => {
                    if let (true, Some(picked)) = (
                        hosts.contains(&host) && !answers.contains_key(&host),
                        pick(self.elapsed_us(), said),
                    ) {
                        answers.insert(host, Ok(picked));
                    }
                }
                PeerNews::Lost(host, error) => {
                    if hosts.contains(&host) {
                        answers.entry(host).or_insert(Err(error));
                    }
                }
                PeerNews::Time => {
                    for host in hosts {
                        answers.entry(*host).or_insert_with(|| {
                            Err(Error::failed(format!(
                                "no response within {}s",
                                limit.as_secs()
                            )))
                        });
                    }
                }
            }
        }
        Ok(answers)
    }

    /// The same for one host.
    async fn ask_host<T>(
        &mut self,
        host: usize,
        order: DrillOrder,
        limit: Duration,
        mut pick: impl FnMut(DrillReply) -> Option<T>,
    ) -> Result<Result<T>> {
        let mut answers = self
            .collect_answers(&[host], Some(order), limit, |_, said| pick(said))
            .await?;
        Ok(answers
            .remove(&host)
            .unwrap_or_else(|| Err(Error::failed("the host was not queried"))))
    }

    /// Tells a host something to which there is one answer only.
    async fn tell_host(
        &mut self,
        host: usize,
        order: DrillOrder,
        limit: Duration,
        answer: &DrillReply,
    ) -> Result<Result<()>> {
        self.ask_host(host, order, limit, |said| (said == *answer).then_some(()))
            .await
    }

    /// Lets time go by.
    async fn pass_time(&mut self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while !matches!(self.next_news(until).await?, PeerNews::Time) {}
        Ok(())
    }

    /// Waits for the next thing that happens. What hosts see is written down on the way.
    async fn next_news(&mut self, until: Instant) -> Result<PeerNews> {
        loop {
            let (host, talk, input) = tokio::select! {
                input = self.inputs.recv() => match input {
                    Some(input) => input,
                    None => return Err(Error::failed("lost the connections to all hosts")),
                },
                () = self.stop.cancelled() => {
                    return Err(Error::failed("the drill was interrupted, and any active fault is being reverted"));
                }
                () = sleep_until(until) => return Ok(PeerNews::Time),
            };
            let now = self.elapsed_us();
            let line = &mut self.lines[host];
            if talk != line.talk {
                continue;
            }
            let error = match input {
                SessionInput::Sending { .. } => continue,
                SessionInput::Said(FromNode::Event { event }) => {
                    self.reporter.report(event);
                    continue;
                }
                SessionInput::Said(FromNode::Drill(said)) => match said {
                    DrillReply::VipChanged { us, holds } => {
                        line.holds = holds;
                        self.record.changes.push(HolderChange {
                            host,
                            at: line.clock.to_local(us),
                            holds,
                        });
                        continue;
                    }
                    DrillReply::ApiProbed {
                        request: question,
                        sent_us: asked,
                        responded_us: answered,
                    } => {
                        let one = TimedQuestion {
                            asked: line.clock.to_local(asked),
                            answered: answered.map(|a| line.clock.to_local(a)),
                        };
                        let list = if question == Asked::Version {
                            &mut self.record.version
                        } else {
                            &mut self.record.writes
                        };
                        list.entry(host).or_default().push(one);
                        continue;
                    }
                    said => {
                        if let DrillReply::Ready(here) = &said {
                            // until it is read more closely
                            line.clock = ClockOffset::from_reading(now, here.us, now);
                            line.here = Some(here.clone());
                            line.missing.clear();
                            if self.asking.contains(&host) {
                                self.send_order(host, DrillOrder::ProbeApi { on: true });
                            }
                        }
                        return Ok(PeerNews::Said(host, said));
                    }
                },
                SessionInput::Said(FromNode::Failed(failure)) => failure.into(),
                SessionInput::Said(_) => Error::failed("smartup exited unexpectedly on the host"),
                SessionInput::Lost(error) => error,
            };
            self.record.unseen |= line.holds && line.is_server();
            line.holds = false;
            line.orders = None;
            line.here = None;
            line.missing = error.chain();
            return Ok(PeerNews::Lost(host, error));
        }
    }

    /// Microseconds since the drill began.
    fn elapsed_us(&self) -> i64 {
        to_us(self.began.elapsed())
    }

    fn report_waiting(&self, step: &str, what: &str) {
        self.reporter.report(RunEvent::Waiting {
            step: step.to_owned(),
            message: what.to_owned(),
        });
    }

    /// The end of the orders makes the hosts undo what is left.
    async fn end_session(mut self) {
        self.lines.clear();
        // one that hangs undoes it by itself
        let _ = timeout(FAREWELL, async {
            while self.talks.join_next().await.is_some() {}
        })
        .await;
    }
}

/// A duration in microseconds.
fn to_us(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}
