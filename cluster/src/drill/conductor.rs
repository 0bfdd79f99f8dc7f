//! Runs a drill. Keeps a session open to every participating host, collects the hosts'
//! observations, and injects one fault at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use config::Role;
use config::file::HostSpec;
use host::drill::{LINK_DOWN_DURATION, MAX_FAULT_DURATION, VIP_POLL_INTERVAL};
use remote::drill::{
    ApiRequestKind, DrillFault, DrillJob, DrillOrder, DrillReply, ParticipantInfo, ProbedService,
};
use remote::protocol::{FromNode, ToNode};
use remote::transport::SessionInput;
use system::{Error, EventReporter, Result, RunEvent};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cluster_health::{ServerHealth, find_fault_target, refuse_drill};
use super::outage::{
    ApiProbe, HolderChange, is_api_stable, measure_outage, split_brain_time, to_ms, worst_outage,
};
use super::report::{FaultReport, VipTransition};
use super::service_outage::{ServiceProbe, ServiceReport, measure_service};
use crate::hosts::clock::ClockOffset;
use crate::hosts::remote::RemoteHosts;

/// The timeout for connecting to the hosts at the start of a drill. The timeout restarts whenever an
/// upload of smartup makes progress.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a host's reply to a drill order that requires no checks on the host.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a drill's health check of the systemd units, the API, the etcd members and the
/// layer 2 network.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for acquiring or renewing the Lease that a drill holds during a fault. Taking over
/// an abandoned Lease requires observing the Lease for 15s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout for reverting a fault. systemd waits 90s before killing a unit.
const REVERT_TIMEOUT: Duration = Duration::from_secs(110);
/// The time that the hosts get at the end of the drill to revert any remaining fault.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of times that each host's clock is read. The reading with the shortest round-trip
/// time is used.
const CLOCK_READINGS: usize = 5;
/// The period for which all API probes must succeed, both before a fault is injected and before the
/// fault is reverted.
const API_STABLE_PERIOD: Duration = Duration::from_secs(2);
/// The maximum time that a drill waits for the Kubernetes API to become stable before injecting a
/// fault.
const API_STABLE_TIMEOUT: Duration = Duration::from_secs(30);
const API_UNSTABLE_MESSAGE: &str = "the Kubernetes API is not continuously reachable";
/// The maximum age of the last successful API probe for which a drill considers the API stable.
/// Probes are at most 200 ms apart, so a longer gap indicates an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_millis(500);
/// The minimum duration of a fault. systemd restarts a killed k3s after 5s.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(8);
/// The maximum duration of a fault before the drill reverts the fault. The host reverts the fault
/// automatically soon afterwards.
const MAX_REVERT_DELAY: Duration = Duration::from_secs(25);
/// The period for which the cluster must stay healthy to count as recovered. A frozen k3s can exit
/// several seconds after resuming.
const RECOVERY_STABLE_PERIOD: Duration = Duration::from_secs(5);
/// The interval between health checks and between reconnection attempts while a drill waits for the
/// cluster to recover from a fault.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time that a drill waits for the endpoints of a recovered server. The kubelet restores
/// withdrawn pods within 20s.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(45);
/// The time in microseconds after which an API probe without a response counts as failed. The
/// result of a more recent probe may still be unknown.
const PROBE_TIMEOUT_US: i64 = 1_000_000;

/// Runs a drill that injects `faults` one at a time. After the initial checks, `confirm` receives
/// the name of the server that is the target of the first fault, and returns false to skip the
/// faults.
///
/// Returns the reports of the completed faults, and the error if the drill ended early. If the
/// future completes or is dropped, the hosts revert any remaining fault.
pub async fn run_drill(
    remote: &RemoteHosts,
    faults: &[DrillFault],
    recovery_timeout: Duration,
    confirm: impl FnOnce(&str) -> Result<bool>,
    reporter: EventReporter,
    stop: CancellationToken,
) -> (Vec<FaultReport>, Result<()>) {
    let mut session = DrillSession::new(remote, reporter, stop);
    let mut reports = Vec::new();
    let result = session
        .run_faults(faults, recovery_timeout, confirm, &mut reports)
        .await;
    session.end_session().await;
    (reports, result)
}

/// The session with a host that participates in the drill.
struct PeerLink<'a> {
    host: &'a HostSpec,
    /// The sequence number of the current drill session with the host. Messages from earlier
    /// sessions are ignored.
    generation: u64,
    /// The channel for drill orders to the host, or `None` if no session is open.
    orders: Option<UnboundedSender<ToNode>>,
    /// The identity that the host reported to the drill, including its node name, address and boot
    /// ID. `None` until the host reports that it is ready, and after the session is lost.
    participant: Option<ParticipantInfo>,
    /// The reason why the drill is not connected to the host. Empty while the host is connected.
    disconnect_reason: String,
    clock: ClockOffset,
    /// True if the host held the VIP according to the host's last message.
    holds: bool,
}

