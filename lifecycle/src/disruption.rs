//! A server that is about to stop for a while: nobody disturbs another one meanwhile, etcd bears
//! it, and the VIP is elsewhere.

use std::time::Duration;

use cluster::Role;
use engine::{Error, ErrorKind, Host, HostFacts, Result, StepPlan, StepState, run_plans};
use k3s::ClusterLease;
use kube::Client;

use crate::membership::Membership;
use crate::node_removal::{acquire_cluster_lease, admin_client, hand_over_vip};
use crate::upgrade::unchanged;

/// Time that the VIP may be with nobody when it is given away: several times what a failover takes.
const HAND_OVER: Duration = Duration::from_secs(15);

/// Takes the cluster's lease for what stops a server. `except`: a node that is taken out of the
/// cluster, and may be stuck in its update.
///
/// # Errors
/// Refused when another operation is under way, or smart updates have another server; failed when
/// the API does not answer.
pub async fn acquire_server_lease(
    host: &Host,
    client: &Client,
    doing: &str,
    except: &str,
) -> Result<ClusterLease> {
    let lease = acquire_cluster_lease(host, client, doing).await?;
    // asked under the lease, so that they begin with none in between
    match refuse_beside_updates(client, except).await {
        Ok(()) => Ok(lease),
        Err(e) => {
            lease.release().await;
            Err(e)
        }
    }
}

async fn refuse_beside_updates(client: &Client, except: &str) -> Result<()> {
    let updating = operator::updating_nodes(client)
        .await
        .map_err(|e| unknown_updates_error(&e))?;
    if updating.iter().all(|node| node == except) {
        return Ok(());
    }
    let nodes = k3s::list_nodes(client).await?;
    let server = nodes
        .iter()
        .find(|n| n.role == Role::Server && n.name != except && updating.contains(&n.name));
    match server {
        Some(server) => Err(Error::refused(format!(
            "smart updates have the server {} just now: two away at once could cost the quorum",
            server.name
        ))
        .hint(
            "run again when it is through (smartup updates status); smartup updates suspend \
             keeps the next one from starting",
        )),
        None => Ok(()),
    }
}

/// Error for an API that does not say which nodes are being updated.
fn unknown_updates_error(error: &kube::Error) -> Error {
    Error::failed(format!(
        "cannot tell which nodes are being updated: {}",
        k3s::describe_api_error(error)
    ))
    .hint("smartup status on a server says whether the API answers")
}

/// A disruption of this host, from the lease that keeps other operations away to its release.
pub struct Disruption<'a> {
    membership: &'a Membership,
    /// None on an agent, which nobody's quorum needs, where k3s goes on, and for a repair that
    /// cannot wait.
    lease: Option<ClusterLease>,
    handed_over: bool,
}

impl<'a> Disruption<'a> {
    /// Takes the lease, on a server.
    ///
    /// # Errors
    /// Refused when another operation is under way; failed when the API does not answer.
    pub async fn begin(host: &Host, membership: &'a Membership, doing: &str) -> Result<Self> {
        Self::begin_beside(host, membership, doing, "").await
    }

    /// The same as a part of this node's own update by the operator.
    ///
    /// # Errors
    /// As [`Disruption::begin`].
    pub async fn begin_within_update(
        host: &Host,
        membership: &'a Membership,
        doing: &str,
    ) -> Result<Self> {
        let name = host.facts.node_name()?.to_string();
        Self::begin_beside(host, membership, doing, &name).await
    }

    /// `updating`: the node that smart updates may have.
    async fn begin_beside(
        host: &Host,
        membership: &'a Membership,
        doing: &str,
        updating: &str,
    ) -> Result<Self> {
        let lease = if membership.role == Role::Server {
            let url = membership.api_url();
            let client = admin_client(Some(&url)).await?;
            Some(acquire_server_lease(host, &client, doing, updating).await?)
        } else {
            None
        };
        Ok(Self {
            lease,
            ..Self::without_lease(membership)
        })
    }

