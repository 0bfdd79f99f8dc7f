//! Removal of a node from the cluster: for the commands on a host and for `smartup node` alike.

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
    acquire_cluster_lease, acquire_server_lease, admin_client, refuse_beside_updates,
    withdraw_from_api,
};
use crate::membership::Membership;
use crate::reset::{ResetMode, preview_reset, record_removal, undo_changes};

/// Time for what comes after the drain.
pub const SLACK: Duration = Duration::from_secs(120);

/// Time after which Kubernetes has missed a dead node: 50 s (`node-monitor-grace-period`), which
/// begin anew when another controller manager takes the lead.
const NODE_MISSED: Duration = Duration::from_secs(120);

/// Options for the removal of a node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RemovalOptions {
    /// Evict pods that nothing brings back, and give up volumes that are on the host.
    pub force: bool,
    /// Time that the drain may take.
    pub timeout: Duration,
    /// If true, the packages that smartup installed are removed from the host.
    pub packages: bool,
}

/// A part of the removal of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemovalPart {
    /// Drains the node, removes its etcd member and deletes the Node.
    All,
    /// Drains the node and removes its etcd member. k3s must stop before the Node is deleted,
    /// because k3s would register the Node again.
    Detach,
    /// Removes the etcd member and deletes the Node, without a drain.
    Node,
    /// Removes only the etcd member, and only if the server is dead.
    DeadMember,
    /// Like [`Self::Node`], but refuses unless the node is dead. A reinstalled host can then join
    /// under the same name.
    Stale,
}

/// The predicted result of a removal.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemovalForecast {
    /// A description of the removal.
    pub description: String,
    /// The error with which the removal would be refused.
    pub refusal: Option<WireFailure>,
}

/// The result of [`leave_cluster`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Departure {
    /// A description of each change to the cluster.
    pub changes: Vec<String>,
    /// The changes that were reverted on the host.
    pub reverted: Vec<UndoneChange>,
}

