//! Tests the removal of running and failed hosts from a cluster, and the refusal of a removal that
//! would lose the etcd quorum.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Outcome, until};
use serde_json::Value;

use crate::common;
use crate::common::{
    Control, cluster, smartup, smartup_ok, status, vip_holders, wait_for_api, yaml,
};

/// Returns the sorted node names, and the sorted etcd member names without their random suffixes.
fn members(server: &Host) -> Result<(Vec<String>, Vec<String>)> {
    let all = status(server)?;
    let names = |list: &str| -> Result<Vec<String>> {
        let list = all[list]
            .as_array()
            .with_context(|| format!("no {list} in {all}"))?;
        let mut names: Vec<String> = list
            .iter()
            .filter_map(|n| Some(n["name"].as_str()?.split('-').next()?.to_owned()))
            .collect();
        names.sort();
        Ok(names)
    };
    Ok((names("nodes")?, names("etcd")?))
}

#[test]
fn hosts_leave_and_rejoin() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = ["h1", "h2", "h3", "h4", "h5"].map(|name| lab.host(name));
    let (h1, h2, h3, h4) = (h1?, h2?, h3?, h4?);
    let yaml = yaml(
        "ignore: [clock]",
        &[
            "10.79.0.11, role: server",
            "10.79.0.12, role: server",
            "10.79.0.13, role: server",
            "worker, role: agent",
        ],
    );
    let control = Control::on(&lab, h5?.name(), &yaml)?;
    // The cluster config refers to h4 by a name that differs from the node name.
    control.host.sh(
        "echo 10.79.0.14 worker >> /etc/hosts; sed -i 's/^h4,/worker,h4,/' /root/.ssh/known_hosts",
    )?;

    // Removing a running agent node deletes the Node and reverts the host. The host can then join
    // again.
    let output = control.run("remove", &["--yes", "worker"])?.checked()?;
    ensure!(
        output.contains("drained h4") && output.contains("deleted node h4"),
        "{output}"
    );
    ensure!(
        members(h1)?
            == (
                vec!["h1".into(), "h2".into(), "h3".into()],
                vec!["h1".into(), "h2".into(), "h3".into()]
            )
    );
    ensure!(
        !h4.sh("ls /var/lib/smartup 2>/dev/null || true")?
            .contains("journal")
    );
    until(
        "the node filter no longer allows h4",
        common::WAIT_TIMEOUT,
        || {
            let table = h1.sh("nft list set inet smartup_nodes nodes4")?;
            Ok((!table.contains("10.79.0.14")).then_some(()))
        },
    )?;
    let repeated = control.run("remove", &["--yes", "worker"])?.checked()?;
    ensure!(repeated.contains("not a member"), "{repeated}");
    control.apply_ok(&[])?;

    // An agent node cannot delete its own Node.
    let Outcome { code, stderr, .. } = smartup(h4, &["leave", "--yes"])?;
    ensure!(
        code == 4 && stderr.contains("smartup remove --local h4"),
        "{code}: {stderr}"
    );

    // While one server is down, removing a healthy server is refused with the quorum numbers. The
    // failed server can be removed, and a replacement can join under the same name.
    h3.power_cut()?;
    until(
        "etcd reports h3 as unreachable",
        common::WAIT_TIMEOUT,
        || {
            let etcd = common::members(h1)?;
            Ok(etcd.iter().any(|m| m["status"].is_null()).then_some(()))
        },
    )?;
    for (command, action) in [("leave", "remove h2"), ("reset", "stop h2")] {
        let Outcome { code, stderr, .. } = smartup(h2, &[command, "--yes"])?;
        let terms = [action, "quorum", "3 members, 2 healthy"];
        ensure!(
            code == 4 && terms.iter().all(|term| stderr.contains(term)),
            "{command}: {code}: {stderr}"
        );
    }
    ensure!(
        h2.run(["systemctl", "is-active", "keepalived", "k3s-server"])?
            .lines()
            .all(|l| l == "active")
    );
    let output = smartup_ok(h1, &["remove", "--yes", "h3", "--force"])?;
    ensure!(
        output.contains("etcd member h3-") && output.contains("deleted node h3"),
        "{output}"
    );
    ensure!(members(h1)?.1 == ["h1", "h2"]);
    h3.wipe()?;
    h3.power_on()?;
    h3.wait_ready()?;
    let key = h3.read("/etc/ssh/ssh_host_ed25519_key.pub")?;
    control.host.sh("sed -i '/^h3,/d' /root/.ssh/known_hosts")?;
    control.host.sh(&format!(
        "echo 'h3,10.79.0.13 {}' >> /root/.ssh/known_hosts",
        key.trim()
    ))?;
    control.apply_ok(&[])?;
    ensure!(members(h1)?.1 == ["h1", "h2", "h3"]);

    // If the server that holds the VIP leaves, another server takes over the VIP and the API
    // responds.
    let holder = vip_holders(&[h1, h2, h3])?;
    let [holder] = holder.as_slice() else {
        anyhow::bail!("holders: {holder:?}")
    };
    let leaving = lab.host(holder)?;
    let report: Value =
        serde_json::from_str(&smartup_ok(leaving, &["leave", "--yes", "-o", "json"])?)?;
    let member = format!("etcd member {holder}-");
    let mut reverted = report["reverted"].as_array().into_iter().flatten();
    ensure!(
        report["changes"].to_string().contains(&member)
            && reverted.any(|change| change["outcome"] == "reverted"),
        "{report}"
    );
    wait_for_api(&lab)?;
    let rest: Vec<&Host> = [h1, h2, h3]
        .into_iter()
        .filter(|h| h.name() != leaving.name())
        .collect();
    let (nodes, members) = self::members(rest[0])?;
    ensure!(
        members.len() == 2
            && !members.contains(holder)
            && nodes.len() == 3
            && !nodes.contains(holder),
        "{nodes:?} {members:?}"
    );
    ensure!(leaving.exec(["systemctl", "is-active", "k3s-server"])?.code != 0);

    // No key, token or data of the cluster remains, although the k3s directory existed before with
    // preloaded images. The host can rejoin immediately.
    let left = leaving.sh("find /var/lib/rancher /etc/rancher -type f ! -path '*/agent/images/*' 2> /dev/null || true")?;
    ensure!(left.is_empty(), "{left}");
    control.apply_ok(&[])?;
    let (nodes, members) = self::members(rest[0])?;
    ensure!(
        members == ["h1", "h2", "h3"] && nodes.len() == 4,
        "{nodes:?} {members:?}"
    );
    Ok(())
}
