//! Ten nodes install a kernel while a database has a `PodDisruptionBudget`, a pod cannot start and a
//! repository is unreachable. A second kernel is rolled out in groups and fails in the first group.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::{Host, Lab, LabSpec, invariant, until};
use jiff::Timestamp;
use serde_json::json;

use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, is_ready, name, release, release_with_preinst, repository, text,
    version,
};
use crate::common::{Control, in_parallel, wait_for_healthy_cluster, yaml};

const NODES: u8 = 10;
/// The timeout for updating all nodes on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(1200);

/// The manifests of a database with three replicas on separate nodes, of which a PDB requires two.
/// A second Deployment, which also has a PDB, uses an image that does not exist.
const WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  replicas: 3
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - {name: db, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db}
spec: {minAvailable: 2, selector: {matchLabels: {app: db}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: stuck}
spec:
  replicas: 1
  selector: {matchLabels: {app: stuck}}
  template:
    metadata: {labels: {app: stuck}}
    spec:
      containers:
      - {name: stuck, image: 'docker.io/library/nobody-has-this:1', imagePullPolicy: Never}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: stuck}
spec: {minAvailable: 1, selector: {matchLabels: {app: stuck}}}
";

#[test]
fn ten_nodes_with_a_stuck_pod_and_a_dead_repo() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(NODES + 1))?;
    let (control_host, hosts) = lab.hosts().split_last().context("the lab has no hosts")?;
    in_parallel(hosts.iter().map(|host| move || add_repositories(host)))?;
    let role = |host: &Host| {
        let role = if host.name() == "h1" {
            "server"
        } else {
            "agent"
        };
        let (group, rack) = group_and_rack(host);
        let labels = format!("labels: {{tier: {group}, rack: {rack}}}");
        format!("{}, role: {role}, {labels}", host.name())
    };
    let roles: Vec<String> = hosts.iter().map(role).collect();
    let roles: Vec<&str> = roles.iter().map(String::as_str).collect();
    let control = Control::on(&lab, control_host.name(), &yaml("", &roles))?;
    control.apply_ok(&[])?;
    let (h1, agents) = hosts.split_first().context("the lab has no hosts")?;
    wait_for_healthy_cluster(&[h1], &agents.iter().collect::<Vec<_>>())?;
    let admin = Admin::enable(control)?;
    roll_out(&admin, hosts).with_context(|| admin.state())?;
    roll_out_in_groups(&admin, hosts).with_context(|| admin.state())?;
    lab.down()
}

/// Returns the update group and the rack of a host, derived from the host number.
fn group_and_rack(host: &Host) -> (&'static str, &'static str) {
    let number = host.name().trim_start_matches('h').parse().unwrap_or(0);
    let group = match number {
        2..=4 => "dev",
        5..=7 => "test",
        _ => "prod",
    };
    (group, if number % 2 == 0 { "r0" } else { "r1" })
}

/// Configures a local package repository and an unreachable repository on the host.
fn add_repositories(host: &Host) -> Result<()> {
    repository(host)?;
    host.sh("echo 'deb [trusted=yes] http://127.0.0.1:9/ gone main' > /etc/apt/sources.list.d/gone.list")
        .map(drop)
}

fn roll_out(admin: &Admin<'_>, hosts: &[Host]) -> Result<()> {
    admin
        .control
        .host
        .write("/root/fleet.yaml", 0o600, WORKLOAD)?;
    admin.kubectl("apply -n default -f /root/fleet.yaml")?;
    admin.kubectl("rollout status -n default deployment db --timeout=180s")?;
    admin.spec(&json!({ "maxUnavailable": "20%" }))?;
    let start = now();
    for host in hosts {
        release(host, KERNEL, 2, REQUEST_REBOOT)?;
    }
    admin.updates(&["check"])?;
    let mut max_concurrent = 0;
    until("all nodes are updated", ROLLOUT_TIMEOUT, || {
        let budgets = admin.items("pdb -n default")?;
        for budget in budgets.iter().filter(|budget| name(budget) == "db") {
            let status = &budget["status"];
            invariant!(
                status["currentHealthy"].as_u64() >= status["desiredHealthy"].as_u64(),
                "the PDB is violated: {status:#}"
            );
        }
        let updates = admin.items("nodeupdates")?;
        let busy = updates
            .iter()
            .filter(|update| !update["spec"]["transaction"].is_null());
        max_concurrent = max_concurrent.max(busy.count());
        invariant!(
            max_concurrent <= usize::from(NODES / 5),
            "{max_concurrent} at once"
        );
        let done = updates
            .iter()
            .filter(|update| !update["status"]["lastUpdate"].is_null());
        Ok((done.count() == hosts.len()).then_some(()))
    })?;
    eprintln!(
        "{} nodes in {:.0?}, up to {max_concurrent} at once",
        hosts.len(),
        now().saturating_sub(start)
    );
    admin.wait_until_unlocked()?;
    for node in admin.items("nodes")? {
        ensure!(is_ready(&node), "{node:#}");
    }
    for host in hosts {
        ensure!(
            version(host, KERNEL)? == "2 installed",
            "{}: {}",
            host.name(),
            version(host, KERNEL)?
        );
    }
    let shown = admin.updates(&["status"])?;
    ensure!(
        shown.contains("127.0.0.1:9"),
        "the status must name the unreachable repository: {shown}"
    );
    let stuck = admin.kubectl("get pods -n default -l app=stuck -o name")?;
    ensure!(stuck.lines().count() == 1, "{stuck}");
    Ok(())
}

