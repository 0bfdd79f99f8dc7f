//! Enables smart updates with the `updates` key of cluster.yaml.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::common::{CLUSTER, Control, yaml};

/// The line of cluster.yaml with which the core test suite enables smart updates at any time.
pub const UPDATES: &str = "updates: {anyTime: true}";

/// Runs `plan`, which must find changes, and returns the number of hosts with the given step.
pub fn hosts_with_planned_step(control: &Control<'_>, step: &str) -> Result<usize> {
    let plan = control.plan(&["-o", "json"])?;
    ensure!(plan.code == 3, "{plan:?}");
    let hosts: Vec<Value> = serde_json::from_str(&plan.stdout)?;
    let has_step = |host: &&Value| {
        host["changes"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|change| change["step"] == step)
    };
    Ok(hosts.iter().filter(has_step).count())
}

/// Checks that `apply` installs the operator and creates the `UpdateManager` if cluster.yaml has
/// the `updates` key. Then removes that key from cluster.yaml again.
pub fn apply(control: &Control<'_>) -> Result<()> {
    let without_flags = control.run("enable-updates", &["--dry-run"])?;
    for text in ["every night", "--notify"] {
        ensure!(without_flags.stderr.contains(text), "{without_flags:?}");
    }

    control.write_config(&yaml(UPDATES, &CLUSTER))?;
    ensure!(hosts_with_planned_step(control, "smart updates")? == 1);
    control.apply_ok(&[])?;
    control.ensure_converged()?;

    // Without the key, the command keeps the UpdateManager and proposes no window.
    control.write_config(&yaml("", &CLUSTER))?;
    let report = control.run("enable-updates", &["--dry-run", "-o", "json"])?;
    let report: Value = serde_json::from_str(&report.checked()?)?;
    ensure!(report["changes"] == Value::Array(Vec::new()), "{report}");
    Ok(())
}
