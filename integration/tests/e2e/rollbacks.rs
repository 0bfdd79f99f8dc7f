//! Rolls back updates on request, and on a host that has lost the Kubernetes API.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::json;

use crate::common::bad_update::{ALLOW_PACKETS, VXLAN, drop_packets};
use crate::common::updating::{Admin, install_release, release, repository, version};
use crate::common::{
    Control, FILE, ONLY_COREDNS, SMALL_CLUSTER, WAIT_TIMEOUT, smartup, smartup_ok,
    wait_for_healthy_cluster, yaml,
};

/// Runs `test` with the server and the agent node of a new cluster. Both hosts have `other=2`,
/// whose script reverts [`drop_packets`].
fn with_cluster(test: impl FnOnce(&Admin<'_>, &Host, &Host) -> Result<()>) -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3).with_fastest_kubernetes())?;
    let [server, agent, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    for host in [server, agent] {
        repository(host)?;
        install_release(host, "other", 2, &format!("{ALLOW_PACKETS}; true"))?;
    }

    let control = Control::on(
        &lab,
        workstation.name(),
        &yaml(ONLY_COREDNS, &SMALL_CLUSTER),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    let admin = Admin::enable(control)?;

    test(&admin, server, agent).with_context(|| admin.state())?;
    lab.down()
}

#[test]
fn on_request() -> Result<()> {
    with_cluster(|admin, server, agent| {
        roll_back_a_version(admin, &[agent, server]).context("rollback of a version")?;
        roll_back_a_broken_node(admin, agent).context("rollback of a Broken node")?;
        refuse_without_the_previous_package(admin, agent)
    })
}

#[test]
fn without_the_api() -> Result<()> {
    with_cluster(|admin, server, agent| {
        roll_back_offline(admin, agent).context("offline rollback")?;

        admin.spec(&json!({ "timeouts": { "verify": "1m" } }))?;
        for (host, number, packets) in [(agent, 4, "tcp sport 9443"), (server, 5, "tcp dport 9443")]
        {
            update(admin, host, "other", number, &drop_packets(packets))?;
            ensure_rolled_back(admin, host, number)?;
        }
        Ok(())
    })
}

/// Publishes a version on one host, and waits for the end of the update.
fn update(admin: &Admin<'_>, host: &Host, package: &str, number: u32, script: &str) -> Result<()> {
    let before = admin.last_run(host)?;
    admin.end_backoff(host)?;
    admin.publish(&[host], package, number, script)?;
    admin.wait_for_update(host, &before).map(drop)
}

fn ensure_rolled_back(admin: &Admin<'_>, host: &Host, number: u32) -> Result<()> {
    let (run, bans) = (admin.last_run(host)?, admin.updates(&["bans"])?);
    ensure!(run["rollback"]["outcome"] == "Succeeded", "{run:#}");
    ensure!(version(host, "other")? == "2 installed");
    ensure!(bans.contains(&format!("other={number}")), "{bans}\n{run:#}");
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

fn roll_back_a_version(admin: &Admin<'_>, hosts: &[&Host]) -> Result<()> {
    for host in hosts {
        update(admin, host, "other", 3, "true")?;
        // The mirror drops the previous version.
        host.sh("mv /srv/repo/other_2.deb /root")?;
    }

    let preview = admin.updates(&["rollback", "--package", "other=3", "--dry-run"])?;
    ensure!(
        preview.matches("roll back other=3 to other=2").count() == hosts.len(),
        "{preview}"
    );
    ensure!(!admin.updates(&["bans"])?.contains("other=3"));

    admin.updates(&["suspend"])?;
    admin.updates(&["rollback", "--package", "other=3", "--yes"])?;
    for host in hosts {
        ensure_rolled_back(admin, host, 3)?;
        ensure_refused(admin, host, "already rolled back")?;
    }

    let history = admin.updates(&["history"])?;
    ensure!(history.contains("RolledBack"), "{history}");
    Ok(())
}

fn roll_back_a_broken_node(admin: &Admin<'_>, host: &Host) -> Result<()> {
    admin.spec(&json!({ "host": { "rollback": "manual" }, "timeouts": { "verify": "1m" } }))?;
    admin.publish(&[host], "other", 4, &drop_packets(VXLAN))?;
    until("the node is Broken", WAIT_TIMEOUT, || {
        Ok((admin.update_of(host)?["spec"]["transaction"]["phase"] == "Broken").then_some(()))
    })?;
    ensure!(version(host, "other")? == "4 installed");

    admin.updates(&["rollback", host.name(), "--yes"])?;
    ensure_rolled_back(admin, host, 4)
}

fn refuse_without_the_previous_package(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let before = admin.last_run(host)?;
    admin.spec(&json!({ "approval": "manual", "host": null }))?;
    admin.end_backoff(host)?;
    release(host, "risky", 2, "true")?;
    admin.updates(&["check"])?;

    until(
        "the plan predicts that no rollback is possible",
        WAIT_TIMEOUT,
        || {
            let plan = admin.updates(&["plan"])?;
            ensure!(
                plan.contains("no package rollback") && plan.contains("no kernel fallback"),
                "{plan}"
            );
            Ok(Some(()))
        },
    )?;

    admin.spec(&json!({ "approval": null }))?;
    admin.wait_for_update(host, &before)?;
    ensure!(version(host, "risky")? == "2 installed");
    ensure_refused(admin, host, "risky")
}

fn roll_back_offline(admin: &Admin<'_>, host: &Host) -> Result<()> {
    update(admin, host, "other", 3, "true")?;
    host.partition()?;
    let preview = smartup_ok(host, &["updates", "rollback", "--offline", "--dry-run"])?;
    ensure!(
        preview.contains("other=3 to 2") && version(host, "other")? == "3 installed",
        "{preview}"
    );

    let binary = "/var/lib/smartup/updates/smartup";
    host.run([binary, "updates", "rollback", host.name(), "--yes"])?;
    host.heal()?;
    admin.updates(&["check"])?;
    until("the version is stopped", WAIT_TIMEOUT, || {
        let status = admin.get("updatemanager default")?["status"].to_string();
        ensure!(status.contains("VersionStopped"), "{status}");
        Ok(Some(()))
    })?;

    ensure!(version(host, "other")? == "2 installed");
    admin.updates(&["ban", "other=3"]).map(drop)
}
