//! Tests special cases of updates, such as reboots without packages, hangs and failures, with real
//! update agents and controllers on a small cluster.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, invariant, until};
use serde_json::{Value, json};

use crate::common;
use crate::common::updating::{
    Admin, KERNEL, REQUEST_REBOOT, install_command, release, release_with_preinst, repository,
    text, version,
};
use crate::common::{Control, WAIT_TIMEOUT, wait_for_healthy_cluster, yaml};

/// A sentinel command that exits with 0 if a reboot is required, as sentinel commands for kured do.
/// The command tests for a file that a reboot removes.
const SENTINEL: &str = "test -e /run/kernel-was-replaced";
/// The content of a dummy systemd unit that the test makes a dependency of k3s on an agent node.
/// Stopping the unit also stops k3s.
const REQUIRED_UNIT: &str = "[Unit]
Description=something that k3s needs
[Service]
ExecStart=/bin/sleep infinity
";
const REQUIRES_DROP_IN: &str = "[Unit]
Requires=needed.service
After=needed.service
";

fn closed_windows() -> Value {
    json!([{ "schedule": "0 3 29 2 *", "duration": "0h01m" }])
}

fn open_windows() -> Value {
    json!([{ "schedule": "0 0 * * *", "duration": "24h" }])
}

#[test]
fn handles_reboots_hangs_and_failures() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3] = ["h1", "h2", "h3"].map(|h| lab.host(h).expect("there are four hosts"));
    let control = Control::on(
        &lab,
        "h4",
        &yaml(
            "",
            &["h1, role: server", "h2, role: agent", "h3, role: agent"],
        ),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h2, h3])?;
    [h1, h2, h3].into_iter().try_for_each(repository)?;
    let admin = Admin::enable(control)?;
    let run_all = || {
        check_sentinel_reboots(&admin, h2, h3)?;
        check_forced_reboot(&admin, h2)?;
        check_drain_after_install(&admin, h2)?;
        check_k3s_dependency_restart(&admin, h2)?;
        check_hung_install(&admin, h3)?;
        check_retry(&admin, h2)?;
        check_disable_without_waiting(&admin, h2)
    };
    run_all().with_context(|| admin.state())?;
    lab.down()
}

/// Checks reboots after another tool has installed updates. One host has the standard sentinel
/// file, and the sentinel command detects the reboot of the other host. The hosts must reboot one
/// at a time and only in the maintenance window. A cordon that a user set must remain.
fn check_sentinel_reboots(admin: &Admin<'_>, h2: &Host, h3: &Host) -> Result<()> {
    let both = [h2, h3];
    let before = [h2.boot_id()?, h3.boot_id()?];
    both.into_iter()
        .try_for_each(|host| install_command(host, "sentinel", SENTINEL))?;
    let host = json!({ "installer": "host", "sentinelCommand": "sentinel" });
    admin.spec(&json!({ "maintenanceWindows": closed_windows(), "host": host }))?;
    admin.kubectl(&format!("cordon {}", h3.name()))?;
    h2.write("/run/reboot-required", 0o644, "")?;
    h3.write("/run/kernel-was-replaced", 0o644, "")?;
    admin.updates(&["check"])?;
    until("both wait for the window", WAIT_TIMEOUT, || {
        let awaits_reboot = |host: &Host| -> Result<bool> {
            let update = admin.update_of(host)?;
            invariant!(update["spec"]["transaction"].is_null(), "{update:#}");
            Ok(update["status"]["reboot"]["needed"] == "yes")
        };
        let shown = admin.updates(&["status"])?;
        Ok(
            (awaits_reboot(h2)? && awaits_reboot(h3)? && shown.matches("window").count() >= 2)
                .then_some(()),
        )
    })?;
    ensure!(
        [h2.boot_id()?, h3.boot_id()?] == before,
        "no host may reboot before the window opens"
    );
    admin.spec(&json!({ "maintenanceWindows": open_windows() }))?;
    until("both were rebooted", WAIT_TIMEOUT * 2, || {
        let updates = admin.items("nodeupdates")?;
        let busy = updates
            .iter()
            .filter(|u| !u["spec"]["transaction"].is_null())
            .count();
        invariant!(busy <= 1, "{updates:#?}");
        let done = |host: &Host| {
            updates.iter().any(|u| {
                common::updating::name(u) == host.name()
                    && u["status"]["history"][0]["rebooted"] == true
            })
        };
        Ok((busy == 0 && done(h2) && done(h3)).then_some(()))
    })?;
    let after = [h2.boot_id()?, h3.boot_id()?];
    ensure!(
        before[0] != after[0] && before[1] != after[1],
        "{before:?} {after:?}"
    );
    ensure!(
        admin.get("node h3")?["spec"]["unschedulable"] == true,
        "a cordon set by a user must remain"
    );
    admin.kubectl("uncordon h3")?;
    admin.spec(&json!({ "maintenanceWindows": null, "host": null }))?;
    admin.wait_until_idle()
}

