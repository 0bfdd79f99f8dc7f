use std::collections::BTreeSet;
use std::net::IpAddr;

use config::{ApiAddress, Role};
use proptest::prelude::*;
use system::{ErrorKind, ErrorReason};

use super::*;
use crate::protocol::{
    ClusterMember, ClusterNode, HostPlacement, HostState, NodeImpact, SetupSurvey, WireFailure,
    WireSecret,
};

fn listed(servers: usize, agents: usize) -> Vec<ListedHost> {
    let host = |n: usize, role| ListedHost {
        name: format!("h{}", n + 1),
        role,
        witness: false,
        selected: true,
    };
    (0..servers)
        .map(|n| host(n, Role::Server))
        .chain((servers..servers + agents).map(|n| host(n, Role::Agent)))
        .collect()
}

fn fresh() -> FromNode {
    FromNode::State(HostState::default())
}

fn member(ca: Option<&str>, first: bool) -> FromNode {
    let member = ClusterMember {
        role: Role::Server,
        first,
        ca: ca.map(str::to_owned),
        vrrp: None,
        etcd: Some(EtcdTiming::K3S),
        lacks_vip_san: false,
    };
    FromNode::State(HostState {
        member: Some(member),
        ..HostState::default()
    })
}

fn surveyed(changed: usize, needs_join_token: bool) -> FromNode {
    FromNode::Surveyed(SetupSurvey {
        changed,
        unchanged: 1,
        needs_join_token,
        needs_upgrade: false,
        adopts_without_restart: false,
        impact: None,
        nodes: None,
    })
}

fn measured(election_ms: u32) -> FromNode {
    FromNode::Measured(EtcdTiming {
        election_ms,
        heartbeat_ms: election_ms / 10,
    })
}

fn joined() -> FromNode {
    FromNode::Joined(JoinTokens {
        server: WireSecret("s".into()),
        agent: WireSecret("a".into()),
    })
}

fn done() -> FromNode {
    FromNode::Done {
        result: crate::job::Payload::default(),
    }
}

fn failed() -> FromNode {
    FromNode::Failed(WireFailure {
        causes: Vec::new(),
        reason: None,
        kind: system::ErrorKind::Failed,
        message: "it broke".into(),
        hint: None,
    })
}

/// Formats each order as text, for example `h1: begin first`.
fn describe(orders: &[HostOrder]) -> Vec<String> {
    let label = |o: &HostOrder| match &o.message {
        ToNode::Begin(b) if b.first => "begin first".to_owned(),
        ToNode::Begin(_) => "begin".into(),
        ToNode::Go { .. } => "go".into(),
        ToNode::Measure { .. } => "measure".into(),
        ToNode::Join { token } => format!("join {}", token.0),
        ToNode::GetJoinTokens { .. } => "join tokens?".into(),
        ToNode::Stop => "stop".into(),
        other => format!("{other:?}"),
    };
    orders
        .iter()
        .map(|o| format!("h{}: {}", o.host + 1, label(o)))
        .collect()
}

#[test]
fn a_rollout_starts_slowly_and_stops_at_the_first_failure() {
    let mut orchestrator = Orchestrator::new(listed(1, 6), 32, false);
    for host in 0..7 {
        let impact = match host {
            1 => NodeImpact::Live,
            6 => NodeImpact::Repair,
            _ => NodeImpact::Restart,
        };
        let survey = SetupSurvey {
            changed: 1,
            impact: Some(impact),
            ..SetupSurvey::default()
        };
        orchestrator.handle_message(host, &member(Some("ca"), host == 0));
        orchestrator.handle_message(host, &FromNode::Surveyed(survey));
    }
    assert_eq!(describe(&orchestrator.start_changes()), ["h1: go"]);

    let mut after = |host, message| describe(&orchestrator.handle_message(host, &message));
    assert!(after(0, FromNode::ApiReady).is_empty());
    assert_eq!(after(0, done()), ["h7: go"]);
    assert_eq!(after(6, done()), ["h3: go"]);
    assert_eq!(after(2, done()), ["h4: go", "h5: go"]);
    assert_eq!(after(3, failed()), ["h2: stop", "h6: stop"]);
}

#[test]
fn only_the_first_server_gets_the_token_and_only_servers_issue_join_tokens() {
    let mut c = Orchestrator::new(listed(2, 1), 8, false).with_token(Some(WireSecret("t".into())));
    let mut orders = c.handle_message(2, &fresh());
    for host in 0..2 {
        orders.extend(c.handle_message(host, &fresh()));
    }
    for host in 0..2 {
        orders.extend(c.handle_message(host, &measured(500)));
    }
    let has_token = |o: &HostOrder| match &o.message {
        ToNode::Begin(begin) => Some((o.host, begin.token.is_some())),
        _ => None,
    };
    assert_eq!(
        orders.iter().filter_map(has_token).collect::<Vec<_>>(),
        [(2, false), (0, true), (1, false)]
    );
    for host in 0..3 {
        let survey = SetupSurvey {
            changed: 1,
            needs_join_token: host != 0,
            ..SetupSurvey::default()
        };
        c.handle_message(host, &FromNode::Surveyed(survey));
    }
    c.start_changes();
    assert!(c.handle_message(2, &joined()).is_empty());
    assert_eq!(describe(&c.handle_message(0, &joined())), ["h2: join s"]);
}

