//! The step that starts or restarts the k3s unit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use async_trait::async_trait;
use config::Role;
use system::{Host, OnChange, Result, Step, StepState, UnitStep};

use crate::etcd::local_member::{may_stop_failed, may_stop_here};
use crate::service::etcd_join::wait_for_other_learners;
use crate::service::lost_writes::ensure_node_password;
use crate::{JoinTarget, K3sHost, paths};

/// The step that starts or restarts the k3s unit. A running server is restarted only if etcd keeps
/// quorum.
pub(crate) struct StartStep {
    k3s: K3sHost,
    unit: UnitStep,
    role: Role,
    node_ip: IpAddr,
    /// The cluster that this server joins, or `None` if the step does not join a server. Before
    /// starting k3s, the step waits until etcd in that cluster can accept another member.
    pub(crate) joins: Option<JoinTarget>,
    /// True if the step replaces a k3s process that failed its upgrade.
    pub(crate) is_repair: bool,
}

impl StartStep {
    /// Creates the step that starts or restarts k3s. If `wait` is true, the step waits until k3s
    /// reports readiness to systemd, which may never happen on a joining node.
    pub(crate) fn new(k3s: &K3sHost, role: Role, node_ip: IpAddr, wait: bool) -> Self {
        Self {
            k3s: k3s.clone(),
            unit: UnitStep {
                unit: paths::unit(k3s, role),
                on_change: OnChange::Restart,
                wait,
            },
            role,
            node_ip,
            joins: None,
            is_repair: false,
        }
    }
}

#[async_trait(?Send)]
impl Step for StartStep {
    fn affected_unit(&self) -> Option<&str> {
        self.unit.affected_unit()
    }

    fn name(&self) -> String {
        self.unit.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.unit.check(host).await
    }

    async fn preview(&self, host: &Host, marked: &mut BTreeSet<String>) -> Result<StepState> {
        self.unit.preview(host, marked).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let is_running = host.systemd.is_active(&self.unit.unit).await?;
        if self.role == Role::Server && is_running {
            if self.is_repair {
                may_stop_failed(&self.k3s, host, self.node_ip).await?;
            } else {
                may_stop_here(&self.k3s, host, self.node_ip).await?;
            }
        } else if let Some(cluster) = &self.joins {
            wait_for_other_learners(&self.k3s, host, &self.name(), cluster).await?;
        }

        if !is_running {
            ensure_node_password(host)?;
        }
        self.unit.apply(host).await
    }
}
