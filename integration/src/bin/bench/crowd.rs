//! Measures `apply` on 100 hosts: three real servers, and 97 agent nodes on which a small script
//! replaces k3s, because two CPU cores cannot run 97 kubelets. The agent nodes have everything that
//! smartup checks: units, files, firewall rules and a Ready Node.

use std::ffi::OsStr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::report::{Table, mebibytes, row};
use integration::{Host, until};
use serde_json::json;

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, api, boot, median_time, wait_for_servers};
use crate::control::Control;

/// The number of hosts in the cluster of the large-cluster benchmark, including the three servers.
pub const HOSTS: u8 = 100;
/// A cluster.yaml line that keeps a Node Ready for five hours without a kubelet.
const LONG_GRACE_PERIOD: &str =
    "k3sArgs: [--kube-controller-manager-arg=node-monitor-grace-period=5h]\n";

/// The number of agent nodes that receive the smartup binary and are set up in parallel. A higher
/// number starves the servers, which share the same two CPU cores.
const JOIN_PARALLELISM: &str = "8";
/// The timeout for all attempts of a setup command. On two cores, the joins take about ten minutes.
const SETUP_TIMEOUT: Duration = Duration::from_mins(20);
/// A script that logs in to each host in `known_hosts` with the key `$0`. The script uses the same
/// parallelism as `apply`, and the cheapest key exchange.
const LOGINS: &str = "cut -d ' ' -f 1 .ssh/known_hosts | xargs -P 32 -I HOST ssh -i \"$0\" \
                      -o UserKnownHostsFile=.ssh/known_hosts -o KexAlgorithms=curve25519-sha256 \
                      root@HOST true";
/// A shell script that prints values that change if smartup modifies a host or restarts a unit.
const HOST_STATE: &str = "sha256sum /var/lib/smartup/journal.jsonl
    systemctl show -p Id,InvocationID k3s-server k3s-agent keepalived smartup-node";

/// The measurements of one smartup binary on a cluster of 100 hosts.
#[derive(Debug, Clone, Copy)]
pub struct Crowd {
    unchanged_apply: Duration,
    /// The median time to log in to all hosts over SSH and run `true`.
    logins: Duration,
    /// The peak memory of the largest process on the control host in KiB, while the agent nodes
    /// join or during an `apply` without changes.
    memory: u64,
}

/// Creates the cluster, and measures an `apply` without changes.
///
/// # Errors
/// Fails if `plan` keeps reporting a change, or if a measured `apply` changes a host.
pub fn measure(binary: &Binary) -> Result<Crowd> {
    let lab = boot(HOSTS)?;
    eprintln!("{HOSTS} hosts are up");
    let hosts = ClusterHosts::of(&lab);
    // Otherwise, the agent nodes starve the servers of CPU time, and the measurement includes the
    // wait for the lost VIP.
    hosts.servers.iter().try_for_each(Host::prioritize_cpu)?;
    let control = Control::new(&lab)?;
    let servers = ClusterHosts {
        agents: &[],
        ..hosts
    };
    control.apply(binary, &control.cluster_file(&servers, LONG_GRACE_PERIOD)?)?;
    install_fake_agents(hosts.first()?, hosts.agents)?;
    let file = control.cluster_file(&hosts, LONG_GRACE_PERIOD)?;
    let join = binary.command(&["apply", "--yes", "--parallel", JOIN_PARALLELISM], &file);
    let run_until_success = |condition: &str, command: &[&OsStr]| {
        until(condition, SETUP_TIMEOUT, || {
            control
                .run(command)
                .inspect_err(|error| eprintln!("retrying after error: {:.600}", error.to_string()))
                .map(Some)
        })
    };
    // Measure all attempts, because the last attempt may have little data left to send.
    let joining = control.peak_memory(|| run_until_success("the agents have joined", &join))?;
    wait_for_servers(hosts.servers)?;
    // The machine stays overloaded for a while after the joins, and `plan` reports a node as not
    // ready if the API does not respond in time.
    let plan = binary.command(&["plan", "--exit-code"], &file);
    run_until_success("`plan` reports no changes", &plan)?;
    let states = lab
        .hosts()
        .iter()
        .map(|host| host.sh(HOST_STATE))
        .collect::<Result<Vec<_>>>()?;
    let unchanged = control.peak_memory(|| control.apply(binary, &file))?;
    eprintln!("memory: {joining:?} while the agent nodes join, {unchanged:?} without changes");
    let key = control.key().display().to_string();
    let crowd = Crowd {
        unchanged_apply: median_time(|| control.apply(binary, &file))?,
        logins: median_time(|| control.run(["sh", "-c", LOGINS, &key]))?,
        memory: joining.largest.max(unchanged.largest),
    };
    for (host, before) in lab.hosts().iter().zip(states) {
        let after = host.sh(HOST_STATE)?;
        ensure!(
            after == before,
            "`apply` changed {} from {before:?} to {after:?}",
            host.name()
        );
    }
    Ok(crowd)
}

