//! The core suite of `make core`: the whole life cycle of one cluster with three servers and an
//! agent node. The stages depend on each other, so they form a single test.
//!
//! `make e2e` repeats the first stages with a load balancer instead of the VIP. With
//! `SMARTUP_LAB_OLDEST_KUBERNETES`, the suite runs on the oldest Kubernetes that the operator supports.

#[path = "../common/mod.rs"]
mod common;

mod availability;
mod bootstrap;
mod declared_updates;
mod load_balancer;
mod maintenance;
mod rolling_update;
mod sites;

use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab};

use crate::common::bad_update::{ALLOW_PACKETS, BadUpdate, VXLAN, drop_packets};
use crate::common::updating::{Admin, repository};
use crate::common::{Before, Control, Site, failover, in_parallel, wait_for_healthy_cluster};

/// The paths that the comparison after `reset` ignores, because the test itself changes the paths
/// by running kubectl and by publishing and installing a package.
const CHANGED_BY_TEST: [&str; 5] = [
    "/root/.kube",
    "/root/Packages",
    "/srv/repo",
    "/var/lib/apt",
    "/var/lib/dpkg",
];

/// The lab hosts that form the test cluster [`common::CLUSTER`]: three servers and one agent node.
struct Nodes<'a> {
    servers: [&'a Host; 3],
    agent: &'a Host,
}

impl<'a> Nodes<'a> {
    fn all(&self) -> [&'a Host; 4] {
        let [h1, h2, h3] = self.servers;
        [h1, h2, h3, self.agent]
    }

    /// Waits until all nodes are Ready, etcd is healthy and the API address works.
    fn wait_until_healthy(&self) -> Result<()> {
        wait_for_healthy_cluster(&self.servers, &[self.agent])
    }
}

/// Runs one stage of the life cycle test, and prints the duration and the name of the stage.
fn stage<T>(name: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let result = run().with_context(|| format!("stage '{name}' failed"))?;
    eprintln!("{:>4} s  {name}", start.elapsed().as_secs());
    Ok(result)
}

/// Checks that an update that breaks the pod network is rolled back on the first node.
fn break_pod_network(admin: &Admin<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let update = BadUpdate::failing("network/pods", &drop_packets(VXLAN), ALLOW_PACKETS);
    eprintln!("        {}", update.run(admin, &nodes.all(), 3)?);
    Ok(())
}

#[test]
fn cluster_life_cycle() -> Result<()> {
    life_cycle(Site::Vip)
}

#[test]
#[ignore = "requires its own process; `make e2e` runs this test"]
fn variant_endpoint() -> Result<()> {
    life_cycle(Site::Endpoint)
}

fn life_cycle(site: Site) -> Result<()> {
    site.select()?;
    let lab = Lab::up(&sites::lab_spec())?;
    let [h1, h2, h3, h4, workstation] = lab.hosts() else {
        bail!("the lab must have five hosts")
    };
    let nodes = Nodes {
        servers: [h1, h2, h3],
        agent: h4,
    };
    let control = Control::on(&lab, workstation.name(), &bootstrap::cluster_config())?;
    if site == Site::Endpoint {
        load_balancer::start(workstation, &nodes)?;
    }
    let before = in_parallel(nodes.all().map(|host| {
        move || {
            // Some units run only at the first boot.
            host.reboot()?;
            repository(host)?;
            Ok(Before::of(host)?.excluding(&CHANGED_BY_TEST))
        }
    }))?;

    stage("init", || bootstrap::init_first_server(h1))?;
    stage("join", || bootstrap::join_server_and_agent(&nodes))?;
    stage("apply", || bootstrap::apply(&lab, &control, &nodes))?;
    stage("unchanged apply", || {
        bootstrap::apply_again(&control, &nodes)
    })?;
    stage("power cut", || failover(&lab, &nodes.servers, &[h4]))?;
    if site == Site::Endpoint {
        stage("doctor and drill", || {
            load_balancer::doctor_and_drill(&control, &nodes)
        })?;
        stage("health endpoint", || load_balancer::health_endpoint(&nodes))?;
        return lab.down();
    }

    stage("planned stop", || availability::planned_stop(&nodes))?;
    stage("silent node", || availability::silent_node(&nodes))?;
    stage("updates in cluster.yaml", || {
        declared_updates::apply(&control)
    })?;
    let admin = stage("enable-updates", || {
        Admin::enable_with_workload(control, include_str!("../../fixtures/web.yaml"))
    })?;
    // All following kubectl commands verify the certificate for this URL.
    let url = admin.kubectl("config view --minify -o 'jsonpath={.clusters[0].cluster.server}'")?;
    ensure!(url == site.api_url(), "the kubeconfig uses {url}");
    // The host guard reads the emergency stop with the kubelet's credentials.
    admin.kubectl("get updatemanager default --as=system:node:h4 --as-group=system:nodes")?;
    stage("rolling OS update", || {
        rolling_update::run(&lab, &admin, &nodes).with_context(|| admin.state())
    })?;
    stage("bad OS update", || {
        break_pod_network(&admin, &nodes).with_context(|| admin.state())
    })?;
    stage("k3s upgrade", || maintenance::upgrade(&admin, &nodes))?;
    stage("snapshot and restore", || {
        maintenance::snapshot_and_restore(&lab, &admin, &nodes)
    })?;
    stage("disable", || maintenance::disable(&admin))?;
    stage("reset", || {
        admin.control.run("reset", &["--yes"])?.checked()?;
        let hosts = std::iter::zip(before, nodes.all());
        in_parallel(hosts.map(|(before, host)| move || before.unchanged_after_reboot(host)))
    })?;
    lab.down()
}
