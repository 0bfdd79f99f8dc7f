//! The steps before an installation or a reboot: the VIP, the hooks and reboot blockers.

use updates_api::api::{Phase, UpdateTransaction};

use super::*;

/// Returns the test server `s1`, which is updating the package `a` and is in `phase`.
fn updating_server(phase: &str, has_vip: bool, transaction: &Value) -> Host {
    Host {
        server: true,
        ..host("s1", &json!({ "hasVip": has_vip })).in_phase(phase, &["a"], transaction)
    }
}

/// Returns the idle test server `s2`, with a `node-role.kubernetes.io` label for each of `roles`.
fn other_server(roles: &[&str]) -> Host {
    let label = |role: &&str| (format!("node-role.kubernetes.io/{role}"), "true".to_owned());
    Host {
        server: true,
        labels: roles.iter().map(label).collect(),
        ..host("s2", &lacks(&[]))
    }
}

/// Returns the planner's next step for the test server `s1` as text, in a cluster with another API
/// server.
fn step_with_peer(spec: &Value, s1: Host) -> String {
    let steps = decided(spec, &[s1, other_server(&["etcd", "control-plane"])]);
    steps.strip_suffix("; s2 rests").unwrap().to_owned()
}

fn with_hook() -> Value {
    json!({ "host": { "preDrainCommand": "pause" } })
}

/// Returns the test node `host` as it is after a drain: cordoned and without pods.
fn drained(host: Host) -> Host {
    let observation = DrainObservation {
        at: now(),
        blockers: Vec::new(),
        left: 0,
        ready: 0,
    };
    Host {
        cordon: NodeCordon::Ours,
        drain_observation: Some(observation),
        ..host
    }
}

fn blocked_host() -> Host {
    let reboot = json!({ "needed": "yes", "blockedBy": "no initrd" });
    host("h1", &json!({ "reboot": reboot }))
}

#[test]
fn server_releases_the_vip_before_any_installation() {
    let step = |phase: &str, has_vip, transaction: Value| {
        let s1 = updating_server(phase, has_vip, &transaction).reports("Done", &json!({}));
        step_with_peer(&json!({}), drained(s1))
    };
    let drain_first = || json!({ "drainFirst": true });
    let releases = "s1 goes to ReleasingVip None";
    assert_eq!(step("Downloading", true, json!({})), releases);
    assert_eq!(step("Downloading", true, drain_first()), releases);
    assert_eq!(step("Draining", true, drain_first()), releases);
    assert_eq!(step("ReleasingVip", true, json!({})), "s1 Updating");
    let installs = "s1 goes to Installing None";
    assert_eq!(step("Downloading", false, json!({})), installs);
    assert_eq!(step("ReleasingVip", false, json!({})), installs);
    let drains = "s1 goes to Draining None";
    assert_eq!(step("ReleasingVip", false, drain_first()), drains);
    let modified = json!({ "hostModified": true });
    assert_eq!(step("ReleasingVip", false, modified), drains);
}

#[test]
fn drained_server_releases_the_vip_before_a_reboot() {
    let step = |has_vip: bool| {
        let mut s1 = host("s1", &json!({ "hasVip": has_vip }));
        s1.server = true;
        let s1 = s1.in_phase("Draining", &[], &json!({}));
        step_with_peer(&json!({}), drained(s1))
    };
    assert_eq!(step(true), "s1 goes to ReleasingVip None");
    assert_eq!(step(false), "s1 goes to Rebooting None");
}

#[test]
fn update_is_aborted_if_the_vip_does_not_move() {
    let late = updating_server("ReleasingVip", true, &json!({ "deadline": now() }));
    let failed = updating_server("ReleasingVip", true, &json!({})).reports("Failed", &json!({}));
    for s1 in [late, failed] {
        assert_eq!(
            step_with_peer(&json!({}), s1),
            "s1 goes to Finalizing Some(Deferred)"
        );
    }
}

#[test]
fn hooks_run_after_the_vip_has_moved_and_only_before_a_drain() {
    let step = |drain_first: bool| {
        let transaction = json!({ "drainFirst": drain_first });
        step_with_peer(
            &with_hook(),
            updating_server("ReleasingVip", false, &transaction),
        )
    };
    assert_eq!(step(true), "s1 goes to PreparingDrain None");
    assert_eq!(step(false), "s1 goes to Installing None");
}

