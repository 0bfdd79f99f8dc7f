//! `smartup node`: a job from another host's smartup, as JSON lines on stdin and stdout.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::{AuthPass, HostOptions, JoinTicket, JoinToken, K3sSource, RegistriesConfig, Role};
use engine::{
    Context as _, Error, EventReporter, Host, HostLock, ProbeResult, Result, RunMode, StepPlan,
    StepRun, run_plans,
};
use fleet::protocol::{
    self, ClusterMember, FromNode, HostExamination, HostIdentity, HostPlacement, HostPort,
    HostState, KubeconfigAnswer, MemberIdentity, NodeJob, SetupSurvey, ToNode, Transport, VrrpWire,
    WireSecret,
};
use k3s::{EnvFile, ImageArchive, ImageSources, ImagesStep};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

use crate::apply_status::write_apply_status;
use crate::disruption::Disruption;
use crate::doctor::port_probe::{self, OpenPorts};
use crate::doctor::{self, ExaminedHost};
use crate::lock::lock_host;
use crate::membership::Membership;
use crate::node_removal::SLACK;
use crate::operator_image::{IMPORT_TIMEOUT, install_operator_image};
use crate::reset::undo_changes;
use crate::setup::{self, HostSetup, SetupParts, SetupRequest, VrrpChoice};
use crate::ticket::issue_tickets;
use crate::upgrade::{HostUpgrade, UpgradeRequest};
use crate::{
    certificate_renewal, drill, node_removal, operator_install, secrets_encryption, snapshot,
    status, support, token_rotation,
};

/// Does the job that another host's smartup sends on stdin, and answers how it ended. `keyboard`:
/// who sends it, and from which machine.
pub async fn run_remote_job(keyboard: Option<&str>) -> ExitCode {
    let (say, said) = spawn_writer();
    let (mut incoming, stop) = spawn_reader();
    let control = ControlLink { say };
    let done = match incoming.recv().await {
        Some(ToNode::Job(job)) => {
            let what = format!("smartup node: {}", job.name());
            let done = Box::pin(do_job(job, &mut incoming, &stop, &control)).await;
            engine::log_run(&what, keyboard, done.as_ref().err()).await;
            done
        }
        _ => Err(Error::invalid("no job came on stdin")
            .hint("this command is for `smartup apply` and the like, not for people")),
    };
    let code = match done {
        Ok(result) => {
            control.send(FromNode::Done { result });
            ExitCode::SUCCESS
        }
        Err(e) => {
            control.send(FromNode::Failed((&e).into()));
            ExitCode::from(e.kind.exit_code())
        }
    };
    drop(control);
    // everything said has been written by then, or nobody is there to read it
    let _ = tokio::task::spawn_blocking(move || said.join()).await;
    code
}

/// This side of the conversation with the control side.
#[derive(Clone)]
struct ControlLink {
    say: UnboundedSender<FromNode>,
}

impl ControlLink {
    fn send(&self, what: FromNode) {
        // it can only fail when nobody is there to hear it
        let _ = self.say.send(what);
    }

    fn reporter(&self) -> EventReporter {
        let control = self.clone();
        EventReporter::new(move |event| control.send(FromNode::Event { event }))
    }
}

/// Writes lines to stdout, on a thread of its own: a control side that does not read must not hold
/// up a step.
fn spawn_writer() -> (UnboundedSender<FromNode>, std::thread::JoinHandle<()>) {
    let (sender, mut receiver) = unbounded_channel::<FromNode>();
    let thread = std::thread::spawn(move || {
        let mut out = std::io::stdout().lock();
        while let Some(message) = receiver.blocking_recv() {
            let Ok(line) = serde_json::to_string(&message) else {
                continue;
            };
            if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
                return;
            }
        }
    });
    (sender, thread)
}

/// The control side says something at least every 10 s ([`ToNode::Here`]). One that has been silent
/// for this long has lost its power or its network, and would keep this host's lock for as long as
/// TCP believes in it.
const SILENCE: Duration = Duration::from_secs(60);

