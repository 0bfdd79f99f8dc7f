//! Randomized simulation of a fleet over years. The simulation covers published packages, crashes,
//! failures, nodes that join and leave, spec changes, and a controller that crashes between any two
//! writes. The safety invariants are checked at every step.

mod cases;
mod fleet;
mod groups;

use proptest::prelude::*;
use updates_api::api::CrashBans;

pub(super) use self::fleet::Dice;
use self::fleet::{Fleet, Scenario};

/// Settings that ban an update permanently after the first crash, as in Virtuozzo's manual (section
/// 7.4).
const IMMEDIATE_BANS: CrashBans = CrashBans { nodes: 1, days: 0 };

/// Injects random events into a fleet, then stops the events and checks that every node is
/// eventually updated.
fn simulate(seed: u64, scenario: Scenario) {
    let mut fleet = Fleet::new(seed, scenario);
    for _ in 0..1500 {
        fleet.inject_event();
        fleet.step();
    }
    fleet.stop_faults();
    // With upgrade Plans, every node needs one additional update.
    for _ in 0..if scenario.plans { 12_000 } else { 6000 } {
        fleet.step();
        if fleet.is_done() {
            return fleet.check_final_state();
        }
    }
    panic!("the fleet did not converge: {}", fleet.debug_dump());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn fleet_converges_with_bans_of_entire_transactions(seed: u64) {
        simulate(seed, Scenario::default());
    }

    #[test]
    fn fleet_converges_with_manual_approval(seed: u64) {
        simulate(seed, Scenario { manual: true, ..Scenario::default() });
    }

    #[test]
    fn fleet_converges_with_upgrade_plans(seed: u64) {
        simulate(seed, Scenario { plans: true, ..Scenario::default() });
    }

    #[test]
    fn fleet_converges_with_groups_and_racks(seed: u64) {
        simulate(seed, Scenario { groups: true, ..Scenario::default() });
    }
}

#[test]
fn a_stop_survives_a_lost_write_while_its_node_recovers() {
    simulate(
        5_387_725_001_274_849_035,
        Scenario {
            plans: true,
            ..Scenario::default()
        },
    );
}

/// Simulates every combination of features with the seeds in `SEEDS` (default `1..2`). To search
/// for rare failures, run
/// `SEEDS=0..250 cargo test --config profile.dev.package.updates-planner.opt-level=2 -p updates-planner --lib -- fleet_converges_in_all_scenarios --nocapture`.
#[test]
fn fleet_converges_in_all_scenarios() {
    let range = std::env::var("SEEDS").unwrap_or_else(|_| "1..2".into());
    let (first, end) = range.split_once("..").expect("SEEDS=0..50");
    let (first, end): (u64, u64) = (first.parse().unwrap(), end.parse().unwrap());
    let scenarios = std::array::from_fn::<_, 8, _>(|n| Scenario {
        manual: n & 1 != 0,
        plans: n & 2 != 0,
        groups: n & 4 != 0,
    });
    let runs = (first..end)
        .flat_map(|n| scenarios.map(|scenario| (n.wrapping_mul(0x9E37_79B9_7F4A_7C15), scenario)));
    let failures = runs.filter(|(seed, scenario)| {
        let has_failed = std::panic::catch_unwind(|| simulate(*seed, *scenario)).is_err();
        if has_failed {
            println!("failed with seed {seed}, {scenario:?}");
        }
        has_failed
    });
    assert_eq!(failures.count(), 0);
}

/// Returns a simulated fleet of 5 servers and 100 agent nodes, with updates due on every node.
fn large_fleet() -> Fleet {
    Fleet::large(105, 3, false)
}

