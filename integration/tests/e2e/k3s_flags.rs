//! Tests the k3s settings in cluster.yaml. Each role gets the settings that k3s accepts, an unknown
//! setting changes nothing, and a removed setting is removed from the hosts.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::Value;

use crate::common::agent_driver::kubectl;
use crate::common::{
    Control, K3S_DROP_IN, SMALL_CLUSTER, VIP, WAIT_TIMEOUT, k3s_arguments, k3s_drop_in, processes,
    small_cluster, smartup, smartup_ok, wait_for_healthy_cluster, yaml,
};

/// Returns the environment file and the drop-in of a node.
fn configuration(host: &Host) -> Result<String> {
    Ok(host.sh("cat /etc/k3s/k3s-*.env")? + &k3s_drop_in(host)?)
}

#[test]
fn flags_belong_to_roles() -> Result<()> {
    let lab = small_cluster()?;
    let hosts = ["h1", "h2"].map(|h| lab.host(h).expect("the lab has three hosts"));
    let [h1, h2] = hosts;

    // The agent node has a misspelled flag, so the servers must not be changed either.
    let file = yaml("k3sArgs: [--disable=traefik]", &SMALL_CLUSTER);
    let control = Control::on(
        &lab,
        "h3",
        &file.replace(
            "role: agent, k3sArgs: [",
            "role: agent, k3sArgs: [--disabel=traefik, ",
        ),
    )?;
    let original = [configuration(h1)?, configuration(h2)?];
    let running = hosts.map(processes);
    let output = control.apply(&[])?;
    ensure!(
        output.code == 2 && output.stdout.contains("--disabel"),
        "{}: {}{}",
        output.code,
        output.stdout,
        output.stderr
    );
    ensure!(
        output.stdout.contains("--disable?"),
        "the hint must suggest the correct flag: {}",
        output.stdout
    );
    ensure!(
        [configuration(h1)?, configuration(h2)?] == original,
        "the refused run changed a host"
    );
    for (host, original) in hosts.into_iter().zip(running) {
        ensure!(
            processes(host)? == original?,
            "{} was restarted",
            host.name()
        );
    }

    // An agent node does not get server-only flags such as `--disable`. Values with special
    // characters arrive unchanged.
    let value = "external-hostname=it's 100% \"here\"";
    let quoted = format!("'--kube-apiserver-arg={}'", value.replace('\'', "''"));
    control.write_config(&yaml(
        &format!("k3sArgs: [--disable=traefik, {quoted}, --kubelet-arg=max-pods=90]"),
        &SMALL_CLUSTER,
    ))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h2])?;
    let arguments: Vec<String> = serde_json::from_str(&k3s_arguments(h1, "external-hostname")?)?;
    ensure!(
        arguments.iter().any(|a| a.ends_with(value)),
        "{arguments:?}"
    );
    ensure!(
        arguments.iter().any(|a| a.ends_with("traefik")),
        "{arguments:?}"
    );
    let agent = configuration(h2)?;
    ensure!(
        agent.contains("max-pods=90") && !agent.contains("traefik") && !agent.contains("apiserver"),
        "{agent}"
    );
    control.ensure_converged()?;

    // Flags that are removed from the cluster config are removed from the hosts.
    control.write_config(&yaml("", &SMALL_CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h2])?;
    ensure!(
        [configuration(h1)?, configuration(h2)?] == original,
        "expected the original configuration:\n{}{}",
        configuration(h1)?,
        configuration(h2)?
    );
    control.ensure_converged()
}

