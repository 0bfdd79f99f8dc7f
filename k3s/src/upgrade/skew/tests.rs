use kubernetes::{MemberHealth, MemberId};
use proptest::prelude::*;

use super::*;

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
        node("h1", Role::Server, "v1.37.2+k3s1"),
        node("h4", Role::Agent, "v1.34.1+k3s1"),
    ];
    let e = may_change_server("h1", &v("v1.38.0+k3s1"), &old).unwrap_err();
    insta::assert_snapshot!(e.message, @"cannot upgrade to k3s v1.38.0+k3s1: agent node h4 runs v1.34.1+k3s1, and agent nodes can be at most 3 minor versions older than the servers");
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

pub(crate) fn member(name: &str, version: Option<&str>) -> MemberState {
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
    insta::assert_snapshot!(error_message("v1.34.3+k3s1", Some("3.5.21-k3s1")), @"cannot upgrade to k3s v1.34.3+k3s1: h2 runs etcd 3.5.21-k3s1, but all servers must first run etcd 3.5.26 or later, because previously removed etcd members could reappear; upgrade all servers to v1.33.10+k3s1 first");
    insta::assert_snapshot!(error_message("v1.34.3+k3s1", None), @"cannot determine the etcd version of h2 because the member is unhealthy: connection timed out; repair or remove the etcd member first, because k3s v1.34.3+k3s1 requires a minimum etcd version on all servers");
    insta::assert_snapshot!(error_message("v1.37.1+k3s1", Some("3.6.12")), @"cannot upgrade to k3s v1.37.1+k3s1: h1 runs etcd 3.5.26, but all servers must first run etcd 3.6.11 or later, because etcd 3.7 is incompatible with older members; upgrade all servers to v1.36.8+k3s1 first");
}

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
                && newest.minor_number() - n.version.minor_number() <= MAX_KUBELET_SKEW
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
