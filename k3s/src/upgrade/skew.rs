//! Version skew rules, which define the compatible versions and the allowed upgrades. The checks
//! perform no I/O.
//!
//! The Kubernetes version skew policy (kubernetes.io/releases/version-skew-policy) requires that
//! the API servers are within one minor version of each other. A kubelet must not be newer than the
//! API servers, and can be at most three minor versions older. k3s
//! (docs.k3s.io/upgrades/manual) requires upgrading the servers first, one at a time, and then the
//! agent nodes, without skipping a minor version.

use config::{K3sVersion, Role};
use kubernetes::{MemberState, NodeInfo};
use system::{Error, HostOption, OptionSyntax, Result};

use crate::upgrade::etcd_rules::EtcdRule;

/// The number of minor versions by which a kubelet may be older than an API server.
const MAX_KUBELET_SKEW: u64 = 3;

/// A node with its role and its current k3s version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningNode {
    pub name: String,
    pub role: Role,
    pub version: K3sVersion,
}

impl TryFrom<&NodeInfo> for RunningNode {
    type Error = Error;
    fn try_from(node: &NodeInfo) -> Result<Self> {
        let version = node.version.parse::<K3sVersion>().map_err(|e| {
            Error::failed(format!(
                "cannot determine the k3s version of node {}: {e}",
                node.name
            ))
        })?;
        Ok(Self {
            name: node.name.clone(),
            role: node.role,
            version,
        })
    }
}

/// Checks the upgrade rules that apply to every role: a node must not be downgraded or change the
/// major version of k3s.
fn check_forward(name: &str, current: &K3sVersion, to: &K3sVersion) -> Result<()> {
    if to < current {
        return Err(Error::refused(format!(
            "cannot downgrade {name} from k3s {current} to {to}: k3s does not support downgrades"
        ))
        .hint(
            "specify the same or a newer version. Rolling back a cluster requires an etcd \
             snapshot from before the upgrade",
        ));
    }
    if to.major_number() != current.major_number() {
        return Err(Error::refused(format!(
            "cannot upgrade {name} from k3s {current} to {to}: the major version differs"
        )));
    }
    Ok(())
}

/// Checks that the server `name` may upgrade to the version `to` now. `nodes` lists all nodes of
/// the cluster with their current versions, including that server.
///
/// # Errors
/// Returns `Refused` with the violated rule and the versions.
pub fn may_change_server(name: &str, to: &K3sVersion, nodes: &[RunningNode]) -> Result<()> {
    for node in nodes {
        if node.name == name {
            check_forward(name, &node.version, to)?;
        }

        let node_name = &node.name;
        let version = &node.version;
        match node.role {
            Role::Server if to.minor_number() > version.minor_number() + 1 => {
                let next = format!("v{}.{}", version.major_number(), version.minor_number() + 1);
                return Err(Error::refused(format!(
                    "cannot upgrade to k3s {to}: server {node_name} runs {version}, and servers cannot skip a \
                     minor version"
                ))
                .hint(format!("upgrade all servers to a {next} release first")));
            }
            Role::Server if version.minor_number() > to.minor_number() + 1 => {
                return Err(Error::refused(format!(
                    "cannot upgrade {name} to k3s {to}: server {node_name} runs {version}, and servers must be \
                     within one minor version of each other"
                ))
                .hint(
                    "specify a version that is at most one minor version older than the newest \
                     server",
                ));
            }
            Role::Agent if !may_keep_agent(to, version) => {
                return Err(Error::refused(format!(
                    "cannot upgrade to k3s {to}: agent node {node_name} runs {version}, and agent nodes can be \
                     at most {MAX_KUBELET_SKEW} minor versions older than the servers"
                ))
                .hint(format!(
                    "first run `smartup upgrade --local --to VERSION` on {node_name}, where VERSION is \
                     the current k3s version of the servers"
                )));
            }
            Role::Server | Role::Agent => {}
        }
    }

    Ok(())
}

