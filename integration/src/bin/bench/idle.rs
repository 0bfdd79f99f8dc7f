//! The CPU time and the memory that smartup uses on an idle cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::report::{NOT_MEASURED, Table, row};
use integration::{Host, Lab};

use crate::binary::Binary;
use crate::cluster::vip;
use crate::measure::cpu_time::CpuTime;
use crate::measure::memory::Resident;
use crate::operator;
use crate::peers::kured;
use crate::provision;

/// The time between the creation of the cluster and the first sample.
const SETTLE_DELAY: Duration = Duration::from_secs(30);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(120);
/// The delay between starting the update agent and kured and measuring their memory. kured sends
/// its first API request up to 90 s after its start.
const MEMORY_DELAY: Duration = Duration::from_secs(120);
/// A shell script that prints `/proc/PID/stat` for each process of the systemd unit `$0`. The
/// script ignores processes that exit in the meantime.
const UNIT_STATS: &str = r#"for file in $(grep -lsF "/$0" /proc/[0-9]*/cgroup); do
    cat "${file%cgroup}stat" 2>/dev/null || true
done"#;

/// The CPU use and memory that were measured for one smartup binary on an idle cluster.
#[derive(Debug)]
pub struct Idle {
    /// The CPU use on the server that holds the VIP.
    active: ServerLoad,
    standby: ServerLoad,
    agent: Resident,
    kured: Option<Resident>,
}

/// The CPU use of keepalived and of the smartup daemon on a server, in percent of one core. The
/// values include child processes such as health checks.
#[derive(Debug, Clone, Copy)]
struct ServerLoad {
    keepalived: f64,
    daemon: f64,
}

/// The CPU time that a systemd unit has used since its start.
#[derive(Debug)]
struct UnitSample {
    invocation: String,
    at: Duration,
    cpu_time: Duration,
}

impl UnitSample {
    fn take(host: &Host, unit: &str) -> Result<Self> {
        let invocation = host.run(["systemctl", "show", "--value", "-p", "InvocationID", unit])?;
        let stats = host.run(["sh", "-c", UNIT_STATS, unit])?;
        ensure!(
            !stats.is_empty(),
            "{unit} has no process on {}",
            host.name()
        );
        let mut cpu_time = Duration::ZERO;
        for stat in stats.lines() {
            let time = CpuTime::parse(stat)?;
            cpu_time += time.own + time.children;
        }
        Ok(Self {
            invocation,
            at: now(),
            cpu_time,
        })
    }

    /// Returns the CPU use since `earlier`, in percent of one core.
    fn percent_since(&self, earlier: &Self) -> Result<f64> {
        ensure!(
            self.invocation == earlier.invocation,
            "a unit restarted during the measurement"
        );
        let used = self.cpu_time.saturating_sub(earlier.cpu_time);
        Ok(100.0 * used.div_duration_f64(self.at.saturating_sub(earlier.at)))
    }
}

struct ServerSample {
    keepalived: UnitSample,
    daemon: UnitSample,
}

impl ServerSample {
    fn take(host: &Host) -> Result<Self> {
        Ok(Self {
            keepalived: UnitSample::take(host, "keepalived.service")?,
            daemon: UnitSample::take(host, "smartup-node.service")?,
        })
    }

    fn load_since(&self, earlier: &Self) -> Result<ServerLoad> {
        Ok(ServerLoad {
            keepalived: self.keepalived.percent_since(&earlier.keepalived)?,
            daemon: self.daemon.percent_since(&earlier.daemon)?,
        })
    }
}

/// Creates a cluster of three servers, and measures the CPU use and then the memory.
///
/// # Errors
/// Fails if the VIP moves or a measured unit restarts during the measurement.
pub fn measure(binary: &Binary, kured_binary: Option<&Binary>) -> Result<Idle> {
    let lab = provision::create(binary, 3)?;
    std::thread::sleep(SETTLE_DELAY);
    let (active, standby) = measure_load(&lab)?;
    eprintln!("percent of a core: active server {active:.2?}, standby server {standby:.2?}");

    operator::enable(&lab, binary)?;
    let node = lab.host("h1")?;
    if let Some(binary) = kured_binary {
        kured::start(std::slice::from_ref(node), binary, kured::DEFAULT_PERIOD)?;
    }
    std::thread::sleep(MEMORY_DELAY);
    Ok(Idle {
        active,
        standby,
        agent: resident(node, "operator agent$")?,
        kured: kured_binary
            .map(|_| resident(node, "^/usr/bin/kured "))
            .transpose()?,
    })
}

/// Returns the load of the server that holds the VIP, and the load of another server.
fn measure_load(lab: &Lab) -> Result<(ServerLoad, ServerLoad)> {
    let (active, standby) = (find_server(lab, true)?, find_server(lab, false)?);
    let active_before = ServerSample::take(active)?;
    let standby_before = ServerSample::take(standby)?;
    std::thread::sleep(SAMPLE_INTERVAL);
    let loads = (
        ServerSample::take(active)?.load_since(&active_before)?,
        ServerSample::take(standby)?.load_since(&standby_before)?,
    );
    ensure!(holds_vip(active)?, "the VIP moved during the measurement");
    Ok(loads)
}

fn find_server(lab: &Lab, with_vip: bool) -> Result<&Host> {
    let mut found = None;
    for host in lab.hosts() {
        if holds_vip(host)? == with_vip {
            found = Some(host);
        }
    }
    found.context("the VIP is not on exactly one server")
}

fn holds_vip(host: &Host) -> Result<bool> {
    let prefix = format!("{}/", vip());
    let addresses = host.addresses()?;
    Ok(addresses.iter().any(|address| address.starts_with(&prefix)))
}

/// Returns the memory of the only process whose command line matches the regular expression.
fn resident(host: &Host, pattern: &str) -> Result<Resident> {
    let output = host.run(["pgrep", "-f", pattern])?;
    let pid: u32 = output
        .trim()
        .parse()
        .with_context(|| format!("several processes match {pattern:?}: {output:?}"))?;
    Resident::parse(&host.read(&format!("/proc/{pid}/status"))?)
}

/// Returns the report table of the idle cluster benchmark, with one row for each run.
pub fn table(results: &[Idle]) -> Table {
    let load = |load: ServerLoad| format!("{:.2}% + {:.2}%", load.keepalived, load.daemon);
    let cells = |idle: &Idle| {
        vec![
            load(idle.active),
            load(idle.standby),
            idle.agent.to_string(),
            idle.kured
                .map_or_else(|| NOT_MEASURED.to_owned(), |kured| kured.to_string()),
        ]
    };

    Table {
        title: "Idle cluster",
        head: row([
            "Active server: keepalived + daemon",
            "Standby server: keepalived + daemon",
            "Update agent",
            "kured",
        ]),
        rows: results.iter().map(cells).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(invocation: &str, at_s: u64, cpu_ms: u64) -> UnitSample {
        UnitSample {
            invocation: invocation.to_owned(),
            at: Duration::from_secs(at_s),
            cpu_time: Duration::from_millis(cpu_ms),
        }
    }

    #[test]
    fn the_load_is_the_difference_of_two_samples() {
        let percent = sample("a", 130, 1100).percent_since(&sample("a", 10, 500));
        assert_eq!(format!("{:.2}", percent.unwrap()), "0.50");
    }

    #[test]
    fn a_restart_invalidates_the_measurement() {
        let percent = sample("b", 130, 20).percent_since(&sample("a", 10, 500));
        assert!(percent.is_err());
    }
}
