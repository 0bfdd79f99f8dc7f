//! The steps that install the health endpoint.

use std::path::PathBuf;

use async_trait::async_trait;
use k3s::K3sHost;
use system::{
    Context as _, FileStep, Host, Machine, OnChange, Result, Step, StepPlan, StepState, UnitStep,
};
use templates::health::{HealthService, WithdrawalDropIn};

use super::WITHDRAWAL_DELAY;
use super::cluster_ca::ClusterCaStep;
use super::paths::{BINARY_PATH, RUNTIME_DIRECTORY, UNIT, k3s_drop_in, stop_marker};
use super::probe::EndpointStep;
use crate::binary_copy::BinaryCopyStep;
use crate::membership::Membership;

/// Returns the steps that write the files, and the steps that start the health endpoint. The files
/// include a drop-in for `k3s_unit`. No step restarts k3s.
///
/// # Errors
/// Fails if the path of the running binary is unknown.
pub fn plan(machine: &Machine, k3s_unit: &str) -> Result<(StepPlan, StepPlan)> {
    let internal = "internal error: cannot render the health unit (please report this bug)";
    let service = HealthService {
        binary: BINARY_PATH,
        runtime_directory: RUNTIME_DIRECTORY,
    };
    let drop_in = WithdrawalDropIn {
        directory: &format!("/run/{RUNTIME_DIRECTORY}"),
        stop_marker: &stop_marker(),
        delay_seconds: WITHDRAWAL_DELAY.as_secs(),
    };

    let service = service.render().context(internal)?;
    let drop_in = drop_in.render().context(internal)?;
    let drop_in_path = k3s_drop_in(k3s_unit);

    let mut files = StepPlan::default();
    let mut start = StepPlan::default();
    files.push(BinaryCopyStep::new(machine, BINARY_PATH, UNIT)?);
    files.push(FileStep::new(format!("/etc/systemd/system/{UNIT}"), service).read_by(UNIT));
    files.push(FileStep::new(&drop_in_path, drop_in));
    files.push(LoadDropInStep {
        unit: k3s_unit.to_owned(),
        path: drop_in_path.into(),
    });

    start.push(UnitStep {
        unit: UNIT.into(),
        on_change: OnChange::Restart,
        wait: true,
    });

    Ok((files, start))
}

/// Returns the steps that bind the health checks to this cluster, and wait for the health endpoint.
/// The steps require a ready API server. The plan is empty on a host without health checks.
pub(crate) fn verification_plan(k3s: &K3sHost, membership: &Membership) -> StepPlan {
    let mut plan = StepPlan::default();
    if membership.api_unit().is_some() {
        plan.push(ClusterCaStep { k3s: k3s.clone() });
    }
    if membership.serves_health() {
        plan.push(EndpointStep {
            k3s: k3s.clone(),
            node_ip: membership.node_ip,
        });
    }
    plan
}

/// A step that makes systemd load a drop-in, so that the drop-in applies to the next stop of a
/// running unit.
pub(crate) struct LoadDropInStep {
    pub(crate) unit: String,
    pub(crate) path: PathBuf,
}

#[async_trait(?Send)]
impl Step for LoadDropInStep {
    fn name(&self) -> String {
        "systemd drop-ins".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let state = host.systemd.unit_state(&self.unit).await?;
        let is_unread =
            state.exists() && host.fs.exists(&self.path)? && !state.drop_ins.contains(&self.path);
        Ok(if state.stale || is_unread {
            StepState::drifted(format!("reload the unit files of {}", self.unit))
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.daemon_reload().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_step_restarts_k3s() {
        let (files, start) = plan(&Machine::local(), "k3s.service").unwrap();
        let drop_in = "/etc/systemd/system/k3s.service.d/10-smartup-health.conf";
        assert!(files.0.iter().any(|step| step.name().ends_with(drop_in)));
        for step in files.0.iter().chain(&start.0) {
            assert!(step.affected_unit().is_none_or(|unit| unit == UNIT));
        }
    }
}
