//! A host that takes part: it watches its own addresses, asks the API, looks at itself and the
//! cluster, and is disturbed.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::Role;
use engine::{Context as _, Error, EventReporter, Host, HostLock, Result, UndoTimer, has_address};
use fleet::drill::{ApiQuestion, DrillFault, DrillOrder, DrillReply, HostHealth, ParticipantInfo};
use fleet::protocol::{ToNode, VrrpWire};
use k3s::{ApiProbe, ClusterLease};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::fault::{self, GUARD};
use super::pace::Pace;
use crate::disruption::acquire_server_lease;
use crate::doctor::on_link_vip;
use crate::health;
use crate::membership::Membership;

/// The shortest interval between two reads.
const READ_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest interval between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// A question that has no answer after this has none. Less than the second after which TCP tries
/// again to connect (RFC 6298, 2.1).
const ANSWER: Duration = Duration::from_millis(900);
/// Between two looks at the host's addresses.
pub const TICK: Duration = Duration::from_millis(5);

/// Says something to the control side.
type Say = Arc<dyn Fn(DrillReply) + Send + Sync>;

/// Takes part until the orders end; then what was done to this host is undone.
///
/// # Errors
/// When this host is no member of the cluster, another run of smartup is under way on it, or an
/// order cannot be followed.
pub async fn take_part(
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    reporter: EventReporter,
    say: impl Fn(DrillReply) + Send + Sync + 'static,
) -> Result<()> {
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let member = Membership::load()?.ok_or_else(|| {
        Error::failed("smartup has not set up this host").hint("run `smartup apply` first")
    })?;
    let host = Host::open(reporter, stop.clone(), Duration::from_secs(60)).await?;
    let say: Say = Arc::new(say);
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .context("cannot read the boot ID")?;
    say(DrillReply::Ready(ParticipantInfo {
        name: k3s::node_name(&host.facts)?.to_string(),
        role: member.role,
        address: member.node_ip,
        boot: boot.trim().to_owned(),
        us: monotonic_us(),
    }));
    let _watch = member
        .vip()
        .filter(|_| member.role == Role::Server)
        .map(|vip| VipWatch::start(vip.addr(), say.clone()));
    let mut part = DrillParticipant {
        host,
        member,
        say,
        lease: None,
        asking: None,
        disturbed: false,
    };
    let done = tokio::select! {
        done = part.follow_orders(incoming) => done,
        () = stop.cancelled() => Ok(()),
    };
    let undone = part.finish_drill().await;
    done.and(undone)
}

/// This host's monotonic clock, in microseconds.
fn monotonic_us() -> i64 {
    let t = clock_gettime(ClockId::Monotonic);
    t.tv_sec
        .saturating_mul(1_000_000)
        .saturating_add(t.tv_nsec / 1000)
}

/// This host's part in the drill.
struct DrillParticipant {
    host: Host,
    member: Membership,
    say: Say,
    lease: Option<ClusterLease>,
    asking: Option<JoinSet<()>>,
    /// True if there may be something to undo.
    disturbed: bool,
}