    /// Begins what may stop k3s here; without the lease where it does not run as a server. An API
    /// that is away keeps nobody from it: it may be what mends it.
    ///
    /// # Errors
    /// Refused when another operation is under way, or a server is being updated.
    pub async fn begin_where_running(
        host: &Host,
        membership: &'a Membership,
        doing: &str,
    ) -> Result<Self> {
        let unit = k3s::paths::unit(Role::Server);
        if membership.role == Role::Agent || host.systemd.active_state(&unit).await? != "active" {
            return Ok(Self::without_lease(membership));
        }
        match Self::begin(host, membership, doing).await {
            Err(e) if e.kind == ErrorKind::Failed => {
                tracing::warn!("others cannot be kept away from the cluster: {}", e.chain());
                Ok(Self::without_lease(membership))
            }
            begun => begun,
        }
    }

    /// The same for the steps that start k3s and keepalived; without the lease where they change
    /// nothing.
    ///
    /// # Errors
    /// As [`Disruption::begin_where_running`]; when a step cannot be compared.
    pub async fn begin_start(
        host: &Host,
        membership: &'a Membership,
        start: &StepPlan,
    ) -> Result<Self> {
        for step in &start.0 {
            if step.check(host).await? != StepState::InSync {
                let doing = format!("restarting k3s on {}", host.facts.hostname);
                return Self::begin_where_running(host, membership, &doing).await;
            }
        }
        Ok(Self::without_lease(membership))
    }

    /// One that keeps nobody away: of what stops no server, or repairs a cluster whose API may be
    /// away because of what is repaired.
    pub fn without_lease(membership: &'a Membership) -> Self {
        Self {
            membership,
            lease: None,
            handed_over: false,
        }
    }

    /// Makes sure that k3s may stop here now: etcd bears it, and another server has the VIP, if
    /// there is one that can.
    ///
    /// # Errors
    /// Refused, with the sum, when etcd does not bear it; failed when nobody takes the VIP.
    pub async fn give_way(&mut self, host: &Host) -> Result<()> {
        if self.membership.role == Role::Agent {
            return Ok(());
        }
        k3s::may_stop_here(host, self.membership.node_ip).await?;
        if let Some(lease) = &self.lease {
            lease.still_ours().await?;
        }
        let others = k3s::etcd_members()
            .await
            .is_ok_and(|m| m.iter().filter(|m| !m.learner && m.is_healthy()).count() > 1);
        let vip = self.membership.vip.addr();
        if !others || !HostFacts::gather().await?.has_address(vip) {
            return Ok(());
        }
        self.handed_over = true;
        let given = tokio::time::timeout(HAND_OVER, hand_over_vip(host, self.membership)).await;
        given.unwrap_or_else(|_| {
            Err(Error::failed(
                "no other server has taken the VIP within 15 s, so this one keeps it",
            )
            .hint("see why with smartup doctor on the other servers: keepalived, or their API"))
        })
    }

    /// Restarts k3s, waits until it works, and ends the disruption. `anyway`: also where k3s runs
    /// with all files as they are.
    ///
    /// # Errors
    /// Refused where k3s was not restarted: etcd does not bear it, or nobody takes the VIP. Failed
    /// when it does not work afterwards.
    pub async fn restart_k3s(mut self, host: &Host, anyway: bool) -> Result<()> {
        let Membership { role, node_ip, .. } = *self.membership;
        let done = async {
            self.give_way(host).await.map_err(unchanged)?;
            if anyway {
                engine::mark_changed(&k3s::paths::unit(role))?;
            }
            let plan = k3s::restart_plan(role, node_ip, &self.membership.api_url());
            run_plans(host, &[&plan]).await
        }
        .await;
        self.end(host, done).await
    }

    /// Ends it, however it went: this server may have the VIP again, and others their turn. Answers
    /// what was `done`.
    ///
    /// # Errors
    /// The one of `done`; when keepalived does not start.
    pub async fn end<T>(self, host: &Host, done: Result<T>) -> Result<T> {
        let started = if self.handed_over {
            host.systemd.start_unit(keepalived::paths::UNIT).await
        } else {
            Ok(())
        };
        if let Some(lease) = self.lease {
            lease.release().await;
        }
        done.and_then(|done| started.map(|()| done))
    }
}
