//! Compares the check for updates with `unattended-upgrade --dry-run` in one Debian 13 root.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use integration::report::{Table, row};
use serde_json::{Value, json};

use crate::binary::Binary;
use crate::local::run;

/// The minimum number of updates that `pending-packages.py` creates.
const PENDING: usize = 300;

/// The durations of one check by each tool, in seconds.
#[derive(Debug)]
pub struct CheckTimes {
    smartup: f64,
    unattended_upgrades: f64,
}

/// Measures both tools after the lists and packages have been downloaded.
///
/// # Errors
/// Fails if Debian's archives are unreachable, or if a tool does not find all updates.
pub fn measure(binary: &Binary) -> Result<CheckTimes> {
    let directory = tempfile::tempdir_in("/var/tmp")?;
    let root = directory.path().join("root");
    let tree = integration::debian_with_archives("trixie")?;
    run(Command::new("cp").arg("-a").arg(tree).arg(&root))?;
    fs::write(root.join("smartup"), &binary.content)?;
    fs::write(root.join("pending.py"), include_str!("pending-packages.py"))?;
    time_in(&root, "chmod +x /smartup && python3 /pending.py")?;

    let state = root.join("var/lib/smartup/updates");
    let task = json!({
        "at": "2027-01-01T00:00:00Z", "boot": "00000000-0000-0000-0000-000000000001", "uptime": "PT1S",
        "action": { "kind": "check", "listing": true },
    });
    fs::create_dir_all(&state)?;
    fs::write(state.join("check-task.json"), task.to_string())?;
    let times = CheckTimes {
        smartup: time_in(&root, "/smartup operator run-task check")?,
        unattended_upgrades: time_in(&root, "unattended-upgrade --dry-run")?,
    };

    let log: Value = serde_json::from_slice(&fs::read(state.join("check-status.json"))?)?;
    let listed = log["result"]["done"]["packages"]["Ok"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|update| update["blocked"].is_null());
    ensure!(listed.count() >= PENDING, "smartup missed updates: {log}");

    let log = fs::read_to_string(root.join("var/log/unattended-upgrades/unattended-upgrades.log"))?;
    let selected = log
        .lines()
        .find_map(|line| line.split_once("will be upgraded: "))
        .map_or(0, |(_, names)| names.split(' ').count());
    ensure!(
        selected >= PENDING,
        "unattended-upgrade missed updates: {log}"
    );
    Ok(times)
}

/// Runs a shell command in `root`, and returns its duration in seconds.
fn time_in(root: &Path, script: &str) -> Result<f64> {
    let started = Instant::now();
    run(Command::new("unshare")
        .args(["--mount", "sh", "-ec"])
        .arg(r#"cp /etc/hosts /etc/resolv.conf etc; mount -t proc proc proc; chroot . sh -c "$0""#)
        .arg(script)
        .env("LC_ALL", "C")
        .current_dir(root))?;
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the report table of the check benchmark, with one row for each run.
pub fn table(results: &[CheckTimes]) -> Table {
    let cells = |times: &CheckTimes| {
        vec![
            format!("{:.2} s", times.smartup),
            format!("{:.2} s", times.unattended_upgrades),
        ]
    };

    Table {
        title: "Check for package updates",
        head: row(["smartup", "`unattended-upgrade --dry-run`"]),
        rows: results.iter().map(cells).collect(),
    }
}
