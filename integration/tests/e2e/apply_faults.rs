//! Tests `apply` with failing hosts and interrupted runs. `apply` must complete as much as
//! possible, report the cause first, and resume when run again.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Variant, until};
use serde_json::Value;

use crate::common::{
    Before, Control, HOST_LOCKED, WAIT_TIMEOUT, follow, host_at, host_error, is_unreachable,
    longest_api_outage, processes, remaining_events, wait_for_healthy_cluster, yaml,
};

const SERVERS: [&str; 3] = ["h1, role: server", "h2, role: server", "h3, role: server"];

#[test]
fn continues_despite_failing_hosts() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5).and(1, Variant::Plain))?;
    let [h1, h2, h3, h4, h6] =
        ["h1", "h2", "h3", "h4", "h6"].map(|h| lab.host(h).expect("there are six hosts"));
    // h6 needs its package manager to install firewalld.
    let agents = ["h4, role: agent", "h6, role: agent, firewall: firewalld"];
    let all = yaml("", &[SERVERS.as_slice(), &agents].concat());
    let control = Control::on(&lab, "h5", &yaml("", &SERVERS[..1]))?;

    // An unreachable server might already run a cluster, so smartup must not create a new cluster.
    let before = Before::of(h1)?;
    h3.power_cut()?;
    control.write_config(&all)?;
    let output = control.apply_expecting_failure(4, "h3: ")?;
    let refusal = host_error(&output, "h1");
    ensure!(
        is_unreachable(&output, "h3") && refusal.contains("new cluster") && refusal.contains("h3"),
        "{output}"
    );
    // The uploaded binary is kept for the next run.
    h1.sh("rm -r /var/lib/smartup/bin; rmdir /var/lib/smartup")?;
    before.unchanged(h1)?;
    h3.power_on()?;

    // h2 has a full disk. The other server still joins, but the agent nodes wait for all servers.
    control.write_config(&yaml("", &SERVERS[..1]))?;
    control.apply_ok(&[])?;
    control.write_config(&all)?;
    h2.sh(
        "mkdir -p /var/lib/smartup; mount -t tmpfs -o size=64k full /var/lib/smartup; head -c 1M /dev/zero > /var/lib/smartup/full || true",
    )?;
    let output = control.apply_expecting_failure(1, "h2: cannot upload")?;
    let names_cause = |line: &str| line.starts_with("not started: h4, h6: ") && line.contains("h2");
    ensure!(
        output.contains("No space left on device") && output.lines().any(names_cause),
        "{output}"
    );
    ensure!(
        output.contains("5 hosts: 1 failed, 2 not started, 1 changed, 1 unchanged"),
        "{output}"
    );
    h2.run(["umount", "/var/lib/smartup"])?;

    // h4 has a read-only /etc, and h6 has a broken package manager.
    h4.sh("mount --bind /etc /etc; mount -o remount,bind,ro /etc")?;
    h6.write("/etc/apt/apt.conf.d/99-broken", 0o644, "this is none {\n")?;
    let output = control.apply_expecting_failure(1, "h4: ")?;
    ensure!(
        output.contains("Read-only file system")
            && output.contains("h6: ")
            && output.contains("99-broken"),
        "{output}"
    );
    ensure!(
        output.contains("5 hosts: 2 failed, 1 changed, 2 unchanged"),
        "{output}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[])?;
    h4.run(["umount", "/etc"])?;
    h6.run(["rm", "/etc/apt/apt.conf.d/99-broken"])?;

    // An agent node that is down does not block the other hosts.
    h4.power_cut()?;
    let output = control.apply_expecting_failure(1, "h4: ")?;
    ensure!(
        is_unreachable(&output, "h4")
            && output.contains("5 hosts: 1 failed, 1 changed, 3 unchanged"),
        "{output}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[h6])?;
    h4.power_on()?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4, h6])?;
    control.ensure_converged()?;

    // With one of three servers down, restarting another server would lose the etcd quorum.
    h3.power_cut()?;
    let old_processes = [h1, h2, h4].map(processes);
    control.write_config(&yaml(
        "k3sArgs: [--kubelet-arg=max-pods=91]",
        &[SERVERS.as_slice(), &agents].concat(),
    ))?;
    let (output, downtime) =
        longest_api_outage(&lab, || control.apply_expecting_failure(4, "h3: "))?;
    ensure!(
        is_unreachable(&output, "h3")
            && output.contains("quorum (3 members, 2 healthy, 2 required)"),
        "{output}"
    );
    ensure!(
        output.contains("5 hosts: 2 failed, 3 not started"),
        "{output}"
    );
    ensure!(
        downtime < Duration::from_secs(5),
        "the API was unavailable for {downtime:?}"
    );
    for (host, old_processes) in [h1, h2, h4].into_iter().zip(old_processes) {
        ensure!(
            processes(host)? == old_processes?,
            "{} was restarted",
            host.name()
        );
        let flags = crate::common::k3s_drop_in(host)?;
        ensure!(
            !flags.contains("max-pods=91"),
            "the refusal changed {}",
            host.name()
        );
    }
    h3.power_on()?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4, h6])?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4, h6])?;
    control.ensure_converged()
}

