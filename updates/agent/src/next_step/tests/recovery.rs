//! Tests of trial boots, rollbacks and the orders for the host guard.

use updates_api::api::{DrainMode, HostLimits, NodeUpdate, NodeUpdateSpec, Rollbacks};
use updates_api::{NodePolicy, UpdateStage};

use super::*;
use crate::recovery::guard_link::GuardOrders;

const LIMITS: HostLimits = HostLimits {
    trial_boot_seconds: 1800,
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
fn the_trial_boot_timer_runs_until_the_checks_have_passed() {
    for (transaction, stops) in [
        (transaction(Phase::Rebooting), false),
        (transaction(Phase::Verifying), false),
        (broken_transaction(), false),
        (transaction(Phase::Confirming), true),
        (transaction(Phase::RollingBack), true),
        (transaction(Phase::Recovering), true),
    ] {
        let phase = transaction.describe_state();
        let mut scenario = Scenario::of(transaction.phase());
        scenario.transaction = transaction;
        scenario.trial_boot = Some(TrialBootState::Running);
        assert_eq!(
            scenario.next(2).action == Some(HostAction::StopTrialBootTimer),
            stops,
            "{phase}"
        );
    }
}

#[test]
fn a_kernel_becomes_the_default_only_after_the_workloads_have_recovered() {
    let mut scenario = Scenario::of(Phase::Recovering);
    scenario.trial_boot = Some(TrialBootState::Disarmed);
    assert_eq!(started_task(&scenario), None);

    scenario.transaction.step = Step::END;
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
fn the_reboot_of_a_rollback_is_not_a_trial_boot() {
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
            trial_boot_seconds: 1800
        })
    );

    scenario.transaction.periods.push(period(Change::Rollback));
    assert_eq!(started_task(&scenario), reboot(BootTarget::Previous));
}

#[test]
fn a_rollback_runs_again_only_after_a_power_cut_or_a_new_request() {
    let scenario = Scenario::of(Phase::RollingBack);
    let task = started_task(&scenario).unwrap();
    assert!(matches!(
        task,
        TaskKind::RollBack {
            requested: None,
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
    let draining = |mode| UpdateTransaction {
        step: Step::Draining { mode },
        ..transaction(Phase::Installing)
    };

    for (transaction, is_drained, policy, may_reboot) in [
        (
            transaction(Phase::Downloading),
            true,
            Rollbacks::Automatic,
            None,
        ),
        (
            transaction(Phase::Installing),
            true,
            Rollbacks::Manual,
            Some(false),
        ),
        (
            transaction(Phase::Installing),
            true,
            Rollbacks::Automatic,
            Some(true),
        ),
        (
            transaction(Phase::Installing),
            false,
            Rollbacks::Automatic,
            Some(false),
        ),
        (
            draining(DrainMode::Planned),
            false,
            Rollbacks::Automatic,
            Some(false),
        ),
        (
            draining(DrainMode::Isolation),
            true,
            Rollbacks::Automatic,
            Some(false),
        ),
        (
            transaction(Phase::Confirming),
            true,
            Rollbacks::Automatic,
            None,
        ),
        (
            transaction(Phase::Recovering),
            true,
            Rollbacks::Automatic,
            None,
        ),
        (broken_transaction(), true, Rollbacks::Automatic, None),
        (
            transaction(Phase::Finalizing),
            true,
            Rollbacks::Automatic,
            None,
        ),
    ] {
        let mut spec = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "");
        let phase = transaction.describe_state();
        spec.host.rollback = policy;
        spec.transaction = Some(UpdateTransaction {
            remaining_pods: is_drained.then(Vec::new),
            limits: Some(LIMITS),
            ..transaction
        });

        let orders = GuardOrders::of_node(&NodeUpdate::new("a1", spec), None);
        if let Some(orders) = &orders {
            assert!(!orders.watched.is_empty(), "{phase}");
            assert_eq!(orders.updates.is_empty(), policy == Rollbacks::Manual);
        }
        assert_eq!(
            orders.map(|orders| orders.may_reboot),
            may_reboot,
            "{phase}"
        );
    }
}

#[test]
fn after_the_decision_to_roll_back_the_guard_completes_the_rollback() {
    for (phase, is_unverified) in [
        (Phase::Draining, None),
        (Phase::RollingBack, Some(true)),
        (Phase::Verifying, None),
    ] {
        let mut spec = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "");
        spec.transaction = Some(UpdateTransaction {
            periods: vec![period(Change::Install), period(Change::Rollback)],
            limits: Some(LIMITS),
            ..transaction(phase)
        });

        let orders = GuardOrders::of_node(&NodeUpdate::new("a1", spec), None);
        assert!(orders.iter().all(|orders| !orders.updates.is_empty()));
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
    (scenario.trial_boot, scenario.transaction.reboot) =
        (Some(TrialBootState::Armed), Reboots::Never);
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
