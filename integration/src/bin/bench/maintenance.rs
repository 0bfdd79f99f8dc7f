//! Measures smart updates with thousands of nodes. The server and the controller are real. The
//! nodes exist only as API objects, because no lab machine can run that many kubelets.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::report::{Table, mebibytes, median_f64, row, spread};
use integration::simulated_fleet::AUDIT;
use integration::{Host, Lab, LabSpec, smartup_command};

use crate::binary::Binary;
use crate::cluster::{api, median_of, vip, wait_for_servers};
use crate::simulate::Simulated;

/// The number of simulated nodes, which excludes the Node of the server.
const NODES: usize = 5000;
/// The length of the idle period in which the operator's API requests are counted.
const IDLE_PERIOD: Duration = Duration::from_secs(120);
/// Additional arguments for `smartup init` in the benchmark with simulated nodes. The arguments
/// keep Nodes without a kubelet Ready, provide enough pod CIDRs for all nodes, and write the
/// operator's requests to the audit log.
const ARGUMENTS: [&str; 4] = [
    "--k3s-arg=--kube-controller-manager-arg=node-monitor-grace-period=5h",
    "--k3s-arg=--kube-controller-manager-arg=node-cidr-mask-size=29",
    "--k3s-arg=--kube-apiserver-arg=audit-policy-file=/etc/audit.yaml",
    "--k3s-arg=--kube-apiserver-arg=audit-log-path=/var/log/audit.log",
];
/// An `UpdateManager` that suspends updates, because the simulated nodes have no update agent.
const UPDATE_MANAGER: &str = "
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata: {name: default, namespace: vz-maintenance-operator}
spec: {suspend: true}
";

/// The measurements of one run of the operator benchmark with simulated nodes.
#[derive(Debug, Clone)]
pub struct Updates {
    /// The measurements that the simulator took through the Kubernetes API.
    pub simulated: Simulated,
    /// The median duration of `smartup updates status`.
    pub status: Duration,
    /// The higher of the peak resident memory values of the two controller replicas, in KiB.
    pub memory: u64,
    /// The number of API requests that both controllers together send per idle minute.
    pub requests: f64,
}

/// Creates a cluster with one server, adds [`NODES`] simulated nodes, and measures the operator.
pub fn measure(binary: &Binary) -> Result<Updates> {
    let lab = Lab::up(&LabSpec::hosts(1).without_smartup())?;
    let host = lab.host("h1")?;
    host.write("/usr/local/bin/smartup", 0o755, &binary.content)?;
    host.write("/etc/audit.yaml", 0o600, AUDIT)?;
    host.run(smartup_command(
        &[&["init", "--vip", &vip().to_string()], &ARGUMENTS[..]].concat(),
    ))?;
    wait_for_servers(lab.hosts())?;
    start_controllers(host)?;

    let simulated = simulate(&lab, host)?;
    let status = || {
        let start = now();
        let output = host.run(["smartup", "updates", "status"])?;
        let elapsed = now().saturating_sub(start);
        ensure!(output.lines().count() > NODES, "{output}");
        Ok(elapsed)
    };
    let status = median_of(5, status)?;
    let before = requests(host)?;
    std::thread::sleep(IDLE_PERIOD);
    let requests = (requests(host)? - before) / IDLE_PERIOD.as_secs_f64() * 60.0;
    let updates = Updates {
        simulated,
        status,
        memory: memory(host)?,
        requests,
    };
    eprintln!("{NODES} nodes: {updates:.2?}");
    Ok(updates)
}

