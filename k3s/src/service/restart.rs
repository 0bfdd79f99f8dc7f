//! Plans that restart k3s and wait until k3s is ready.

use std::net::IpAddr;
use std::time::Instant;

use async_trait::async_trait;
use cluster::{K3sVersion, Role};
use engine::{Host, OnChange, ProbeResult, Result, Step, StepPlan, StepState, UnitStep};

use crate::etcd::client as etcd;
use crate::kubernetes::client::ClusterApi;
use crate::paths;
use crate::service::ready::{ApiStep, NodeStep};
use crate::service::start::StartStep;
use crate::service::startup_watch::StartupWatch;
use crate::settings::cni::may_use_external_cni;

/// Returns the steps that restart k3s if a file that k3s reads has changed, and then wait for
/// readiness. The restart is refused if etcd would lose quorum.
pub fn restart_plan(role: Role, node_ip: IpAddr, api: &ClusterApi) -> StepPlan {
    let mut plan = StepPlan::default();
    plan.push(StartStep::new(role, node_ip, true));
    plan.append(ready_plan(role, api, None));
    plan
}

/// Returns the steps that restart k3s during an API outage and wait for readiness. The steps skip
/// the quorum check, because etcd regains quorum only after other servers have also restarted.
pub fn outage_restart_plan(role: Role, api: &ClusterApi) -> StepPlan {
    let mut plan = StepPlan::default();
    plan.push(UnitStep {
        unit: paths::unit(role),
        on_change: OnChange::Restart,
        wait: false,
    });
    if role == Role::Server {
        for step in ApiStep::own_then_cluster(api, true) {
            plan.push(step);
        }
    }
    plan.push(NodeStep {
        role,
        version: None,
        after_outage: true,
        planned_at: Some(Instant::now()),
        external_cni: may_use_external_cni(role),
    });
    plan
}

/// Returns the steps that wait until k3s is ready. On a server, the steps first wait for the etcd
/// members and the API. The last step waits for the node, which must report `version` if a version
/// is given.
pub(crate) fn ready_plan(role: Role, api: &ClusterApi, version: Option<K3sVersion>) -> StepPlan {
    let mut plan = StepPlan::default();
    if role == Role::Server {
        if !crate::Installation::of_role(role).uses_sqlite() {
            plan.push(EtcdHealthyStep);
        }
        for step in ApiStep::own_then_cluster(api, false) {
            plan.push(step);
        }
    }
    plan.push(NodeStep {
        role,
        version,
        after_outage: false,
        planned_at: Some(Instant::now()),
        external_cni: may_use_external_cni(role),
    });
    plan
}

/// The step that waits until every voting member of etcd is healthy.
struct EtcdHealthyStep;

impl EtcdHealthyStep {
    /// Returns a message that explains why etcd is unhealthy, or `None` if all voting members are
    /// healthy.
    async fn unhealthy_reason() -> Option<String> {
        match etcd::etcd_members().await {
            Ok(members) => members
                .iter()
                .find(|m| !m.learner && !m.is_healthy())
                .map(|m| format!("member {} is {}", m.name, m.health())),
            Err(e) => Some(e.chain()),
        }
    }
}

#[async_trait(?Send)]
impl Step for EtcdHealthyStep {
    fn name(&self) -> String {
        "etcd health".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(Self::unhealthy_reason()
            .await
            .map_or(StepState::InSync, |missing| {
                StepState::drifted(format!("wait until healthy: {missing}"))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        StartupWatch::new(host, Role::Server)
            .wait_for(
                &self.name(),
                "all etcd members to become healthy",
                async || {
                    Ok(Self::unhealthy_reason()
                        .await
                        .map_or(ProbeResult::Done(()), ProbeResult::Missing))
                },
            )
            .await
    }
}
