//! Upgrades every Debian package on one server, including libc, systemd, keepalived and firewalld,
//! while clients use the API and an application. The server runs `nftables.service`, which flushes
//! all rules when its package is upgraded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::mirror::Mirror;
use integration::outage::Change;
use integration::requests::{self, Requests};
use integration::watch::Watch;
use integration::writes::WRITE_INTERVAL;
use integration::{Host, Lab, LabSpec, debian_packages, invariant, until};
use serde_json::Value;

use crate::common::pod_clients::PodClients;
use crate::common::updating::{Admin, name, text};
use crate::common::{
    CLUSTER, Control, ONLY_COREDNS, VIP, WAIT_TIMEOUT, etcd_timing, wait_for_healthy_cluster,
    writes, yaml,
};

const APPLICATION: &str = concat!(
    include_str!("../../fixtures/web.yaml"),
    "---\n",
    include_str!("../../fixtures/host-port.yaml"),
);
/// The `NodePort` of the test application's Service in `fixtures/web.yaml`.
const NODE_PORT: u16 = 30080;
/// The `hostPort` of the test `DaemonSet` in `fixtures/host-port.yaml`.
const HOST_PORT: u16 = 8088;
/// The interval between two HTTP requests that the test client sends to the same application
/// address.
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// The time after an uncordon within which a node must serve requests again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the update on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);
/// The server whose packages are upgraded.
const UPDATED: &str = "h2";

#[test]
fn every_package_is_upgraded_without_a_failed_request() -> Result<()> {
    let packages = debian_packages()?;
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };
    let control = Control::on(&lab, "h5", &yaml(ONLY_COREDNS, &CLUSTER))?;
    control.apply_ok(&[])?;

    let updated = lab.host(UPDATED)?;
    updated.run(["systemctl", "enable", "--quiet", "nftables"])?;
    updated.reboot()?;
    updated.run(["systemctl", "is-active", "--quiet", "nftables"])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    let admin = Admin::enable_with_workload(control, APPLICATION)?;
    let mirror = Mirror::serve(lab.probe(), &packages)?;
    admin.updates(&["suspend"])?;
    // `smartup doctor` fails for a host without a repository. The mirror has the installed versions.
    for host in [h1, h2, h3, h4] {
        mirror.use_on(host)?;
    }

    publish_upgrades(&admin, updated)?;
    roll_out(&lab, &admin, [h1, h2, h3, h4]).with_context(|| admin.state())?;
    check_host(&admin, updated)?;
    admin.wait_until_idle()?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    admin.control.run("doctor", &[])?.checked()?;
    lab.down()
}

/// Makes every package of `host` outdated, and waits until the host lists the upgrades.
fn publish_upgrades(admin: &Admin<'_>, host: &Host) -> Result<()> {
    host.sh(include_str!("../../fixtures/age-packages.sh"))?;
    admin.updates(&["check"])?;

    let count = old_packages(host)?.len();
    ensure!(count > 100, "the host has {count} old packages");
    until(
        &format!("the host lists {count} upgrades"),
        WAIT_TIMEOUT,
        || {
            let update = admin.update_of(host)?;
            let listing = &update["status"]["packages"];
            let listed = listing["available"].as_array().map_or(0, Vec::len);
            ensure!(listed >= count, "{listed} upgrades: {}", listing["error"]);
            Ok(Some(()))
        },
    )
}

/// Returns the packages that still have the version from `fixtures/age-packages.sh`.
fn old_packages(host: &Host) -> Result<Vec<String>> {
    let installed = host.run(["dpkg-query", "-W", "-f", "${Package}=${Version}\n"])?;
    let old = installed.lines().filter(|build| build.ends_with("~old"));
    Ok(old.map(str::to_owned).collect())
}

