//! The control host, which acts as a user's workstation and runs smartup against the other hosts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, Outcome, Running, until, yaml_host};
use serde_json::Value;

use super::{Site, WAIT_TIMEOUT, health_status, smartup, status, vip_holders};

/// The path of cluster.yaml on the control host.
pub const FILE: &str = "/root/cluster.yaml";

/// The control host, a lab host on which tests run smartup against the other hosts. The control
/// host has the lab's SSH key and trusts the SSH host keys of the other hosts.
pub struct Control<'a> {
    pub host: &'a Host,
}

impl<'a> Control<'a> {
    /// Prepares the lab host `name` as the control host, with `yaml` as cluster.yaml.
    pub fn on(lab: &'a Lab, name: &str, yaml: &str) -> Result<Self> {
        let mut known_hosts = String::new();
        for host in lab.hosts().iter().filter(|h| h.is_up()) {
            let key = host.read("/etc/ssh/ssh_host_ed25519_key.pub")?;
            known_hosts.extend([host.name(), ",", &host.ipv4().to_string(), " ", &key]);
        }
        let control = Self {
            host: lab.host(name)?,
        };
        control
            .host
            .write("/root/.ssh/known_hosts", 0o600, known_hosts)?;
        control.write_config(yaml)?;
        Ok(control)
    }

    /// Installs a `kubectl` wrapper on the control host that uses `/root/.kube/config`.
    pub fn install_kubectl(&self) -> Result<()> {
        let kubectl = "#!/bin/sh\nexport KUBECONFIG=/root/.kube/config\nexec k3s kubectl \"$@\"\n";
        // On a node, the path is a link to the k3s binary.
        self.host.run(["rm", "-f", "/usr/local/bin/kubectl"])?;
        self.host.write("/usr/local/bin/kubectl", 0o755, kubectl)
    }

    /// Replaces cluster.yaml on the control host.
    pub fn write_config(&self, yaml: &str) -> Result<()> {
        self.host.write(FILE, 0o644, yaml)
    }

    /// Runs `smartup apply --yes` with `args`, and returns the outcome without checking the exit
    /// code.
    pub fn apply(&self, args: &[&str]) -> Result<Outcome> {
        smartup(self.host, &[&["apply", "--yes", "-f", FILE], args].concat())
    }

    /// Runs `smartup apply --yes` with `args`, and returns stdout followed by stderr. Fails on a
    /// non-zero exit code.
    pub fn apply_ok(&self, args: &[&str]) -> Result<String> {
        let Outcome {
            code,
            stdout,
            stderr,
        } = self.apply(args)?;
        ensure!(
            code == 0,
            "smartup apply {}: exit code {code}\n{stdout}\n{stderr}",
            args.join(" ")
        );
        Ok(stdout + &stderr)
    }

    /// Runs `smartup plan --exit-code` with `args`.
    pub fn plan(&self, args: &[&str]) -> Result<Outcome> {
        smartup(
            self.host,
            &[&["plan", "--exit-code", "-f", FILE], args].concat(),
        )
    }

    /// Runs `smartup COMMAND -f cluster.yaml` with `args`.
    pub fn run(&self, command: &str, args: &[&str]) -> Result<Outcome> {
        smartup(self.host, &[&[command, "-f", FILE], args].concat())
    }

    /// Fails unless `smartup plan` reports no changes.
    pub fn ensure_converged(&self) -> Result<()> {
        let Outcome {
            code,
            stdout,
            stderr,
        } = self.plan(&[])?;
        ensure!(
            code == 0,
            "expected a plan without changes, got exit code {code}:\n{stdout}\n{stderr}"
        );
        Ok(())
    }
}

/// Returns a cluster.yaml for the current [`Site`]. `top` contains additional top-level keys, and
/// each item of `hosts` is the content of a host's braces.
pub fn yaml(top: &str, hosts: &[&str]) -> String {
    let hosts: String = hosts.iter().map(|host| yaml_host(host)).collect();
    let api = Site::current().api_keys();
    format!("{api}\nssh: {{user: root}}\n{top}\nhosts:\n{hosts}")
}

