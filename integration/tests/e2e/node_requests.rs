//! Tests commands, drains and reboots that a user requests for nodes. The requests have the same
//! safeguards as an update.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, Outcome, smartup_command, until};
use serde_json::Value;

use crate::common::updating::{Admin, install_command, name, text};
use crate::common::{CLUSTER, Control, FILE, VIP, WAIT_TIMEOUT, cluster, smartup, yaml};

fn json(outcome: &Outcome) -> Result<Value> {
    serde_json::from_str(&outcome.stdout).with_context(|| format!("{outcome:?}"))
}

/// Returns the pod name and the node name of each workload pod that is not terminating.
fn pods(admin: &Admin<'_>) -> Result<BTreeSet<(String, String)>> {
    let pods = admin.items("pods -n default -l app=web")?;
    let running = pods
        .iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    Ok(running
        .map(|pod| {
            (
                name(pod).to_owned(),
                text(&pod["spec"]["nodeName"]).to_owned(),
            )
        })
        .collect())
}

#[test]
fn runs_node_requests_one_at_a_time() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let admin = Admin::enable(Control::on(&lab, "h5", &yaml("", &CLUSTER))?)?;
    let run = |args: &[&str]| smartup(h5, args);

    // The command runs on all hosts concurrently, and each exit code is reported.
    let script = "hostname; test $(hostname) != h3";
    let outcome = run(&["run", "-f", FILE, "-o", "json", "--", script])?;
    let hosts = json(&outcome)?;
    ensure!(outcome.code == 1, "{outcome:?}");
    for (position, (host, code)) in [("h1", 0), ("h2", 0), ("h3", 1), ("h4", 0)]
        .iter()
        .enumerate()
    {
        let result = &hosts[position];
        ensure!(
            result["host"] == *host && result["output"] == *host && result["exit_code"] == *code,
            "{hosts:#}"
        );
    }

    // Run a command that is installed on the hosts. Each node is drained first, so every pod is
    // replaced.
    for host in [h1, h2, h3, h4] {
        install_command(host, "tidy", "cat /proc/uptime >> /root/tidy")?;
    }
    let before = pods(&admin)?;
    run(&["run", "-f", FILE, "--rolling", "tidy", "--drain"])?.checked()?;
    let mut times = Vec::new();
    for host in [h1, h2, h3, h4] {
        ensure!(
            host.read("/root/tidy")?.lines().count() == 1,
            "{}",
            host.name()
        );
        let run = admin.last_run(host)?;
        ensure!(run["operation"] == "command tidy", "{run:#}");
        times.push((
            text(&run["startedAt"]).to_owned(),
            text(&run["finishedAt"]).to_owned(),
        ));
    }
    times.sort();
    let is_sequential = times.windows(2).all(|pair| pair[0].1 <= pair[1].0);
    ensure!(is_sequential, "{times:?}");
    let after = pods(&admin)?;
    ensure!(before.is_disjoint(&after), "{before:?}\n{after:?}");
    admin.wait_until_idle()?;

    // After a failure, no other node is changed. The order of the nodes depends on the previous
    // run.
    for host in [h1, h2] {
        install_command(host, "tidy", "exit 7")?;
    }
    let rolling = ["run", "-f", FILE, "--rolling", "tidy", "--only", "h1,h2"];
    let outcome = run(&[&rolling[..], &["-o", "json"]].concat())?;
    ensure!(outcome.code == 1, "{outcome:?}");
    let results = json(&outcome)?;
    let mut failures = [0, 1].map(|index| text(&results[index]["failure"]));
    failures.sort_unstable();
    ensure!(
        failures[0].starts_with("CommandFailed") && failures[1] == "not started",
        "{results:#}"
    );

    // Drain and uncordon a node manually.
    run(&["drain", "h4", "-f", FILE])?.checked()?;
    let on_h4 = |pods: &BTreeSet<(String, String)>| pods.iter().any(|(_, node)| node == "h4");
    ensure!(!on_h4(&pods(&admin)?));
    ensure!(admin.get("node h4")?["spec"]["unschedulable"] == true);
    run(&["uncordon", "h4", "-f", FILE])?.checked()?;
    admin.kubectl("rollout restart -n default deployment web")?;
    until("pods run on h4 again", WAIT_TIMEOUT, || {
        Ok(on_h4(&pods(&admin)?).then_some(()))
    })?;

    check_inhibitor(&admin, h4)?;

    // Reboot a server, and then the agent node.
    let boots = [h1.boot_id()?, h4.boot_id()?];
    run(&["reboot", "h1", "h4", "-f", FILE, "--yes"])?.checked()?;
    ensure!(h1.boot_id()? != boots[0] && h4.boot_id()? != boots[1]);
    ensure!(admin.last_run(h4)?["rebooted"] == true);
    admin.wait_until_idle()?;
    let history: Value = serde_json::from_str(&admin.updates(&["history", "h4", "-o", "json"])?)?;
    ensure!(
        history[0]["operation"] == "requested reboot" && history[0]["failure"].is_null(),
        "{history:#}"
    );
    through_a_bastion(&lab, &admin.control)
}