#[test]
fn creates_a_new_cluster_in_order() {
    let mut c = Orchestrator::new(listed(3, 2), 8, false);
    assert!(c.handle_message(0, &fresh()).is_empty() && c.handle_message(1, &fresh()).is_empty());
    assert_eq!(describe(&c.handle_message(3, &fresh())), ["h4: begin"]);
    assert_eq!(
        describe(&c.handle_message(2, &fresh())),
        ["h1: measure", "h2: measure", "h3: measure"]
    );
    assert!(
        c.handle_message(0, &measured(500)).is_empty()
            && c.handle_message(1, &measured(1000)).is_empty()
    );
    let begin = c.handle_message(2, &measured(500));
    assert_eq!(
        describe(&begin),
        ["h1: begin first", "h2: begin", "h3: begin"]
    );
    let timing = |o: &HostOrder| {
        if let ToNode::Begin(begin) = &o.message {
            begin.etcd.map(|t| t.election_ms)
        } else {
            None
        }
    };
    assert_eq!(
        begin.iter().map(timing).collect::<Vec<_>>(),
        [Some(1000); 3],
        "the timing suits the slowest server"
    );
    c.handle_message(4, &fresh());
    for n in 0..5 {
        c.handle_message(n, &surveyed(9, n > 0));
    }
    assert!(c.is_surveyed());
    assert_eq!(
        describe(&c.start_changes()),
        ["h1: go", "h2: go", "h3: go", "h4: go", "h5: go"]
    );
    assert_eq!(describe(&c.handle_message(0, &joined())), ["h2: join s"]);
    assert!(c.handle_message(0, &done()).is_empty());
    assert_eq!(
        describe(&c.handle_message(1, &FromNode::Voted)),
        ["h3: join s"]
    );
    assert!(c.handle_message(1, &joined()).is_empty());
    assert_eq!(
        describe(&c.handle_message(2, &FromNode::Voted)),
        ["h4: join a", "h5: join a"]
    );
    assert!(c.handle_message(2, &joined()).is_empty());
    for n in 1..5 {
        assert!(!c.is_finished());
        c.handle_message(n, &done());
    }
    assert!(
        c.is_finished()
            && c.host_outcomes()
                .all(|(_, _, e)| e.is_some_and(HostOutcome::is_success))
    );
}

#[test]
fn servers_receive_the_addresses_of_all_servers_and_witnesses() {
    let address = |n: u8| IpAddr::from([10, 0, n, 11]);
    let mut hosts = listed(3, 1);
    hosts[2].witness = true;
    let mut c = Orchestrator::new(hosts, 8, false);
    let mut orders = Vec::new();
    for n in (0..4).rev() {
        let report = if n == 0 {
            member(Some("ca"), true)
        } else {
            fresh()
        };
        let FromNode::State(mut state) = report else {
            unreachable!()
        };
        state.address = Some(address(n));
        orders.extend(c.handle_message(usize::from(n), &FromNode::State(state)));
    }
    for host in 0..4 {
        c.handle_message(host, &surveyed(usize::from(host > 0), host > 0));
    }
    orders.extend(c.start_changes());
    let received: Vec<(HostId, Vec<IpAddr>)> = orders
        .into_iter()
        .filter_map(|order| match order.message {
            ToNode::Begin(HostPlacement { servers, .. }) | ToNode::GetJoinTokens { servers } => {
                Some((order.host, servers))
            }
            _ => None,
        })
        .collect();
    let all = || [0, 1, 2].map(address).to_vec();
    // The last order is the request for join tokens.
    assert_eq!(
        received,
        [(3, vec![]), (0, all()), (1, all()), (2, all()), (0, all())]
    );
}

#[test]
fn a_new_server_joins_an_existing_cluster() {
    let mut c = Orchestrator::new(listed(3, 0), 8, false);
    c.handle_message(0, &fresh());
    c.handle_message(1, &member(Some("ca"), true));
    assert_eq!(
        describe(&c.handle_message(2, &member(Some("ca"), false))),
        ["h1: begin", "h2: begin first", "h3: begin"]
    );
    c.handle_message(0, &surveyed(9, true));
    c.handle_message(1, &surveyed(0, false));
    c.handle_message(2, &surveyed(0, false));
    assert_eq!(describe(&c.start_changes()), ["h2: join tokens?", "h1: go"]);
    // The first member cannot create join tokens, so the next member is queried.
    let no = FromNode::NoJoinTokens(WireFailure {
        causes: Vec::new(),
        kind: system::ErrorKind::Failed,
        message: "no".into(),
        reason: None,
        hint: None,
    });
    assert_eq!(describe(&c.handle_message(1, &no)), ["h3: join tokens?"]);
    assert_eq!(describe(&c.handle_message(2, &joined())), ["h1: join s"]);
    c.handle_message(0, &done());
    assert!(c.is_finished());
}

