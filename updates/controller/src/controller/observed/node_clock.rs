//! Replaces the times that nodes report with times on the controller's clock.
//!
//! A node can have a wrong clock, or can lie. Each time is therefore converted once, when the controller
//! first observes it, and is never later than that observation.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{MAX_HISTORY_LEN, NodeUpdateStatus};
use updates_planner::node_status::whole_seconds;

/// The start of a state of each node, such as not being ready. `None` for a node that was last observed
/// in another state. The key is the UID, because a replacement can have the name of a lost node.
#[derive(Default)]
pub(super) struct StateStarts(BTreeMap<String, Option<Timestamp>>);

impl StateStarts {
    /// Records whether the node with this `uid` is in the state, and returns the start of the state.
    ///
    /// The `claimed` start counts only if the state is older than this controller's watch. Otherwise, each
    /// new leader would wait again for a node that has been down for weeks.
    pub(super) fn observe(
        &mut self,
        uid: String,
        is_in_state: bool,
        claimed: Option<Timestamp>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let now = stamp(now);
        let start = is_in_state.then(|| match self.0.get(&uid) {
            Some(known) => known.unwrap_or(now),
            None => claimed.map_or(now, |at| at.min(now)),
        });
        self.0.insert(uid, start);
        start
    }
}

/// The times in the last report of each update agent, with their replacements, by node name.
#[derive(Default)]
pub(super) struct ReportTimes(BTreeMap<String, Vec<(Timestamp, Timestamp)>>);

impl ReportTimes {
    /// Replaces `reportedAt` with its first observation. Each other time keeps its distance to the report
    /// in which it first appears.
    ///
    /// `written_at` is the API server's time of the report. That time counts if the report is older than
    /// this controller's watch.
    pub(super) fn replace(
        &mut self,
        node: &str,
        status: Option<&mut NodeUpdateStatus>,
        written_at: Option<Timestamp>,
        now: Timestamp,
    ) {
        let before = self.0.remove(node);
        let known = self.0.entry(node.to_owned()).or_default();
        let Some(status) = status else { return };
        // The lookup of the known times is linear.
        status.history.truncate(MAX_HISTORY_LEN);

        let replacement = |claimed: Timestamp| {
            let (_, at) = before.iter().flatten().find(|(old, _)| *old == claimed)?;
            Some(*at)
        };
        let claimed_report = status.reported_at.0;
        let report = replacement(claimed_report).unwrap_or_else(|| match before {
            Some(_) => stamp(now),
            None => written_at.unwrap_or(claimed_report).min(stamp(now)),
        });

        for time in host_times(status) {
            let age = claimed_report
                .duration_since(*time)
                .max(SignedDuration::ZERO);
            let at = replacement(*time)
                .unwrap_or_else(|| report.checked_sub(age).unwrap_or(Timestamp::UNIX_EPOCH));
            known.push((std::mem::replace(time, at), at));
        }
    }
}

/// Returns the times of past events that the host has taken from its clock. `PublicationDates` settles
/// the dates of updates.
fn host_times(status: &mut NodeUpdateStatus) -> impl Iterator<Item = &mut Timestamp> {
    let events = [
        Some(&mut status.reported_at),
        status.crashed_at.as_mut(),
        status.last_update.as_mut(),
        status.packages.as_mut().and_then(|l| l.checked_at.as_mut()),
        status.patches.as_mut().and_then(|l| l.checked_at.as_mut()),
        status.snapshots.as_mut().and_then(|s| s.newest.as_mut()),
    ];
    let runs = status.history.iter_mut().map(|run| &mut run.finished_at);
    events.into_iter().flatten().chain(runs).map(|at| &mut at.0)
}

/// Returns `now` with the precision of the API.
fn stamp(now: Timestamp) -> Timestamp {
    whole_seconds(now).map_or(now, |at| at.0)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    const YEAR: i64 = 365 * 24 * 60;

    fn at(minutes: i64) -> Timestamp {
        "2027-01-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_mins(minutes)
    }

    #[test]
    fn a_state_starts_with_its_first_observation() {
        for error in [-YEAR, 0, YEAR] {
            let mut starts = StateStarts::default();
            let mut observe = |is_in_state, minute| {
                starts.observe(
                    "h1".into(),
                    is_in_state,
                    Some(at(minute + error)),
                    at(minute),
                )
            };

            assert_eq!(observe(false, 0), None);
            assert_eq!(observe(true, 1), Some(at(1)));
            assert_eq!(observe(true, 2), Some(at(1)));
            assert_eq!(observe(false, 3), None);
            assert_eq!(observe(true, 4), Some(at(4)));
        }
    }

    #[test]
    fn a_new_leader_accepts_only_a_start_in_the_past() {
        for (claimed, start) in [(Some(-90), -90), (Some(YEAR), 0), (None, 0)] {
            let found = StateStarts::default().observe("h1".into(), true, claimed.map(at), at(0));
            assert_eq!(found, Some(at(start)));
        }
    }

    #[test]
    fn the_error_of_a_hosts_clock_changes_no_time() {
        for error in [-YEAR, 0, YEAR] {
            let mut times = ReportTimes::default();
            let mut replace = |report: i64, crash: i64, now: i64| {
                let mut status = NodeUpdateStatus::new(Time(at(report + error)));
                status.crashed_at = Some(Time(at(crash + error)));
                times.replace("h1", Some(&mut status), Some(at(report)), at(now));
                (status.reported_at.0, status.crashed_at.unwrap().0)
            };

            assert_eq!(replace(-30, -40, 0), (at(-30), at(-40)));
            assert_eq!(replace(-30, -40, 5), (at(-30), at(-40)));
            assert_eq!(replace(-29, -40, 10), (at(10), at(-40)));
            assert_eq!(replace(20, YEAR, 20), (at(20), at(20)));
        }
    }
}
