//! Removes a node from the cluster. Both the local commands and `smartup node` use this module.

use std::time::Duration;

use config::Role;
use k3s::K3sHost;
use k3s_safety::removal::Liveness;
use kube::Client;
use kubernetes::{DrainOptions, DrainRules, OperationLease, Quorum};
use remote::protocol::WireFailure;
use serde::{Deserialize, Serialize};
use system::{Error, ErrorReason, Host, ProbeResult, Result, RunEvent, UndoneChange};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::disruption::{
    acquire_cluster_lease, acquire_server_lease, admin_client, withdraw_from_api,
};
use crate::lock::lock_host;
use crate::membership::Membership;
use crate::removal::reset::{ResetMode, plan_reverts, record_removal, undo_changes};
use crate::removal::target::{Inventory, Target};

pub const POST_DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The time to wait for Kubernetes to mark a dead node as not ready. Detection takes 50 s
/// (`node-monitor-grace-period`), and that period restarts if another controller manager becomes
/// the leader.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RemovalOptions {
    /// If true, the removal also evicts pods without a controller, and accepts the loss of local
    /// volumes.
    pub force: bool,
    /// The time limit for draining the node that is being removed.
    pub timeout: Duration,
    /// If true, the packages that smartup installed are removed from the host.
    pub packages: bool,
}

/// The steps of a node removal that [`remove_node`] runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalPart {
    /// Drains the node, removes its etcd member and deletes the Node.
    All,
    /// Drains the node and removes its etcd member. k3s must stop before the Node is deleted,
    /// because k3s would register the Node again.
    Detach,
    /// Removes the etcd member of the node and deletes the Node, without a drain.
    Node,
    /// Removes only the etcd member, and only if the server is dead.
    DeadMember,
    /// Like [`Self::Node`], but refuses unless the node is dead. A reinstalled host can then join
    /// under the same name.
    Stale,
    /// Like [`Self::Stale`], but keeps the Node. The kubelet of the reinstalled host takes over the
    /// Node, so the labels, the taints and a cordon are never absent.
    Rejoin,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeRemoval {
    /// A description of each change. Empty if the node has already been removed.
    pub changes: Vec<String>,
    /// Another Node of the same host, which stays in the cluster. The host must not be reset.
    pub successor: Option<String>,
}

/// The predicted result of removing a node from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemovalForecast {
    /// A description of the predicted node removal, including the remaining etcd quorum if a voting
    /// member can be removed.
    pub description: String,
    /// The error with which the node removal would be refused, or `None` if the removal is allowed.
    pub refusal: Option<WireFailure>,
}

/// The result of [`leave_cluster`]: the changes to the cluster, and the changes that were reverted
/// on the leaving server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Departure {
    /// A description of each change that the leaving server made to the cluster.
    pub changes: Vec<String>,
    /// The changes of smartup that were reverted on the server that left the cluster.
    pub reverted: Vec<UndoneChange>,
}

/// Removes another node from the cluster. This function runs on a remaining server, and finds the
/// node by any name or address in `identifiers`.
///
/// A full removal drains the node if the node is Ready, removes the etcd member of a server, and
/// deletes the Node and the node password Secret. `part` selects the steps.
///
/// # Errors
/// Returns `Refused` if etcd would lose quorum, if another operation is in progress, or if pods
/// cannot be evicted.
pub async fn remove_node(
    k3s: &K3sHost,
    host: &Host,
    identifiers: &[String],
    options: RemovalOptions,
    part: RemovalPart,
) -> Result<NodeRemoval> {
    let client = admin_client(k3s, None).await?;
    let Some(target) = wait_for_target(k3s, host, &client, identifiers, part).await? else {
        return Ok(NodeRemoval::default());
    };
    let Some(name) = target.name() else {
        return Ok(NodeRemoval::default());
    };
    if name == k3s.node_name()?.as_str() {
        return Err(Error::invalid(format!(
            "cannot remove {name}: the command is running on that node"
        ))
        .hint(format!(
            "to remove this host from the cluster, run `smartup remove --local {name}`"
        )));
    }

    let mut removal = Removal::begin(k3s, host, client, &target, name).await?;
    let result = async {
        removal.check_quorum().await?;
        if matches!(
            part,
            RemovalPart::All | RemovalPart::Detach | RemovalPart::DeadMember
        ) {
            removal.check_volumes(options).await?;
        }
        if matches!(part, RemovalPart::All | RemovalPart::Detach) {
            removal.drain(host, options).await?;
        }

        removal.lease.ensure_held().await?;
        removal.remove_member().await?;
        match part {
            RemovalPart::Detach | RemovalPart::DeadMember => Ok(()),
            RemovalPart::Rejoin => removal.delete_password().await,
            _ => removal.delete_node(host).await,
        }
    }
    .await;

    let changes = removal.end().await;
    let successor = target.successor.map(|node| node.name);
    result.map(|()| NodeRemoval { changes, successor })
}

