//! Removes a node from the cluster. Both the local commands and `smartup node` use this module.

use std::path::Path;
use std::time::{Duration, Instant};

use cluster::Role;
use engine::{Error, ErrorReason, Host, HostLock, ProbeResult, Result, RunEvent, UndoneChange};
use fleet::protocol::WireFailure;
use k3s::{DrainOptions, DrainRules, EtcdClient, MemberState, NodeInfo, Quorum};
use kube::Client;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::disruption::{
    acquire_cluster_lease, acquire_server_lease, admin_client, refuse_during_updates,
    withdraw_from_api,
};
use crate::membership::Membership;
use crate::removal::reset::{ResetMode, preview_reset, record_removal, undo_changes};

/// The timeout for the steps of a removal that follow the drain.
pub const POST_DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The time to wait for Kubernetes to mark a dead node as not ready. Detection takes 50 s
/// (`node-monitor-grace-period`), and that period restarts if another controller manager becomes
/// the leader.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Options for the removal of a node.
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
/// deletes the Node and the node password Secret. `part` selects the steps. Returns a description
/// of each change, or an empty list if the node has already been removed.
///
/// # Errors
/// Returns `Refused` if etcd would lose quorum, if another operation is in progress, or if pods
/// cannot be evicted.
pub async fn remove_node(
    host: &Host,
    identifiers: &[String],
    options: RemovalOptions,
    part: RemovalPart,
) -> Result<Vec<String>> {
    let client = admin_client(None).await?;
    if part == RemovalPart::DeadMember && !is_dead_server(host, &client, identifiers).await? {
        return Ok(Vec::new());
    }
    if part == RemovalPart::Stale {
        wait_until_stale(host, &client, identifiers).await?;
    }
    let (node, member) = find_node(&client, identifiers).await?;
    let Some(name) = name_to_remove(host, node.as_ref(), member.as_ref())? else {
        return Ok(Vec::new());
    };
    let name = name.as_str();
    let operation = format!("removing node {name}");
    let lease = if member.is_some() {
        acquire_server_lease(host, &client, &operation, name).await?
    } else {
        acquire_cluster_lease(host, &client, &operation).await?
    };
    let removal = async {
        check_quorum_without(name, member.as_ref()).await?;
        let mut changes = Vec::new();
        if let Some(node) =
            node.filter(|_| ![RemovalPart::Node, RemovalPart::Stale].contains(&part))
        {
            refuse_local_volumes(&client, name, options.force).await?;
            if part != RemovalPart::DeadMember {
                changes.push(drain_if_ready(host, &client, &node, options).await?);
            }
        }
        lease.ensure_held().await?;
        if let Some(member) = &member {
            EtcdClient::connect_local()?
                .remove_member(member.id)
                .await?;
            changes.push(format!("removed etcd member {}", member.name));
        }
        if ![RemovalPart::Detach, RemovalPart::DeadMember].contains(&part)
            && k3s::delete_node_with_password(host, &client, name).await?
        {
            changes.push(format!("deleted node {name} and its node password Secret"));
        }
        Ok(changes)
    };
    let changes = removal.await;
    lease.release().await;
    changes
}

/// Returns the name of the node to remove, or `None` if the node has already been removed.
fn name_to_remove(
    host: &Host,
    node: Option<&NodeInfo>,
    member: Option<&MemberState>,
) -> Result<Option<String>> {
    let name = match (node, member) {
        (Some(node), _) => node.name.clone(),
        (None, Some(member)) => member.name.clone(),
        (None, None) => return Ok(None),
    };
    if name == k3s::node_name(&host.facts)?.as_str() {
        return Err(Error::invalid(format!(
            "cannot remove {name}: the command is running on that node"
        ))
        .hint("run `smartup leave` to remove this host from the cluster"));
    }
    Ok(Some(name))
}

/// Runs the checks of [`remove_node`], and returns the changes that the removal would make.
pub(crate) async fn preview_removal(
    host: &Host,
    identifiers: &[String],
    options: RemovalOptions,
) -> Result<Vec<String>> {
    let client = admin_client(None).await?;
    let (node, member) = find_node(&client, identifiers).await?;
    match name_to_remove(host, node.as_ref(), member.as_ref())? {
        Some(name) => preview_departure(&client, &name, node, member, options.force).await,
        None => Ok(Vec::new()),
    }
}

