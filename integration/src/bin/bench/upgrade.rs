//! `smartup upgrade` of three servers, beside `systemctl restart` on each of them by hand where
//! etcd has k3s's own settings: for how long nothing can be written.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::report::{Table, gap, middle, row};
use integration::writes::Writes;
use integration::{Lab, LabSpec};

use crate::binary::Binary;
use crate::cluster::{Crew, api, await_writes, settle};
use crate::control::Control;
use crate::election::etcd_timing;

/// k3s's own (its `pkg/etcd/etcd.go`).
const K3S_ELECTION_MS: u32 = 5000;
/// Another release in name.
const RELEASE: &str = "v1.37.3+k3s1";
/// From one write to the next.
const GAP: Duration = Duration::from_millis(20);
/// So long writes have to go well before it counts as over.
const CALM: Duration = Duration::from_secs(5);

/// Longest times in which no write was acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Upgraded {
    /// During `smartup upgrade`.
    pub ours: Duration,
    /// While k3s was restarted by hand on one server after the other.
    pub by_hand: Duration,
}

/// Measures both, each on a cluster of its own.
pub fn measure(binary: &Binary) -> Result<Upgraded> {
    let ours = without_writes(binary, "", |_, control, file| {
        let k3s = control.home().join("k3s");
        let mut content = std::fs::read(integration::k3s()?).context("cannot read k3s")?;
        content.extend(format!("\nlab-k3s-release={RELEASE}\n").into_bytes());
        std::fs::write(&k3s, content).context("cannot write k3s")?;
        std::fs::set_permissions(&k3s, Permissions::from_mode(0o755))?;
        control.run(binary.command(&["upgrade", "--yes", "--k3s-binary", "./k3s"], file))
    })?;
    eprintln!("smartup upgrade: no writes for {ours:.2?}");
    let by_hand = without_writes(binary, &etcd_timing(K3S_ELECTION_MS), |lab, _, _| {
        // each returns when k3s says that it is ready
        for host in lab.hosts() {
            host.run(["systemctl", "restart", "k3s-server"])?;
        }
        settle(lab.hosts())
    })?;
    eprintln!("systemctl restart: no writes for {by_hand:.2?}");
    Ok(Upgraded { ours, by_hand })
}

/// Longest time in which no write was acknowledged during `work` on a new cluster of three servers; `more` stands at
/// the top of its file.
fn without_writes(
    binary: &Binary,
    more: &str,
    work: impl FnOnce(&Lab, &Control<'_>, &Path) -> Result<()>,
) -> Result<Duration> {
    let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
    let control = Control::new(&lab)?;
    let file = control.cluster_file(&Crew::of(&lab), more)?;
    control.apply(binary, &file)?;
    settle(lab.hosts())?;
    let writes = Writes::start_every(GAP, lab.probe(), lab.host("h1")?, api())?;
    let began = now();
    work(&lab, &control, &file)?;
    await_writes(&writes, CALM)?;
    writes.are_kept(lab.host("h1")?)?;
    Ok(writes.longest_pause(began, now()))
}

/// Returns a table that compares both methods.
pub fn table(upgrades: &[Upgraded]) -> Table {
    let times = |of: fn(&Upgraded) -> Duration| upgrades.iter().map(of).collect::<Vec<_>>();
    let ratios: Vec<f64> = upgrades
        .iter()
        .map(|u| u.ours.div_duration_f64(u.by_hand))
        .collect();
    Table {
        title: "Upgrading k3s on three servers",
        head: row(["Method", "Longest gap between writes"]),
        rows: vec![
            row([
                "`systemctl restart`, with the default etcd timing",
                &gap(&times(|u| u.by_hand)),
            ]),
            row(["`smartup upgrade`", &gap(&times(|u| u.ours))]),
            row(["Ratio", &format!("{:.2}", middle(&ratios))]),
        ],
    }
}