/// Finds the objects that `part` removes. Waits up to [`NOT_READY_TIMEOUT`] if the decision depends
/// on a Ready condition that can be outdated. Returns `None` if `part` must change nothing.
async fn wait_for_target(
    k3s: &K3sHost,
    host: &Host,
    client: &Client,
    identifiers: &[String],
    part: RemovalPart,
) -> Result<Option<Target>> {
    let started = Instant::now();
    let name = identifiers.first().map_or("", String::as_str);

    host.wait_for(
        "stale node",
        "the old node to become NotReady",
        async || {
            let after_timeout = match Inventory::query(k3s, client).await?.select(identifiers) {
                Err(ambiguous) => Err(ambiguous),
                Ok(target) => match (part, target.liveness) {
                    (RemovalPart::DeadMember, _) if target.member.is_none() => {
                        return Ok(ProbeResult::Done(None));
                    }
                    (RemovalPart::DeadMember, Liveness::Alive) => {
                        return Ok(ProbeResult::Done(None));
                    }
                    (RemovalPart::DeadMember, Liveness::Unknown) => Ok(None),
                    (
                        RemovalPart::Stale | RemovalPart::Rejoin,
                        Liveness::Alive | Liveness::Unknown,
                    ) => Err(Error::refused(format!(
                        "node name {name} is already in use by another running host"
                    ))
                    .hint(
                        "give the new host a different name with `hostnamectl set-hostname NAME`",
                    )),
                    // The reset of the host would stop a member that stays in etcd.
                    (RemovalPart::Detach, _)
                        if target
                            .successor
                            .as_ref()
                            .is_some_and(|node| node.role == Role::Server) =>
                    {
                        Err(foreign_member_error(target.name().unwrap_or(name)))
                    }
                    _ => return Ok(ProbeResult::Done(Some(target))),
                },
            };
            if started.elapsed() > NOT_READY_TIMEOUT {
                return after_timeout.map(ProbeResult::Done);
            }

            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(ProbeResult::still_missing(format!(
                "the old node {name} is still Ready"
            )))
        },
    )
    .await
}

fn foreign_member_error(name: &str) -> Error {
    Error::refused(format!(
        "the etcd member on the server does not belong to node {name}"
    ))
    .hint("if the hostname was changed, restart k3s on that server and run the same command again")
}

/// The changes to the cluster that remove one node.
struct Removal<'a> {
    k3s: &'a K3sHost,
    client: Client,
    target: &'a Target,
    name: &'a str,
    lease: OperationLease,
    changes: Vec<String>,
}

impl<'a> Removal<'a> {
    async fn begin(
        k3s: &'a K3sHost,
        host: &Host,
        client: Client,
        target: &'a Target,
        name: &'a str,
    ) -> Result<Self> {
        let operation = format!("removing node {name}");
        let lease = match &target.member {
            None => acquire_cluster_lease(k3s, host, &client, &operation).await?,
            Some(_) => acquire_server_lease(k3s, host, &client, &operation, Some(name)).await?,
        };

        Ok(Self {
            k3s,
            client,
            target,
            name,
            lease,
            changes: Vec::new(),
        })
    }

    /// Queries etcd, and checks that etcd keeps quorum without the member.
    async fn check_quorum(&self) -> Result<()> {
        let Some(target) = &self.target.member else {
            return Ok(());
        };

        let members = k3s::etcd_members(self.k3s).await?;
        let Some(voter) = members.iter().find(|m| m.id == target.id && !m.learner) else {
            return Ok(());
        };

        k3s::no_space_error(self.k3s, &members).map_or(Ok(()), Err)?;

        Quorum::of(&members).may_remove(self.name, voter.is_healthy())
    }