#[test]
fn sole_server_keeps_the_vip_and_runs_the_hooks() {
    let step = |phase: &str, outcome: &str| {
        let s1 = updating_server(phase, true, &json!({ "drainFirst": true }));
        decided(&with_hook(), &[drained(s1.reports(outcome, &json!({})))])
    };
    assert_eq!(
        step("Downloading", "Done"),
        "s1 goes to PreparingDrain None"
    );
    assert_eq!(step("PreparingDrain", "Running"), "s1 Updating");
    assert_eq!(
        step("PreparingDrain", "Failed"),
        "s1 goes to Finalizing Some(Deferred)"
    );
    assert_eq!(step("PreparingDrain", "Done"), "s1 goes to Draining None");
    assert_eq!(step("Draining", "Running"), "s1 goes to Installing None");
}

#[test]
fn witness_cannot_take_over_the_vip() {
    let s1 = updating_server("Downloading", true, &json!({})).reports("Done", &json!({}));
    assert_eq!(
        decided(&json!({}), &[s1, other_server(&["etcd"])]),
        "s1 goes to Installing None; s2 rests"
    );
}

#[test]
fn blocker_prevents_a_reboot_but_not_an_installation() {
    assert_eq!(decided(&json!({}), &[blocked_host()]), "h1 RebootBlocked");
    let never = json!({ "reboot": "never" });
    assert_eq!(decided(&never, &[blocked_host()]), "h1 rests");
    let mut status = lacks(&["a"]);
    status["reboot"] = json!({ "needed": "yes", "blockedBy": "no initrd" });
    assert_eq!(
        decided(&json!({}), &[host("h1", &status)]),
        r#"h1 starts in 0: ["a-1-1.noarch"]"#
    );
}

#[test]
fn every_path_to_a_reboot_checks_the_blocker() {
    let step = |phase: &str, packages: &[&str], transaction: Value| {
        let h1 = blocked_host().in_phase(phase, packages, &transaction);
        decided(&json!({}), &[drained(h1.reports("Done", &json!({})))])
    };
    let aborted = "h1 goes to Finalizing Some(RebootBlocked)";
    assert_eq!(step("Checking", &[], json!({})), aborted);
    assert_eq!(step("Draining", &[], json!({})), aborted);
    let failed = "h1 goes to Verifying Some(InstallFailed)";
    for (phase, drain_first) in [
        ("Installing", true),
        ("Installing", false),
        ("Draining", false),
    ] {
        let transaction = json!({ "hostModified": true, "drainFirst": drain_first });
        assert_eq!(step(phase, &["a"], transaction), failed);
    }
    let request = json!({ "at": now(), "command": "clean", "reboot": true });
    let transaction = json!({ "hostModified": true, "request": request });
    assert_eq!(
        step("Installing", &[], transaction),
        "h1 goes to Verifying Some(RebootBlocked)"
    );
}

#[test]
fn a_host_that_no_longer_needs_its_reboot_is_not_drained() {
    let step = |needed: &str, transaction: Value| {
        let h1 = host("h1", &json!({ "reboot": { "needed": needed } }));
        let h1 = h1.in_phase("Checking", &[], &transaction);
        decided(&json!({}), &[drained(h1.reports("Done", &json!({})))])
    };
    assert_eq!(
        step("no", json!({})),
        "h1 goes to Finalizing Some(Deferred)"
    );

    let drains = "h1 goes to Draining None";
    assert_eq!(step("yes", json!({})), drains);
    assert_eq!(step("unknown", json!({})), drains);
    let request = json!({ "at": now(), "reboot": true });
    assert_eq!(step("no", json!({ "request": request })), drains);
}

#[test]
fn a_skipped_reboot_leaves_no_backoff() {
    let failure = json!({ "reason": "Deferred", "message": "m", "at": now() });
    for (needed, has_backoff) in [("no", false), ("yes", true)] {
        let h1 = host("h1", &json!({ "reboot": { "needed": needed } }));
        let h1 = h1.in_phase("Finalizing", &[], &json!({ "failure": failure }));
        let backoff = resulting_backoff(h1.reports("Done", &json!({})));
        assert_eq!(backoff.is_some(), has_backoff, "{needed}");
    }
}