/// Checks that later groups wait until a node with a failed update is repaired. Also checks that at
/// most one node per rack is updated at a time.
fn roll_out_in_groups(admin: &Admin<'_>, hosts: &[Host]) -> Result<()> {
    let group = |name: &str| json!({ "name": name, "nodeSelector": { "tier": name } });
    admin.spec(&json!({
        "groups": [group("dev"), group("test"), group("prod")], "topologyKeys": ["rack"],
        // The limit is high enough that only the rack rule separates the nodes.
        "maxUnavailable": 4,
    }))?;
    let failing = hosts.get(2).context("the lab has no third host")?;
    for host in hosts.iter().filter(|host| host.name() != failing.name()) {
        release(host, KERNEL, 3, REQUEST_REBOOT)?;
    }
    release_with_preinst(failing, KERNEL, 3, "test -e /root/repaired")?;
    admin.updates(&["check"])?;
    let in_group = |host: &&Host, name: &str| group_and_rack(host).0 == name;
    until("the update has failed", ROLLOUT_TIMEOUT, || {
        Ok((!admin.update_of(failing)?["spec"]["retry"].is_null()).then_some(()))
    })?;
    admin.wait_until_unlocked()?;
    let status = admin.get("updatemanager default")?;
    let nodes = status["status"]["nodes"].as_array().cloned();
    for node in nodes.unwrap_or_default() {
        let waits = node["rpmPackages"]["reason"] == "VersionStopped";
        ensure!(node["group"] == "dev" || waits, "{node:#}");
    }
    for host in hosts.iter().filter(|host| !in_group(host, "dev")) {
        ensure!(version(host, KERNEL)? == "2 installed", "{}", host.name());
    }

    failing.run(["touch", "/root/repaired"])?;
    admin.updates(&["retry"])?;
    until("all nodes are updated", ROLLOUT_TIMEOUT, || {
        let versions = hosts.iter().map(|host| version(host, KERNEL));
        let versions = versions.collect::<Result<Vec<_>>>().unwrap_or_default();
        let new = versions.iter().filter(|version| *version == "3 installed");
        Ok((new.count() == hosts.len()).then_some(()))
    })?;
    admin.wait_until_unlocked()?;
    let mut runs = Vec::new();
    for host in hosts {
        let run = admin.last_run(host)?;
        let time = |key: &str| text(&run[key]).parse::<Timestamp>();
        runs.push((
            group_and_rack(host),
            time("startedAt")?,
            time("finishedAt")?,
        ));
    }
    runs.sort_by_key(|(_, started, _)| *started);
    for (nth, ((group, rack), started, _)) in runs.iter().enumerate() {
        for ((before, other_rack), _, finished) in runs.iter().take(nth) {
            let is_sequential = finished <= started;
            ensure!(
                is_sequential || group == before,
                "{group} started concurrently with {before}"
            );
            ensure!(is_sequential || rack != other_rack, "two of {rack} at once");
        }
    }
    let order: Vec<_> = runs.iter().map(|((group, _), ..)| *group).collect();
    ensure!(
        order.is_sorted_by_key(|group| ["dev", "test", "prod"].iter().position(|g| g == group)),
        "{order:?}"
    );
    Ok(())
}