/// Takes another node, called by its name or address, out of the cluster, from a server that stays:
/// drains it if it lives, takes it out of etcd if it is a server, and removes the node with its
/// password; or does a part of that. Answers what was done, in words; nothing when it was gone
/// already.
///
/// # Errors
/// Refused when etcd would lose its quorum, when another operation is under way, or when pods may
/// not or cannot go.
pub async fn remove_node(
    host: &Host,
    called: &[String],
    options: RemovalOptions,
    part: RemovalPart,
) -> Result<Vec<String>> {
    let client = admin_client(None).await?;
    if part == RemovalPart::DeadMember && !is_dead_server(host, &client, called).await? {
        return Ok(Vec::new());
    }
    if part == RemovalPart::Stale {
        wait_until_stale(host, &client, called).await?;
    }
    let (node, member) = find_node(&client, called).await?;
    let Some(name) = name_to_remove(host, node.as_ref(), member.as_ref())? else {
        return Ok(Vec::new());
    };
    let name = name.as_str();
    let doing = format!("removing node {name}");
    let lease = if member.is_some() {
        acquire_server_lease(host, &client, &doing, name).await?
    } else {
        acquire_cluster_lease(host, &client, &doing).await?
    };
    let done = async {
        check_quorum_without(name, member.as_ref()).await?;
        let mut done = Vec::new();
        if let Some(node) =
            node.filter(|_| ![RemovalPart::Node, RemovalPart::Stale].contains(&part))
        {
            refuse_local_volumes(&client, name, options.force).await?;
            if part != RemovalPart::DeadMember {
                done.push(drain_if_ready(host, &client, &node, options).await?);
            }
        }
        lease.still_ours().await?;
        if let Some(member) = &member {
            EtcdClient::connect_here()?.remove_member(member.id).await?;
            done.push(format!("removed etcd member {}", member.name));
        }
        if ![RemovalPart::Detach, RemovalPart::DeadMember].contains(&part)
            && k3s::delete_node_with_password(host, &client, name).await?
        {
            done.push(format!("deleted node {name} and its node password Secret"));
        }
        Ok(done)
    };
    let done = done.await;
    lease.release().await;
    done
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
    called: &[String],
    options: RemovalOptions,
) -> Result<Vec<String>> {
    let client = admin_client(None).await?;
    let (node, member) = find_node(&client, called).await?;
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
        refuse_beside_updates(client, name).await?;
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

/// True if the server that is called so is a dead member of etcd. While its member is silent and
/// its node still Ready, that is not known, and is waited for up to [`NODE_MISSED`].
async fn is_dead_server(host: &Host, client: &Client, called: &[String]) -> Result<bool> {
    let began = Instant::now();
    host.wait_for(
        "etcd",
        "the unresponsive server to recover or become NotReady",
        async || {
            let (members, nodes) = (
                k3s::etcd_members_patiently().await?,
                k3s::ask_patiently(async || k3s::list_nodes(client).await).await?,
            );
            let (node, member) = node_and_member(called, &nodes, &members);
            Ok(match is_dead(node.as_ref(), member.as_ref()) {
                None if began.elapsed() < NODE_MISSED => ProbeResult::still_missing(format!(
                    "the etcd member of {} is unreachable, but the node is still Ready",
                    called.join(", ")
                )),
                verdict => ProbeResult::Done(verdict == Some(true)),
            })
        },
    )
    .await
}

/// Waits until the node is not Ready and its etcd member does not respond.
///
/// # Errors
/// Refuses if the node is still alive after [`NODE_MISSED`].
async fn wait_until_stale(host: &Host, client: &Client, called: &[String]) -> Result<()> {
    let (started, name) = (Instant::now(), called.join(", "));
    host.wait_for(
        "stale node",
        "the old node to become NotReady",
        async || {
            let (node, member) = find_node(client, called).await?;
            if !node.is_some_and(|n| n.is_running()) && member.is_none_or(|m| m.status.is_none()) {
                return Ok(ProbeResult::Done(()));
            }
            if started.elapsed() > NODE_MISSED {
                let what = format!("node name {name} is already in use by another running host");
                let hint =
                    "give the new host a different name with `hostnamectl set-hostname NAME`";
                return Err(Error::refused(what).hint(hint));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(ProbeResult::still_missing(format!(
                "the old node {name} is still Ready"
            )))
        },
    )
    .await
}

/// True if neither etcd nor Kubernetes hears of a server; None while only etcd misses it.
fn is_dead(node: Option<&NodeInfo>, member: Option<&MemberState>) -> Option<bool> {
    let is_silent = member.is_some_and(|member| member.status.is_none());
    let is_running = node.is_some_and(NodeInfo::is_running);
    (!(is_silent && is_running)).then_some(is_silent)
}

/// Says what would come of the removal of nodes, one after the other, from a server that stays.
/// `joining`: the number of servers that come before.
///
/// # Errors
/// When the cluster does not answer.
pub async fn forecast_removals(
    nodes: &[String],
    joining: usize,
    force: bool,
) -> Result<Vec<RemovalForecast>> {
    let client = admin_client(None).await?;
    let (all, members) = list_nodes_and_members(&client).await?;
    let mut quorum = Quorum::of(&members);
    quorum.voters += joining;
    quorum.healthy += joining;
    let mut forecasts = Vec::new();
    for name in nodes {
        let (node, member) = node_and_member(std::slice::from_ref(name), &all, &members);
        let mut what = "the node will be drained and deleted".to_owned();
        let mut allowed = refuse_local_volumes(&client, name, force).await;
        if allowed.is_ok() && node.is_some_and(|n| n.ready == "True") {
            allowed = refuse_stuck_pods(&client, name, force).await;
        }
        if let Some(member) = member.filter(|m| !m.learner) {
            allowed = quorum.may_remove(name, member.is_healthy()).and(allowed);
            if allowed.is_ok() {
                quorum = quorum.without(member.is_healthy());
                what = format!("{what}, and etcd keeps quorum ({quorum})");
            }
        }
        let refusal = allowed.as_ref().err().map(Into::into);
        forecasts.push(RemovalForecast {
            description: what,
            refusal,
        });
    }
    Ok(forecasts)
}

/// Takes this server out of its cluster, and undoes what smartup did here. Once etcd has let it go
/// there is no way back: then all the rest is done, also when the user wants to stop.
///
/// # Errors
/// As [`remove_node`]; and on an agent, which may not remove its own node.
pub async fn leave_cluster(host: &mut Host, options: RemovalOptions) -> Result<Departure> {
    let lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let (membership, name) = leaving_server(host)?;
    let (client, node, member) = find_own_member(&membership, &name).await?;
    let lease =
        acquire_server_lease(host, &client, &format!("removing node {name}"), &name).await?;
    let departed = async {
        check_quorum_without(&name, member.as_ref()).await?;
        let mut done = Vec::new();
        // a run that was cut off after it lost its member had drained it
        if node.is_some() && member.is_some() {
            refuse_local_volumes(&client, &name, options.force).await?;
            done.push(drain_node(host, &client, &name, options).await?);
        }
        lease.still_ours().await?;
        // The etcd member is removed before k3s stops, so the unit would withdraw too late.
        withdraw_from_api(host, &membership).await?;
        if let Some(member) = &member {
            EtcdClient::connect_here()?.remove_member(member.id).await?;
            done.push(format!("removed etcd member {}", member.name));
        }
        Ok::<_, Error>(done)
    };
    let mut done = match departed.await {
        Ok(done) => done,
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
    host.deadline = Instant::now() + SLACK;
    // killed from here on, the next run finds no member here, and undoes the rest
    record_removal(host)?;
    host.systemd
        .stop_unit(&k3s::paths::unit(Role::Server))
        .await?;
    let forgotten = k3s::delete_node_with_password(host, &client, &name).await;
    lease.release().await;
    // whatever became of the node: k3s must not start here again
    let routes = k3s::PodRoutes::of(Some(membership.network()));
    let undone = undo_changes(host, options.packages, &routes, &lock).await?;
    let forgotten = forgotten.map_err(|e| {
        e.hint(format!(
            "run `smartup remove --local {name}` on a remaining server"
        ))
    })?;
    if forgotten {
        done.push(format!("deleted node {name} and its node password Secret"));
    }
    Ok(Departure {
        changes: done,
        reverted: undone,
    })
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
    let called = [name.to_owned(), membership.node_ip.to_string()];
    let (node, member) = find_node(&client, &called).await.map_err(unavailable)?;
    if member.is_some() {
        k3s::etcd_members_patiently().await.map_err(unavailable)?;
    } else if EtcdClient::connect_here()?.responds_here().await {
        return Err(Error::refused(format!(
            "the etcd member on this server does not belong to node {name}"
        ))
        .hint("if the hostname was changed, restart k3s and run the same command again"));
    }
    Ok((client, node, member))
}

/// The node and the member of etcd that are called so.
async fn find_node(
    client: &Client,
    called: &[String],
) -> Result<(Option<NodeInfo>, Option<MemberState>)> {
    let (nodes, members) = list_nodes_and_members(client).await?;
    Ok(node_and_member(called, &nodes, &members))
}

async fn list_nodes_and_members(client: &Client) -> Result<(Vec<NodeInfo>, Vec<MemberState>)> {
    let nodes = k3s::ask_patiently(async || k3s::list_nodes(client).await).await?;
    // this server's own member may be gone already
    let servers = nodes.iter().filter(|n| n.role == Role::Server);
    let members = EtcdClient::connect_here()?
        .beside(servers.filter_map(|n| n.address.parse().ok()))
        .members_health()
        .await?;
    Ok((nodes, members))
}

fn node_and_member(
    called: &[String],
    nodes: &[NodeInfo],
    members: &[MemberState],
) -> (Option<NodeInfo>, Option<MemberState>) {
    let node = node_called(called, nodes);
    let is_its = |m: &&MemberState| match owner_of_member(&m.name, &m.address, nodes) {
        Some(owner) => node.is_some_and(|n| n.name == owner.name),
        None => {
            node.is_none()
                && (host_of_member(&m.name).is_some_and(|host| is_called(called, host))
                    || is_called(called, &m.address))
        }
    };
    let member = members.iter().find(is_its);
    (node.cloned(), member.cloned())
}

/// The node of one of these names, or else of one of these addresses: a stale node may have the
/// same address as one that lives.
fn node_called<'a>(called: &[String], nodes: &'a [NodeInfo]) -> Option<&'a NodeInfo> {
    let of_name = nodes.iter().find(|n| is_called(called, &n.name));
    of_name.or_else(|| nodes.iter().find(|n| is_called(called, &n.address)))
}

/// True if a name or an address is among those that a host is called by.
fn is_called(called: &[String], text: &str) -> bool {
    called.iter().any(|c| c.eq_ignore_ascii_case(text))
}

/// The host that a member of etcd is named after: k3s adds eight digits.
fn host_of_member(name: &str) -> Option<&str> {
    let (host, digits) = name.rsplit_once('-')?;
    (digits.len() == 8).then_some(host)
}

/// The node that a member of etcd is, by its name or address. A host that was renamed keeps its
/// member's name, so one that is Ready comes before a stale one.
fn owner_of_member<'a>(name: &str, address: &str, nodes: &'a [NodeInfo]) -> Option<&'a NodeInfo> {
    let host = host_of_member(name);
    let of_name = |n: &NodeInfo| Some(n.name.as_str()) == host;
    nodes
        .iter()
        .filter(|n| of_name(n) || (n.role == Role::Server && n.address == address))
        .max_by_key(|n| (n.ready == "True", of_name(n)))
}

