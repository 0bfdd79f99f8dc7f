//! Installs a kernel on every node, with drains and reboots, while clients use the API and an
//! application through the VIP, and pods use DNS and a Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::{Request, longest, taken};
use integration::watch::Watch;
use integration::writes::{WRITE_INTERVAL, Writes};
use integration::{Host, Lab, requests, until};
use serde_json::Value;

use crate::common::pod_clients::PodClients;
use crate::common::timeline::{GOOD_UPDATE, ensure_same_order, phase_of};
use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, is_ready, name, release, text, version,
};
use crate::common::{self, Site, VIP, WAIT_TIMEOUT};
use crate::{Nodes, sites};

/// The timeout for updating all four nodes on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_mins(12);
/// The longest permitted outage of the API address: twice the 3 s that VRRP needs with its default
/// advertisement interval.
const MAX_API_OUTAGE: Duration = Duration::from_secs(6);
/// The longest permitted time in which the Kubernetes API rejects writes during the rolling update.
/// With the slowest timing that smartup sets, an etcd election takes up to 10 s, and a split vote
/// requires a second election.
const MAX_WRITE_OUTAGE: Duration = Duration::from_secs(20);
/// The application's `NodePort` in `fixtures/web.yaml`.
const NODE_PORT: u16 = 30080;
/// The maximum percentage of application requests that may fail during the rolling update. A
/// request can fail when the VIP moves while its connection is open. Losing one of the three pods
/// without a drain would fail a third of the requests until the pod is replaced.
const MAX_FAILED_PERCENT: usize = 1;

/// The test's record of one node's OS update: the node name, whether the node held the VIP, and the
/// observed phases.
#[derive(Debug)]
struct NodeRun {
    node: String,
    /// Whether the node held the VIP at the start of its update. `None` if the test did not observe
    /// the start.
    held_vip: Option<bool>,
    phases: Vec<String>,
}

/// The observed updates of a rollout, and the invariants that the rollout violated.
#[derive(Default)]
struct Observer {
    runs: Vec<NodeRun>,
    violations: Vec<String>,
}