impl<'a> PeerLink<'a> {
    fn name(&self) -> String {
        self.host.host.to_string()
    }

    fn is_server(&self) -> bool {
        self.host.role == Role::Server
    }

    /// Creates the drill's link to `host`, without opening a session.
    fn not_connected(host: &'a HostSpec) -> Self {
        Self {
            host,
            generation: 0,
            orders: None,
            participant: None,
            disconnect_reason: String::new(),
            clock: ClockOffset { ahead: 0, error: 0 },
            holds: false,
        }
    }

    fn has_boot(&self, boot: &str) -> bool {
        self.participant.as_ref().is_some_and(|h| h.boot == boot)
    }
}

/// The probes and the VIP changes that were recorded for the current fault.
#[derive(Default)]
struct DrillRecord {
    version: BTreeMap<usize, Vec<ApiProbe>>,
    writes: BTreeMap<usize, Vec<ApiProbe>>,
    services: BTreeMap<(ProbedService, usize), Vec<ServiceProbe>>,
    changes: Vec<HolderChange>,
    /// True if the connection to a server was lost while the server held the VIP.
    vip_holder_lost: bool,
}

/// An event that ends a drill's wait for messages from the hosts: a reply, upload progress, a lost
/// session or the deadline.
enum PeerEvent {
    Reply(usize, DrillReply),
    /// The upload of smartup to the host with this index made progress.
    Uploading(usize),
    /// The drill session with the host with this index ended with the given error.
    Lost(usize, Error),
    /// The deadline of the drill's wait passed before a host replied.
    Deadline,
}

/// The state of a running drill. All servers participate. If the cluster has agent nodes, the first
/// agent node also participates and probes the API.
struct DrillSession<'a> {
    remote: &'a RemoteHosts,
    links: Vec<PeerLink<'a>>,
    /// The index of the first API server, which is the target of every fault in a cluster without a
    /// VIP. `None` if the cluster has a VIP.
    fixed_target: Option<usize>,
    inputs: UnboundedReceiver<(usize, u64, SessionInput)>,
    input: UnboundedSender<(usize, u64, SessionInput)>,
    sessions: JoinSet<()>,
    record: DrillRecord,
    /// The indexes of the hosts that are currently probing the API.
    active_probers: Vec<usize>,
    started_at: Instant,
    reporter: EventReporter,
    stop: CancellationToken,
}

impl<'a> DrillSession<'a> {
    fn new(remote: &'a RemoteHosts, reporter: EventReporter, stop: CancellationToken) -> Self {
        let agent = remote.cluster.hosts.iter().find(|h| h.role == Role::Agent);
        let (input, inputs) = unbounded_channel();
        let fixed_target = if remote.cluster.api.vip().is_some() {
            None
        } else {
            remote.cluster.servers().position(HostSpec::runs_api)
        };

        Self {
            remote,
            links: remote
                .cluster
                .servers()
                .chain(agent)
                .map(PeerLink::not_connected)
                .collect(),
            fixed_target,
            inputs,
            input,
            sessions: JoinSet::new(),
            record: DrillRecord::default(),
            active_probers: Vec::new(),
            started_at: Instant::now(),
            reporter,
            stop,
        }
    }

    async fn run_faults(
        &mut self,
        faults: &[DrillFault],
        recovery_timeout: Duration,
        confirm: impl FnOnce(&str) -> Result<bool>,
        reports: &mut Vec<FaultReport>,
    ) -> Result<()> {
        let all_hosts: Vec<usize> = (0..self.links.len()).collect();
        for host in &all_hosts {
            self.open_link(*host);
        }

        self.report_waiting(
            "SSH connections",
            "connecting to all servers and one agent node",
        );
        let ready = self
            .collect_replies(&all_hosts, None, CONNECT_TIMEOUT, |_, reply| {
                matches!(reply, DrillReply::Ready(_)).then_some(())
            })
            .await?;

        let problems: Vec<String> = ready
            .into_iter()
            .filter_map(|(host, ready)| {
                Some(format!(
                    "{}: {}",
                    self.links[host].name(),
                    ready.err()?.chain()
                ))
            })
            .collect();
        if !problems.is_empty() {
            return Err(refuse_drill(&problems));
        }
        self.refuse_faults_on_local_host(faults)?;

        self.report_waiting("cluster health", "checking the hosts, the API and etcd");
        let target = self
            .observe_cluster()
            .await?
            .map_err(|problems| refuse_drill(&problems))?;
        if !confirm(&self.links[target].name())? {
            return Ok(());
        }

        for fault in faults {
            let report = self.run_fault(*fault, recovery_timeout).await?;
            let recovered = report.recovery_ms.is_some();
            reports.push(report);

            if !recovered {
                let message = format!(
                    "the cluster did not recover within {}s after the fault {fault}, so the \
                     drill was stopped",
                    recovery_timeout.as_secs()
                );
                return Err(
                    Error::failed(message).hint("run `smartup doctor -f FILE` to find the cause")
                );
            }
        }

        Ok(())
    }