#[test]
fn update_that_blocked_a_reboot_reaches_no_other_node() {
    let failure = json!({ "reason": "InstallFailed", "message": "m", "at": now() });
    let transaction = json!({ "hostModified": true, "failure": failure });
    let h1 = blocked_host().in_phase("Finalizing", &["a"], &transaction);
    let h2 = host("h2", &lacks(&["a"]));
    assert_eq!(
        decided(&json!({}), &[h1, h2]),
        "h1 Updating; h2 withdraws its download"
    );
}

#[test]
fn an_inhibitor_defers_a_reboot_before_the_drain_and_after_it() {
    let inhibited = |phase: &str, packages: &[&str], transaction: &Value, outcome: &str| {
        let h1 = host("h1", &json!({ "rebootInhibitor": "backup" })).in_phase(
            phase,
            packages,
            transaction,
        );
        let h1 = Host {
            cordon: NodeCordon::No,
            ..drained(h1.reports(outcome, &json!({})))
        };
        decided(&json!({ "drain": { "forceReboot": true } }), &[h1])
    };

    let deferred = "h1 goes to Finalizing Some(Deferred)";
    assert_eq!(
        inhibited("Checking", &[], &json!({}), "Running"),
        "h1 Updating"
    );
    assert_eq!(inhibited("Checking", &[], &json!({}), "Done"), deferred);
    assert_eq!(
        inhibited(
            "Downloading",
            &["a"],
            &json!({ "drainFirst": true }),
            "Done"
        ),
        deferred
    );

    let modified = json!({ "hostModified": true });
    for (phase, outcome) in [("Draining", "Running"), ("Rebooting", "Failed")] {
        assert_eq!(
            inhibited(phase, &["a"], &modified, outcome),
            "h1 goes to Verifying Some(Deferred)"
        );
    }
    assert_eq!(
        inhibited("Draining", &["a"], &json!({ "reboot": "never" }), "Running"),
        "h1 Cordon"
    );
    assert!(!updates_api::api::Reason::Deferred.is_failure());
}

#[test]
fn a_drain_after_an_installation_checks_the_pods_before_the_cordon() {
    let step = |blocker: Option<fn(String) -> PodBlocker>| {
        let mut h1 =
            host("h1", &json!({})).in_phase("Draining", &["a"], &json!({ "hostModified": true }));
        h1.drain_observation = blocker.map(|blocker| DrainObservation {
            at: now(),
            blockers: vec![blocker("n/db".into())],
            left: 1,
            ready: 1,
        });
        decided(&json!({}), &[h1])
    };

    assert_eq!(step(None), "h1 ObservePods");
    assert_eq!(step(Some(PodBlocker::Budget)), "h1 Cordon");
    assert_eq!(step(Some(PodBlocker::Transient)), "h1 Cordon");
    assert_eq!(
        step(Some(PodBlocker::Irreplaceable)),
        "h1 goes to Verifying Some(PodDisruptionBudget)"
    );
    assert_eq!(
        step(Some(PodBlocker::Unevictable)),
        "h1 goes to Verifying Some(DrainFailed)"
    );
}

#[test]
fn a_deferred_reboot_does_not_hide_a_failed_health_check() {
    for reason in ["Deferred", "Banned", "ManuallySuspended"] {
        let failure = json!({ "reason": reason, "message": "deferred", "at": now() });
        let transaction = json!({ "hostModified": true, "deadline": now(), "failure": failure });
        let mut h1 = host("h1", &json!({})).in_phase("Verifying", &["a"], &transaction);
        h1.health = Some(Verdict::Failed(
            updates_api::Fault::Network,
            "network/dns".into(),
        ));

        assert_eq!(
            decided(&json!({}), &[h1.reports("Done", &json!({}))]),
            "h1 goes to Broken Some(HealthCheckFailed)",
            "{reason}"
        );
    }
}

/// Returns the transaction that the planner writes next for `host`.
fn next_transaction(host: Host) -> UpdateTransaction {
    let spec = UpdateManagerSpec::default();
    with_plan(
        &AlertState::Quiet,
        &OperationState::Idle,
        &spec,
        &[host],
        |plan| match plan.nodes.into_iter().next().unwrap().1 {
            NextStep::Act(PlanAction::SetTransaction(transaction)) => *transaction,
            other => panic!("{other:?}"),
        },
    )
}

