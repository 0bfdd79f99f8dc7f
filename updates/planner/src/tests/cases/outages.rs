//! Nodes that are down or `Broken`, and their effect on the other nodes.

#![expect(clippy::large_stack_arrays, reason = "each case contains whole nodes")]

use super::*;

const DAY: i64 = 24 * 60;

fn ago(minutes: i64) -> Timestamp {
    now() - SignedDuration::from_mins(minutes)
}

/// Returns a node that lacks the package `a`, and has not been ready for `minutes`.
fn down(name: &'static str, minutes: i64) -> Host {
    Host {
        ready: false,
        unready_since: Some(ago(minutes)),
        ..host(name, &lacks(&["a"]))
    }
}

/// Returns a ready node that has been `Broken` for `minutes` after the installation of `b`.
fn broken(name: &'static str, minutes: i64) -> Host {
    let failure = json!({ "reason": "HealthCheckFailed", "message": "m", "at": ago(minutes) });
    let fields = json!({ "since": ago(minutes), "failure": failure });
    host(name, &json!({}))
        .in_phase("Verifying", &["b"], &fields)
        .with_period(Change::Repair)
}

/// Returns a ready node whose drain another tool started `minutes` ago.
fn maintained(name: &'static str, minutes: i64) -> Host {
    let other = updates_api::OtherMaintenance::new("kured", Some(ago(minutes)), None);
    Host {
        other_maintenance: Some(other),
        ..host(name, &json!({}))
    }
}

fn labeled(mut host: Host, key: &str, value: &str) -> Host {
    host.labels.insert(key.into(), value.into());
    host
}

fn suspended(host: Host) -> Host {
    labeled(host, updates_api::names::SUSPEND_LABEL, "")
}

fn server(host: Host) -> Host {
    Host {
        server: true,
        ..host
    }
}

fn due() -> Host {
    host("due", &lacks(&["a"]))
}

/// Adds nodes that are up to date and have the role of the first node, up to a total of `size`.
fn filled(hosts: &[Host], size: usize) -> Vec<Host> {
    let names = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8"];
    let idle = names.map(|name| Host {
        server: hosts[0].server,
        ..host(name, &json!({}))
    });
    hosts.iter().cloned().chain(idle).take(size).collect()
}

/// Returns the first word of the step of the first node, such as `starts` or a wait reason.
fn first_step(spec: &Value, hosts: &[Host], size: usize) -> String {
    let decided = decided(spec, &filled(hosts, size));
    decided.split([' ', ';']).nth(1).unwrap().to_owned()
}

#[test]
fn one_unavailable_node_holds_up_the_others_only_for_a_while() {
    let unknown = Host {
        unready_since: None,
        ..down("h", 0)
    };
    for (case, other, step) in [
        ("just down", down("h", 59), "ClusterUnhealthy"),
        ("down for an hour", down("h", 60), "starts"),
        ("down since an unknown time", unknown, "ClusterUnhealthy"),
        ("down and suspended", suspended(down("h", 0)), "starts"),
        ("just Broken", broken("h", DAY - 1), "ClusterUnhealthy"),
        (
            "Broken and suspended",
            suspended(broken("h", 1)),
            "ClusterUnhealthy",
        ),
        ("Broken for a day", broken("h", DAY), "starts"),
        (
            "drained by kured",
            maintained("h", DAY - 1),
            "ClusterUnhealthy",
        ),
        ("a forgotten lock", maintained("h", DAY), "starts"),
    ] {
        assert_eq!(first_step(&json!({}), &[due(), other], 2), step, "{case}");
    }
}

#[test]
fn a_node_that_goes_down_during_its_update_is_not_set_aside() {
    let rebooting = suspended(down("h", DAY)).in_phase_with(
        Drain::BeforeReboot,
        "Rebooting",
        &["b"],
        &json!({}),
    );
    assert_eq!(first_step(&json!({}), &[due(), rebooting], 2), "Queued");
}

#[test]
fn many_missing_nodes_or_two_broken_nodes_stop_every_start() {
    let spec = json!({ "maxUnavailable": 9 });
    for (others, size, step) in [
        ([down("h1", DAY), down("h2", DAY)], 8, "starts"),
        ([down("h1", DAY), down("h2", DAY)], 7, "ClusterUnhealthy"),
        (
            [suspended(down("h1", 0)), down("h2", 0)],
            7,
            "ClusterUnhealthy",
        ),
        ([broken("h1", DAY), down("h2", DAY)], 8, "starts"),
        ([broken("h1", DAY), down("h2", DAY)], 7, "ClusterUnhealthy"),
        (
            [broken("h1", DAY), broken("h2", DAY)],
            11,
            "ClusterUnhealthy",
        ),
    ] {
        let hosts = [&[due()], &others[..]].concat();
        assert_eq!(first_step(&spec, &hosts, size), step, "{size} nodes");
    }
}

#[test]
fn a_requested_rollback_starts_despite_two_broken_nodes() {
    let request = json!({ "at": now(), "rollback": { "transaction": "1111111111111111" } });
    let requested = Host {
        request: serde_json::from_value(request).unwrap(),
        ..due()
    };
    let hosts = [requested, broken("h1", DAY), broken("h2", DAY)];
    assert_eq!(first_step(&json!({}), &hosts, 3), "starts");
}