/// Checks by etcd's live state that it keeps its quorum.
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

/// Volumes on the host's own disk go with it.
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

/// Pods that a drain would refuse to evict.
async fn refuse_stuck_pods(client: &Client, name: &str, force: bool) -> Result<()> {
    let rules = DrainRules {
        force,
        ..DrainRules::default()
    };
    let found = k3s::find_obstacles(client, name, &rules).await;
    let found = found.map_err(|e| {
        Error::failed(format!(
            "cannot list the pods on {name}: {}",
            k3s::describe_api_error(&e)
        ))
    })?;
    if found.blocked.is_empty() {
        return Ok(());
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
    let began = std::time::Instant::now();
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
    let how = DrainOptions {
        timeout: options.timeout,
        rules,
        why: "node removal".into(),
        stop: host.stop.clone(),
    };
    let drained =
        k3s::drain_node(client, name, &how, |what| host.report_waiting(&step, what)).await?;
    Ok(format!(
        "drained {name}: evicted {} in {}s",
        cluster::pluralize(drained.evicted.len(), "pod"),
        began.elapsed().as_secs()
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

    fn member(answers: bool, trouble: &str) -> MemberState {
        let id = k3s::MemberId(3);
        let answer = k3s::MemberHealth {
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
            status: answers.then_some(answer),
            error: Some(trouble.into()),
        }
    }

    #[test]
    fn a_server_is_dead_only_when_etcd_and_kubernetes_miss_it() {
        let [ready, missed] = ["True", "Unknown"].map(|ready| node("h3", ready, "10.0.0.3"));
        let (silent, ill) = (member(false, "no answer"), member(true, "NOSPACE"));
        assert_eq!(is_dead(Some(&missed), Some(&silent)), Some(true));
        assert_eq!(is_dead(None, Some(&silent)), Some(true));
        assert_eq!(is_dead(Some(&ready), Some(&silent)), None);
        assert_eq!(is_dead(Some(&missed), Some(&ill)), Some(false));
        // an agent, or a server whose member has gone already
        assert_eq!(is_dead(Some(&missed), None), Some(false));
    }

    #[test]
    fn a_stale_node_is_not_taken_for_one_of_its_address() {
        let nodes = [
            node("new", "True", "10.0.0.1"),
            node("old", "Unknown", "10.0.0.1"),
            node("h2", "True", "10.0.0.2"),
        ];
        let found = |called: &[&str]| {
            let called: Vec<String> = called.iter().map(ToString::to_string).collect();
            node_called(&called, &nodes).map(|n| n.name.clone())
        };
        assert_eq!(found(&["10.0.0.1", "old"]).as_deref(), Some("old"));
        assert_eq!(found(&["10.0.0.2"]).as_deref(), Some("h2"));
        assert_eq!(found(&["H2"]).as_deref(), Some("h2"));
        assert_eq!(found(&["h3"]), None);

        let owner = |name, address| owner_of_member(name, address, &nodes).map(|n| n.name.as_str());
        assert_eq!(owner("new-0a1b2c3d", "10.0.0.1"), Some("new"));
        // renamed: the member keeps the host's first name
        assert_eq!(owner("old-0a1b2c3d", "10.0.0.1"), Some("new"));
        // on its way to another address
        assert_eq!(owner("h2-0a1b2c3d", "10.0.0.1"), Some("h2"));
        assert_eq!(owner("gone-0a1b2c3d", "10.0.0.9"), None);
    }
}
