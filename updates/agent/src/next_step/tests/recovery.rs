//! Tests of trial boots, rollbacks and the orders for the host guard.

use updates_api::api::{HostLimits, NodeUpdate, NodeUpdateSpec, Rollback, Rollbacks};
use updates_api::{NodePolicy, UpdateStage};

use super::*;
use crate::recovery::guard_link::GuardOrders;

const LIMITS: HostLimits = HostLimits {
    trial_seconds: 1800,
    guard_seconds: 600,
    only_server: false,
};
const DONE: Option<TaskResult> = Some(TaskResult::Done(TaskOutput::Nothing {}));

fn started_task(scenario: &Scenario) -> Option<TaskKind> {
    match scenario.next(2).action? {
        HostAction::StartTask { action, .. } => Some(action),
        _ => None,
    }
}

#[test]
fn the_trial_timer_runs_until_the_checks_have_passed() {
    for (phase, stops) in [
        (Phase::Rebooting, false),
        (Phase::Verifying, false),
        (Phase::Broken, false),
        (Phase::Confirming, true),
        (Phase::RollingBack, true),
        (Phase::Recovering, true),
    ] {
        let mut scenario = Scenario::of(phase);
        scenario.trial = Some(TrialState::Running);
        assert_eq!(
            scenario.next(2).action == Some(HostAction::StopTrialTimer),
            stops,
            "{phase}"
        );
    }
}

#[test]
fn a_kernel_becomes_the_default_only_after_the_workloads_have_recovered() {
    let mut scenario = Scenario::of(Phase::Recovering);
    scenario.trial = Some(TrialState::Disarmed);
    assert_eq!(started_task(&scenario), None);

    scenario.transaction.phase = Phase::Finalizing;
    assert_eq!(started_task(&scenario), Some(TaskKind::SettleBoot));
    assert_eq!(
        scenario
            .task(TaskKind::SettleBoot)
            .ended(DONE)
            .reported(2)
            .0,
        Outcome::Done
    );
}

#[test]
fn the_only_server_keeps_its_pods_across_a_reboot() {
    let mut scenario = Scenario::of(Phase::Rebooting);
    scenario.transaction.limits = Some(HostLimits {
        only_server: true,
        ..LIMITS
    });
    assert!(matches!(
        started_task(&scenario),
        Some(TaskKind::Reboot {
            keeps_pods: true,
            ..
        })
    ));
}

#[test]
fn the_reboot_of_a_rollback_is_not_a_trial() {
    let reboot = |target| {
        Some(TaskKind::Reboot {
            command: None,
            target,
            keeps_pods: false,
        })
    };
    let mut scenario = Scenario::of(Phase::Rebooting);
    scenario.transaction.kernel = Some("6.2".into());
    scenario.transaction.limits = Some(LIMITS);
    assert_eq!(
        started_task(&scenario),
        reboot(BootTarget::New {
            kernel: "6.2".into(),
            trial_seconds: 1800
        })
    );

    scenario.transaction.rollback = Some(Rollback::default());
    assert_eq!(started_task(&scenario), reboot(BootTarget::Previous));
}

#[test]
fn a_rollback_runs_again_only_after_a_power_cut_or_a_new_request() {
    let scenario = Scenario::of(Phase::RollingBack);
    let task = started_task(&scenario).unwrap();
    assert!(matches!(
        task,
        TaskKind::RollBack {
            is_manual: false,
            ..
        }
    ));

    let mut scenario = scenario.task(task.clone()).ended(None);
    assert_eq!(scenario.reported(2).0, Outcome::Failed);

    scenario.boot = 2;
    assert_eq!(started_task(&scenario), Some(task.clone()));

    (scenario.boot, scenario.transaction.since) = (1, Time(at(2)));
    assert_eq!(started_task(&scenario), Some(task));
}

#[test]
fn a_reboot_waits_for_a_boot_check_with_the_current_settings() {
    let mut scenario = Scenario::of(Phase::Checking);
    scenario.transaction.work = updates_api::api::Work::Reboot;
    scenario.transaction.packages.clear();
    scenario.transaction.patches.clear();
    assert_eq!(started_task(&scenario), Some(TaskKind::CheckReboot));

    let mut scenario = scenario.task(TaskKind::CheckReboot).ended(DONE);
    assert_eq!(scenario.reported(2).0, Outcome::Done);

    scenario.rules.skip_boot_checks = vec!["fstab".parse().unwrap()];
    assert_eq!(started_task(&scenario), Some(TaskKind::CheckReboot));
}

#[test]
fn the_guard_watches_an_unverified_installation() {
    for (phase, drain_first, policy, may_reboot) in [
        (Phase::Downloading, true, Rollbacks::Automatic, None),
        (Phase::Installing, true, Rollbacks::Manual, None),
        (Phase::Installing, true, Rollbacks::Automatic, Some(true)),
        (Phase::Installing, false, Rollbacks::Automatic, Some(false)),
        (Phase::Draining, false, Rollbacks::Automatic, Some(false)),
        (Phase::Isolating, true, Rollbacks::Automatic, None),
        (Phase::Confirming, true, Rollbacks::Automatic, None),
        (Phase::Recovering, true, Rollbacks::Automatic, None),
        (Phase::Broken, true, Rollbacks::Automatic, None),
        (Phase::Finalizing, true, Rollbacks::Automatic, None),
    ] {
        let mut spec = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "");
        spec.host.rollback = policy;
        spec.transaction = Some(UpdateTransaction {
            drain_first,
            host_modified: phase != Phase::Downloading,
            limits: Some(LIMITS),
            ..transaction(phase)
        });

        let orders = GuardOrders::of_node(&NodeUpdate::new("a1", spec), None);
        assert_eq!(
            orders.map(|orders| orders.may_reboot),
            may_reboot,
            "{phase}"
        );
    }
}

#[test]
fn after_the_decision_to_roll_back_the_guard_only_resumes_the_rollback() {
    for (phase, is_unverified) in [
        (Phase::Draining, None),
        (Phase::RollingBack, Some(false)),
        (Phase::Verifying, None),
    ] {
        let mut spec = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "");
        spec.transaction = Some(UpdateTransaction {
            host_modified: true,
            limits: Some(LIMITS),
            rollback: Some(Rollback::default()),
            ..transaction(phase)
        });

        let orders = GuardOrders::of_node(&NodeUpdate::new("a1", spec), None);
        assert!(orders.iter().all(|orders| orders.update.is_some()));
        assert_eq!(
            orders.map(|orders| orders.is_unverified),
            is_unverified,
            "{phase}"
        );
    }
}

#[test]
fn a_host_that_the_operator_never_reboots_keeps_its_own_default_kernel() {
    let mut scenario = Scenario::of(Phase::Finalizing);
    (scenario.trial, scenario.transaction.reboot) = (Some(TrialState::Armed), Reboots::Never);
    assert_eq!(started_task(&scenario), Some(TaskKind::RestoreBoot));
}

#[test]
fn a_failed_installation_is_verified_only_after_a_check_for_damage() {
    let failed = Some(TaskResult::failed("a script failed"));
    let mut scenario = Scenario::of(Phase::Verifying).task(install()).ended(failed);
    assert_eq!(scenario.reported(2).0, Outcome::Done);

    scenario.listing_stale = true;
    assert_eq!(scenario.reported(2).0, Outcome::Running);
}