#[test]
fn members_restart_one_at_a_time_with_the_active_server_last() {
    let mut c = Orchestrator::new(listed(3, 1), 8, false);
    let FromNode::State(mut holder) = member(Some("ca"), true) else {
        unreachable!()
    };
    holder.holds_vip = true;
    c.handle_message(0, &FromNode::State(holder));
    c.handle_message(1, &member(Some("ca"), false));
    c.handle_message(2, &member(Some("ca"), false));
    c.handle_message(3, &member(Some("ca"), false));
    for n in 0..4 {
        c.handle_message(n, &surveyed(1, false));
    }
    assert_eq!(describe(&c.start_changes()), ["h2: go"]);
    assert!(c.handle_message(1, &joined()).is_empty());
    assert_eq!(describe(&c.handle_message(1, &done())), ["h3: go"]);
    // A failed member stops the run, even if its k3s was never stopped.
    assert_eq!(
        describe(&c.handle_message(2, &failed())),
        ["h1: stop", "h4: stop"]
    );
    let Some(HostOutcome::NotStarted(reason)) = c.host_outcomes().next().unwrap().2 else {
        panic!()
    };
    assert_eq!(
        reason,
        "h3 failed, and changing another server could cause etcd to lose quorum"
    );
    assert!(c.is_finished());
}

#[test]
fn a_host_of_another_cluster_or_a_changed_cidr_stops_all_hosts() {
    for reason in [ErrorReason::OtherCluster, ErrorReason::ImmutableSetting] {
        let mut c = Orchestrator::new(listed(1, 2), 8, false);
        for n in 0..3 {
            c.handle_message(n, &member(Some("ca"), n == 0));
        }
        c.handle_message(0, &surveyed(1, false));
        c.handle_message(1, &surveyed(1, false));
        let error = Error::refused("no").with_reason(reason);
        c.handle_message(2, &FromNode::Failed((&error).into()));
        assert_eq!(describe(&c.start_changes()), ["h1: stop", "h2: stop"]);
    }
}

/// Returns the state of a member that still has the previous API address.
fn moving() -> FromNode {
    FromNode::State(HostState {
        moves_from: Some(ApiAddress::Endpoint("old".parse().unwrap())),
        name: None,
        ..member_at("", "")
    })
}

/// Returns a run in which all `hosts` move, and the cluster consists of `nodes`.
fn move_of(hosts: Vec<ListedHost>, nodes: Option<&[&str]>) -> Orchestrator {
    let node = |name: &&str| ClusterNode {
        name: (*name).into(),
        role: Role::Server,
        address: String::new(),
        has_attributes: false,
    };
    let survey = SetupSurvey {
        changed: 1,
        impact: Some(NodeImpact::Restart),
        nodes: nodes.map(|names| names.iter().map(node).collect()),
        ..SetupSurvey::default()
    };

    let count = hosts.len();
    let mut c = Orchestrator::new(hosts, 8, false);
    for message in [moving(), FromNode::Surveyed(survey)] {
        for host in 0..count {
            c.handle_message(host, &message);
        }
    }
    c
}

#[test]
fn a_witness_moves_after_the_api_servers() {
    let mut hosts = listed(2, 0);
    hosts[0].witness = true;
    let mut c = move_of(hosts, Some(&["h1", "h2"]));
    assert_eq!(describe(&c.start_changes()), ["h2: go"]);
}

#[test]
fn a_move_starts_only_if_it_includes_every_node() {
    assert!(!move_of(listed(2, 0), Some(&["h1", "h2"])).has_to_stop());
    assert!(move_of(listed(2, 0), Some(&["h1", "h2", "h3"])).has_to_stop());
    assert!(move_of(listed(2, 0), None).has_to_stop());

    let mut hosts = listed(2, 0);
    hosts[1].selected = false;
    assert!(move_of(hosts, Some(&["h1", "h2"])).has_to_stop());
}

#[test]
fn a_server_of_a_cluster_with_the_same_ca_does_not_move() {
    let survey = |address: &str| {
        let node = ClusterNode {
            name: "h1".into(),
            role: Role::Server,
            address: address.into(),
            has_attributes: false,
        };
        FromNode::Surveyed(SetupSurvey {
            changed: 1,
            nodes: Some(vec![node]),
            ..SetupSurvey::default()
        })
    };

    for (address, is_refused) in [("10.0.0.1", false), ("10.9.0.1", true)] {
        let mut c = Orchestrator::new(listed(2, 0), 8, false);
        c.handle_message(0, &member(Some("ca"), true));
        c.handle_message(1, &moving());
        c.handle_message(0, &survey("10.0.0.1"));
        c.handle_message(1, &survey(address));
        assert_eq!(c.has_to_stop(), is_refused);
    }
}

#[test]
fn an_agent_does_not_move_before_the_servers_have_reported() {
    let mut hosts = listed(1, 1);
    hosts[0].selected = false;
    let mut c = Orchestrator::new(hosts, 8, false);
    c.handle_message(1, &moving());
    c.handle_message(1, &surveyed(1, false));
    assert!(c.start_changes().is_empty());

    c.handle_message(0, &member(Some("other"), true));
    assert!(c.is_surveyed() && c.has_to_stop());
}

#[test]
fn a_new_cluster_does_not_take_over_an_agent_with_another_address() {
    let mut c = Orchestrator::new(listed(1, 1), 8, false);
    c.handle_message(0, &fresh());
    c.handle_message(0, &measured(1000));
    c.handle_message(1, &moving());
    assert!(c.has_to_stop());
}

#[test]
fn an_agent_is_not_refused_because_all_servers_have_failed() {
    let mut c = Orchestrator::new(listed(1, 1), 8, true);
    c.handle_message(0, &failed());

    let (_, _, outcome) = c.host_outcomes().last().unwrap();
    assert!(matches!(outcome, Some(HostOutcome::NotStarted(_))));
}

