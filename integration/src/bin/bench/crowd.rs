//! A hundred hosts: three real servers, and agents in which something small stands in for k3s, as
//! two cores do not bear 97 kubelets. All that smartup compares is there: units, files, firewall,
//! and a node that is Ready in the API.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::report::{Table, mebibytes, row};
use integration::{Host, until};
use serde_json::json;

use crate::binary::Binary;
use crate::cluster::{Crew, api, boot, median_time, settle};
use crate::compared::{Build, Compared};
use crate::control::Control;
use crate::target::{Limit, Target, Unit};

/// How many there are.
pub const HOSTS: u8 = 100;
/// A node that nobody looks after stays Ready for as long.
const PATIENCE: &str = "k3sArgs: [--kube-controller-manager-arg=node-monitor-grace-period=5h]\n";

/// So many take smartup in and change themselves at a time: more, and the servers on the same two
/// cores fall behind.
const FEW: &str = "8";
const LIMIT: Duration = Duration::from_secs(600);
/// A login on each host of `known_hosts` with the key `$0`, as many at a time as `apply` makes, and
/// with the cheapest key exchange.
const LOGINS: &str = "cut -d ' ' -f 1 .ssh/known_hosts | xargs -P 32 -I HOST ssh -i \"$0\" \
                      -o UserKnownHostsFile=.ssh/known_hosts -o KexAlgorithms=curve25519-sha256 \
                      root@HOST true";
/// Prints values that change if smartup modifies a host or restarts a unit.
const HOST_STATE: &str = "sha256sum /var/lib/smartup/journal.jsonl
    systemctl show -p Id,InvocationID k3s-server k3s-agent keepalived smartup-node-filter";

/// Measurements of one binary.
#[derive(Debug, Clone, Copy)]
pub struct Crowd {
    /// Time of an `apply` that changes nothing.
    again: Duration,
    /// Time of a login on each host that does nothing.
    logins: Duration,
    /// Peak of the control side's memory in KiB, while the agents join or when nothing is changed.
    memory: u64,
}

/// Creates the cluster, and measures an `apply` without changes.
///
/// # Errors
/// Fails if `plan` reports a change, or if a measured `apply` changes a host.
pub fn measure(binary: &Binary) -> Result<Crowd> {
    let lab = boot(HOSTS)?;
    eprintln!("{HOSTS} hosts are up");
    let crew = Crew::of(&lab);
    // or the agents' work starves them: the VIP goes, and the wait for it would be measured
    crew.servers
        .iter()
        .try_for_each(Host::prefer_on_processors)?;
    let control = Control::new(&lab)?;
    let servers = Crew {
        agents: &[],
        ..crew
    };
    control.apply(binary, &control.cluster_file(&servers, PATIENCE)?)?;
    stand_in(crew.first()?, crew.agents)?;
    let file = control.cluster_file(&crew, PATIENCE)?;
    let join = binary.command(&["apply", "--yes", "--parallel", FEW], &file);
    // all runs count, not only the last one, which may have had little left to send
    let joining = control.peak_memory(|| {
        until("the agents have joined", LIMIT, || {
            control
                .run(&join)
                .inspect_err(|error| eprintln!("once more, after {:.600}", error.to_string()))
                .map(Some)
        })
    })?;
    settle(crew.servers)?;
    control
        .run(binary.command(&["plan", "--exit-code"], &file))
        .context("the cluster differs from its config")?;
    let states = lab.hosts().iter().map(|host| host.sh(HOST_STATE));
    let states = states.collect::<Result<Vec<_>>>()?;
    let unchanged = control.peak_memory(|| control.apply(binary, &file))?;
    eprintln!("memory: {joining:?} while they join, {unchanged:?} when nothing is changed");
    let key = control.key().display().to_string();
    let crowd = Crowd {
        again: median_time(|| control.apply(binary, &file))?,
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

/// Returns the target for the duration of `apply`.
pub fn targets(results: &Compared<Crowd>) -> Vec<Target> {
    let limit = Limit::Times {
        factor: 1.5,
        name: "SSH logins",
        value: results.median(Build::Current, |crowd| Some(crowd.logins.as_secs_f64())),
    };
    vec![Target::of(
        "Unchanged `apply` on 100 hosts",
        Unit::Seconds,
        limit,
        results,
        |crowd| crowd.again.as_secs_f64(),
    )]
}

/// Returns a table with one row for each run.
pub fn table(results: &Compared<Crowd>) -> Table {
    Table {
        title: "100 hosts",
        head: row([
            "Build",
            "Unchanged `apply`",
            "SSH logins",
            "Ratio",
            "Peak memory on the workstation",
        ]),
        rows: results.rows(|crowd| {
            [
                Unit::Seconds.format(Some(crowd.again.as_secs_f64())),
                Unit::Seconds.format(Some(crowd.logins.as_secs_f64())),
                format!("{:.2}", crowd.again.div_duration_f64(crowd.logins)),
                mebibytes(crowd.memory),
            ]
        }),
    }
}

/// Replaces k3s on the agent nodes with a script that registers a Ready Node and its Lease.
///
/// The Node must not exist before the join, because smartup would remove the Node as stale. smartup
/// also requires a Lease that was renewed after k3s started.
fn stand_in(server: &Host, agents: &[Host]) -> Result<()> {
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
