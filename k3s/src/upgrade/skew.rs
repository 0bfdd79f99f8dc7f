//! Version skew rules, which define the compatible versions and the allowed upgrades. The checks
//! perform no I/O.
//!
//! The Kubernetes version skew policy (kubernetes.io/releases/version-skew-policy) requires that
//! the API servers are within one minor version of each other. A kubelet must not be newer than the
//! API servers, and can be at most three minor versions older (two before 1.25). k3s
//! (docs.k3s.io/upgrades/manual) requires upgrading the servers first, one at a time, and then the
//! agent nodes, without skipping a minor version.

use config::{K3sVersion, Role};
use system::{Error, HostOption, OptionSyntax, Result};

use crate::NodeInfo;
use crate::etcd::client::MemberState;

/// A node with its role and its current k3s version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningNode {
    /// The name of the Node.
    pub name: String,
    /// The k3s role of the node.
    pub role: Role,
    /// The k3s version that the node runs.
    pub version: K3sVersion,
}

impl TryFrom<&NodeInfo> for RunningNode {
    type Error = Error;
    fn try_from(node: &NodeInfo) -> Result<Self> {
        let version = node.version.parse::<K3sVersion>();
        let version = version.map_err(|e| {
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
                     at most {} minor versions older than the servers",
                    max_kubelet_skew(version)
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
        Role::Agent
            if older && cluster.minor_number() > own.minor_number() + max_kubelet_skew(own) =>
        {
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

/// A minimum etcd version that all members must run before an upgrade to a k3s release.
struct EtcdRule {
    /// The first target minor version of Kubernetes that requires this minimum etcd version, for
    /// example 34 for 1.34.
    from: u64,
    /// The minimum etcd version that all members must run before the upgrade.
    oldest: [u64; 3],
    /// The k3s release that ships the minimum etcd version.
    required_release: &'static str,
    /// The consequence of upgrading while an etcd member is older than the minimum version, for the
    /// error message.
    reason: &'static str,
}

/// The minimum etcd versions, from the release notes of k3s 1.34 (k3s#13271, k3s#13493) and the
/// upgrade guide for etcd 3.7.
const ETCD_RULES: [EtcdRule; 2] = [
    EtcdRule {
        from: 34,
        oldest: [3, 5, 26],
        required_release: "v1.33.7+k3s3",
        reason: "previously removed etcd members could reappear",
    },
    EtcdRule {
        from: 37,
        oldest: [3, 6, 11],
        required_release: "v1.36.2+k3s1",
        reason: "etcd 3.7 is incompatible with older members",
    },
];

/// Parses the major, minor and patch numbers of an etcd version. For example, `3.5.21-k3s1` yields
/// `[3, 5, 21]`.
fn parse_etcd_version(text: &str) -> Option<[u64; 3]> {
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
    let Some(rule) = ETCD_RULES
        .iter()
        .rev()
        .find(|rule| to.minor_number() >= rule.from)
    else {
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
        if parse_etcd_version(version).is_none_or(|parsed| parsed < rule.oldest) {
            let [major, minor, patch] = rule.oldest;
            return Err(Error::refused(format!(
                "cannot upgrade to k3s {to}: {name} runs etcd {version}, but all servers must \
                 first run etcd {major}.{minor}.{patch} or later, because {}",
                rule.reason
            ))
            .hint(format!(
                "upgrade all servers to {} first",
                rule.required_release
            )));
        }
    }

    Ok(())
}

/// Returns the minimum k3s release that etcd requires on all servers before an upgrade to the
/// Kubernetes minor version `minor`. Returns `None` if there is no such requirement.
pub(crate) fn needed_before(minor: u64) -> Option<K3sVersion> {
    let rule = ETCD_RULES.iter().find(|rule| rule.from == minor)?;
    rule.required_release.parse().ok()
}

/// Returns true if a server may upgrade to the version `server` while an agent node runs the
/// version `agent`.
pub(crate) fn may_keep_agent(server: &K3sVersion, agent: &K3sVersion) -> bool {
    server.minor_number() <= agent.minor_number() + max_kubelet_skew(agent)
}

/// Returns the maximum number of minor versions by which a kubelet may be older than an API server:
/// 3, or 2 for a kubelet before 1.25.
fn max_kubelet_skew(kubelet: &K3sVersion) -> u64 {
    if kubelet.minor_number() < 25 { 2 } else { 3 }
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
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::etcd::client::{MemberHealth, MemberId};

    fn v(text: &str) -> K3sVersion {
        text.parse().unwrap()
    }

    fn node(name: &str, role: Role, version: &str) -> RunningNode {
        RunningNode {
            name: name.into(),
            role,
            version: v(version),
        }
    }

    #[test]
    fn a_refusal_names_the_violated_skew_rule() {
        let nodes = [
            node("h1", Role::Server, "v1.30.2+k3s1"),
            node("h2", Role::Server, "v1.29.9+k3s1"),
            node("h4", Role::Agent, "v1.27.1+k3s1"),
        ];
        let error_message = |name: &str, to: &str| {
            let e = may_change_server(name, &v(to), &nodes).unwrap_err();
            assert_eq!(e.kind, system::ErrorKind::Refused);
            e.message
        };
        insta::assert_snapshot!(error_message("h1", "v1.30.1+k3s1"), @"cannot downgrade h1 from k3s v1.30.2+k3s1 to v1.30.1+k3s1: k3s does not support downgrades");
        insta::assert_snapshot!(error_message("h1", "v1.31.0+k3s1"), @"cannot upgrade to k3s v1.31.0+k3s1: server h2 runs v1.29.9+k3s1, and servers cannot skip a minor version");
        may_change_server("h1", &v("v1.30.3+k3s1"), &nodes).unwrap();
        may_change_server("h2", &v("v1.30.3+k3s1"), &nodes).unwrap();
        let old = [
            node("h1", Role::Server, "v1.22.2+k3s1"),
            node("h4", Role::Agent, "v1.20.1+k3s1"),
        ];
        let e = may_change_server("h1", &v("v1.23.0+k3s1"), &old).unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot upgrade to k3s v1.23.0+k3s1: agent node h4 runs v1.20.1+k3s1, and agent nodes can be at most 2 minor versions older than the servers");
        let e = may_change_agent(
            "h4",
            &v("v1.29.0+k3s1"),
            &v("v1.30.0+k3s1"),
            Some(&v("v1.29.9+k3s1")),
        )
        .unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot upgrade h4 to k3s v1.30.0+k3s1: the servers run v1.29.9+k3s1, and an agent node must not be newer than the servers");
        may_change_agent(
            "h4",
            &v("v1.27.0+k3s1"),
            &v("v1.30.0+k3s1"),
            Some(&v("v1.30.0+k3s1")),
        )
        .unwrap();
        assert!(may_change_agent("h4", &v("v1.29.0+k3s2"), &v("v1.29.0+k3s1"), None).is_err());
    }

    fn member(name: &str, version: Option<&str>) -> MemberState {
        let id = MemberId(7);
        MemberState {
            id,
            name: name.into(),
            address: "10.0.0.11".into(),
            learner: false,
            leader: false,
            status: version.map(|version| MemberHealth {
                id,
                version: version.into(),
                db_size: 0,
                db_size_in_use: 0,
                leader: Some(id),
                raft_index: 1,
                learner: false,
                errors: Vec::new(),
            }),
            error: version.is_none().then(|| "connection timed out".into()),
        }
    }

    #[test]
    fn a_joining_node_needs_a_compatible_minor_version() {
        let try_join =
            |role, own: &str| may_join(OptionSyntax::Flag, role, &v(own), &v("v1.33.6+k3s1"));
        for (role, compatible) in [
            (Role::Server, "v1.33.9+k3s1"),
            (Role::Agent, "v1.33.9+k3s1"),
            (Role::Agent, "v1.30.1+k3s1"),
        ] {
            try_join(role, compatible).unwrap();
        }
        let error_message = |role, own| try_join(role, own).unwrap_err().message;
        insta::assert_snapshot!(error_message(Role::Server, "v1.34.1+k3s1"), @"cannot join with k3s v1.34.1+k3s1 while the servers run v1.33.6+k3s1: a joining server must have the same minor version as the existing servers");
        insta::assert_snapshot!(error_message(Role::Server, "v1.32.1+k3s1"), @"cannot join with k3s v1.32.1+k3s1 while the servers run v1.33.6+k3s1: a joining server must have the same minor version as the existing servers");
        insta::assert_snapshot!(error_message(Role::Agent, "v1.34.1+k3s1"), @"cannot join with k3s v1.34.1+k3s1 while the servers run v1.33.6+k3s1: an agent node must not be newer than the servers");
        insta::assert_snapshot!(error_message(Role::Agent, "v1.29.1+k3s1"), @"cannot join with k3s v1.29.1+k3s1 while the servers run v1.33.6+k3s1: the agent node would be too many minor versions older than the servers");
    }

    #[test]
    fn an_upgrade_requires_the_minimum_etcd_version_on_all_members() {
        let members = |second| [member("h1", Some("3.5.26")), member("h2", second)];
        let error_message = |to: &str, second| {
            let e = may_change_etcd(&v(to), &members(second)).unwrap_err();
            format!("{}; {}", e.message, e.hint.unwrap_or_default())
        };
        may_change_etcd(&v("v1.33.7+k3s3"), &members(Some("3.5.21"))).unwrap();
        may_change_etcd(&v("v1.34.3+k3s1"), &members(Some("3.6.7"))).unwrap();
        insta::assert_snapshot!(error_message("v1.34.3+k3s1", Some("3.5.21-k3s1")), @"cannot upgrade to k3s v1.34.3+k3s1: h2 runs etcd 3.5.21-k3s1, but all servers must first run etcd 3.5.26 or later, because previously removed etcd members could reappear; upgrade all servers to v1.33.7+k3s3 first");
        insta::assert_snapshot!(error_message("v1.34.3+k3s1", None), @"cannot determine the etcd version of h2 because the member is unhealthy: connection timed out; repair or remove the etcd member first, because k3s v1.34.3+k3s1 requires a minimum etcd version on all servers");
        insta::assert_snapshot!(error_message("v1.37.1+k3s1", Some("3.6.12")), @"cannot upgrade to k3s v1.37.1+k3s1: h1 runs etcd 3.5.26, but all servers must first run etcd 3.6.11 or later, because etcd 3.7 is incompatible with older members; upgrade all servers to v1.36.2+k3s1 first");
    }

    /// Returns true if the versions of the nodes satisfy the version skew policy.
    fn satisfies_policy(nodes: &[RunningNode]) -> bool {
        let servers: Vec<&K3sVersion> = nodes
            .iter()
            .filter(|n| n.role == Role::Server)
            .map(|n| &n.version)
            .collect();
        let (Some(oldest), Some(newest)) = (servers.iter().min(), servers.iter().max()) else {
            return true;
        };
        newest.minor_number() - oldest.minor_number() <= 1
            && nodes.iter().filter(|n| n.role == Role::Agent).all(|n| {
                n.version <= **oldest
                    && newest.minor_number() - n.version.minor_number()
                        <= max_kubelet_skew(&n.version)
            })
    }

    fn version(minor: u64, (patch, k3s): (u64, u64)) -> K3sVersion {
        v(&format!("v1.{minor}.{patch}+k3s{k3s}"))
    }

    fn small() -> impl Strategy<Value = (u64, u64)> {
        (0_u64..3, 1_u64..3)
    }

    fn cluster(servers: usize, versions: Vec<K3sVersion>) -> Vec<RunningNode> {
        let role = |n| {
            if n < servers {
                Role::Server
            } else {
                Role::Agent
            }
        };
        versions
            .into_iter()
            .enumerate()
            .map(|(n, version)| RunningNode {
                name: format!("h{n}"),
                role: role(n),
                version,
            })
            .collect()
    }

    proptest! {
        /// No sequence of allowed changes makes a compliant cluster violate the skew policy, and no
        /// allowed change is a downgrade.
        #[test]
        fn allowed_upgrades_satisfy_the_skew_policy(
            servers in 1_usize..4,
            base in 20_u64..30,
            newer in prop::collection::vec(0_u64..2, 3),
            changes in prop::collection::vec((0_usize..6, 0_u64..5, small()), 1..80),
        ) {
            let minor = |n: usize| base + if n < servers { newer[n] } else { 0 };
            let mut nodes = cluster(servers, (0..6).map(|n| version(minor(n), (1, 1))).collect());
            prop_assert!(satisfies_policy(&nodes));
            for (n, up, rest) in changes {
                let (name, current) = (nodes[n].name.clone(), nodes[n].version.clone());
                let to = version(current.minor_number() + up - 1, rest);
                let oldest = nodes[..servers].iter().map(|n| &n.version).min().unwrap();
                let result = match nodes[n].role {
                    Role::Server => may_change_server(&name, &to, &nodes),
                    Role::Agent => may_change_agent(&name, &current, &to, Some(oldest)),
                };
                if result.is_ok() {
                    prop_assert!(to >= current);
                    nodes[n].version = to;
                    prop_assert!(satisfies_policy(&nodes), "{:?}", nodes);
                }
            }
        }

        /// If the upgrade of the first server is allowed, the rest of the rollout (all servers,
        /// then all agent nodes) is also allowed.
        #[test]
        fn a_started_rollout_is_never_refused(servers in 1_usize..4, agents in 0_usize..3, minor in 20_u64..30, up in 0_u64..2, from in small(), to in small()) {
            let (from, to) = (version(minor, from), version(minor + up, to));
            let mut nodes = cluster(servers, vec![from.clone(); servers + agents]);
            prop_assert_eq!(may_change_server("h0", &to, &nodes).is_ok(), to >= from);
            if to >= from {
                for n in 0..nodes.len() {
                    let result = match nodes[n].role {
                        Role::Server => may_change_server(&nodes[n].name, &to, &nodes),
                        Role::Agent => may_change_agent(&nodes[n].name, &from, &to, Some(&to)),
                    };
                    prop_assert!(result.is_ok());
                    nodes[n].version = to.clone();
                    prop_assert!(satisfies_policy(&nodes));
                }
            }
        }
    }
}
