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

/// The timeout for another server to take over the VIP. The value is several times the duration of
/// a normal failover.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a Kubernetes client with the administrator's credentials of this server. The client
/// connects to `url`, or to the local API server if `url` is `None`.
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
    operation: &str,
) -> Result<ClusterLease> {
    let holder = LeaseHolder {
        host: k3s::node_name(&host.facts)?.to_string(),
        pid: std::process::id(),
        operation: operation.to_owned(),
    };
    let lease = ClusterLease::acquire(client, &holder, |message| {
        host.report_waiting("lease", message);
    })
    .await?;
    engine::audit_changes();
    Ok(lease)
}

/// Stops keepalived or the health endpoint, and waits until the API responds through the VIP or the
/// endpoint. A load balancer gets [`health::WITHDRAWAL_DELAY`] to notice the change.
///
/// # Errors
/// Fails if no other server serves the API before the deadline of `host`.
pub async fn withdraw_from_api(host: &Host, membership: &Membership) -> Result<()> {
    if let Some(unit) = membership.api_unit() {
        host.systemd.stop_unit(unit).await?;
    }
    if membership.serves_health() {
        tokio::time::sleep(health::WITHDRAWAL_DELAY).await;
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

/// Acquires the cluster Lease for an operation that stops a server. An update of the node `except`
/// does not block the operation. For example, a node that is being removed may be stuck in an
/// update.
///
/// # Errors
/// Returns `Refused` if another operation is in progress, or if the operator is updating another
/// server. Fails if the API is unreachable.
pub async fn acquire_server_lease(
    host: &Host,
    client: &Client,
    operation: &str,
    except: &str,
) -> Result<ClusterLease> {
    let lease = acquire_cluster_lease(host, client, operation).await?;
    // The check runs while the Lease is held, so that the operator cannot start an update after the
    // check.
    match refuse_during_updates(client, except).await {
        Ok(()) => Ok(lease),
        Err(e) => {
            lease.release().await;
            Err(e)
        }
    }
}

/// Refuses if smart updates are in progress on a server other than `except`.
pub(crate) async fn refuse_during_updates(client: &Client, except: &str) -> Result<()> {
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

/// Returns the error for a failed query of the nodes that are being updated.
fn unknown_updates_error(error: &kube::Error) -> Error {
    k3s::api_failure("cannot determine which nodes are being updated", error)
        .hint("run `smartup status --local` on a server to check the API")
}

/// A planned disruption of this host. On a server, the disruption holds the cluster Lease, which
/// blocks other operations until [`Disruption::end`] is called.
pub struct Disruption<'a> {
    membership: &'a Membership,
    /// The cluster Lease. `None` on an agent node, which does not affect quorum. Also `None` if k3s
    /// keeps running, or for an urgent repair.
    lease: Option<ClusterLease>,
    handed_over: bool,
}

impl<'a> Disruption<'a> {
    /// Starts a disruption. On a server, this function acquires the cluster Lease.
    ///
    /// # Errors
    /// Returns `Refused` if another operation is in progress or a server is being updated. Fails if
    /// the API is unreachable.
    pub async fn begin(host: &Host, membership: &'a Membership, operation: &str) -> Result<Self> {
        Self::begin_except(host, membership, operation, "").await
    }

    /// Starts a disruption as part of the operator's update of this node. On a server, this
    /// function acquires the cluster Lease. The update of this node does not block the disruption.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Disruption::begin`].
    pub async fn begin_within_update(
        host: &Host,
        membership: &'a Membership,
        operation: &str,
    ) -> Result<Self> {
        let name = k3s::node_name(&host.facts)?.to_string();
        Self::begin_except(host, membership, operation, &name).await
    }

    /// Starts a disruption, and ignores an update that is in progress on the node named `updating`.
    async fn begin_except(
        host: &Host,
        membership: &'a Membership,
        operation: &str,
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
            Some(acquire_server_lease(host, &client, operation, updating).await?)
        } else {
            None
        };
        Ok(Self {
            lease,
            ..Self::without_lease(membership)
        })
    }

    /// Starts a disruption for an operation that may stop k3s. The Lease is acquired only if a k3s
    /// server is running on this host. Proceeds without the Lease if the API is unreachable,
    /// because the operation may be the repair.
    ///
    /// # Errors
    /// Returns `Refused` if another operation is in progress or a server is being updated.
    pub async fn begin_if_running(
        host: &Host,
        membership: &'a Membership,
        operation: &str,
    ) -> Result<Self> {
        let unit = k3s::paths::unit(Role::Server);
        if membership.role == Role::Agent || host.systemd.active_state(&unit).await? != "active" {
            return Ok(Self::without_lease(membership));
        }
        match Self::begin(host, membership, operation).await {
            Err(e) if e.is(ErrorReason::ApiUnavailable) => {
                let message = format!(
                    "continuing without the Lease that blocks other smartup \
                    operations: {}",
                    e.chain()
                );
                host.reporter.warn(message, None);
                Ok(Self::without_lease(membership))
            }
            result => result,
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
        let disruption = Self::begin_if_running(host, membership, "restarting k3s").await?;
        if restarts_k3s && let Err(e) = k3s::may_stop_here(host, membership.node_ip).await {
            return disruption.end(host, Err(e)).await;
        }
        Ok(disruption)
    }

    /// Starts a disruption without acquiring the cluster Lease, so other operations are not
    /// blocked. Use this function if no server stops, or to repair a fault that may have made the
    /// API unavailable.
    pub fn without_lease(membership: &'a Membership) -> Self {
        Self {
            membership,
            lease: None,
            handed_over: false,
        }
    }

    /// Prepares this host for stopping k3s. On a server, checks that etcd keeps quorum, and moves
    /// the VIP if this server holds the VIP and another healthy server exists.
    ///
    /// # Errors
    /// Returns `Refused` if stopping this member would lose etcd quorum. Fails if no other server
    /// takes over the VIP.
    pub async fn prepare_to_stop(&mut self, host: &Host) -> Result<()> {
        if self.membership.role == Role::Agent {
            return Ok(());
        }
        k3s::may_stop_here(host, self.membership.node_ip).await?;
        if let Some(lease) = &self.lease {
            lease.ensure_held().await?;
        }
        if self.membership.vip().is_none() {
            return Ok(());
        }
        let has_other_voters = k3s::etcd_members()
            .await
            .is_ok_and(|m| m.iter().filter(|m| !m.learner && m.is_healthy()).count() > 1);
        if !has_other_voters || !self.membership.holds_vip(&HostFacts::gather().await?) {
            return Ok(());
        }
        self.handed_over = true;
        let handover =
            tokio::time::timeout(HANDOVER_TIMEOUT, withdraw_from_api(host, self.membership)).await;
        handover.unwrap_or_else(|_| {
            Err(Error::failed(
                "no other server took over the VIP within 15s, so this server keeps the VIP",
            )
            .hint(
                "run `smartup doctor` to check keepalived and the Kubernetes API on the other \
                 servers",
            ))
        })
    }

    /// Ends the disruption and returns `result`, the outcome of the operation. Starts keepalived
    /// again if the VIP was handed over, and releases the Lease, even if the operation failed.
    ///
    /// # Errors
    /// Returns the error in `result`. Otherwise, fails if keepalived does not start.
    pub async fn end<T>(self, host: &Host, result: Result<T>) -> Result<T> {
        let started = if self.handed_over {
            host.systemd.start_unit(keepalived::paths::UNIT).await
        } else {
            Ok(())
        };
        if let Some(lease) = self.lease {
            lease.release().await;
        }
        result.and_then(|value| started.map(|()| value))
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
