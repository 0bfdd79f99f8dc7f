//! Decides when to announce that patching has stopped, or that a security fix is overdue. This
//! module does no I/O. The state is not stored, so a new leader repeats the current alarms.

use std::collections::{BTreeMap, BTreeSet};

use config::shorten_list;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Notice, NotifySettings, Reason};
use updates_api::{FIX_OVERDUE_AGE, PatchStatus};
use updates_planner::node_status::NodeAssessment;

use super::executor::UpdateEvent;

/// The interval at which an alarm is repeated, which equals the interval of the update checks.
const REMINDER_INTERVAL: SignedDuration = SignedDuration::from_hours(24);
/// The time for which a cause that often ends by itself must last. A reboot may take 20 minutes.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(30);
/// The maximum number of nodes, and of causes, that an alarm names.
const MAX_NAMES: usize = 5;

/// The alarms that the leader has announced.
#[derive(Default)]
pub(super) struct PatchAlarms {
    /// The settings under which the alarms were announced. New settings repeat the alarms.
    settings: Option<NotifySettings>,
    stopped_since: BTreeMap<String, Timestamp>,
    stopped: Announcements,
    overdue: Announcements,
}

/// The announcements of one kind of alarm within the current [`REMINDER_INTERVAL`].
#[derive(Default)]
struct Announcements {
    first_at: Timestamp,
    count: u32,
    nodes: BTreeSet<String>,
}

impl Announcements {
    /// Returns true, and records an announcement, if a node is newly affected. The announcements of
    /// a day start after at least 0, 1, 3, 7, … minutes, so a whole fleet causes at most 11.
    fn admit(&mut self, affected: &BTreeMap<&str, &Reason>, now: Timestamp) -> bool {
        if self.count == 0 || now.duration_since(self.first_at) >= REMINDER_INTERVAL {
            *self = Self {
                first_at: now,
                ..Self::default()
            };
        }
        self.nodes
            .retain(|node| affected.contains_key(node.as_str()));

        let is_allowed = now.duration_since(self.first_at).as_mins() + 1 >= 1 << self.count;
        let is_due = is_allowed && self.nodes.len() < affected.len();
        if is_due {
            self.count += 1;
            self.nodes = affected.keys().map(|node| (*node).to_owned()).collect();
        }
        is_due
    }
}

/// Returns the reason why a node is not patched, and the time after which the reason is announced.
/// Omits the administrator's own decisions, and causes that affect only one package.
fn stop_cause(node: &NodeAssessment) -> Option<(&Reason, SignedDuration)> {
    match (&node.unchecked, node.status()) {
        // A new update agent reports no listing until its first check has finished.
        (Some(reason @ (Reason::NotReported | Reason::CheckFailed)), _) => {
            Some((reason, GRACE_PERIOD))
        }
        (Some(reason), _) => Some((reason, SignedDuration::ZERO)),
        (None, PatchStatus::Blocked(reason)) => {
            let is_expected = matches!(
                reason,
                Reason::ManuallySuspended
                    | Reason::ManuallySuspended
                    | Reason::ManuallySuspended
                    | Reason::NotApproved
            );
            (!is_expected && !reason.blocks_one_package()).then_some((reason, GRACE_PERIOD))
        }
        (None, _) => None,
    }
}

