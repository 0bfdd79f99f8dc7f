//! kill -9 at every step: the next run converges, and reset still knows what there is to undo.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, smartup_command};
use serde_json::Value;

use crate::common::{Before, VIP, done, init, k3s_arguments, smartup, status};

/// Runs init and kills it when `enough` says so of an event; answers whether it came to that.
fn killed_at(host: &Host, enough: impl Fn(&Value) -> bool) -> Result<bool> {
    let mut run = host.spawn(smartup_command(&["init", "--vip", VIP, "--events", "json"]))?;
    while let Some(line) = run.line()? {
        let event: Value =
            serde_json::from_str(&line).with_context(|| format!("not an event: {line}"))?;
        if enough(&event) {
            run.kill()?;
            run.wait()?;
            return Ok(true);
        }
    }
    let code = run.wait()?;
    ensure!(code == 0, "init ended with {code}");
    Ok(false)
}

#[test]
fn killed_at_every_step_it_converges() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    let before = Before::of(h1)?;
    let dry = done(h1, &["init", "--vip", VIP, "--dry-run", "--events", "json"])?;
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
    // each run gets as far as the one before, and one boundary further: it dies as the step begins,
    // and as it ends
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
    let dry = smartup(h1, &["init", "--vip", VIP, "--dry-run", "--exit-code"])?;
    ensure!(dry.code == 0, "{}{}", dry.stdout, dry.stderr);
    done(h1, &["reset", "--yes"])?;
    before.unchanged(h1)
}

#[test]
fn a_change_to_what_a_unit_reads_reaches_it_also_after_a_kill() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    init(h1)?;
    let pid = || h1.run(["systemctl", "show", "k3s-server", "-p", "MainPID"]);
    let was = pid()?;
    // killed after the environment was written, before k3s was restarted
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
    ensure!(pid()? == was, "k3s still runs as before");
    init(h1)?;
    ensure!(pid()? != was, "k3s was restarted");
    k3s_arguments(h1, "max-pods=99").map(drop)
}