/// Runs the checks of [`leave_cluster`], and returns the changes that leaving would make.
pub(crate) async fn preview_leave(host: &Host, options: RemovalOptions) -> Result<Vec<String>> {
    let (membership, name) = leaving_server(host)?;
    let (client, node, member) = find_own_member(&membership, &name).await?;
    let mut changes = preview_departure(&client, &name, node, member, options.force).await?;
    let reverts = preview_reset(host, ResetMode::Removed, options.packages).await?;
    changes.extend(reverts.iter().map(|change| format!("{name}: {change}")));
    Ok(changes)
}

/// Checks that a node can leave the cluster, and returns the changes to the cluster.
async fn preview_departure(
    client: &Client,
    name: &str,
    node: Option<NodeInfo>,
    member: Option<MemberState>,
    force: bool,
) -> Result<Vec<String>> {
    if member.is_some() {
        refuse_during_updates(client, name).await?;
    }
    check_quorum_without(name, member.as_ref()).await?;
    let mut changes = Vec::new();
    if let Some(node) = &node {
        refuse_local_volumes(client, name, force).await?;
        if node.is_ready() {
            let rules = DrainRules {
                force,
                ..DrainRules::default()
            };
            changes.extend(k3s::preview_drain(client, name, &rules).await?);
        }
    }
    changes.extend(member.map(|member| format!("remove etcd member {}", member.name)));
    changes.extend(node.map(|_| format!("delete node {name} and its password")));
    Ok(changes)
}

/// Returns true if `identifiers` refers to a dead etcd member. If the member is unreachable but the
/// node is still Ready, waits up to [`NOT_READY_TIMEOUT`] for either state to change.
async fn is_dead_server(host: &Host, client: &Client, identifiers: &[String]) -> Result<bool> {
    let started = Instant::now();
    host.wait_for(
        "etcd",
        "the unresponsive server to recover or become NotReady",
        async || {
            let (members, nodes) = (
                k3s::etcd_members().await?,
                k3s::retry_request(|| k3s::list_nodes(client)).await?,
            );
            let (node, member) = node_and_member(identifiers, &nodes, &members);
            Ok(match is_dead(node.as_ref(), member.as_ref()) {
                None if started.elapsed() < NOT_READY_TIMEOUT => {
                    ProbeResult::still_missing(format!(
                        "the etcd member of {} is unreachable, but the node is still Ready",
                        identifiers.join(", ")
                    ))
                }
                verdict => ProbeResult::Done(verdict == Some(true)),
            })
        },
    )
    .await
}

