//! Commands check the identity of the cluster and of its members before they change a host.

use anyhow::{Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use serde_json::Value;

use crate::common::{
    CLUSTER, Control, FILE, VIP, WAIT_TIMEOUT, in_parallel, members, processes, smartup,
    smartup_ok, status, yaml,
};

const OTHER_VIP: &str = "10.79.0.201";

/// The arguments of every smartup command that changes hosts through cluster.yaml. `run` is missing
/// because it runs the user's own shell command on any host.
const CHANGING_COMMANDS: [&str; 14] = [
    "apply --yes",
    "apply --yes --prune",
    "upgrade --yes --k3s-binary /usr/local/bin/k3s",
    "reset --yes",
    "remove --yes h2",
    "replace --yes h2 h3",
    "token rotate --yes",
    "certificates renew --yes",
    "snapshot save",
    "snapshot save --upload",
    "snapshot restore --yes kept",
    "enable-updates --yes --any-time",
    "disable --yes",
    "drill --yes",
];

/// Returns a text that describes the service processes, the config files and the etcd snapshot
/// files of a host, for a later comparison. The uploaded smartup binary is included only if
/// `with_uploads` is true.
fn state(host: &Host, with_uploads: bool) -> Result<String> {
    let skipped = if with_uploads {
        ""
    } else {
        "-path /var/lib/smartup/bin -prune -o"
    };
    let files = host.sh(&format!(
        "find /etc/k3s /etc/rancher/k3s/config.yaml.d /etc/keepalived /var/lib/smartup \
             /var/lib/rancher/k3s/server/db/snapshots \
             {skipped} -type f -printf '%p %s %T@\\n' 2> /dev/null | sort"
    ))?;
    Ok(format!("{:?}\n{files}", processes(host)?))
}

fn output(outcome: &Outcome) -> String {
    format!("{}{}", outcome.stdout, outcome.stderr)
}

#[test]
fn no_command_changes_a_host_of_another_cluster() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, workstation] = lab.hosts() else {
        bail!("the lab has three hosts")
    };
    in_parallel(
        [(h1, VIP), (h2, OTHER_VIP)]
            .map(|(host, vip)| move || smartup_ok(host, &["init", "--vip", vip])),
    )?;
    // The new flag would restart k3s on h1 if `apply` did not check h2 first.
    let file = yaml("k3sArgs: [--kubelet-arg=max-pods=91]", &CLUSTER[..2]);
    Control::on(&lab, workstation.name(), &file)?;

    for difference in ["VIP", "CA"] {
        if difference == "CA" {
            // This edit simulates a cluster that uses the same VIP in another network.
            h2.sh(&format!(
                "sed -i s/{OTHER_VIP}/{VIP}/ /var/lib/smartup/membership.json"
            ))?;
            until(
                "the node filter of h2 has the new VIP",
                WAIT_TIMEOUT,
                || {
                    let rules = h2.sh("cat /var/lib/smartup/nodes.nft")?;
                    Ok(rules.contains(VIP).then_some(()))
                },
            )?;
        }
        // `apply` runs last. It accepts another API address, and therefore keeps its upload.
        for command in CHANGING_COMMANDS.into_iter().rev() {
            let with_uploads = difference == "VIP" && !command.starts_with("apply");
            let before = [state(h1, false)?, state(h2, with_uploads)?];
            let args: Vec<&str> = command.split(' ').chain(["-f", FILE]).collect();
            let outcome = smartup(workstation, &args)?;
            let text = output(&outcome);
            let names_cause =
                text.contains("another cluster") || text.contains("different clusters");
            ensure!(
                outcome.code == 4 && names_cause,
                "{difference}: {command}: {outcome:?}"
            );
            let after = [state(h1, false)?, state(h2, with_uploads)?];
            ensure!(
                after == before,
                "{difference}: {command}: {before:#?} became {after:#?}"
            );
        }
    }
    Ok(())
}

