//! The power of etcd's leader is cut, with each timing that smartup gives etcd and with k3s's own:
//! for how long nothing can be written.

use std::time::Duration;

use anyhow::{Result, bail};
use integration::clock::now;
use integration::report::{Table, median, row, spread};
use integration::writes::Writes;
use integration::{Host, Lab, LabSpec};

use crate::binary::Binary;
use crate::cluster::{Crew, api, await_writes, etcd_status, settle};
use crate::control::Control;

/// Election timeouts in milliseconds, starting with the k3s default. The heartbeat interval is a
/// tenth of the timeout.
const TIMINGS: [u32; 3] = [5000, 1000, 500];
/// Power cuts for each timing: etcd draws the time until an election by chance.
const CUTS: usize = 10;
/// So long writes have to go well before and after a cut.
const CALM: Duration = Duration::from_secs(2);

/// Times without an acknowledged write, for each of [`TIMINGS`].
pub type WriteOutages = [Vec<Duration>; 3];

/// Measures each timing on a cluster of its own, and adds to `outages`.
pub fn measure(binary: &Binary, outages: &mut WriteOutages) -> Result<()> {
    for (election, outages) in TIMINGS.into_iter().zip(outages) {
        let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
        let control = Control::new(&lab)?;
        let file = control.cluster_file(&Crew::of(&lab), &etcd_timing(election))?;
        control.apply(binary, &file)?;
        let writes = Writes::start(lab.probe(), lab.host("h1")?, api())?;
        for _ in 0..CUTS {
            let outage = cut_leader(&lab, &writes)?;
            eprintln!("elections after {election} ms: no writes for {outage:.2?}");
            outages.push(outage);
        }
        writes.are_kept(lab.host("h1")?)?;
    }
    Ok(())
}

/// The line of a cluster.yaml for this election timeout, in milliseconds.
pub fn etcd_timing(election: u32) -> String {
    format!(
        "k3sArgs: [--etcd-arg=heartbeat-interval={}, --etcd-arg=election-timeout={election}]\n",
        election / 10
    )
}

/// The outage that one power cut of the leader makes; the host is back afterwards.
fn cut_leader(lab: &Lab, writes: &Writes) -> Result<Duration> {
    await_writes(writes, CALM)?;
    let leader = etcd_leader(lab)?;
    let cut = now();
    leader.power_cut()?;
    await_writes(writes, CALM)?;
    let outage = writes.longest_pause(cut, now());
    leader.power_on()?;
    settle(lab.hosts())?;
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

/// The outages, and their medians beside that with k3s's own timing.
pub fn table(outages: &WriteOutages) -> Table {
    let [of_k3s, ..] = outages;
    let rows = TIMINGS.iter().zip(outages).map(|(election, times)| {
        let ratio = median(times).div_duration_f64(median(of_k3s));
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