    async fn check_volumes(&self, options: RemovalOptions) -> Result<()> {
        match self.target.node {
            Some(_) => refuse_local_volumes(&self.client, self.name, options.force).await,
            None => Ok(()),
        }
    }

    async fn drain(&mut self, host: &Host, options: RemovalOptions) -> Result<()> {
        let Some(node) = &self.target.node else {
            return Ok(());
        };
        let name = self.name;

        match (host.dry_run.is_active(), node.is_ready()) {
            (true, false) => host
                .dry_run
                .record([format!("skip the drain of {name}, which is NotReady")]),
            (true, true) => {
                let rules = drain_rules(options.force);
                host.dry_run
                    .record(kubernetes::preview_drain(&self.client, name, &rules).await?);
            }
            (false, false) => self.changes.push(format!(
                "skipped the drain of {name} because the node is NotReady"
            )),
            // A node stays Ready for some time after k3s has stopped, but its pods never terminate.
            (false, true) => self.changes.push(tokio::select! {
                biased;
                drained = drain_node(host, &self.client, name, options) => drained?,
                () = wait_until_not_ready(&self.client, name) => {
                    format!("stopped the drain of {name} because the node became NotReady")
                }
            }),
        }

        Ok(())
    }

    async fn remove_member(&mut self) -> Result<()> {
        let Some(member) = &self.target.member else {
            return Ok(());
        };
        if self
            .k3s
            .dry_run
            .skips(format!("remove etcd member {}", member.name))
        {
            return Ok(());
        }

        // Another server can have failed during the drain.
        self.check_quorum().await?;
        k3s::local_etcd_client(self.k3s)?
            .remove_member(member.id)
            .await?;

        self.changes
            .push(format!("removed etcd member {}", member.name));
        Ok(())
    }

    async fn delete_node(&mut self, host: &Host) -> Result<()> {
        let name = self.name;
        if host.dry_run.is_active() {
            let node = self.target.node.as_ref();
            host.dry_run
                .record(node.map(|_| format!("delete node {name} and its password")));
        } else if !name.is_empty()
            && k3s::delete_node_with_password(host, &self.client, name).await?
        {
            self.changes
                .push(format!("deleted node {name} and its node password Secret"));
        }
        Ok(())
    }

    async fn delete_password(&mut self) -> Result<()> {
        let name = self.name;
        if !self
            .k3s
            .dry_run
            .skips(format!("delete the node password Secret of {name}"))
            && k3s::retry_request(|| k3s::delete_node_password(&self.client, name)).await?
        {
            self.changes
                .push(format!("deleted the node password Secret of {name}"));
        }
        Ok(())
    }

    /// Releases the Lease, and returns a description of each change.
    async fn end(self) -> Vec<String> {
        self.lease.release().await;
        self.changes
    }
}

/// Predicts the result of removing `nodes` one at a time. This function runs on a remaining server.
/// `joining` is the number of servers that join before the removals.
///
/// # Errors
/// Fails if the API or etcd is unreachable.
pub async fn forecast_removals(
    k3s: &K3sHost,
    nodes: &[String],
    joining: usize,
    force: bool,
) -> Result<Vec<RemovalForecast>> {
    let client = admin_client(k3s, None).await?;
    let inventory = Inventory::query(k3s, &client).await?;

    let mut quorum = Quorum::of(&inventory.members);
    quorum.voters += joining;
    quorum.healthy += joining;

    let mut forecasts = Vec::new();
    for name in nodes {
        let Target { node, member, .. } = inventory.select(std::slice::from_ref(name))?;

        let mut description = "the node will be drained and deleted".to_owned();
        let mut allowed = refuse_local_volumes(&client, name, force).await;
        if allowed.is_ok() && node.is_some_and(|n| n.is_ready()) {
            allowed = forecast_drain(&client, name, force).await.map(|waits| {
                if !waits.is_empty() {
                    description = format!("{description} (currently, {})", waits.join("; "));
                }
            });
        }

        if let Some(member) = member.filter(|m| !m.learner) {
            allowed = quorum.may_remove(name, member.is_healthy()).and(allowed);
            if allowed.is_ok() {
                quorum = quorum.without(member.is_healthy());
                description = format!("{description}, and etcd keeps quorum ({quorum})");
            }
        }

        let refusal = allowed.as_ref().err().map(Into::into);
        forecasts.push(RemovalForecast {
            description,
            refusal,
        });
    }

    Ok(forecasts)
}

