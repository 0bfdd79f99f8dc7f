//! Restarts k3s on this host, and protects the quorum of etcd during the restart.

use k3s::K3sHost;
use serde::{Deserialize, Serialize};
use system::{Host, Result, run_plans};

use crate::disruption::Disruption;
use crate::membership::Membership;

/// The mode of a job that restarts k3s and waits until the node is healthy.
///
/// Except in an outage, a running server first takes the cluster Lease, checks etcd's quorum and
/// hands over the VIP, if the cluster has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartK3s {
    /// The restart mode that restarts k3s only if k3s is stopped or its configuration has changed.
    IfChanged,
    /// The restart mode that restarts k3s even if its configuration is unchanged.
    Always,
    /// The restart mode that always restarts k3s, as part of this node's update by the operator.
    /// That update does not block the restart.
    WithinUpdate,
    /// The restart mode for a cluster whose API returns only after most servers have restarted. k3s
    /// always restarts, without the cluster Lease and without the quorum check.
    Outage,
}

impl RestartK3s {
    /// Restarts k3s on this host in this mode, and waits until the node is ready. The caller must
    /// hold the host's lock.
    pub(crate) async fn restart(self, k3s: &K3sHost, host: &Host) -> Result<()> {
        let membership = Membership::require(k3s)?;
        let role = membership.role;
        let api = membership.cluster_api();
        let unit = k3s::paths::unit(k3s, role);
        membership.node_name(k3s)?;

        let operation = "restarting k3s";
        let disruption = match self {
            Self::Outage if host.dry_run.skips("restart k3s") => return Ok(()),
            Self::Outage => {
                system::mark_changed(k3s, &unit)?;
                return run_plans(host, &[&k3s::outage_restart_plan(k3s, role, &api)]).await;
            }
            Self::WithinUpdate => {
                Disruption::begin_within_update(k3s, host, &membership, operation).await
            }
            // The cluster can need a stopped server to regain its quorum.
            _ if !host.systemd.is_running(&unit).await? => {
                Ok(Disruption::without_lease(&membership))
            }
            _ => Disruption::begin(k3s, host, &membership, operation).await,
        };
        let disruption = disruption.map_err(system::Error::before_any_change)?;

        let result = async {
            disruption
                .prepare_to_stop(k3s, host)
                .await
                .map_err(system::Error::before_any_change)?;
            if host.dry_run.skips("restart k3s") {
                return Ok(());
            }

            if self != Self::IfChanged {
                system::mark_changed(k3s, &unit)?;
            }
            run_plans(
                host,
                &[&k3s::restart_plan(k3s, role, membership.node_ip, &api)],
            )
            .await
        }
        .await;
        disruption.end(host, result).await
    }
}
