//! Tests the update agent with packages that upgrade cleanly, fail, hang or reboot the host, and
//! with an agent that is killed during an update. The controller is stopped. The test writes the
//! transactions instead, and reads the status that the agent reports.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::agent_driver::{Node, kubectl, stop_controller};
use crate::common::updating::{install_command, text, version};
use crate::common::{Control, WAIT_TIMEOUT, wait_for_healthy_cluster, yaml};

/// A script that installs version 1 of the test packages, and publishes version 2 in a local
/// repository. `clean` depends on a new package, and starts a daemon that keeps the output stream
/// open. `slow` prints progress until `/root/slow-may-end` exists.
const REPOSITORY: &str = r#"set -e
mkdir -p /srv/repo /tmp/make
cd /tmp/make
make() {
    rm -rf "$1"; mkdir -p "$1/DEBIAN" "$1/usr/lib/$1"
    cp /bin/sleep "$1/usr/lib/$1/serve"
    printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: nobody <nobody@example.com>\n%sDescription: for a test\n' "$1" "$2" "$4" > "$1/DEBIAN/control"
    printf '#!/bin/sh\n[ "$1" = configure ] || exit 0\n%s\n' "$3" > "$1/DEBIAN/postinst"
    chmod 755 "$1/DEBIAN/postinst"
    dpkg-deb --root-owner-group --build "$1" "/srv/repo/$1_$2.deb" >&2
}
for name in clean failing hanging rebooting served slow steady; do make $name 1 true ''; done
dpkg -i /srv/repo/*.deb >&2
rm /srv/repo/*.deb
new='Depends: brandnew
'
make brandnew 1 true ''
make clean 2 'date >> /root/clean-installed; sleep 86399 &' "$new"
make failing 2 'exit 1' ''
make hanging 2 'sleep infinity' ''
make rebooting 2 'echo >> /root/rebooted; systemctl --no-block start reboot.target; sleep infinity' ''
make served 2 true ''
make slow 2 'echo >> /root/slow-began; while [ ! -e /root/slow-may-end ]; do echo at work; sleep 1; done' ''
make steady 2 true ''
cd /srv/repo
for deb in *.deb; do
    dpkg-deb -f "$deb"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum "$deb" | cut -d ' ' -f 1)"
done > Packages
echo 'deb [trusted=yes] file:/srv/repo ./' > /etc/apt/sources.list
install -D -m 644 /dev/null /etc/smartup/repositories-provide-fixes
"#;

/// A script that installs and starts a socket-activated service. The service takes a second to
/// stop.
const SOCKET_ACTIVATED_SERVICE: &str = r"set -e
cat > /etc/systemd/system/woken.socket <<END
[Socket]
ListenStream=/run/woken
[Install]
WantedBy=sockets.target
END
cat > /etc/systemd/system/woken.service <<END
[Service]
ExecStart=/bin/sleep infinity
ExecStop=/bin/sh -c 'sleep 1; echo >> /root/stopped'
END
systemctl daemon-reload
systemctl enable --now woken.socket
systemctl start woken.service
";

/// Returns the packages that are fully installed on the host, in apt's `NAME=VERSION` format.
fn installed(host: &Host) -> Result<Vec<String>> {
    let all = host.run([
        "dpkg-query",
        "-W",
        "-f",
        "${db:Status-Status} ${Package}=${Version}\n",
    ])?;
    Ok(all
        .lines()
        .filter_map(|line| line.strip_prefix("installed "))
        .map(str::to_owned)
        .collect())
}

#[test]
fn reports_failures_hangs_and_crashes() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let (h1, h3) = (lab.host("h1")?, lab.host("h3")?);
    let control = Control::on(
        &lab,
        "h2",
        &yaml("", &["h1, role: server", "h3, role: agent"]),
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h3])?;
    h3.sh(REPOSITORY)?;
    // The closed window keeps the controller from installing the updates that the first check finds.
    control
        .run(
            "enable-updates",
            &["--yes", "--window", "0 0 1 1 *", "1h", "--timeout", "5m"],
        )?
        .checked()?;
    stop_controller(h1)?;

    let mut node = Node::of(h3, h1, installed);
    node.wait_for_available(&[
        "brandnew=1",
        "clean=2",
        "failing=2",
        "hanging=2",
        "rebooting=2",
        "served=2",
        "slow=2",
        "steady=2",
    ])?;
    ensure!(
        node.status()?["bootId"] == h3.boot_id()?,
        "{:#}",
        node.status()?
    );

    replaced_services(&mut node)?;
    disabled_restarts(&mut node)?;
    clean_upgrade(&mut node)?;
    killed_agent(&mut node)?;
    failing_script(&mut node)?;
    hanging_script(&mut node)?;
    rebooting_script(&mut node)?;
    requested_reboot(&mut node)?;
    blocked_reboot(&node)?;
    lab.down()
}

/// Upgrades `package` to version 2 while `services` run its binary. Each service is a unit name
/// and a `Type`. Returns the restarted services, and `status.reboot` after the installation.
fn upgrade_running<'s>(
    node: &mut Node<'_>,
    package: &str,
    services: &[(&'s str, &str)],
) -> Result<(Vec<&'s str>, Value)> {
    let host = node.host;
    let process = |service: &str| host.run(["systemctl", "show", "-P", "MainPID", service]);
    let binary = format!("/usr/lib/{package}/serve");
    let mut before = Vec::new();
    for &(service, kind) in services {
        let unit = format!("[Service]\nType={kind}\nExecStart={binary} infinity\n");
        host.write(&format!("/run/systemd/system/{service}"), 0o644, unit)?;
        host.run(["systemctl", "start", "--no-block", service])?;
        let id = until(&format!("{service} runs"), WAIT_TIMEOUT, || {
            let id = process(service)?;
            let running = host.run(["readlink", &format!("/proc/{}/exe", id.trim())])?;
            Ok((running.trim() == binary).then_some(id))
        })?;
        before.push((service, id));
    }

    let build = format!("{package}=2");
    let packages = [build.as_str()];
    node.phase("Downloading", &packages, 300, "Done")?;
    node.phase("Installing", &packages, 300, "Done")?;
    let reboot = node.status()?["reboot"].clone();
    let mut restarted = Vec::new();
    for (service, id) in before {
        if process(service)? != id {
            restarted.push(service);
        }
        host.run(["systemctl", "stop", service])?;
    }
    node.finish_update(&packages)?;
    Ok((restarted, reboot))
}

/// Checks how the update agent handles services whose binary an upgrade has replaced. An ordinary
/// service is restarted. A container runtime and a network service require a reboot instead. An
/// excluded service stays outdated, and a running oneshot service is ignored.
fn replaced_services(node: &mut Node<'_>) -> Result<()> {
    node.patch(&json!({ "host": { "excludedServices": ["kept-*"] } }))?;
    let services = [
        ("docker-served.service", "simple"),
        ("frr-served.service", "simple"),
        ("kept-served.service", "simple"),
        ("job.service", "oneshot"),
        ("served.service", "simple"),
    ];
    let (restarted, reboot) = upgrade_running(node, "served", &services)?;
    ensure!(restarted == ["served.service"], "{restarted:?}");
    let outdated = json!([services[0].0, services[1].0, services[2].0]);
    ensure!(
        reboot["needed"] == "yes" && reboot["outdatedServices"] == outdated,
        "{reboot:#}"
    );
    let causes = text(&reboot["message"]);
    ensure!(
        causes.contains(services[0].0)
            && causes.contains(services[1].0)
            && !causes.contains(services[2].0),
        "{reboot:#}"
    );
    Ok(())
}

/// Checks that an ordinary service stays outdated after an upgrade with `serviceRestarts: never`.
/// Neither that service nor an excluded network service may require a reboot.
fn disabled_restarts(node: &mut Node<'_>) -> Result<()> {
    let rules = json!({ "serviceRestarts": "never", "excludedServices": ["frr-steady"] });
    node.patch(&json!({ "host": rules }))?;
    let services = [
        ("frr-steady.service", "simple"),
        ("steady.service", "simple"),
    ];
    let (restarted, reboot) = upgrade_running(node, "steady", &services)?;
    ensure!(restarted.is_empty(), "{restarted:?}");
    let outdated = json!(services.map(|(service, _)| service));
    ensure!(
        reboot["needed"] != "yes" && reboot["outdatedServices"] == outdated,
        "{reboot:#}"
    );
    node.patch(&json!({ "host": { "serviceRestarts": null, "excludedServices": null } }))
}

/// Checks that a package is skipped if the transaction lacks one of its dependencies. With the
/// dependency, the package is installed and is no longer listed.
fn clean_upgrade(node: &mut Node<'_>) -> Result<()> {
    let found = node.phase("Downloading", &["clean=2"], 300, "Done")?;
    ensure!(found["skippedPackages"] == json!(["clean=2"]), "{found:#}");
    node.phase("Installing", &["clean=2"], 300, "Done")?;
    ensure!(
        version(node.host, "clean")? == "1 installed",
        "{}",
        version(node.host, "clean")?
    );
    node.finish_update(&["clean=2"])?;

    let packages = ["brandnew=1", "clean=2"];
    let found = node.phase("Downloading", &packages, 300, "Done")?;
    ensure!(
        found["skippedPackages"].is_null() && found["drainFirst"] == false,
        "{found:#}"
    );
    node.phase("Installing", &packages, 300, "Done")?;
    ensure!(
        version(node.host, "clean")? == "2 installed"
            && version(node.host, "brandnew")? == "1 installed"
    );
    node.finish_update(&packages)?;
    let status = node.status()?;
    ensure!(
        status["history"].as_array().map(Vec::len) == Some(4) && !status["lastUpdate"].is_null(),
        "{status:#}"
    );
    ensure!(node.host.read("/root/clean-installed")?.lines().count() == 1);
    ensure!(
        node.host.exec(["pgrep", "-f", "^sleep 86399"])?.ok(),
        "a process started by a package must keep running"
    );
    node.wait_for_available(&["failing=2", "hanging=2", "rebooting=2", "slow=2"])?;

    // A stale list can request the same packages again. The packages must not be reinstalled.
    let found = node.phase("Downloading", &packages, 300, "Done")?;
    ensure!(found["skippedPackages"].is_null(), "{found:#}");
    node.phase("Installing", &packages, 300, "Done")?;
    ensure!(node.host.read("/root/clean-installed")?.lines().count() == 1);
    node.finish_update(&packages).map(drop)
}

/// Checks that an installation continues if the agent pod is killed. The new agent must follow the
/// running installation instead of restarting it.
fn killed_agent(node: &mut Node<'_>) -> Result<()> {
    let packages = ["slow=2"];
    node.phase("Downloading", &packages, 300, "Done")?;
    node.enter_phase("Installing", &packages, 300)?;
    until("the installation has started", WAIT_TIMEOUT, || {
        Ok(node
            .host
            .exec(["test", "-e", "/root/slow-began"])?
            .ok()
            .then_some(()))
    })?;
    kubectl(
        node.from,
        &format!(
            "delete pod --field-selector spec.nodeName={} -l app.kubernetes.io/component=agent --force",
            node.host.name()
        ),
    )?;
    kubectl(
        node.from,
        "rollout status daemonset smartup-agent --timeout=120s",
    )?;
    let progress = node.status()?["progress"].clone();
    ensure!(
        progress["outcome"] == "Running" && progress["part"] == "packages",
        "{progress:#}"
    );
    node.host.write("/root/slow-may-end", 0o600, "")?;
    let installed = node.wait_for_progress("Installing")?;
    ensure!(installed["outcome"] == "Done", "{installed:#}");
    ensure!(
        node.host.read("/root/slow-began")?.lines().count() == 1,
        "the package script must run exactly once"
    );
    node.finish_update(&packages).map(drop)
}

/// Checks that a failing package script is reported, and that nothing else is installed until an
/// administrator repairs the package.
fn failing_script(node: &mut Node<'_>) -> Result<()> {
    let packages = ["failing=2"];
    node.phase("Downloading", &packages, 300, "Done")?;
    let failed = node.phase("Installing", &packages, 300, "Failed")?;
    ensure!(
        failed["message"]
            .as_str()
            .is_some_and(|m| m.contains("failing")),
        "{failed:#}"
    );
    node.finish_update(&packages)?;
    until(
        "the unclean package database blocks reboots",
        WAIT_TIMEOUT,
        || {
            let reboot = node.status()?["reboot"].clone();
            ensure!(text(&reboot["blockedBy"]).contains("failing"), "{reboot:#}");
            Ok(Some(()))
        },
    )?;
    let refused = node.phase("Downloading", &["rebooting=2"], 300, "Failed")?;
    ensure!(
        refused["message"]
            .as_str()
            .is_some_and(|m| m.contains("partially installed") && m.contains("failing")),
        "{refused:#}"
    );
    node.finish_update(&["rebooting=2"])?;
    node.host.run(["dpkg", "--purge", "failing"]).map(drop)
}

/// Checks that an installation without progress is killed and reported as a crash.
fn hanging_script(node: &mut Node<'_>) -> Result<()> {
    let packages = ["hanging=2"];
    node.phase("Downloading", &packages, 300, "Done")?;
    let crashed = node.phase("Installing", &packages, 20, "Crashed")?;
    ensure!(
        crashed["part"] == "packages"
            && crashed["message"]
                .as_str()
                .is_some_and(|m| m.contains("progress")),
        "{crashed:#}"
    );
    // The repair hangs as well.
    let verified = node.finish_update(&packages)?;
    ensure!(
        verified["message"]
            .as_str()
            .is_some_and(|m| m.contains("cannot repair")),
        "{verified:#}"
    );
    ensure!(
        !node.host.exec(["pgrep", "dpkg"])?.ok(),
        "dpkg must be killed"
    );
    node.host.run(["dpkg", "--purge", "hanging"]).map(drop)
}

/// Checks that a reboot during the installation is reported as a crash.
fn rebooting_script(node: &mut Node<'_>) -> Result<()> {
    let packages = ["rebooting=2"];
    let before = node.host.boot_id()?;
    node.phase("Downloading", &packages, 300, "Done")?;
    let crashed = node.phase("Installing", &packages, 300, "Crashed")?;
    ensure!(
        crashed["message"]
            .as_str()
            .is_some_and(|m| m.contains("rebooted")),
        "{crashed:#}"
    );
    ensure!(node.host.boot_id()? != before);
    // The repair reboots the host exactly once more.
    node.finish_update(&packages)?;
    ensure!(
        node.host.read("/root/rebooted")?.lines().count() == 2,
        "{}",
        node.host.read("/root/rebooted")?
    );
    node.host.run(["dpkg", "--purge", "rebooting"]).map(drop)
}

/// Checks that a custom sentinel file marks the host as needing a reboot, and that the host reboots
/// only on request. Services must be stopped before the reboot. A socket-activated service counts
/// as healthy if its socket listens.
fn requested_reboot(node: &mut Node<'_>) -> Result<()> {
    node.patch(
        &json!({ "host": { "sentinelFile": "/root/reboot-please", "healthCheckCommand": "gate", "criticalServices": ["woken.service"] } }),
    )?;
    install_command(node.host, "gate", "test -e /root/gate-is-open")?;
    node.host.sh(SOCKET_ACTIVATED_SERVICE)?;
    node.host.write("/root/reboot-please", 0o600, "")?;
    until("the sentinel is seen", WAIT_TIMEOUT, || {
        Ok((node.status()?["reboot"]["needed"] == "yes").then_some(()))
    })?;
    let before = node.host.boot_id()?;
    node.enter_phase("Rebooting", &[], 300)?;
    let rebooted = node.wait_for_progress("Rebooting")?;
    ensure!(
        rebooted["outcome"] == "Done" && node.host.boot_id()? != before,
        "{rebooted:#}"
    );
    node.host.run(["rm", "/root/reboot-please"])?;
    ensure!(
        node.host.read("/root/stopped")?.lines().count() == 1,
        "the service must be stopped gracefully"
    );
    let active = |unit| node.host.exec(["systemctl", "is-active", "--quiet", unit]);
    ensure!(active("woken.socket")?.ok() && !active("woken.service")?.ok());
    // The verification waits until the health check command succeeds.
    node.enter_phase("Verifying", &[], 300)?;
    until("the health check command runs", WAIT_TIMEOUT, || {
        let progress = node.status()?["progress"].clone();
        Ok(progress["message"]
            .as_str()
            .is_some_and(|m| m.contains("healthCheckCommand"))
            .then_some(()))
    })?;
    node.host.write("/root/gate-is-open", 0o600, "")?;
    let verified = node.wait_for_progress("Verifying")?;
    ensure!(verified["outcome"] == "Done", "{verified:#}");
    node.finish_update(&[])?;
    until("no reboot is needed any more", WAIT_TIMEOUT, || {
        Ok((node.status()?["reboot"]["needed"] != "yes").then_some(()))
    })
}

/// Checks that the check before a reboot finds a missing disk and an inhibitor lock.
fn blocked_reboot(node: &Node<'_>) -> Result<()> {
    node.host
        .sh("echo '/dev/vdz /data ext4 defaults' >> /etc/fstab
         systemd-run --unit=backup systemd-inhibit --what=shutdown --who=backup sleep 1d")?;
    node.enter_phase("Checking", &[], 300)?;

    until("both blockers are reported", WAIT_TIMEOUT, || {
        let status = node.status()?;
        ensure!(
            text(&status["reboot"]["blockedBy"]).contains("nofail")
                && text(&status["rebootInhibitor"]).contains("backup"),
            "{status:#}"
        );
        Ok(Some(()))
    })
}