/// Reads lines from stdin. Its end, a stop, silence and nonsense all mean that nothing new shall
/// start.
fn spawn_reader() -> (UnboundedReceiver<ToNode>, CancellationToken) {
    let (lines, mut read) = unbounded_channel::<String>();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let Ok(line) = line else { return };
            if lines.send(line).is_err() {
                return;
            }
        }
    });
    let (sender, receiver) = unbounded_channel();
    let stop = CancellationToken::new();
    let token = stop.clone();
    tokio::spawn(async move {
        while let Ok(Some(line)) = tokio::time::timeout(SILENCE, read.recv()).await {
            match serde_json::from_str(&line) {
                Ok(ToNode::Here) => {}
                Ok(ToNode::Stop) | Err(_) => break,
                Ok(message) => {
                    if sender.send(message).is_err() {
                        return;
                    }
                }
            }
        }
        token.cancel();
    });
    (receiver, stop)
}

async fn do_job(
    job: NodeJob,
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    control: &ControlLink,
) -> Result<Value> {
    match job {
        NodeJob::Setup(job) => set_up(*job, incoming, stop, control).await,
        NodeJob::Upgrade(job) => run_upgrade(*job, incoming, stop, control).await,
        NodeJob::Describe => to_json(&describe_cluster().await?),
        NodeJob::Status => to_json(&status::describe_host(stop.clone()).await?),
        NodeJob::Support => to_json(&Box::pin(support::collect_support(stop.clone())).await?),
        NodeJob::Identify => to_json(&identify_host(stop.clone()).await?),
        NodeJob::Reset { packages } => {
            let host =
                Host::open(control.reporter(), stop.clone(), Duration::from_secs(300)).await?;
            to_json(
                &undo_changes(
                    &host,
                    packages,
                    &HostLock::acquire(Path::new(HostLock::PATH))?,
                )
                .await?,
            )
        }
        NodeJob::Kubeconfig => read_kubeconfig(),
        // as after a removal that was cut off
        NodeJob::Leave(_) if Membership::load()?.is_none() => to_json(&Vec::<String>::new()),
        NodeJob::Leave(how) => {
            let timeout = Duration::from_secs(how.timeout_s) + SLACK;
            let mut host = Host::open(control.reporter(), stop.clone(), timeout).await?;
            let (done, _undone) =
                node_removal::leave_cluster(&mut host, how.into(), how.packages).await?;
            to_json(&done)
        }
        NodeJob::ForecastRemoval { nodes, joining } => {
            to_json(&node_removal::forecast_removals(&nodes, joining).await?)
        }
        NodeJob::Remove { called, how, part } => {
            let timeout = Duration::from_secs(how.timeout_s) + SLACK;
            let host = Host::open(control.reporter(), stop.clone(), timeout).await?;
            to_json(&node_removal::remove_node(&host, &called, how.into(), part).await?)
        }
        NodeJob::Snapshot(job) => {
            snapshot::run_job(job, async |timeout| {
                Host::open(control.reporter(), stop.clone(), timeout).await
            })
            .await
        }
        NodeJob::Token(job) => {
            token_rotation::run_job(job, async |timeout| {
                Host::open(control.reporter(), stop.clone(), timeout).await
            })
            .await
        }
        NodeJob::Certificates(job) => {
            certificate_renewal::run_job(job, async |timeout| {
                Host::open(control.reporter(), stop.clone(), timeout).await
            })
            .await
        }
        NodeJob::SecretsEncryption(job) => {
            secrets_encryption::run_job(job, async |timeout| {
                Host::open(control.reporter(), stop.clone(), timeout).await
            })
            .await
        }
        NodeJob::SetAttributes { nodes, plan } => {
            let client = k3s::api_client(k3s::paths::kubeconfig(Role::Server), None).await?;
            let mut all = BTreeMap::new();
            for (name, wanted) in nodes {
                let changes = k3s::set_attributes(&client, &name, &wanted, plan).await?;
                if !changes.is_empty() {
                    all.insert(name, changes);
                }
            }
            to_json(&all)
        }
        NodeJob::NoteApply(status) => to_json(&write_apply_status(&status).await?),
        NodeJob::Image { runtime } => {
            let host = Host::open(control.reporter(), stop.clone(), IMPORT_TIMEOUT).await?;
            to_json(&install_operator_image(&host, runtime).await?)
        }
        NodeJob::EnableUpdates(job) => {
            let host = Host::open(
                control.reporter(),
                stop.clone(),
                Duration::from_secs(job.timeout_s),
            )
            .await?;
            to_json(
                &operator_install::enable_updates(
                    &host,
                    job.manifest.as_deref(),
                    job.update_manager.as_deref(),
                    &operator_install::PlansRequest::from_wire(job.plans.as_deref())?,
                    job.goes_on,
                )
                .await?,
            )
        }
        NodeJob::Disable { manifest, now } => {
            let mut host =
                Host::open(control.reporter(), stop.clone(), operator_install::TIMEOUT).await?;
            to_json(&operator_install::disable_updates(&mut host, manifest.as_deref(), now).await?)
        }
        NodeJob::Disabled { k3s } => {
            let host =
                Host::open(control.reporter(), stop.clone(), operator_install::TIMEOUT).await?;
            to_json(&operator_install::release_host(&host, k3s).await?)
        }
        NodeJob::Doctor(job) => run_doctor(*job, incoming, stop, control).await,
        NodeJob::Drill(job) => {
            let says = control.clone();
            drill::take_part(job, incoming, stop, control.reporter(), move |said| {
                says.send(FromNode::Drill(said));
            })
            .await
        }
    }
}