    /// Refuses a link-down or reboot fault if smartup runs on a server of the cluster. Such a fault
    /// could interrupt the drill itself.
    fn refuse_faults_on_local_host(&self, faults: &[DrillFault]) -> Result<()> {
        let Some(fault) = faults
            .iter()
            .find(|f| matches!(f, DrillFault::LinkDown | DrillFault::Reboot))
        else {
            return Ok(());
        };
        let local_boot_id =
            std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        match self
            .links
            .iter()
            .find(|l| l.is_server() && l.has_boot(local_boot_id.trim()))
        {
            None => Ok(()),
            Some(link) => Err(Error::invalid(format!(
                "cannot run the fault `{fault}` from the server {}, because the fault could also \
                 interrupt this command",
                link.name()
            ))
            .hint("run the drill from an agent node or from a machine outside the cluster")),
        }
    }

    /// Injects a fault into a healthy cluster, reverts the fault, and waits for the cluster to
    /// recover.
    async fn run_fault(
        &mut self,
        fault: DrillFault,
        recovery_timeout: Duration,
    ) -> Result<FaultReport> {
        let (target, lease_holder) = self.acquire_lease(fault).await?;
        let name = self.links[target].name();
        let probers = self.choose_probers(target);

        let unready_before = self.list_unready(target).await?.ok();
        self.read_clocks().await?;

        self.record = DrillRecord::default();
        self.set_probers(probers.clone());
        self.probe_services(target, true);

        self.report_waiting(
            fault.name(),
            &format!("probing the API before the fault on {name}"),
        );
        if !self
            .wait_for_stable_api(
                &probers,
                self.elapsed_us(),
                API_STABLE_PERIOD,
                API_STABLE_TIMEOUT,
            )
            .await?
        {
            return Err(refuse_drill(&[API_UNSTABLE_MESSAGE.to_owned()]));
        }

        self.execute_order(
            lease_holder,
            DrillOrder::RenewLease,
            LEASE_TIMEOUT,
            &DrillReply::LeaseHeld,
        )
        .await??;

        self.record.changes.clear();
        self.report_waiting(fault.name(), &format!("injecting the fault on {name}"));
        let started_at = self.inject_fault(fault, target).await?;

        self.wait_for_stable_api(&probers, started_at, MIN_FAULT_DURATION, MAX_REVERT_DELAY)
            .await?;
        let reverted_at = self.elapsed_us();

        if fault != DrillFault::Reboot {
            self.report_waiting(fault.name(), &format!("reverting the fault on {name}"));
            // An unreachable host reverts the fault automatically.
            if let Err(e) = self
                .execute_order(
                    target,
                    DrillOrder::Restore,
                    REVERT_TIMEOUT,
                    &DrillReply::Restored,
                )
                .await?
            {
                self.reporter.warn(
                    format!("{name}: {}", e.chain()),
                    Some(format!(
                        "wait up to {}s for the host to revert the fault automatically",
                        MAX_FAULT_DURATION.as_secs()
                    )),
                );
            }
        }

        let (recovered_at, problems) = self
            .wait_for_recovery(fault, &probers, recovery_timeout)
            .await?;
        let until = self.elapsed_us() - PROBE_TIMEOUT_US;
        self.set_probers(Vec::new());
        self.probe_services(target, false);

        let ended_at = match fault {
            DrillFault::LinkDown => started_at + to_us(LINK_DOWN_DURATION),
            DrillFault::Reboot => until,
            DrillFault::StopKeepalived | DrillFault::KillK3s | DrillFault::FreezeK3s => reverted_at,
        };
        let period = started_at..ended_at;
        let report = self.summarize_fault(fault, target, &period, until, recovered_at, problems);

        if recovered_at.is_some() {
            self.wait_for_endpoints(fault, target, unready_before.as_ref())
                .await?;
        }

        // The release can fail harmlessly if the server has already lost the Lease.
        let _ = self
            .execute_order(
                lease_holder,
                DrillOrder::ReleaseLease,
                REPLY_TIMEOUT,
                &DrillReply::LeaseReleased,
            )
            .await?;
        Ok(report)
    }

