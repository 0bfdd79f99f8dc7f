//! The quorum according to the reports of the update agents.

use super::pauses::{needing_reboot, steps};
use super::*;
use crate::input::etcd_reports;

/// Returns a control plane node with the member `local`. Each letter of `list` is the ID of a member, and is
/// in upper case if the node sees that member as unhealthy.
fn server(name: &'static str, local: &str, list: &str) -> Host {
    let members = list.chars().map(|letter| {
        let id = letter.to_ascii_lowercase();
        json!({ "id": id, "name": format!("etcd-{id}"), "healthy": letter == id })
    });
    let report = json!({ "members": members.collect::<Vec<_>>(), "local": local });
    let label = "node-role.kubernetes.io/control-plane".to_owned();

    Host {
        server: true,
        labels: [(label, String::new())].into(),
        ..host(name, &json!({ "etcd": report }))
    }
}

/// Returns the nodes h1, h2 and h3 with the members a, b and c, as far as there are `lists`.
fn servers(lists: &[&str]) -> Vec<Host> {
    let all = [("h1", "a"), ("h2", "b"), ("h3", "c")].into_iter();
    all.zip(lists)
        .map(|((name, local), list)| server(name, local, list))
        .collect()
}

/// Returns the reason why the first node must not go down.
fn hold(hosts: &[Host]) -> Option<String> {
    let nodes: Vec<_> = hosts.iter().map(Host::input).collect();
    etcd_reports::hold_reason(&nodes[0], &nodes).map(|(_, message)| message)
}

fn outside(hosts: &[Host]) -> Vec<String> {
    let nodes: Vec<_> = hosts.iter().map(Host::input).collect();
    let names = etcd_reports::members_outside(&nodes);
    names.into_iter().map(str::to_owned).collect()
}

#[test]
fn a_member_is_healthy_only_if_its_host_and_the_node_itself_agree() {
    for (lists, is_held) in [
        (["abc", "abc", "abc"], false),
        (["abC", "abc", "abc"], true),
        (["abc", "abc", "abC"], true),
        (["abc", "abC", "abc"], false),
    ] {
        assert_eq!(hold(&servers(&lists)).is_some(), is_held, "{lists:?}");
    }

    let mut hosts = servers(&["abc", "abc", "abc"]);
    hosts[2].ready = false;
    assert!(hold(&hosts).unwrap().ends_with("unhealthy member: h3"));
}

#[test]
fn a_node_whose_member_has_failed_relies_on_the_other_hosts() {
    assert_eq!(hold(&servers(&["ABC", "Abc", "Abc"])), None);
    assert!(hold(&servers(&["ABC", "AbC", "AbC"])).is_some());
}

#[test]
fn no_report_shrinks_the_list() {
    let message = hold(&servers(&["a", "abc", "abc"])).unwrap();
    assert!(message.contains("3 members"), "{message}");

    let message = hold(&servers(&["abC", "b"])).unwrap();
    assert!(message.contains("3 members"), "{message}");
}

#[test]
fn the_old_list_of_a_node_that_is_down_adds_no_member() {
    let mut hosts = servers(&["ab", "ab", "abcde"]);
    hosts[2].ready = false;
    assert_eq!(hold(&hosts), None);
}

#[test]
fn two_members_wait_for_a_learner() {
    let message = hold(&servers(&["ab", "ab", "ab"])).unwrap();
    assert!(message.ends_with("unhealthy member: h3"), "{message}");
}

#[test]
fn a_member_that_is_no_node_counts_and_is_named() {
    let hosts = servers(&["abc", "abc"]);
    assert_eq!(hold(&hosts), None);
    assert_eq!(outside(&hosts), ["etcd-c"]);

    let message = hold(&servers(&["abC", "abc"])).unwrap();
    assert!(message.ends_with("unhealthy member: etcd-c"), "{message}");
}

#[test]
fn a_server_without_a_list_can_be_the_host_of_any_member() {
    for status in [
        json!({}),
        json!({ "etcd": {} }),
        json!({ "etcd": { "error": "refused" } }),
    ] {
        let mut hosts = servers(&["abc", "abc"]);
        hosts.push(Host {
            server: true,
            ..host("h3", &status)
        });
        assert!(outside(&hosts).is_empty(), "{status}");
    }
}

#[test]
fn one_or_two_members_accept_the_downtime_if_the_other_is_healthy() {
    assert_eq!(hold(&servers(&["a"])), None);
    assert_eq!(hold(&servers(&["ab", "ab"])), None);
    assert!(hold(&servers(&["aB", "aB"])).is_some());
}

#[test]
fn an_unrelated_cluster_on_a_worker_has_its_own_quorum() {
    let mut hosts = servers(&["abc", "abc", "abc"]);
    hosts.push(Host {
        labels: BTreeMap::new(),
        ..server("w1", "x", "xyZ")
    });
    assert_eq!(hold(&hosts), None);
    assert!(outside(&hosts).is_empty());

    hosts.reverse();
    assert!(hold(&hosts).unwrap().ends_with("unhealthy member: etcd-z"));
}

#[test]
fn a_stopped_member_on_a_ready_node_holds_the_other_members_but_no_worker() {
    let mut hosts = servers(&["abC", "abC", "abC"]);
    hosts[0] = needing_reboot(hosts[0].clone());
    hosts.push(needing_reboot(host("w1", &json!({ "etcd": {} }))));

    assert_eq!(
        steps(None, &json!({}), &hosts),
        "h1 ClusterUnhealthy; h2 rests; h3 rests; w1 starts in 0: []"
    );
}
