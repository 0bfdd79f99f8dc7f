//! Runs the operator on simulated hosts. See docs/development/simulation.md.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

mod episodes;
mod faults;
mod promises;
mod stop;
mod years;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use integration_simulation::updates::{Outcome, Promise, Script};

/// With the allocator of glibc, allocation takes a sixth of the CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn path(directory: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/updates")
        .join(directory)
}

fn read_script(path: &Path) -> Script {
    let text = fs::read_to_string(path).unwrap();
    text.parse()
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn violated(outcome: &Outcome) -> BTreeSet<Promise> {
    outcome
        .violations
        .iter()
        .map(|violation| violation.promise)
        .collect()
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

fn assert_stored(path: &Path, text: &str) {
    if std::env::var_os("SMARTUP_UPDATE_TIMELINES").is_some() {
        fs::write(path, text).unwrap();
    }

    let stored = fs::read_to_string(path).unwrap_or_default();
    assert!(
        stored == text,
        "the result differs from {}; if the change is correct, run the test with SMARTUP_UPDATE_TIMELINES=1\n{}",
        path.display(),
        similar::TextDiff::from_lines(stored.as_str(), text).unified_diff()
    );
}

/// Runs a scenario, which must keep all promises and match its stored timeline.
fn check_scenario(name: &str) {
    let script_path = path("scenarios")
        .join(name.replace('_', "-"))
        .with_extension("script");
    let script = read_script(&script_path);
    let outcome = script.run();

    assert_stored(&script_path.with_extension("timeline"), &outcome.timeline);
    assert_eq!(violated(&outcome), BTreeSet::new());
}

macro_rules! scenarios {
    (basic: [$($name:ident,)*], safety: [$($safety:ident,)*], edge_cases: [$($edge_case:ident,)*],) => {
        $(#[test] fn $name() { check_scenario(stringify!($name)); })*

        /// `make test` runs this module only with `FULL=1`.
        mod safety {
            $(#[test] fn $safety() { super::check_scenario(stringify!($safety)); })*
        }

        /// `make simulation` runs this module, and `make test` does not.
        mod edge_cases {
            $(#[test] fn $edge_case() { super::check_scenario(stringify!($edge_case)); })*
        }

        #[test]
        fn every_script_has_a_test() {
            let found: BTreeSet<_> = fs::read_dir(path("scenarios"))
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .map(|file| file.file_stem().unwrap().to_string_lossy().replace('-', "_"))
                .collect();
            assert_eq!(found, [$(stringify!($name),)* $(stringify!($safety),)* $(stringify!($edge_case),)*].map(str::to_owned).into());
        }
    };
}

scenarios! {
    basic: [
        bad_after_a_point_release,
        bad_after_boot,
        bad_api,
        bad_application,
        bad_dns,
        bad_kernel,
        bad_new_pods,
        bad_pod_network,
        bad_script,
        bad_update_on_a_single_node,
        bad_with_a_security_fix,
        budget_blocks_the_drain,
        clusters_in_order,
        controller_restarts,
        drain_and_reboot,
        good_update,
        groups_in_order,
        job_finishes_before_the_drain,
        longhorn_is_always_degraded,
        node_is_off_for_weeks,
        parallel_updates,
        pilot_and_switch,
        power_cut_during_an_installation,
        repair_of_a_broken_node,
        rook_with_two_disks,
        slow_readiness_probe,
        stage_delays,
        standby_is_never_ready,
        surge_keeps_single_replicas,
        update_without_a_drain,
        webhook_on_the_updated_node,
        weekly_summary,
    ],
    // The quorum, `maxUnavailable`, PDBs, replicated storage, data migrations, the kubelet and the emergency stop.
    safety: [
        all_servers_lose_the_pod_network,
        api_is_lost_during_an_isolation,
        bad_kernel_disconnects_a_server,
        daemon_stops_three_servers,
        drain_takes_two_of_three_members,
        earlier_update_migrates_data,
        fault_under_load_while_a_server_is_off,
        guard_keeps_a_database_down,
        host_does_not_boot_during_an_outage,
        host_without_an_agent_obeys_the_stop,
        kubelet_is_too_new,
        kubelet_waits_for_its_name,
        longhorn_and_an_unexpected_reboot,
        longhorn_and_parallel_drains,
        longhorn_has_one_replica,
        many_nodes_are_off,
        member_needs_a_person,
        member_stops_during_a_drain,
        node_goes_down_before_the_cordon,
        one_node_with_a_budget,
        only_server_runs_no_trial,
        only_the_failing_node_rolls_back,
        outside_member_is_stopped,
        outside_member_of_k3s_is_stopped,
        parallel_drains_take_both_replicas,
        pdb_during_a_rollback,
        peer_loses_power_during_the_checks,
        ready_server_has_no_member,
        rollback_waits_for_quorum,
        rook_outlasts_the_drain,
        second_broken_node,
        server_is_off_for_weeks,
        slow_members_leave_one_at_a_time,
        stop_before_the_boot_of_a_trial,
        stop_during_a_trial,
        stop_during_an_installation,
        stop_leaves_a_failing_node,
        stop_with_an_invalid_setting,
        surge_satisfies_a_budget,
        trial_boot_timer_after_quorum_returns,
        trial_boot_timer_and_quorum,
        two_nodes_drain_in_turn,
        unfit_node_needs_no_slot,
        unfit_server_while_another_is_off,
    ],
    edge_cases: [
        alarm_outlasts_a_rollback,
        alarm_outlasts_the_next_update,
        all_nodes_crash_once,
        all_nodes_fail_late,
        application_crashes_hours_later,
        application_fails_early_in_a_watch,
        application_fails_in_a_watch,
        application_fault_waits_for_a_reboot,
        applications_fail_on_two_nodes,
        bad_after_hours,
        bad_api_on_kubeadm,
        bad_for_a_movable_application,
        bad_kernel_after_a_point_release,
        bad_on_some_hosts,
        bad_pair,
        bad_pinned_application,
        bad_process,
        bad_script_on_the_only_node,
        bad_script_without_a_rollback,
        bad_under_load,
        bad_uptime,
        bad_volume,
        banned_version_stays_installed,
        blocked_drain_after_a_ban,
        blocked_drain_comes_last,
        blocked_drain_in_a_group,
        boot_before_the_restore,
        broken_node_boots_a_correction,
        broken_node_gets_a_correction,
        canary_cannot_drain,
        canary_dies_under_its_new_pods,
        canary_gets_its_load_after_a_day,
        canary_loses_power_once,
        canary_stays_down,
        controller_is_away,
        controller_stops_before_the_node_checks,
        correction_replaces_an_unbooted_suspect,
        daemon_fault_waits_for_a_reboot,
        daemon_loses_its_config,
        database_is_evicted_in_a_loop,
        database_replays_its_log,
        deferred_kernel_fails_late,
        deferred_reboot_after_a_ban,
        deferred_reboot_disconnects_the_host,
        deferred_reboot_exposes_the_fault,
        drain_cleaner_waits_for_the_window,
        drain_cures_a_fault_under_load,
        drained_application_fails_elsewhere,
        drained_trial_hides_a_fault,
        earlier_updates_are_reinstalled,
        earlier_updates_return_after_a_daemon_fails,
        empty_canary,
        every_kernel_breaks_an_application,
        failing_application_moves_on,
        fails_with_and_without,
        false_alarm_after_a_ban,
        fault_does_not_return,
        fault_needs_a_minute,
        fault_needs_half_a_minute,
        fault_waits_behind_many_updates,
        fault_waits_for_a_reboot,
        fault_waits_for_a_reboot_on_one_node,
        fault_waits_for_a_reboot_on_three_servers,
        faulty_node_is_not_the_canary,
        faulty_peer_fails_the_probes_of_other_nodes,
        fix_becomes_due_after_a_reboot,
        fix_is_overdue_after_an_outage,
        fix_passes_while_a_node_is_off,
        good_update_on_a_single_node,
        good_update_with_nightly_windows,
        groups_wait_for_a_timed_suspension,
        host_hangs_after_two_updates,
        host_keeps_crashing,
        host_updater_installs_nothing,
        hours_of_outage_on_one_node,
        image_is_gone,
        isolation_keeps_a_rejected_pod,
        job_delays_a_request_only_in_the_drain,
        job_on_a_failing_node,
        job_outlasts_both_waits,
        job_outlasts_the_wait_without_windows,
        job_starts_before_the_cordon,
        kernel_after_a_long_search,
        kernel_boots_a_week_after_its_installation,
        kernel_breaks_a_movable_application,
        last_node_serves_without_its_reboot,
        late_ban,
        later_update_needs_the_banned_version,
        leader_dies_before_the_baseline,
        longhorn_outlasts_a_forced_reboot,
        longhorn_rebuilds_for_hours,
        mirror_is_down_for_hours,
        mirror_is_down_in_the_window,
        missing_image_hides_no_crash,
        moved_pod_fails_after_a_minute,
        newer_kernel_behind_a_broken_node,
        newer_kernel_keeps_the_alarm,
        next_update_keeps_the_alarm,
        old_fix_shares_a_drain_with_a_new_kernel,
        older_kernel_waits_for_the_canary,
        one_host_crashes_twice,
        one_power_cut_excuses_one_crash,
        one_reboot_serves_a_watched_kernel,
        only_server_waits_for_a_lost_canary,
        ordinary_update_behind_a_broken_node,
        outage_limit_after_two_guard_rollbacks,
        overdue_recovery_in_a_group,
        partition_after_the_node_checks,
        peers_fail_after_a_rollback,
        peers_share_the_fault,
        pinned_application_fails_anyway,
        pinned_node_is_off,
        pinned_pods_leave_last,
        pod_tolerates_the_cordon,
        power_cut_exposes_a_banned_version,
        power_cut_stops_a_daemon,
        probe_fails_before_the_update,
        reboot_of_a_rollback_is_tried_again,
        reboot_of_a_rollback_needs_a_surge,
        repair_during_the_second_trial,
        repair_during_the_wait,
        replacement_is_rejected,
        replacement_of_a_daemon_is_rejected,
        report_outlasts_a_short_watch,
        rollback_becomes_automatic,
        rollback_is_reported_as_patched,
        rollback_of_a_dropped_build,
        search_after_boot,
        search_among_many,
        search_for_a_disconnect,
        search_for_two,
        search_interrupts_a_database,
        search_is_interrupted,
        search_keeps_the_database,
        search_leaves_a_blocked_node,
        search_needs_no_boot,
        search_on_a_single_node,
        search_pauses_for_a_pinned_application,
        search_spans_two_windows,
        search_starts_with_the_kernel,
        search_starts_with_the_script,
        search_takes_a_month_on_one_node,
        search_without_old_builds,
        second_kernel_without_a_reboot,
        sentinel_file_is_never_removed,
        shutdown_hangs,
        shutdown_outlasts_the_timeout,
        sick_canary_comes_last,
        skipped_checks_prove_a_version,
        slow_boot,
        slow_boot_during_a_search,
        slow_search_ends_with_a_correction,
        slow_search_tests_the_successors_together,
        slow_start,
        slow_start_defers_a_reboot,
        slow_start_ends_in_a_failure,
        slow_start_is_no_outage,
        soak_without_a_controller,
        stated_date_fits_the_window,
        store_is_moved_once_after_a_rollback,
        successor_breaks_another_application,
        successor_has_another_fault,
        successor_is_a_trial,
        successor_meets_another_fault,
        surge_after_a_repair,
        surge_of_a_standby,
        surge_outlives_the_controller,
        surge_survives_a_bad_kernel,
        surge_with_a_slow_start,
        surge_without_a_config,
        suspect_has_left_the_repository,
        suspended_node_is_off,
        trial_awaits_no_canary,
        trial_needs_an_approval,
        trial_omits_a_delayed_update,
        trial_restarts_the_application,
        trial_waits_for_a_slow_start,
        two_power_cuts_during_the_checks,
        unban_a_kernel,
        unprepared_fix_waits_one_window,
        unprepared_fix_without_windows,
        unprepared_update_runs_on_request,
        unban_a_rolled_back_kernel,
        unban_during_a_watch,
        uncordon_ends_the_wait_for_a_reboot,
        unplanned_boot_exposes_the_fault,
        unpredicted_reboots_are_punctual,
        unrelated_crash_keeps_a_fix,
        update_agent_does_not_start,
        update_between_two_crashes,
        update_is_as_long_as_the_window,
        upstream_cluster_is_missing,
        urgent_fixes_need_one_reboot,
        urgent_fixes_stop_at_a_bad_one,
        urgent_request_evicts_a_job,
        urgent_request_joins_another,
        watch_without_a_controller,
        webhook_rejects_the_probes,
        window_closes_before_the_trial,
        workload_fails_everywhere_during_a_drain,
    ],
}

fn check_sweep(file: &str, sample: usize) {
    let script = read_script(&path("sweeps").join(file));
    let violations = script.sweep(sample);

    assert!(
        violations.is_empty(),
        "to replay a fault, set SIM_FAULT: {violations:#?}"
    );
}

#[test]
fn sweep_good_update() {
    check_sweep("good-update.script", 6);
}

#[test]
fn sweep_bad_update() {
    check_sweep("bad-update.script", 6);
}

/// Runs the script in the file `SIM_SCRIPT`, and prints its timeline.
#[test]
#[ignore = "needs SIM_SCRIPT"]
fn custom_script() {
    let outcome = read_script(std::env::var("SIM_SCRIPT").unwrap().as_ref()).run();
    println!("{}", outcome.timeline);
    assert!(outcome.violations.is_empty(), "{:?}", violated(&outcome));
}