/// Resumes updates, and checks the rollout and its effect on the clients.
fn roll_out(lab: &Lab, admin: &Admin<'_>, nodes: [&Host; 4]) -> Result<()> {
    let [h1, h2, h3, _] = nodes;
    let vip: IpAddr = VIP.parse()?;
    let addresses: Vec<SocketAddr> = nodes
        .iter()
        .flat_map(|host| [NODE_PORT, HOST_PORT].map(|port| SocketAddr::from((host.ipv4(), port))))
        .chain([SocketAddr::new(vip, NODE_PORT)])
        .collect();
    for address in &addresses {
        wait_for_application(lab, *address)?;
    }
    let clients = PodClients::start(admin, &nodes)?;

    // etcd starts an election after a random time between one and two election timeouts.
    let max_write_gap = etcd_timing(h1)? * 2 + WRITE_INTERVAL;
    let watch = Watch::start(&[h1, h2, h3].map(Clone::clone), vip);
    let writes = writes(lab, h1)?;
    until("writes succeed", WAIT_TIMEOUT, || {
        let succeed = writes.succeeded_for(Duration::from_secs(1), Duration::ZERO);
        Ok(succeed.then_some(()))
    })?;

    let start = now();
    let mut observer = Observer::default();
    observer.observe(admin, &watch)?;
    let ((), requests) =
        requests::to_each_during(lab.probe(), &addresses, REQUEST_INTERVAL, || {
            admin.updates(&["resume"])?;
            until("the host is updated", ROLLOUT_TIMEOUT, || {
                Ok(observer.observe(admin, &watch)?.then_some(()))
            })?;
            // The clients must also cover the recovery of the node.
            let finished = now();
            eprintln!("the rollout took {:.0?}", finished.saturating_sub(start));
            until("the recovery timeout has passed", WAIT_TIMEOUT, || {
                observer.observe(admin, &watch)?;
                Ok((now() >= finished + RECOVERY_TIMEOUT).then_some(()))
            })
        })?;

    let failures = observer.failures(&requests, nodes, &watch.changes())?;
    let (all_writes, write_gap) = (writes.all(), writes.longest_pause(start, now()));
    let summary = format!(
        "{} of {} application requests failed; {} of {} writes failed ({:?}); the longest gap \
         between acknowledged writes was {write_gap:.1?}, and the limit is {max_write_gap:.1?}",
        failures.len(),
        requests.values().map(Vec::len).sum::<usize>(),
        all_writes.iter().filter(|w| !w.request.succeeded).count(),
        all_writes.len(),
        writes.failure_reasons(Duration::ZERO),
    );
    eprintln!("{summary}");
    let seconds: BTreeSet<_> = all_writes
        .iter()
        .filter(|w| !w.request.succeeded)
        .map(|w| w.request.sent_at.as_secs())
        .collect();
    eprintln!("writes failed in these seconds of the lab's clock: {seconds:?}");
    let pod_requests = clients.finish()?;
    eprintln!("{pod_requests}");

    pod_requests.ensure_service_available()?;
    ensure!(
        failures.is_empty() && write_gap <= max_write_gap,
        "{summary}\n{}\nVIP changes: {:?}\n{:#?}",
        failures.join("\n"),
        watch.changes(),
        observer.nodes
    );
    writes.verify_persisted(h1)?;
    let record = &observer.nodes[UPDATED];
    ensure!(
        record.boot_ids.len() == 2,
        "the host must reboot once: {record:#?}"
    );
    Ok(())
}

/// Waits until the application responds to ten consecutive requests.
fn wait_for_application(lab: &Lab, address: SocketAddr) -> Result<()> {
    let urls = format!("http://{address}/?[1-10]");
    until(&format!("{address} responds"), WAIT_TIMEOUT, || {
        let curl = ["curl", "-fsS", "--fail-early", "--max-time", "2", &urls];
        lab.probe().exec(curl)?.checked().map(|_| Some(()))
    })
}

/// The test's record of one node during the rollout: the cordon period, the boot IDs and the update
/// phases. All times come from [`now`].
#[derive(Debug, Default)]
struct NodeRecord {
    /// The last time at which the test observed the node as schedulable.
    schedulable_at: Duration,
    /// The period from the last observation of the node before the cordon to the first observation
    /// after the uncordon. `None` until the node has been uncordoned.
    cordon: Option<Range<Duration>>,
    is_cordoned: bool,
    boot_ids: BTreeSet<String>,
    /// The update phases of the node with the time of their first observation, for the report of a
    /// failed test.
    phases: Vec<(String, Duration)>,
}

/// A test observer that keeps a [`NodeRecord`] for each node during the rollout and checks the
/// rollout's invariants.
#[derive(Default)]
struct Observer {
    nodes: BTreeMap<String, NodeRecord>,
}

