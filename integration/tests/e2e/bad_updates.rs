//! Publishes different bad updates to one cluster. Each update must stop at the first node, and be
//! rolled back. A good update must then reach all nodes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, invariant, until};
use serde_json::{Value, json};

use crate::common::bad_update::{ALLOW_PACKETS, BadUpdate, VXLAN, drop_packets};
use crate::common::pod_clients::wait_for_dns;
use crate::common::updating::{Admin, KERNEL, REQUEST_REBOOT, repository, version};
use crate::common::{Control, ONLY_COREDNS, WAIT_TIMEOUT, wait_for_healthy_cluster, yaml};

const HOSTS: [&str; 3] = ["h1, role: server", "h2, role: agent", "h3, role: agent"];
/// A script that makes the pods of `fixtures/host-dependent.yaml` on a host ready.
const MAKE_READY: &str = "mkdir -p /srv/ready; touch /srv/ready/driver /srv/ready/web";
/// The version of the good update, which is higher than the version of every bad update.
const GOOD_VERSION: u32 = 100;
/// The timeout for updating all three nodes on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn each_bad_update_stops_at_one_node() -> Result<()> {
    // For example, `SMARTUP_LAB_FIRST_CASE=5` skips five cases.
    let first: usize =
        std::env::var("SMARTUP_LAB_FIRST_CASE").map_or(Ok(0), |text| text.parse())?;

    let lab = Lab::up(&LabSpec::hosts(4).with_fastest_kubernetes())?;
    let [h1, h2, h3, workstation] = lab.hosts() else {
        bail!("the lab must have four hosts")
    };
    let nodes = [h1, h2, h3];
    for host in nodes {
        repository(host)?;
        host.sh(MAKE_READY)?;
    }

    let control = Control::on(&lab, workstation.name(), &yaml(ONLY_COREDNS, &HOSTS))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1], &[h2, h3])?;
    let workloads = include_str!("../../fixtures/host-dependent.yaml");
    let admin = Admin::enable_with_workload(control, workloads)?;
    admin.spec(&json!({ "crashBans": null }))?;
    admin.kubectl("rollout status -n default daemonset driver --timeout=120s")?;
    wait_for_dns(&admin, &nodes)?;

    for (number, (name, update)) in (3..).step_by(2).zip(bad_updates()).skip(first) {
        case(&admin, name, || update.run(&admin, &nodes, number))?;
    }
    case(&admin, "good update", || good_update(&admin, &nodes))?;
    lab.down()
}

/// Runs a case, and prints its duration and result.
fn case(admin: &Admin<'_>, name: &str, run: impl FnOnce() -> Result<String>) -> Result<()> {
    let start = Instant::now();
    let result = run().with_context(|| format!("{}\ncase '{name}' failed", admin.state()))?;
    eprintln!("{:>4} s  {name}: {result}", start.elapsed().as_secs());
    Ok(())
}

fn bad_updates() -> [(&'static str, BadUpdate); 8] {
    let drops =
        |check, packets: &str| BadUpdate::failing(check, &drop_packets(packets), ALLOW_PACKETS);
    let deletes =
        |check, file: &str| BadUpdate::failing(check, &format!("rm /srv/ready/{file}"), MAKE_READY);

    // The existing pods are exempt, because the update agent reports through a Service.
    let old_pods = "$(ls /var/lib/cni/networks/cbr0 | grep ^10 | paste -sd,)";
    let services = format!("ip daddr 10.43.0.0/16 ip saddr != {{ {old_pods} }}");
    let large_packets = format!("{VXLAN} meta length gt 1000");

    [
        ("failing postinst", failing_postinst()),
        ("no VXLAN after a reboot", no_vxlan_after_reboot()),
        ("no DNS", drops("network/dns", "udp dport 53")),
        ("no Services", drops("network/services", &services)),
        ("no large packets", drops("network/pods", &large_packets)),
        ("missing CNI plugin", missing_cni_plugin()),
        (
            "DaemonSet not ready",
            deletes("DaemonSet/default/driver", "driver"),
        ),
        (
            "application not ready",
            deletes("Deployment/default/web", "web"),
        ),
    ]
}

fn failing_postinst() -> BadUpdate {
    BadUpdate {
        package: "risky",
        postinst: "false".into(),
        repair: "true".into(),
        is_reversible: true,
        reason: "InstallFailed",
        cause: "risky",
    }
}

fn no_vxlan_after_reboot() -> BadUpdate {
    let unit = format!(
        "[Service]\nType=oneshot\nExecStart={}\n[Install]\nWantedBy=multi-user.target",
        drop_packets(VXLAN)
    );
    let postinst = format!(
        "echo '{unit}' > /etc/systemd/system/bad-update.service
         systemctl enable bad-update; {REQUEST_REBOOT}"
    );

    BadUpdate {
        package: KERNEL,
        // Only another reboot removes the rule.
        ..BadUpdate::failing("network/pods", &postinst, "systemctl disable bad-update")
    }
}

/// containerd uses the first network configuration, and does not check that its plugins exist.
/// The file survives the rollback.
fn missing_cni_plugin() -> BadUpdate {
    let file = "/var/lib/rancher/k3s/agent/etc/cni/net.d/00-bad-update.conflist";
    let config =
        json!({ "cniVersion": "0.3.1", "name": "bad", "plugins": [{ "type": "missing" }] });
    let postinst = format!("echo '{config}' > {file}");

    BadUpdate {
        is_reversible: false,
        ..BadUpdate::failing("pod-start", &postinst, &format!("rm {file}"))
    }
}

/// Checks that a kernel reaches all nodes despite the objects in `fixtures/false-alarms.yaml`.
fn good_update(admin: &Admin<'_>, nodes: &[&Host]) -> Result<String> {
    admin.deploy(include_str!("../../fixtures/false-alarms.yaml"))?;
    until(
        "the Job has finished, and the pods crash",
        WAIT_TIMEOUT,
        || {
            let restarts =
                |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].as_u64();
            let pods = admin.items("-n default pods -l app=crashing")?;
            let crashed = pods.iter().filter(|pod| restarts(pod) > Some(0)).count();
            let job = admin.get("-n default job finished")?;
            Ok((crashed == nodes.len() && job["status"]["succeeded"] == 1).then_some(()))
        },
    )?;

    admin.publish(nodes, KERNEL, GOOD_VERSION, REQUEST_REBOOT)?;
    until("all nodes are updated", ROLLOUT_TIMEOUT, || {
        let mut is_finished = true;
        for host in nodes {
            is_finished &= version(host, KERNEL)? == format!("{GOOD_VERSION} installed");
            let transaction = &admin.update_of(host)?["spec"]["transaction"];
            invariant!(transaction["failure"].is_null(), "{transaction:#}");
            is_finished &= transaction.is_null();
        }
        Ok(is_finished.then_some(()))
    })?;

    for host in nodes {
        // The banned versions must not accompany the kernel.
        let run = admin.last_run(host)?;
        ensure!(
            run["failure"].is_null() && run["rebooted"] == true && run["packages"] == 1,
            "{}: {run:#}",
            host.name()
        );
    }
    admin.wait_until_idle()?;
    Ok(format!("{KERNEL}={GOOD_VERSION} reached all nodes"))
}
