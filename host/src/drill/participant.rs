//! Runs the orders of a failover drill on a host: watches for the VIP, probes the API, checks the
//! health of the host and the cluster, and injects faults.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use config::Role;
use k3s::{ApiProbe, K3sHost};
use remote::drill::{
    ApiRequestKind, DrillFault, DrillOrder, DrillReply, HostHealth, ParticipantInfo, ProbedService,
};
use remote::protocol::{ToNode, VrrpWire};
use rustix::time::{ClockId, clock_gettime};
use system::{Context as _, Error, EventReporter, Host, HostLock, Machine, Result, UndoTimer};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::fault::{self, UNDO_UNIT};
use super::pace::Pace;
use super::services;
use crate::disruption::acquire_server_lease;
use crate::doctor::on_link_vip;
use crate::health;
use crate::membership::Membership;

/// The shortest interval between two read requests with which a drill probes the API.
const READ_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest interval between two write requests with which a drill probes the API.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between two requests to a Service. All hosts except the target of the fault send
/// these requests, so a shorter interval could overload a slow server.
const SERVICE_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which a request counts as failed. The timeout is below the 1 s after which
/// TCP retries a connection attempt (RFC 6298, 2.1).
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
/// The interval at which a server checks its addresses for the VIP during a drill.
pub const VIP_POLL_INTERVAL: Duration = Duration::from_millis(5);

type ReplyFn = Arc<dyn Fn(DrillReply) + Send + Sync>;

/// Runs the drill orders from `incoming` until the orders end, and then reverts any fault on this
/// host.
///
/// # Errors
/// Fails if this host is not a cluster member, if another smartup run is in progress on this host,
/// or if an order fails.
pub async fn participate_in_drill(
    k3s: &K3sHost,
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    reporter: EventReporter,
    report: impl Fn(DrillReply) + Send + Sync + 'static,
) -> Result<()> {
    let _lock = HostLock::acquire(k3s, Path::new(HostLock::PATH))?;
    let member = Membership::load(k3s)?.ok_or_else(|| {
        Error::failed("smartup has not set up this host").hint("run `smartup apply` first")
    })?;
    let host = Host::open(k3s, reporter, stop.clone(), Duration::from_secs(60)).await?;

    let report: ReplyFn = Arc::new(report);
    report(DrillReply::Ready(ParticipantInfo {
        name: k3s.node_name()?.to_string(),
        role: member.role,
        address: member.node_ip,
        boot: k3s.machine().boot_id()?,
        us: monotonic_us(),
    }));

    let _watch = match member.vip() {
        Some(vip) if member.role == Role::Server => Some(VipWatch::start(
            k3s.machine().clone(),
            vip.addr(),
            report.clone(),
        )),
        _ => None,
    };
    let mut participant = DrillParticipant {
        k3s: k3s.clone(),
        host,
        member,
        report,
        lease: None,
        api_probes: None,
        service_probes: None,
        has_fault: false,
    };

    let result = tokio::select! {
        result = participant.follow_orders(incoming) => result,
        () = stop.cancelled() => Ok(()),
    };
    let undone = participant.finish_drill().await;
    result.and(undone)
}

/// Returns the time of this host's monotonic clock in microseconds.
fn monotonic_us() -> i64 {
    let t = clock_gettime(ClockId::Monotonic);
    t.tv_sec
        .saturating_mul(1_000_000)
        .saturating_add(t.tv_nsec / 1000)
}

struct DrillParticipant {
    k3s: K3sHost,
    host: Host,
    member: Membership,
    report: ReplyFn,
    lease: Option<kubernetes::OperationLease>,
    api_probes: Option<JoinSet<()>>,
    service_probes: Option<JoinSet<()>>,
    /// True if a fault may have been injected and has not been reverted.
    has_fault: bool,
}

impl DrillParticipant {
    async fn follow_orders(&mut self, incoming: &mut UnboundedReceiver<ToNode>) -> Result<()> {
        while let Some(ToNode::Drill(order)) = incoming.recv().await {
            if let Some(reply) = self.follow_order(order).await? {
                (self.report)(reply);
            }
        }
        Ok(())
    }

