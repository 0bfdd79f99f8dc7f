//! Tests the lifecycle of a cluster that is created, inspected, changed and reset through one
//! cluster config. smartup runs on a host outside the cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec};
use serde_json::Value;

use crate::cluster_dns::wait_for_scaled_dns;
use crate::common;
use crate::common::{
    Before, Control, VIP, arguments, events, host_at, host_error, k3s_arguments,
    longest_api_outage, outcomes, processes, vip_holders, wait_for_healthy_cluster, yaml,
};

/// The maximum API downtime while the servers restart. A restarting server hands over the VIP
/// immediately, so the value only allows for one VRRP advertisement interval and a busy machine.
const MAX_FAILOVER_DURATION: Duration = Duration::from_secs(3);

/// Lists the files that changed after `/run/mark` was touched. Ignores logs, and the paths that
/// logins and short-lived pods change.
fn written_since_mark(host: &Host) -> Result<String> {
    host.sh("find / -xdev -newercm /run/mark ! -path '/var/log/*' ! -path /run ! -path '/var/lib/cni/*' ! -path /var/lib/kubelet")
}

/// Fails if `text` contains any of the secrets. `place` names the source of the text in the error.
fn check_no_secrets(secrets: &[String], place: &str, text: &str) -> Result<()> {
    ensure!(
        !secrets.iter().any(|s| text.contains(s.as_str())),
        "a secret in {place}: {text}"
    );
    Ok(())
}

/// Fails if a secret is in a file that an unprivileged user can read, or in the journal of the
/// host.
fn check_no_secrets_on_disk(secrets: &[String], host: &Host) -> Result<()> {
    host.write("/root/secrets", 0o600, secrets.join("\n"))?;
    // The canary proves that the search works.
    host.write("/tmp/canary", 0o644, &secrets[0])?;
    let readable = "cd /; grep -rlF -f - etc home opt root run tmp usr/local var 2> /dev/null";
    let found = host.sh(&format!(
        "su -s /bin/sh nobody -c '{readable}' < /root/secrets || true"
    ))?;
    ensure!(
        found.trim() == "tmp/canary",
        "{}: an unprivileged user can read a secret in {found}",
        host.name()
    );
    let logged = host.sh("journalctl --no-pager -o cat | grep -F -f /root/secrets || true")?;
    ensure!(
        logged.is_empty(),
        "{}: a secret in the journal: {logged}",
        host.name()
    );
    host.run(["rm", "/root/secrets", "/tmp/canary"]).map(drop)
}