    /// Waits until the pods and the API server of `target` receive traffic again, so that the next
    /// fault does not remove the remaining endpoints of a Service. Ignores the names that are known
    /// to have been unready before the fault. Only warns after [`ENDPOINTS_TIMEOUT`], because an
    /// application can be unready for other reasons.
    async fn wait_for_endpoints(
        &mut self,
        fault: DrillFault,
        target: usize,
        unready_before: Option<&BTreeSet<String>>,
    ) -> Result<()> {
        let deadline = Instant::now() + ENDPOINTS_TIMEOUT;
        let name = self.links[target].name();
        let mut last_reported = String::new();
        loop {
            let is_new = |name: &String| unready_before.is_none_or(|all| !all.contains(name));
            let problem = match self.list_unready(target).await? {
                Ok(unready) => match unready.into_iter().find(is_new) {
                    Some(first) => format!("{name}: {first} receives no traffic yet"),
                    None => return Ok(()),
                },
                Err(reason) => format!("{name}: {reason}"),
            };

            if Instant::now() >= deadline {
                let hint = "check the pods with `kubectl get pods -A -o wide`";
                self.reporter.warn(problem, Some(hint.to_owned()));
                return Ok(());
            }
            if problem != last_reported {
                self.report_waiting(fault.name(), &problem);
                last_reported = problem;
            }
            self.record_for(RECOVERY_POLL_INTERVAL).await?;
        }
    }

    /// Returns the names of the pods and the API server on `server` that receive no traffic from
    /// Services, or the reason why the names are unknown.
    async fn list_unready(&mut self, server: usize) -> Result<Result<BTreeSet<String>, String>> {
        let pick = |reply| match reply {
            DrillReply::UnreadyListed { names } => Some(names),
            _ => None,
        };
        let reply = self
            .query_host(server, DrillOrder::ListUnready, HEALTH_CHECK_TIMEOUT, pick)
            .await?;
        Ok(reply.unwrap_or_else(|e| Err(e.chain())))
    }

    /// Starts or stops probing the Services from all hosts except `target`. A single host would
    /// miss failures, because a host with a local DNS replica does not use the other replicas.
    fn probe_services(&self, target: usize, on: bool) {
        for host in (0..self.links.len()).filter(|n| *n != target) {
            self.send_order(host, DrillOrder::ProbeServices { on });
        }
    }

    /// Measures the effect on `service` of a fault that was active on `target` during `period`.
    fn summarize_service(
        &self,
        service: ProbedService,
        target: usize,
        period: &Range<i64>,
    ) -> ServiceReport {
        let hosts: Vec<(String, &[ServiceProbe])> = (0..self.links.len())
            .filter(|n| *n != target)
            .map(|n| {
                let probes = self.record.services.get(&(service, n));
                (self.links[n].name(), probes.map_or(&[][..], Vec::as_slice))
            })
            .collect();
        measure_service(&hosts, period)
    }

    fn is_target(&self, host: usize) -> bool {
        self.fixed_target
            .map_or(self.links[host].holds, |target| target == host)
    }

    /// Acquires the Lease for a fault on a server other than the fault's target, and checks the
    /// health of the cluster again. Returns the indexes of the target and of the server that holds
    /// the Lease.
    async fn acquire_lease(&mut self, fault: DrillFault) -> Result<(usize, usize)> {
        for _ in 0..3 {
            let Some(lease_holder) = (0..self.links.len())
                .find(|n| self.links[*n].host.runs_api() && !self.is_target(*n))
            else {
                return Err(Error::refused(
                    "cannot inject a fault because no other API server can take over",
                )
                .hint("add a server that is not a witness"));
            };
            self.execute_order(
                lease_holder,
                DrillOrder::AcquireLease { fault },
                LEASE_TIMEOUT,
                &DrillReply::LeaseHeld,
            )
            .await??;

            let target = self
                .observe_cluster()
                .await?
                .map_err(|problems| refuse_drill(&problems))?;
            if target != lease_holder {
                return Ok((target, lease_holder));
            }

            self.execute_order(
                lease_holder,
                DrillOrder::ReleaseLease,
                REPLY_TIMEOUT,
                &DrillReply::LeaseReleased,
            )
            .await??;
        }

        Err(
            Error::failed("cannot inject a fault because the VIP keeps moving between servers")
                .hint("run `smartup doctor -f FILE` to find the cause"),
        )
    }