impl Observer {
    fn require(&mut self, holds: bool, message: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(message());
        }
    }

    /// Records the phase of a `NodeUpdate`, and returns whether the phase is new.
    fn record_phase(&mut self, update: &Value, holds_vip: bool) -> bool {
        let (node, phase) = (name(update), phase_of(update).unwrap_or_default());
        if self.runs.last().is_none_or(|run| run.node != node) {
            let held_vip = ["Checking", "Downloading"]
                .contains(&phase)
                .then(|| holds_vip || update["status"]["hasVip"] == true);
            self.runs.push(NodeRun {
                node: node.to_owned(),
                held_vip,
                phases: Vec::new(),
            });
        }
        let Some(NodeRun { phases, .. }) = self.runs.last_mut() else {
            return false;
        };
        let is_new = phases.last().is_none_or(|last| last != phase);
        if is_new {
            phases.push(phase.to_owned());
        }
        is_new
    }

    /// Checks the invariants of the rolling update once, records any violations, and returns
    /// whether all nodes are updated.
    fn observe(&mut self, admin: &Admin<'_>, watch: &Watch) -> Result<bool> {
        // kubectl lists the kinds in this order. The next node takes longer than one listing to
        // acquire its Lease and to be cordoned, so the listing cannot mix two updates.
        let objects = admin.items("-A nodeupdates,leases,nodes,poddisruptionbudgets")?;
        let of_kind = |kind: &'static str| objects.iter().filter(move |o| o["kind"] == kind);

        let mut disrupted = BTreeMap::<&str, Vec<&str>>::new();
        for node in of_kind("Node") {
            if node["spec"]["unschedulable"] == true || !is_ready(node) {
                disrupted
                    .entry(name(node))
                    .or_default()
                    .push("cordoned or not Ready");
            }
        }
        for update in of_kind("NodeUpdate") {
            let (node, phase) = (name(update), text(&update["spec"]["transaction"]["phase"]));
            self.require(update["spec"]["retry"].is_null(), || {
                format!("deferred: {update:#}")
            });
            if phase.is_empty() {
                continue;
            }
            disrupted.entry(node).or_default().push(phase);
            let holders = watch.holders();
            let holds_vip = holders.iter().any(|holder| holder == node);
            let entered = self.record_phase(update, holds_vip);
            if ["Draining", "Installing", "Rebooting"].contains(&phase) {
                self.require(!holds_vip, || format!("{node} holds the VIP in {phase}"));
            }
            if entered && phase == "Installing" {
                let pods = admin.kubectl(&format!(
                    "get pods -n default --field-selector spec.nodeName={node},status.phase=Running -o name"
                ))?;
                self.require(pods.trim().is_empty(), || {
                    format!("{node} still runs {pods}")
                });
            }
        }
        let slots = of_kind("Lease")
            .filter(|lease| name(lease).starts_with("smartup-update-"))
            .count();
        self.require(disrupted.len() <= 1 && slots <= 1, || {
            format!("several nodes at a time: {disrupted:?}, {slots} update slots")
        });
        let budget = of_kind("PodDisruptionBudget").find(|budget| name(budget) == "web");
        let status = &budget.context("the application has no PDB")?["status"];
        self.require(status["currentHealthy"].as_u64() >= Some(2), || {
            format!("the PDB is violated: {status}")
        });

        let finished = of_kind("NodeUpdate").filter(|update| {
            update["spec"]["transaction"].is_null() && !update["status"]["lastUpdate"].is_null()
        });
        Ok(finished.count() == 4)
    }

    fn check_each_node_ran_once(&self) -> Result<()> {
        let nodes: BTreeSet<_> = self.runs.iter().map(|run| &run.node).collect();
        ensure!(
            self.runs.len() == 4 && nodes.len() == 4,
            "each node must have one update: {:?}",
            self.runs
        );
        Ok(())
    }

    /// Checks that the server with the VIP was updated last among the servers. On a starved
    /// machine, an unplanned VIP move can change which server that is. A move to a server that is
    /// already updated replaces the planned move. An idle update agent reports a move after up to a
    /// minute, so the server that has just received the VIP can start before the others.
    fn check_order(&self, agent: &Host, vip_moves: usize) -> Result<()> {
        let servers: Vec<_> = self
            .runs
            .iter()
            .filter(|run| run.node != agent.name())
            .collect();
        let [first @ .., last] = &servers[..] else {
            bail!("no server was updated")
        };
        let started_without_vip = first.iter().all(|run| run.held_vip == Some(false));
        let planned_moves = servers.iter().filter(|run| run.held_vip == Some(true));
        let has_unplanned_move = vip_moves > planned_moves.count();
        ensure!(
            (first.iter().all(|run| run.held_vip != Some(true)) || has_unplanned_move)
                && (last.held_vip != Some(false) || vip_moves > 1 || started_without_vip),
            "the server with the VIP was not last, and the VIP moved {vip_moves} times: {:?}",
            self.runs
        );
        Ok(())
    }
}

/// Returns the application's address on the VIP.
fn application_address(lab: &Lab) -> Result<SocketAddr> {
    let api = Site::current().api_address(lab)?;
    Ok(SocketAddr::new(api.ip(), NODE_PORT))
}

/// Waits until the application responds to ten consecutive requests.
pub fn wait_for_application(lab: &Lab) -> Result<()> {
    let urls = format!("http://{}/?[1-10]", application_address(lab)?);
    until("the application responds", WAIT_TIMEOUT, || {
        let curl = ["curl", "-fsS", "--fail-early", "--max-time", "2", &urls];
        lab.probe().exec(curl)?.checked().map(|_| Some(()))
    })
}