/// Waits until the node is not Ready and its etcd member does not respond.
///
/// # Errors
/// Refuses if the node is still alive after [`NOT_READY_TIMEOUT`].
async fn wait_until_stale(host: &Host, client: &Client, identifiers: &[String]) -> Result<()> {
    let (started, name) = (Instant::now(), identifiers.join(", "));
    host.wait_for(
        "stale node",
        "the old node to become NotReady",
        async || {
            let (node, member) = find_node(client, identifiers).await?;
            if !node.is_some_and(|n| n.is_running()) && member.is_none_or(|m| m.status.is_none()) {
                return Ok(ProbeResult::Done(()));
            }
            if started.elapsed() > NOT_READY_TIMEOUT {
                let description =
                    format!("node name {name} is already in use by another running host");
                let hint =
                    "give the new host a different name with `hostnamectl set-hostname NAME`";
                return Err(Error::refused(description).hint(hint));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(ProbeResult::still_missing(format!(
                "the old node {name} is still Ready"
            )))
        },
    )
    .await
}

/// Returns `Some(true)` if the etcd member is unreachable and the node is not running, and
/// `Some(false)` if the member is reachable or absent. Returns `None` if the member is unreachable
/// but Kubernetes still reports the node as running.
fn is_dead(node: Option<&NodeInfo>, member: Option<&MemberState>) -> Option<bool> {
    let is_unreachable = member.is_some_and(|member| member.status.is_none());
    let is_running = node.is_some_and(NodeInfo::is_running);
    (!(is_unreachable && is_running)).then_some(is_unreachable)
}

/// Predicts the result of removing `nodes` one at a time. This function runs on a remaining server.
/// `joining` is the number of servers that join before the removals.
///
/// # Errors
/// Fails if the API or etcd is unreachable.
pub async fn forecast_removals(
    nodes: &[String],
    joining: usize,
    force: bool,
) -> Result<Vec<RemovalForecast>> {
    let client = admin_client(None).await?;
    let (existing, members) = list_nodes_and_members(&client).await?;
    let mut quorum = Quorum::of(&members);
    quorum.voters += joining;
    quorum.healthy += joining;
    let mut forecasts = Vec::new();
    for name in nodes {
        let (node, member) = node_and_member(std::slice::from_ref(name), &existing, &members);
        let mut description = "the node will be drained and deleted".to_owned();
        let mut allowed = refuse_local_volumes(&client, name, force).await;
        if allowed.is_ok() && node.is_some_and(|n| n.ready == "True") {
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
pub async fn leave_cluster(host: &mut Host, options: RemovalOptions) -> Result<Departure> {
    let lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let (membership, name) = leaving_server(host)?;
    let (client, node, member) = find_own_member(&membership, &name).await?;
    let lease =
        acquire_server_lease(host, &client, &format!("removing node {name}"), &name).await?;
    let departure = async {
        check_quorum_without(&name, member.as_ref()).await?;
        let mut changes = Vec::new();
        // If the member is already removed, an interrupted earlier run has drained the node.
        if node.is_some() && member.is_some() {
            refuse_local_volumes(&client, &name, options.force).await?;
            changes.push(drain_node(host, &client, &name, options).await?);
        }
        lease.ensure_held().await?;
        // The etcd member is removed before k3s stops, so the unit would withdraw too late.
        withdraw_from_api(host, &membership).await?;
        if let Some(member) = &member {
            EtcdClient::connect_local()?
                .remove_member(member.id)
                .await?;
            changes.push(format!("removed etcd member {}", member.name));
        }
        Ok::<_, Error>(changes)
    };
    let mut changes = match departure.await {
        Ok(changes) => changes,
        Err(e) => {
            // This server stays in the cluster, so it must serve API clients again.
            if let Some(unit) = membership.api_unit() {
                host.systemd.start_unit(unit).await?;
            }
            lease.release().await;
            return Err(e);
        }
    };
    host.stop = CancellationToken::new();
    host.deadline = Instant::now() + POST_DRAIN_TIMEOUT;
    // If the process is killed after this point, the next run finds no membership and reverts the
    // remaining changes.
    record_removal(host)?;
    host.systemd
        .stop_unit(&k3s::paths::unit(Role::Server))
        .await?;
    let deleted = k3s::delete_node_with_password(host, &client, &name).await;
    lease.release().await;
    // The changes are reverted even if deleting the Node failed, because k3s must not start on this
    // host again.
    let routes = k3s::PodRoutes::of(Some(membership.network()));
    let reverted = undo_changes(host, options.packages, &routes, &lock).await?;
    let deleted = deleted.map_err(|e| {
        e.hint(format!(
            "run `smartup remove --local {name}` on a remaining server"
        ))
    })?;
    if deleted {
        changes.push(format!("deleted node {name} and its node password Secret"));
    }
    Ok(Departure { changes, reverted })
}

/// Returns the membership and the node name of this host. Fails unless the host is a server.
fn leaving_server(host: &Host) -> Result<(Membership, String)> {
    let membership = Membership::load()?.ok_or_else(|| {
        Error::failed("this host is not a member of a cluster that smartup manages").hint(
            "if a previous `smartup leave` was interrupted, run `smartup reset --local` to \
                 finish the cleanup",
        )
    })?;
    let name = membership.node_name(&host.facts)?.to_string();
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
    membership: &Membership,
    name: &str,
) -> Result<(Client, Option<NodeInfo>, Option<MemberState>)> {
    let unavailable =
        |error: Error| {
            error.with_reason(ErrorReason::EtcdUnavailable).hint(format!(
            "run `smartup remove --local {name}` on a healthy server, and then `smartup reset \
             --local --removed` on this host"
        ))
        };
    let client = admin_client(Some(&membership.api_url()))
        .await
        .map_err(unavailable)?;
    let identifiers = [name.to_owned(), membership.node_ip.to_string()];
    let (node, member) = find_node(&client, &identifiers)
        .await
        .map_err(unavailable)?;
    if member.is_some() {
        k3s::etcd_members().await.map_err(unavailable)?;
    } else if EtcdClient::connect_local()?.is_local_responsive().await {
        return Err(Error::refused(format!(
            "the etcd member on this server does not belong to node {name}"
        ))
        .hint("if the hostname was changed, restart k3s and run the same command again"));
    }
    Ok((client, node, member))
}

/// Returns the Node and the etcd member that match a name or an address in `identifiers`.
async fn find_node(
    client: &Client,
    identifiers: &[String],
) -> Result<(Option<NodeInfo>, Option<MemberState>)> {
    let (nodes, members) = list_nodes_and_members(client).await?;
    Ok(node_and_member(identifiers, &nodes, &members))
}

async fn list_nodes_and_members(client: &Client) -> Result<(Vec<NodeInfo>, Vec<MemberState>)> {
    let nodes = k3s::retry_request(|| k3s::list_nodes(client)).await?;
    // The local etcd member may already be removed, so the other servers are the fallback.
    let servers = nodes.iter().filter(|n| n.role == Role::Server);
    let members = EtcdClient::connect_local()?
        .with_fallback_servers(servers.filter_map(|n| n.address.parse().ok()))
        .members_health()
        .await?;
    Ok((nodes, members))
}

fn node_and_member(
    identifiers: &[String],
    nodes: &[NodeInfo],
    members: &[MemberState],
) -> (Option<NodeInfo>, Option<MemberState>) {
    let node = matching_node(identifiers, nodes);
    let is_match = |m: &&MemberState| match owner_of_member(&m.name, &m.address, nodes) {
        Some(owner) => node.is_some_and(|n| n.name == owner.name),
        None => {
            node.is_none()
                && (host_of_member(&m.name).is_some_and(|host| has_identifier(identifiers, host))
                    || has_identifier(identifiers, &m.address))
        }
    };
    let member = members.iter().find(is_match);
    (node.cloned(), member.cloned())
}

/// Returns the Node that matches `identifiers`. A match by name takes precedence, because a stale
/// Node can have the same address as a live Node.
fn matching_node<'a>(identifiers: &[String], nodes: &'a [NodeInfo]) -> Option<&'a NodeInfo> {
    let by_name = nodes.iter().find(|n| has_identifier(identifiers, &n.name));
    by_name.or_else(|| {
        nodes
            .iter()
            .find(|n| has_identifier(identifiers, &n.address))
    })
}

/// Returns true if `identifiers` contains the name or address `text`, ignoring case.
fn has_identifier(identifiers: &[String], text: &str) -> bool {
    identifiers.iter().any(|c| c.eq_ignore_ascii_case(text))
}

/// Returns the hostname part of an etcd member name. k3s appends a hyphen and eight hex digits to
/// the hostname.
fn host_of_member(name: &str) -> Option<&str> {
    let (host, digits) = name.rsplit_once('-')?;
    (digits.len() == 8).then_some(host)
}

/// Returns the Node that matches the name or the address of an etcd member. A renamed host keeps
/// the old member name, so a Ready Node takes precedence over a stale Node.
fn owner_of_member<'a>(name: &str, address: &str, nodes: &'a [NodeInfo]) -> Option<&'a NodeInfo> {
    let host = host_of_member(name);
    let by_name = |n: &NodeInfo| Some(n.name.as_str()) == host;
    nodes
        .iter()
        .filter(|n| by_name(n) || (n.role == Role::Server && n.address == address))
        .max_by_key(|n| (n.ready == "True", by_name(n)))
}