    /// Returns the hosts that probe the API. An agent node is preferred, because an agent node
    /// never holds the VIP. Without an agent node, returns all servers except the target of the
    /// fault.
    fn choose_probers(&self, target: usize) -> Vec<usize> {
        let all = (0..self.links.len()).filter(|n| *n != target);
        let agents: Vec<usize> = all
            .clone()
            .filter(|n| !self.links[*n].is_server())
            .collect();
        if agents.is_empty() {
            all.collect()
        } else {
            agents
        }
    }

    /// Injects a fault on `target`. Returns the start time of the fault in microseconds since the
    /// start of the drill.
    async fn inject_fault(&mut self, fault: DrillFault, target: usize) -> Result<i64> {
        let sent = self.elapsed_us();
        let timeout = if fault == DrillFault::LinkDown {
            REPLY_TIMEOUT + LINK_DOWN_DURATION * 3
        } else {
            REPLY_TIMEOUT
        };
        let result = self
            .query_host(
                target,
                DrillOrder::InjectFault { fault },
                timeout,
                |reply| match reply {
                    DrillReply::FaultInjected { us } => Some(us),
                    _ => None,
                },
            )
            .await?;

        match result {
            Ok(us) => Ok(self.links[target].clock.to_local(us)),
            // A rebooting host can disconnect before it confirms the fault.
            Err(_) if fault == DrillFault::Reboot && self.links[target].participant.is_none() => {
                Ok(sent)
            }
            Err(e) => Err(e),
        }
    }

    /// Waits until the API is stable and at least `min_duration` has passed after `since`. Stops
    /// waiting when `max_duration` has passed after `since`. Returns true if the API is stable.
    async fn wait_for_stable_api(
        &mut self,
        probers: &[usize],
        since: i64,
        min_duration: Duration,
        max_duration: Duration,
    ) -> Result<bool> {
        loop {
            let elapsed =
                Duration::from_micros(u64::try_from(self.elapsed_us() - since).unwrap_or(0));
            let stable = self.is_api_stable(probers);
            if elapsed >= max_duration || (elapsed >= min_duration && stable) {
                return Ok(stable);
            }
            self.record_for(OUTAGE_THRESHOLD / 2).await?;
        }
    }

    /// Waits until the cluster has been healthy for [`RECOVERY_STABLE_PERIOD`]. Returns the time of
    /// the recovery in microseconds since the start of the drill, or `None` and the remaining
    /// problems after a timeout.
    async fn wait_for_recovery(
        &mut self,
        fault: DrillFault,
        probers: &[usize],
        recovery_timeout: Duration,
    ) -> Result<(Option<i64>, Vec<String>)> {
        let deadline = Instant::now() + recovery_timeout;
        let mut since: Option<(i64, Instant)> = None;
        let mut last_reported = String::new();

        loop {
            for host in 0..self.links.len() {
                if self.links[host].orders.is_none() {
                    self.open_link(host);
                }
            }

            let at = self.elapsed_us();
            let now = Instant::now();
            let problems = match self.observe_cluster().await? {
                Ok(_) if !self.is_api_stable(probers) => vec![API_UNSTABLE_MESSAGE.to_owned()],
                Ok(_) => {
                    let (recovered_at, healthy_since) = *since.get_or_insert((at, now));
                    if now - healthy_since >= RECOVERY_STABLE_PERIOD {
                        return Ok((Some(recovered_at), Vec::new()));
                    }
                    Vec::new()
                }
                Err(problems) => problems,
            };

            if !problems.is_empty() {
                since = None;
            }
            if let Some(first) = problems.first().filter(|t| **t != last_reported) {
                self.report_waiting(
                    fault.name(),
                    &format!("waiting for the cluster to recover: {first}"),
                );
                last_reported.clone_from(first);
            }
            if !problems.is_empty() && Instant::now() >= deadline {
                return Ok((None, problems));
            }

            self.record_for(RECOVERY_POLL_INTERVAL).await?;
        }
    }

