use host::snapshot::MatchingToken;
use k3s::EtcdSnapshot;
use k3s::restore::RestoreMarker;

use super::*;

fn found() -> FoundSnapshot {
    let created = "2026-01-02T03:04:05Z".parse().unwrap();
    let snapshot = EtcdSnapshot {
        name: "s".into(),
        path: "/db/snapshots/s".into(),
        size: 1,
        created,
    };
    FoundSnapshot {
        snapshot,
        error: None,
        token: MatchingToken::Stored,
        same_cluster: true,
        encrypted_secrets: true,
        encrypted_token: None,
        changed_settings: Vec::new(),
    }
}

fn state(role: Option<Role>) -> RestoreState {
    RestoreState {
        node: "n".parse().unwrap(),
        role,
        running: role.is_some(),
        quorum: None,
        others: k3s_safety::restore::OtherMembers::Stopped,
        marker: None,
        found: None,
        fixed_settings: Vec::new(),
        settings_error: None,
    }
}

/// Returns three servers and an agent node. Only the second server has the snapshot.
fn all() -> Vec<RestoreCandidate> {
    let candidate = |host: &str, role| RestoreCandidate {
        host: host.into(),
        role,
        witness: false,
        state: Ok(state(Some(role))),
    };
    let mut all = vec![
        candidate("h1", Role::Server),
        candidate("h2", Role::Server),
        candidate("h3", Role::Server),
        candidate("h4", Role::Agent),
    ];
    state_mut(&mut all[1]).found = Some(found());
    all
}

#[test]
fn a_fixed_setting_matters_only_if_the_snapshot_changes_it() {
    let server = RestoreState {
        fixed_settings: vec![k3s::KeptSetting::Token],
        ..state(Some(Role::Server))
    };
    let mut snapshot = found();
    snapshot.changed_settings.push(k3s::KeptSetting::AgentToken);
    snapshot.check_settings(&server).unwrap();
    snapshot.changed_settings.push(k3s::KeptSetting::Token);
    let error = snapshot.check_settings(&server).unwrap_err();
    assert_eq!(error.kind, system::ErrorKind::Refused);
}

fn state_mut(candidate: &mut RestoreCandidate) -> &mut RestoreState {
    candidate.state.as_mut().unwrap()
}

fn marker_at(stage: RestoreStage) -> RestoreMarker {
    RestoreMarker {
        started_at: 1,
        stage,
    }
}

#[test]
fn the_server_that_has_the_snapshot_is_restored_and_the_others_join_it() {
    let all = all();
    let plan = RestorePlan::of(&all, "s", &[]).unwrap();
    assert_eq!(plan.first, 1);
    assert_eq!(plan.stop, [0, 2]);
    assert_eq!(plan.rejoin, [0, 2]);
    assert_eq!(plan.agents, [3]);
    assert_eq!(plan.healthy, None);
}

#[test]
fn an_unreachable_server_must_be_excluded_explicitly() {
    let mut all = all();
    all[2].state = Err(Error::failed("no route"));
    all[3].state = Err(Error::failed("no route"));
    let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
    assert_eq!(
        (e.kind, e.message.as_str()),
        (
            system::ErrorKind::Refused,
            "server h3 is unreachable and might still run the old cluster: no route"
        )
    );
    assert_eq!(
        RestorePlan::of(&all, "s", &["h3".into()]).unwrap().absent,
        [2, 3]
    );
    for (without, expected) in [
        (
            "h1",
            "invalid value 'h1' for --without: the host is reachable",
        ),
        (
            "h9",
            "invalid value 'h9' for --without: host not found in cluster.yaml",
        ),
    ] {
        assert_eq!(
            RestorePlan::of(&all, "s", &[without.into()])
                .unwrap_err()
                .message,
            expected
        );
    }
}

#[test]
fn rejects_a_missing_or_damaged_snapshot_and_a_missing_token() {
    let mut all = all();
    state_mut(&mut all[1]).found = None;
    assert_eq!(
        RestorePlan::of(&all, "s", &[]).unwrap_err().message,
        "snapshot s not found on any server"
    );
    state_mut(&mut all[1]).found = Some(FoundSnapshot {
        error: Some("it is damaged".into()),
        ..found()
    });
    let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
    assert_eq!(
        (e.kind, e.message.as_str()),
        (system::ErrorKind::Invalid, "h2: it is damaged")
    );
    state_mut(&mut all[1]).found = Some(FoundSnapshot {
        token: MatchingToken::None,
        encrypted_token: Some("YQ".into()),
        ..found()
    });
    let e = RestorePlan::of(&all, "s", &[]).unwrap_err();
    assert_eq!(e.kind, system::ErrorKind::Refused);
    insta::assert_snapshot!(e.hint.unwrap(), @"pass --identity FILE to decrypt the server token that is stored with the snapshot, or pass the server token directly with --token-file FILE");
}

