//! k3s started anew, and the steps that wait until it works.

use std::net::IpAddr;
use std::time::Instant;

use async_trait::async_trait;
use cluster::Role;
use engine::{Host, OnChange, ProbeResult, Result, Step, StepPlan, StepState, UnitStep};

use crate::cni::may_use_external_cni;
use crate::etcd;
use crate::paths;
use crate::ready::{ApiStep, ClusterApi, NodeStep};
use crate::skew::ComparableVersion;
use crate::startup_watch::StartupWatch;
use crate::steps::StartStep;

/// The steps that restart k3s where a file that it reads has changed, if etcd bears it, and wait
/// until it works.
pub fn restart_plan(role: Role, node_ip: IpAddr, api: &ClusterApi) -> StepPlan {
    let mut plan = StepPlan::default();
    plan.push(StartStep::new(role, node_ip, true));
    plan.append(ready_plan(role, api, None));
    plan
}

/// The steps that restart k3s on a host whose cluster's API is away, and wait until it works. etcd
/// is not asked: its quorum comes only when other servers have restarted as well.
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

/// The steps that wait until k3s works: on a server etcd's members and the API, then the node, in
/// that version if one is given.
pub(crate) fn ready_plan(
    role: Role,
    api: &ClusterApi,
    version: Option<ComparableVersion>,
) -> StepPlan {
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

/// Every voter of etcd is healthy.
struct EtcdHealthyStep;

impl EtcdHealthyStep {
    /// Text for the user: what is missing; None when nothing is.
    async fn missing_part() -> Option<String> {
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
        Ok(Self::missing_part()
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
                    Ok(Self::missing_part()
                        .await
                        .map_or(ProbeResult::Done(()), ProbeResult::Missing))
                },
            )
            .await
    }
}