#[test]
fn full_cluster_lifecycle() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let top = "tokenFile: token\nvrrp: {authPassFile: pass}";
    let listed = [
        "h1, role: server",
        "h2, role: server",
        "h3, role: server",
        "h4, role: agent",
    ];
    let control = Control::on(&lab, "h5", &yaml(top, &listed))?;
    control
        .host
        .write("/root/token", 0o600, "s3cret-t0ken-of-the-lab\n")?;
    control.host.write("/root/pass", 0o600, "Pa5sW0rd\n")?;
    let mut secrets = vec!["s3cret-t0ken-of-the-lab".to_owned(), "Pa5sW0rd".to_owned()];

    // `plan` shows the changes without making any. Even the uploaded binary is removed again.
    let before: Vec<Before> = all.iter().map(|h| Before::of(h)).collect::<Result<_>>()?;
    let short = control.plan(&[])?;
    ensure!(
        short.code == 3 && !short.stdout.contains("+++"),
        "{short:?}"
    );
    let plan = control.plan(&["-v"])?;
    ensure!(
        plan.code == 3 && plan.stdout.contains("4 would change"),
        "{}: {}{}",
        plan.code,
        plan.stdout,
        plan.stderr
    );
    ensure!(
        plan.stdout.contains("+++ /etc/keepalived/keepalived.conf"),
        "files must be shown as diffs: {}",
        plan.stdout
    );
    check_no_secrets(&secrets, "the plan", &(plan.stdout + &plan.stderr))?;
    for (host, before) in all.iter().zip(&before) {
        before.unchanged(host)?;
    }
    let unconfirmed = control.run("apply", &[])?;
    ensure!(
        unconfirmed.code == 2 && unconfirmed.stderr.contains("--yes"),
        "--yes is required without a terminal: {}",
        unconfirmed.stderr
    );

    // Create the whole cluster in one run, and record the arguments of every process.
    let (done, seen) = arguments(|| control.apply(&["--events", "json"]))?;
    ensure!(done.code == 0, "{}\n{}", done.stdout, done.stderr);
    for host in all {
        let log = host.sh("journalctl --sync; journalctl -t smartup -o cat")?;
        ensure!(
            log.contains("smartup node: setup (user root from ") && log.contains("@h5): succeeded"),
            "{}: the log must name the user: {log}",
            host.name()
        );
    }
    secrets.push(
        h1.read("/var/lib/rancher/k3s/server/node-token")?
            .trim()
            .to_owned(),
    );
    for role in ["server", "agent"] {
        secrets.push(common::create_join_token(h1, role)?);
    }
    check_no_secrets(
        &secrets,
        "the events",
        &(done.stdout.clone() + &done.stderr),
    )?;
    ensure!(
        seen.iter()
            .any(|a| a.contains("smartup") && a.contains(" node ")),
        "the arguments of the processes on the hosts must be recorded"
    );
    for arguments in &seen {
        check_no_secrets(&secrets, "arguments", arguments)?;
    }
    let run_events = events(&done.stdout)?;
    ensure!(
        run_events.iter().all(|e| e["host"]
            .as_str()
            .is_some_and(|h| listed.iter().any(|l| l.starts_with(h)))),
        "{}",
        done.stdout
    );
    let host_results: Vec<&Value> = run_events
        .iter()
        .filter(|e| e["event"] == "host_done")
        .collect();
    ensure!(
        host_results.len() == 4 && host_results.iter().all(|e| e["outcome"] == "changed"),
        "{host_results:?}"
    );
    wait_for_healthy_cluster(&servers, &[h4])?;
    for server in servers {
        let refused = server
            .sh("journalctl --no-pager -o cat -u k3s-server | grep 'too many learner' || true")?;
        ensure!(
            refused.is_empty(),
            "{}: etcd refused a joining server, which is then dialed forever: {refused}",
            server.name()
        );
    }
    for host in lab.hosts().iter().filter(|h| h.name() != "h5") {
        check_no_secrets_on_disk(&secrets, host)?;
    }

    // The first pod on a node creates directories, which would count as changes of `apply`.
    wait_for_scaled_dns(h1)?;
    check_idempotent(&control, &all)?;
    check_status(&control, &secrets)?;
    check_rolling_flag_change(&lab, &control, top, &listed, &servers)?;
    wait_for_healthy_cluster(&servers, &[h4])?;

    // A host that was removed from the cluster config is reported, but not changed.
    let old_processes = processes(h4)?;
    control.write_config(&yaml(top, &listed[..3]))?;
    let output = control.apply_ok(&[])?;
    ensure!(output.contains("h4 (agent, 10.79.0.14)"), "{output}");
    ensure!(
        output.contains("smartup remove -f /root/cluster.yaml h4")
            && processes(h4)? == old_processes,
        "{output}"
    );
    wait_for_healthy_cluster(&servers, &[h4])?;

    // `reset` restores the original state of every host.
    control.write_config(&yaml(top, &listed))?;
    let unconfirmed = control.run("reset", &[])?;
    ensure!(
        unconfirmed.code == 2 && unconfirmed.stderr.contains("--yes"),
        "{}",
        unconfirmed.stderr
    );
    control.run("reset", &["--yes"])?.checked()?;
    for (host, before) in all.iter().zip(&before) {
        before.unchanged(host)?;
    }
    Ok(())
}

