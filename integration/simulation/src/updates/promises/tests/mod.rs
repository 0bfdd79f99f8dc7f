//! Shows that each condition of the judge can fail, in scenes that need no run of smartup.
//!
//! Each scene has one parameter. With `true`, the scene violates exactly its condition. With `false`, the
//! scene differs in one detail, and violates nothing.

mod calm;
mod fair;
mod honest;
mod kubelet;
mod punctual;
mod recovers;
mod safe;
mod stage;
mod undoes;

use std::collections::BTreeSet;

use self::stage::Stage;
use super::Condition;

fn check(condition: Condition, scene: fn(bool) -> Stage) {
    assert_eq!(
        scene(true).violations(),
        BTreeSet::from([condition.to_string()]),
        "in the scene that violates the condition"
    );
    assert_eq!(
        scene(false).violations(),
        BTreeSet::new(),
        "in the scene that keeps the condition"
    );
}

/// Defines a test for each scene. Does not compile unless every condition has a scene.
macro_rules! scenes {
    ($($condition:ident: [$($module:ident::$scene:ident),+ $(,)?],)*) => {
        $($(#[test] fn $scene() { check(Condition::$condition, $module::$scene); })+)*

        const _EVERY_CONDITION_HAS_A_SCENE: fn(Condition) = |condition| match condition {
            $(Condition::$condition)|* => {}
        };
    };
}

scenes! {
    Quorum: [
        safe::reboot_while_a_server_is_down,
        safe::reboot_while_a_server_reboots,
        safe::reboot_while_a_failing_server_reboots,
        safe::reboot_of_the_last_server_but_one,
        safe::installation_that_disconnects_a_second_server,
        safe::reboot_while_a_ready_server_has_no_member,
        safe::reboot_before_a_member_starts_again,
        safe::only_the_server_without_a_member_may_reboot,
        safe::reboot_while_the_outside_member_is_stopped,
        safe::reboot_of_the_third_of_four_members,
    ],
    MaxUnavailable: [
        safe::second_cordon,
        safe::second_cordon_of_a_working_node,
        safe::second_reboot_without_a_cordon,
        safe::down_node_counts_after_two_minutes,
        safe::down_node_counts_for_an_hour,
        safe::down_node_counts_unless_suspended,
        safe::failing_node_counts_from_going_down,
        safe::failing_node_counts_in_its_update,
        safe::node_lost_in_its_update_counts_for_a_day,
        safe::node_whose_drain_hides_its_fault_counts_for_a_day,
        safe::drained_node_counts_until_a_day_after_a_failure,
    ],
    Pdb: [
        safe::eviction_of_the_last_pod_that_serves,
        safe::eviction_without_an_override,
        safe::eviction_from_a_working_node,
        safe::reboot_with_both_pods,
    ],
    EmergencyStop: [
        safe::eviction_after_the_stop,
        safe::installation_after_the_stop,
        safe::rollback_after_the_stop,
        safe::reboot_after_the_stop,
        safe::stop_yields_only_to_a_request_for_the_node,
        safe::stop_yields_only_to_a_host_without_the_api,
    ],
    Kubelet: [
        kubelet::plain_request_names_no_kubelet,
        kubelet::kubelet_is_named_for_another_host,
        kubelet::kubelet_is_published_after_the_request,
        kubelet::named_kubelet_is_too_new,
        kubelet::named_kubelet_has_no_drain,
    ],
    InstallationOutsideWindow: [
        calm::installation_of_a_job_that_starts_after_the_window,
        calm::installation_after_a_request_has_expired,
        calm::installation_after_a_request_for_a_package_has_expired,
    ],
    CordonOutsideWindow: [calm::cordon_of_a_node_that_works_again],
    RollbackOutsideWindow: [calm::rollback_of_a_node_that_works_again],
    RebootOutsideWindow: [calm::reboot_of_a_node_that_works_again],
    RebootsPerDay: [calm::reboot_loop],
    UnreportedFix: [
        honest::fix_is_overdue_a_week_after_its_delay,
        honest::alarm_omits_the_overdue_fix,
        honest::overdue_fix_is_not_excluded,
        honest::only_a_kubelet_is_never_overdue,
    ],
    UnreportedNode: [
        honest::alarm_omits_the_failing_node,
        honest::node_fails_within_a_day_of_an_update,
    ],
    UnreportedApplication: [honest::alarm_omits_the_failing_application],
    NodeAfterRepair: [
        recovers::node_stays_cordoned,
        recovers::node_keeps_failing,
    ],
    FixAfterRepair: [recovers::fix_is_installed_but_not_booted],
    AlarmAfterRepair: [recovers::alarm_remains],
    NoRest: [recovers::cluster_stays_busy],
    LastingHarm: [
        undoes::harm_outlasts_two_hours,
        undoes::second_node_adds_half_an_hour,
        undoes::host_crashes_twice,
    ],
    Spread: [
        undoes::failing_probes_spread,
        undoes::failing_application_spreads,
        undoes::failing_kernel_spreads,
        undoes::irreversible_boot_failure_spreads,
        undoes::loss_of_the_api_spreads,
        undoes::failing_script_spreads,
        undoes::other_node_tries_a_script_after_two_failures,
        undoes::two_failures_excuse_only_a_script,
        undoes::only_one_other_node_tries_a_script,
        undoes::other_node_tries_a_week_after_a_loss,
        undoes::node_that_returns_excuses_no_retry,
        undoes::other_node_tries_a_day_after_a_loss_in_service,
        undoes::nodes_follow_only_a_retry_that_works,
    ],
    OtherFix: [
        undoes::other_fix_misses_four_windows,
        undoes::later_fix_misses_four_windows,
    ],
    Ban: [
        fair::good_version_is_banned,
        fair::both_halves_of_a_pair_are_banned,
        fair::only_a_sick_host_excuses_a_ban,
    ],
    LateFix: [
        punctual::fix_is_late_with_nightly_windows,
        punctual::fix_is_late_with_weekly_windows,
    ],
    Date: [
        punctual::no_fix_arrives_on_the_date,
        punctual::date_lapses_if_a_waiting_node_leaves,
    ],
    Alarm: [punctual::person_is_called],
    Rollback: [punctual::node_rolls_back_without_a_fault],
    SecondReboot: [
        punctual::node_reboots_twice_in_a_window,
        punctual::only_a_request_excuses_a_second_reboot,
    ],
    Outage: [
        punctual::stateless_service_has_no_pod,
        punctual::outage_counts_only_with_a_second_node,
    ],
    KilledJob: [
        punctual::eviction_kills_a_job,
        punctual::reboot_kills_a_job,
    ],
}