    /// Checks the health of the cluster. Returns the index of the server that receives the next
    /// fault, or the problems that prevent a fault.
    async fn observe_cluster(&mut self) -> Result<Result<usize, Vec<String>>> {
        let all_hosts: Vec<usize> = (0..self.links.len()).collect();
        let health = self
            .collect_replies(
                &all_hosts,
                Some(DrillOrder::CheckHost),
                HEALTH_CHECK_TIMEOUT,
                |_, reply| match reply {
                    DrillReply::HostChecked(health) => Some(health),
                    _ => None,
                },
            )
            .await?;
        for (host, health) in &health {
            if let Ok(health) = health {
                self.links[*host].holds = health.holds;
            }
        }

        // Neither the target of a fault nor an unhealthy server can check the cluster reliably.
        let checker = health
            .iter()
            .filter(|(n, _)| self.links[**n].is_server())
            .filter_map(|(n, l)| Some((*n, l.as_ref().ok()?)))
            .filter(|(n, _)| !self.is_target(*n))
            .min_by_key(|(_, l)| !l.problems.is_empty())
            .map(|(n, _)| n);
        let survey = match checker {
            None => Err(
                "cannot check the cluster: the check requires a reachable server other than the \
                 target of the fault"
                    .to_owned(),
            ),
            Some(server) => self
                .query_host(
                    server,
                    DrillOrder::CheckCluster,
                    HEALTH_CHECK_TIMEOUT,
                    |reply| match reply {
                        DrillReply::ClusterChecked(survey) => Some(survey),
                        _ => None,
                    },
                )
                .await?
                .map_err(|e| format!("{}: {}", self.links[server].name(), e.chain())),
        };

        let names: Vec<String> = self.links.iter().map(PeerLink::name).collect();
        let servers: Vec<ServerHealth<'_>> = all_hosts
            .iter()
            .map(|n| ServerHealth {
                name: &names[*n],
                address: self.links[*n].participant.as_ref().map(|h| h.address),
                health: match health.get(n) {
                    Some(Ok(health)) => Ok(health),
                    Some(Err(e)) => Err(e.chain()),
                    None => Err("the host was not queried".to_owned()),
                },
            })
            .collect();

        Ok(find_fault_target(&servers, &survey, self.fixed_target))
    }

    /// Builds the report for a fault from the recorded probes and VIP changes. The fault was
    /// active during `period`.
    fn summarize_fault(
        &self,
        fault: DrillFault,
        target: usize,
        period: &Range<i64>,
        until: i64,
        recovered_at: Option<i64>,
        problems: Vec<String>,
    ) -> FaultReport {
        let DrillRecord {
            version,
            writes,
            changes,
            vip_holder_lost,
            ..
        } = &self.record;
        let started_at = period.start;

        let outage_of = |all: &BTreeMap<usize, Vec<ApiProbe>>| {
            let outages: Vec<_> = all
                .iter()
                .map(|(host, probes)| (*host, measure_outage(probes, started_at, until)))
                .collect();
            worst_outage(&outages, changes)
        };
        let api_outage = outage_of(version);
        let write_outage = outage_of(writes);

        let mut errors: Vec<i64> = self
            .links
            .iter()
            .filter(|l| l.is_server())
            .map(|l| l.clock.error)
            .collect();
        errors.sort_unstable();

        let tick = to_us(VIP_POLL_INTERVAL);
        let mut changes = changes.clone();
        changes.sort_by_key(|c| c.at);
        let has_vip = self.fixed_target.is_none();

        FaultReport {
            fault,
            has_vip,
            server: self.links[target].name(),
            probed_from: api_outage.map(|(host, _)| self.links[host].name()),
            api_downtime: api_outage.map(|(_, a)| a),
            write_downtime: write_outage.map(|(_, a)| a),
            dns: self.summarize_service(ProbedService::Dns, target, period),
            api_service: self.summarize_service(ProbedService::Api, target, period),
            split_brain_ms: (has_vip && !vip_holder_lost)
                .then(|| to_ms(split_brain_time(target, &changes, until))),
            split_brain_error_ms: to_ms(tick + errors.iter().rev().take(2).sum::<i64>()),
            transitions: changes
                .iter()
                .map(|c| VipTransition {
                    after_ms: to_ms(c.at - started_at),
                    host: self.links[c.host].name(),
                    holds_vip: c.holds,
                })
                .collect(),
            recovery_ms: recovered_at.map(|at| to_ms(at - started_at)),
            problems,
        }
    }

    fn is_api_stable(&self, probers: &[usize]) -> bool {
        let now = self.elapsed_us();
        probers.iter().all(|n| {
            self.record.version.get(n).is_some_and(|q| {
                is_api_stable(q, now, to_us(API_STABLE_PERIOD), to_us(OUTAGE_THRESHOLD))
            })
        })
    }