/// Queries etcd, and checks that etcd keeps quorum after the removal of `member`.
async fn check_quorum_without(name: &str, member: Option<&MemberState>) -> Result<()> {
    match member {
        Some(member) if !member.learner => {
            let members = k3s::etcd_members().await?;
            k3s::no_space_error(&members).map_or(Ok(()), Err)?;
            Quorum::of(&members).may_remove(name, member.is_healthy())
        }
        _ => Ok(()),
    }
}

/// Refuses the removal if the node has local volumes, whose data would be lost. `force` overrides
/// the refusal.
async fn refuse_local_volumes(client: &Client, name: &str, force: bool) -> Result<()> {
    let volumes = k3s::volumes_on(client, name).await?;
    if volumes.is_empty() || force {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot remove {name}: the data in its local volumes would be lost: {}",
        volumes.join(", ")
    ))
    .hint(
        "migrate the data and delete the volumes, or run the same `smartup remove` or \
         `smartup leave` command with --force to accept the loss",
    ))
}

/// Refuses the removal if the node has pods that a drain cannot evict. Otherwise, returns the
/// obstacles that can disappear, for example because another node joins before the removal.
async fn forecast_drain(client: &Client, name: &str, force: bool) -> Result<Vec<String>> {
    let rules = DrainRules {
        force,
        ..DrainRules::default()
    };
    let found = k3s::find_obstacles(client, name, &rules).await;
    let found = found.map_err(|e| {
        Error::failed(format!(
            "cannot check the pods on {name}: {}",
            k3s::describe_api_error(&e)
        ))
    })?;
    if found.blocked.is_empty() {
        return Ok(found
            .irreplaceable
            .iter()
            .chain(found.waits())
            .cloned()
            .collect());
    }
    Err(
        Error::refused(format!("cannot drain {name}: {}", found.blocked.join("; ")))
            .hint("move these pods to another node, or delete them"),
    )
}