async fn identify_host(stop: CancellationToken) -> Result<HostIdentity> {
    let host = Host::open(EventReporter::default(), stop, Duration::from_secs(30)).await?;
    let addresses = host.facts.links.iter().flat_map(|link| &link.addrs);
    Ok(HostIdentity {
        addresses: addresses.map(ipnet::IpNet::addr).collect(),
        member: Membership::load()?.map(|member| MemberIdentity {
            role: member.role,
            vip: member.vip.addr(),
        }),
        runs_k3s: k3s_runs(&host).await?,
        name: host.facts.hostname,
    })
}

/// The checks of this host; then what others ask, with this host's doors open, until nobody asks
/// any more.
async fn run_doctor(
    job: protocol::DoctorJob,
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    control: &ControlLink,
) -> Result<Value> {
    let (only, password) = (job.only.clone(), job.password.clone());
    let examined = Arc::new(ExaminedHost::this_host(Some(job), stop.clone()).await?);
    // before the doors are open: their ports should be free
    let findings = doctor::examine_host(&examined, &only).await;
    let password = password.unwrap_or_default();
    let doors = match &examined.place {
        Some((_, address)) if !password.is_empty() && !k3s_runs(&examined.host).await? => {
            let wanted =
                port_probe::required_ports(examined.role().unwrap_or(Role::Agent), examined.port());
            Some(OpenPorts::open(*address, &wanted, &password).await)
        }
        _ => None,
    };
    let open = doors.as_ref().map(|d| d.open.clone()).unwrap_or_default();
    control.send(FromNode::Examined(Box::new(
        describe_examined(&examined, to_json(&findings)?, open).await?,
    )));
    while let Some(order) = next_order(incoming, control).await {
        match order {
            ToNode::Clock => control.send(FromNode::Clock {
                unix_ms: jiff::Timestamp::now().as_millisecond(),
            }),
            ToNode::Knock { at } => control.send(FromNode::Knocked {
                answers: port_probe::probe_ports(&at, &password).await,
            }),
            _ => break,
        }
    }
    drop(doors);
    Ok(Value::Null)
}

