use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{AvailableUpdate, FixRollouts, NodeUpdateStatus, Reason, UpdateListing};
use updates_api::{NodeCordon, NodePolicy, UpdateStage};

use super::*;
use crate::controller::maintenance_conditions::MaintenanceConditions;

fn view(name: &str, labels: BTreeMap<String, String>) -> NodeView {
    let uid = format!("uid-{name}");
    NodeView {
        uid,
        labels,
        ready: true,
        unready_since: None,
        other_maintenance: None,
        server: false,
        etcd: false,
        runs_api: false,
        address: None,
        cordon: NodeCordon::No,
        has_stale_cordon: false,
        awaits_drain: false,
        maintenance: MaintenanceConditions::default(),
        run_requested: None,
        request: None,
        version: String::new(),
    }
}

fn now() -> Timestamp {
    Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_hours(1000)
}

fn pending_writes(cluster: &ObservedCluster) -> PendingWrites {
    plan_writes(
        cluster,
        &NodeDecisions::for_test(cluster, now()),
        None,
        now(),
    )
}

fn cluster(nodes: &[&str]) -> ObservedCluster {
    let node = |name: &&str| ((*name).to_owned(), Arc::new(view(name, BTreeMap::new())));
    let manager = ManagerView {
        uid: Some("uid".into()),
        generation: Some(3),
        spec: Ok(UpdateManagerSpec::default()),
        is_stopped: false,
        check_requested: None,
        fixes: FixRollouts::default(),
        lookups: FixRollouts::default(),
        release_requested: None,
        test_requested: None,
        cluster_name: None,
        status: UpdateManagerStatus::default(),
        unreadable: None,
        migration: None,
    };
    ObservedCluster {
        manager: Some(Arc::new(manager)),
        nodes: nodes.iter().map(node).collect(),
        updates: BTreeMap::new(),
        plans: BTreeMap::new(),
        cluster_reports: Vec::new(),
        kured: Vec::new(),
    }
}

#[test]
fn hosts_receive_only_the_kernels_among_the_bans_and_suspects() {
    let spec = serde_json::json!({ "bannedPackages": ["linux-image-6.1-amd64=1", "vim=9"] });
    let suspect = serde_json::json!({
        "node": "h1", "transaction": "0123456789abcdef",
        "versions": ["linux-image-6.2-amd64=1", "bash=5", Version::of_kernel("6.2-amd64"), Version::of_kernel("6.3-amd64")],
        "failure": { "reason": "RebootFailed", "message": "no boot", "at": now() }, "nextStep": "Decide",
    });
    let mut canary = DiagnosisStatus::default();
    canary
        .suspects
        .push(serde_json::from_value(suspect).unwrap());

    let withheld = withheld_kernels(&serde_json::from_value(spec).unwrap(), &canary);
    assert_eq!(
        serde_json::json!(withheld),
        serde_json::json!({
            "packages": ["linux-image-6.1-amd64=1", "linux-image-6.2-amd64=1"],
            "releases": ["6.2-amd64", "6.3-amd64"],
        })
    );
}

#[test]
fn a_suspect_is_announced_once_and_remains_in_the_condition() {
    let suspect = serde_json::json!({
        "node": "h1", "transaction": "0123456789abcdef", "versions": ["bash=5"],
        "failure": { "reason": "InstallFailed", "message": "m", "at": now() }, "nextStep": "Decide",
    });
    let mut manager = Arc::unwrap_or_clone(cluster(&[]).manager.unwrap());
    manager.status =
        serde_json::from_value(serde_json::json!({ "diagnosis": { "suspects": [suspect] } }))
            .unwrap();

    let events = new_suspects(&UpdateManagerStatus::default(), &manager.status);
    assert!(events[0].is_warning);
    assert_eq!(new_suspects(&manager.status, &manager.status), []);
    assert_eq!(
        blocked_reason(
            &manager,
            &manager.status.rollout_statuses,
            Timestamp::UNIX_EPOCH
        ),
        Some(("Suspect", events[0].note.clone()))
    );
}

#[test]
fn a_ban_is_announced_once() {
    let ban = serde_json::json!({
        "node": "h1", "transaction": "0123456789abcdef", "versions": ["bash-5-1.noarch"], "at": now(), "message": "it crashed",
    });
    let status =
        serde_json::from_value(serde_json::json!({ "diagnosis": { "bans": [ban] } })).unwrap();

    let events = new_suspects(&UpdateManagerStatus::default(), &status);
    assert!(events[0].is_warning);
    insta::assert_snapshot!(events[0].note, @"banned bash-5-1.noarch on all nodes (it crashed). Newer versions are installed as usual");
    assert_eq!(new_suspects(&status, &status), []);
}

