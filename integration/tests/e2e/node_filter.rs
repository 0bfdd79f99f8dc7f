//! Compares the node filter, the hostPorts and `firewall.allow` with the state of the kernel.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, until};
use serde_json::Value;

use crate::common::installer::{case, kubectl};
use crate::common::{Control, SMALL_CLUSTER, WAIT_TIMEOUT, small_cluster, yaml};

/// The time within which the node daemon must restore its nftables table after a flush or a
/// reboot.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);
const KUBELET: u16 = 10250;
const ALLOW: &str = "firewall: {allow: [{port: 9100/tcp}, {port: 9195-9205/tcp, from: anywhere}]}";

#[test]
fn the_filter_and_host_ports_survive_flushes_and_reboots() -> Result<()> {
    let lab = small_cluster()?;
    let (server, agent) = (lab.host("h1")?, lab.host("h2")?);
    let control = Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?;
    let pod = case("17-host-port/pod.yaml")? + "  nodeName: h2\n";
    server.write("/root/pod.yaml", 0o600, pod)?;
    kubectl(server, "apply -f /root/pod.yaml")?;
    wait_for_host_port(&lab, agent)?;

    allowed_ports_open_and_close(&control, server, agent).context("firewall.allow")?;
    doctor_names_an_untrusted_pod_network(&control, agent).context("pod network")?;
    // nftables.service also stops firewalld.
    for flush in ["firewall-cmd --reload", "systemctl restart nftables"] {
        agent.sh(flush)?;
        until(flush, RESTORE_TIMEOUT, || filter_rules(agent).map(Some))?;
        ensure!(!connects(control.host, agent, KUBELET)?, "{flush}");
        wait_for_host_port(&lab, agent).context(flush)?;
    }
    apply_repairs_a_flush(&lab, &control, agent).context("stopped daemon")?;

    // Without k3s, the daemon cannot list the nodes.
    agent.run(["systemctl", "disable", "-q", "k3s-agent"])?;
    agent.reboot()?;
    let rules = until("the filter is loaded at boot", RESTORE_TIMEOUT, || {
        filter_rules(agent).map(Some)
    })?;
    ensure!(rules.contains(&server.ipv4().to_string()), "{rules}");
    agent.sh("nft flush ruleset")?;
    until("the saved filter is restored", RESTORE_TIMEOUT, || {
        Ok((filter_rules(agent)? == rules).then_some(()))
    })
}

fn allowed_ports_open_and_close(control: &Control<'_>, server: &Host, agent: &Host) -> Result<()> {
    let outsider = control.host;
    // The administrator has opened 9201, which is within the allowed range.
    agent.sh("firewall-cmd -q --add-port=9201/tcp
         firewall-cmd -q --add-port=9201/tcp --permanent
         for port in 9100 9200 9201; do
           systemd-run -q socat TCP-LISTEN:$port,fork,reuseaddr /dev/null
         done")?;
    let wait_for = |expected: [bool; 4]| {
        until("the ports have the expected state", WAIT_TIMEOUT, || {
            let actual = [
                connects(server, agent, 9100)?,
                connects(outsider, agent, 9100)?,
                connects(outsider, agent, 9200)?,
                connects(outsider, agent, 9201)?,
            ];
            ensure!(actual == expected, "{actual:?} instead of {expected:?}");
            Ok(Some(()))
        })
    };
    wait_for([false, false, false, true])?;

    control.write_config(&yaml(ALLOW, &SMALL_CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for([true, false, true, true])?;
    control.ensure_converged()?;

    control.write_config(&yaml("", &SMALL_CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for([false, false, false, true])?;
    control.ensure_converged()
}

fn doctor_names_an_untrusted_pod_network(control: &Control<'_>, agent: &Host) -> Result<()> {
    // The next reload restores the source from the permanent configuration.
    agent.sh("firewall-cmd -q --zone=trusted --remove-source=10.42.0.0/16")?;
    let failures = doctor_failures(control, "firewall-rules,connectivity")?;
    let names_network = |finding: &Value| finding.to_string().contains("10.42.0.0/16");
    ensure!(
        !failures.is_empty() && failures.iter().all(names_network),
        "{failures:#?}"
    );
    Ok(())
}

fn apply_repairs_a_flush(lab: &Lab, control: &Control<'_>, agent: &Host) -> Result<()> {
    agent.run(["systemctl", "stop", "smartup-node"])?;
    filter_rules(agent).context("stopping the unit removed the table")?;
    agent.sh("nft flush ruleset")?;
    ensure!(connects(control.host, agent, KUBELET)?);

    let failures = doctor_failures(control, "node-filter,host-ports")?;
    let failure = |check: &str| {
        failures
            .iter()
            .filter(|f| f["host"] == agent.name())
            .find(|finding| finding["check"] == check)
            .map(ToString::to_string)
            .with_context(|| format!("{check} did not fail: {failures:#?}"))
    };
    failure("node-filter")?;
    ensure!(
        failure("host-ports")?.contains("default/web"),
        "{failures:#?}"
    );
    let plan = control.plan(&[])?;
    ensure!(plan.code == 3, "{plan:?}");

    control.apply_ok(&[])?;
    filter_rules(agent)?;
    ensure!(!connects(control.host, agent, KUBELET)?);
    wait_for_host_port(lab, agent)?;
    control.ensure_converged()
}

/// Returns the table of the node filter. Fails if the table has no drop rule for the kubelet.
fn filter_rules(host: &Host) -> Result<String> {
    let rules = host.sh("nft list table inet smartup_nodes")?;
    ensure!(rules.contains("tcp dport 10250 drop"), "{rules}");
    Ok(rules)
}

fn connects(from: &Host, to: &Host, port: u16) -> Result<bool> {
    let (address, port) = (to.ipv4().to_string(), port.to_string());
    Ok(from.exec(["nc", "-z", "-w", "2", &address, &port])?.ok())
}

fn wait_for_host_port(lab: &Lab, host: &Host) -> Result<()> {
    let url = format!("http://{}/", host.ipv4());
    until("the hostPort responds", WAIT_TIMEOUT, || {
        let curl = ["curl", "-fsS", "--max-time", "2", &url];
        lab.probe().exec(curl)?.checked().map(|_| Some(()))
    })
}

/// Runs the given `doctor` checks, of which at least one must fail. Returns the failed findings.
fn doctor_failures(control: &Control<'_>, checks: &str) -> Result<Vec<Value>> {
    let outcome = control.run("doctor", &["--checks", checks, "-o", "json"])?;
    ensure!(outcome.code == 1, "{outcome:?}");
    let mut findings: Vec<Value> = serde_json::from_str(&outcome.stdout)?;
    findings.retain(|finding| finding["verdict"] == "fail");
    Ok(findings)
}