/// True if a k3s runs here, or is about to: then its ports are left to it.
async fn k3s_runs(host: &Host) -> Result<bool> {
    for unit in ["k3s-server.service", "k3s-agent.service", "k3s.service"] {
        if host.systemd.is_running(unit).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Describes what this host is to the others.
async fn describe_examined(
    examined: &ExaminedHost,
    findings: Value,
    doors: Vec<HostPort>,
) -> Result<HostExamination> {
    let facts = engine::HostFacts::gather().await?;
    let saved = examined.membership.as_ref();
    let vip = examined.vip();
    let ipv6 = examined.own_address().is_ipv6();
    let pod_network = facts
        .links
        .iter()
        .find(|l| l.name.as_str() == if ipv6 { "flannel-v6.1" } else { "flannel.1" });
    Ok(HostExamination {
        findings,
        member: match vip {
            Some(vip) => member_of(&examined.host, saved, vip, false)?,
            None => None,
        },
        cluster: saved.map(|m| (m.vip.addr(), m.port)),
        holds_vip: vip.is_some_and(|vip| facts.has_address(vip.addr())),
        address: examined.place.as_ref().map(|(_, address)| *address),
        pod_network: pod_network
            .and_then(|l| l.addrs.first())
            .map(ipnet::IpNet::addr),
        runs: k3s_runs(&examined.host).await?,
        shut: blocked_ports(examined, &doors).await?,
        doors,
    })
}

/// Those of the open doors that this host's own firewall does not let in now.
async fn blocked_ports(examined: &ExaminedHost, doors: &[HostPort]) -> Result<Vec<HostPort>> {
    if doors.is_empty() || !examined.firewall() {
        return Ok(Vec::new());
    }
    let missing: Vec<firewall::RuleState> =
        firewall::firewall_state(&examined.host, &examined.rules()?)
            .await?
            .into_iter()
            .filter(|r| r.runtime == Some(false))
            .collect();
    Ok(doors
        .iter()
        .filter(|d| missing.iter().any(|r| rule_covers_port(&r.rule, **d)))
        .copied()
        .collect())
}

/// True if a rule of the firewall is about this port.
fn rule_covers_port(rule: &firewall::FirewallRule, door: HostPort) -> bool {
    match rule {
        firewall::FirewallRule::Port { ports, protocol } => {
            let transport = if *protocol == firewall::PortProtocol::Tcp {
                Transport::Tcp
            } else {
                Transport::Udp
            };
            transport == door.transport && ports.covers(firewall::PortRange::single(door.port))
        }
        _ => false,
    }
}

/// The administrator's kubeconfig as k3s wrote it, and where the API is to be reached.
fn read_kubeconfig() -> Result<Value> {
    let path = k3s::paths::KUBECONFIG;
    let text = std::fs::read_to_string(path).context(format!("cannot read {path}"))?;
    let membership =
        Membership::load()?.ok_or_else(|| Error::failed("smartup has not set up this host"))?;
    to_json(&KubeconfigAnswer {
        text: WireSecret(text),
        vip: membership.vip,
        port: membership.port,
    })
}

fn to_json(value: &impl serde::Serialize) -> Result<Value> {
    serde_json::to_value(value).context("cannot write JSON")
}

/// The next thing that the control side says, but for questions, which are answered.
async fn next_order(
    incoming: &mut UnboundedReceiver<ToNode>,
    control: &ControlLink,
) -> Option<ToNode> {
    loop {
        match incoming.recv().await? {
            ToNode::Tickets => {
                let membership = Membership::load().and_then(|m| {
                    m.ok_or_else(|| Error::failed("smartup has not set up this host"))
                });
                let tickets = match membership {
                    Ok(membership) => issue_tickets(&membership).await,
                    Err(e) => Err(e),
                };
                control.send(match tickets {
                    Ok(tickets) => FromNode::Joined(tickets),
                    Err(e) => FromNode::NoTickets((&e).into()),
                });
            }
            other => return Some(other),
        }
    }
}

/// The control side ended the conversation, as it does when there is nothing to do for this host.
fn control_gone() -> Error {
    Error::failed("the connection to the smartup that started this run was lost")
        .hint("run the same command again to go on")
}

async fn set_up(
    job: protocol::SetupJob,
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    control: &ControlLink,
) -> Result<Value> {
    let timeout = Duration::from_secs(job.timeout_s);
    let mut host = Host::open(control.reporter(), stop.clone(), timeout).await?;
    let _lock = lock_host(&host, job.plan)?;
    if let K3sSource::Sent { sha256, size, .. } = &job.options.k3s
        && !engine::has_content(Path::new(k3s::paths::BINARY), sha256, *size)?
    {
        control.send(FromNode::Wants {
            sha256: sha256.clone(),
        });
    }
    control.send(FromNode::State(host_state(&host, &job.options)?));

    let begin = match next_order(incoming, control).await {
        Some(ToNode::Begin(begin)) => Some(begin),
        Some(ToNode::Measure { servers }) => {
            control.send(FromNode::Measured(
                k3s::measure_etcd_timing(&servers).await?,
            ));
            match next_order(incoming, control).await {
                Some(ToNode::Begin(begin)) => Some(begin),
                _ => None,
            }
        }
        _ => None,
    };
    let Some(begin) = begin else {
        return Err(control_gone());
    };
    let ignore = job.ignore.clone();
    let plan_only = job.plan;
    let mut setup = HostSetup::resolve(&host, setup_request(job, &begin)?).await?;
    let role = setup.membership.role;
    let (checks, nodes) = tokio::join!(setup.preflight(&host), cluster_nodes(role));
    setup::enforce_preflight(&host, &checks?, &ignore)?;
    setup.leave_out_flags(&host, plan_only).await?;
    let mut parts = setup.plan_parts(&host).await?;
    let mut survey = StepRun::new(&host, RunMode::DryRun, parts.total());
    for part in parts.all() {
        survey.run_part(part).await?;
    }
    let found = survey.summary();
    let wants_ticket = setup.awaits_ticket;
    control.send(FromNode::Surveyed(SetupSurvey {
        changed: found.changed,
        unchanged: found.unchanged,
        wants_ticket,
        drains: false,
        nodes,
    }));
    if plan_only {
        return Ok(Value::Null);
    }

    let Some(ToNode::Go) = next_order(incoming, control).await else {
        return Err(control_gone());
    };
    receive_images(&mut host, &setup.k3s.images.archives, control).await?;
    host.deadline = Instant::now() + timeout;
    let mut run = StepRun::new(&host, RunMode::Apply, parts.total());
    run.run_part(&parts.prepare).await?;
    let prepared = run.summary();
    if setup.awaits_ticket {
        host.report_waiting("ticket", "a server to join");
        let Some(ToNode::Ticket { ticket }) = next_order(incoming, control).await else {
            return Err(control_gone());
        };
        setup.accept_ticket(JoinTicket::parse(&ticket.0)?)?;
        setup::enforce_preflight(&host, &setup.cluster_preflight(&host).await?, &ignore)?;
        // as before, but with the token
        parts = setup.plan_parts(&host).await?;
        host.deadline = Instant::now() + timeout;
    }
    let mut run = StepRun::resume_after(prepared, &host, RunMode::Apply, parts.total());
    let disruption = Disruption::begin_start(&host, &setup.membership, &parts.start).await?;
    let done = async {
        run.run_part(&parts.start).await?;
        run.run_part(&parts.vote).await?;
        if setup.membership.role == Role::Server {
            control.send(FromNode::Voted);
        }
        finish_setup(&mut run, &parts, &setup, control).await
    }
    .await;
    disruption.end(&host, done).await?;
    let summary = run.summary();
    to_json(&serde_json::json!({ "changed": summary.changed, "unchanged": summary.unchanged }))
}

async fn run_upgrade(
    job: protocol::UpgradeJob,
    incoming: &mut UnboundedReceiver<ToNode>,
    stop: &CancellationToken,
    control: &ControlLink,
) -> Result<Value> {
    let timeout = Duration::from_secs(job.timeout_s);
    let mut host = Host::open(control.reporter(), stop.clone(), timeout).await?;
    let _lock = lock_host(&host, job.plan)?;
    let request = UpgradeRequest {
        source: job.k3s.clone(),
        version: job.version.parse()?,
        ordered: true,
        drain: job.drain,
        within_update: false,
    };
    let upgrade = HostUpgrade::of_this_host(&host, request).await?;
    let membership = &upgrade.membership;
    if membership.role != job.role {
        return Err(Error::refused(format!(
            "the file calls this host {}, and it is {}",
            job.role, membership.role
        ))
        .hint("correct the file"));
    }
    control.send(FromNode::State(HostState {
        name: host.facts.hostname.clone(),
        member: member_of(&host, Some(membership), membership.vip, false)?,
        address: Some(membership.node_ip),
        holds_vip: host.facts.has_address(membership.vip.addr()),
    }));
    let Some(ToNode::Begin(_)) = next_order(incoming, control).await else {
        return Err(control_gone());
    };
    let (found, nodes) = tokio::join!(
        upgrade.survey_changes(&host),
        cluster_nodes(membership.role)
    );
    let found = found?;
    control.send(FromNode::Surveyed(SetupSurvey {
        changed: found.changed,
        unchanged: found.unchanged,
        wants_ticket: false,
        drains: upgrade.drains,
        nodes,
    }));
    if job.plan {
        return Ok(Value::Null);
    }
    let Some(ToNode::Go) = next_order(incoming, control).await else {
        return Err(control_gone());
    };
    if upgrade.replaces_binary(&host).await? {
        if let K3sSource::Sent { path, sha256, .. } = &job.k3s {
            receive_file(&mut host, "the new k3s", path, sha256, control).await?;
        }
        // the new k3s may need other images from its first moment on
        let archives = image_archives(job.images);
        receive_images(&mut host, &archives, control).await?;
        let mut images = StepPlan::default();
        images.push(ImagesStep {
            archives,
            unit: k3s::paths::unit(job.role),
        });
        run_plans(&host, &[&images]).await?;
    }
    let done = upgrade.carry_out(&mut host, timeout).await?;
    to_json(&serde_json::json!({ "changed": done.changed, "unchanged": done.unchanged }))
}

/// Has the control side send a file, unless it is here. However long that takes: that the control
/// side is gone is noticed.
async fn receive_file(
    host: &mut Host,
    what: &str,
    path: &Path,
    sha256: &str,
    control: &ControlLink,
) -> Result<()> {
    const LONG: Duration = Duration::from_secs(24 * 60 * 60);
    if path.exists() {
        return Ok(());
    }
    control.send(FromNode::Wants {
        sha256: sha256.to_owned(),
    });
    host.deadline = Instant::now() + LONG;
    host.wait_for("files", what, async || {
        Ok(if path.exists() {
            ProbeResult::Done(())
        } else {
            ProbeResult::still_missing(format!("{what} is being sent"))
        })
    })
    .await
}

async fn receive_images(
    host: &mut Host,
    archives: &[ImageArchive],
    control: &ControlLink,
) -> Result<()> {
    for archive in archives.iter().filter(|archive| !archive.path().exists()) {
        receive_file(
            host,
            "an archive of images",
            &archive.sent,
            &archive.sha256,
            control,
        )
        .await?;
    }
    Ok(())
}

/// From the vote on: a server's API, which others can join then, and the node.
async fn finish_setup(
    run: &mut StepRun<'_>,
    parts: &SetupParts,
    setup: &HostSetup,
    control: &ControlLink,
) -> Result<()> {
    run.run_part(&parts.api).await?;
    if setup.membership.runs_api() {
        control.send(FromNode::Joined(issue_tickets(&setup.membership).await?));
    }
    run.run_part(&parts.node).await
}

/// The cluster that k3s's own installer has made of this host and others.
async fn describe_cluster() -> Result<protocol::ClusterDescription> {
    let install = k3s::UpstreamInstall::find()?.filter(|install| install.role == Role::Server);
    let install = install.ok_or_else(|| {
        Error::refused(
            "k3s's own installer has set up no server here, or smartup has taken it over",
        )
        .hint("name a host with the unit k3s.service")
    })?;
    let nodes = cluster_nodes(Role::Server).await;
    if nodes.is_empty() {
        return Err(Error::failed("the API on this host does not answer")
            .hint("journalctl -u k3s says why"));
    }
    Ok(protocol::ClusterDescription {
        port: install.port,
        nodes,
    })
}

/// The cluster's nodes, on a server whose API answers in time; none elsewhere.
async fn cluster_nodes(role: Role) -> Vec<protocol::ClusterNode> {
    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    if role != Role::Server || !kubeconfig.exists() {
        return Vec::new();
    }
    let ask = async { k3s::list_nodes(&k3s::api_client(kubeconfig, None).await?).await };
    let nodes = tokio::time::timeout(Duration::from_secs(3), ask).await;
    let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
    nodes
        .into_iter()
        .map(|n| protocol::ClusterNode {
            name: n.name,
            role: n.role,
            address: n.address,
            has_attributes: n.has_file_attributes,
        })
        .collect()
}

/// State of this host before anything is done.
fn host_state(host: &Host, options: &HostOptions) -> Result<HostState> {
    let member = member_of(
        host,
        Membership::load()?.as_ref(),
        options.vip,
        options.adopts,
    )?;
    let address = host
        .facts
        .place_vip(options.vip, options.interface.as_ref(), options.node_ip)
        .ok()
        .map(|(_, own)| own.addr());
    Ok(HostState {
        name: host.facts.hostname.clone(),
        member,
        address,
        holds_vip: host.facts.has_address(options.vip.addr()),
    })
}

/// Membership of this host, as smartup wrote it down or as it was set up by hand.
fn member_of(
    host: &Host,
    saved: Option<&Membership>,
    vip: cluster::Vip,
    adopts: bool,
) -> Result<Option<ClusterMember>> {
    let installed = if adopts {
        k3s::UpstreamInstall::find()?.map(|install| install.role)
    } else {
        None
    };
    let role = saved.map(|m| m.role).or_else(by_hand).or(installed);
    let Some(role) = role else {
        return Ok(None);
    };
    Ok(Some(ClusterMember {
        role,
        first: saved.map_or_else(|| started_here(role), |m| m.first),
        ca: ca_hash(role)?,
        vrrp: match role {
            Role::Server => setup::existing_vrrp_settings(host, saved, vip)?
                .as_ref()
                .map(VrrpWire::from_settings),
            Role::Agent => None,
        },
        etcd: if role == Role::Server {
            EnvFile::of_unit(role).flags().etcd_timing()
        } else {
            None
        },
        encrypts_secrets: role == Role::Server && secrets_encryption::is_complete(),
    }))
}

/// The role of a host that was set up by hand, as in the reference: its unit's environment is
/// there, and k3s has run.
fn by_hand() -> Option<Role> {
    [Role::Server, Role::Agent]
        .into_iter()
        .find(|role| k3s::paths::env(*role).exists() && setup::has_joined(*role))
}

/// True if a server that was set up by hand is the one that started the cluster: it joins nobody.
fn started_here(role: Role) -> bool {
    role == Role::Server
        && EnvFile::of_unit(role)
            .get("K3S_URL")
            .is_none_or(|url| url.is_empty())
}

/// Hash of the cluster's CA, which tells clusters apart.
fn ca_hash(role: Role) -> Result<Option<String>> {
    // the agent's copy may end with another line break
    Ok(engine::read_optional(k3s::paths::ca(role))?
        .map(|file| engine::encode_hex(&Sha256::digest(file.content.trim_ascii()))))
}

fn image_archives(images: Vec<protocol::ImageArchiveWire>) -> Vec<ImageArchive> {
    images
        .into_iter()
        .map(|image| ImageArchive {
            sent: image.path,
            sha256: image.sha256,
            suffix: image.suffix,
        })
        .collect()
}

fn setup_request(job: protocol::SetupJob, begin: &HostPlacement) -> Result<SetupRequest> {
    let auth = job
        .auth_pass
        .as_ref()
        .map(|p| AuthPass::parse(&p.0))
        .transpose()?;
    let vrrp = match &begin.vrrp {
        Some(cluster) => {
            let mut vrrp = cluster.to_settings()?;
            // with the new servers, which those that are there know by then
            if !vrrp.unicast.is_empty() && !job.unicast.is_empty() {
                vrrp.unicast = job.unicast;
            }
            VrrpChoice::Cluster(vrrp)
        }
        None => VrrpChoice::Own {
            auth,
            unicast: job.unicast,
        },
    };
    Ok(SetupRequest {
        first: begin.first,
        token: match &begin.token {
            Some(token) => Some(JoinToken::parse(&token.0)?),
            None => None,
        },
        vrrp,
        etcd: begin.etcd.filter(|_| job.options.role == Role::Server),
        snapshot_schedule: job.snapshot_schedule,
        cluster_k3s: None,
        agent_token: None,
        images: ImageSources {
            archives: image_archives(job.images),
            registries: job
                .registries
                .map(|text| RegistriesConfig::parse(&text.0))
                .transpose()
                .map_err(|e| Error::invalid(e.to_string()))?,
        },
        declarative: true,
        options: job.options,
    })
}