fn relabel(cluster: &mut ObservedCluster, node: &str, labels: &[(&str, &str)]) {
    let labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    cluster
        .nodes
        .insert(node.into(), Arc::new(view(node, labels)));
}

/// Applies the pending writes as the API server would, and simulates a report from every update
/// agent.
fn apply_writes(cluster: &mut ObservedCluster, plan: &PendingWrites) {
    for update in &plan.create {
        cluster.updates.insert(
            update.metadata.name.clone().unwrap(),
            Arc::new(update.clone()),
        );
    }
    for change in &plan.change {
        Arc::make_mut(cluster.updates.get_mut(&change.node).unwrap()).spec = change.spec.clone();
    }
    if let (Some(status_write), Some(manager)) = (&plan.status_write, &mut cluster.manager) {
        Arc::make_mut(manager).status = status_write.status.clone();
    }
    for update in cluster.updates.values_mut() {
        let check = update.spec.check.clone();
        let status = NodeUpdateStatus {
            kernel: "6.1".into(),
            check,
            ..NodeUpdateStatus::new(Time(now()))
        };
        Arc::make_mut(update).status = Some(status);
    }
}

/// Reconciles until no writes are pending, and returns all Events from those passes.
fn settle(cluster: &mut ObservedCluster) -> Vec<EventRecord> {
    let mut events = Vec::new();
    for _ in 0..4 {
        let plan = pending_writes(cluster);
        if plan.is_empty() {
            return events;
        }
        apply_writes(cluster, &plan);
        events.extend(
            plan.change
                .into_iter()
                .filter_map(|c| c.event)
                .chain(plan.status_write.into_iter().flat_map(|s| s.events)),
        );
    }
    panic!("reconciliation does not converge");
}

fn summarize(events: &[EventRecord]) -> Vec<String> {
    events
        .iter()
        .map(|n| {
            format!(
                "{} {}{}",
                n.node.as_deref().unwrap_or("-"),
                n.reason,
                if n.is_warning { "!" } else { "" }
            )
        })
        .collect()
}

#[test]
fn a_new_cluster_converges_to_a_stable_state() {
    let mut all = cluster(&["a", "b", "c", "d"]);
    let first = pending_writes(&all);
    assert_eq!((first.create.len(), first.change.len()), (4, 0));
    assert_eq!(
        first.create[0].metadata.owner_references.as_ref().unwrap()[0].uid,
        "uid-a"
    );
    assert_eq!(
        summarize(&settle(&mut all)),
        [
            "- ValidSpec",
            "- AgentsNotReporting!",
            "- UpdatesAllowed",
            "- AllAgentsReporting"
        ]
    );
    let manager = all.manager.clone().unwrap();
    assert_eq!(
        (
            manager.status.nodes.len(),
            manager.status.observed_generation
        ),
        (4, Some(3))
    );
    assert!(pending_writes(&all).is_empty(), "nothing is written twice");
}

#[test]
fn creates_node_updates_without_an_update_manager() {
    let mut all = cluster(&["a"]);
    all.manager = None;
    settle(&mut all);
    assert_eq!(
        all.updates.len(),
        1,
        "the deployment Job waits for the update agents before an UpdateManager exists"
    );
}

#[test]
fn the_name_of_the_cluster_is_one_short_line() {
    let shown = |name: &str| {
        let mut all = cluster(&["a"]);
        Arc::make_mut(all.manager.as_mut().unwrap()).cluster_name = Some(name.to_owned());
        all.name()
    };
    let label = "a".repeat(63);
    assert_eq!(shown(&label), label);
    assert_eq!(shown("a\nb"), "a b");
    assert_eq!(
        shown(&"\u{20ac}".repeat(5000)),
        "\u{20ac}".repeat(33) + "\u{2026}"
    );
}

fn pilot_on(node: &str) -> ObservedCluster {
    let mut all = cluster(&["a", "b"]);
    let manager = Arc::make_mut(all.manager.as_mut().unwrap());
    manager.spec.as_mut().unwrap().pilot_nodes = vec![node.parse().unwrap()];
    all
}