#[test]
fn an_agent_with_another_ca_stops_all_hosts() {
    let mut c = Orchestrator::new(listed(1, 1), 8, false);
    for (n, ca) in ["ca", "other"].into_iter().enumerate() {
        c.handle_message(n, &member(Some(ca), n == 0));
        c.handle_message(n, &surveyed(1, false));
    }
    assert_eq!(describe(&c.start_changes()), ["h1: stop"]);
}

#[test]
fn an_invalid_setting_on_one_host_stops_all_hosts() {
    let mut c = Orchestrator::new(listed(1, 2), 8, false);
    for n in 0..3 {
        c.handle_message(n, &member(Some("ca"), n == 0));
    }
    c.handle_message(0, &surveyed(1, false));
    c.handle_message(1, &surveyed(1, false));
    c.handle_message(
        2,
        &FromNode::Failed(WireFailure {
            causes: Vec::new(),
            reason: None,
            kind: ErrorKind::Invalid,
            message: "k3s has no flag --disabel".into(),
            hint: None,
        }),
    );
    assert!(c.has_to_stop());
    assert_eq!(describe(&c.start_changes()), ["h1: stop", "h2: stop"]);
    let Some(HostOutcome::NotStarted(reason)) = c.host_outcomes().next().unwrap().2 else {
        panic!()
    };
    assert_eq!(
        reason,
        "h3 conflicts with cluster.yaml, so no host was changed"
    );
}

#[test]
fn refuses_servers_of_different_clusters() {
    let mut c = Orchestrator::new(listed(3, 0), 8, false);
    c.handle_message(0, &member(Some("a"), true));
    c.handle_message(1, &member(Some("b"), true));
    assert!(c.handle_message(2, &member(Some("a"), false)).is_empty());
    let Some(HostOutcome::Failed { error, .. }) = c.host_outcomes().next().unwrap().2 else {
        panic!()
    };
    assert_eq!(
        error.message,
        "the servers belong to different clusters: h1 and h3 | h2"
    );
    assert!(c.is_finished());
}

#[test]
fn creates_no_cluster_while_a_server_is_unreachable() {
    let mut c = Orchestrator::new(listed(3, 0), 8, false);
    c.handle_message(0, &fresh());
    c.handle_message(1, &fresh());
    assert!(
        c.handle_loss(2, Error::failed("no route to host"))
            .is_empty()
    );
    let Some(HostOutcome::Failed { error, .. }) = c.host_outcomes().next().unwrap().2 else {
        panic!()
    };
    assert!(error.message.contains("exists on h3"), "{}", error.message);
    // An unreachable server does not block the run if the cluster already exists.
    let mut c = Orchestrator::new(listed(3, 0), 8, false);
    c.handle_message(0, &fresh());
    c.handle_message(1, &member(Some("ca"), true));
    assert_eq!(
        describe(&c.handle_loss(2, Error::failed("no route to host"))),
        ["h1: begin", "h2: begin first"]
    );
}

#[test]
fn reports_unlisted_nodes() {
    let mut c = Orchestrator::new(listed(2, 0), 8, true);
    let node = |name: &str, address: &str| ClusterNode {
        name: name.into(),
        role: Role::Agent,
        address: address.into(),
        has_attributes: false,
    };
    let FromNode::State(mut state) = member(Some("ca"), true) else {
        unreachable!()
    };
    state.name = "one".parse().ok();
    c.handle_message(0, &FromNode::State(state));
    c.handle_loss(1, Error::failed("no route to host"));
    c.handle_message(0, &FromNode::Surveyed(SetupSurvey::default()));
    assert_eq!(c.unlisted_nodes(), None, "the server cannot list the nodes");
    let nodes = vec![
        node("one", "10.0.0.1"),
        node("h2", "10.0.0.2"),
        node("old", "10.0.0.9"),
    ];
    c.handle_message(
        0,
        &FromNode::Surveyed(SetupSurvey {
            nodes: Some(nodes),
            ..SetupSurvey::default()
        }),
    );
    assert_eq!(
        c.unlisted_nodes()
            .into_iter()
            .flatten()
            .map(|n| n.name.as_str())
            .collect::<Vec<_>>(),
        ["old"]
    );
}

#[test]
fn starts_nothing_if_too_many_nodes_would_be_pruned() {
    let refusal = |reachable: usize, others: usize| {
        let mut c = Orchestrator::new(listed(1, 1), 8, false).pruning(true);
        let names = ["one", "two", "three", "four", "five"];
        let node = |name: &&str| ClusterNode {
            name: (*name).into(),
            role: Role::Agent,
            address: String::new(),
            has_attributes: false,
        };
        for host in 0..reachable {
            let FromNode::State(mut state) = member(Some("ca"), true) else {
                unreachable!()
            };
            state.name = names[host].parse().ok();
            c.handle_message(host, &FromNode::State(state));
            let survey = SetupSurvey {
                changed: 1,
                nodes: Some(names[..2 + others].iter().map(node).collect()),
                ..SetupSurvey::default()
            };
            c.handle_message(host, &FromNode::Surveyed(survey));
        }
        for host in reachable..2 {
            c.handle_loss(host, Error::failed("no route to host"));
        }
        let orders = describe(&c.start_changes());
        assert_eq!(c.has_to_stop(), c.prune_refusal().is_some());
        (c.prune_refusal().is_some(), orders.join(", "))
    };
    assert_eq!(refusal(2, 1), (false, "h1: go".into()));
    assert_eq!(refusal(2, 2), (true, "h1: stop, h2: stop".into()));
    // The node of h2 cannot be identified, so the run continues and removes no node.
    assert_eq!(refusal(1, 3), (false, "h1: go".into()));
}

