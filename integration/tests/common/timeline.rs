//! Compares the phases of an update in the lab with the timeline of a simulated scenario.

use anyhow::{Result, ensure};
use serde_json::Value;

/// The timeline of a good update that needs a drain and a reboot.
pub const GOOD_UPDATE: &str =
    include_str!("../../simulation/tests/updates/scenarios/drain-and-reboot.timeline");
/// The timeline of an update that breaks the pod network, and is rolled back.
pub const BAD_UPDATE: &str =
    include_str!("../../simulation/tests/updates/scenarios/bad-pod-network.timeline");

/// The lowest number of observed phases with which a comparison is meaningful.
const MIN_PHASES: usize = 3;

/// Returns the name that a timeline has for the current step of a `NodeUpdate`.
pub fn phase_of(update: &Value) -> Option<&str> {
    let spec = &update["spec"];
    match spec["transaction"]["mode"].as_str() {
        _ if !spec["brokenSince"].is_null() => Some("Broken"),
        Some("Isolation") => Some("Isolating"),
        _ => spec["transaction"]["phase"].as_str(),
    }
}

/// Checks that a host in `timeline` passes the `observed` phases in the same order. The lab polls,
/// so short phases can be missing from `observed`.
pub fn ensure_same_order(timeline: &str, observed: &[String]) -> Result<()> {
    // A line of phases has the form `Sun 10 Jan 01:01  a1  > Checking > Downloading`.
    let lines = timeline.lines().filter_map(|line| {
        let (prefix, phases) = line.split_once("  > ")?;
        Some((prefix.rsplit(' ').next()?, phases))
    });
    let lines: Vec<_> = lines.collect();

    let agrees = lines.iter().any(|(host, _)| {
        let mut simulated = lines
            .iter()
            .filter(|(other, _)| other == host)
            .flat_map(|(_, phases)| phases.split(" > "));
        observed.iter().all(|phase| simulated.any(|p| p == phase))
    });
    ensure!(
        agrees && observed.len() >= MIN_PHASES,
        "the lab observed the phases {observed:?}, but the simulation has this timeline:\n{timeline}"
    );
    Ok(())
}