/// Removes this server from the cluster, and reverts smartup's changes on this host. The removal of
/// the etcd member is irreversible, so all later steps run even if the user cancels.
///
/// # Errors
/// Fails for the same reasons as [`remove_node`]. Returns `Refused` on an agent node, which is not
/// authorized to delete its own Node.
pub async fn leave_cluster(
    k3s: &K3sHost,
    host: &mut Host,
    options: RemovalOptions,
) -> Result<Departure> {
    let dry_run = host.dry_run.is_active();
    let lock = lock_host(host, dry_run)?;

    let (membership, name) = leaving_server(k3s)?;
    let (client, target) = find_own_member(k3s, &membership, &name).await?;

    k3s::check_reset_storage(k3s).await?;
    let reverts = plan_reverts(k3s, host, ResetMode::Removed, options.packages)?;
    let routes = k3s::PodRoutes::of(k3s, Some(membership.network()))?;

    let mut removal = Removal::begin(k3s, host, client, &target, &name).await?;
    let departure = async {
        removal.check_quorum().await?;
        // If the member is already removed, an interrupted earlier run has drained the node.
        if target.member.is_some() {
            removal.check_volumes(options).await?;
            removal.drain(host, options).await?;
        }

        // After the VIP has moved, a request on an open connection hangs until its timeout.
        removal.lease.ensure_held().await?;
        // The etcd member is removed before k3s stops, so the unit would withdraw too late.
        withdraw_from_api(k3s, host, &membership).await?;
        removal.remove_member().await
    };

    if let Err(e) = departure.await {
        // This server stays in the cluster, so it must serve API clients again.
        let resumed = match membership.api_unit() {
            Some(unit) if !dry_run => host.systemd.start_unit(unit).await,
            _ => Ok(()),
        };
        removal.end().await;
        return resumed.and(Err(e));
    }

    host.stop = CancellationToken::new();
    host.deadline = Instant::now() + POST_DRAIN_TIMEOUT;
    if !dry_run && let Err(e) = stop_removed_server(k3s, host).await {
        removal.end().await;
        return Err(e.hint(manual_removal_hint(&name)));
    }

    let deleted = removal.delete_node(host).await;
    let changes = removal.end().await;

    // The changes are reverted even if deleting the Node failed, because k3s must not start on this
    // host again.
    let reverted = if let Some(lock) = &lock {
        undo_changes(k3s, host, options.packages, &routes, lock).await?
    } else {
        host.dry_run
            .record(reverts.iter().map(|change| format!("{name}: {change}")));
        Vec::new()
    };

    deleted.map_err(|e| {
        e.hint(format!(
            "run `smartup remove --local {name}` on a remaining server"
        ))
    })?;

    Ok(Departure { changes, reverted })
}

/// Stops k3s after the removal of its etcd member. Otherwise, k3s would restart and join etcd again.
/// The membership is kept until k3s has stopped, so that the server can leave again in that case.
async fn stop_removed_server(k3s: &K3sHost, host: &Host) -> Result<()> {
    k3s::stop_all_units(k3s, host).await?;
    record_removal(k3s, host)
}

/// Returns the hint for a server that cannot complete its own removal.
fn manual_removal_hint(name: &str) -> String {
    format!(
        "run `smartup remove --local {name}` on a healthy server, and then `smartup reset --local \
         --removed` on this host"
    )
}

/// Returns the membership and the node name of this host. Fails unless the host is a server.
fn leaving_server(k3s: &K3sHost) -> Result<(Membership, String)> {
    let Some(membership) = Membership::load(k3s)? else {
        let remedy = manual_removal_hint(k3s.node_name()?.as_str());
        return Err(
            Error::failed("this host is not a member of a cluster that smartup manages").hint(
                format!("if a previous run of this command was interrupted, {remedy}"),
            ),
        );
    };

    let name = membership.node_name(k3s)?.to_string();
    if membership.role == Role::Agent {
        return Err(Error::refused(format!(
            "{name} is an agent node, and agent nodes are not authorized to delete their own Node \
             object"
        ))
        .hint(format!(
            "run `smartup remove --local {name}` on a server, and then `smartup reset --local \
             --removed` on this host"
        )));
    }
    Ok((membership, name))
}

