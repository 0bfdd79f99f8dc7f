//! Plans that restart k3s and wait until k3s is ready.

use std::net::IpAddr;

use async_trait::async_trait;
use config::{K3sVersion, Role};
use system::{Host, OnChange, ProbeResult, Result, Step, StepPlan, StepState, UnitStep};
use tokio::time::Instant;

use crate::api::client::ClusterApi;
use crate::etcd::client as etcd;
use crate::service::ready::{ApiStep, NodeStep};
use crate::service::start::StartStep;
use crate::service::startup_watch::StartupWatch;
use crate::settings::cni::may_use_external_cni;
use crate::{K3sHost, paths};

/// Returns the steps that restart k3s if a file that k3s reads has changed, and then wait for
/// readiness. The restart is refused if etcd would lose quorum.
pub fn restart_plan(k3s: &K3sHost, role: Role, node_ip: IpAddr, api: &ClusterApi) -> StepPlan {
    let mut plan = StepPlan::default();
    // The readiness steps do the waiting, because only those steps detect a crash loop.
    plan.push(StartStep::new(k3s, role, node_ip, false));
    plan.append(ready_plan(k3s, role, api, None));
    plan
}

/// Returns the steps that restart k3s with restored files, and the steps that then wait for this
/// node alone. The restart of an active server is refused if etcd would lose quorum.
///
/// `has_restarted` is true if the failed change has replaced the k3s process. The restart then
/// counts as a repair, which proceeds even if etcd does not respond.
pub fn config_rollback_plans(
    k3s: &K3sHost,
    role: Role,
    node_ip: IpAddr,
    has_restarted: bool,
) -> (StepPlan, StepPlan) {
    let mut start = StartStep::new(k3s, role, node_ip, false);
    start.is_repair = has_restarted;

    let mut restart = StepPlan::default();
    let mut ready = StepPlan::default();
    restart.push(start);
    ready.push(NodeStep {
        k3s: k3s.clone(),
        role,
        version: None,
        // The last log lines are from the failed configuration, and must not be diagnosed.
        after_outage: true,
        planned_at: Some(Instant::now()),
        external_cni: may_use_external_cni(k3s, role),
    });
    (restart, ready)
}

/// Returns the steps that restart k3s during an API outage and wait for readiness. The steps skip
/// the quorum check, because etcd regains quorum only after other servers have also restarted.
pub fn outage_restart_plan(k3s: &K3sHost, role: Role, api: &ClusterApi) -> StepPlan {
    let mut plan = StepPlan::default();
    plan.push(UnitStep {
        unit: paths::unit(k3s, role),
        on_change: OnChange::Restart,
        wait: false,
    });

    if role == Role::Server {
        for step in ApiStep::own_then_cluster(k3s, api, true) {
            plan.push(step);
        }
    }

    plan.push(NodeStep {
        k3s: k3s.clone(),
        role,
        version: None,
        after_outage: true,
        planned_at: Some(Instant::now()),
        external_cni: may_use_external_cni(k3s, role),
    });
    plan
}

/// Returns the steps that wait until k3s is ready. On a server, the steps first wait for the etcd
/// members and the API. The last step waits for the node, which must report `version` if a version
/// is given.
pub(crate) fn ready_plan(
    k3s: &K3sHost,
    role: Role,
    api: &ClusterApi,
    version: Option<K3sVersion>,
) -> StepPlan {
    let mut plan = StepPlan::default();
    if role == Role::Server {
        // If the datastore is unknown, the step determines the datastore again.
        if !matches!(k3s.uses_sqlite(), Ok(true)) {
            plan.push(EtcdHealthyStep { k3s: k3s.clone() });
        }
        for step in ApiStep::own_then_cluster(k3s, api, false) {
            plan.push(step);
        }
    }

    plan.push(NodeStep {
        k3s: k3s.clone(),
        role,
        version,
        after_outage: false,
        planned_at: Some(Instant::now()),
        external_cni: may_use_external_cni(k3s, role),
    });
    plan
}

/// The step that waits until every voting member of etcd is healthy.
struct EtcdHealthyStep {
    k3s: K3sHost,
}

impl EtcdHealthyStep {
    /// Returns a message that explains why etcd is unhealthy, or `None` if all voting members are
    /// healthy.
    async fn unhealthy_reason(&self) -> Option<String> {
        match etcd::etcd_members(&self.k3s).await {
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
        if self.k3s.uses_sqlite()? {
            return Ok(StepState::InSync);
        }

        Ok(self
            .unhealthy_reason()
            .await
            .map_or(StepState::InSync, |missing| {
                StepState::waiting("wait until healthy", Some(&missing))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        StartupWatch::new(&self.k3s, host, Role::Server)
            .wait_for(
                &self.name(),
                "all etcd members to become healthy",
                async || {
                    Ok(self
                        .unhealthy_reason()
                        .await
                        .map_or(ProbeResult::Done(()), ProbeResult::Missing))
                },
            )
            .await
    }
}