/// Returns a run with `--prune` in which cluster.yaml lists the members h1 and h2, and h3
/// replaces the node `old`. `changes` is the number of steps that h1 needs.
fn replacing(changes: usize, h3: HostState) -> Orchestrator {
    let mut c = Orchestrator::new(listed(3, 0), 8, false).pruning(true);
    let node = |(name, address): (&str, &str)| ClusterNode {
        name: name.into(),
        role: Role::Server,
        address: address.into(),
        has_attributes: false,
    };
    let nodes = [("h1", "10.0.0.1"), ("h2", "10.0.0.2"), ("old", "10.0.0.3")].map(node);
    c.handle_message(0, &FromNode::State(member_at("h1", "10.0.0.1")));
    c.handle_message(1, &FromNode::State(member_at("h2", "10.0.0.2")));
    c.handle_message(2, &FromNode::State(h3));
    for (host, changed) in [(0, changes), (1, 0)] {
        let survey = SetupSurvey {
            changed,
            nodes: Some(nodes.to_vec()),
            ..SetupSurvey::default()
        };
        c.handle_message(host, &FromNode::Surveyed(survey));
    }
    c.handle_message(2, &surveyed(9, true));
    c
}

fn member_at(name: &str, address: &str) -> HostState {
    let FromNode::State(state) = member(Some("ca"), false) else {
        unreachable!()
    };
    HostState {
        name: name.parse().ok(),
        address: address.parse().ok(),
        ..state
    }
}

fn new_host() -> HostState {
    HostState {
        member: None,
        ..member_at("h3", "10.0.0.3")
    }
}

#[test]
fn only_a_host_without_cluster_data_is_joining() {
    let c = replacing(0, new_host());
    assert_eq!(c.joining_hosts(), [(2, &"h3".parse().unwrap())]);
    assert_eq!(
        replacing(0, member_at("h3", "10.0.0.3")).joining_hosts(),
        []
    );
}

#[test]
fn removes_no_member_early_if_other_members_may_restart() {
    assert_eq!(
        replacing(0, new_host()).joining_server_without_restarts(),
        Some(2)
    );
    assert_eq!(
        replacing(1, new_host()).joining_server_without_restarts(),
        None
    );
}

#[test]
fn removes_no_node_early_that_may_belong_to_a_listed_host() {
    let mut c = replacing(0, new_host());
    let names: Vec<_> = c.servers_safe_to_prune().iter().map(|n| &n.name).collect();
    assert_eq!(names, ["old"]);
    c.handle_loss(2, Error::failed("no route to host"));
    assert!(c.servers_safe_to_prune().is_empty());

    let renamed = replacing(0, member_at("h3", "10.0.0.3"));
    assert!(renamed.servers_safe_to_prune().is_empty());
}

#[test]
fn refuses_a_host_with_a_duplicate_hostname() {
    let mut c = Orchestrator::new(listed(1, 2), 8, false);
    let named = |name: &str| {
        FromNode::State(HostState {
            name: name.parse().ok(),
            ..HostState::default()
        })
    };
    c.handle_message(0, &named("localhost"));
    assert_eq!(
        describe(&c.handle_message(1, &named("node"))),
        ["h2: begin"]
    );
    assert!(c.handle_message(2, &named("node")).is_empty());
    let Some(HostOutcome::Failed { error, .. }) = c.host_outcomes().nth(2).unwrap().2 else {
        panic!()
    };
    assert_eq!(error.message, "h2 and h3 have the same hostname node");
}

#[test]
fn a_host_cannot_exclude_another_by_taking_its_name() {
    let named = |name: &str| {
        FromNode::State(HostState {
            name: name.parse().ok(),
            ..HostState::default()
        })
    };
    let refused = |hosts: Vec<ListedHost>, name: &str, first: HostId, second: HostId| {
        let mut c = Orchestrator::new(hosts, 8, false);
        c.handle_message(first, &named(name));
        c.handle_message(second, &named(name));
        let failed = |(host, _, outcome): (HostId, _, Option<&HostOutcome>)| {
            matches!(outcome, Some(HostOutcome::Failed { .. })).then_some(host)
        };
        c.host_outcomes().filter_map(failed).collect::<Vec<_>>()
    };
    for (first, second) in [(1, 2), (2, 1)] {
        assert_eq!(
            refused(listed(1, 2), "h3", first, second),
            [1],
            "name in cluster.yaml"
        );
        assert_eq!(
            refused(listed(1, 2), "x", first, second),
            [2],
            "position in cluster.yaml"
        );
    }
    let mut hosts = listed(1, 1);
    hosts.reverse();
    assert_eq!(refused(hosts, "x", 0, 1), [0], "an agent and a server");
}

