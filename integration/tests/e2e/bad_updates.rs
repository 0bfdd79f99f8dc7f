//! Tests that the health checks detect real faults of a node, and that a host rolls back on request
//! and without the Kubernetes API. The core suite tests the rollback after a failed check.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, invariant, until};
use serde_json::{Value, json};

use crate::common::bad_update::{ALLOW_PACKETS, VXLAN, drop_packets};
use crate::common::pod_clients::wait_for_dns;
use crate::common::updating::{Admin, install_release, release, repository, text, version};
use crate::common::{
    Control, FILE, ONLY_COREDNS, SMALL_CLUSTER, WAIT_TIMEOUT, smartup, smartup_ok,
    wait_for_healthy_cluster, yaml,
};

/// A script that makes the pods of `fixtures/host-dependent.yaml` on a host ready.
const MAKE_READY: &str = "mkdir -p /srv/ready; touch /srv/ready/driver /srv/ready/web";

#[test]
fn faults_are_detected_and_rolled_back() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3).with_fastest_kubernetes())?;
    let [server, agent, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    for host in [server, agent] {
        host.sh(MAKE_READY)?;
        repository(host)?;
    }
    // A rollback to this version reverts `drop_packets`.
    install_release(agent, "other", 2, &format!("{ALLOW_PACKETS}; true"))?;

    let control = Control::on(
        &lab,
        workstation.name(),
        &yaml(ONLY_COREDNS, &SMALL_CLUSTER),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    let workloads = include_str!("../../fixtures/host-dependent.yaml");
    let admin = Admin::enable_with_workload(control, workloads)?;
    admin.kubectl("rollout status -n default daemonset driver --timeout=120s")?;
    wait_for_dns(&admin, &[server, agent])?;

    let run_all = || {
        detect_faults(&admin, agent).context("health checks")?;
        roll_back_a_version(&admin, agent).context("rollback of a version")?;
        roll_back_offline(&admin, agent).context("offline rollback")?;
        roll_back_a_rebuilt_package(&admin, agent).context("rebuilt package")?;

        admin.spec(&json!({ "timeouts": { "verify": "1m" } }))?;
        update(&admin, agent, "other", 5, &drop_packets("tcp sport 9443"))?;
        ensure_rolled_back(&admin, agent, 5, "suspect").context("rollback without the API")
    };
    run_all().with_context(|| admin.state())?;
    lab.down()
}

/// Installs `other=3`, and causes one fault after another while the update is being verified. The
/// update must wait for each fault, although the node stays Ready. The repairs must not release the
/// version.
fn detect_faults(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let wait_for = |cause: &str| {
        until(
            &format!("the update waits for {cause}"),
            WAIT_TIMEOUT,
            || {
                let update = admin.update_of(host)?;
                invariant!(
                    update["status"]["history"].is_null(),
                    "the update has ended: {update:#}"
                );
                let transaction = &update["spec"]["transaction"];
                ensure!(
                    text(&transaction["waitingFor"]).contains(cause),
                    "{transaction:#}"
                );
                Ok(Some(()))
            },
        )
    };

    admin.spec(&json!({ "host": { "rollback": "manual" } }))?;

    // The workloads are repaired last, so that the checks cannot pass between two other faults.
    let large_packets = drop_packets(&format!("{VXLAN} meta length gt 1000"));
    admin.publish(
        &[host],
        "other",
        3,
        &format!("rm /srv/ready/*; {large_packets}"),
    )?;
    wait_for("network/pods")?;
    until("the node is drained and Broken", WAIT_TIMEOUT, || {
        let is_broken = admin.update_of(host)?["spec"]["brokenSince"].is_string();
        let node = admin.get(&format!("node {}", host.name()))?;
        Ok((is_broken && node["spec"]["unschedulable"] == true).then_some(()))
    })?;

    // The existing pods are exempt, because the update agent reports through a Service.
    let old_pods = "$(ls /var/lib/cni/networks/cbr0 | grep ^10 | paste -sd,)";
    let services = format!("ip daddr 10.43.0.0/16 ip saddr != {{ {old_pods} }}");
    for (packets, cause) in [
        ("udp dport 53", "network/dns"),
        (services.as_str(), "network/services"),
    ] {
        host.sh(&format!("{ALLOW_PACKETS}; {}", drop_packets(packets)))?;
        wait_for(cause)?;
    }

    // containerd uses the first network configuration, and does not check that its plugins exist.
    let file = "/var/lib/rancher/k3s/agent/etc/cni/net.d/00-bad-update.conflist";
    let config =
        json!({ "cniVersion": "0.3.1", "name": "bad", "plugins": [{ "type": "missing" }] });
    host.sh(&format!("{ALLOW_PACKETS}; echo '{config}' > {file}"))?;
    wait_for("pod-start: a new pod")?;

    host.run(["rm", file])?;
    wait_for("DaemonSet/default/driver")?;
    host.sh("touch /srv/ready/driver")?;
    wait_for("Deployment/default/web")?;

    host.sh(MAKE_READY)?;
    let run = admin.wait_for_update(host, &Value::Null)?;
    ensure!(run["failure"]["reason"] == "HealthCheckFailed", "{run:#}");
    ensure!(admin.withheld("suspect")? == ["other=3"]);

    admin.release_suspects()?;
    admin.spec(&json!({ "host": { "rollback": null } }))
}

/// Publishes a version on one host, and waits for the end of the update.
fn update(admin: &Admin<'_>, host: &Host, package: &str, number: u32, script: &str) -> Result<()> {
    let before = admin.last_run(host)?;
    admin.end_backoff(host)?;
    admin.publish(&[host], package, number, script)?;
    admin.wait_for_update(host, &before).map(drop)
}

/// Checks that `other` is restored, and that version `number` is in the `state` of a withheld version.
fn ensure_rolled_back(admin: &Admin<'_>, host: &Host, number: u32, state: &str) -> Result<()> {
    let (run, bans) = (admin.last_run(host)?, admin.withheld(state)?);
    ensure!(run["rollback"]["outcome"] == "Succeeded", "{run:#}");
    ensure!(version(host, "other")? == "2 installed");
    ensure!(
        bans.contains(&format!("other={number}")),
        "{bans:?}\n{run:#}"
    );
    admin.wait_until_unlocked()
}

fn ensure_refused(admin: &Admin<'_>, host: &Host, reason: &str) -> Result<()> {
    let args = ["updates", "rollback", host.name(), "--yes", "-f", FILE];
    let outcome = smartup(admin.control.host, &args)?;
    ensure!(
        outcome.code == 4 && outcome.stderr.contains(reason),
        "{outcome:?}"
    );
    Ok(())
}

fn roll_back_a_version(admin: &Admin<'_>, host: &Host) -> Result<()> {
    // The mirror drops the previous version.
    host.sh("mv /srv/repo/other_2.deb /root")?;

    let preview = admin.updates(&["rollback", "--package", "other=3", "--dry-run"])?;
    ensure!(
        preview.contains("roll back other=3 to other=2"),
        "{preview}"
    );
    ensure!(!admin.updates(&["status", "--bans"])?.contains("other=3"));

    admin.updates(&["suspend"])?;
    admin.updates(&["rollback", "--package", "other=3", "--yes"])?;
    ensure_rolled_back(admin, host, 3, "banned")?;
    ensure_refused(admin, host, "already rolled back")?;
    host.sh("mv /root/other_2.deb /srv/repo")?;

    let history = admin.updates(&["history"])?;
    ensure!(history.contains("RolledBack"), "{history}");
    Ok(())
}

/// Updates a package whose installed version is in no cache and in no repository.
fn roll_back_a_rebuilt_package(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let before = admin.last_run(host)?;
    admin.spec(&json!({ "approval": "manual" }))?;
    admin.end_backoff(host)?;
    release(host, "risky", 2, "true")?;
    admin.updates(&["check"])?;

    until("the plan predicts a rollback", WAIT_TIMEOUT, || {
        let plan = admin.updates(&["plan"])?;
        ensure!(
            plan.contains(": automatic package rollback") && plan.contains("no kernel fallback"),
            "{plan}"
        );
        Ok(Some(()))
    })?;

    admin.spec(&json!({ "approval": null }))?;
    admin.wait_for_update(host, &before)?;
    ensure!(version(host, "risky")? == "2 installed");

    admin.updates(&["rollback", "--package", "risky=2", "--yes"])?;
    ensure!(version(host, "risky")? == "1 installed");
    admin.wait_until_unlocked()
}

fn roll_back_offline(admin: &Admin<'_>, host: &Host) -> Result<()> {
    update(admin, host, "other", 4, "true")?;
    host.partition()?;
    let preview = smartup_ok(host, &["updates", "rollback", "--offline", "--dry-run"])?;
    ensure!(
        preview.contains("other=4 to 2") && version(host, "other")? == "4 installed",
        "{preview}"
    );

    let binary = "/var/lib/smartup/updates/smartup";
    host.run([binary, "updates", "rollback", host.name(), "--yes"])?;
    host.heal()?;
    admin.updates(&["check"])?;
    until("the version is suspect", WAIT_TIMEOUT, || {
        let suspects = admin.withheld("suspect")?;
        ensure!(suspects == ["other=4"], "{suspects:?}");
        Ok(Some(()))
    })?;

    ensure!(version(host, "other")? == "2 installed");
    admin.updates(&["ban", "other=4"]).map(drop)
}