impl DrillParticipant {
    async fn follow_orders(&mut self, incoming: &mut UnboundedReceiver<ToNode>) -> Result<()> {
        while let Some(ToNode::Drill(order)) = incoming.recv().await {
            if let Some(said) = self.follow_order(order).await? {
                (self.say)(said);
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
                    lease.still_ours().await?;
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
                self.asking = if on {
                    Some(self.ask_api().await?)
                } else {
                    None
                };
                return Ok(None);
            }
            DrillOrder::InjectFault { fault } => {
                self.disturbed = true;
                DrillReply::FaultInjected {
                    us: fault::inject_fault(
                        &self.host,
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

    /// True if this host holds the VIP at this moment.
    fn holds_vip(&self) -> Result<bool> {
        let Some(vip) = self.member.vip() else {
            return Ok(false);
        };
        has_address(vip.addr()).context("cannot list the IP addresses of this host")
    }

    /// Health of this host.
    async fn observe_host(&self) -> Result<HostHealth> {
        let mut problems = Vec::new();
        let holds = self.holds_vip()?;
        if !self.disturbed
            && UndoTimer::named(&self.host.systemd, GUARD)
                .is_there()
                .await?
        {
            problems.push(format!(
                "the fault that a previous drill injected has not been reverted yet ({GUARD})"
            ));
        }
        for unit in [
            Some(k3s::paths::unit(self.member.role)),
            self.member.api_unit().map(str::to_owned),
        ]
        .into_iter()
        .flatten()
        {
            let state = self.host.systemd.unit_state(&unit).await?;
            if state.active != "active" {
                problems.push(format!("{unit} is {} ({})", state.active, state.sub));
            }
        }
        // A server that fails its health check cannot take over the traffic of another server.
        let state = std::fs::read_to_string(keepalived::paths::STATE).unwrap_or_default();
        let verdict = keepalived::Verdict::read(keepalived::paths::VERDICT.as_ref());
        if self.member.vrrp.is_some()
            && (state.trim() != "0" || verdict == keepalived::Verdict::Unhealthy)
        {
            problems.push("the keepalived health check of the API server is failing".to_owned());
        }
        if self.member.serves_health() && !health::probe(self.member.node_ip).await.unwrap_or(false)
        {
            problems.push("the health endpoint for load balancers is failing".to_owned());
        }
        if self.member.runs_api() {
            let own = format!(
                "https://{}",
                SocketAddr::from((self.member.node_ip, self.member.port.get()))
            );
            if let Err(e) = k3s::check_api(&k3s::paths::kubeconfig(Role::Server), &own).await {
                problems.push(format!("the API server is not ready: {}", e.chain()));
            }
        }
        Ok(HostHealth { holds, problems })
    }

    /// Health of the cluster, as seen from here.
    async fn survey_cluster(&self) -> Result<fleet::drill::ClusterSurvey> {
        let member = &self.member;
        let vip = on_link_vip(member, &self.host.facts);
        let kubeconfig = &k3s::paths::kubeconfig(Role::Server);
        let url = member.api_url();
        let vrrp = member
            .vrrp
            .as_ref()
            .map(VrrpWire::to_settings)
            .transpose()?;
        let (nodes, members, api, wire) = tokio::join!(
            async { k3s::list_nodes(&k3s::api_client(kubeconfig, None).await?).await },
            k3s::etcd_members(),
            k3s::check_api(kubeconfig, &url),
            async {
                Some(keepalived::find_vip_holders(&member.interface, vip?, vrrp.as_ref()).await)
            },
        );
        // asked last: it may just have moved
        let here = self.holds_vip()?;
        let mut survey = super::survey::survey_cluster(nodes, members, wire, here);
        if let Err(e) = api {
            let kind = member.api.kind();
            let problem = format!("the API is unreachable through the {kind}: {}", e.chain());
            survey.problems.push(problem);
        }
        Ok(survey)
    }

    async fn take_lease(&self, fault: DrillFault) -> Result<ClusterLease> {
        // The local API server stays available during the fault.
        let client = k3s::api_client(&k3s::paths::kubeconfig(Role::Server), None).await?;
        acquire_server_lease(
            &self.host,
            &client,
            &format!("running the failover drill {fault}"),
            "",
        )
        .await
    }

    async fn release_lease(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.release().await;
        }
    }

    /// Probes the API through the VIP or the endpoint until the result is dropped.
    async fn ask_api(&self) -> Result<JoinSet<()>> {
        let base = self.member.api_url();
        let reader = ApiProbe::new(
            &k3s::paths::kubeconfig(self.member.role),
            base.clone(),
            ANSWER,
        )
        .await?;
        let writer = ApiProbe::new(&k3s::paths::kubelet_kubeconfig(), base, ANSWER).await?;
        let (node, say) = (
            k3s::node_name(&self.host.facts)?.to_string(),
            self.say.clone(),
        );
        let mut probes = JoinSet::new();
        probes.spawn(send_requests(
            ApiQuestion::Version,
            Pace::new(READ_INTERVAL),
            say.clone(),
            move || {
                let probe = reader.clone();
                async move { probe.answers("/version").await }
            },
        ));
        probes.spawn(send_requests(
            ApiQuestion::Write,
            Pace::new(WRITE_INTERVAL),
            say,
            move || {
                let (probe, node) = (writer.clone(), node.clone());
                async move { probe.writes(&node).await }
            },
        ));
        Ok(probes)
    }

    /// Undoes the fault: the guard does it, now.
    async fn undo_fault(&mut self) -> Result<()> {
        UndoTimer::named(&self.host.systemd, GUARD).end().await?;
        self.disturbed = false;
        Ok(())
    }

    /// Undoes and gives back all there is.
    async fn finish_drill(mut self) -> Result<()> {
        self.asking = None;
        let restored = if self.disturbed {
            self.undo_fault().await
        } else {
            Ok(())
        };
        self.release_lease().await;
        restored
    }
}

/// Sends requests at `pace` and reports the result of each one, until the future is dropped.
async fn send_requests<F>(kind: ApiQuestion, pace: Pace, report: Say, request: impl Fn() -> F)
where
    F: Future<Output = bool> + Send + 'static,
{
    let mut in_flight = JoinSet::new();
    loop {
        let (response, pace_of_request, report) = (request(), pace.clone(), report.clone());
        in_flight.spawn(async move {
            let (sent, sent_us) = (Instant::now(), monotonic_us());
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

/// Looks for the VIP on this host until it is dropped.
struct VipWatch {
    over: Arc<AtomicBool>,
}

impl VipWatch {
    /// On a thread of its own, so that nothing holds it up.
    fn start(vip: IpAddr, say: Say) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let ends = over.clone();
        std::thread::spawn(move || {
            let mut held = has_address(vip).unwrap_or(false);
            while !ends.load(Ordering::Relaxed) {
                std::thread::sleep(TICK);
                // a look that fails tells nothing
                if let Ok(holds) = has_address(vip)
                    && holds != held
                {
                    held = holds;
                    say(DrillReply::VipChanged {
                        us: monotonic_us(),
                        holds,
                    });
                }
            }
        });
        Self { over }
    }
}

impl Drop for VipWatch {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}
