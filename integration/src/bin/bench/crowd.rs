//! A hundred hosts: three real servers, and agents in which something small stands in for k3s, as
//! two cores do not bear 97 kubelets. All that smartup compares is there: units, files, firewall,
//! and a node that is Ready in the API.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Result;
use integration::report::{Table, median, spread, yes};
use integration::{Host, Lab, LabSpec, until};
use serde_json::json;

use crate::cluster::{Crew, api, median_time, settle};
use crate::control::Control;
use crate::program::Program;
use crate::{mebibytes, row};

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

/// Measurements of one program.
#[derive(Debug, Clone, Copy)]
pub struct Crowd {
    /// Time of an `apply` that changes nothing.
    again: Duration,
    /// Time of a login on each host that does nothing.
    logins: Duration,
    /// Peak of the control side's memory in KiB, while the agents join or when nothing is changed.
    memory: u64,
}

/// Boots them, and makes them a cluster.
pub fn measure(program: &Program) -> Result<Crowd> {
    let lab = Lab::up(&LabSpec::hosts(HOSTS).without_smartup())?;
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
    control.apply(program, &control.cluster_file(&servers, PATIENCE)?)?;
    stand_in(crew.first()?, crew.agents)?;
    let file = control.cluster_file(&crew, PATIENCE)?;
    let join = program.command(&["apply", "--yes", "--parallel", FEW], &file);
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
    let unchanged = control.peak_memory(|| control.apply(program, &file))?;
    eprintln!("memory: {joining:?} while they join, {unchanged:?} when nothing is changed");
    let key = control.key().display().to_string();
    let crowd = Crowd {
        again: median_time(|| control.apply(program, &file))?,
        logins: median_time(|| control.run(["sh", "-c", LOGINS, &key]))?,
        memory: joining.largest.max(unchanged.largest),
    };
    eprintln!("{HOSTS} hosts: {crowd:.2?}");
    Ok(crowd)
}

/// This program's runs beside those of the baseline, if there are any.
pub fn table(ours: &[Crowd], baseline: &[Crowd]) -> Table {
    let mut rows = vec![program_row("this one", ours)];
    if !baseline.is_empty() {
        let [time, time_before] = [ours, baseline].map(|runs| median(&times(runs, |c| c.again)));
        let ratio = time.div_duration_f64(time_before);
        rows.push(program_row("the baseline", baseline));
        rows.push(row([
            "aim",
            &format!("{ratio:.2} of it, ≤ 0.4: {}", yes(ratio <= 0.4)),
            "",
            &format!("no more: {}", yes(memory(ours) <= memory(baseline))),
        ]));
    }
    Table {
        title: "A hundred hosts",
        head: row([
            "smartup",
            "`apply`, nothing to change",
            "logins that do nothing",
            "memory of the control side",
        ]),
        rows,
    }
}

fn program_row(name: &str, runs: &[Crowd]) -> Vec<String> {
    row([
        name,
        &spread(&times(runs, |crowd| crowd.again)),
        &spread(&times(runs, |crowd| crowd.logins)),
        &mebibytes(memory(runs)),
    ])
}

fn times(runs: &[Crowd], of: fn(&Crowd) -> Duration) -> Vec<Duration> {
    runs.iter().map(of).collect()
}

fn memory(runs: &[Crowd]) -> u64 {
    runs.iter().map(|run| run.memory).max().unwrap_or_default()
}

/// Replaces k3s on the agents, and gives each a node that is Ready.
fn stand_in(server: &Host, agents: &[Host]) -> Result<()> {
    let version = server.run(["k3s", "--version"])?;
    let ca = server.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")?;
    let kubeconfig = server
        .read("/etc/rancher/k3s/k3s.yaml")?
        .replace("127.0.0.1", &api().ip().to_string());
    let program = format!(
        "#!/bin/sh
case $* in
*--help) ;;
agent*)
    mkdir -p /var/lib/rancher/k3s/agent
    cat >/var/lib/rancher/k3s/agent/server-ca.crt <<'END'
{ca}END
    cat >/var/lib/rancher/k3s/agent/kubelet.kubeconfig <<'END'
{kubeconfig}END
    ln -sf kubelet.kubeconfig /var/lib/rancher/k3s/agent/k3scontroller.kubeconfig
    systemd-notify --ready
    exec sleep infinity ;;
--version) cat <<'END' ;;
{version}END
esac
"
    );
    let mut nodes = String::new();
    for agent in agents {
        agent.write("/usr/local/bin/k3s", 0o755, &program)?;
        let ready = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": agent.name() },
            "status": { "conditions": [{ "type": "Ready", "status": "True", "reason": "StandIn" }] },
        });
        writeln!(nodes, "---\n{ready}")?;
    }
    server
        .exec_with(["k3s", "kubectl", "create", "-f", "-"], nodes.as_bytes())?
        .checked()
        .map(drop)
}
