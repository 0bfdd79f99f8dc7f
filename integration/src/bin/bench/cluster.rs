//! Describes, boots and inspects lab clusters.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec, NETWORK, Variant, k3s_flags, until};

const READY_TIMEOUT: Duration = Duration::from_secs(240);
const WRITES_TIMEOUT: Duration = Duration::from_secs(120);
const PORT: u16 = 9443;

/// Returns the virtual IP (VIP) of the benchmark clusters.
pub fn vip() -> Ipv4Addr {
    let [a, b, c, _] = NETWORK.octets();
    Ipv4Addr::new(a, b, c, 200)
}

pub fn api() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(vip()), PORT)
}

/// The lab hosts of a benchmark cluster, divided into servers and agent nodes.
#[derive(Debug, Clone, Copy)]
pub struct ClusterHosts<'a> {
    /// The lab hosts that run as k3s servers. The first server initializes the cluster.
    pub servers: &'a [Host],
    /// The lab hosts that run as k3s agent nodes.
    pub agents: &'a [Host],
}

impl<'a> ClusterHosts<'a> {
    /// Assigns the first three lab hosts as servers, and the remaining hosts as agent nodes.
    pub fn of(lab: &'a Lab) -> Self {
        let (servers, agents) = lab.hosts().split_at(lab.hosts().len().min(3));
        Self { servers, agents }
    }

    /// Returns the server that initializes the cluster.
    pub fn first(&self) -> Result<&'a Host> {
        self.servers.first().context("the cluster has no server")
    }

    /// Returns each host with its k3s role, in startup order.
    pub fn roles(&self) -> impl Iterator<Item = (&'a Host, &'static str)> {
        self.servers
            .iter()
            .map(|host| (host, "server"))
            .chain(self.agents.iter().map(|host| (host, "agent")))
    }
}

/// Returns the k3s flags that smartup would set for `host`. `first` is true for the server that
/// initializes the cluster.
pub fn flags(host: &Host, role: &str, first: bool) -> String {
    let init = if first { "--cluster-init " } else { "" };
    let server = format!("{init}--tls-san={} --https-listen-port={PORT} ", vip());
    let server = if role == "server" { &server } else { "" };
    format!(
        "{server}--node-ip={} --flannel-iface=eth0 {}",
        host.ipv4(),
        k3s_flags().join(" ")
    )
}

/// Returns the cluster.yaml line that sets the etcd election timeout to `election` milliseconds,
/// and the heartbeat interval to a tenth of that timeout.
pub fn etcd_timing(election: u32) -> String {
    format!(
        "k3sArgs: [--etcd-arg=heartbeat-interval={}, --etcd-arg=election-timeout={election}]\n",
        election / 10
    )
}

/// Boots a lab of Debian 12 hosts, on which the published results were measured.
pub fn boot(hosts: u8) -> Result<Lab> {
    let spec = LabSpec::hosts(0).and(hosts, Variant::Debian12);
    Lab::up(&spec.without_smartup())
}

/// Waits until k3s is ready on every server.
pub fn wait_for_servers(servers: &[Host]) -> Result<()> {
    for host in servers {
        until(
            &format!("k3s ready on {}", host.name()),
            READY_TIMEOUT,
            || {
                std::thread::sleep(Duration::from_millis(250)); // Each check starts a process on a busy machine.
                let active = host.exec(["systemctl", "is-active", "k3s-server"])?.ok();
                Ok((active
                    && host
                        .exec(["k3s", "kubectl", "get", "--raw", "/readyz"])?
                        .ok())
                .then_some(()))
            },
        )?;
    }
    Ok(())
}

/// Waits until the node of `host` is Ready, and returns the time of that transition on the lab's
/// monotonic clock. Queries the API on `server`.
pub fn node_ready(server: &Host, host: &Host) -> Result<Duration> {
    let line = "k3s kubectl wait --for=condition=Ready --timeout=0 node/$0 >&2
        date +%s -d \"$(k3s kubectl get node $0 -o 'jsonpath={.status.conditions[?(@.type==\"Ready\")].lastTransitionTime}')\"";
    let output = until(
        &format!("{}'s node Ready", host.name()),
        READY_TIMEOUT,
        || {
            std::thread::sleep(Duration::from_millis(250));
            server.run(["sh", "-ec", line, host.name()]).map(Some)
        },
    )?;
    let since =
        UNIX_EPOCH
            + Duration::from_secs(output.trim().parse().with_context(|| {
                format!("invalid time of the node's Ready condition: {output:?}")
            })?);
    Ok(now().saturating_sub(since.elapsed().unwrap_or_default()))
}

/// Returns the monotonic times at which systemd last started the k3s unit for `role`, and at which
/// k3s reported readiness.
pub fn unit_start(host: &Host, role: &str) -> Result<Range<Duration>> {
    let timestamp = |name: &str| {
        let output = host.run([
            "systemctl",
            "show",
            &format!("k3s-{role}"),
            "--value",
            "-p",
            name,
        ])?;
        let microseconds = output
            .trim()
            .parse()
            .with_context(|| format!("systemd's {name} is {output:?}"))?;
        Ok::<_, anyhow::Error>(Duration::from_micros(microseconds))
    };
    Ok(timestamp("InactiveExitTimestampMonotonic")?..timestamp("ActiveEnterTimestampMonotonic")?)
}

pub fn median_of(count: usize, mut measure: impl FnMut() -> Result<Duration>) -> Result<Duration> {
    let mut all = (0..count).map(|_| measure()).collect::<Result<Vec<_>>>()?;
    all.sort();
    all.get(count / 2).copied().context("nothing was measured")
}

/// Returns the status of a server's etcd member, as reported by `etcdctl endpoint status`.
pub fn etcd_status(server: &Host) -> Result<serde_json::Value> {
    let output = integration::etcdctl(server, "endpoint status -w json")?;
    let endpoints: serde_json::Value = serde_json::from_str(&output)?;
    endpoints
        .pointer("/0/Status")
        .cloned()
        .context("etcd reported no status")
}

/// Waits until the API has acknowledged every write for a continuous `period`. Ignores writes from
/// before this call.
pub fn await_writes(writes: &Writes, period: Duration) -> Result<()> {
    let since = now();
    until("writes succeed", WRITES_TIMEOUT, || {
        Ok(writes.succeeded_for(period, since).then_some(()))
    })
}

/// Runs `work` three times, and returns the median duration.
pub fn median_time(mut work: impl FnMut() -> Result<()>) -> Result<Duration> {
    median_of(3, || {
        let start = now();
        work()?;
        Ok(now().saturating_sub(start))
    })
}
