//! The steps before an installation or a reboot: the VIP, the hooks and reboot blockers.

use updates_api::api::{DrainMode, Phase, Step, Work};

use super::*;

/// Returns the test server `s1`, which is updating the package `a` and is in `phase`.
fn updating_server(phase: &str, has_vip: bool, drain: Drain) -> Host {
    Host {
        server: true,
        ..host("s1", &json!({ "hasVip": has_vip })).in_phase_with(drain, phase, &["a"], &json!({}))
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
pub(super) fn drained(host: Host) -> Host {
    let observation = DrainObservation {
        at: now(),
        progressed_at: None,
        resources: None,
        arrivals: Vec::new(),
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
    let step = |phase: &str, has_vip, drain| {
        let s1 = updating_server(phase, has_vip, drain).reports("Done", &json!({}));
        step_with_peer(&json!({}), drained(s1))
    };
    let releases = "s1 goes to ReleasingVip None";
    assert_eq!(step("Downloading", true, Drain::AsListed), releases);
    assert_eq!(
        step("Downloading", true, Drain::BeforeInstallation),
        releases
    );
    assert_eq!(step("Draining", true, Drain::BeforeInstallation), releases);
    assert_eq!(step("ReleasingVip", true, Drain::AsListed), "s1 Updating");
    let installs = "s1 goes to Installing None";
    assert_eq!(step("Downloading", false, Drain::AsListed), installs);
    assert_eq!(step("ReleasingVip", false, Drain::AsListed), installs);
    let drains = "s1 goes to Draining None";
    assert_eq!(
        step("ReleasingVip", false, Drain::BeforeInstallation),
        drains
    );
    assert_eq!(step("ReleasingVip", false, Drain::BeforeReboot), drains);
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
    let mut late = updating_server("ReleasingVip", true, Drain::AsListed);
    late.transaction().deadline = serde_json::from_value(json!(now())).unwrap();
    let failed =
        updating_server("ReleasingVip", true, Drain::AsListed).reports("Failed", &json!({}));
    for s1 in [late, failed] {
        assert_eq!(
            step_with_peer(&json!({}), s1),
            "s1 goes to Finalizing Some(Deferred)"
        );
    }
}

#[test]
fn hooks_run_after_the_vip_has_moved_and_only_before_a_drain() {
    let step = |drain| step_with_peer(&with_hook(), updating_server("ReleasingVip", false, drain));
    assert_eq!(
        step(Drain::BeforeInstallation),
        "s1 goes to PreparingDrain None"
    );
    assert_eq!(step(Drain::AsListed), "s1 goes to Installing None");
}

#[test]
fn sole_server_keeps_the_vip_and_runs_the_hooks() {
    let step = |phase: &str, outcome: &str| {
        let s1 =
            updating_server(phase, true, Drain::BeforeInstallation).reports(outcome, &json!({}));
        let s1 = if phase == "Draining" { drained(s1) } else { s1 };
        decided(&with_hook(), &[s1])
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
    let s1 = updating_server("Downloading", true, Drain::AsListed).reports("Done", &json!({}));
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
    let step = |drain, phase: &str, packages: &[&str], transaction: Value| {
        let h1 = blocked_host().in_phase_with(drain, phase, packages, &transaction);
        decided(&json!({}), &[drained(h1.reports("Done", &json!({})))])
    };
    let aborted = "h1 goes to Finalizing Some(RebootBlocked)";
    assert_eq!(step(Drain::AsListed, "Checking", &[], json!({})), aborted);
    assert_eq!(step(Drain::AsListed, "Draining", &[], json!({})), aborted);
    let failed = "h1 goes to Verifying Some(InstallFailed)";
    for (phase, drain) in [
        ("Installing", Drain::BeforeInstallation),
        ("Installing", Drain::AsListed),
        ("Draining", Drain::BeforeReboot),
    ] {
        assert_eq!(step(drain, phase, &["a"], json!({})), failed);
    }
    let request = json!({ "at": now(), "command": "clean", "reboot": true });
    let transaction = json!({ "request": request });
    assert_eq!(
        step(Drain::AsListed, "Installing", &[], transaction),
        "h1 goes to Verifying Some(RebootBlocked)"
    );
}

#[test]
fn only_a_blocker_of_the_host_prevents_the_reboot_of_a_rollback() {
    for allows in [false, true] {
        let reboot = json!({ "needed": "yes", "blockedBy": "swap", "allowsRollback": allows });
        let mut h1 = host("h1", &json!({ "reboot": reboot })).in_phase("Draining", &[], &json!({}));
        h1.transaction().work = Work::Rollback;
        h1.transaction().step = Step::Draining {
            mode: DrainMode::Rollback,
        };

        let step = decided(&json!({}), &[drained(h1)]);
        assert_eq!(step.contains("RebootBlocked"), !allows, "{step}");
    }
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
        let mut h1 = host("h1", &json!({ "reboot": { "needed": needed } })).in_phase(
            "Finalizing",
            &[],
            &json!({ "failure": failure }),
        );
        h1.transaction().periods.clear();
        let backoff = resulting_backoff(h1.reports("Done", &json!({})));
        assert_eq!(backoff.is_some(), has_backoff, "{needed}");
    }
}

#[test]
fn update_that_blocked_a_reboot_reaches_no_other_node() {
    let failure = json!({ "reason": "InstallFailed", "message": "m", "at": now() });
    let transaction = json!({ "failure": failure });
    let h1 = blocked_host().in_phase("Finalizing", &["a"], &transaction);
    let h2 = host("h2", &lacks(&["a"]));
    assert_eq!(
        decided(&json!({}), &[h1, h2]),
        "h1 Updating; h2 withdraws its download"
    );
}

#[test]
fn an_inhibitor_defers_a_reboot_before_the_drain_and_after_it() {
    let inhibited = |drain, phase: &str, packages: &[&str], transaction: &Value, outcome: &str| {
        let h1 = host("h1", &json!({ "rebootInhibitor": "backup" })).in_phase_with(
            drain,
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
        inhibited(Drain::AsListed, "Checking", &[], &json!({}), "Running"),
        "h1 Updating"
    );
    assert_eq!(
        inhibited(Drain::AsListed, "Checking", &[], &json!({}), "Done"),
        deferred
    );
    assert_eq!(
        inhibited(
            Drain::BeforeInstallation,
            "Downloading",
            &["a"],
            &json!({}),
            "Done"
        ),
        deferred
    );

    for (phase, outcome) in [("Draining", "Running"), ("Rebooting", "Failed")] {
        assert_eq!(
            inhibited(Drain::BeforeReboot, phase, &["a"], &json!({}), outcome),
            "h1 goes to Verifying Some(Deferred)"
        );
    }
    assert_eq!(
        inhibited(
            Drain::BeforeInstallation,
            "Draining",
            &["a"],
            &json!({ "reboot": "never" }),
            "Running"
        ),
        "h1 Cordon"
    );
    assert!(!updates_api::api::Reason::Deferred.is_failure());
}

#[test]
fn a_drain_after_an_installation_checks_the_pods_before_the_cordon() {
    let step = |blocker: Option<fn(String) -> PodBlocker>| {
        let mut h1 = host("h1", &json!({})).in_phase_with(
            Drain::BeforeReboot,
            "Draining",
            &["a"],
            &json!({}),
        );
        h1.drain_observation = blocker.map(|blocker| DrainObservation {
            at: now(),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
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
        step(Some(PodBlocker::RepeatedHarm)),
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
        let transaction = json!({ "deadline": now(), "failure": failure });
        let mut h1 = host("h1", &json!({})).in_phase("Verifying", &["a"], &transaction);
        h1.health = Some(HealthResult::Failed(
            updates_api::Fault::Network,
            FailedChecks::unnamed("network/dns"),
        ));

        assert_eq!(
            decided(&json!({}), &[h1.reports("Done", &json!({}))]),
            "h1 goes to Broken Some(HealthCheckFailed)",
            "{reason}"
        );
    }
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
            .in_phase("Downloading", &packages, &json!({}))
            .reports("Done", &json!({ "drainFirst": host_requires_drain }));

        let next = next_transaction(h1);
        assert_eq!(next.phase(), phase, "{other} {host_requires_drain}");
        assert_eq!(
            next.has_step(Phase::Installing) && next.step.evicts(),
            phase == Phase::Draining
        );
    }
}

#[test]
fn inhibitor_lock_defers_a_kernel_before_its_installation() {
    let mut status = lacks(&["kernel"]);
    status["rebootInhibitor"] = json!("backup");
    let h1 = host("h1", &status)
        .in_phase("Downloading", &["kernel"], &json!({}))
        .reports("Done", &json!({}));
    assert_eq!(
        decided(&json!({}), &[h1]),
        "h1 goes to Finalizing Some(Deferred)"
    );
}

#[test]
fn installed_kernel_gets_its_trial_boot_after_a_power_cut_during_the_drain() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let installed = host("h1", &pending)
        .in_phase("Installing", &["kernel"], &json!({}))
        .reports("Done", &json!({}));
    let draining = next_transaction(installed);
    assert_eq!(draining.phase(), Phase::Draining);

    let mut restarted = host(
        "h1",
        &json!({ "bootId": "00000000-0000-0000-0000-000000000002" }),
    );
    restarted.update.spec.transaction = Some(draining);
    restarted.locked = true;
    let next = next_transaction(drained(restarted));
    assert_eq!((next.phase(), next.failure), (Phase::Rebooting, None));
    assert_eq!(next.kernel.as_deref(), Some("6.2"));
}

#[test]
fn installed_kernel_gets_its_trial_boot_after_a_blocked_drain() {
    let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
    let late = json!({ "kernel": "6.2", "deadline": now() });
    let mut blocked = drained(host("h1", &pending).in_phase_with(
        Drain::BeforeReboot,
        "Draining",
        &["kernel"],
        &late,
    ));
    blocked.drain_observation = Some(DrainObservation {
        at: now(),
        progressed_at: None,
        resources: None,
        arrivals: Vec::new(),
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
    assert_eq!(next.phase(), Phase::Rebooting);
    assert_eq!(next.kernel.as_deref(), Some("6.2"));
}

#[test]
fn update_does_not_boot_a_kernel_that_was_banned_after_its_installation() {
    let step = |phase: &str, banned: &str, (drain, transaction): &(Drain, Value)| {
        let pending = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
        let h1 = host("h1", &pending).in_phase_with(*drain, phase, &["a", "kernel"], transaction);
        let spec = json!({ "bannedPackages": [package(banned)] });
        decided(&spec, &[drained(h1.reports("Done", &json!({})))])
    };
    let installed = (Drain::BeforeReboot, json!({ "kernel": "6.2" }));
    let drained_first = (Drain::BeforeInstallation, json!({}));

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
    let installed = json!({ "kernel": "6.2" });
    let h1 = host("h1", &json!({})).in_phase_with(
        Drain::BeforeReboot,
        "Draining",
        &["kernel"],
        &installed,
    );
    let halted = json!({ "suspend": true, "suspension": { "abort": true } });
    assert_eq!(
        decided(&halted, &[drained(h1)]),
        "h1 goes to Verifying Some(ManuallySuspended)"
    );
}