#[test]
fn an_exclusion_that_misses_a_pending_update_needs_action() {
    let mut all = cluster(&["a"]);
    settle(&mut all);
    let update =
        serde_json::json!({ "name": "openssh-server=2", "source": "openssh", "since": now() });
    let status = serde_json::json!({
        "agentVersion": "1", "reportedAt": now(), "kernel": "6.1", "check": "",
        "reboot": { "needed": "no" }, "packages": { "available": [update] },
    });
    Arc::make_mut(all.updates.get_mut("a").unwrap()).status =
        serde_json::from_value(status).unwrap();

    for (entry, needs_action) in [("openssh", true), ("openssh-*", false)] {
        let manager = Arc::make_mut(all.manager.as_mut().unwrap());
        manager.spec.as_mut().unwrap().excluded_packages = vec![entry.parse().unwrap()];

        let decided = NodeDecisions::for_test(&all, now());
        let overview = overview_of(&all, all.manager.as_ref().unwrap(), &decided, now());
        let is_reported = overview
            .findings
            .iter()
            .any(|f| f.needs_action && f.message.contains("does not match openssh-server=2"));
        assert_eq!(is_reported, needs_action, "{entry}");
    }
}

#[test]
fn a_ban_withholds_no_kernel_outside_the_pilot() {
    let mut all = cluster(&["a", "b"]);
    let spec = r#"{"pilotNodes":["a"],"bannedPackages":["linux-image-6.1-amd64=1"]}"#;
    Arc::make_mut(all.manager.as_mut().unwrap()).spec = Ok(serde_json::from_str(spec).unwrap());

    settle(&mut all);
    assert!(!all.updates["a"].spec.withheld_kernels.is_empty());
    assert!(all.updates["b"].spec.withheld_kernels.is_empty());
}

#[test]
fn an_unknown_pilot_node_needs_action() {
    assert_eq!(unknown_nodes_cause(&pilot_on("a")), None);
    let cause = unknown_nodes_cause(&pilot_on("typo")).unwrap();
    assert_eq!(cause.grace_period, Some(jiff::SignedDuration::ZERO));
}

#[test]
fn kured_is_blocked_on_pilot_nodes_and_everywhere_during_an_update() {
    let start = Timestamp::UNIX_EPOCH;
    let blocked = |all: &ObservedCluster, hours| {
        let at = start + jiff::SignedDuration::from_hours(hours);
        let nodes = crate::controller::pilot::blocked_nodes(all, at).unwrap();
        nodes.into_iter().collect::<Vec<_>>()
    };
    assert!(blocked(&cluster(&["a"]), 0).is_empty());

    let mut all = pilot_on("a");
    settle(&mut all);
    assert_eq!(blocked(&all, 0), ["a"]);

    let update = serde_json::json!({
        "id": "0123456789abcdef", "reboot": "never", "phase": "Installing", "since": start, "startedAt": start,
    });
    Arc::make_mut(all.updates.get_mut("a").unwrap())
        .spec
        .transaction = serde_json::from_value(update).unwrap();
    assert_eq!(blocked(&all, 1), ["a", "b"]);
    assert_eq!(blocked(&all, 24), ["a"]);
}

#[test]
fn kured_stays_blocked_without_a_pilot_on_the_nodes_that_smartup_reboots() {
    use serde_json::{from_value, json};

    let start = Timestamp::UNIX_EPOCH;
    let blocked = |all: &ObservedCluster| {
        Vec::from_iter(crate::controller::pilot::blocked_nodes(all, start).unwrap())
    };

    let mut all = cluster(&["a", "never", "unknown"]);
    let group = json!({ "name": "db", "nodeSelector": { "db": "yes" }, "reboot": "never" });
    let spec = from_value(json!({ "groups": [group] })).unwrap();
    Arc::make_mut(all.manager.as_mut().unwrap()).spec = Ok(spec);
    let labels = BTreeMap::from([("db".to_owned(), "yes".to_owned())]);
    Arc::make_mut(all.nodes.get_mut("never").unwrap()).labels = labels;
    settle(&mut all);
    let status = json!({
        "agentVersion": "1", "reportedAt": start, "kernel": "6", "check": "", "missingFact": "no kubelet runs",
    });
    Arc::make_mut(all.updates.get_mut("unknown").unwrap()).status = from_value(status).unwrap();
    assert!(blocked(&all).is_empty());

    let set = json!({
        "metadata": { "namespace": "kube-system" },
        "spec": { "template": { "spec": { "containers": [{ "name": "kured" }] } } },
    });
    let kured = kubernetes::Kured::of("kured", &from_value(set).unwrap());
    all.kured.extend(kured);
    assert_eq!(blocked(&all), ["a"]);

    let update = json!({
        "id": "0123456789abcdef", "reboot": "never", "phase": "Installing", "since": start, "startedAt": start,
    });
    let updating = Arc::make_mut(all.updates.get_mut("a").unwrap());
    updating.spec.transaction = from_value(update).unwrap();
    assert_eq!(blocked(&all), ["a", "never", "unknown"]);
}