/// Installs the operator without the `DaemonSet` and the Jobs, which would run on the nodes.
fn start_controllers(host: &Host) -> Result<()> {
    let manifest = host.run(["smartup", "operator", "manifest"])?;
    let is_included = |document: &&str| {
        !["kind: DaemonSet", "kind: Job"]
            .iter()
            .any(|kind| document.lines().any(|line| line == *kind))
    };
    let documents: Vec<&str> = manifest.split("\n---\n").filter(is_included).collect();
    host.write("/root/operator.yaml", 0o600, documents.join("\n---\n"))?;
    host.write("/root/update-manager.yaml", 0o600, UPDATE_MANAGER)?;
    host.sh("k3s kubectl apply -f /root/operator.yaml
        k3s kubectl wait --for=condition=Established --timeout=60s crd/updatemanagers.maintenance.virtuozzo.io
        k3s kubectl apply -f /root/update-manager.yaml
        k3s kubectl -n vz-maintenance-operator rollout status deployment smartup-controller --timeout=240s")?;
    Ok(())
}

/// Runs `bench simulate` on the lab's probe host, and returns the measurements.
fn simulate(lab: &Lab, host: &Host) -> Result<Simulated> {
    let directory = tempfile::tempdir()?;
    let kubeconfig = directory.path().join("kubeconfig");
    let text = host
        .read("/etc/rancher/k3s/k3s.yaml")?
        .replace("127.0.0.1", &api().ip().to_string());
    std::fs::write(&kubeconfig, text)?;
    let executable = std::env::current_exe().context("cannot determine the path of this binary")?;
    let count = NODES.to_string();
    let mut command = lab.probe().command([
        executable.as_path(),
        Path::new("simulate"),
        &kubeconfig,
        Path::new(&count),
    ]);
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot simulate nodes")?;
    ensure!(
        output.status.success(),
        "the node simulator failed: {}",
        output.status
    );
    serde_json::from_slice(&output.stdout).context("invalid output of the node simulator")
}

/// Returns the number of API requests that the operator has sent so far, according to the audit
/// log.
fn requests(host: &Host) -> Result<f64> {
    host.sh("wc -l < /var/log/audit.log")?
        .trim()
        .parse()
        .context("invalid line count of the audit log")
}

fn memory(host: &Host) -> Result<u64> {
    let output = host.sh("for p in $(pgrep -f '[o]perator controller'); do awk '/^VmHWM:/ {print $2}' /proc/$p/status; done")?;
    let peaks: Vec<u64> = output
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()
        .with_context(|| output.clone())?;
    ensure!(peaks.len() == 2, "expected two controllers: {peaks:?}");
    peaks.into_iter().max().context("no controller is running")
}

/// Returns the report table of the operator benchmark with simulated nodes, with one row for each
/// measurement.
pub fn table(updates: &[Updates]) -> Table {
    let line = |name: &str, of: fn(&Updates) -> Duration| {
        let times: Vec<_> = updates.iter().map(of).collect();
        row([name, &spread(&times)])
    };
    let highest = |of: fn(&Updates) -> usize| updates.iter().map(of).max().unwrap_or_default();
    let memory = updates.iter().map(|u| u.memory).max().unwrap_or_default();
    let requests: Vec<f64> = updates.iter().map(|u| u.requests).collect();
    Table {
        title: "The operator with 5,000 nodes",
        head: row(["Measurement", "Result"]),
        rows: vec![
            line(
                "All NodeUpdates exist after the last Node is created",
                |u| u.simulated.made,
            ),
            line("The API accepts simultaneous reports from all nodes", |u| {
                u.simulated.reported
            }),
            line("The UpdateManager then shows all reports", |u| {
                u.simulated.settled
            }),
            row([
                "UpdateManager writes during the previous two rows",
                &highest(|u| u.simulated.writes).to_string(),
            ]),
            row([
                "UpdateManager size",
                &format!("{} KiB", highest(|u| u.simulated.bytes) / 1024),
            ]),
            line("The status reflects a changed maintenance window", |u| {
                u.simulated.window
            }),
            line("A ban reaches all NodeUpdates", |u| u.simulated.ban),
            line("The status reflects a changed node label", |u| {
                u.simulated.suspended
            }),
            line("`updates status`", |u| u.status),
            row(["Peak memory of a controller", &mebibytes(memory)]),
            row([
                "API requests of both controllers per idle minute",
                &format!("{:.0}", median_f64(&requests)),
            ]),
        ],
    }
}