#[test]
fn ignores_node_lists_from_agents() {
    let mut c = Orchestrator::new(listed(1, 1), 8, true);
    c.handle_message(0, &member(Some("ca"), true));
    c.handle_message(1, &fresh());
    let nodes = vec![ClusterNode {
        name: "stranger".into(),
        role: Role::Server,
        address: "10.0.0.9".into(),
        has_attributes: false,
    }];
    let survey = SetupSurvey {
        nodes: Some(nodes),
        ..SetupSurvey::default()
    };
    c.handle_message(1, &FromNode::Surveyed(survey.clone()));
    assert!(c.cluster_node(&"stranger".parse().unwrap()).is_none());
    assert_eq!(c.unlisted_nodes().unwrap().len(), 0);
    c.handle_message(0, &FromNode::Surveyed(survey));
    assert_eq!(c.unlisted_nodes().unwrap().len(), 1);
}

#[test]
fn resumes_an_interrupted_cluster_initialization() {
    let mut c = Orchestrator::new(listed(2, 0), 8, false);
    c.handle_message(0, &fresh());
    assert_eq!(
        describe(&c.handle_message(1, &member(None, true))),
        ["h1: begin", "h2: begin first"]
    );
}

/// Returns an orchestrator and its orders for two members with the etcd election timeouts in
/// `etcd`, in milliseconds.
fn two_members(selected: bool, etcd: [Option<u32>; 2]) -> (Orchestrator, Vec<HostOrder>) {
    let mut hosts = listed(2, 0);
    hosts[1].selected = selected;
    let mut c = Orchestrator::new(hosts, 8, false);
    let [a, b] = etcd.map(|ms| {
        let FromNode::State(mut state) = member(Some("ca"), false) else {
            unreachable!()
        };
        let timing = ms.map(|election_ms| EtcdTiming {
            election_ms,
            heartbeat_ms: 100,
        });
        state.member = state.member.map(|member| ClusterMember {
            etcd: timing,
            ..member
        });
        FromNode::State(state)
    });
    c.handle_message(0, &a);
    let orders = c.handle_message(1, &b);
    (c, orders)
}

#[test]
fn all_members_get_the_same_etcd_timing() {
    let timings = |orders: &[HostOrder]| -> Vec<Option<u32>> {
        let of = |o: &HostOrder| {
            if let ToNode::Begin(begin) = &o.message {
                begin.etcd.map(|t| t.election_ms)
            } else {
                None
            }
        };
        orders.iter().map(of).collect()
    };
    let (mut c, orders) = two_members(true, [None, None]);
    assert_eq!(describe(&orders), ["h1: measure", "h2: measure"]);
    c.handle_message(0, &measured(500));
    assert_eq!(
        timings(&c.handle_message(1, &measured(500))),
        [Some(500); 2]
    );
    assert_eq!(
        timings(&two_members(true, [Some(1000), Some(1000)]).1),
        [Some(1000); 2],
        "no host is queried again"
    );
    assert_eq!(
        timings(&two_members(true, [Some(1000), None]).1),
        [Some(1000); 2],
        "an interrupted change is completed"
    );
    assert_eq!(
        timings(&two_members(false, [None, None]).1),
        [None],
        "the timing is kept unless all members are selected"
    );
}

#[test]
fn a_new_server_must_be_a_vrrp_peer_of_all_servers() {
    let refusal = |peers: &[&str], selected: bool, second_responds: bool| {
        let unicast = peers.iter().map(|p| p.parse().unwrap()).collect();
        let vrrp =
            config::VrrpSettings::for_vip("10.0.0.10".parse().unwrap(), None, unicast).unwrap();
        let FromNode::State(mut state) = member(Some("ca"), false) else {
            unreachable!()
        };
        state.member = state.member.map(|member| ClusterMember {
            vrrp: Some(VrrpWire::from_settings(&vrrp)),
            ..member
        });
        let mut hosts = listed(3, 0);
        hosts
            .iter_mut()
            .take(2)
            .for_each(|host| host.selected = selected);
        let mut c = Orchestrator::new(hosts, 8, false);
        c.handle_message(0, &FromNode::State(state.clone()));
        if second_responds {
            c.handle_message(1, &FromNode::State(state));
        } else {
            c.handle_loss(1, Error::failed("no route to host"));
        }
        c.handle_message(
            2,
            &FromNode::State(HostState {
                address: Some("10.0.0.13".parse().unwrap()),
                ..HostState::default()
            }),
        );
        match c.host_outcomes().last().unwrap().2 {
            Some(HostOutcome::Failed { error, .. }) => {
                error.message.split(' ').next().unwrap().to_owned()
            }
            _ => "none".into(),
        }
    };
    let (two, three) = (
        ["10.0.0.11", "10.0.0.12"],
        ["10.0.0.11", "10.0.0.12", "10.0.0.13"],
    );
    assert_eq!(refusal(&two, false, true), "h1");
    assert_eq!(
        refusal(&two, true, true),
        "none",
        "the peer lists are updated first"
    );
    assert_eq!(refusal(&three, false, true), "none");
    assert_eq!(
        refusal(&three, true, false),
        "h2",
        "the known members cannot be queried"
    );
    assert_eq!(refusal(&[], false, false), "none", "multicast");
}

/// Returns the state of a member that another tool installed.
fn installed(lacks_vip_san: bool, holds_vip: bool) -> FromNode {
    let FromNode::State(mut state) = member(Some("ca"), false) else {
        unreachable!()
    };
    state.holds_vip = holds_vip;
    state.member = state.member.map(|member| ClusterMember {
        etcd: None,
        lacks_vip_san,
        ..member
    });
    FromNode::State(state)
}

