//! The duration of `init` and `join`, and the size and startup time of the binary.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::clock::now;
use integration::report::{Table, mebibytes, median_f64, row, spread};
use integration::{Host, Lab, LabSpec, smartup_command};

use crate::binary::Binary;
use crate::cluster::{median_of, node_ready, unit_start, vip, wait_for_servers};
use crate::measure::memory;

/// The durations of the consecutive phases of one `smartup init` or `smartup join`.
#[derive(Debug, Clone, Copy)]
struct Timing {
    /// The time from the start of `smartup init` or `smartup join` until systemd starts k3s.
    before: Duration,
    /// The time from the start of k3s until k3s reports readiness.
    k3s: Duration,
    /// The time from the readiness of k3s until the node is Ready. Kubernetes rounds the time of
    /// the Ready condition down to whole seconds.
    node: Duration,
    /// The time from the node's Ready condition until `smartup init` or `smartup join` exits.
    rest: Duration,
}

/// The measurements of one run of the benchmark for `smartup init` and `smartup join`.
#[derive(Debug, Clone)]
pub struct Timings {
    init: Timing,
    joins: [Timing; 2],
    /// The median duration of a repeated `smartup init` that changes nothing.
    rerun: Duration,
    /// The median duration of `smartup init --dry-run` on a host that needs no changes.
    dry_run: Duration,
    /// The peak resident memory of `smartup init`, in KiB.
    memory: u64,
    /// The size of the smartup binary, in bytes.
    size: usize,
    /// The size of the binary after compression with xz, in bytes.
    compressed_size: usize,
    /// The median duration of `smartup --version`, in seconds.
    startup: f64,
}

/// Creates a cluster of three servers with `smartup init` and `smartup join`. Measures the
/// durations of the commands, and the size and startup time of the binary.
pub fn measure(binary: &Binary) -> Result<Timings> {
    let (compressed_size, startup) = (
        binary.compressed_size()?,
        median_f64(&binary.startup_times()?),
    );
    let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
    for host in lab.hosts() {
        host.write("/usr/local/bin/smartup", 0o755, &binary.content)?;
        // Dirty pages would delay etcd's fsync.
        host.run(["sync"])?;
    }
    let (h1, h2, h3) = (lab.host("h1")?, lab.host("h2")?, lab.host("h3")?);
    let address = vip().to_string();
    let arguments = ["init", "--vip", &address];
    let stop = AtomicBool::new(false);
    let (init, memory) = std::thread::scope(|scope| {
        let memory = scope.spawn(|| {
            let network = memory::network(Path::new(&format!("/proc/{}", h1.leader()?)))?;
            Some(memory::peak(&network, Some("smartup"), &stop).largest)
        });
        let init = timed(h1, &arguments, "");
        stop.store(true, Ordering::Relaxed);
        (init, memory.join().ok().flatten().unwrap_or(0))
    });
    let init = init?;
    let token = h1.run(["smartup", "token", "create", "--role", "server"])?;
    let join = |host| {
        timed(
            host,
            &["join", "--role", "server", "--join-token-file", "-"],
            &token,
        )
    };
    let joins = [join(h2)?, join(h3)?];
    wait_for_servers(lab.hosts())?;
    let rerun = median_of(5, || run(h1, &arguments, ""))?;
    let dry_run = median_of(5, || {
        run(h1, &[&arguments[..], &["--dry-run"]].concat(), "")
    })?;
    Ok(Timings {
        init,
        joins,
        rerun,
        dry_run,
        memory,
        size: binary.content.len(),
        compressed_size,
        startup,
    })
}

fn run(host: &Host, arguments: &[&str], input: &str) -> Result<Duration> {
    let start = now();
    let outcome = host.exec_with(smartup_command(arguments), input.as_bytes())?;
    let elapsed = now().saturating_sub(start);
    outcome
        .checked()
        .with_context(|| format!("{}: smartup {}", host.name(), arguments.join(" ")))?;
    Ok(elapsed)
}

fn timed(host: &Host, arguments: &[&str], input: &str) -> Result<Timing> {
    let start = now();
    let end = start + run(host, arguments, input)?;
    let unit = unit_start(host, "server")?;
    ensure!(
        start <= unit.start && unit.start <= unit.end && unit.end <= end,
        "{}: k3s did not start within {arguments:?}",
        host.name()
    );
    let node = node_ready(host, host)?.clamp(unit.end, end);
    Ok(Timing {
        before: unit.start.saturating_sub(start),
        k3s: unit.end.saturating_sub(unit.start),
        node: node.saturating_sub(unit.end),
        rest: end.saturating_sub(node),
    })
}

/// Returns two report tables: the size, startup time and memory of the binary, and the durations of
/// `smartup init` and `smartup join`.
pub fn tables(runs: &[Timings]) -> Vec<Table> {
    vec![binary_table(runs), time_table(runs)]
}

fn binary_table(runs: &[Timings]) -> Table {
    let megabytes = |bytes: usize| format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10);
    let rows = runs.iter().map(|run| {
        vec![
            megabytes(run.size),
            megabytes(run.compressed_size),
            format!("{:.1} ms", run.startup * 1000.0),
            mebibytes(run.memory),
        ]
    });
    Table {
        title: "The binary",
        head: row([
            "Size",
            "Size with xz",
            "`smartup --version`",
            "Peak memory of `init`",
        ]),
        rows: rows.collect(),
    }
}

fn time_table(runs: &[Timings]) -> Table {
    let interval = |name: &str, of: fn(&Timing) -> Duration| {
        let init: Vec<_> = runs.iter().map(|run| of(&run.init)).collect();
        let joins: Vec<_> = runs.iter().flat_map(|run| &run.joins).map(of).collect();
        row([name, &spread(&init), &spread(&joins)])
    };
    let unchanged = |name: &str, of: fn(&Timings) -> Duration| {
        let times: Vec<_> = runs.iter().map(of).collect();
        row([name, &spread(&times), ""])
    };
    Table {
        title: "`init` and `join`",
        head: row(["Interval", "`init`", "`join`"]),
        rows: vec![
            interval("Until k3s starts", |t| t.before),
            interval("Until the k3s service is ready", |t| t.k3s),
            interval("Until the node is Ready", |t| t.node),
            interval("Until the command exits", |t| t.rest),
            interval("Total without the k3s service start", |t| {
                t.before + t.node + t.rest
            }),
            interval("Overhead of smartup", |t| t.before + t.rest),
            unchanged("Second run, without changes", |run| run.rerun),
            unchanged("Dry run, without changes", |run| run.dry_run),
        ],
    }
}