/// Returns a client that connects through the VIP or the endpoint, and this server's Node and etcd
/// member.
///
/// # Errors
/// Fails if etcd does not respond, or if etcd runs on this host but the member cannot be
/// identified. A missing member is accepted only if the local etcd has stopped.
async fn find_own_member(
    k3s: &K3sHost,
    membership: &Membership,
    name: &str,
) -> Result<(Client, Target)> {
    let unavailable = |error: Error| {
        error
            .with_reason(ErrorReason::EtcdUnavailable)
            .hint(manual_removal_hint(name))
    };

    let client = admin_client(k3s, Some(&membership.api_url()))
        .await
        .map_err(unavailable)?;
    let inventory = Inventory::query(k3s, &client).await.map_err(unavailable)?;
    if inventory.members.is_empty() {
        return Err(Error::refused(format!(
            "cannot remove {name}: the cluster has no other server"
        )));
    }

    let target = inventory.select(&[name.to_owned(), membership.node_ip.to_string()])?;
    if target.member.is_some() {
        k3s::etcd_members(k3s).await.map_err(unavailable)?;
        if membership.is_api_address() && inventory.members.len() > 1 {
            return Err(Error::refused(format!(
                "cannot remove {name}: the other nodes reach the API at the address of this server"
            ))
            .hint(
                "first move the cluster to another API address (see docs/guides/setup/api-address.md)",
            ));
        }
    } else if target.successor.is_some() || k3s::local_etcd_client(k3s)?.is_local_responsive().await
    {
        return Err(foreign_member_error(name));
    }

    Ok((client, target))
}

/// Refuses the removal if the node has local volumes, whose data would be lost. `force` overrides
/// the refusal.
async fn refuse_local_volumes(client: &Client, name: &str, force: bool) -> Result<()> {
    let volumes = kubernetes::volumes_on(client, name).await?;
    k3s_safety::removal::check_volumes(name, &volumes, force)
}

/// Returns the rules for the drain of a removal. `force` also evicts pods that get no replacement.
fn drain_rules(force: bool) -> DrainRules {
    DrainRules {
        force,
        checks_admission: !force,
        ..DrainRules::default()
    }
}

/// Refuses the removal if the node has pods that a drain cannot evict. Otherwise, returns the
/// obstacles that can disappear, for example because another node joins before the removal.
async fn forecast_drain(client: &Client, name: &str, force: bool) -> Result<Vec<String>> {
    let rules = drain_rules(force);

    let found = kubernetes::find_obstacles(client, name, &rules)
        .await
        .map_err(|e| {
            Error::failed(format!(
                "cannot check the pods on {name}: {}",
                kubernetes::describe_api_error(&e)
            ))
        })?;

    if found.blocked.is_empty() {
        return Ok(found.waits().cloned().collect());
    }
    Err(
        Error::refused(format!("cannot drain {name}: {}", found.blocked.join("; ")))
            .hint("move these pods to another node, or delete them"),
    )
}

async fn wait_until_not_ready(client: &Client, name: &str) {
    const POLL_INTERVAL: Duration = Duration::from_secs(5);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let nodes = kubernetes::list_nodes(client).await.unwrap_or_default();
        if nodes
            .iter()
            .any(|node| node.name == name && !node.is_ready())
        {
            return;
        }
    }
}

async fn drain_node(
    host: &Host,
    client: &Client,
    name: &str,
    options: RemovalOptions,
) -> Result<String> {
    let started = Instant::now();
    let step = format!("drain {name}");
    host.reporter.report(RunEvent::StepStarted {
        step: step.clone(),
        index: 1,
        total: 1,
    });

    let rules = drain_rules(options.force);
    let drain_options = DrainOptions {
        timeout: options.timeout,
        rules,
        reason: "node removal".into(),
        stop: host.stop.clone(),
    };
    let drained = kubernetes::drain_node(client, name, &drain_options, |message| {
        host.report_waiting(&step, message);
    })
    .await?;

    Ok(format!(
        "drained {name}: evicted {} in {}s",
        config::pluralize(drained.evicted.len(), "pod"),
        started.elapsed().as_secs()
    ))
}