    async fn follow_order(&mut self, order: DrillOrder) -> Result<Option<DrillReply>> {
        Ok(Some(match order {
            DrillOrder::Time => DrillReply::Time { us: monotonic_us() },
            DrillOrder::CheckHost => DrillReply::HostChecked(self.observe_host().await?),
            DrillOrder::CheckCluster => DrillReply::ClusterChecked(self.survey_cluster().await?),
            DrillOrder::AcquireLease { fault } => {
                self.lease = Some(self.take_lease(fault).await?);
                DrillReply::LeaseHeld
            }
            DrillOrder::RenewLease => match &self.lease {
                Some(lease) => {
                    lease.ensure_held().await?;
                    DrillReply::LeaseHeld
                }
                None => {
                    return Err(Error::failed(
                        "this host does not hold the Lease that blocks \
                    other smartup operations",
                    ));
                }
            },
            DrillOrder::ReleaseLease => {
                self.release_lease().await;
                DrillReply::LeaseReleased
            }
            DrillOrder::ProbeApi { on } => {
                self.api_probes = if on {
                    Some(self.start_api_probes().await?)
                } else {
                    None
                };
                return Ok(None);
            }
            DrillOrder::ProbeServices { on } => {
                self.service_probes = on.then(|| self.start_service_probes());
                return Ok(None);
            }
            DrillOrder::ListUnready => DrillReply::UnreadyListed {
                names: services::list_unready(&self.k3s, self.member.node_ip)
                    .await
                    .map_err(|e| e.chain()),
            },
            DrillOrder::InjectFault { fault } => {
                self.has_fault = true;
                DrillReply::FaultInjected {
                    us: fault::inject_fault(
                        &self.k3s,
                        fault,
                        &self.member.interface,
                        self.member.vip(),
                        monotonic_us,
                    )
                    .await?,
                }
            }
            DrillOrder::Restore => {
                self.undo_fault().await?;
                DrillReply::Restored
            }
        }))
    }

    fn holds_vip(&self) -> Result<bool> {
        let Some(vip) = self.member.vip() else {
            return Ok(false);
        };
        system::has_address(&self.host, vip.addr())
            .context("cannot list the IP addresses of this host")
    }

    async fn observe_host(&self) -> Result<HostHealth> {
        let mut problems = Vec::new();
        let holds = self.holds_vip()?;
        if !self.has_fault && UndoTimer::named(&self.host, UNDO_UNIT).is_active().await? {
            problems.push(format!(
                "the fault that a previous drill injected has not been reverted yet ({UNDO_UNIT})"
            ));
        }

        for unit in [
            Some(k3s::paths::unit(&self.k3s, self.member.role)),
            self.member.api_unit().map(str::to_owned),
        ]
        .into_iter()
        .flatten()
        {
            let state = self.host.systemd.unit_state(&unit).await?;
            if !state.is_active() {
                problems.push(format!("{unit} is {} ({})", state.active, state.sub));
            }
        }

        // A server that fails its health check cannot take over the traffic of another server.
        let state = self
            .host
            .fs
            .read_text(keepalived::paths::STATE)?
            .unwrap_or_default();
        let api_health = keepalived::TrackFiles::default().read(&self.host);
        if self.member.vrrp.is_some()
            && (state.trim() != "0" || api_health == keepalived::ApiHealth::Unhealthy)
        {
            problems.push("the keepalived health check of the API server is failing".to_owned());
        }
        if self.member.serves_health()
            && !health::probe(&self.k3s, self.member.node_ip)
                .await
                .unwrap_or(false)
        {
            problems.push("the health endpoint for load balancers is failing".to_owned());
        }

        if self.member.runs_api() {
            let own = format!(
                "https://{}",
                SocketAddr::from((self.member.node_ip, self.member.port.get()))
            );
            if let Err(e) = k3s::check_api(
                &self.k3s,
                &k3s::paths::kubeconfig(&self.k3s, Role::Server),
                &own,
            )
            .await
            {
                problems.push(format!("the API server is not ready: {}", e.chain()));
            }
        }

        Ok(HostHealth { holds, problems })
    }

    /// Checks the health of the cluster, as seen from this host.
    async fn survey_cluster(&self) -> Result<remote::drill::ClusterSurvey> {
        let member = &self.member;
        let vip = on_link_vip(member, &self.host.facts);
        let kubeconfig = &k3s::paths::kubeconfig(&self.k3s, Role::Server);
        let url = member.api_url();
        let vrrp = member
            .vrrp
            .as_ref()
            .map(VrrpWire::to_settings)
            .transpose()?;

        let (nodes, members, api, holders) = tokio::join!(
            async {
                kubernetes::list_nodes(&k3s::api_client(&self.k3s, kubeconfig, None).await?).await
            },
            k3s::etcd_members(&self.k3s),
            k3s::check_api(&self.k3s, kubeconfig, &url),
            async {
                Some(
                    keepalived::find_vip_holders(&self.k3s, &member.interface, vip?, vrrp.as_ref())
                        .await,
                )
            },
        );

        // Check the local addresses last, because the VIP can have just moved.
        let is_local = self.holds_vip()?;
        let mut survey = super::survey::survey_cluster(nodes, members, holders, is_local);

        if let Err(e) = api {
            let kind = member.api.kind();
            let problem = format!("the API is unreachable through the {kind}: {}", e.chain());
            survey.problems.push(problem);
        }
        Ok(survey)
    }

    async fn take_lease(&self, fault: DrillFault) -> Result<kubernetes::OperationLease> {
        // The local API server stays available during the fault.
        let client = k3s::api_client(
            &self.k3s,
            &k3s::paths::kubeconfig(&self.k3s, Role::Server),
            None,
        )
        .await?;
        acquire_server_lease(
            &self.k3s,
            &self.host,
            &client,
            &format!("running the failover drill {fault}"),
            None,
        )
        .await
    }