#[test]
fn labels_and_taints_follow_the_file() -> Result<()> {
    let lab = small_cluster()?;
    let hosts = ["h1", "h2"].map(|h| lab.host(h).expect("the lab has three hosts"));
    let [h1, ..] = hosts;
    let control = Control::on(&lab, "h3", &yaml("", &SMALL_CLUSTER))?;
    let running = hosts.map(processes);
    let attributes = || -> Result<String> {
        let node: Value = serde_json::from_str(&kubectl(h1, "get node h2 -o json")?)?;
        Ok(format!(
            "{} {} {}",
            node["metadata"]["labels"]["disk"],
            node["metadata"]["labels"]["site"],
            node["spec"]["taints"]
        ))
    };
    kubectl(h1, "label node h2 site=a")?;

    let file = yaml("labels: {disk: hdd}", &SMALL_CLUSTER).replace(
        "role: agent",
        "role: agent, labels: {disk: ssd}, taints: ['gpu:NoSchedule']",
    );
    control.write_config(&file)?;
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 3
            && plan.stdout.contains("set label disk=ssd")
            && plan.stdout.contains("set taint gpu:NoSchedule"),
        "{}",
        plan.stdout
    );
    control.apply_ok(&[])?;
    ensure!(
        attributes()? == r#""ssd" "a" [{"effect":"NoSchedule","key":"gpu"}]"#,
        "{}",
        attributes()?
    );
    control.ensure_converged()?;

    control.write_config(&yaml("", &SMALL_CLUSTER))?;
    control.apply_ok(&[])?;
    ensure!(
        attributes()? == r#"null "a" null"#,
        "removed labels and taints must be gone: {}",
        attributes()?
    );
    for (host, original) in hosts.into_iter().zip(running) {
        ensure!(
            processes(host)? == original?,
            "{} was restarted",
            host.name()
        );
    }

    // k3s applies `node-label` at every start, but `node-taint` only when the node registers.
    let settings = "k3sArgs: [--node-label=disk=nvme, '--node-taint=late=1:NoSchedule']";
    control.write_config(&yaml(settings, &SMALL_CLUSTER))?;
    let output = control.apply(&[])?;
    let is_warning = |line: &str| line.starts_with("warning: ") && line.contains("node-taint");
    ensure!(
        output.code == 0 && output.stderr.lines().any(is_warning),
        "{}{}",
        output.stdout,
        output.stderr
    );
    until("k3s has applied the label", WAIT_TIMEOUT, || {
        Ok((attributes()? == r#""nvme" "a" null"#).then_some(()))
    })
}

#[test]
fn commands_follow_the_node_name_and_the_data_directory() -> Result<()> {
    const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
    const OWN_SETTINGS: &str = "data-dir: /srv/k3s\ndisable: [servicelb]\n";
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    for host in [h1, h2] {
        host.run(["mkdir", "-p", "/etc/rancher/k3s"])?;
        host.write(CONFIG, 0o600, OWN_SETTINGS)?;
    }
    let common = "k3s: {config: {disable: [traefik], data-dir: /srv/k3s}}";
    let file = yaml(common, &SMALL_CLUSTER)
        .replace(
            "role: server",
            "role: server, k3s: {config: {node-name: cp}}",
        )
        .replace(
            "role: agent",
            "role: agent, k3s: {config: {node-name: worker}}",
        );
    let control = Control::on(&lab, "h3", &file)?;

    // An agent exits if its config file has a key that only servers accept.
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 4 && plan.stdout.contains(CONFIG),
        "{}: {}{}",
        plan.code,
        plan.stdout,
        plan.stderr
    );
    h2.run(["rm", CONFIG])?;
    control.apply_ok(&[])?;
    control.ensure_converged()?;

    ensure!(h1.read(CONFIG)? == OWN_SETTINGS);
    let (server, agent) = (k3s_drop_in(h1)?, k3s_drop_in(h2)?);
    ensure!(
        server.contains(r#"disable+: ["traefik"]"#) && !server.contains("data-dir"),
        "{server}"
    );
    ensure!(
        agent.contains("data-dir") && !agent.contains("disable"),
        "{agent}"
    );
    let nodes = h1.run(["kubectl", "get", "nodes", "-o", "name"])?;
    ensure!(nodes.lines().eq(["node/cp", "node/worker"]), "{nodes}");
    smartup_ok(h1, &["status"])?;
    smartup_ok(h1, &["snapshot", "save"])?;
    h1.sh("ls /srv/k3s/server/db/snapshots/*")?;
    control.run("doctor", &[])?.checked()?;

    for (old, new) in [("/srv/k3s", "/srv/other"), ("worker", "renamed")] {
        control.write_config(&file.replace(old, new))?;
        let plan = control.plan(&[])?;
        ensure!(plan.code == 4, "{new}: {}{}", plan.stdout, plan.stderr);
    }

    control.write_config(&file)?;
    control.run("reset", &["--yes"])?.checked()?;
    for host in [h1, h2] {
        host.sh(&format!(
            "test ! -e /srv/k3s/agent && test ! -e {K3S_DROP_IN} && test ! -L /usr/local/bin/kubectl"
        ))?;
    }
    ensure!(h1.read(CONFIG)? == OWN_SETTINGS);
    Ok(())
}

#[test]
fn fails_fast_if_k3s_rejects_a_value() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let output = smartup(
        lab.host("h1")?,
        &[
            "init",
            "--vip",
            VIP,
            "--k3s-arg=--kubelet-arg=max-pods=many",
        ],
    )?;
    ensure!(
        output.code == 1 && output.stderr.contains("exited 3 times"),
        "{}: {}",
        output.code,
        output.stderr
    );
    ensure!(
        output.stderr.contains("kubelet exited"),
        "the error must quote the k3s log: {}",
        output.stderr
    );
    Ok(())
}
