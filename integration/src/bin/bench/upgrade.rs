//! Compares the write downtime of `smartup upgrade` on three servers with a manual
//! `systemctl restart` of each server. The manual restart uses the default etcd timing of k3s.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::report::{Table, gap, median_f64, row};
use integration::writes::Writes;
use integration::{Lab, LabSpec};

use crate::binary::Binary;
use crate::cluster::{ClusterHosts, api, await_writes, etcd_timing, wait_for_servers};
use crate::control::Control;

/// The default etcd election timeout of k3s in milliseconds, from `pkg/etcd/etcd.go`.
const K3S_ELECTION_MS: u32 = 5000;
/// The target release of the upgrade. The new k3s binary differs only in the version string.
const RELEASE: &str = "v1.37.3+k3s1";
/// The interval between two API writes during the upgrade benchmark.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The time for which writes must succeed before the measurement ends.
const STABLE_PERIOD: Duration = Duration::from_secs(5);

/// The longest gaps between acknowledged writes, for each upgrade method.
#[derive(Debug, Clone, Copy)]
pub struct UpgradeResults {
    /// The longest gap between writes during `smartup upgrade`.
    pub smartup: Duration,
    /// The longest gap between writes during a manual restart of k3s on one server at a time.
    pub manual: Duration,
}

/// Measures `smartup upgrade` and the manual restart, each on a separate cluster.
pub fn measure(binary: &Binary) -> Result<UpgradeResults> {
    let smartup = measure_write_gap(binary, "", |_, control, file| {
        let k3s = control.home().join("k3s");
        let mut content = std::fs::read(integration::k3s()?).context("cannot read k3s")?;
        content.extend(format!("\nlab-k3s-release={RELEASE}\n").into_bytes());
        system::FileSystem::local().write_atomically(&k3s, &content, 0o755)?;
        control.run(binary.command(&["upgrade", "--yes", "--k3s-binary", "./k3s"], file))
    })?;
    eprintln!("smartup upgrade: no writes for {smartup:.2?}");
    let manual = measure_write_gap(binary, &etcd_timing(K3S_ELECTION_MS), |lab, _, _| {
        // Each restart blocks until k3s reports readiness.
        for host in lab.hosts() {
            host.run(["systemctl", "restart", "k3s-server"])?;
        }
        wait_for_servers(lab.hosts())
    })?;
    eprintln!("systemctl restart: no writes for {manual:.2?}");
    Ok(UpgradeResults { smartup, manual })
}

/// Runs `work` on a new cluster of three servers, and returns the longest gap between acknowledged
/// writes. `extra_keys` contains additional top-level lines for cluster.yaml.
fn measure_write_gap(
    binary: &Binary,
    extra_keys: &str,
    work: impl FnOnce(&Lab, &Control<'_>, &Path) -> Result<()>,
) -> Result<Duration> {
    let lab = Lab::up(&LabSpec::hosts(3).without_smartup())?;
    let control = Control::new(&lab)?;
    let file = control.cluster_file(&ClusterHosts::of(&lab), extra_keys)?;
    control.apply(binary, &file)?;
    wait_for_servers(lab.hosts())?;
    let writes = Writes::start_every(WRITE_INTERVAL, lab.probe(), lab.host("h1")?, api())?;
    let started_at = now();
    work(&lab, &control, &file)?;
    await_writes(&writes, STABLE_PERIOD)?;
    writes.verify_persisted(lab.host("h1")?)?;
    Ok(writes.longest_pause(started_at, now()))
}

/// Returns the report table that compares the write downtime of `smartup upgrade` and of a manual
/// restart.
pub fn table(upgrades: &[UpgradeResults]) -> Table {
    let times = |of: fn(&UpgradeResults) -> Duration| upgrades.iter().map(of).collect::<Vec<_>>();
    let ratios: Vec<f64> = upgrades
        .iter()
        .map(|u| u.smartup.div_duration_f64(u.manual))
        .collect();
    Table {
        title: "Upgrading k3s on three servers",
        head: row(["Method", "Longest gap between writes"]),
        rows: vec![
            row([
                "`systemctl restart`, with the default etcd timing",
                &gap(&times(|u| u.manual)),
            ]),
            row(["`smartup upgrade`", &gap(&times(|u| u.smartup))]),
            row(["Ratio", &format!("{:.2}", median_f64(&ratios))]),
        ],
    }
}