/// Returns the report table of the benchmark with 100 hosts, with one row for each run.
pub fn table(results: &[Crowd]) -> Table {
    let cells = |crowd: &Crowd| {
        let ratio = crowd.unchanged_apply.div_duration_f64(crowd.logins);
        vec![
            format!("{:.2} s", crowd.unchanged_apply.as_secs_f64()),
            format!("{:.2} s", crowd.logins.as_secs_f64()),
            format!("{ratio:.2}"),
            mebibytes(crowd.memory),
        ]
    };

    Table {
        title: "100 hosts",
        head: row([
            "Unchanged `apply`",
            "SSH logins",
            "Ratio",
            "Peak memory on the workstation",
        ]),
        rows: results.iter().map(cells).collect(),
    }
}

/// Replaces k3s on the agent nodes with a script that registers a Ready Node and its Lease.
///
/// The Node must not exist before the join, because smartup would remove the Node as stale. smartup
/// also requires a Lease that was renewed after k3s started.
fn install_fake_agents(server: &Host, agents: &[Host]) -> Result<()> {
    let version = server.run(["k3s", "--version"])?;
    let release = version
        .split_whitespace()
        .nth(2)
        .with_context(|| format!("invalid output of `k3s --version`: {version:?}"))?;
    let tls = |file: &str| server.read(&format!("/var/lib/rancher/k3s/server/tls/{file}"));
    let ca = tls("server-ca.crt")?;
    let (certificate, key) = (tls("client-admin.crt")?, tls("client-admin.key")?);
    let address = api();
    let kubeconfig = server
        .read("/etc/rancher/k3s/k3s.yaml")?
        .replace("127.0.0.1", &address.ip().to_string());
    for agent in agents {
        let name = agent.name();
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": name },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": agent.ipv4().to_string() }],
                "conditions": [{ "type": "Ready", "status": "True", "reason": "StandIn" }],
                "nodeInfo": { "kubeletVersion": release },
            },
        });
        let script = format!(
            r#"#!/bin/sh
request() {{
    path=$1
    shift
    curl -fs -m 10 -o /dev/null --cacert server-ca.crt --cert ./admin.pem "$@" "https://{address}$path"
}}
register() {{
    request /api/v1/nodes/{name} ||
        request /api/v1/nodes -H 'Content-Type: application/json' -d '{node}'
}}
renew() {{
    request '/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}?fieldManager=bench' \
        -X PATCH -H 'Content-Type: application/apply-patch+yaml' --data-binary "
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {{name: {name}}}
spec: {{renewTime: '$(date -u +%Y-%m-%dT%H:%M:%S.%6NZ)'}}"
}}
case $* in
*--help) ;;
agent*)
    mkdir -p /var/lib/rancher/k3s/agent
    cd /var/lib/rancher/k3s/agent
    cat >server-ca.crt <<'END'
{ca}END
    cat >admin.pem <<'END'
{certificate}{key}END
    cat >kubelet.kubeconfig <<'END'
{kubeconfig}END
    ln -sf kubelet.kubeconfig k3scontroller.kubeconfig
    until register && renew; do sleep 1; done
    systemd-notify --ready
    exec sleep infinity ;;
--version) cat <<'END' ;;
{version}END
esac
"#
        );
        agent.write("/usr/local/bin/k3s", 0o755, script)?;
    }
    Ok(())
}