/// Checks that a systemd inhibitor lock stops a reboot and its dry run before any eviction.
fn check_inhibitor(admin: &Admin<'_>, host: &Host) -> Result<()> {
    admin.kubectl("rollout status -n default deployment web --timeout=120s")?;
    host.sh("systemd-run --unit=backup systemd-inhibit --what=shutdown --who=backup sleep 1d")?;
    until("the lock is held", WAIT_TIMEOUT, || {
        Ok(host
            .sh("systemd-inhibit --list")?
            .contains("backup")
            .then_some(()))
    })?;
    let before = (host.boot_id()?, pods(admin)?);

    for (flag, code) in [("--yes", 1), ("--dry-run", 4)] {
        let outcome = smartup(
            admin.control.host,
            &["reboot", host.name(), "-f", FILE, flag],
        )?;
        let names_holder = outcome.stdout.contains("backup") || outcome.stderr.contains("backup");
        ensure!(outcome.code == code && names_holder, "{outcome:?}");
    }
    ensure!((host.boot_id()?, pods(admin)?) == before);

    host.sh("systemctl stop backup")?;
    admin.wait_until_idle()
}

/// Checks that smartup tunnels API requests through the servers if the servers are reachable only
/// through the agent node. The tunnel must also work while the server that provided the credentials
/// reboots.
fn through_a_bastion(lab: &Lab, control: &Control<'_>) -> Result<()> {
    let [h1, h2, h3, _, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    for server in [h1, h2, h3] {
        h5.cut(server)?;
    }
    let url = format!("https://{VIP}:9443/ping");
    let direct = h5.exec(["curl", "-sk", "--max-time", "2", &url])?;
    ensure!(!direct.ok(), "the API is reached directly: {direct:?}");
    let servers = ["h1", "h2", "h3"].map(|h| format!("{h}, role: server, ssh: {{jump: h4}}"));
    let hosts = servers.iter().map(String::as_str).chain([CLUSTER[3]]);
    control.write_config(&yaml("", &hosts.collect::<Vec<_>>()))?;

    let mut watch = h5.spawn(smartup_command(&[
        "updates", "status", "--watch", "-o", "json", "-f", FILE,
    ]))?;
    let mut wait_for_output = |term: &str| -> Result<()> {
        while let Some(line) = watch.line()? {
            if line.contains(term) {
                return Ok(());
            }
        }
        bail!("the watch ended before it showed {term}")
    };
    wait_for_output("\"kind\"")?;
    let boot = h1.boot_id()?;
    smartup(h5, &["reboot", "h1", "-f", FILE, "--yes"])?.checked()?;
    ensure!(h1.boot_id()? != boot);
    smartup(h5, &["updates", "suspend", "--abort", "-f", FILE])?.checked()?;
    wait_for_output("\"abortOnSuspend\": true")
}
