//! Estimates the duration of an update from the duration of previous updates.

use jiff::SignedDuration;
use updates_api::MaintenanceWindow;
use updates_api::api::UpdateRun;

use crate::input::NodeInput;

/// Estimated duration of a node's update if no node has a successful update in its history.
pub(crate) const DEFAULT_DURATION: SignedDuration = SignedDuration::from_hours(1);

/// Minimum number of successful updates in a node's history at which the duration estimate discards
/// the longest update as an outlier.
const MIN_RUNS_FOR_OUTLIER: usize = 3;

/// Returns the duration of the longest successful update in a node's history, or of the second
/// longest if there are at least three. Returns `None` if no update has succeeded yet.
pub fn estimate_duration(history: &[UpdateRun]) -> Option<SignedDuration> {
    let mut durations: Vec<_> = history
        .iter()
        .filter(|run| run.failure.is_none())
        .map(|run| run.finished_at.0.duration_since(run.started_at.0))
        .filter(|duration| !duration.is_negative())
        .collect();
    durations.sort_unstable();
    if durations.len() >= MIN_RUNS_FOR_OUTLIER {
        durations.pop();
    }
    durations.pop()
}

fn own_estimate(node: &NodeInput<'_>) -> Option<SignedDuration> {
    estimate_duration(&node.status()?.history)
}

/// Returns the 90th percentile of the estimated update durations of all nodes. This value is the
/// estimate for nodes without a history.
pub(crate) fn of_fleet(nodes: &[NodeInput<'_>]) -> SignedDuration {
    let mut all: Vec<_> = nodes.iter().filter_map(own_estimate).collect();
    all.sort_unstable();
    all.get((all.len() * 9).div_ceil(10).saturating_sub(1))
        .copied()
        .unwrap_or(DEFAULT_DURATION)
}

/// Returns the estimated duration of a node's next update, or the cluster-wide estimate `fleet` if
/// the node's history contains no successful update.
pub(crate) fn of_node(node: &NodeInput<'_>, fleet: SignedDuration) -> SignedDuration {
    own_estimate(node).unwrap_or(fleet)
}

/// Returns true if an update that takes `duration` may start while the maintenance window stays
/// open for `remaining`. Any update may start in the first quarter of the longest window.
/// Otherwise, an update that is as long as that window could never start.
pub(crate) fn fits_windows(
    duration: SignedDuration,
    remaining: SignedDuration,
    windows: &[MaintenanceWindow],
) -> bool {
    let longest = windows.iter().map(|w| w.duration.get()).max();
    longest.map_or(duration, |longest| duration.min(longest * 3 / 4)) <= remaining
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    const fn minutes(n: i64) -> SignedDuration {
        SignedDuration::from_mins(n)
    }

    #[test]
    fn estimate_ignores_one_outlier() {
        let estimate = |took: &[i64]| {
            let run = |took: &i64| UpdateRun {
                skipped_checks: None,
                reboot_reason: None,
                interruptions: None,
                activated: false,
                rollback: None,
                transaction: "0123456789abcdef".parse().unwrap(),
                started_at: Time(Timestamp::UNIX_EPOCH),
                finished_at: Time(Timestamp::UNIX_EPOCH + minutes(*took)),
                packages: 1,
                package_names: Vec::new(),
                omitted_package_names: None,
                without_rollback: None,
                changes: Vec::new(),
                changes_omitted: false,
                output: None,
                patches: 0,
                operation: None,
                requested_at: None,
                rebooted: false,
                failure: None,
            };
            estimate_duration(&took.iter().map(run).collect::<Vec<_>>()).map(|took| took.as_mins())
        };
        assert_eq!(
            [estimate(&[]), estimate(&[20]), estimate(&[20, 30])],
            [None, Some(20), Some(30)]
        );
        assert_eq!(
            [estimate(&[20, 600, 30]), estimate(&[-60, 20, 30])],
            [Some(30), Some(30)]
        );
    }

    #[test]
    fn a_long_update_starts_early_in_the_longest_window() {
        let windows: Vec<MaintenanceWindow> =
            serde_json::from_str(r#"[{"schedule":"0 1 * * *","duration":"1h"},{"schedule":"0 1 * * 6","duration":"2h"}]"#).unwrap();
        let fits =
            |duration, remaining| fits_windows(minutes(duration), minutes(remaining), &windows);
        assert_eq!(
            [fits(60, 60), fits(60, 59), fits(120, 119)],
            [true, false, true]
        );
        assert_eq!(
            [fits(121, 60), fits(121, 89), fits(121, 90), fits(9999, 120)],
            [false, false, true, true]
        );
    }
}