async fn drain_if_ready(
    host: &Host,
    client: &Client,
    node: &NodeInfo,
    options: RemovalOptions,
) -> Result<String> {
    let name = &node.name;
    if node.ready != "True" {
        return Ok(format!(
            "skipped the drain of {name} because the node is NotReady"
        ));
    }
    // A node stays Ready for some time after k3s has stopped, but its pods never terminate.
    tokio::select! {
        drained = drain_node(host, client, name, options) => drained,
        () = wait_until_not_ready(client, name) => {
            Ok(format!("stopped the drain of {name} because the node became NotReady"))
        }
    }
}

async fn wait_until_not_ready(client: &Client, name: &str) {
    const POLL_INTERVAL: Duration = Duration::from_secs(5);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let nodes = k3s::list_nodes(client).await.unwrap_or_default();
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
    let started = std::time::Instant::now();
    let step = format!("drain {name}");
    host.reporter.report(RunEvent::StepStarted {
        step: step.clone(),
        index: 1,
        total: 1,
    });
    let rules = DrainRules {
        force: options.force,
        ..DrainRules::default()
    };
    let drain_options = DrainOptions {
        timeout: options.timeout,
        rules,
        reason: "node removal".into(),
        stop: host.stop.clone(),
    };
    let drained = k3s::drain_node(client, name, &drain_options, |message| {
        host.report_waiting(&step, message);
    })
    .await?;
    Ok(format!(
        "drained {name}: evicted {} in {}s",
        cluster::pluralize(drained.evicted.len(), "pod"),
        started.elapsed().as_secs()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, ready: &str, address: &str) -> NodeInfo {
        NodeInfo {
            name: name.into(),
            role: Role::Server,
            witness: false,
            ready: ready.into(),
            reason: None,
            version: String::new(),
            address: address.into(),
            cordoned: false,
            has_file_attributes: false,
        }
    }

    fn member(is_reachable: bool, error: &str) -> MemberState {
        let id = k3s::MemberId(3);
        let health = k3s::MemberHealth {
            id,
            version: String::new(),
            db_size: 0,
            db_size_in_use: 0,
            leader: None,
            raft_index: 0,
            learner: false,
            errors: Vec::new(),
        };
        MemberState {
            id,
            name: "h3-0a1b2c3d".into(),
            address: "10.0.0.3".into(),
            learner: false,
            leader: false,
            status: is_reachable.then_some(health),
            error: Some(error.into()),
        }
    }

    #[test]
    fn a_server_is_dead_only_if_unreachable_and_not_ready() {
        let [ready, not_ready] = ["True", "Unknown"].map(|ready| node("h3", ready, "10.0.0.3"));
        let (unreachable, unhealthy) = (member(false, "no answer"), member(true, "NOSPACE"));
        assert_eq!(is_dead(Some(&not_ready), Some(&unreachable)), Some(true));
        assert_eq!(is_dead(None, Some(&unreachable)), Some(true));
        assert_eq!(is_dead(Some(&ready), Some(&unreachable)), None);
        assert_eq!(is_dead(Some(&not_ready), Some(&unhealthy)), Some(false));
        // An agent node has no etcd member, and the member of a server may already be removed.
        assert_eq!(is_dead(Some(&not_ready), None), Some(false));
    }

    #[test]
    fn a_stale_node_is_not_confused_with_a_node_at_the_same_address() {
        let nodes = [
            node("new", "True", "10.0.0.1"),
            node("old", "Unknown", "10.0.0.1"),
            node("h2", "True", "10.0.0.2"),
        ];
        let found = |identifiers: &[&str]| {
            let identifiers: Vec<String> = identifiers.iter().map(ToString::to_string).collect();
            matching_node(&identifiers, &nodes).map(|n| n.name.clone())
        };
        assert_eq!(found(&["10.0.0.1", "old"]).as_deref(), Some("old"));
        assert_eq!(found(&["10.0.0.2"]).as_deref(), Some("h2"));
        assert_eq!(found(&["H2"]).as_deref(), Some("h2"));
        assert_eq!(found(&["h3"]), None);

        let owner = |name, address| owner_of_member(name, address, &nodes).map(|n| n.name.as_str());
        assert_eq!(owner("new-0a1b2c3d", "10.0.0.1"), Some("new"));
        // The host was renamed, and the etcd member keeps the original name.
        assert_eq!(owner("old-0a1b2c3d", "10.0.0.1"), Some("new"));
        // The address of the host is changing.
        assert_eq!(owner("h2-0a1b2c3d", "10.0.0.1"), Some("h2"));
        assert_eq!(owner("gone-0a1b2c3d", "10.0.0.9"), None);
    }
}