#[test]
fn an_interrupted_restore_resumes_on_the_same_server() {
    let mut all = all();
    state_mut(&mut all[0]).found = Some(found());
    state_mut(&mut all[1]).marker = Some(marker_at(RestoreStage::Restoring {
        snapshot: "/db/snapshots/s".into(),
    }));
    state_mut(&mut all[0]).marker = Some(marker_at(RestoreStage::Stopped));
    let plan = RestorePlan::of(&all, "s", &[]).unwrap();
    assert_eq!(
        (plan.first, plan.resumes, plan.stop),
        (1, false, vec![0, 2])
    );

    // A server with a marker (rejoined or stopped) is not stopped again. The server without a
    // marker is stopped.
    state_mut(&mut all[1]).marker = Some(marker_at(RestoreStage::Restored {
        snapshot: "/db/snapshots/s".into(),
    }));
    state_mut(&mut all[0]).marker = Some(marker_at(RestoreStage::Rejoined));
    state_mut(&mut all[1]).quorum = Some(Quorum {
        voters: 2,
        healthy: 2,
    });
    let plan = RestorePlan::of(&all, "s", &[]).unwrap();
    assert_eq!(
        (
            plan.first,
            plan.resumes,
            plan.stop,
            plan.rejoin,
            plan.healthy
        ),
        (1, true, vec![2], vec![0, 2], None)
    );

    // A different snapshot starts a new restore.
    state_mut(&mut all[1]).marker = Some(marker_at(RestoreStage::Restored {
        snapshot: "/db/snapshots/other".into(),
    }));
    let plan = RestorePlan::of(&all, "s", &[]).unwrap();
    assert_eq!((plan.first, plan.stop), (0, vec![1, 2]));
}

#[test]
fn a_snapshot_of_another_cluster_is_refused_unless_its_restore_has_started() {
    let mut server = state(Some(Role::Server));
    check_origin(&server, &found()).unwrap();
    let other = FoundSnapshot {
        same_cluster: false,
        ..found()
    };
    let error = check_origin(&server, &other).unwrap_err();
    assert_eq!(error.kind, system::ErrorKind::Refused);
    let snapshot = other.snapshot.path.clone();
    server.marker = Some(marker_at(RestoreStage::Restoring { snapshot }));
    check_origin(&server, &other).unwrap();
}

#[test]
fn an_external_snapshot_is_sent_to_a_reachable_server() {
    let mut all = all();
    let target = |all: &[_]| RestoreTarget::choose(all).unwrap();
    assert!(!target(&all).is_new);
    for host in &mut all {
        host.state = Ok(state(None));
    }
    let (server, is_new) = (0, true);
    assert_eq!(target(&all), RestoreTarget { server, is_new });
    all[0].state = Err(Error::failed("no route"));
    assert_eq!(target(&all).server, 1);
    for host in &mut all {
        host.state = Err(Error::failed("no route"));
    }
    assert!(RestoreTarget::choose(&all).is_err());
}

#[test]
fn a_running_node_without_a_membership_record_is_not_deleted() {
    let mut all = all();
    state_mut(&mut all[0]).role = None;

    let error = RestorePlan::of(&all, "s", &[]).unwrap_err();
    assert_eq!(error.kind, system::ErrorKind::Refused);
}

#[test]
fn reports_new_hosts_and_a_healthy_cluster() {
    let mut all = all();
    all[0].state = Ok(state(None));
    state_mut(&mut all[2]).quorum = Some(Quorum {
        voters: 3,
        healthy: 2,
    });
    let plan = RestorePlan::of(&all, "s", &[]).unwrap();
    assert_eq!(
        (&plan.not_set_up[..], &plan.rejoin[..]),
        (&[0][..], &[2][..])
    );
    assert_eq!(
        plan.healthy,
        Some(Quorum {
            voters: 3,
            healthy: 2
        })
    );
    assert!(plan.stale_nodes(&all).is_empty(), "the name is in use");
    let now = "2026-01-02T03:18:30Z".parse().unwrap();
    assert_eq!(
        describe_loss(found().snapshot.created, now).to_string(),
        "everything written to the cluster since 2026-01-02 03:04:05 UTC (14 minutes ago)"
    );
}
