use super::Liveness::{Alive, Dead, Unknown};
use super::*;

fn server<'a>(name: &'a str, address: &'a str, is_running: bool) -> Node<'a> {
    Node {
        name,
        role: Role::Server,
        address,
        is_running,
    }
}

fn agent<'a>(name: &'a str, address: &'a str, is_running: bool) -> Node<'a> {
    Node {
        role: Role::Agent,
        ..server(name, address, is_running)
    }
}

const OLD: Member<'_> = Member {
    name: "old-0a1b2c3d",
    address: "10.0.0.1",
    responds: true,
};
const H2: Member<'_> = Member {
    name: "h2-0a1b2c3d",
    address: "10.0.0.2",
    responds: true,
};

fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

/// Returns the selected Node, member and successor, with `-` for none.
fn selected(identifiers: &str, nodes: &[Node<'_>], members: &[Member<'_>]) -> String {
    let Ok(found) = select(&words(identifiers), nodes, members) else {
        return "refused".into();
    };
    let node = |index: Option<usize>| index.map_or("-", |index| nodes[index].name);
    let member = found.member.map_or("-", |index| members[index].address);
    format!("{} {member} {}", node(found.node), node(found.successor))
}

#[test]
fn a_node_is_found_by_name_or_address() {
    let nodes = [
        server("h2", "10.0.0.2", true),
        agent("a1", "10.0.0.4", true),
        agent("a2", "", false),
    ];
    for (identifiers, expected) in [
        ("H2", "h2 10.0.0.2 -"),
        ("10.0.0.2", "h2 10.0.0.2 -"),
        ("10.0.0.2 a1", "a1 - -"),
        ("h3", "- - -"),
        ("", "- - -"),
        // The Node of this member has already been deleted.
        ("old", "- 10.0.0.1 -"),
        ("10.0.0.1", "- 10.0.0.1 -"),
    ] {
        assert_eq!(selected(identifiers, &nodes, &[OLD, H2]), expected);
    }

    let foreign = Member {
        name: "old-1",
        ..OLD
    };
    assert_eq!(selected("old", &[], &[foreign]), "- - -");
}

#[test]
fn a_name_never_selects_a_member_that_another_node_refers_to() {
    for states in 0..8 {
        let [target_runs, other_runs, responds] = [1, 2, 4].map(|bit| states & bit != 0);
        for [target, other] in [["old", "new"], ["new", "old"]] {
            let nodes = [
                server(target, "10.0.0.1", target_runs),
                server(other, "10.0.0.1", other_runs),
            ];
            let members = [H2, Member { responds, ..OLD }];
            let expected = if target_runs {
                "refused".into()
            } else {
                format!("{target} - {other}")
            };

            assert_eq!(selected(target, &nodes, &members), expected);
            assert_eq!(
                selected(target, &nodes[1..], &members),
                "- - -",
                "second run"
            );
        }
    }
}

#[test]
fn an_address_selects_a_shared_member_unless_the_other_node_runs() {
    let nodes = [
        server("new", "10.0.0.1", true),
        server("old", "10.0.0.1", false),
    ];
    assert_eq!(selected("10.0.0.1", &nodes, &[OLD]), "new 10.0.0.1 -");
    assert_eq!(selected("old 10.0.0.1", &nodes, &[OLD]), "old - new");
}

#[test]
fn the_name_of_a_member_outweighs_its_address() {
    let swapped = [
        server("old", "10.0.0.2", true),
        server("h2", "10.0.0.1", true),
    ];
    assert_eq!(selected("h2", &swapped, &[OLD, H2]), "h2 10.0.0.2 -");
}

#[test]
fn a_node_without_a_role_label_needs_the_name_and_the_address_of_its_member() {
    for (name, address, expected) in [
        ("old", "10.0.0.1", "old 10.0.0.1 -"),
        ("old", "10.0.0.4", "old - -"),
        ("a1", "10.0.0.1", "a1 - -"),
    ] {
        assert_eq!(
            selected(name, &[agent(name, address, true)], &[OLD]),
            expected
        );
    }
}

#[test]
fn a_renamed_agent_node_is_the_successor_of_its_stale_node() {
    let nodes = [
        agent("old", "10.0.0.4", false),
        agent("new", "10.0.0.4", true),
    ];
    assert_eq!(selected("old", &nodes, &[H2]), "old - new");
    assert_eq!(selected("new", &nodes, &[H2]), "new - -");
}

#[test]
fn a_server_is_dead_only_if_it_is_unreachable_and_not_running() {
    for (is_running, responds, expected) in [
        (Some(true), true, Alive),
        (Some(false), true, Alive),
        (None, true, Alive),
        (Some(true), false, Unknown),
        (Some(false), false, Dead),
        (None, false, Dead),
    ] {
        let node = is_running.map(|is_running| server("h2", "10.0.0.2", is_running));
        let found = select(&words("h2"), node.as_slice(), &[Member { responds, ..H2 }]);
        assert_eq!(found.unwrap().liveness, expected);
    }
}

#[test]
fn only_force_accepts_the_loss_of_volumes() {
    let volumes = words("shop/db");
    check_volumes("h2", &[], false).unwrap();
    check_volumes("h2", &volumes, true).unwrap();

    let error = check_volumes("h2", &volumes, false).unwrap_err();
    assert!(error.message.ends_with("shop/db"));
}

#[test]
fn an_unreachable_server_accounts_for_one_unmatched_server() {
    check_all_servers_listed(&[], 0).unwrap();
    check_all_servers_listed(&["h2"], 1).unwrap();

    for (unreachable, start) in [(0, "h2 is"), (1, "h2 or h3 is")] {
        let error = check_all_servers_listed(&["h2", "h3"], unreachable).unwrap_err();
        assert!(error.message.starts_with(start), "{error}");
    }
}

#[test]
fn a_reset_erases_no_server_of_a_cluster_that_may_be_adopted() {
    use ServerOrigin::{Added, Adopted, First, Unknown};

    for (a, b, allowed) in [
        (First, Added, true),
        (Added, Added, true),
        (First, Unknown, true),
        (Adopted, Unknown, true),
        (Adopted, Added, false),
        (Adopted, First, false),
        (Added, Unknown, false),
    ] {
        let result = check_server_origins(&[("h1", a), ("h2", b)]);
        assert_eq!(result.is_ok(), allowed, "{a:?}, {b:?}");
    }
}
