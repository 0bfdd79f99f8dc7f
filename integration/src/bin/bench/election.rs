//! Measures the write downtime after a power cut of the etcd leader, with each etcd timing that
//! smartup can set and with the k3s default.

use std::time::Duration;

use anyhow::{Result, bail};
use integration::clock::now;
use integration::report::{Table, median, row, spread};
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec};

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, api, await_writes, etcd_status, etcd_timing, wait_for_servers};
use crate::control::Control;

/// The etcd election timeouts to benchmark, in milliseconds, starting with the k3s default. The
/// heartbeat interval is a tenth of the timeout.
const TIMINGS: [u32; 3] = [5000, 1000, 500];
/// The number of power cuts of the etcd leader for each election timeout. Repetitions are necessary
/// because etcd randomizes the election timeout.
const CUTS: usize = 10;
/// The time for which writes must succeed before and after a power cut.
const STABLE_PERIOD: Duration = Duration::from_secs(2);

/// The longest gap between acknowledged writes after each power cut, for each entry of [`TIMINGS`].
pub type WriteOutages = [Vec<Duration>; 3];

/// Measures the write downtime after power cuts of the etcd leader, on a separate cluster for each
/// election timeout. Appends the results to `outages`.
pub fn measure(binary: &Binary, outages: &mut WriteOutages) -> Result<()> {
    for (election, outages) in TIMINGS.into_iter().zip(outages) {
        let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
        let control = Control::new(&lab)?;
        let file = control.cluster_file(&ClusterHosts::of(&lab), &etcd_timing(election))?;
        control.apply(binary, &file)?;
        let writes = Writes::start(lab.probe(), lab.host("h1")?, api())?;
        for _ in 0..CUTS {
            let outage = cut_leader(&lab, &writes)?;
            eprintln!("election timeout {election} ms: no writes for {outage:.2?}");
            outages.push(outage);
        }
        writes.verify_persisted(lab.host("h1")?)?;
    }
    Ok(())
}

/// Cuts the power of the etcd leader, and returns the longest gap between acknowledged writes.
/// Boots the host again before returning.
fn cut_leader(lab: &Lab, writes: &Writes) -> Result<Duration> {
    await_writes(writes, STABLE_PERIOD)?;
    let leader = etcd_leader(lab)?;
    let cut = now();
    leader.power_cut()?;
    await_writes(writes, STABLE_PERIOD)?;
    let outage = writes.longest_pause(cut, now());
    leader.power_on()?;
    wait_for_servers(lab.hosts())?;
    Ok(outage)
}

fn etcd_leader(lab: &Lab) -> Result<&Host> {
    for host in lab.hosts() {
        let status = etcd_status(host)?;
        let leader = status.get("leader");
        if leader.is_some() && leader == status.pointer("/header/member_id") {
            return Ok(host);
        }
    }
    bail!("etcd has no leader")
}

/// Returns a table with the write downtime for each timing, and the ratio of each median to the
/// median with the k3s default.
pub fn table(outages: &WriteOutages) -> Table {
    let [k3s_default, ..] = outages;
    let rows = TIMINGS.iter().zip(outages).map(|(election, times)| {
        let ratio = median(times).div_duration_f64(median(k3s_default));
        row([
            &format!("{} / {election} ms", election / 10),
            &spread(times),
            &format!("{ratio:.2}"),
        ])
    });
    Table {
        title: "Power cut of the etcd leader",
        head: row([
            "Heartbeat / election timeout",
            "Longest gap between writes",
            "Ratio",
        ]),
        rows: rows.collect(),
    }
}