/// Returns the hosts that are ordered to add the VIP to the certificate.
fn vip_san_servers(orders: &[HostOrder]) -> Vec<HostId> {
    let adds = |o: &&HostOrder| matches!(&o.message, ToNode::Begin(begin) if begin.adds_vip_san);
    orders.iter().filter(adds).map(|o| o.host).collect()
}

#[test]
fn an_adoption_restarts_one_server_first_and_keeps_the_etcd_timing() {
    let mut c = Orchestrator::new(listed(3, 0), 8, false).adopting(true);
    let FromNode::State(mut timed) = installed(true, true) else {
        unreachable!()
    };
    timed.member.as_mut().unwrap().etcd = Some(EtcdTiming::K3S);
    c.handle_message(0, &FromNode::State(timed));
    c.handle_message(1, &installed(true, true));
    let orders = c.handle_message(2, &installed(true, false));
    assert_eq!(describe(&orders), ["h1: begin", "h2: begin", "h3: begin"]);
    assert_eq!(vip_san_servers(&orders), [2]);
    let keeps_timing = |o: &HostOrder| matches!(&o.message, ToNode::Begin(b) if b.etcd.is_none());
    assert!(orders.iter().all(keeps_timing));
    for host in 0..3 {
        c.handle_message(host, &surveyed(1, false));
    }
    assert_eq!(describe(&c.start_changes()), ["h3: go"]);
    assert_eq!(describe(&c.handle_message(2, &done())), ["h1: go"]);
    assert_eq!(describe(&c.handle_message(0, &done())), ["h2: go"]);
}

#[test]
fn servers_without_a_restart_are_adopted_together_after_the_first() {
    let mut c = Orchestrator::new(listed(4, 0), 8, false).adopting(true);
    for host in 0..4 {
        c.handle_message(host, &installed(true, false));
    }
    for host in 0..4 {
        let survey = SetupSurvey {
            changed: 1,
            adopts_without_restart: host >= 2,
            ..SetupSurvey::default()
        };
        c.handle_message(host, &FromNode::Surveyed(survey));
    }
    let orders = c.start_changes();
    assert_eq!(describe(&orders), ["h1: go"]);
    // No host joins, so the server must not create an unused bootstrap token.
    assert!(matches!(
        orders[0].message,
        ToNode::Go {
            issue_join_tokens: false
        }
    ));
    assert!(c.handle_message(0, &FromNode::Voted).is_empty());
    assert_eq!(
        describe(&c.handle_message(0, &FromNode::ApiReady)),
        ["h3: go", "h4: go"]
    );
    assert_eq!(describe(&c.handle_message(0, &done())), ["h2: go"]);
}

#[test]
fn a_resumed_adoption_restarts_no_second_server() {
    let mut c = Orchestrator::new(listed(3, 0), 8, false).adopting(true);
    let orders: Vec<HostOrder> = (0..3)
        .flat_map(|host| c.handle_message(host, &installed(host != 1, false)))
        .collect();
    assert!(vip_san_servers(&orders).is_empty());
    for host in 0..3 {
        c.handle_message(host, &surveyed(1, false));
    }
    assert_eq!(describe(&c.start_changes()), ["h2: go"]);
}

#[test]
fn an_adoption_checks_all_hosts_and_changes_none_after_a_failure() {
    let mut c = Orchestrator::new(listed(1, 1), 8, false).adopting(true);
    c.handle_loss(1, Error::failed("no route to host"));
    let orders = c.handle_message(0, &installed(true, false));
    assert_eq!(describe(&orders), ["h1: begin"]);
    c.handle_message(0, &surveyed(1, false));
    assert!(c.has_to_stop());
    assert_eq!(describe(&c.start_changes()), ["h1: stop"]);
}

#[test]
fn no_server_waits_for_a_certificate_from_a_failed_server() {
    let mut hosts = listed(3, 0);
    hosts[0].selected = false;
    let mut c = Orchestrator::new(hosts, 8, false);
    let orders: Vec<HostOrder> = (0..3)
        .flat_map(|host| c.handle_message(host, &installed(true, false)))
        .collect();
    assert_eq!(vip_san_servers(&orders), [1]);
    c.handle_message(1, &failed());
    c.handle_message(2, &surveyed(1, false));
    assert_eq!(describe(&c.start_changes()), ["h1: stop", "h3: stop"]);
}

/// The initial state of a simulated host, and the number of the message at which the host
/// fails.
#[derive(Debug, Clone)]
struct Fake {
    ca: bool,
    changed: bool,
    fails_at: u8,
}

prop_compose! {
    fn fake()(ca: bool, changed: bool, fails_at in 0_u8..12) -> Fake { Fake { ca, changed, fails_at } }
}

