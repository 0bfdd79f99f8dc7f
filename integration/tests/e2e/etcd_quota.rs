//! Repairs a cluster whose etcd has reached its quota.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Lab, LabSpec, until};

use crate::common::{CLUSTER, Control, WAIT_TIMEOUT, members, wait_for_healthy_cluster, yaml};

const SMALL_QUOTA: &str = "33554432";
const LARGE_QUOTA: &str = "1073741824";

/// Creates objects until etcd is full.
const FILL_ETCD: &str = "head -c 700000 /dev/urandom | base64 > /tmp/filler
    for n in $(seq 100); do
        if k3s kubectl create configmap filler-$n --from-file /tmp/filler 2>&1 |
            grep 'space exceeded'; then exit 0; fi
    done
    exit 1";

fn config(quota: &str) -> String {
    let roles = format!(
        "roles: {{server: {{k3s: {{config: {{etcd-arg: [quota-backend-bytes={quota}], \
         disable: [traefik, servicelb, metrics-server, local-storage]}}}}}}}}"
    );
    yaml(&roles, &CLUSTER[..3])
}

#[test]
fn the_hint_repairs_a_full_etcd() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let [h1, h2, h3] = lab.hosts() else {
        bail!("the lab has three hosts")
    };
    let servers = [h1, h2, h3];
    let control = Control::on(&lab, h1.name(), &config(SMALL_QUOTA))?;
    control.apply_ok(&[])?;
    h1.sh(FILL_ETCD)?;

    // k3s can exit by itself while etcd is full, so the test compares files instead of processes.
    let files = || -> Result<Vec<String>> {
        let list = "stat -c '%n %y' /etc/rancher/k3s/config.yaml.d/*";
        servers.iter().map(|server| server.sh(list)).collect()
    };
    let before = files()?;
    control.write_config(&config(LARGE_QUOTA))?;
    let refusal = control.apply(&[])?;
    ensure!(refusal.code == 4 && files()? == before, "{refusal:?}");

    let output = refusal.stdout + &refusal.stderr;
    let (commands, _) = output
        .split_once("raise the quota")
        .and_then(|(_, hint)| hint.split_once("(3)"))
        .with_context(|| format!("the refusal has no procedure:\n{output}"))?;
    for command in commands.split('`').skip(1).step_by(2) {
        for server in servers {
            server.sh(&command.replace("BYTES", LARGE_QUOTA))?;
        }
    }
    until(
        "all servers are ready without an alarm",
        WAIT_TIMEOUT,
        || {
            let is_ready = servers.iter().all(|server| {
                server
                    .sh("systemctl is-active k3s-server && k3s kubectl get --raw /readyz")
                    .is_ok()
            });
            let is_healthy = members(h1).is_ok_and(|all| all.iter().all(|m| m["error"].is_null()));
            Ok((is_ready && is_healthy).then_some(()))
        },
    )?;

    control.apply_ok(&[])?;
    h1.sh("k3s kubectl create configmap after-repair --from-file /tmp/filler")?;
    wait_for_healthy_cluster(&servers, &[])
}