    async fn read_clocks(&mut self) -> Result<()> {
        let all_hosts: Vec<usize> = (0..self.links.len()).collect();
        let mut best: BTreeMap<usize, ClockOffset> = BTreeMap::new();

        for _ in 0..CLOCK_READINGS {
            let sent_at = self.elapsed_us();
            let readings = self
                .collect_replies(
                    &all_hosts,
                    Some(DrillOrder::Time),
                    REPLY_TIMEOUT,
                    |at, reply| match reply {
                        DrillReply::Time { us } => Some((us, at)),
                        _ => None,
                    },
                )
                .await?;

            for (host, read) in readings {
                let (us, responded_at) = read?;
                let clock = ClockOffset::from_reading(sent_at, us, responded_at);
                best.entry(host)
                    .and_modify(|b| *b = if clock.error < b.error { clock } else { *b })
                    .or_insert(clock);
            }
        }

        for (host, clock) in best {
            self.links[host].clock = clock;
        }
        Ok(())
    }

    /// Opens a new drill session over SSH with the host at the index `host`.
    fn open_link(&mut self, host: usize) {
        let link = &mut self.links[host];
        link.generation += 1;
        let (orders, order_receiver) = unbounded_channel();
        link.orders = Some(orders);
        link.participant = None;
        if link.disconnect_reason.is_empty() {
            "the SSH connection is not established yet".clone_into(&mut link.disconnect_reason);
        }

        let input = self.input.clone();
        let generation = link.generation;
        // Sending fails only if the drill is over.
        let forward = move |message| drop(input.send((host, generation, message)));
        match self.remote.request(&DrillJob) {
            Ok(job) => {
                let session = self.remote.session(link.host, job, order_receiver, forward);
                self.sessions.spawn(session);
            }
            Err(error) => forward(SessionInput::Lost(error)),
        }
    }

    /// Sends a drill order to `host` without waiting for a reply. A lost connection is ignored here
    /// and is detected when a reply is expected.
    fn send_order(&self, host: usize, order: DrillOrder) {
        if let Some(orders) = &self.links[host].orders {
            let _ = orders.send(ToNode::Drill(order));
        }
    }

    /// Starts the API probes on `probers`, and stops the probes on all other hosts.
    fn set_probers(&mut self, probers: Vec<usize>) {
        for host in std::mem::replace(&mut self.active_probers, probers) {
            self.send_order(host, DrillOrder::ProbeApi { on: false });
        }
        for host in &self.active_probers {
            self.send_order(*host, DrillOrder::ProbeApi { on: true });
        }
    }

    /// Sends `order` to `hosts`, and waits until `pick` accepts a reply from each host. Other
    /// messages are recorded in the meantime. The result has an entry for every host.
    ///
    /// Upload progress restarts `timeout` for all hosts, because a host can be waiting for the
    /// connection slot that the upload occupies.
    async fn collect_replies<T>(
        &mut self,
        hosts: &[usize],
        order: Option<DrillOrder>,
        timeout: Duration,
        mut pick: impl FnMut(i64, DrillReply) -> Option<T>,
    ) -> Result<BTreeMap<usize, Result<T>>> {
        let mut replies = BTreeMap::new();
        for host in hosts {
            if order.is_some() && self.links[*host].participant.is_none() {
                replies.insert(
                    *host,
                    Err(Error::failed(self.links[*host].disconnect_reason.clone())),
                );
            } else if let Some(order) = order {
                self.send_order(*host, order);
            }
        }

        let mut deadline = Instant::now() + timeout;
        while hosts.iter().any(|h| !replies.contains_key(h)) {
            match self.next_event(deadline).await? {
                PeerEvent::Reply(host, reply) => {
                    if let (true, Some(picked)) = (
                        hosts.contains(&host) && !replies.contains_key(&host),
                        pick(self.elapsed_us(), reply),
                    ) {
                        replies.insert(host, Ok(picked));
                    }
                }
                PeerEvent::Uploading(host) => {
                    if hosts.contains(&host) && !replies.contains_key(&host) {
                        deadline = Instant::now() + timeout;
                    }
                }
                PeerEvent::Lost(host, error) => {
                    if hosts.contains(&host) {
                        replies.entry(host).or_insert(Err(error));
                    }
                }
                PeerEvent::Deadline => {
                    for host in hosts {
                        replies.entry(*host).or_insert_with(|| {
                            Err(Error::failed(format!(
                                "no response within {}s",
                                timeout.as_secs()
                            )))
                        });
                    }
                }
            }
        }

        Ok(replies)
    }

    /// Sends a drill order to a single host, and returns the first reply that `pick` accepts.
    async fn query_host<T>(
        &mut self,
        host: usize,
        order: DrillOrder,
        timeout: Duration,
        mut pick: impl FnMut(DrillReply) -> Option<T>,
    ) -> Result<Result<T>> {
        let mut replies = self
            .collect_replies(&[host], Some(order), timeout, |_, reply| pick(reply))
            .await?;
        Ok(replies
            .remove(&host)
            .unwrap_or_else(|| Err(Error::failed("the host was not queried"))))
    }

