//! The cluster of the soak test, with the clients that observe the cluster and the checks of the
//! invariants.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use integration::requests::{deploy_applications, wait_for_services};
use integration::snapshot::Snapshot;
use integration::watch::Watch;
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec, NETWORK, until, yaml_host};
use serde_json::Value;

/// The size of the k3s disk in MiB, which is large enough for etcd and the images.
const K3S_DISK: u32 = 928;
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);
const FILE: &str = "/root/cluster.yaml";
/// Makes the client pods critical. After a full disk, the kubelet rejects all other pods for five
/// minutes, so the node would have no client.
const CRITICAL_CLIENTS: &str = r#"k3s kubectl -n default patch daemonset client \
    -p '{"spec": {"template": {"spec": {"priorityClassName": "system-node-critical"}}}}'"#;

/// The hosts of a cluster with three servers and one agent node.
#[derive(Debug)]
pub struct Cluster {
    /// The servers, which run etcd, the API server and keepalived.
    pub servers: Vec<Host>,
    /// The only agent node of the soak test's cluster.
    pub agent: Host,
}

impl Cluster {
    /// Returns the servers, followed by the agent node.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.servers.iter().chain([&self.agent])
    }

    fn first(&self) -> Result<&Host> {
        self.servers.first().context("the cluster has no server")
    }
}

/// A lab with a cluster that runs applications and receives continuous writes.
#[derive(Debug)]
pub struct Site {
    // The fields are dropped in this order, so the clients stop before the lab is removed.
    /// The background client that continuously writes to the Kubernetes API through the VIP.
    pub writes: Writes,
    /// The watcher that records which servers hold the VIP.
    pub watch: Watch,
    cluster: Cluster,
    /// The host that has cluster.yaml and runs smartup.
    control: Host,
    /// The files and firewall rules of each host before the first fault.
    before: Vec<State>,
    _lab: Lab,
}

/// The files and firewall rules of a host, which no fault may change permanently.
#[derive(Debug, PartialEq, Eq)]
struct State {
    files: Snapshot,
    firewall: Snapshot,
}

impl State {
    fn of(host: &Host) -> Result<Self> {
        // k3s, pods and the operating system continuously write to the other directories.
        let files = host
            .tree_snapshot()?
            .filter(|path| path.starts_with("/etc/") || path.starts_with("/usr/local/"));
        Ok(Self {
            files,
            firewall: host.firewall_snapshot()?,
        })
    }
}

