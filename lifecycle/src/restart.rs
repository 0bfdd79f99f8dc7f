//! The job that restarts k3s.

use cluster::Role;
use engine::{Host, Result, run_plans};
use serde::{Deserialize, Serialize};

use crate::disruption::{Disruption, admin_client, refuse_beside_updates};
use crate::job::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::lock::lock_host;
use crate::membership::Membership;

/// Restarts k3s and waits until the node is healthy.
///
/// Except in an outage, a running server first takes the cluster Lease, checks etcd's quorum and
/// hands over the VIP, if the cluster has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartK3s {
    /// Restarts k3s only if k3s is stopped or its configuration has changed.
    IfChanged,
    /// Always restarts k3s.
    Always,
    /// Always restarts k3s, as part of this node's update by the operator.
    WithinUpdate,
    /// Always restarts k3s, in a cluster whose API returns only after most servers have restarted.
    Outage,
}

impl Job for RestartK3s {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let _lock = lock_host(&host, false)?;
        self.restart(&host).await
    }
}

impl RestartK3s {
    /// Runs the checks that precede the restart. Changes nothing.
    pub(crate) async fn check(self, host: &Host) -> Result<()> {
        let membership = Membership::require()?;
        if self == Self::Outage || membership.role == Role::Agent {
            return Ok(());
        }
        let unit = k3s::paths::unit(Role::Server);
        if host.systemd.is_running(&unit).await? {
            let client = admin_client(Some(&membership.api_url())).await?;
            refuse_beside_updates(&client, "").await?;
        }
        k3s::may_stop_here(host, membership.node_ip).await
    }

    /// Runs the restart for a caller that holds the host's lock.
    pub(crate) async fn restart(self, host: &Host) -> Result<()> {
        let membership = Membership::require()?;
        let (role, api) = (membership.role, membership.cluster_api());
        let unit = k3s::paths::unit(role);
        membership.node_name(&host.facts)?;
        let doing = "restarting k3s";
        let disruption = match self {
            Self::Outage => {
                engine::mark_changed(&unit)?;
                return run_plans(host, &[&k3s::outage_restart_plan(role, &api)]).await;
            }
            Self::WithinUpdate => Disruption::begin_within_update(host, &membership, doing).await,
            // The cluster can need a stopped server to regain its quorum.
            _ if !host.systemd.is_running(&unit).await? => {
                Ok(Disruption::without_lease(&membership))
            }
            _ => Disruption::begin(host, &membership, doing).await,
        };
        let mut disruption = disruption.map_err(engine::Error::before_any_change)?;
        let result = async {
            let prepared = disruption.give_way(host).await;
            prepared.map_err(engine::Error::before_any_change)?;
            if self != Self::IfChanged {
                engine::mark_changed(&unit)?;
            }
            run_plans(host, &[&k3s::restart_plan(role, membership.node_ip, &api)]).await
        }
        .await;
        disruption.end(host, result).await
    }
}