    /// Sends a drill order to a host, and waits for the `expected` reply.
    async fn execute_order(
        &mut self,
        host: usize,
        order: DrillOrder,
        timeout: Duration,
        expected: &DrillReply,
    ) -> Result<Result<()>> {
        self.query_host(host, order, timeout, |reply| {
            (reply == *expected).then_some(())
        })
        .await
    }

    /// Waits for `duration` while recording the API probes and VIP changes that the hosts report.
    async fn record_for(&mut self, duration: Duration) -> Result<()> {
        let deadline = Instant::now() + duration;
        while !matches!(self.next_event(deadline).await?, PeerEvent::Deadline) {}
        Ok(())
    }

    /// Waits for the next [`PeerEvent`]. Records API probes and VIP changes in the meantime.
    async fn next_event(&mut self, deadline: Instant) -> Result<PeerEvent> {
        loop {
            let (host, generation, input) = tokio::select! {
                input = self.inputs.recv() => match input {
                    Some(input) => input,
                    None => return Err(Error::failed("lost the connections to all hosts")),
                },
                () = self.stop.cancelled() => {
                    return Err(Error::failed("the drill was interrupted, and any active fault is being reverted"));
                }
                () = sleep_until(deadline) => return Ok(PeerEvent::Deadline),
            };

            let now = self.elapsed_us();
            let link = &mut self.links[host];
            if generation != link.generation {
                continue;
            }

            let error = match input {
                SessionInput::Sending { .. } => return Ok(PeerEvent::Uploading(host)),
                SessionInput::Message(FromNode::Event { event }) => {
                    self.reporter.report(event);
                    continue;
                }
                SessionInput::Message(FromNode::Drill(reply)) => match reply {
                    DrillReply::VipChanged { us, holds } => {
                        link.holds = holds;
                        self.record.changes.push(HolderChange {
                            host,
                            at: link.clock.to_local(us),
                            holds,
                        });
                        continue;
                    }
                    DrillReply::ApiProbed {
                        request,
                        sent_us,
                        responded_us,
                    } => {
                        let probe = ApiProbe {
                            sent_at: link.clock.to_local(sent_us),
                            responded_at: responded_us.map(|a| link.clock.to_local(a)),
                        };
                        let list = if request == ApiRequestKind::Version {
                            &mut self.record.version
                        } else {
                            &mut self.record.writes
                        };
                        list.entry(host).or_default().push(probe);
                        continue;
                    }
                    DrillReply::ServiceProbed {
                        service,
                        sent_us,
                        error,
                    } => {
                        let sent_at = link.clock.to_local(sent_us);
                        let list = self.record.services.entry((service, host)).or_default();
                        list.push(ServiceProbe { sent_at, error });
                        continue;
                    }
                    reply => {
                        if let DrillReply::Ready(participant) = &reply {
                            // Use a rough clock offset until `read_clocks` measures the offset.
                            link.clock = ClockOffset::from_reading(now, participant.us, now);
                            link.participant = Some(participant.clone());
                            link.disconnect_reason.clear();
                            if self.active_probers.contains(&host) {
                                self.send_order(host, DrillOrder::ProbeApi { on: true });
                            }
                        }
                        return Ok(PeerEvent::Reply(host, reply));
                    }
                },
                SessionInput::Message(FromNode::Failed(failure)) => failure.into(),
                SessionInput::Message(_) => {
                    Error::failed("smartup exited unexpectedly on the host")
                }
                SessionInput::Lost(error) => error,
            };

            self.record.vip_holder_lost |= link.holds && link.is_server();
            link.holds = false;
            link.orders = None;
            link.participant = None;
            link.disconnect_reason = error.chain();
            return Ok(PeerEvent::Lost(host, error));
        }
    }

    /// Returns the time since the start of the drill in microseconds.
    fn elapsed_us(&self) -> i64 {
        to_us(self.started_at.elapsed())
    }

    fn report_waiting(&self, step: &str, message: &str) {
        self.reporter.report(RunEvent::Waiting {
            step: step.to_owned(),
            message: message.to_owned(),
        });
    }

    /// Closes the order channels, which makes the hosts revert any remaining fault, and waits for
    /// the sessions to end.
    async fn end_session(mut self) {
        self.links.clear();
        // A host that does not respond reverts the fault automatically.
        let _ = timeout(SHUTDOWN_TIMEOUT, async {
            while self.sessions.join_next().await.is_some() {}
        })
        .await;
    }
}

fn to_us(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}