#[test]
fn the_host_keeps_its_updater_unless_smartup_is_configured_to_patch_it() {
    use updates_api::api::Installer::{Host, Smartup};

    let manager = |spec: Result<&str, &str>| {
        let mut manager = cluster(&["a"]).manager;
        Arc::make_mut(manager.as_mut().unwrap()).spec = spec
            .map(|json| serde_json::from_str(json).unwrap())
            .map_err(str::to_owned);
        manager
    };

    let mut all = cluster(&["a"]);
    for unconfigured in [None, manager(Err("invalid"))] {
        all.manager = unconfigured;
        assert_eq!(pending_writes(&all).create[0].spec.host.installer, Host);
    }

    for (step, next, expected) in [
        ("installed", None, Host),
        ("never valid", manager(Err("invalid")), Host),
        ("configured", manager(Ok("{}")), Smartup),
        ("suspended", manager(Ok(r#"{"suspend":true}"#)), Smartup),
        ("no longer valid", manager(Err("invalid")), Smartup),
        ("deleted", None, Host),
    ] {
        all.manager = next;
        settle(&mut all);
        assert_eq!(all.updates["a"].spec.host.installer, expected, "{step}");
    }
}

#[test]
fn warns_in_the_status_if_disruption_budgets_can_be_violated() {
    let mut all = cluster(&["a"]);
    settle(&mut all);
    for (drain, expected) in [
        (r#"{"forceReboot":true}"#, "- ForceReboot!"),
        (r#"{"disableEviction":true}"#, "- DisableEviction!"),
    ] {
        let manager = Arc::make_mut(all.manager.as_mut().unwrap());
        manager.spec.as_mut().unwrap().drain = serde_json::from_str(drain).unwrap();
        assert_eq!(summarize(&settle(&mut all)), [expected]);
        let manager = Arc::make_mut(all.manager.as_mut().unwrap());
        manager.spec = Ok(UpdateManagerSpec::default());
        settle(&mut all);
    }
}

#[test]
fn a_condition_names_an_unavailable_node_until_it_returns() {
    let mut all = cluster(&["a", "b"]);
    settle(&mut all);
    let message = |all: &ObservedCluster| {
        Some(
            all.manager
                .as_ref()?
                .status
                .conditions
                .iter()
                .find(|c| c.type_ == NODES_AVAILABLE)?
                .message
                .clone(),
        )
    };

    let down = NodeView {
        ready: false,
        ..view("b", BTreeMap::new())
    };
    all.nodes.insert("b".into(), Arc::new(down));
    assert_eq!(summarize(&settle(&mut all)), ["- NodesUnavailable!"]);
    assert!(message(&all).unwrap().starts_with("b is not ready"));

    relabel(&mut all, "b", &[]);
    settle(&mut all);
    assert_eq!(message(&all), None);
}

#[test]
fn label_changes_update_the_spec_and_create_events() {
    let mut all = cluster(&["a", "b"]);
    settle(&mut all);
    relabel(
        &mut all,
        "b",
        &[(names::POLICY_LABEL, "fast"), (names::SUSPEND_LABEL, "")],
    );
    assert_eq!(
        summarize(&settle(&mut all)),
        ["b StageChanged", "b UpdatesSuspended"]
    );
    assert_eq!(all.updates["b"].spec.stage, UpdateStage::Fast);
    assert_eq!(
        all.updates["b"].spec.requested_stage,
        NodePolicy::Stage(UpdateStage::Fast)
    );
    relabel(&mut all, "b", &[(names::POLICY_LABEL, "fast")]);
    assert_eq!(summarize(&settle(&mut all)), ["b UpdatesResumed"]);
}

#[test]
fn reports_an_unreachable_repository_once() {
    let mut all = cluster(&["a"]);
    settle(&mut all);
    let mut reported = all.updates["a"].as_ref().clone();
    reported.status.as_mut().unwrap().packages = Some(UpdateListing {
        checked_at: Some(Time(now())),
        error: None,
        unreachable: vec!["gone: no route to host".into()],
        failing_since: Some(Time(now() - jiff::SignedDuration::from_hours(6))),
        available: Vec::new(),
        blocked: Vec::new(),
        ..UpdateListing::default()
    });
    all.updates.insert("a".into(), Arc::new(reported));
    let write = pending_writes(&all).status_write.unwrap();
    assert_eq!(summarize(&write.events), ["- ActionNeeded!"]);
    Arc::make_mut(all.manager.as_mut().unwrap()).status = write.status;
    assert!(pending_writes(&all).is_empty());
}

#[test]
fn a_recreated_node_does_not_inherit_the_old_status() {
    let mut all = cluster(&["a"]);
    settle(&mut all);
    all.nodes.insert(
        "a".into(),
        Arc::new(NodeView {
            uid: "another".into(),
            ..view("a", BTreeMap::new())
        }),
    );
    let plan = pending_writes(&all);
    assert!(
        plan.create.is_empty(),
        "the old object is deleted with its node, and the watch reports the deletion"
    );
    let node = &plan.status_write.unwrap().status.nodes[0];
    assert_eq!(
        (&node.kernel, &node.rpm_packages.reason),
        (&None, &Some(Reason::NotReported))
    );
}

#[test]
fn a_spec_change_bypasses_the_status_throttle() {
    let mut all = cluster(&["a"]);
    assert!(
        pending_writes(&all).status_write.unwrap().spec_changed,
        "the status has not observed the spec yet"
    );
    settle(&mut all);
    relabel(&mut all, "a", &[(names::SUSPEND_LABEL, "")]);
    assert!(!pending_writes(&all).status_write.unwrap().spec_changed);
    Arc::make_mut(all.manager.as_mut().unwrap()).generation = Some(4);
    assert!(pending_writes(&all).status_write.unwrap().spec_changed);
}

/// Returns the status of a cluster with the given number of nodes. Each node has the longest
/// name that a label allows and the largest possible status entry.
fn large_status(nodes: usize) -> UpdateManagerStatus {
    let names: Vec<String> = (0..nodes)
        .map(|n| format!("{n:05}{}", "x".repeat(58)))
        .collect();
    let mut all = cluster(&names.iter().map(String::as_str).collect::<Vec<_>>());
    settle(&mut all);
    let available: Vec<_> = (0..100)
        .map(|n| AvailableUpdate::new(format!("bash={n}").parse().unwrap(), Time(now())))
        .collect();
    for (name, update) in &mut all.updates {
        let status = Arc::make_mut(update).status.as_mut().unwrap();
        status.kernel = "5.14.0-503.40.1.el9_5.x86_64".into();
        let checked_at = Some(Time(now()));
        status.packages = Some(UpdateListing {
            checked_at: checked_at.clone(),
            error: None,
            unreachable: Vec::new(),
            failing_since: None,
            available: available.clone(),
            blocked: Vec::new(),
            ..UpdateListing::default()
        });
        status.patches = Some(UpdateListing {
            checked_at,
            error: None,
            unreachable: Vec::new(),
            failing_since: None,
            available: vec![],
            blocked: Vec::new(),
            ..UpdateListing::default()
        });
        let node = view(
            name,
            [(names::SUSPEND_LABEL.to_owned(), String::new())].into(),
        );
        all.nodes.insert(name.clone(), Arc::new(node));
    }
    pending_writes(&all).status_write.unwrap().status
}

#[test]
fn the_status_fits_5000_nodes_and_reports_truncation_beyond_that() {
    let status = large_status(5000);
    assert_eq!((status.nodes.len(), status.conditions.len()), (5000, 3));
    assert!(
        json_size(&status) < 1536 * 1024 - 32 * 1024,
        "{}",
        json_size(&status)
    );
    let status = large_status(6000);
    assert!(
        (5000..6000).contains(&status.nodes.len()) && status.summary.nodes == 6000,
        "{}",
        status.nodes.len()
    );
    let condition = status.conditions.last().unwrap();
    assert_eq!(
        (condition.type_.as_str(), condition.status.as_str()),
        (ALL_NODES_LISTED, "False")
    );
    assert!(
        condition.message.starts_with(&format!(
            "status.nodes lists only {} of 6000 nodes",
            status.nodes.len()
        )),
        "{}",
        condition.message
    );
}