/// Checks that `drain.forceReboot` reboots a node although a `PodDisruptionBudget` blocks the
/// drain, and that the status reports the setting.
fn check_forced_reboot(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let before = admin.last_run(host)?;
    admin.kubectl("create pdb -n default kept --selector=app=web --min-available=4")?;
    admin.spec(&json!({ "drain": { "forceReboot": true }, "timeouts": { "drain": "0h01m" } }))?;
    host.write("/run/reboot-required", 0o644, "")?;
    // The operator would not reboot the host again so soon without a request.
    admin.updates(&["run", host.name()])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(
        run["failure"].is_null() && run["rebooted"] == true,
        "{run:#}"
    );
    let events = admin.kubectl(&format!("describe node {}", host.name()))?;
    ensure!(
        events.contains("DrainIncomplete") && events.contains("default/kept"),
        "{events}"
    );
    let shown = admin.updates(&["status"])?;
    ensure!(shown.contains("drain.forceReboot"), "{shown}");
    admin.kubectl("delete pdb -n default kept")?;
    admin.spec(&json!({ "drain": null, "timeouts": null }))?;
    admin.wait_until_idle()
}

/// Checks that a package whose name does not require a drain is installed without a drain, and that
/// the node is drained before the reboot that the package requests.
fn check_drain_after_install(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let boot = host.boot_id()?;
    let (phases, run) = admin.record_phases(host, || {
        release(host, "other", 2, REQUEST_REBOOT)?;
        admin.updates(&["check"]).map(drop)
    })?;
    ensure!(
        run["failure"].is_null() && run["rebooted"] == true && run["packages"] == 1,
        "{run:#}"
    );
    let at = |phase: &str| {
        phases
            .iter()
            .position(|p| p == phase)
            .with_context(|| format!("{phase} was not seen: {phases:?}"))
    };
    ensure!(
        at("Installing")? < at("Draining")? && at("Draining")? < at("Rebooting")?,
        "{phases:?}"
    );
    ensure!(host.boot_id()? != boot && version(host, "other")? == "2 installed");
    admin.wait_until_idle()
}

/// Checks that an update succeeds if a package restarts a unit that k3s requires. The restart stops
/// k3s, and interrupts everything that monitors the installation from inside the cluster.
fn check_k3s_dependency_restart(admin: &Admin<'_>, host: &Host) -> Result<()> {
    host.write("/etc/systemd/system/needed.service", 0o644, REQUIRED_UNIT)?;
    host.write(
        "/etc/systemd/system/k3s-agent.service.d/needs.conf",
        0o644,
        REQUIRES_DROP_IN,
    )?;
    host.run(["systemctl", "daemon-reload"])?;
    host.run(["systemctl", "start", "needed"])?;
    let k3s_start_time = || {
        host.run([
            "systemctl",
            "show",
            "-P",
            "ActiveEnterTimestampMonotonic",
            "k3s-agent",
        ])
    };
    let (before, started_before) = (admin.last_run(host)?, k3s_start_time()?);
    release(
        host,
        "other",
        3,
        "echo >> /root/replaced; systemctl stop needed; sleep 3; systemctl start needed k3s-agent",
    )?;
    admin.updates(&["check"])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(run["failure"].is_null() && run["packages"] == 1, "{run:#}");
    ensure!(k3s_start_time()? != started_before, "k3s was not restarted");
    ensure!(
        host.read("/root/replaced")?.lines().count() == 1,
        "the script must run once"
    );
    ensure!(version(host, "other")? == "3 installed");
    admin.wait_until_idle()
}