#[test]
fn reports_which_nodes_start_and_why_the_others_wait() {
    let decide = |edit: &str| {
        let mut fleet = large_fleet();
        fleet.edit(|spec| *spec = serde_json::from_str(edit).unwrap());
        format!("{edit}: {}", fleet.decided())
    };
    let decisions = [
        r"{}",
        r#"{"maxUnavailable":"3%"}"#,
        r#"{"maintenanceWindows":[{"schedule":"0 1 * * *","duration":"1h"}]}"#,
        r#"{"maintenanceWindows":[{"schedule":"0 0 * * *","duration":"30m"}],"fitWindow":true}"#,
        r#"{"maintenanceWindows":[{"schedule":"45 23 * * *","duration":"30m"}],"fitWindow":true}"#,
        r#"{"abortOnSuspend":true}"#,
        r#"{"suspend":true,"abortOnSuspend":true}"#,
        r#"{"approval":"manual"}"#,
        r#"{"stageDelays":{"fast":101,"slow":101,"stable":99}}"#,
        r#"{"bannedPackages":["package-0-1-1.noarch","package-1-1-1.noarch","package-2-1-1.noarch"]}"#,
    ]
    .map(decide);
    insta::assert_snapshot!(decisions.join("\n"), @r#"
    {}: a103 starts in 0, 9 Queued, 1 WaitingForCanary, 94 WaitingForEarlierStage
    {"maxUnavailable":"3%"}: a103 starts in 0, 10 WaitingForCanary, 94 WaitingForEarlierStage
    {"maintenanceWindows":[{"schedule":"0 1 * * *","duration":"1h"}]}: 105 WindowClosed
    {"maintenanceWindows":[{"schedule":"0 0 * * *","duration":"30m"}],"fitWindow":true}: a103 starts in 0, 9 Queued, 1 WaitingForCanary, 94 WaitingForEarlierStage
    {"maintenanceWindows":[{"schedule":"45 23 * * *","duration":"30m"}],"fitWindow":true}: 105 WindowTooShort
    {"abortOnSuspend":true}: a103 starts in 0, 9 Queued, 1 WaitingForCanary, 94 WaitingForEarlierStage
    {"suspend":true,"abortOnSuspend":true}: 105 ClusterSuspended
    {"approval":"manual"}: 105 NotApproved
    {"stageDelays":{"fast":101,"slow":101,"stable":99}}: a10 starts in 0, 49 Queued, 2 WaitingForCanary, 53 WaitingForStageDelay
    {"bannedPackages":["package-0-1-1.noarch","package-1-1-1.noarch","package-2-1-1.noarch"]}: 105 Banned
    "#);
    let mut fleet = large_fleet();
    fleet.invalidate_spec();
    assert_eq!(fleet.decided(), "105 InvalidSpec");
}

#[test]
fn max_unavailable_applies_after_the_canary() {
    let mut fleet = large_fleet();
    fleet.skip_canaries();
    fleet.edit(|spec| spec.max_unavailable = updates_api::IntOrPercent::Percent(3));
    assert_eq!(
        fleet.decided(),
        "a10 starts in 0, a100 starts in 1, a101 starts in 2, 102 Queued"
    );
}

#[test]
fn a_requested_update_has_priority_and_ignores_windows() {
    let mut fleet = large_fleet();
    fleet.edit(|spec| {
        spec.maintenance_windows =
            vec![serde_json::from_str(r#"{"schedule":"0 1 * * *","duration":"1h"}"#).unwrap()];
    });
    fleet.request("a50");
    assert_eq!(fleet.decided(), "a50 starts in 0, 104 WindowClosed");
    fleet.edit(|spec| spec.maintenance_windows.clear());
    assert_eq!(
        fleet.decided(),
        "a50 starts in 0, 10 Queued, 1 WaitingForCanary, 93 WaitingForEarlierStage"
    );
}

#[test]
fn another_server_starts_instead_of_the_server_with_the_vip() {
    let mut fleet = large_fleet();
    fleet.skip_canaries();
    fleet.request("s1");
    fleet.move_vip_to("s1");
    assert_eq!(
        fleet.decided(),
        "s0 starts in 0, 1 HoldsVirtualIP, 103 Queued"
    );
}

/// Prints the duration of a planner pass. The test asserts nothing, because the duration depends on
/// the machine and its load. The shortest duration is the best measure of the cost. Run `cargo test
/// --release -p updates-planner --lib -- benchmark_planner_pass --ignored --nocapture`.
#[test]
#[ignore = "prints the duration of a planner pass"]
fn benchmark_planner_pass() {
    for (description, recent) in [
        ("all are due", false),
        ("all have 300 updates within their delay", true),
    ] {
        let mut fleet = Fleet::large(5000, 300, recent);
        fleet.finish_downloads();
        let mut times: Vec<_> = (0..5).map(|_| fleet.measure_planner_pass()).collect();
        times.sort_unstable();
        println!(
            "5000 nodes, {description}: shortest {:?}, median {:?}",
            times[0], times[2]
        );
    }
}

#[test]
fn a_request_overrides_a_blackout_but_not_a_timed_suspension() {
    let mut fleet = large_fleet();
    let blackouts = serde_json::from_str(r#"[{"from":"2025-12-20","to":"2030-01-03"}]"#).unwrap();
    fleet.edit(|spec| spec.blackouts = blackouts);
    fleet.request("a50");
    assert_eq!(fleet.decided(), "a50 starts in 0, 104 WindowClosed");

    let end = serde_json::from_str(r#""2030-01-01T00:00:00Z""#).unwrap();
    fleet.edit(|spec| spec.suspend_until = end);
    let decided = fleet.decided();
    assert!(!decided.contains("starts"), "{decided}");
}