/// Checks that a host with the k3s version `own` may join a cluster whose servers run the version
/// `cluster`. Servers may have different minor versions only during an upgrade, because the older
/// etcd or its data may be incompatible with the newer etcd.
///
/// # Errors
/// Returns `Refused` with the violated rule and the versions.
pub fn may_join(
    syntax: OptionSyntax,
    role: Role,
    own: &K3sVersion,
    cluster: &K3sVersion,
) -> Result<()> {
    let newer = own.minor() > cluster.minor();
    let older = own.minor() < cluster.minor();

    let reason = match role {
        Role::Server if newer || older => {
            "a joining server must have the same minor version as the existing servers"
        }
        Role::Agent if newer => "an agent node must not be newer than the servers",
        Role::Agent if older && cluster.minor_number() > own.minor_number() + MAX_KUBELET_SKEW => {
            "the agent node would be too many minor versions older than the servers"
        }
        Role::Server | Role::Agent => return Ok(()),
    };

    Err(Error::refused(format!(
        "cannot join with k3s {own} while the servers run {cluster}: {reason}"
    ))
    .hint(format!(
        "join with {}. To change the version of the cluster, run `smartup upgrade -f FILE`",
        HostOption::K3sVersion.with_value(syntax, cluster.as_str())
    )))
}

/// Parses the major, minor and patch numbers of an etcd version. For example, `3.5.21-k3s1` yields
/// `[3, 5, 21]`.
pub(super) fn parse_etcd_version(text: &str) -> Option<[u64; 3]> {
    let (numbers, _) = text.split_once('-').unwrap_or((text, ""));
    let numbers: Option<Vec<u64>> = numbers.split('.').map(|n| n.parse().ok()).collect();
    numbers?.try_into().ok()
}

/// Checks that the current etcd versions allow a server to upgrade to the k3s version `to`.
/// `members` lists all etcd members, including that server.
///
/// # Errors
/// Returns `Refused` if the etcd version of a member is too old. Fails if a member does not report
/// a version.
pub fn may_change_etcd(to: &K3sVersion, members: &[MemberState]) -> Result<()> {
    let Some(rule) = EtcdRule::of_target(to) else {
        return Ok(());
    };

    for member in members {
        let name = &member.name;
        let Some(version) = member.status.as_ref().map(|status| &status.version) else {
            return Err(Error::failed(format!(
                "cannot determine the etcd version of {name} because the member is {}",
                member.health()
            ))
            .hint(format!(
                "repair or remove the etcd member first, because k3s {to} requires a minimum etcd \
                 version on all servers"
            )));
        };
        if parse_etcd_version(version).is_none_or(|parsed| parsed < rule.minimum_etcd) {
            let [major, minor, patch] = rule.minimum_etcd;
            return Err(Error::refused(format!(
                "cannot upgrade to k3s {to}: {name} runs etcd {version}, but all servers must \
                 first run etcd {major}.{minor}.{patch} or later, because {}",
                rule.reason
            ))
            .hint(format!(
                "upgrade all servers to {} first",
                rule.recommended_step
            )));
        }
    }

    Ok(())
}

/// Returns true if a server may upgrade to the version `server` while an agent node runs the
/// version `agent`.
pub(crate) fn may_keep_agent(server: &K3sVersion, agent: &K3sVersion) -> bool {
    server.minor_number() <= agent.minor_number() + MAX_KUBELET_SKEW
}

/// Checks that the agent node `name` may upgrade from the version `current` to the version `to`.
/// `server` is the version of the servers, or `None` if the servers are upgraded before the agent
/// node.
///
/// # Errors
/// Returns `Refused` with the violated rule and the versions.
pub fn may_change_agent(
    name: &str,
    current: &K3sVersion,
    to: &K3sVersion,
    server: Option<&K3sVersion>,
) -> Result<()> {
    check_forward(name, current, to)?;
    match server {
        Some(server) if server < to => Err(Error::refused(format!(
            "cannot upgrade {name} to k3s {to}: the servers run {server}, and an agent node must \
             not be newer than the servers"
        ))
        .hint(
            "upgrade the servers first, or run `smartup upgrade -f cluster.yaml` to upgrade all \
             hosts in the correct order",
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