impl PatchAlarms {
    /// Returns the alarms to announce now. The field `node` of an alarm lists the affected nodes.
    pub(super) fn due(
        &mut self,
        nodes: &BTreeMap<String, NodeAssessment>,
        settings: Option<&NotifySettings>,
        now: Timestamp,
    ) -> Vec<UpdateEvent> {
        if self.settings.as_ref() != settings {
            self.settings = settings.cloned();
            (self.stopped, self.overdue) = Default::default();
        }

        let before = std::mem::take(&mut self.stopped_since);
        let mut stopped = BTreeMap::new();
        let mut overdue = BTreeMap::new();

        for (name, node) in nodes {
            if let Some((reason, delay)) = stop_cause(node) {
                let since = before.get(name).copied().unwrap_or(now);
                self.stopped_since.insert(name.clone(), since);
                if now.duration_since(since) >= delay {
                    stopped.insert(name.as_str(), reason);
                }
            }

            if node
                .oldest_missing_fix
                .is_some_and(|since| now.duration_since(since) > FIX_OVERDUE_AGE)
            {
                overdue.extend(node.packages.reason().map(|reason| (name.as_str(), reason)));
            }
        }

        let mut alarms = Vec::new();
        if self.stopped.admit(&stopped, now) {
            let causes: BTreeSet<_> = stopped.values().map(|reason| reason.clause()).collect();
            let note = format!(
                "patching has stopped or is incomplete: {}. Run `smartup updates status` for details",
                shorten_list(&Vec::from_iter(causes), MAX_NAMES, "; ")
            );
            alarms.push(alarm(Notice::Stopped, "PatchingStopped", &stopped, note));
        }

        if self.overdue.admit(&overdue, now) {
            let note = format!(
                "a security fix is overdue: it has been missing for more than {} days. Run `smartup updates report` for the cause",
                FIX_OVERDUE_AGE.as_hours() / 24
            );
            alarms.push(alarm(Notice::Overdue, "SecurityFixOverdue", &overdue, note));
        }

        alarms
    }
}

fn alarm(
    notice: Notice,
    reason: &'static str,
    nodes: &BTreeMap<&str, &Reason>,
    note: String,
) -> UpdateEvent {
    UpdateEvent {
        node: shorten_list(&nodes.keys().collect::<Vec<_>>(), MAX_NAMES, ", "),
        transaction: String::new(),
        reason,
        note,
        notice: Some(notice),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 60;

    fn node(reason: Reason) -> NodeAssessment {
        let packages = PatchStatus::of(reason.clone(), None);
        NodeAssessment {
            unchecked: matches!(packages, PatchStatus::Unknown(_)).then_some(reason),
            packages,
            patches: PatchStatus::UpToDate,
            available: 0,
            oldest_missing_fix: None,
        }
    }

    /// Returns the minute and the kind of each alarm. `count` returns the affected nodes per minute.
    fn announced(node: &NodeAssessment, minutes: i64, count: fn(i64) -> i64) -> Vec<(i64, Notice)> {
        let (mut alarms, mut all) = (PatchAlarms::default(), Vec::new());
        for minute in 0..minutes {
            let nodes = (0..count(minute)).map(|n| (format!("h{n}"), node.clone()));
            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
            let due = alarms.due(&nodes.collect(), None, now);
            all.extend(due.iter().map(|alarm| (minute, alarm.notice.unwrap())));
        }
        all
    }

    #[test]
    fn a_failed_check_is_announced_at_once_for_each_new_node_and_daily() {
        let all = announced(&node(Reason::CheckFailed), 2 * DAY, |minute| {
            1 + i64::from(minute >= 9)
        });
        assert_eq!(all, [0, 9, DAY].map(|minute| (minute, Notice::Stopped)));
    }

    #[test]
    fn a_flapping_node_causes_few_alarms() {
        assert_eq!(
            announced(&node(Reason::CheckFailed), DAY, |minute| minute % 2).len(),
            11
        );
    }

    #[test]
    fn a_cause_that_often_ends_by_itself_has_a_grace_period() {
        for reason in [Reason::NotReported, Reason::ClusterUnhealthy] {
            assert_eq!(
                announced(&node(reason), DAY, |_| 1),
                [(30, Notice::Stopped)]
            );
        }
    }

    #[test]
    fn a_held_fix_is_announced_only_when_it_is_overdue() {
        let held = NodeAssessment {
            oldest_missing_fix: Some(Timestamp::UNIX_EPOCH),
            ..node(Reason::BlockedOnHost)
        };
        assert_eq!(
            announced(&held, 9 * DAY, |_| 1),
            [(8 * DAY + 1, Notice::Overdue)]
        );
    }
}
