use updates_api::api::{HostLimits, HostRules};

use super::GuardAction::{Reboot, RecordApiFailure, RestartK3s, RollBack, StopTrialBootTimer};
use super::*;

const LOST: Option<GuardAction> = Some(RollBack(RollbackTrigger::ConnectionLost));

fn minute(number: i64) -> SignedDuration {
    SignedDuration::from_mins(number)
}

fn contact(api: i64, heartbeat: i64) -> Contact {
    Contact {
        is_stopped: false,
        api: minute(api),
        heartbeat: Some(minute(heartbeat)),
        renewed: None,
    }
}

/// Returns the action at minute 20 for a drained agent node that lost the API at minute 10.
fn action(change: impl FnOnce(&mut GuardOrders, &mut Situation)) -> Option<GuardAction> {
    let mut orders = GuardOrders {
        node: "a1".into(),
        updates: vec!["0123456789abcdef".parse().unwrap()],
        earlier: Vec::new(),
        watched: vec!["0123456789abcdef".parse().unwrap()],
        is_unverified: true,
        may_reboot: true,
        limits: HostLimits {
            trial_boot_seconds: 1800,
            guard_seconds: 600,
            only_server: false,
        },
        rules: HostRules::default(),
    };
    let mut now = Situation {
        uptime: minute(20),
        idle_since: minute(0),
        contact: Some(contact(10, 10)),
        node: NodeState::Unknown,
        last_known_node: NodeState::Unknown,
        node_known_since: None,
        has_lost_routes: false,
        is_restartable: true,
        k3s_restarted_at: None,
        trial_boot: None,
        updates: orders.updates.clone(),
        rollback: RecordState::Available,
        restored_in_this_boot: false,
    };

    change(&mut orders, &mut now);
    next_action(&orders, &now)
}

#[test]
fn an_unknown_stop_postpones_a_rollback_while_the_api_answers() {
    let after = |is_stopped, at, trial_boot| {
        action(|_, now| {
            now.trial_boot = trial_boot;
            now.contact = Contact::of_stop(is_stopped, minute(at)).or(now.contact.take());
        })
    };

    assert_eq!(after(Some(false), 20, None), LOST);
    assert_eq!(after(Some(true), 20, None), None);
    assert_eq!(after(None, 20, None), None);
    assert_eq!(after(None, 10, None), LOST);

    let running = Some(TrialBootState::Running);
    assert_eq!(after(Some(true), 20, running), Some(StopTrialBootTimer));
    assert_eq!(after(None, 20, running), Some(RecordApiFailure(false)));
}

#[test]
fn only_a_lasting_outage_starts_a_rollback() {
    assert_eq!(action(|_, _| {}), LOST);
    assert_eq!(action(|_, now| now.uptime = minute(19)), None);
    assert_eq!(action(|_, now| now.idle_since = minute(11)), None);
    assert_eq!(action(|_, now| now.contact = None), None);
    assert_eq!(
        action(|_, now| (now.contact, now.uptime) = (None, minute(30))),
        LOST
    );

    for state in [
        RecordState::ManualOnly,
        RecordState::Unavailable,
        RecordState::Failed,
    ] {
        assert_eq!(action(|_, now| now.rollback = state), None);
    }
}

#[test]
fn only_missing_heartbeats_before_the_verdict_start_a_rollback() {
    assert_eq!(action(|_, now| now.contact = Some(contact(20, 10))), LOST);
    assert_eq!(action(|orders, _| orders.is_unverified = false), None);

    let days_later = |_: &mut GuardOrders, now: &mut Situation| {
        (now.uptime, now.contact) = (minute(9000), Some(contact(9000, 8991)));
    };
    assert_eq!(action(days_later), None);
}

