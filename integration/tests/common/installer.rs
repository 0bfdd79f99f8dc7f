//! Sets up k3s without smartup, in the layout of the k3s install script, and observes such hosts.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, Outcome, k3s_flags, until};
use serde_json::Value;

use super::{Control, FILE, VIP, WAIT_TIMEOUT, outcomes, updating, vip_holders};

/// The k3s server token of the test clusters that are set up without smartup.
pub const TOKEN: &str = "a-secret-of-the-installer";
/// The default config file of k3s.
pub const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
/// The name of the systemd unit that the k3s install script creates on a server.
pub const SERVER_UNIT: &str = "k3s.service";
/// The name of the systemd unit that the k3s install script creates on an agent node.
pub const AGENT_UNIT: &str = "k3s-agent.service";

/// Returns the fixture directory `k3s-installs`, which contains one subdirectory per test case.
pub fn cases() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fixtures/k3s-installs")
}

/// Reads the fixture file at `path`, which is relative to the [`cases`] directory.
pub fn case(path: &str) -> Result<String> {
    let path = cases().join(path);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Writes a unit and an environment file like those of the install script, and starts k3s. k3sup
/// and k3s-ansible also run that script. An empty `config` creates no config file.
pub fn install(host: &Host, role: &str, arguments: &[&str], env: &str, config: &str) -> Result<()> {
    let unit = if role == "server" {
        SERVER_UNIT
    } else {
        AGENT_UNIT
    };
    let arguments: Vec<String> = arguments
        .iter()
        .map(|argument| format!("\t'{argument}' \\\n"))
        .collect();
    let arguments = arguments.concat();
    let text = format!(
        "[Unit]\nDescription=Lightweight Kubernetes\nWants=network-online.target\nAfter=network-online.target\n\n\
         [Install]\nWantedBy=multi-user.target\n\n[Service]\nType=notify\nEnvironmentFile=-/etc/default/%N\n\
         EnvironmentFile=-/etc/sysconfig/%N\nEnvironmentFile=-/etc/systemd/system/{unit}.env\nKillMode=process\n\
         Delegate=yes\nLimitNOFILE=1048576\nTasksMax=infinity\nTimeoutStartSec=0\nRestart=always\nRestartSec=5s\n\
         ExecStart=/usr/local/bin/k3s \\\n    {role} \\\n{arguments}\n"
    );
    host.write(&format!("/etc/systemd/system/{unit}.env"), 0o600, env)?;
    if !config.is_empty() {
        host.write(CONFIG, 0o600, config)?;
    }
    start_unit(host, unit, &text)
}

/// Writes, enables and starts a k3s unit.
pub fn start_unit(host: &Host, unit: &str, text: &str) -> Result<()> {
    host.write(&format!("/etc/systemd/system/{unit}"), 0o644, text)?;
    allow_all_traffic(host)?;
    let log = || {
        host.run(["journalctl", "-n", "30", "-u", unit])
            .unwrap_or_default()
    };
    host.run(["systemctl", "enable", "-q", "--now", unit])
        .with_context(log)
        .map(drop)
}

/// Makes a running firewalld accept all traffic. A stopped firewalld stays stopped.
pub fn allow_all_traffic(host: &Host) -> Result<()> {
    if is_active(host, "firewalld")? {
        host.run(["firewall-cmd", "-q", "--set-default-zone=trusted"])?;
    }
    Ok(())
}

/// Returns the kubelet arguments that this machine requires, as a line of a k3s config file.
pub fn kubelet_settings() -> String {
    let arguments: Vec<&str> = k3s_flags()
        .iter()
        .filter_map(|flag| flag.strip_prefix("--kubelet-arg="))
        .collect();
    format!("kubelet-arg: [{}]\n", arguments.join(", "))
}

/// Returns the URL of a server that listens on the default port of k3s.
pub fn url(server: &Host) -> String {
    format!("https://{}:6443", server.ipv4())
}

/// Runs kubectl on a server. A shell interprets `line`.
pub fn kubectl(server: &Host, line: &str) -> Result<String> {
    server.sh(&format!("k3s kubectl {line}"))
}

/// Returns the result of `kubectl get` for `description`.
pub fn kubectl_get(server: &Host, description: &str) -> Result<Value> {
    let json = kubectl(server, &format!("get {description} -o json"))?;
    Ok(serde_json::from_str(&json)?)
}

/// Waits until the cluster has exactly `count` nodes that are Ready and have reported their
/// arguments.
pub fn wait_for_nodes(server: &Host, count: usize) -> Result<()> {
    until(&format!("{count} nodes are Ready"), WAIT_TIMEOUT, || {
        let list = kubectl_get(server, "nodes")?;
        let nodes = list["items"].as_array().context("no list of nodes")?;
        let is_up = |node: &Value| {
            updating::is_ready(node)
                && node["metadata"]["annotations"]["k3s.io/node-args"].is_string()
        };
        Ok((nodes.len() == count && nodes.iter().all(is_up)).then_some(()))
    })
}

/// Waits until `server` holds the VIP.
pub fn wait_for_vip(server: &Host) -> Result<()> {
    until(
        &format!("{} holds the VIP", server.name()),
        WAIT_TIMEOUT,
        || Ok((!vip_holders(&[server])?.is_empty()).then_some(())),
    )
}

/// Restarts k3s on `host`, and waits until the node renews its Lease. The Ready condition alone can
/// date from before the restart.
pub fn restart(server: &Host, host: &Host, unit: &str) -> Result<()> {
    host.run(["timeout", "180", "systemctl", "restart", unit])?;
    wait_for_lease(server, host)
}

/// Waits until the kubelet on `host` renews its Lease again.
pub fn wait_for_lease(server: &Host, host: &Host) -> Result<()> {
    let restarted = unix_time(host)?;
    until(
        &format!("{} renews its Lease", host.name()),
        WAIT_TIMEOUT,
        || Ok((server.lease_renewed(host.name())? > restarted).then_some(())),
    )
}

/// Returns the current time on a lab host, in seconds since the Unix epoch.
pub fn unix_time(host: &Host) -> Result<u64> {
    Ok(host.run(["date", "+%s"])?.trim().parse()?)
}

pub fn is_active(host: &Host, unit: &str) -> Result<bool> {
    Ok(host.exec(["systemctl", "is-active", "-q", unit])?.ok())
}

/// Returns the ID of the unit's main process. Fails if the unit has no such process.
pub fn main_pid(host: &Host, unit: &str) -> Result<u32> {
    let pid: u32 = host
        .run(["systemctl", "show", "-P", "MainPID", unit])?
        .trim()
        .parse()?;
    ensure!(pid != 0, "{unit} is not running on {}", host.name());
    Ok(pid)
}

/// Returns the path, mode and checksum of each k3s unit, environment file and config file, except
/// for the files that smartup adds.
pub fn original_files(host: &Host) -> Result<String> {
    host.sh(
        r"find /etc -type f ! -name '*smartup*' '(' -path '/etc/systemd/system/k3s*' \
            -o -path '/etc/rancher/k3s/config.yaml*' -o -path '/etc/k3s*' ')' \
            -printf '%m ' -exec sha256sum {} ';' | sort",
    )
}

/// Returns the paths of smartup's files in `/etc` and of the membership record, in sorted order.
pub fn smartup_files(host: &Host) -> Result<Vec<String>> {
    let found = host.sh(
        "find /etc /var/lib/smartup/membership.json -type f -path '*smartup*' 2>/dev/null | sort",
    )?;
    Ok(found.lines().map(str::to_owned).collect())
}

/// Prepares the lab host `name` as a control host that has no cluster.yaml yet.
pub fn workstation<'a>(lab: &'a Lab, name: &str) -> Result<Control<'a>> {
    let control = Control::on(lab, name, "")?;
    control.host.run(["rm", FILE])?;
    Ok(control)
}

/// Runs the dry run of `adopt` that generates the cluster config from the cluster of h1.
pub fn generate_config(control: &Control<'_>) -> Result<Outcome> {
    control.run(
        "adopt",
        &["--dry-run", "--write-config", "--vip", VIP, "root@h1"],
    )
}

/// Runs `smartup adopt` for the hosts in cluster.yaml. Returns the outcome of each host, sorted by
/// address.
pub fn adopt(control: &Control<'_>) -> Result<Vec<String>> {
    let report = control.run("adopt", &["--yes", "-o", "json"])?.checked()?;
    Ok(outcomes(&report)?.into_values().collect())
}

/// Appends a server without host-specific settings to the generated cluster config.
pub fn add_server(control: &Control<'_>, server: &Host) -> Result<()> {
    let config = control.host.read(FILE)?;
    control.write_config(&format!(
        "{config}  - {{host: {}, role: server}}\n",
        server.ipv4()
    ))
}