/// Checks that an installation without progress is aborted after the install timeout. A single node
/// does not cause a cluster-wide ban, so the package is held back only on that node.
fn check_hung_install(admin: &Admin<'_>, host: &Host) -> Result<()> {
    admin.spec(&json!({ "timeouts": { "install": "0h01m" }, "crashBans": null }))?;
    let before = admin.last_run(host)?;
    // The script hangs only once, so that the recovery does not wait for another timeout.
    release(
        host,
        "risky",
        2,
        "[ -e /root/hung ] || { touch /root/hung; sleep infinity; }",
    )?;
    admin.updates(&["check"])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(
        ["Crashed", "Hung"].contains(&text(&run["failure"]["reason"])),
        "{run:#}"
    );
    let manager = admin.get("updatemanager default")?;
    let held = &manager["status"]["crashHolds"];
    ensure!(
        manager["spec"]["bannedPackages"] == json!([])
            && held[0]["node"] == host.name()
            && held[0]["packages"] == json!(["risky=2"]),
        "{manager:#}"
    );
    ensure!(
        !host.exec(["pgrep", "-x", "dpkg"])?.ok(),
        "dpkg must be killed"
    );
    admin.spec(&json!({ "timeouts": null }))?;
    admin.wait_until_unlocked()
}

/// Checks that the failed node repeats a released update without waiting for its backoff.
fn check_retry(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let before = admin.last_run(host)?;
    release_with_preinst(host, "other", 4, "test -e /root/may-be-unpacked")?;
    admin.updates(&["check"])?;
    let run = admin.wait_for_update(host, &before)?;
    ensure!(run["failure"]["reason"] == "InstallFailed", "{run:#}");
    let update = admin.update_of(host)?;
    ensure!(update["spec"]["retry"].is_object(), "{update:#}");
    host.write("/root/may-be-unpacked", 0o600, "")?;
    let released = admin.updates(&["retry"])?;
    ensure!(released.contains("other=4"), "{released}");

    let run = admin.wait_for_update(host, &run)?;
    ensure!(
        run["failure"].is_null() && version(host, "other")? == "4 installed",
        "{run:#}"
    );
    ensure!(
        admin.update_of(host)?["spec"]["retry"].is_null(),
        "a successful update must clear the retry"
    );
    admin.wait_until_unlocked()
}

/// Checks that `disable --no-wait` uncordons the node and removes the operator without waiting for
/// the update in progress. The installation must still finish on the host.
fn check_disable_without_waiting(admin: &Admin<'_>, host: &Host) -> Result<()> {
    release(
        host,
        KERNEL,
        2,
        "touch /root/kernel-began; while [ ! -e /root/kernel-may-end ]; do echo at work; sleep 1; done",
    )?;
    admin.updates(&["check"])?;
    until("the installation has started", WAIT_TIMEOUT, || {
        Ok(host
            .exec(["test", "-e", "/root/kernel-began"])?
            .ok()
            .then_some(()))
    })?;
    ensure!(
        admin.get("node h2")?["spec"]["unschedulable"] == true,
        "the node must be cordoned during the installation"
    );
    // A running controller could uncordon the node first, as soon as the NodeUpdate is deleted.
    admin.kubectl("scale deployment smartup-controller --replicas=0")?;
    until("the controller has stopped", WAIT_TIMEOUT, || {
        let pods = admin.kubectl("get pods -o name")?;
        Ok((!pods.contains("smartup-controller")).then_some(()))
    })?;
    let output = admin
        .control
        .run("disable", &["--yes", "--no-wait"])?
        .checked()?;
    ensure!(output.contains("cordon on node h2"), "{output}");
    ensure!(admin.get("node h2")?["spec"]["unschedulable"] != true);
    until("the operator is removed", WAIT_TIMEOUT, || {
        Ok(admin
            .kubectl("get namespace vz-maintenance-operator")
            .is_err()
            .then_some(()))
    })?;
    ensure!(
        version(host, KERNEL)? != "2 installed",
        "the installation must still be in progress"
    );
    host.write("/root/kernel-may-end", 0o600, "")?;
    until("the installation finishes", WAIT_TIMEOUT, || {
        Ok((version(host, KERNEL)? == "2 installed").then_some(()))
    })
}