#[test]
fn k3s_restarts_once_if_only_its_rules_or_routes_are_lost() {
    let after = |change: fn(&mut Situation)| {
        action(|_, now| {
            (now.node, now.node_known_since) = (NodeState::Cordoned, Some(minute(0)));
            now.uptime = minute(11);
            change(now);
        })
    };

    assert_eq!(after(|_| {}), Some(RestartK3s));
    assert_eq!(after(|now| now.is_restartable = false), None);
    assert_eq!(after(|now| now.k3s_restarted_at = Some(minute(5))), None);
    assert_eq!(after(|now| now.idle_since = minute(11)), None);
    assert_eq!(after(|now| now.contact = None), None);

    // The API is unavailable, the API has just returned, or only the controller is unavailable.
    assert_eq!(after(|now| now.node_known_since = None), None);
    assert_eq!(after(|now| now.node_known_since = Some(minute(11))), None);
    assert_eq!(after(|now| now.contact = Some(contact(11, 5))), None);

    assert_eq!(
        after(|now| (now.contact, now.has_lost_routes) = (Some(contact(11, 11)), true)),
        Some(RestartK3s)
    );
}

#[test]
fn k3s_also_restarts_if_rollbacks_are_manual() {
    let found = action(|orders, now| {
        (orders.updates, orders.is_unverified) = (Vec::new(), false);
        now.node_known_since = Some(minute(0));
    });
    assert_eq!(found, Some(RestartK3s));
}

#[test]
fn only_a_recent_restart_of_k3s_delays_a_rollback() {
    let restarted =
        |at| action(|_, now| (now.node_known_since, now.k3s_restarted_at) = (Some(minute(0)), at));

    assert_eq!(restarted(None), LOST);
    assert_eq!(restarted(Some(minute(18))), LOST);
    assert_eq!(restarted(Some(minute(19))), None);
}

#[test]
fn an_interrupted_rollback_resumes_immediately() {
    let found = action(|orders, now| {
        orders.is_unverified = false;
        (now.rollback, now.contact) = (RecordState::Running, None);
    });
    assert_eq!(found, LOST);
}

#[test]
fn an_unavailable_controller_is_no_evidence_against_the_update() {
    let on_only_server =
        |last| action(|orders, now| (orders.limits.only_server, now.contact) = (true, Some(last)));
    assert_eq!(on_only_server(contact(20, 10)), LOST);
    assert_eq!(
        on_only_server(contact(10, 10)),
        Some(RollBack(RollbackTrigger::ApiFailed))
    );
}

#[test]
fn only_a_drained_and_disconnected_host_reboots_and_only_once() {
    let restored = |change: fn(&mut GuardOrders, &mut Situation)| {
        action(|orders, now| {
            (now.rollback, now.restored_in_this_boot) = (RecordState::Restored, true);
            change(orders, now);
        })
    };

    assert_eq!(restored(|_, _| {}), Some(Reboot));
    assert_eq!(restored(|orders, _| orders.may_reboot = false), None);
    assert_eq!(restored(|_, now| now.restored_in_this_boot = false), None);
    assert_eq!(restored(|_, now| now.contact = Some(contact(20, 1))), None);
    assert_eq!(
        restored(|_, now| now.last_known_node = NodeState::Schedulable),
        None
    );
}

#[test]
fn the_later_stages_of_a_rollback_wait_less() {
    let restored_at = |minutes| {
        action(|_, now| {
            (now.rollback, now.restored_in_this_boot) = (RecordState::Restored, true);
            (now.contact, now.idle_since) = (None, minute(minutes));
        })
    };
    assert_eq!(restored_at(17), Some(Reboot));
    assert_eq!(restored_at(18), None);

    let earlier_updates_at = |minutes| {
        action(|orders, now| {
            orders.earlier = vec!["fedcba9876543210".parse().unwrap()];
            now.updates.clone_from(&orders.earlier);
            (now.contact, now.uptime) = (None, minute(minutes));
        })
    };
    assert_eq!(earlier_updates_at(9), None);
    assert_eq!(earlier_updates_at(10), LOST);
}

#[test]
fn a_trial_boot_is_left_to_its_timer_unless_the_node_is_schedulable() {
    for (only_server, node, expected) in [
        (false, NodeState::Unknown, RecordApiFailure(false)),
        (true, NodeState::Unknown, RecordApiFailure(true)),
        (true, NodeState::Cordoned, RecordApiFailure(false)),
        (false, NodeState::Schedulable, StopTrialBootTimer),
    ] {
        let found = action(|orders, now| {
            orders.limits.only_server = only_server;
            (now.trial_boot, now.contact) = (Some(TrialBootState::Running), None);
            (now.node, now.last_known_node) = (node, node);
        });
        assert_eq!(found, Some(expected));
    }
}