    async fn release_lease(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.release().await;
        }
    }

    /// Probes the API through the VIP or the endpoint until the result is dropped.
    async fn start_api_probes(&self) -> Result<JoinSet<()>> {
        let base = self.member.api_url();
        let reader = ApiProbe::new(
            &self.k3s,
            &k3s::paths::kubeconfig(&self.k3s, self.member.role),
            base.clone(),
            REQUEST_TIMEOUT,
        )
        .await?;
        let writer = ApiProbe::new(
            &self.k3s,
            &k3s::paths::kubelet_kubeconfig(&self.k3s),
            base,
            REQUEST_TIMEOUT,
        )
        .await?;

        let node = self.k3s.node_name()?.to_string();
        let report = self.report.clone();

        let mut probes = JoinSet::new();
        probes.spawn(send_requests(
            ApiRequestKind::Version,
            Pace::new(READ_INTERVAL),
            report.clone(),
            move || {
                let probe = reader.clone();
                async move { probe.responds_ok("/version").await }
            },
        ));
        probes.spawn(send_requests(
            ApiRequestKind::Write,
            Pace::new(WRITE_INTERVAL),
            report,
            move || {
                let probe = writer.clone();
                let node = node.clone();
                async move { probe.accepts_write(&node).await }
            },
        ));

        Ok(probes)
    }

    /// Probes the Services until the result is dropped.
    fn start_service_probes(&self) -> JoinSet<()> {
        let mut probes = JoinSet::new();
        for service in [ProbedService::Dns, ProbedService::Api] {
            let k3s = self.k3s.clone();
            let report = self.report.clone();
            probes.spawn(probe_service(k3s, self.member.role, service, report));
        }
        probes
    }

    /// Reverts the fault immediately by stopping the undo unit.
    async fn undo_fault(&mut self) -> Result<()> {
        UndoTimer::named(&self.host, UNDO_UNIT).stop().await?;
        self.has_fault = false;
        Ok(())
    }

    /// Stops the probes, reverts any fault, and releases the Lease.
    async fn finish_drill(mut self) -> Result<()> {
        self.api_probes = None;
        self.service_probes = None;
        let restored = if self.has_fault {
            self.undo_fault().await
        } else {
            Ok(())
        };
        self.release_lease().await;
        restored
    }
}

/// Sends requests at `pace` and reports the result of each one, until the future is dropped.
async fn send_requests<F>(
    kind: ApiRequestKind,
    pace: Pace,
    report: ReplyFn,
    request: impl Fn() -> F,
) where
    F: Future<Output = bool> + Send + 'static,
{
    let mut in_flight = JoinSet::new();
    loop {
        let response = request();
        let pace_of_request = pace.clone();
        let report = report.clone();

        in_flight.spawn(async move {
            let sent = Instant::now();
            let sent_us = monotonic_us();
            let succeeded = response.await;
            if succeeded {
                pace_of_request.record(sent.elapsed());
            }
            report(DrillReply::ApiProbed {
                request: kind,
                sent_us,
                responded_us: succeeded.then(monotonic_us),
            });
        });

        tokio::time::sleep(pace.interval()).await;
        while in_flight.try_join_next().is_some() {}
    }
}

/// Sends requests to `service` and reports the result of each one, until the future is dropped. A
/// Service that cannot be found is reported as a single failed request.
async fn probe_service(k3s: K3sHost, role: Role, service: ProbedService, report: ReplyFn) {
    let report = move |sent_us, result: Result<()>| {
        report(DrillReply::ServiceProbed {
            service,
            sent_us,
            error: result.err().map(|e| e.chain()),
        });
    };

    let started_us = monotonic_us();
    let client = match services::ServiceClient::new(&k3s, role, service, REQUEST_TIMEOUT).await {
        Ok(client) => client,
        Err(e) => return report(started_us, Err(e)),
    };

    let mut in_flight = JoinSet::new();
    loop {
        let client = client.clone();
        let report = report.clone();
        in_flight.spawn(async move {
            let sent_us = monotonic_us();
            let result = client.request().await;
            report(sent_us, result);
        });
        tokio::time::sleep(SERVICE_INTERVAL).await;
        while in_flight.try_join_next().is_some() {}
    }
}

/// A guard for the thread that reports when this host gains or loses the VIP. Dropping the guard
/// stops the thread.
struct VipWatch {
    stopped: Arc<AtomicBool>,
}

impl VipWatch {
    /// Starts the watch on its own thread, so that other tasks cannot delay the watch.
    #[expect(clippy::disallowed_methods, reason = "the watch has its own thread")]
    fn start(machine: Machine, vip: IpAddr, report: ReplyFn) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let stop_flag = stopped.clone();

        std::thread::spawn(move || {
            let mut held = system::has_address(&machine, vip).unwrap_or(false);
            while !stop_flag.load(Ordering::Relaxed) {
                std::thread::sleep(VIP_POLL_INTERVAL);
                // Ignore a failed check, which provides no information about the VIP.
                if let Ok(holds) = system::has_address(&machine, vip)
                    && holds != held
                {
                    held = holds;
                    report(DrillReply::VipChanged {
                        us: monotonic_us(),
                        holds,
                    });
                }
            }
        });

        Self { stopped }
    }
}

impl Drop for VipWatch {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}
