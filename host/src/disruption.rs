//! Prepares a server for a temporary stop: blocks other operations, checks the etcd quorum, and
//! moves the VIP. With an endpoint, the k3s unit withdraws the server from the load balancer.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use config::Role;
use k3s::K3sHost;
use kube::Client;
use kubernetes::{OperationLease, Quorum};
use system::{Context as _, Error, ErrorReason, Host, HostFacts, Result};

use crate::health;
use crate::membership::Membership;

/// The timeout for another server to take over the VIP. The value is several times the duration of
/// a normal failover.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The file that exists while keepalived is stopped for a handover of the VIP. The file is on a
/// tmpfs, because a reboot also starts keepalived.
const HANDOVER_MARKER: &str = "/run/smartup-vip-handover";

/// Returns a Kubernetes client with the administrator's credentials of this server. The client
/// connects to `url`, or to the local API server if `url` is `None`.
///
/// # Errors
/// Refuses if this host is not a server.
pub async fn admin_client(k3s: &K3sHost, url: Option<&str>) -> Result<Client> {
    let path = Path::new(k3s::paths::KUBECONFIG);
    if !k3s.fs.exists(path)? {
        return Err(Error::refused("this host is not a k3s server").hint(
            "run the command as root on a server, or select a cluster with `-f cluster.yaml`",
        ));
    }
    k3s::api_client(k3s, path, url).await
}

/// Acquires the Lease that prevents concurrent operations on the cluster.
///
/// # Errors
/// Refuses if another operation is in progress.
pub async fn acquire_cluster_lease(
    k3s: &K3sHost,
    host: &Host,
    client: &Client,
    operation: &str,
) -> Result<OperationLease> {
    let name = || Ok(k3s.node_name()?.to_string());
    OperationLease::acquire(&host.waiter(), client, name, operation).await
}

/// Stops keepalived or the node daemon, and waits until the API responds through the VIP or the
/// endpoint. A load balancer gets [`health::WITHDRAWAL_DELAY`] to notice the change.
///
/// # Errors
/// Fails if no other server serves the API before the deadline of `host`.
pub async fn withdraw_from_api(k3s: &K3sHost, host: &Host, membership: &Membership) -> Result<()> {
    if host.dry_run.is_active() {
        return Ok(());
    }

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
    let kubeconfig = k3s::paths::kubeconfig(k3s, Role::Server);
    let url = membership.api_url();
    host.wait_for(membership.api.kind(), awaited, async || {
        Ok(match k3s::check_api(k3s, &kubeconfig, &url).await {
            Ok(()) => system::ProbeResult::Done(()),
            Err(e) => system::ProbeResult::still_missing(e.chain()),
        })
    })
    .await
}

/// Acquires the cluster Lease for an operation that stops a server. An update of the node `except`
/// does not block the operation. For example, a node that is being removed may be stuck in an
/// update.
///
/// # Errors
/// Returns `Refused` if another operation is in progress, if the operator is updating another
/// server, or if etcd is full. Fails if the API is unreachable.
pub async fn acquire_server_lease(
    k3s: &K3sHost,
    host: &Host,
    client: &Client,
    operation: &str,
    except: Option<&str>,
) -> Result<OperationLease> {
    let lease = match acquire_cluster_lease(k3s, host, client, operation).await {
        Ok(lease) => lease,
        Err(error) => return Err(full_etcd_error(k3s).await.unwrap_or(error)),
    };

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

/// Returns the refusal with the repair procedure if etcd is known to be full.
pub(crate) async fn full_etcd_error(k3s: &K3sHost) -> Option<Error> {
    k3s::no_space_error(k3s, &k3s::etcd_members(k3s).await.ok()?)
}

/// Refuses if smart updates are in progress on a server other than `except`.
async fn refuse_during_updates(client: &Client, except: Option<&str>) -> Result<()> {
    let updating = updates_runtime::slot_leases::updating_nodes(client)
        .await
        .map_err(|e| unknown_updates_error(&e))?;
    if updating.iter().all(|node| Some(node.as_str()) == except) {
        return Ok(());
    }

    let nodes = kubernetes::list_nodes(client).await?;
    let server = nodes.iter().find(|n| {
        n.role == Role::Server && Some(n.name.as_str()) != except && updating.contains(&n.name)
    });

    match server {
        Some(server) => Err(Error::refused(format!(
            "server {} is being updated, and stopping a second server could cause etcd to lose \
             quorum",
            server.name
        ))
        .hint(
            "wait until `smartup updates status` shows that the update has finished, or follow its \
             advice for that server, and try again. To prevent further updates from starting, run \
             `smartup updates suspend`",
        )),
        None => Ok(()),
    }
}

/// Returns the error for a failed query of the nodes that are being updated.
fn unknown_updates_error(error: &kube::Error) -> Error {
    kubernetes::api_failure("cannot determine which nodes are being updated", error)
        .hint("run `smartup status --local` on a server to check the API")
}

/// A planned disruption of this host. On a server, the disruption holds the cluster Lease, which
/// blocks other operations until [`Disruption::end`] is called.
pub struct Disruption<'a> {
    membership: &'a Membership,
    /// The cluster Lease. `None` on an agent node, which does not affect quorum. Also `None` if k3s
    /// keeps running, or for an urgent repair.
    lease: Option<OperationLease>,
}

impl<'a> Disruption<'a> {
    /// Starts a disruption. On a server, this function acquires the cluster Lease.
    ///
    /// # Errors
    /// Returns `Refused` if another operation is in progress or a server is being updated. Fails if
    /// the API is unreachable.
    pub async fn begin(
        k3s: &K3sHost,
        host: &Host,
        membership: &'a Membership,
        operation: &str,
    ) -> Result<Self> {
        Self::begin_except(k3s, host, membership, operation, None).await
    }

