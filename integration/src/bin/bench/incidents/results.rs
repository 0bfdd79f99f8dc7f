//! Evaluates and formats the measurements.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use integration::report::{Table, row};
use integration::requests::PodRequest;

use super::hosts::HostState;
use super::incident::Incident;
use super::updater::{Side, Status};

/// An outage continues if requests failed in most of this many seconds before the end.
const FINAL_SECONDS: u64 = 10;

/// The reason why the measurement of a rollout ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The update is in effect on all nodes.
    Installed,
    /// The tool has banned the update.
    Banned,
    /// The tool waits for a person.
    Stopped,
    /// The benchmark ended the rollout.
    TimeLimit,
}

impl Outcome {
    /// Returns `None` while the tool can still change the result.
    pub fn of(incident: Incident, status: &Status, hosts: &[HostState]) -> Option<Self> {
        let can_detect_fault = incident.has_fault() && !status.watched.is_empty();
        if !status.operations.is_empty() {
            None
        } else if !status.bans.is_empty() {
            Some(Self::Banned)
        } else if !status.requests.is_empty() {
            Some(Self::Stopped)
        } else if !status.suspects.is_empty() || can_detect_fault {
            None
        } else {
            hosts
                .iter()
                .all(|host| host.is_active)
                .then_some(Self::Installed)
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Installed => "installed",
            Self::Banned => "banned",
            Self::Stopped => "stopped",
            Self::TimeLimit => "time limit",
        }
    }
}

/// The failed requests of all clients to all destinations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Failures {
    /// The number of seconds in which at least one request failed.
    pub seconds: usize,
    /// Whether requests still failed at the end, so that `seconds` is a lower bound.
    is_ongoing: bool,
}

impl Failures {
    /// Evaluates the requests that were sent within `period`.
    pub fn count(requests: &[PodRequest], period: &Range<Duration>) -> Self {
        let seconds_before_end: BTreeSet<u64> = requests
            .iter()
            .filter(|request| request.error.is_some() && period.contains(&request.sent_at))
            .map(|request| period.end.saturating_sub(request.sent_at).as_secs())
            .collect();
        let final_failures = seconds_before_end.range(..FINAL_SECONDS).count() as u64;
        Self {
            seconds: seconds_before_end.len(),
            is_ongoing: final_failures > FINAL_SECONDS / 2,
        }
    }
}

/// The result of one incident with one tool.
#[derive(Debug)]
pub struct Measurement {
    pub incident: Incident,
    pub side: Side,
    pub outcome: Outcome,
    /// Whether the tool requested action by a person at any time.
    pub requested_action: bool,
    pub hosts: Vec<HostState>,
    pub failures: Failures,
    /// The time from the start of the rollout until the outcome.
    pub duration: Duration,
    /// The number of application pods that were evicted.
    pub evictions: usize,
}

impl Measurement {
    /// The hosts and the clients take precedence, because a tool cannot report a missed fault.
    fn person_needed(&self) -> &'static str {
        let has_version = self
            .hosts
            .iter()
            .any(|host| host.is_installed || host.is_active);
        if self.incident.has_fault() && has_version {
            "yes: the fault remains"
        } else if self.failures.is_ongoing {
            "yes: requests still fail"
        } else if self.requested_action {
            "yes: action was requested"
        } else if self.outcome == Outcome::TimeLimit {
            "unknown"
        } else if !self.incident.has_fault() && self.outcome == Outcome::Banned {
            "yes: the ban is wrong"
        } else {
            "no"
        }
    }

    fn cells(&self) -> Vec<String> {
        let nodes = if self.incident.has_fault() {
            let affected = self.hosts.iter().filter(|host| host.was_active).count();
            format!("{affected} of {}", self.hosts.len())
        } else {
            "-".to_owned()
        };
        let suffix = if self.failures.is_ongoing {
            ", ongoing"
        } else {
            ""
        };

        row([
            self.incident.title(),
            self.side.title(),
            &nodes,
            &format!("{} s{suffix}", self.failures.seconds),
            self.person_needed(),
            self.outcome.title(),
            &format!("{} s", self.duration.as_secs()),
            &self.evictions.to_string(),
        ])
    }
}

/// Returns a table in which the measurements of each incident are adjacent.
pub fn table(results: &[Measurement]) -> Table {
    let mut sorted: Vec<&Measurement> = results.iter().collect();
    sorted.sort_by_key(|result| (result.incident, result.side));
    Table {
        title: "Bad updates",
        head: row([
            "Update",
            "Tool",
            "Nodes that got the fault",
            "Failed requests",
            "Person needed",
            "Outcome",
            "Duration",
            "Evictions",
        ]),
        rows: sorted.into_iter().map(Measurement::cells).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPDATED: HostState = HostState {
        is_installed: true,
        is_active: true,
        was_active: true,
    };
    const ROLLED_BACK: HostState = HostState {
        is_installed: false,
        is_active: false,
        was_active: true,
    };

    /// Evaluates one minute, with one failed request in each of `seconds`.
    fn failures(seconds: impl IntoIterator<Item = u64>) -> (usize, bool) {
        let request = |second: u64| PodRequest {
            node: "h1".to_owned(),
            check: "web".to_owned(),
            sent_at: Duration::from_millis(second * 1000 + 500),
            error: Some("timeout".to_owned()),
        };
        let requests: Vec<_> = seconds.into_iter().map(request).collect();
        let found = Failures::count(&requests, &(Duration::ZERO..Duration::from_secs(60)));
        (found.seconds, found.is_ongoing)
    }

    fn measurement(incident: Incident, outcome: Outcome, hosts: &[HostState]) -> Measurement {
        Measurement {
            incident,
            side: Side::Smartup,
            outcome,
            requested_action: false,
            hosts: hosts.to_vec(),
            failures: Failures::default(),
            duration: Duration::ZERO,
            evictions: 0,
        }
    }

    #[test]
    fn each_second_of_the_period_counts_once() {
        assert_eq!(failures([3, 3, 20, 70]), (2, false));
    }

    #[test]
    fn a_single_failure_at_the_end_is_no_ongoing_outage() {
        assert_eq!(failures([59]), (1, false));
        assert_eq!(failures(40..60), (20, true));
    }

    #[test]
    fn a_fault_is_missed_only_after_the_watch() {
        let watching = Status {
            watched: vec!["h1".to_owned()],
            ..Status::default()
        };
        let outcome = |incident, status: &Status| Outcome::of(incident, status, &[UPDATED]);
        assert_eq!(outcome(Incident::Late, &watching), None);
        assert_eq!(outcome(Incident::Good, &watching), Some(Outcome::Installed));
        assert_eq!(
            outcome(Incident::Late, &Status::default()),
            Some(Outcome::Installed)
        );
    }

    #[test]
    fn a_missed_fault_needs_a_person_without_a_request_for_action() {
        let person =
            |incident| measurement(incident, Outcome::Installed, &[UPDATED]).person_needed();
        assert_eq!(person(Incident::WrongResults), "yes: the fault remains");
        assert_eq!(person(Incident::Good), "no");
    }

    #[test]
    fn a_node_that_rolled_back_still_got_the_fault() {
        let hosts = [ROLLED_BACK, HostState::default()];
        let mut result = measurement(Incident::Volumes, Outcome::Banned, &hosts);
        assert_eq!(result.cells()[2..5], ["1 of 2", "0 s", "no"]);

        result.requested_action = true;
        assert_eq!(result.person_needed(), "yes: action was requested");
    }
}
