//! Writes to a cluster for one hour under CPU load and without faults. With the timing that smartup
//! chose for the hosts, etcd must keep the same leader.

use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::report::{Table, gap, row};
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec};
use serde_json::Value;

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, api, etcd_status, wait_for_servers};
use crate::control::Control;
use crate::measure::load::{busy_threads, keep_busy};

const MINUTES: usize = 60;

/// The measurements of one hour of writes under CPU load.
#[derive(Debug)]
pub struct Stability {
    /// The etcd election timeout, in milliseconds.
    election_ms: u32,
    /// The number of etcd leader elections during the run, measured as the increase of the Raft
    /// term.
    elections: u64,
    writes: usize,
    /// The number of API writes that failed or were not acknowledged within the timeout.
    late_writes: usize,
    longest_pause: Duration,
}

/// Creates a cluster of three servers, and writes to the cluster for one hour under CPU load.
pub fn measure(binary: &Binary) -> Result<Stability> {
    let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
    let control = Control::new(&lab)?;
    control.apply(binary, &control.cluster_file(&ClusterHosts::of(&lab), "")?)?;
    wait_for_servers(lab.hosts())?;
    let server = lab.host("h1")?;
    let election_ms = election_timeout(server)?;
    eprintln!("etcd election timeout: {election_ms} ms");
    let writes = Writes::start(lab.probe(), server, api())?;
    let (start, first_term) = (now(), raft_term(server)?);
    for minute in 1..=MINUTES {
        keep_busy(busy_threads(), Duration::from_secs(60));
        match raft_term(server) {
            Ok(term) => eprintln!("minute {minute}: term {term}, initially {first_term}"),
            Err(error) => eprintln!("minute {minute}: {error:#}"),
        }
    }
    let gets = writes.write_requests();
    let stability = Stability {
        election_ms,
        longest_pause: writes.longest_pause(start, now()),
        elections: raft_term(server)?.saturating_sub(first_term),
        writes: gets.len(),
        late_writes: gets.iter().filter(|write| !write.succeeded).count(),
    };
    eprintln!("{stability:.2?}");
    writes.verify_persisted(server)?;
    Ok(stability)
}

fn election_timeout(server: &Host) -> Result<u32> {
    let script = r"s/.*election-timeout=\([0-9]*\).*/\1/p";
    let milliseconds = server.run(["sed", "-n", script, "/etc/k3s/k3s-server.env"])?;
    milliseconds
        .trim()
        .parse()
        .context("smartup has set no election timeout")
}

fn raft_term(server: &Host) -> Result<u64> {
    etcd_status(server)?
        .get("raftTerm")
        .and_then(Value::as_u64)
        .context("etcd reported no term")
}

/// Returns the report table of the etcd stability benchmark, with one row for each one-hour run.
pub fn table(hours: &[Stability]) -> Table {
    let rows = hours.iter().map(|hour| {
        row([
            &format!("{} ms", hour.election_ms),
            &hour.writes.to_string(),
            &hour.late_writes.to_string(),
            &gap(&[hour.longest_pause]),
            &hour.elections.to_string(),
        ])
    });
    Table {
        title: "An hour of writes, two busy threads for each core",
        head: row([
            "Election timeout",
            "Writes",
            "Not acknowledged in time",
            "Longest pause",
            "Elections",
        ]),
        rows: rows.collect(),
    }
}
