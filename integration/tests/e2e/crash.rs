//! Kills `init` with SIGKILL at every step. The next run must converge, and `reset` must still
//! revert all changes.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, smartup_command};
use serde_json::Value;

use crate::common::{Before, VIP, init, k3s_arguments, smartup, smartup_ok, status};

/// The arguments of the interrupted runs. Without `--scale-dns`, the step "availability settings"
/// disappears once the cluster is created, so a late kill could make the test miss that step.
const INIT: [&str; 6] = ["init", "--vip", VIP, "--scale-dns=true", "--events", "json"];

/// Runs `init`, and kills the process at the first event that matches `should_kill`. Returns
/// whether the process was killed.
fn killed_at(host: &Host, should_kill: impl Fn(&Value) -> bool) -> Result<bool> {
    let mut run = host.spawn(smartup_command(&INIT))?;
    while let Some(line) = run.line()? {
        let event: Value =
            serde_json::from_str(&line).with_context(|| format!("not an event: {line}"))?;
        if should_kill(&event) {
            run.kill()?;
            run.wait()?;
            return Ok(true);
        }
    }
    let code = run.wait()?;
    ensure!(code == 0, "init exited with {code}");
    Ok(false)
}

#[test]
fn converges_after_a_kill_at_every_step() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    let before = Before::of(h1)?;
    let dry = smartup_ok(h1, &[&INIT[..], &["--dry-run"]].concat())?;
    let steps: Vec<String> = dry
        .lines()
        .map(serde_json::from_str::<Value>)
        .filter_map(|e| {
            e.ok()
                .filter(|e| e["event"] == "step_started")
                .and_then(|e| Some(e["step"].as_str()?.to_owned()))
        })
        .collect();
    ensure!(steps.len() > 10, "{steps:?}");
    // Each run gets one boundary further than the previous run. The boundaries are the start and
    // the end of each step.
    for step in &steps {
        for boundary in ["step_started", "step_done"] {
            ensure!(
                killed_at(h1, |e| e["event"] == boundary && e["step"] == step.as_str())?,
                "{step} was never {boundary}"
            );
        }
    }
    init(h1)?;
    let report = status(h1)?;
    ensure!(report["api"]["reachable"] == true, "{report:#}");
    // The resumed runs must still select the defaults of a new cluster.
    let path = "/api/v1/namespaces/kube-system/configmaps/smartup-availability";
    let settings: Value = serde_json::from_str(&h1.run(["k3s", "kubectl", "get", "--raw", path])?)?;
    ensure!(
        settings["data"]["enabledByDefault"] == "true",
        "{settings:#}"
    );
    let dry = smartup(h1, &["init", "--vip", VIP, "--dry-run", "--exit-code"])?;
    ensure!(dry.code == 0, "{}{}", dry.stdout, dry.stderr);
    smartup_ok(h1, &["reset", "--yes"])?;
    before.unchanged(h1)
}

#[test]
fn pending_restart_survives_a_kill() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    init(h1)?;
    let pid = || h1.run(["systemctl", "show", "k3s-server", "-p", "MainPID"]);
    let old_pid = pid()?;
    // Kill `init` after the k3s drop-in is written, but before k3s is restarted.
    let mut run = h1.spawn(smartup_command(&[
        "init",
        "--vip",
        VIP,
        "--k3s-arg=--kubelet-arg=max-pods=99",
        "--events",
        "json",
    ]))?;
    while let Some(line) = run.line()? {
        let event: Value = serde_json::from_str(&line)?;
        if event["event"] == "step_done"
            && event["step"] == format!("file {}", crate::common::K3S_DROP_IN)
        {
            run.kill()?;
        }
    }
    run.wait()?;
    ensure!(pid()? == old_pid, "k3s must not have restarted yet");
    init(h1)?;
    ensure!(pid()? != old_pid, "k3s must have restarted");
    k3s_arguments(h1, "max-pods=99").map(drop)
}