    /// Starts a disruption as part of the operator's update of this node. On a server, this
    /// function acquires the cluster Lease. The update of this node does not block the disruption.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Disruption::begin`].
    pub async fn begin_within_update(
        k3s: &K3sHost,
        host: &Host,
        membership: &'a Membership,
        operation: &str,
    ) -> Result<Self> {
        let name = k3s.node_name()?.to_string();
        Self::begin_except(k3s, host, membership, operation, Some(&name)).await
    }

    /// Starts a disruption, and ignores an update that is in progress on the node named `updating`.
    async fn begin_except(
        k3s: &K3sHost,
        host: &Host,
        membership: &'a Membership,
        operation: &str,
        updating: Option<&str>,
    ) -> Result<Self> {
        let lease = if membership.role == Role::Server {
            // Until an adoption has started this unit, the API address may lead to no server.
            let is_unpublished = match membership.api_unit() {
                Some(unit) if k3s.is_adopted() => !host.systemd.is_running(unit).await?,
                _ => false,
            };
            let url = (!is_unpublished).then(|| membership.api_url());
            let client = admin_client(k3s, url.as_deref()).await?;
            Some(acquire_server_lease(k3s, host, &client, operation, updating).await?)
        } else {
            None
        };

        Ok(Self {
            lease,
            ..Self::without_lease(membership)
        })
    }

    /// Starts a disruption for an operation that may stop k3s. The Lease is acquired only if a k3s
    /// server is running on this host. Proceeds without the Lease only if the API is unavailable both
    /// at the API address and on this server, because the operation is then a repair.
    ///
    /// # Errors
    /// Returns `Refused` if another operation is in progress or a server is being updated.
    pub async fn begin_if_running(
        k3s: &K3sHost,
        host: &Host,
        membership: &'a Membership,
        operation: &str,
    ) -> Result<Self> {
        let unit = k3s::paths::unit(k3s, Role::Server);
        if membership.role == Role::Agent || !host.systemd.is_active(&unit).await? {
            return Ok(Self::without_lease(membership));
        }

        let error = match Self::begin(k3s, host, membership, operation).await {
            Err(error) if error.is(ErrorReason::ApiUnavailable) => error,
            result => return result,
        };

        // A failed request alone does not show that no other operation is in progress.
        let own_url = format!(
            "https://{}",
            SocketAddr::new(membership.node_ip, membership.port.get())
        );
        let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
        if k3s::check_api(k3s, kubeconfig, &own_url).await.is_ok() {
            let client = admin_client(k3s, Some(&own_url)).await?;
            let lease = acquire_server_lease(k3s, host, &client, operation, None).await?;
            return Ok(Self {
                lease: Some(lease),
                ..Self::without_lease(membership)
            });
        }

        let message = format!(
            "continuing without the Lease that blocks other smartup operations: {}",
            error.chain()
        );
        host.reporter.warn(message, None);
        Ok(Self::without_lease(membership))
    }

    /// Starts a disruption without acquiring the cluster Lease, so other operations are not
    /// blocked. Use this function if no server stops, or to repair a fault that may have made the
    /// API unavailable.
    pub fn without_lease(membership: &'a Membership) -> Self {
        Self {
            membership,
            lease: None,
        }
    }

    /// Acquires the Lease like [`Self::begin_if_running`], unless the disruption holds the Lease.
    pub(crate) async fn require_lease(
        &mut self,
        k3s: &K3sHost,
        host: &Host,
        operation: &str,
    ) -> Result<()> {
        if self.lease.is_none() {
            *self = Self::begin_if_running(k3s, host, self.membership, operation).await?;
        }
        Ok(())
    }

    /// Prepares this host for stopping k3s. On a server, checks that etcd keeps quorum, and moves
    /// the VIP if this server holds the VIP and another healthy server exists.
    ///
    /// # Errors
    /// Returns `Refused` if stopping this member could lose etcd quorum. Fails if no other server
    /// takes over the VIP.
    pub async fn prepare_to_stop(&self, k3s: &K3sHost, host: &Host) -> Result<()> {
        if self.membership.role == Role::Agent {
            return Ok(());
        }

        let members = k3s::may_stop_here(k3s, host, self.membership.node_ip).await?;
        if let Some(lease) = &self.lease {
            lease.ensure_held().await?;
        }

        let can_hand_over = self.membership.vip().is_some() && Quorum::of(&members).healthy > 1;
        if !can_hand_over
            || host.dry_run.is_active()
            || !self.membership.holds_vip(&HostFacts::gather(host).await?)
        {
            return Ok(());
        }

        host.fs
            .write(HANDOVER_MARKER, "")
            .context(format!("cannot write {HANDOVER_MARKER}"))?;
        let handover = tokio::time::timeout(
            HANDOVER_TIMEOUT,
            withdraw_from_api(k3s, host, self.membership),
        )
        .await;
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
        let started = finish_handover(host).await;
        if let Some(lease) = self.lease {
            lease.release().await;
        }
        result.and_then(|value| started.map(|()| value))
    }
}

/// Starts keepalived if this run or an interrupted run has stopped keepalived to hand over the VIP.
pub(crate) async fn finish_handover(host: &Host) -> Result<()> {
    if !host.fs.exists(HANDOVER_MARKER)? || host.dry_run.skips("start keepalived") {
        return Ok(());
    }

    // A reset may have disabled keepalived since the handover.
    let unit = keepalived::paths::UNIT;
    if host.systemd.unit_state(unit).await?.is_enabled() {
        host.systemd.start_unit(unit).await?;
    }
    host.fs.remove_file(HANDOVER_MARKER)
}
