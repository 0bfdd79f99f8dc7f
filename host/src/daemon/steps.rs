//! The steps that install and start the node daemon.

use firewall::{NFT, NodeFilter};
use system::{FileStep, Machine, OnChange, Result, StepPlan, UnitStep};
use templates::daemon::{DaemonUnit, UNIT};

use super::binary::{BINARY_PATH, BinaryStep};
use crate::health::paths::RUNTIME_DIRECTORY;

/// Returns the steps that install the binary and the unit of the node daemon. At boot, the unit
/// starts before `k3s_unit`.
///
/// # Errors
/// Fails if the path of the running binary is unknown.
pub(crate) fn files_plan(machine: &Machine, k3s_unit: &str) -> Result<StepPlan> {
    let unit = DaemonUnit {
        binary: BINARY_PATH,
        nft: NFT,
        saved_rules: NodeFilter::SAVED_RULES,
        runtime_directory: RUNTIME_DIRECTORY,
        k3s_unit,
    };

    let mut plan = StepPlan::default();
    plan.push(BinaryStep::new(machine)?);
    plan.push(FileStep::new(format!("/etc/systemd/system/{UNIT}"), unit.render()?).read_by(UNIT));
    Ok(plan)
}

/// Returns the step that starts the node daemon, or restarts the daemon after a change of its files.
/// A restart keeps the nftables table and the track files of keepalived.
pub(crate) fn unit_step() -> UnitStep {
    UnitStep {
        unit: UNIT.into(),
        on_change: OnChange::Restart,
        wait: true,
    }
}
