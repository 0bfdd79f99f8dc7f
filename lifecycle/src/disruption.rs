//! Prepares a server for a temporary stop: blocks other operations, checks the etcd quorum, and
//! moves the VIP. With an endpoint, the k3s unit withdraws the server from the load balancer.

use std::path::Path;
use std::time::Duration;

use cluster::Role;
use engine::{Error, ErrorReason, Host, HostFacts, Result, StepState};
use k3s::{ClusterLease, LeaseHolder};
use kube::Client;

use crate::health;
use crate::membership::Membership;
use crate::setup::SetupParts;

/// Time that the VIP may be with nobody when it is given away: several times what a failover takes.
const HAND_OVER: Duration = Duration::from_secs(15);

/// Returns a client with the administrator's credentials. `url` overrides the local API.
///
/// # Errors
/// Refuses if this host is not a server.
pub async fn admin_client(url: Option<&str>) -> Result<Client> {
    let path = Path::new(k3s::paths::KUBECONFIG);
    if !path.exists() {
        return Err(Error::refused("this host is not a k3s server").hint(
            "run the command as root on a server, or select a cluster with `-f cluster.yaml`",
        ));
    }
    k3s::api_client(path, url).await
}

/// Acquires the Lease that prevents concurrent operations on the cluster.
///
/// # Errors
/// Refuses if another operation is in progress.
pub async fn acquire_cluster_lease(
    host: &Host,
    client: &Client,
    doing: &str,
) -> Result<ClusterLease> {
    let holder = LeaseHolder {
        host: k3s::node_name(&host.facts)?.to_string(),
        pid: std::process::id(),
        doing: doing.to_owned(),
    };
    let lease =
        ClusterLease::acquire(client, &holder, |what| host.report_waiting("lease", what)).await?;
    engine::audit_changes();
    Ok(lease)
}

/// Stops keepalived or the health endpoint, and waits until the API responds through the VIP or the
/// endpoint. A load balancer gets [`health::WITHDRAWAL`] to notice the change.
///
/// # Errors
/// Fails if no other server serves the API before the deadline of `host`.
pub async fn withdraw_from_api(host: &Host, membership: &Membership) -> Result<()> {
    if let Some(unit) = membership.api_unit() {
        host.systemd.stop_unit(unit).await?;
    }
    if membership.serves_health() {
        tokio::time::sleep(health::WITHDRAWAL).await;
    }
    let awaited = match membership.vip() {
        Some(_) => "another server to take over the VIP",
        None => "another server to respond through the endpoint",
    };
    let (kubeconfig, url) = (k3s::paths::kubeconfig(Role::Server), membership.api_url());
    host.wait_for(membership.api.kind(), awaited, async || {
        Ok(match k3s::check_api(&kubeconfig, &url).await {
            Ok(()) => engine::ProbeResult::Done(()),
            Err(e) => engine::ProbeResult::still_missing(e.chain()),
        })
    })
    .await
}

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

/// Refuses if smart updates are in progress on a server other than `except`.
pub(crate) async fn refuse_beside_updates(client: &Client, except: &str) -> Result<()> {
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
            "server {} is being updated, and stopping a second server could cause etcd to lose \
             quorum",
            server.name
        ))
        .hint(
            "wait until `smartup updates status` shows that the update has finished, and try \
             again. To prevent further updates from starting, run `smartup updates suspend`",
        )),
        None => Ok(()),
    }
}

/// Error for an API that does not say which nodes are being updated.
fn unknown_updates_error(error: &kube::Error) -> Error {
    k3s::api_failure("cannot determine which nodes are being updated", error)
        .hint("run `smartup status --local` on a server to check the API")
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
        let name = k3s::node_name(&host.facts)?.to_string();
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
            // Until an adoption has started this unit, the API address may lead to no server.
            let is_unpublished = match membership.api_unit() {
                Some(unit) if k3s::Installation::is_adopted() => {
                    !host.systemd.is_running(unit).await?
                }
                _ => false,
            };
            let url = (!is_unpublished).then(|| membership.api_url());
            let client = admin_client(url.as_deref()).await?;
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
            Err(e) if e.is(ErrorReason::ApiUnavailable) => {
                let what = format!(
                    "continuing without the Lease that blocks other smartup \
                    operations: {}",
                    e.chain()
                );
                host.reporter.warn(what, None);
                Ok(Self::without_lease(membership))
            }
            begun => begun,
        }
    }

    /// Starts the disruption for a setup. Call this function before the first step, so that a
    /// refusal leaves the host unchanged. The Lease is taken only if k3s or keepalived will restart.
    ///
    /// # Errors
    /// Refuses if another operation is in progress, or if restarting k3s would lose etcd quorum.
    pub async fn begin_setup(
        host: &Host,
        membership: &'a Membership,
        parts: &SetupParts,
    ) -> Result<Self> {
        let k3s_unit = k3s::paths::unit(Role::Server);
        if host.systemd.active_state(&k3s_unit).await? != "active" {
            return Ok(Self::without_lease(membership));
        }
        let restarts_k3s = will_affect(host, parts, &k3s_unit).await?;
        if !restarts_k3s && !reloads_keepalived(host, parts).await? {
            return Ok(Self::without_lease(membership));
        }
        let disruption = Self::begin_where_running(host, membership, "restarting k3s").await?;
        if restarts_k3s && let Err(e) = k3s::may_stop_here(host, membership.node_ip).await {
            return disruption.end(host, Err(e)).await;
        }
        Ok(disruption)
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
        if self.membership.vip().is_none() {
            return Ok(());
        }
        let others = k3s::etcd_members()
            .await
            .is_ok_and(|m| m.iter().filter(|m| !m.learner && m.is_healthy()).count() > 1);
        if !others || !self.membership.holds_vip(&HostFacts::gather().await?) {
            return Ok(());
        }
        self.handed_over = true;
        let given = tokio::time::timeout(HAND_OVER, withdraw_from_api(host, self.membership)).await;
        given.unwrap_or_else(|_| {
            Err(Error::failed(
                "no other server took over the VIP within 15s, so this server keeps the VIP",
            )
            .hint(
                "run `smartup doctor` to check keepalived and the Kubernetes API on the other \
                 servers",
            ))
        })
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

/// Returns true if the setup will start or restart the k3s server, or reload keepalived.
pub(crate) async fn is_disruptive(host: &Host, parts: &SetupParts) -> Result<bool> {
    let k3s_unit = k3s::paths::unit(Role::Server);
    Ok(will_affect(host, parts, &k3s_unit).await? || reloads_keepalived(host, parts).await?)
}

/// Returns true if the setup will reload a running keepalived. Starting keepalived disrupts nothing.
async fn reloads_keepalived(host: &Host, parts: &SetupParts) -> Result<bool> {
    let unit = keepalived::paths::UNIT;
    Ok(host.systemd.is_running(unit).await? && will_affect(host, parts, unit).await?)
}

/// Returns true if a step of the setup will restart or reload `unit`.
async fn will_affect(host: &Host, parts: &SetupParts, unit: &str) -> Result<bool> {
    for step in parts.prepare.0.iter().chain(&parts.start.0) {
        if step.affected_unit() == Some(unit) && step.check(host).await? != StepState::InSync {
            return Ok(true);
        }
    }
    Ok(false)
}