#[test]
fn kernel_is_installed_before_the_drain_only_if_the_host_allows_it() {
    for (other, host_requires_drain, phase) in [
        ("a", false, Phase::Installing),
        ("a", true, Phase::Draining),
        ("runc", false, Phase::Draining),
    ] {
        let packages = ["kernel", other];
        let h1 = host("h1", &lacks(&packages))
            .in_phase("Downloading", &packages, &json!({ "drainFirst": true }))
            .reports("Done", &json!({ "drainFirst": host_requires_drain }));

        let next = next_transaction(h1);
        assert_eq!(next.phase, phase, "{other} {host_requires_drain}");
        assert_eq!(next.drain_first, phase == Phase::Draining);
    }
}

#[test]
fn inhibitor_lock_defers_a_kernel_before_its_installation() {
    let mut status = lacks(&["kernel"]);
    status["rebootInhibitor"] = json!("backup");
    let h1 = host("h1", &status)
        .in_phase("Downloading", &["kernel"], &json!({ "drainFirst": true }))
        .reports("Done", &json!({}));
    assert_eq!(
        decided(&json!({}), &[h1]),
        "h1 goes to Finalizing Some(Deferred)"
    );
}

#[test]
fn installed_kernel_gets_its_trial_after_a_power_cut_during_the_drain() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let installed = host("h1", &pending)
        .in_phase("Installing", &["kernel"], &json!({ "hostModified": true }))
        .reports("Done", &json!({}));
    let draining = next_transaction(installed);
    assert_eq!(draining.phase, Phase::Draining);

    let mut restarted = host(
        "h1",
        &json!({ "bootId": "00000000-0000-0000-0000-000000000002" }),
    );
    restarted.update.spec.transaction = Some(draining);
    restarted.locked = true;
    let next = next_transaction(drained(restarted));
    assert_eq!((next.phase, next.failure), (Phase::Rebooting, None));
    assert_eq!(next.kernel.as_deref(), Some("6.2"));
}

#[test]
fn installed_kernel_gets_its_trial_after_a_blocked_drain() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let late = json!({ "hostModified": true, "kernel": "6.2", "deadline": now() });
    let mut blocked = drained(host("h1", &pending).in_phase("Draining", &["kernel"], &late));
    blocked.drain_observation = Some(DrainObservation {
        at: now(),
        blockers: vec![PodBlocker::Budget("web".into())],
        left: 1,
        ready: 1,
    });
    assert_eq!(
        decided(&json!({}), &[blocked]),
        "h1 goes to Verifying Some(PodDisruptionBudget)"
    );

    let reboot_only = host("h1", &pending).in_phase("Draining", &[], &json!({}));
    let next = next_transaction(drained(reboot_only));
    assert_eq!(next.phase, Phase::Rebooting);
    assert_eq!(next.kernel.as_deref(), Some("6.2"));
}

#[test]
fn update_does_not_boot_a_kernel_that_was_banned_after_its_installation() {
    let step = |phase: &str, banned: &str, transaction: &Value| {
        let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
        let h1 = host("h1", &pending).in_phase(phase, &["a", "kernel"], transaction);
        let spec = json!({ "bannedPackages": [package(banned)] });
        decided(&spec, &[drained(h1.reports("Done", &json!({})))])
    };
    let installed = json!({ "hostModified": true, "kernel": "6.2" });
    let drained_first = json!({ "hostModified": true, "drainFirst": true });

    let aborted = "h1 goes to Verifying Some(Banned)";
    assert_eq!(step("PreparingDrain", "kernel", &installed), aborted);
    assert_eq!(step("Draining", "kernel", &installed), aborted);
    assert_eq!(step("Installing", "kernel", &drained_first), aborted);
    assert_eq!(
        step("Draining", "a", &installed),
        "h1 goes to Rebooting None"
    );
}

#[test]
fn emergency_stop_aborts_the_drain_for_an_installed_kernel() {
    let installed = json!({ "hostModified": true, "kernel": "6.2" });
    let h1 = host("h1", &json!({})).in_phase("Draining", &["kernel"], &installed);
    let halted = json!({ "suspend": true, "suspension": { "abort": true } });
    assert_eq!(
        decided(&halted, &[drained(h1)]),
        "h1 goes to Verifying Some(ManuallySuspended)"
    );
}
