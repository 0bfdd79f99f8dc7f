//! Installs k3s manually, one server at a time, with the same k3s flags as smartup and no other
//! setup.

use anyhow::{Context as _, Result};
use integration::{Host, Lab};

use crate::cluster::{ClusterHosts, api, flags};

const UNIT: &str = include_str!("../../../../ansible/templates/k3s.service.j2");
/// The token with which servers and agent nodes join the cluster.
pub const TOKEN: &str = "a-secret-of-the-bench";

/// Makes firewalld accept all traffic on every host, because the manual installation opens no
/// ports.
pub fn prepare(lab: &Lab) -> Result<()> {
    lab.hosts().iter().try_for_each(|host| {
        host.run(["firewall-cmd", "--set-default-zone=trusted"])
            .map(drop)
    })
}

/// Starts k3s over SSH, first on the servers and then on the agent nodes. Waits until the API of
/// each server is ready before starting the next host.
pub fn start(hosts: &ClusterHosts<'_>) -> Result<()> {
    let first = hosts.first()?;
    for (host, role) in hosts.roles() {
        let join = if host.name() == first.name() {
            String::new()
        } else {
            format!("K3S_URL=https://{}:{}\n", first.ipv4(), api().port())
        };
        let env = format!(
            "K3S_TOKEN={TOKEN}\n{join}K3S_EXTRA_FLAGS=\"{}\"",
            flags(host, role, join.is_empty())
        );
        start_one(host, role, &env)?;
    }
    Ok(())
}

fn start_one(host: &Host, role: &str, env: &str) -> Result<()> {
    let unit = UNIT.replace("{{ role }}", role);
    let ready = if role == "server" {
        "until k3s kubectl get --raw /readyz; do sleep 0.1; done >/dev/null 2>&1"
    } else {
        ""
    };
    let script = format!(
        "set -e
cat >/etc/systemd/system/k3s-{role}.service <<'END'
{unit}
END
mkdir -p /etc/k3s
umask 077
cat >/etc/k3s/k3s-{role}.env <<'END'
{env}
END
systemctl daemon-reload
systemctl enable --now k3s-{role}
{ready}"
    );
    host.ssh(&script)?
        .checked()
        .map(drop)
        .with_context(|| format!("{}: cannot start k3s manually", host.name()))
}