/// Waits until no smartup process holds the lock of the host.
fn wait_for_unlock(host: &Host) -> Result<()> {
    until("the lock is free", WAIT_TIMEOUT, || {
        Ok(host
            .exec(["flock", "-n", "/run/smartup.lock", "true"])?
            .ok()
            .then_some(()))
    })
}

#[test]
fn resumes_interrupted_runs() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3] = ["h1", "h2", "h3"].map(|h| lab.host(h).expect("there are five hosts"));
    let file = yaml("", &[SERVERS[0], SERVERS[1], "h3, role: agent"]);
    let (control, other) = (
        Control::on(&lab, "h5", &file)?,
        Control::on(&lab, "h4", &file)?,
    );

    // After Ctrl-C, the step in progress finishes and no new step starts.
    let mut run = control.start(&[])?;
    follow(&mut run, |e| {
        host_at(e, "step_started", "API readiness") == Some("h1")
    })?;
    control.signal("INT")?;
    let events = remaining_events(&mut run)?;
    ensure!(run.wait()? == 1);
    let joined = events
        .iter()
        .any(|e| host_at(e, "step_started", "unit k3s-server.service") == Some("h2"));
    ensure!(!joined, "h2 did not start: {events:?}");
    let host_results: Vec<&Value> = events
        .iter()
        .filter(|e| e["event"] == "host_done")
        .collect();
    ensure!(
        host_results.len() == 3,
        "expected a host_done event for each host: {events:?}"
    );
    for host in [h1, h2, h3] {
        wait_for_unlock(host)?;
    }

    // Two runs start from different workstations. The second run is refused on the hosts that the
    // first run has locked, and does no harm.
    let mut run = control.start(&[])?;
    follow(&mut run, |e| {
        host_at(e, "step_started", "unit k3s-server.service") == Some("h2")
    })?;
    let second = other.apply(&[])?;
    ensure!(
        second.code == 4 && second.stdout.contains(HOST_LOCKED),
        "{}{}",
        second.stdout,
        second.stderr
    );
    remaining_events(&mut run)?;
    ensure!(run.wait()? == 0);
    wait_for_healthy_cluster(&[h1, h2], &[h3])?;
    other.ensure_converged()?;

    // If the workstation process dies, the hosts finish the current step and release their locks.
    let config_with_flag = |n: usize| {
        yaml(
            &format!("k3sArgs: [--kubelet-arg=max-pods=9{n}]"),
            &[SERVERS[0], SERVERS[1], "h3, role: agent"],
        )
    };
    control.write_config(&config_with_flag(1))?;
    let mut run = control.start(&[])?;
    let event = follow(&mut run, |e| {
        host_at(e, "step_started", "API readiness").is_some() && e["index"].is_number()
    })?;
    run.kill()?;
    wait_for_unlock(lab.host(event["host"].as_str().unwrap_or_default())?)?;
    control.apply_ok(&[])?;

    // If the connection is lost, the outcome on the host is unknown.
    control.write_config(&config_with_flag(2))?;
    let mut run = control.start(&[])?;
    let restarted = |e: &Value| {
        (e["outcome"] == "changed")
            .then(|| host_at(e, "step_done", "unit k3s-server.service"))
            .flatten()
            .is_some()
    };
    let event = follow(&mut run, restarted)?;
    let host = lab.host(event["host"].as_str().unwrap_or_default())?;
    // The parent of the remote smartup process is the sshd process of the connection.
    host.sh("kill -9 $(ps -o ppid= -p $(pgrep -of 'smartup-[0-9a-f]* node'))")?;
    let events = remaining_events(&mut run)?;
    ensure!(run.wait()? == 1);
    let host_result = events
        .iter()
        .find(|e| e["event"] == "host_done" && e["host"] == host.name())
        .context("no host_done event for the host")?;
    ensure!(
        host_result["outcome"] == "unknown"
            && host_result["error"]
                .as_str()
                .is_some_and(|e| e.contains("unknown")),
        "{host_result}"
    );
    wait_for_unlock(host)?;
    control.apply_ok(&[])?;

    // If the network drops packets silently, both sides detect the loss by a timeout.
    control.write_config(&config_with_flag(3))?;
    let mut run = control.start(&[])?;
    let event = follow(&mut run, restarted)?;
    let host = lab.host(event["host"].as_str().unwrap_or_default())?;
    host.cut(control.host)?;
    let events = remaining_events(&mut run)?;
    ensure!(run.wait()? == 1);
    let host_result = events
        .iter()
        .find(|e| e["event"] == "host_done" && e["host"] == host.name())
        .context("no host_done event for the host")?;
    ensure!(host_result["outcome"] == "unknown", "{host_result}");
    wait_for_unlock(host)?;
    host.reconnect(control.host)?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1, h2], &[h3])?;
    control.ensure_converged()
}