/// Parses the output of `--events json`, which has one event per line.
pub fn events(lines: &str) -> Result<Vec<Value>> {
    lines
        .lines()
        .map(|l| serde_json::from_str(l).with_context(|| format!("invalid event: {l}")))
        .collect()
}

/// Reads and returns all remaining events of a running command.
pub fn remaining_events(run: &mut Running) -> Result<Vec<Value>> {
    let mut events = Vec::new();
    while let Some(line) = run.line()? {
        events.push(serde_json::from_str(&line)?);
    }
    Ok(events)
}

/// Parses a report from `-o json`, and returns the outcome of each host by host name.
pub fn outcomes(report: &str) -> Result<BTreeMap<String, String>> {
    let report: Value =
        serde_json::from_str(report).with_context(|| format!("invalid report: {report}"))?;
    let parse_host = |host: &Value| {
        Some((
            host["host"].as_str()?.to_owned(),
            host["outcome"].as_str()?.to_owned(),
        ))
    };
    report
        .as_array()
        .into_iter()
        .flatten()
        .map(|h| parse_host(h).with_context(|| format!("invalid host entry: {h}")))
        .collect()
}

/// Waits until the hosts form a single healthy cluster that exactly one server initialized. Retries
/// are necessary because a kubelet can miss a heartbeat on a busy machine.
pub fn wait_for_healthy_cluster(servers: &[&Host], agents: &[&Host]) -> Result<()> {
    until("the hosts form one healthy cluster", WAIT_TIMEOUT, || {
        check_members(servers, agents)?;
        check_site_address(servers).map(Some)
    })
}

/// Like [`wait_for_healthy_cluster`], for a cluster that does not use the API address of the site.
pub fn wait_for_healthy_members(servers: &[&Host], agents: &[&Host]) -> Result<()> {
    until("the hosts form one healthy cluster", WAIT_TIMEOUT, || {
        check_members(servers, agents).map(Some)
    })
}

fn check_members(servers: &[&Host], agents: &[&Host]) -> Result<()> {
    let report = status(servers[0])?;
    let nodes = report["nodes"].as_array().cloned().unwrap_or_default();
    let names: BTreeSet<&str> = nodes.iter().filter_map(|n| n["name"].as_str()).collect();
    let expected: BTreeSet<&str> = servers.iter().chain(agents).map(|h| h.name()).collect();
    ensure!(
        names == expected && nodes.iter().all(|n| n["ready"] == "True"),
        "expected a Ready node for each host: {report:#}"
    );
    ensure!(report["api"]["reachable"] == true, "{report:#}");
    let members = report["etcd"].as_array().cloned().unwrap_or_default();
    let names: BTreeSet<&str> = members.iter().filter_map(|m| m["name"].as_str()).collect();
    let healthy = members
        .iter()
        .all(|m| m["learner"] == false && m["error"].is_null());
    ensure!(
        members.len() == servers.len() && names.len() == servers.len() && healthy,
        "expected one healthy voting etcd member per server: {report:#}"
    );
    let mut server_cas = BTreeSet::new();
    let mut initializers = 0;
    for server in servers {
        server_cas.insert(server.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")?);
        let membership: Value =
            serde_json::from_str(&server.read("/var/lib/smartup/membership.json")?)?;
        initializers += usize::from(membership["first"] == true);
    }
    ensure!(
        server_cas.len() == 1,
        "the servers have {} different CAs",
        server_cas.len()
    );
    ensure!(
        initializers == 1,
        "{initializers} hosts report that they started the cluster"
    );
    Ok(())
}

fn check_site_address(servers: &[&Host]) -> Result<()> {
    if Site::current().has_vip() {
        let holders = vip_holders(servers)?;
        ensure!(
            holders.len() == 1,
            "expected one server with the VIP: {holders:?}"
        );
    } else {
        for server in servers {
            let code = health_status(server)?;
            ensure!(code == "200", "{}: health status {code}", server.name());
        }
    }
    Ok(())
}
