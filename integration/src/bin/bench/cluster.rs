//! Creates and inspects lab clusters.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec, NETWORK, Variant, k3s_flags, until};

use crate::binary::Binary;
use crate::control::Control;
use crate::election::etcd_timing;

const READY_LIMIT: Duration = Duration::from_secs(240);
const WRITES_LIMIT: Duration = Duration::from_secs(120);
const PORT: u16 = 9443;
/// A fixed timeout keeps clusters comparable. By default, smartup measures the disks to choose it.
const ELECTION_TIMEOUT_MS: u32 = 1000;

/// The floating address.
pub fn vip() -> Ipv4Addr {
    let [a, b, c, _] = NETWORK.octets();
    Ipv4Addr::new(a, b, c, 200)
}

/// The API behind it.
pub fn api() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(vip()), PORT)
}

/// The hosts of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct Crew<'a> {
    /// The first one starts it.
    pub servers: &'a [Host],
    /// The others.
    pub agents: &'a [Host],
}

impl<'a> Crew<'a> {
    /// Three servers, and all others agents.
    pub fn of(lab: &'a Lab) -> Self {
        let (servers, agents) = lab.hosts().split_at(lab.hosts().len().min(3));
        Self { servers, agents }
    }

    /// The server that starts the cluster.
    pub fn first(&self) -> Result<&'a Host> {
        self.servers.first().context("a cluster has a server")
    }

    /// All, with their roles, in the order in which they start.
    pub fn roles(&self) -> impl Iterator<Item = (&'a Host, &'static str)> {
        let servers = self.servers.iter().map(|host| (host, "server"));
        servers.chain(self.agents.iter().map(|host| (host, "agent")))
    }
}

/// k3s's flags, as smartup sets them.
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

/// Boots Debian 12 hosts, because the baseline does not work with the keepalived of Debian 13.
pub fn boot(hosts: u8) -> Result<Lab> {
    let spec = LabSpec::hosts(0).and(hosts, Variant::Debian12);
    Lab::up(&spec.without_smartup())
}

/// Boots `hosts` hosts, and creates a cluster of three servers and any number of agent nodes.
pub fn create(binary: &Binary, hosts: u8) -> Result<Lab> {
    let lab = boot(hosts)?;
    run_with_config(&lab, binary, &["apply", "--yes"])?;
    settle(Crew::of(&lab).servers)?;
    Ok(lab)
}

/// Runs a smartup command with the cluster config of [`create`].
pub fn run_with_config(lab: &Lab, binary: &Binary, arguments: &[&str]) -> Result<()> {
    let control = Control::new(lab)?;
    let file = control.cluster_file(&Crew::of(lab), &etcd_timing(ELECTION_TIMEOUT_MS))?;
    control.run(binary.command(arguments, &file))
}

/// Waits until k3s is ready on every server.
pub fn settle(servers: &[Host]) -> Result<()> {
    for host in servers {
        until(
            &format!("k3s ready on {}", host.name()),
            READY_LIMIT,
            || {
                std::thread::sleep(Duration::from_millis(250)); // each question is a process on a busy machine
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

/// Since when a host's node is Ready, as Kubernetes tells a server; waits until it is.
pub fn node_ready(server: &Host, host: &Host) -> Result<Duration> {
    let line = "k3s kubectl wait --for=condition=Ready --timeout=0 node/$0 >&2
        date +%s -d \"$(k3s kubectl get node $0 -o 'jsonpath={.status.conditions[?(@.type==\"Ready\")].lastTransitionTime}')\"";
    let output = until(
        &format!("{}'s node Ready", host.name()),
        READY_LIMIT,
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

/// When systemd last began to start k3s in this role, and when k3s said that it was ready.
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

/// The median of so many measurements.
pub fn median_of(count: usize, mut measure: impl FnMut() -> Result<Duration>) -> Result<Duration> {
    let mut all = (0..count).map(|_| measure()).collect::<Result<Vec<_>>>()?;
    all.sort();
    all.get(count / 2).copied().context("nothing was measured")
}

/// Status of a server's etcd member, as `etcdctl endpoint status` has it.
pub fn etcd_status(server: &Host) -> Result<serde_json::Value> {
    let answer = integration::etcdctl(server, "endpoint status -w json")?;
    let endpoints: serde_json::Value = serde_json::from_str(&answer)?;
    endpoints
        .pointer("/0/Status")
        .cloned()
        .context("etcd reported no status")
}

/// Waits until all writes of so long a time, from now on, were acknowledged.
pub fn await_writes(writes: &Writes, calm: Duration) -> Result<()> {
    let since = now();
    until("writes go well", WRITES_LIMIT, || {
        Ok(writes.go_well_for(calm, since).then_some(()))
    })
}

/// Median time of three runs of `work`.
pub fn median_time(mut work: impl FnMut() -> Result<()>) -> Result<Duration> {
    median_of(3, || {
        let start = now();
        work()?;
        Ok(now().saturating_sub(start))
    })
}