impl Observer {
    /// Records the current state of all nodes, and returns whether [`UPDATED`] is updated and
    /// uncordoned. Fails if an invariant of the rollout is violated.
    fn observe(&mut self, admin: &Admin<'_>, watch: &Watch) -> Result<bool> {
        let updates = admin.items("nodeupdates")?;
        let holders = watch.holders();
        let requested_at = now();
        for node in admin.items("nodes")? {
            self.observe_cordon(&node, requested_at)?;
        }
        for update in &updates {
            self.observe_update(update, &holders)?;
        }
        let is_updated = |update: &Value| {
            update["spec"]["transaction"].is_null() && !update["status"]["lastUpdate"].is_null()
        };
        Ok(updates.iter().any(is_updated) && self.nodes.values().all(|node| !node.is_cordoned))
    }

    fn observe_cordon(&mut self, node: &Value, requested_at: Duration) -> Result<()> {
        let record = self.nodes.entry(name(node).to_owned()).or_default();
        let is_cordoned = node["spec"]["unschedulable"] == true;
        invariant!(
            !is_cordoned || record.cordon.is_none(),
            "{} is cordoned a second time",
            name(node)
        );
        if !is_cordoned {
            if record.is_cordoned {
                record.cordon = Some(record.schedulable_at..now());
            }
            record.schedulable_at = requested_at;
        }
        record.is_cordoned = is_cordoned;
        Ok(())
    }

    fn observe_update(&mut self, update: &Value, holders: &[String]) -> Result<()> {
        let (node, spec) = (name(update), &update["spec"]);
        let failure = &spec["transaction"]["failure"];
        invariant!(
            failure.is_null() && spec["retry"].is_null(),
            "the update of {node} failed: {failure}, retry: {}",
            spec["retry"]
        );
        let record = self.nodes.entry(node.to_owned()).or_default();
        let boot_id = update["status"]["bootId"].as_str();
        record.boot_ids.extend(boot_id.map(str::to_owned));
        let phase = text(&spec["transaction"]["phase"]);
        if record.phases.last().is_none_or(|(last, _)| last != phase) {
            record.phases.push((phase.to_owned(), now()));
        }
        if phase == "Installing" {
            invariant!(record.is_cordoned, "{node} installs without a drain");
            invariant!(
                holders.iter().all(|holder| holder != node),
                "{node} installs while holding the VIP"
            );
        }
        Ok(())
    }

    /// Describes each failed request, except those to a node that a load balancer would have taken
    /// out of service. No request to the VIP is excused.
    fn failures(
        &self,
        requests: &Requests,
        nodes: [&Host; 4],
        vip_changes: &[Change],
    ) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for (address, gets) in requests {
            let mut excused = Duration::ZERO..Duration::ZERO;
            if let Some(host) = nodes
                .iter()
                .find(|host| host.name() == UPDATED && address.ip() == host.ipv4())
            {
                let record = self.nodes.get(host.name());
                let cordon = record.and_then(|record| record.cordon.as_ref());
                let cordon = cordon.with_context(|| format!("{} was not drained", host.name()))?;
                excused = requests::out_of_service(gets, cordon, RECOVERY_TIMEOUT);
            }
            for get in gets {
                if get.succeeded || excused.contains(&get.sent_at) {
                    continue;
                }
                // A connection that is open during a move of the VIP is reset.
                let distances = vip_changes.iter().map(|c| c.at.abs_diff(get.sent_at));
                failures.push(format!(
                    "{address} failed at {:.3?}, {:.3?} from the nearest VIP change",
                    get.sent_at,
                    distances.min().unwrap_or_default()
                ));
            }
        }
        Ok(failures)
    }
}

fn check_host(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let old = old_packages(host)?;
    ensure!(old.is_empty(), "not upgraded: {old:?}");
    let audit = host.run(["dpkg", "--audit"])?;
    ensure!(audit.is_empty(), "{audit}");

    let update = admin.update_of(host)?;
    let status = &update["status"];
    ensure!(
        status["history"].as_array().map(Vec::len) == Some(1)
            && status["history"][0]["rebooted"] == true
            && status["bootId"] == host.boot_id()?
            && status["reboot"]["needed"] != "yes",
        "{status:#}"
    );
    let filter = host.sh("nft list table inet smartup_nodes")?;
    ensure!(filter.contains("tcp dport 10250 drop"), "{filter}");
    Ok(())
}
