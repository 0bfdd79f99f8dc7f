//! Runs a drill. Keeps a session open to every participating host, collects the hosts'
//! observations, and injects one fault at a time.

mod messages;
mod recovery;
mod summary;

use std::collections::BTreeMap;
use std::time::Duration;

use config::Role;
use config::file::HostSpec;
use host::drill::{LINK_DOWN_DURATION, MAX_FAULT_DURATION};
use remote::drill::{DrillFault, DrillOrder, DrillReply, ParticipantInfo, ProbedService};
use remote::protocol::ToNode;
use remote::transport::SessionInput;
use system::{Error, EventReporter, Result, RunEvent};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cluster_health::refuse_drill;
use super::outage::{ApiProbe, HolderChange};
use super::report::FaultReport;
use super::service_outage::ServiceProbe;
use crate::hosts::clock::ClockOffset;
use crate::hosts::remote::RemoteHosts;

/// The timeout for connecting to the hosts at the start of a drill. The timeout restarts whenever an
/// upload of smartup makes progress.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a host's reply to a drill order that requires no checks on the host.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for acquiring or renewing the Lease that a drill holds during a fault. Taking over
/// an abandoned Lease requires observing the Lease for 15s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout for reverting a fault. systemd waits 90s before killing a unit.
const REVERT_TIMEOUT: Duration = Duration::from_secs(110);
/// The period for which all API probes must succeed, both before a fault is injected and before the
/// fault is reverted.
const API_STABLE_PERIOD: Duration = Duration::from_secs(2);
/// The maximum time that a drill waits for the Kubernetes API to become stable before injecting a
/// fault.
const API_STABLE_TIMEOUT: Duration = Duration::from_secs(30);
const API_UNSTABLE_MESSAGE: &str = "the Kubernetes API is not continuously reachable";
/// The minimum duration of a fault. systemd restarts a killed k3s after 5s.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(8);
/// The maximum duration of a fault before the drill reverts the fault. The host reverts the fault
/// automatically soon afterwards.
const MAX_REVERT_DELAY: Duration = Duration::from_secs(25);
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
        let local_boot_id = system::Machine::local().boot_id().unwrap_or_default();
        match self
            .links
            .iter()
            .find(|l| l.is_server() && l.has_boot(&local_boot_id))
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

    /// Starts or stops probing the Services from all hosts except `target`. A single host would
    /// miss failures, because a host with a local DNS replica does not use the other replicas.
    fn probe_services(&self, target: usize, on: bool) {
        for host in (0..self.links.len()).filter(|n| *n != target) {
            self.send_order(host, DrillOrder::ProbeServices { on });
        }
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
}

fn to_us(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}