/// Publishes a kernel package for all nodes, and checks the rolling update and its effect on
/// clients.
pub fn run(lab: &Lab, admin: &Admin<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let hosts = nodes.all();
    let boot_ids = hosts
        .iter()
        .map(|host| host.boot_id())
        .collect::<Result<Vec<_>>>()?;
    // Updates are suspended until all nodes have found the kernel. Otherwise, the first node to
    // find the kernel would start, even if that node holds the VIP.
    admin.updates(&["suspend"])?;
    for host in hosts {
        let script = format!("{REQUEST_REBOOT}; echo >> /var/lib/dpkg/{KERNEL}");
        release(host, KERNEL, 2, &script)?;
    }
    admin.updates(&["check"])?;
    for host in hosts {
        admin.wait_for_available(host, &[&format!("{KERNEL}=2")])?;
    }
    wait_for_application(lab)?;
    let clients = PodClients::start(admin, &hosts)?;
    let writes = common::writes(lab, hosts[0])?;
    let vip: IpAddr = VIP.parse()?;
    let watch = Watch::start(&nodes.servers.map(Clone::clone), vip);
    wait_for_writes(&writes, Duration::ZERO)?;

    let (start, mut observer) = (now(), Observer::default());
    let application = application_address(lab)?;
    let ((), requests) = requests::during(lab.probe(), application, || {
        admin.updates(&["resume"])?;
        until("all nodes are updated", ROLLOUT_TIMEOUT, || {
            let finished = observer.observe(admin, &watch)?;
            Ok((finished || !observer.violations.is_empty()).then_some(()))
        })
        .with_context(|| format!("{:#?}", observer.runs))
    })?;
    ensure!(
        observer.violations.is_empty(),
        "{:?}\n{:#?}",
        observer.runs,
        observer.violations
    );
    wait_for_writes(&writes, now())?;
    observer.check_each_node_ran_once()?;
    for run in &observer.runs {
        ensure_same_order(GOOD_UPDATE, &run.phases)?;
    }
    observer.check_order(nodes.agent, taken(&watch.changes(), start, now()))?;
    check_downtime(&writes, &requests, start)?;
    writes.verify_persisted(hosts[0])?;

    let pod_requests = clients.finish()?;
    eprintln!("        {pod_requests}");
    pod_requests.ensure_service_available()?;

    for (host, boot_id) in hosts.iter().zip(boot_ids) {
        let (state, installs) = (
            version(host, KERNEL)?,
            host.read(&format!("/var/lib/dpkg/{KERNEL}"))?,
        );
        ensure!(
            state == "2 installed" && installs.lines().count() == 1,
            "{}: the kernel is '{state}', after {} installations",
            host.name(),
            installs.lines().count()
        );
        ensure!(host.boot_id()? != boot_id, "{} did not reboot", host.name());
    }
    admin.wait_until_idle()?;
    check_history(admin)?;
    nodes.wait_until_healthy()?;
    sites::check_nodes(nodes)?;
    admin.control.ensure_converged()
}

fn wait_for_writes(writes: &Writes, since: Duration) -> Result<()> {
    until("writes succeed", WAIT_TIMEOUT, || {
        Ok(writes
            .succeeded_for(Duration::from_secs(1), since)
            .then_some(()))
    })
}

fn check_downtime(writes: &Writes, requests: &[Request], start: Duration) -> Result<()> {
    let [api_outage, write_outage] = [writes.read_requests(), writes.write_requests()]
        .map(|gets| longest(&gets, WRITE_INTERVAL, start, now()));
    let failed = requests.iter().filter(|request| !request.succeeded).count();
    let summary = format!(
        "{failed} of {} application requests failed; the API was unreachable for at most \
         {api_outage:.1?} and rejected writes for at most {write_outage:.1?} ({:?}); the \
         longest gap between acknowledged writes was {:.1?}",
        requests.len(),
        writes.failure_reasons(start),
        writes.longest_pause(start, now())
    );
    ensure!(
        !requests.is_empty()
            && failed * 100 <= requests.len() * MAX_FAILED_PERCENT
            && api_outage < MAX_API_OUTAGE
            && write_outage < MAX_WRITE_OUTAGE,
        "{summary}"
    );
    eprintln!("        {summary}");
    Ok(())
}

fn check_history(admin: &Admin<'_>) -> Result<()> {
    let runs: Vec<Value> = serde_json::from_str(&admin.updates(&["history", "-o", "json"])?)?;
    let rebooted: BTreeSet<_> = runs
        .iter()
        .filter(|run| run["failure"].is_null() && run["rebooted"] == true && run["packages"] == 1)
        .map(|run| text(&run["node"]))
        .collect();
    ensure!(runs.len() == 4 && rebooted.len() == 4, "{runs:#?}");
    Ok(())
}