#[test]
fn a_server_that_is_set_aside_still_counts_for_the_quorum() {
    let spec = json!({ "maxUnavailable": 9 });
    for (other, servers, step) in [
        (down("h", DAY), 5, "starts"),
        (down("h", DAY), 4, "ClusterUnhealthy"),
        (down("h", DAY), 3, "ClusterUnhealthy"),
        (down("h", DAY), 2, "ClusterUnhealthy"),
        (down("h", 1), 5, "ClusterUnhealthy"),
        (broken("h", DAY), 5, "starts"),
        (broken("h", DAY), 3, "ClusterUnhealthy"),
        (broken("h", 1), 5, "Queued"),
    ] {
        let hosts = [due(), other].map(server);
        assert_eq!(
            first_step(&spec, &hosts, servers),
            step,
            "{servers} servers"
        );
    }

    // The servers that must wait hold up no agent node of a later stage.
    let mut agent = due();
    agent.update.spec.stage = updates_api::UpdateStage::Stable;
    let waiting = server(host("s", &lacks(&["a"])));
    let spec = json!({ "stageDelays": { "stable": 0 } });
    let hosts = [agent, waiting, server(down("h", DAY))];
    assert_eq!(first_step(&spec, &hosts, 3), "starts");
}

#[test]
fn a_node_that_is_set_aside_uses_no_group_or_topology_budget() {
    let group = json!({ "name": "a", "nodeSelector": { "rack": "a" }, "maxUnavailable": 1 });
    for (mut spec, wait) in [
        (json!({ "rollout": { "topologyKeys": ["rack"] } }), "Queued"),
        (json!({ "groups": [group] }), "Queued"),
    ] {
        spec["maxUnavailable"] = json!(9);
        for (other, step) in [
            (down("h", 1), wait),
            (down("h", DAY), "starts"),
            (broken("h", DAY), "starts"),
        ] {
            let hosts = [due(), other].map(|host| labeled(host, "rack", "a"));
            assert_eq!(first_step(&spec, &hosts, 2), step, "{spec}");
        }
    }
}

#[test]
fn a_node_that_is_set_aside_leaves_its_group_healthy() {
    let groups = json!([{ "name": "dev", "nodeSelector": { "env": "dev" } }]);
    let spec = json!({ "groups": groups, "rollout": { "shareStatus": true } });
    let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();

    for (dev, is_group_healthy, is_cluster_healthy) in [
        (vec![down("h", 1)], false, false),
        (vec![down("h", DAY)], true, true),
        (vec![broken("h", 1)], false, false),
        (vec![broken("h", DAY)], true, true),
        (vec![down("h1", DAY), down("h2", DAY)], true, false),
    ] {
        let hosts: Vec<_> = dev
            .into_iter()
            .map(|host| labeled(host, "env", "dev"))
            .chain([due()])
            .collect();
        let (quiet, idle) = (&AlertState::Quiet, &OperationState::Idle);
        let rollout_statuses = with_plan(quiet, idle, &spec, &hosts, |plan| plan.rollout_statuses);

        assert_eq!(
            rollout_statuses.groups[0].unhealthy_reason.is_none(),
            is_group_healthy
        );
        assert_eq!(
            rollout_statuses.cluster.unwrap().unhealthy_reason.is_none(),
            is_cluster_healthy
        );
    }
}

#[test]
fn a_lost_slot_is_reacquired_next_to_a_node_that_is_set_aside() {
    let lost = Host {
        locked: false,
        ..due().in_phase("Downloading", &["a"], &json!({}))
    };
    let hosts = [lost, broken("h", DAY)].map(server);
    assert_eq!(first_step(&json!({}), &hosts, 5), "ReacquireSlot");
}

#[test]
fn the_plan_names_the_unavailable_nodes_and_the_end_of_the_wait() {
    let describe = |hosts: &[Host], size| {
        let spec = UpdateManagerSpec::default();
        let hosts = with_finished_downloads(&spec, &filled(hosts, size));
        with_plan(
            &AlertState::Quiet,
            &OperationState::Idle,
            &spec,
            &hosts,
            |plan| {
                let until = match &plan.nodes[0].1 {
                    NextStep::Wait(wait) => wait.end_time(),
                    _ => None,
                };
                (plan.outages, until)
            },
        )
    };
    assert_eq!(describe(&[due()], 2), (None, None));

    let hosts = [due(), broken("h1", DAY), down("h2", 20)];
    let (message, until) = describe(&hosts, 8);
    assert_eq!(until, Some(ago(-40)));
    insta::assert_snapshot!(message.unwrap(), @"h2 is not ready, and counts against maxUnavailable until Sat 2026-11-21 12:40 UTC; h1 is Broken, and no longer counts against maxUnavailable");

    let (message, until) = describe(&hosts, 3);
    assert_eq!(until, None);
    insta::assert_snapshot!(message.unwrap(), @"no update starts, because more than a quarter of the nodes are unavailable: h1 is Broken; h2 is not ready");
}