/// Checks that `plan` and a second `apply` find no changes, restart nothing and write no files.
fn check_idempotent(control: &Control<'_>, all: &[&Host]) -> Result<()> {
    control.ensure_converged()?;
    for host in all {
        host.run(["touch", "/run/mark"])?;
    }
    let old_processes = all
        .iter()
        .map(|h| processes(h))
        .collect::<Result<Vec<_>>>()?;
    let output = control.apply_ok(&[])?;
    ensure!(output.contains("4 unchanged"), "{output}");
    for (host, old_processes) in all.iter().zip(old_processes) {
        ensure!(
            processes(host)? == old_processes,
            "{}: something was restarted",
            host.name()
        );
        let written = written_since_mark(host)?;
        ensure!(
            written.is_empty(),
            "{}: written by a run that had nothing to do: {written}",
            host.name()
        );
    }
    let results = outcomes(&control.apply(&["-o", "json"])?.checked()?)?;
    ensure!(
        results.len() == 4 && results.values().all(|o| o == "unchanged"),
        "{results:?}"
    );
    Ok(())
}

/// Checks that `status -f` shows the cluster in text and JSON, without secrets.
fn check_status(control: &Control<'_>, secrets: &[String]) -> Result<()> {
    let text = control.run("status", &[])?.checked()?;
    for identifier in ["10.79.0.200:9443", "h4 (agent", "h3"] {
        ensure!(text.contains(identifier), "{identifier} in:\n{text}");
    }
    ensure!(
        text.lines()
            .any(|line| line.starts_with("VIP") && line.ends_with(" h1")),
        "{text}"
    );
    let json = control.run("status", &["-o", "json"])?.checked()?;
    let hosts: Value = serde_json::from_str(&json)?;
    let host_report = |n: usize| &hosts[n]["report"]["host"];
    ensure!(
        hosts.as_array().is_some_and(|h| h.len() == 4)
            && hosts[0]["report"]["api"]["reachable"] == true
            && host_report(0)["role"] == "server"
            && host_report(3)["name"] == "h4",
        "{json}"
    );
    check_no_secrets(secrets, "the status", &(text + &json))
}

/// Changes a k3s flag on all hosts. Checks that the servers restart one at a time, and that the
/// server with the VIP restarts last.
fn check_rolling_flag_change(
    lab: &Lab,
    control: &Control<'_>,
    top: &str,
    listed: &[&str],
    servers: &[&Host],
) -> Result<()> {
    let holder = vip_holders(servers)?
        .pop()
        .context("no server holds the VIP")?;
    control.write_config(&yaml(
        &format!("{top}\nk3sArgs: [--kubelet-arg=max-pods=91]"),
        listed,
    ))?;
    // First apply the change to a single host.
    let results = outcomes(&control.apply(&["--only", "h4", "-o", "json"])?.checked()?)?;
    ensure!(
        results.len() == 1 && results["h4"] == "changed",
        "{results:?}"
    );
    let unknown = control.apply(&["--only", "h9"])?;
    ensure!(
        unknown.code == 2 && unknown.stderr.contains("h1, h2, h3, h4"),
        "{}",
        unknown.stderr
    );

    let (done, downtime) =
        longest_api_outage(lab, || control.apply(&["--events", "json"])?.checked())?;
    let run_events = events(&done)?;
    let mut order: Vec<String> = Vec::new();
    let mut finished = 0;
    for event in &run_events {
        if let Some(host) = host_at(event, "step_done", "unit k3s-server.service")
            .filter(|_| event["outcome"] == "changed")
        {
            ensure!(
                finished == order.len(),
                "{host} was restarted before {order:?} were done"
            );
            order.push(host.to_owned());
        }
        if event["event"] == "host_done" && event["outcome"] == "changed" {
            finished += 1;
        }
    }
    ensure!(
        order.len() == 3 && order.last() == Some(&holder),
        "{holder} held the VIP, but the restart order was: {order:?}"
    );
    ensure!(
        downtime < MAX_FAILOVER_DURATION,
        "the API was unavailable through {VIP} for {downtime:?}"
    );
    for server in servers {
        k3s_arguments(server, "max-pods=91")?;
    }
    control.ensure_converged()
}