proptest! {

    /// For any order of messages and failures, the run terminates and keeps these invariants:
    ///
    /// - At most one server initializes a cluster, and only if no cluster exists.
    /// - Existing members restart one at a time.
    /// - New servers join after all members have finished, with one learner at a time.
    /// - Agent nodes start after every server is a voting member.
    #[test]
    fn ordering_invariants_hold(hosts in prop::collection::vec(fake(), 1..7), servers in 1_usize..4, picks in prop::collection::vec(0_usize..64, 400)) {
        let servers = servers.min(hosts.len());
        let mut c = Orchestrator::new(listed(servers, hosts.len() - servers), 2, false);
        // Each queue holds the messages that a host will send next.
        let mut queue: Vec<Vec<FromNode>> = hosts.iter().map(|h| vec![if h.ca { member(Some("ca"), false) } else { fresh() }]).collect();
        let mut sent_count = vec![0_u8; hosts.len()];
        let (mut busy, mut voters): (BTreeSet<usize>, BTreeSet<usize>) = Default::default();
        let (mut firsts, mut started) = (0, false);
        for pick in picks {
            let ready: Vec<usize> = (0..hosts.len()).filter(|n| !queue[*n].is_empty()).collect();
            let orders = if let Some(n) = ready.get(pick % ready.len().max(1)).copied() {
                sent_count[n] += 1;
                if sent_count[n] == hosts[n].fails_at {
                    queue[n].clear();
                    busy.remove(&n);
                    c.handle_message(n, &failed())
                } else {
                    let message = queue[n].remove(0);
                    if matches!(message, FromNode::Joined(_) | FromNode::Voted) {
                        voters.insert(n);
                    }
                    if matches!(message, FromNode::Done { .. }) {
                        busy.remove(&n);
                    }
                    c.handle_message(n, &message)
                }
            } else if c.is_surveyed() && !started {
                started = true;
                c.start_changes()
            } else {
                break;
            };
            for HostOrder { host, message } in orders {
                let fake = hosts[host].clone();
                if sent_count[host] >= fake.fails_at && fake.fails_at > 0 { continue; }
                match message {
                    ToNode::Measure { .. } => queue[host].push(measured(500)),
                    ToNode::Begin(b) => {
                        if b.first && !fake.ca { firsts += 1; prop_assert!(hosts[..servers].iter().all(|h| !h.ca)); }
                        let new = !fake.ca;
                        queue[host].push(surveyed(usize::from(new || fake.changed), new && !b.first));
                    }
                    ToNode::Go { .. } if fake.ca || (firsts == 1 && host == 0) => {
                        if host < servers {
                            prop_assert!(busy.is_empty(), "{busy:?} and {host}");
                            busy.insert(host);
                            queue[host].push(joined());
                        } else {
                            prop_assert!(busy.is_subset(&voters), "{busy:?}");
                        }
                        queue[host].push(done());
                    }
                    ToNode::Join { .. } => {
                        if host < servers {
                            prop_assert!(busy.iter().all(|n| !hosts[*n].ca), "{busy:?} and {host}");
                            prop_assert!(busy.is_subset(&voters), "two learners: {busy:?} and {host}");
                            busy.insert(host);
                            queue[host].extend([FromNode::Voted, joined()]);
                        } else {
                            prop_assert!(busy.is_subset(&voters), "{busy:?}");
                        }
                        queue[host].push(done());
                    }
                    ToNode::GetJoinTokens { .. } => queue[host].push(joined()),
                    _ => {}
                }
            }
        }
        prop_assert!(firsts <= 1);
        prop_assert!(c.is_finished(), "{c:?}");
    }

    /// In any order of messages, an adoption measures nothing and restarts at most one server.
    /// That server goes first, and no host starts if any host has failed its checks.
    #[test]
    fn an_adoption_is_ordered(
        hosts in prop::collection::vec((any::<[bool; 2]>(), 0_u8..10, any::<u8>()), 1..7),
        servers in 1_usize..4,
    ) {
        let servers = servers.min(hosts.len());
        let mut c = Orchestrator::new(listed(servers, hosts.len() - servers), 2, false).adopting(true);
        let mut arrival: Vec<HostId> = (0..hosts.len()).collect();
        arrival.sort_by_key(|host| hosts[*host].2);
        let mut placements = Vec::new();
        for &host in &arrival {
            let ([lacks, holds], fate, _) = hosts[host];
            let message = if fate == 0 { failed() } else { installed(lacks, holds) };
            placements.extend(c.handle_message(host, &message));
        }
        prop_assert!(placements.iter().all(|o| matches!(&o.message, ToNode::Begin(b) if b.etcd.is_none())));
        let chosen = vip_san_servers(&placements);
        let lacking: Vec<HostId> = (0..servers).filter(|host| hosts[*host].0[0] && hosts[*host].1 != 0).collect();
        let is_added = hosts[..servers].iter().any(|([lacks, _], fate, _)| !lacks && *fate != 0);
        prop_assert_eq!(chosen.len(), usize::from(!is_added && !lacking.is_empty()));
        prop_assert!(chosen.iter().all(|host| lacking.contains(host)));
        for order in &placements {
            let message = if hosts[order.host].1 == 1 { failed() } else { surveyed(1, false) };
            c.handle_message(order.host, &message);
        }
        let (mut orders, mut started) = (VecDeque::from(c.start_changes()), Vec::new());
        while let Some(order) = orders.pop_front() {
            if matches!(order.message, ToNode::Go { .. }) {
                started.push(order.host);
                orders.extend(c.handle_message(order.host, &done()));
            }
        }
        if hosts.iter().any(|(_, fate, _)| *fate < 2) {
            prop_assert!(started.is_empty());
        } else {
            prop_assert_eq!(started.len(), hosts.len());
            prop_assert!(started.starts_with(&chosen));
        }
        prop_assert!(c.is_finished());
    }
}
