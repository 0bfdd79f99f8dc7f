//! Measures the network latency, the disk latency and the CPU load that determine the etcd timing.

use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::path::Path;
use std::time::Duration;

use config::{EtcdTiming, ServerLatency};
use futures::future::join_all;
use system::{Context as _, Machine, Result};
use tokio::time::Instant;

/// The port for traffic between etcd members.
const PEER_PORT: u16 = 2380;
/// The number of round-trip time probes per server. The fastest probe counts, because the first
/// probe waits for ARP.
const PROBE_COUNT: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the shortest etcd timing that is safe for this host, based on its disk latency, its CPU
/// load and the round-trip time to `servers`.
///
/// # Errors
/// Fails if the disk of `/var/lib` is not writable.
pub async fn measure_etcd_timing(machine: &Machine, servers: &[IpAddr]) -> Result<EtcdTiming> {
    let trips = join_all(servers.iter().map(|server| round_trip(machine, *server))).await;
    let times = fsync_times(machine, Path::new("/var/lib"))?;
    let cpu_cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let latency = ServerLatency {
        round_trip: trips
            .into_iter()
            .collect::<Option<Vec<_>>>()
            .and_then(|trips| trips.into_iter().max()),
        fsync: times
            .get(times.len() * 99 / 100)
            .copied()
            .unwrap_or(PROBE_TIMEOUT),
        cpu_cores,
        busy: system_load(machine).is_some_and(|load| load > 2 * cpu_cores),
    };

    let timing = EtcdTiming::for_latency(latency);
    tracing::info!("selected the etcd timing {timing} for {latency:?}");
    Ok(timing)
}

/// Returns the 1-minute load average, rounded down. Returns `None` if `/proc/loadavg` is
/// unreadable.
fn system_load(machine: &Machine) -> Option<usize> {
    machine
        .fs
        .read_to_string("/proc/loadavg")
        .ok()?
        .split('.')
        .next()?
        .parse()
        .ok()
}

/// Measures the round-trip time to a server with TCP handshakes. A connection that a closed port or
/// a firewall rejects also counts as a round trip. Returns `None` if the first probe times out.
async fn round_trip(machine: &Machine, server: IpAddr) -> Option<Duration> {
    let mut fastest: Option<Duration> = None;
    for _ in 0..PROBE_COUNT {
        let started = Instant::now();
        let peer = SocketAddr::new(server, PEER_PORT);
        let connected = machine.connect_tcp(peer, PROBE_TIMEOUT).await;
        if connected.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            break;
        }
        fastest = Some(fastest.map_or(started.elapsed(), |f| f.min(started.elapsed())));
    }
    fastest
}

/// Measures up to 100 synced writes to a temporary file in `dir`, and returns the latencies in
/// ascending order. The measurement stops after one second.
pub(crate) fn fsync_times(machine: &Machine, dir: &Path) -> Result<Vec<Duration>> {
    let mut file = machine
        .fs
        .path_for_write(dir)
        .and_then(tempfile::tempfile_in)
        .context(format!("cannot write to {}", dir.display()))?;

    let started = Instant::now();
    let mut times = Vec::new();
    while times.len() < 100 && (times.is_empty() || started.elapsed() < Duration::from_secs(1)) {
        let write_start = Instant::now();
        file.write_all(&[7; 2300])
            .and_then(|()| file.sync_data())
            .context("cannot write and sync a test file")?;
        times.push(write_start.elapsed());
    }

    times.sort_unstable();
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_load_average() {
        assert!(system_load(&Machine::at("/")).is_some());
    }

    #[test]
    fn returns_up_to_100_sorted_fsync_latencies() {
        let dir = tempfile::tempdir().unwrap();
        let times = fsync_times(&Machine::at(dir.path()), Path::new("/")).unwrap();
        assert!(!times.is_empty() && times.len() <= 100 && times.is_sorted());
    }

    #[tokio::test]
    async fn a_refused_connection_counts_as_a_round_trip() {
        assert!(
            round_trip(&Machine::at("/"), "127.0.0.1".parse().unwrap())
                .await
                .is_some_and(|t| t < PROBE_TIMEOUT)
        );
    }
}