#[test]
fn a_dry_run_changes_nothing() -> Result<()> {
    let lab = crate::common::cluster()?;
    let [h1, h2, h3, h4, workstation] = lab.hosts() else {
        bail!("the lab has five hosts")
    };
    let saved: Value = serde_json::from_str(&smartup_ok(h1, &["snapshot", "save", "-o", "json"])?)?;
    let snapshot = saved[0]["name"].as_str().unwrap_or_default();
    // The new flag gives `apply` something to change.
    let file = yaml("k3sArgs: [--kubelet-arg=max-pods=91]", &CLUSTER);
    Control::on(&lab, workstation.name(), &file)?;
    let observe = || -> Result<Vec<String>> {
        let hosts = [h1, h2, h3, h4, workstation].map(|host| state(host, false));
        let objects = h1.sh("k3s kubectl get nodes,namespaces,crds -o name
             k3s kubectl get nodes -o jsonpath='{.items[*].spec.unschedulable}'
             k3s kubectl -n kube-system get secrets,configmaps -o name");
        let files = workstation.sh(&format!("cat {FILE}; cat /root/.kube/config || true"));
        let etcd = members(h1).map(|members| members.len().to_string());
        hosts.into_iter().chain([objects, files, etcd]).collect()
    };

    let before = observe()?;
    let others = ["drain h4", "cordon h4", "uncordon h4", "kubeconfig --merge"];
    for command in CHANGING_COMMANDS.into_iter().chain(others) {
        // Without --yes and without a terminal, a prompt would fail the command.
        let command = (command.replace(" --yes", ""))
            .replace("h2 h3", "h4 h5")
            .replace("kept", snapshot);
        let args: Vec<&str> = command
            .split(' ')
            .chain(["--dry-run", "-f", FILE])
            .collect();
        let outcome = smartup(workstation, &args)?;
        // The cluster has no backup target, so the checks refuse the upload.
        let expected = if args.contains(&"--upload") { 4 } else { 0 };
        ensure!(outcome.code == expected, "{command}: {outcome:?}");
    }
    for command in [
        "leave",
        "reset",
        "snapshot stop",
        "token create --role agent",
    ] {
        let args: Vec<&str> = command.split(' ').chain(["--dry-run"]).collect();
        smartup_ok(h2, &args)?;
    }
    let after = observe()?;
    ensure!(after == before, "{before:#?} became {after:#?}");
    Ok(())
}

#[test]
fn members_keep_their_identity_and_reinstalled_hosts_rejoin() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5))?;
    let [h1, h2, h3, h4, workstation] = lab.hosts() else {
        bail!("the lab has five hosts")
    };
    h3.run(["hostname", "Node-C"])?;
    let control = Control::on(&lab, workstation.name(), &yaml("", &CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for_cluster(h2, &["h1", "h2", "node-c", "h4"], 3)?;
    let plan = control.plan(&["--prune"])?;
    ensure!(plan.code == 0, "node-c is a listed host: {plan:?}");

    refuses_a_changed_cidr(&control, &[h1, h2, h3, h4])?;
    keeps_the_node_name(&control, h4)?;
    reinstalled_hosts_rejoin(&lab, h2, [h1, h4])?;

    // h1 cannot leave by itself while its etcd is down.
    h1.run(["systemctl", "stop", "k3s-server"])?;
    control.run("remove", &["--yes", "h1"])?.checked()?;
    wait_for_cluster(h2, &["h2", "node-c", "h4"], 2)?;
    h1.run(["test", "!", "-e", "/var/lib/rancher/k3s/server"])?;

    // With two servers, a member that stayed behind would cost the quorum.
    control.run("remove", &["--yes", "h3"])?.checked()?;
    wait_for_cluster(h2, &["h2", "h4"], 1)
}

/// Waits until exactly `nodes` exist and are Ready, and etcd has `voters` healthy members.
fn wait_for_cluster(server: &Host, nodes: &[&str], voters: usize) -> Result<()> {
    until("the cluster is healthy", WAIT_TIMEOUT, || {
        let report = status(server)?;
        let listed = report["nodes"].as_array().cloned().unwrap_or_default();
        let names: Vec<&str> = listed.iter().filter_map(|n| n["name"].as_str()).collect();
        let etcd = members(server)?;
        ensure!(
            names == nodes
                && listed.iter().all(|node| node["ready"] == "True")
                && etcd.len() == voters
                && etcd
                    .iter()
                    .all(|m| m["learner"] == false && m["error"].is_null()),
            "{report:#}"
        );
        Ok(Some(()))
    })
}

fn refuses_a_changed_cidr(control: &Control<'_>, hosts: &[&Host]) -> Result<()> {
    let states = || {
        hosts
            .iter()
            .map(|host| state(host, true))
            .collect::<Result<Vec<_>>>()
    };
    let before = states()?;
    control.write_config(&yaml("k3sArgs: [--cluster-cidr=10.52.0.0/16]", &CLUSTER))?;
    let doctor = control.run("doctor", &["--checks", "cluster-settings"])?;
    for (outcome, code) in [
        (control.plan(&[])?, 4),
        (control.apply(&[])?, 4),
        (doctor, 1),
    ] {
        let terms = ["--cluster-cidr", "10.42.0.0/16", "10.52.0.0/16"];
        ensure!(
            outcome.code == code && terms.iter().all(|term| output(&outcome).contains(term)),
            "{outcome:?}"
        );
    }
    ensure!(states()? == before, "the refusal changed a host");
    control.write_config(&yaml("", &CLUSTER))
}

fn keeps_the_node_name(control: &Control<'_>, host: &Host) -> Result<()> {
    host.run(["hostname", "renamed"])?;
    control.ensure_converged()?;

    // Without the pinned name, k3s would register a second Node.
    let pin = "/etc/rancher/k3s/config.yaml.d/zz-smartup-name.yaml";
    host.run(["mv", pin, "/root/pin"])?;
    for (outcome, code) in [
        (control.apply(&[])?, 4),
        (control.run("remove", &["--yes", host.name()])?, 4),
        (control.run("doctor", &["--checks", "identity"])?, 1),
    ] {
        let hint = format!("hostnamectl set-hostname {}", host.name());
        ensure!(
            outcome.code == code && output(&outcome).contains(&hint),
            "{outcome:?}"
        );
    }
    host.run(["mv", "/root/pin", pin])?;
    host.run(["hostname", host.name()])?;
    control.ensure_converged()
}

fn reinstalled_hosts_rejoin(lab: &Lab, survivor: &Host, hosts: [&Host; 2]) -> Result<()> {
    let names = hosts.map(Host::name).join(" ");
    survivor.sh(&format!(
        "k3s kubectl label node {names} rack=a && k3s kubectl cordon {names}"
    ))?;

    for host in hosts {
        host.power_cut()?;
        host.wipe()?;
        host.power_on()?;
    }
    let control = Control::on(lab, "h5", &yaml("", &CLUSTER))?;
    until("the remaining servers have a leader", WAIT_TIMEOUT, || {
        survivor.sh("k3s kubectl get nodes").map(Some)
    })?;
    let plan = control.plan(&["-o", "json"])?;
    let report: Vec<Value> = serde_json::from_str(&plan.stdout)?;
    let removes_node = |host: &&Value| {
        let mut changes = host["changes"].as_array().into_iter().flatten();
        changes.any(|change| change["step"] == "stale node")
    };
    let stale: Vec<&str> = report
        .iter()
        .filter(removes_node)
        .filter_map(|h| h["host"].as_str())
        .collect();
    ensure!(plan.code == 3 && stale == hosts.map(Host::name), "{plan:?}");
    control.apply_ok(&[])?;

    let kept = survivor.sh("k3s kubectl get nodes -l rack=a")?;
    ensure!(kept.matches("SchedulingDisabled").count() == 2, "{kept}");
    survivor.sh(&format!("k3s kubectl uncordon {names}"))?;
    wait_for_cluster(survivor, &["h1", "h2", "node-c", "h4"], 3)
}

#[test]
fn a_failed_agent_fails_the_token_rotation() -> Result<()> {
    let lab = crate::common::small_cluster()?;
    let [_, agent, workstation] = lab.hosts() else {
        bail!("the lab has three hosts")
    };
    agent.sh("mkdir -p /run/systemd/system/k3s-agent.service.d
         printf '[Service]\\nExecStartPre=/bin/false\\nRestart=no\\n' > /run/systemd/system/k3s-agent.service.d/fail.conf
         systemctl daemon-reload")?;
    let outcome = smartup(
        workstation,
        &["token", "rotate", "--yes", "-f", FILE, "-o", "json"],
    )?;
    let report: Value = serde_json::from_str(&outcome.stdout)?;
    let failed = |index: usize| report["hosts"][index]["error"].is_string();
    ensure!(outcome.code == 1 && !failed(0) && failed(1), "{outcome:?}");
    Ok(())
}