/// Tests that `apply` grows a cluster from one server to three with hosts that need special
/// handling: a non-root SSH user, a jump host, a missing k3s binary and another CPU architecture.
#[test]
fn one_server_grows_to_three() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let first = "h1, role: server, ssh: {user: admin}";
    let control = Control::on(&lab, "h5", &yaml("", &[first]))?;

    // A non-root user needs passwordless sudo.
    h1.sh("useradd -m admin; install -D -o admin -m 600 /root/.ssh/authorized_keys ~admin/.ssh/authorized_keys; chown -R admin ~admin")?;
    // Without a terminal, smartup cannot prompt for a sudo password.
    let apply = "setsid -w smartup apply --yes -f /root/cluster.yaml";
    let output = control.host.exec(apply.split(' '))?;
    ensure!(
        output.code == 1
            && host_error(&output.stdout, "h1").contains("sudo")
            && output.stdout.contains("`admin ALL=(ALL) NOPASSWD: ALL`"),
        "{output:?}"
    );
    h1.write(
        "/etc/sudoers.d/admin",
        0o440,
        "admin ALL=(ALL) NOPASSWD: ALL\n",
    )?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[])?;
    ensure!(
        h1.run(["stat", "-c", "%U", "/var/lib/smartup/membership.json"])?
            .trim()
            == "root"
    );

    // Add two servers and an agent node in one run. h2 is reachable only through h1.
    control.host.cut(h2)?;
    // h3 must use its second address as the node IP.
    h3.run(["ip", "addr", "add", "10.79.0.113/24", "dev", "eth0"])?;
    // h4 has no k3s, reports another CPU architecture, and mounts /tmp with noexec.
    h4.run(["rm", "/usr/local/bin/k3s"])?;
    h4.run(["mount", "-t", "tmpfs", "-o", "noexec", "tmp", "/tmp"])?;
    h4.write("/usr/local/bin/uname", 0o755, "#!/bin/sh\necho aarch64\n")?;
    let listed = |agent: &str| {
        let third = "h3, role: server, nodeIp: 10.79.0.113, interface: eth0";
        yaml(
            "",
            &[first, "h2, role: server, ssh: {jump: h1}", third, agent],
        )
    };
    control.write_config(&listed(
        "h4, role: agent, interface: eth7, k3s: {path: /usr/local/bin/k3s}",
    ))?;
    let foreign = control.plan(&["--only", "h4"])?;
    ensure!(
        foreign.code == 2 && host_error(&foreign.stdout, "h4").contains("aarch64"),
        "{}",
        foreign.stdout
    );
    ensure!(
        foreign.stdout.contains("--binary aarch64=PATH"),
        "{}",
        foreign.stdout
    );
    let binary = ["--binary", "aarch64=/usr/local/bin/smartup"];
    let missing_interface = control.plan(&[&["--only", "h4"], binary.as_slice()].concat())?;
    ensure!(
        missing_interface.code == 2 && host_error(&missing_interface.stdout, "h4").contains("eth7"),
        "{}",
        missing_interface.stdout
    );

    control.write_config(&listed("h4, role: agent, k3s: {path: /usr/local/bin/k3s}"))?;
    let output = outcomes(
        &control
            .apply(&[binary.as_slice(), &["-o", "json"]].concat())?
            .checked()?,
    )?;
    ensure!(
        output["h1"] == "unchanged" && ["h2", "h3", "h4"].iter().all(|h| output[*h] == "changed"),
        "{output:?}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    let report = common::status(h1)?;
    let address = |name: &str| {
        report["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|n| n["name"] == name)
            .map(|n| n["address"].clone())
    };
    ensure!(address("h3") == Some("10.79.0.113".into()), "{report:#}");
    let sums = [h1, h4].map(|h| h.run(["sha256sum", "/usr/local/bin/k3s"]));
    let [original, uploaded] = sums;
    ensure!(
        original? == uploaded?,
        "the uploaded k3s binary must be identical"
    );
    control.ensure_converged()
}
