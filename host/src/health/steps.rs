//! The steps that install the health endpoint.

use k3s::K3sHost;
use system::{FileStep, LoadDropInsStep, Result, StepPlan};
use templates::daemon::UNIT;
use templates::health::WithdrawalDropIn;

use super::WITHDRAWAL_DELAY;
use super::cluster_ca::ClusterCaStep;
use super::paths::{k3s_drop_in, stop_marker};
use super::probe::EndpointStep;
use crate::membership::Membership;

/// Returns the steps that make `k3s_unit` fail the health endpoint before k3s stops. The drop-in also
/// enables the endpoint, so a change restarts the node daemon. No step restarts k3s.
///
/// # Errors
/// Fails if the drop-in cannot be rendered.
pub(crate) fn drop_in_plan(k3s_unit: &str) -> Result<StepPlan> {
    let drop_in = WithdrawalDropIn {
        stop_marker: &stop_marker(),
        delay_seconds: WITHDRAWAL_DELAY.as_secs(),
    };
    let path = k3s_drop_in(k3s_unit);

    let mut plan = StepPlan::default();
    plan.push(FileStep::new(&path, drop_in.render()?).read_by(UNIT));
    plan.push(LoadDropInsStep::new(k3s_unit, path));
    Ok(plan)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_step_restarts_k3s() {
        let files = drop_in_plan("k3s.service").unwrap();
        let drop_in = "/etc/systemd/system/k3s.service.d/10-smartup-health.conf";
        assert!(files.0.iter().any(|step| step.name().ends_with(drop_in)));
        for step in &files.0 {
            assert!(step.affected_unit().is_none_or(|unit| unit == UNIT));
        }
    }
}
