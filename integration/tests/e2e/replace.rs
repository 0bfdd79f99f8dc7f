//! Tests `smartup replace`, which replaces a host of the cluster with a new host.

use anyhow::{Result, bail, ensure};
use integration::{Host, Lab, LabSpec, invariant, smartup_command, until};

use crate::common;
use crate::common::{
    CLUSTER, Control, FILE, WAIT_TIMEOUT, cluster, smartup, status, wait_for_api, yaml,
};

/// Returns the name and role of each node as a sorted list, for example `h1 server`.
fn nodes(server: &Host) -> Result<Vec<String>> {
    let report = status(server)?;
    let nodes = report["nodes"].as_array().cloned().unwrap_or_default();
    let mut nodes: Vec<String> = nodes
        .iter()
        .map(|n| format!("{} {}", n["name"], n["role"]).replace('"', ""))
        .collect();
    nodes.sort();
    Ok(nodes)
}

#[test]
fn adds_the_new_host_before_removing_the_old() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, _, _, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let agent = "h2, role: agent, labels: {disk: ssd}";
    let file = yaml("# h2 and h1 are old", &["h1, role: server", agent]);
    let control = Control::on(&lab, "h5", &file)?;
    control.apply_ok(&[])?;

    // Replace an agent node. The new node gets the same labels, and only the host name changes in
    // the cluster config.
    let replace = |old: &str, new: &str| smartup(h5, &["replace", old, new, "-f", FILE, "--yes"]);
    replace("h2", "h3")?.checked()?;
    ensure!(nodes(h1)? == ["h1 server", "h3 agent"], "{:?}", nodes(h1)?);
    let labels = h1.sh("k3s kubectl get node h3 -o jsonpath='{.metadata.labels.disk}'")?;
    ensure!(labels == "ssd", "{labels}");
    let file = file.replace("host: h2", "host: h3");
    ensure!(h5.read(FILE)? == file, "{}", h5.read(FILE)?);
    control.ensure_converged()?;

    // Replace the only server. Kill the command once the cluster config lists the new server, and
    // run the command again.
    let command = ["replace", "h1", "h4", "-f", FILE, "--yes"];
    let mut run = h5.spawn(smartup_command(&command))?;
    let file = file.replace("host: h1", "host: h4");
    until("the cluster config lists h4", WAIT_TIMEOUT * 2, || {
        Ok((h5.read(FILE)? == file).then_some(()))
    })?;
    run.kill()?;
    ensure!(nodes(h4)?.contains(&"h4 server".into()), "{:?}", nodes(h4)?);
    // The job that the killed command started on h1 finishes its current step first.
    until("the replacement resumes", WAIT_TIMEOUT * 2, || {
        let again = replace("h1", "h4")?;
        let busy = again.stderr.contains("another");
        invariant!(again.ok() || busy, "{again:?}");
        Ok(again.ok().then_some(()))
    })?;
    wait_for_api(&lab)?;
    ensure!(nodes(h4)? == ["h3 agent", "h4 server"], "{:?}", nodes(h4)?);
    let left = h1.sh("ls /var/lib/smartup 2> /dev/null || true")?;
    ensure!(!left.contains("journal"), "{left}");
    ensure!(h5.read(FILE)? == file);
    control.ensure_converged()
}

#[test]
fn a_dead_server_is_replaced() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, _, _, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER[..3]))?;
    control.apply_ok(&["--prune"])?;
    let replace = |new: &str| smartup(h5, &["replace", "h1", new, "-f", FILE, "--yes"]);

    // Start immediately, while the other servers may still be electing a leader. The new host does
    // not exist.
    h1.power_cut()?;
    let mistyped = replace("10.79.0.99")?;
    ensure!(
        mistyped.code == 1 && mistyped.stderr.contains("error: 10.79.0.99: "),
        "{mistyped:?}"
    );
    ensure!(
        common::members(h2)?.len() == 3,
        "h1 was removed although the replacement failed"
    );

    let replaced = replace("h4")?;
    ensure!(
        replaced.ok()
            && replaced
                .stderr
                .lines()
                .any(|line| line.contains("unreachable server") && line.contains("member h1-"))
            && replaced.stdout.contains("smartup reset --local --removed"),
        "{replaced:?}"
    );
    ensure!(
        nodes(h2)? == ["h2 server", "h3 server", "h4 server"],
        "{:?}",
        nodes(h2)?
    );
    let etcd = common::members(h2)?;
    let healthy = etcd.iter().all(|m| m["error"].is_null());
    ensure!(etcd.len() == 3 && healthy, "{etcd:#?}");
    control.ensure_converged()
}

#[test]
fn replaces_a_server_with_unicast_vrrp() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [_, h2, h3] = lab.hosts() else {
        bail!("there are three hosts")
    };
    let file = yaml("vrrp: {unicast: true}", &["10.79.0.11, role: server"]);
    let control = Control::on(&lab, "h3", &file)?;
    control.apply_ok(&[])?;
    let command = ["replace", "10.79.0.11", "10.79.0.12", "-f", FILE, "--yes"];
    smartup(h3, &command)?.checked()?;
    ensure!(nodes(h2)? == ["h2 server"], "{:?}", nodes(h2)?);
    wait_for_api(&lab)
}