impl Site {
    /// Boots the hosts, creates a cluster with `smartup apply`, deploys the applications, and
    /// starts the writes.
    pub fn create() -> Result<Self> {
        let lab = Lab::up(&LabSpec::hosts(5).k3s_disk(K3S_DISK))?;
        let [servers @ .., agent, control] = lab.hosts() else {
            bail!("the lab must have five hosts")
        };
        let (cluster, control) = (
            Cluster {
                servers: servers.to_vec(),
                agent: agent.clone(),
            },
            control.clone(),
        );
        let first = cluster.first()?;
        let vip = Ipv4Addr::from(u32::from(NETWORK) + 200);
        let mut known_hosts = String::new();
        let mut file = format!("vip: {vip}\nssh: {{user: root}}\nhosts:\n");
        for host in cluster.hosts() {
            let name = host.name();
            known_hosts.extend([name, " ", &host.read("/etc/ssh/ssh_host_ed25519_key.pub")?]);
            let role = if name == cluster.agent.name() {
                "agent"
            } else {
                "server"
            };
            file.push_str(&yaml_host(&format!("{name}, role: {role}")));
        }
        control.write("/root/.ssh/known_hosts", 0o600, known_hosts)?;
        control.write(FILE, 0o644, file)?;
        control.run(["smartup", "apply", "--yes", "-f", FILE])?;

        deploy_applications(first, crate::RECOVERY_TIMEOUT)?;
        first.sh(CRITICAL_CLIENTS)?;

        let writes = Writes::start(lab.probe(), first, SocketAddr::new(IpAddr::V4(vip), 9443))?;
        let watch = Watch::start(&cluster.servers, IpAddr::V4(vip));
        let mut site = Self {
            writes,
            watch,
            cluster,
            control,
            before: Vec::new(),
            _lab: lab,
        };
        site.wait_until_healthy(crate::RECOVERY_TIMEOUT)?;
        site.wait_for_applications(crate::RECOVERY_TIMEOUT)?;
        site.wait_until_converged()?;
        site.before = site.states()?;
        Ok(site)
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn states(&self) -> Result<Vec<State>> {
        self.cluster.hosts().map(State::of).collect()
    }

    /// Waits until exactly one host has the VIP.
    pub fn wait_for_single_vip_holder(&self, timeout: Duration) -> Result<()> {
        until("one host has the VIP", timeout, || {
            let holders = self.watch.holders();
            ensure!(holders.len() == 1, "hosts with the VIP: {holders:?}");
            Ok(Some(()))
        })
    }

    /// Waits until every etcd member is healthy, every API server is ready, every node is Ready
    /// with a recently renewed Lease, and no systemd unit has failed.
    pub fn wait_until_healthy(&self, timeout: Duration) -> Result<()> {
        let since = unix_now();
        until("the cluster is healthy", timeout, || {
            for host in self.cluster.hosts() {
                let failed = host.run([
                    "systemctl",
                    "list-units",
                    "--failed",
                    "--plain",
                    "--no-legend",
                ])?;
                ensure!(
                    failed.trim().is_empty(),
                    "{}: failed units: {failed}",
                    host.name()
                );
            }
            for server in &self.cluster.servers {
                server.run(["k3s", "kubectl", "get", "--raw", "/readyz"])?;
            }
            self.check_nodes(since)?;
            self.check_etcd()?;
            Ok(Some(()))
        })
    }

    /// Checks that every node is Ready and has renewed its Lease since the Unix time `since`. The
    /// Ready condition alone can be a minute old.
    fn check_nodes(&self, since: u64) -> Result<()> {
        let first = self.cluster.first()?;
        for host in self.cluster.hosts() {
            first.run([
                "k3s",
                "kubectl",
                "wait",
                "--for=condition=Ready",
                "--timeout=0",
                &format!("node/{}", host.name()),
            ])?;
            let renewed = first.lease_renewed(host.name())?;
            ensure!(
                (since..=unix_now() + 1).contains(&renewed),
                "{} last renewed its Lease at {renewed}, but expected a renewal since {since}",
                host.name()
            );
        }
        Ok(())
    }

    fn check_etcd(&self) -> Result<()> {
        let first = self.cluster.first()?;
        let status: Value = serde_json::from_str(&first.run(["smartup", "status", "-o", "json"])?)?;
        let members = status["etcd"]
            .as_array()
            .context("the status has no etcd members")?;
        let healthy = members
            .iter()
            .filter(|m| m["learner"] == false && m["error"].is_null())
            .count();
        ensure!(
            members.len() == self.cluster.servers.len() && healthy == members.len(),
            "etcd: {members:?}"
        );
        Ok(())
    }

    /// Waits until the applications have all their replicas, and then until the client on every
    /// node reaches DNS, the Kubernetes API and both applications. `timeout` applies to each wait.
    pub fn wait_for_applications(&self, timeout: Duration) -> Result<()> {
        let first = self.cluster.first()?;
        until("the applications have all replicas", timeout, || {
            for workload in ["deployment/web", "deployment/single", "daemonset/client"] {
                first.sh(&format!(
                    "k3s kubectl -n default rollout status --timeout=10s {workload}"
                ))?;
            }
            Ok(Some(()))
        })?;

        let hosts: Vec<&Host> = self.cluster.hosts().collect();
        wait_for_services(&hosts, timeout)
    }

    /// Fails if an acknowledged write is missing from the cluster.
    pub fn check_no_lost_writes(&self) -> Result<()> {
        self.writes.verify_persisted(self.cluster.first()?)
    }

    /// Waits until `smartup plan` reports no changes. Retries are necessary because the API can
    /// respond late on a busy machine.
    pub fn wait_until_converged(&self) -> Result<()> {
        let plan = ["smartup", "plan", "--exit-code", "-f", FILE];
        until("smartup plan reports no changes", CONVERGE_TIMEOUT, || {
            self.control.run(plan).map(|_| Some(()))
        })
    }

    /// Fails if a system file or a firewall rule differs from the state before the first fault.
    pub fn check_hosts_unchanged(&self) -> Result<()> {
        for ((initial, current), host) in self
            .before
            .iter()
            .zip(self.states()?)
            .zip(self.cluster.hosts())
        {
            let (files, firewall) = (
                initial.files.diff(&current.files),
                initial.firewall.diff(&current.firewall),
            );
            ensure!(
                files.is_empty() && firewall.is_empty(),
                "{} differs from the initial state:\n{files}{firewall}",
                host.name()
            );
        }
        Ok(())
    }

    /// Prints the VIP changes with the number of seconds after `since`, and the errors of
    /// unacknowledged writes. `+h2` means that h2 acquired the VIP, and `-h1` means that h1
    /// released the VIP.
    pub fn print_observations(&self, since: Duration) {
        let moves = self
            .watch
            .changes()
            .into_iter()
            .filter(|change| change.at >= since)
            .map(|change| {
                let sign = if change.holds { '+' } else { '-' };
                format!(
                    " {sign}{} {:.2}",
                    change.host,
                    change.at.saturating_sub(since).as_secs_f64()
                )
            });
        let reasons = self
            .writes
            .failure_reasons(since)
            .into_iter()
            .map(|(reason, count)| format!("; {count} writes: {reason}"));
        let summary: String = moves.chain(reasons).collect();
        if !summary.is_empty() {
            eprintln!("        {summary}");
        }
    }

    /// Prints the last 80 log lines of k3s and keepalived from each running host, after the list
    /// of pods.
    pub fn print_logs(&self) {
        let list = "timeout 20 k3s kubectl get pods --all-namespaces -o wide";
        if let Some(pods) = self
            .cluster
            .servers
            .iter()
            .find_map(|server| server.sh(list).ok())
        {
            eprintln!("{pods}");
        }

        for host in self.cluster.hosts().filter(|host| host.is_up()) {
            let log = host.run([
                "journalctl",
                "--no-pager",
                "-o",
                "short-precise",
                "-n",
                "80",
                "-u",
                "k3s-*",
                "-u",
                "keepalived",
            ]);
            eprintln!(
                "--- {}\n{}",
                host.name(),
                log.unwrap_or_else(|error| format!("{error:#}"))
            );
        }
    }
}

fn unix_now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_secs())
}
