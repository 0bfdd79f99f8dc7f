//! Reads a verdict as its user would. An unknown advice or date fails the test, so that a new wording cannot
//! turn off an invariant.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use updates_api::api::Reason;

use crate::{HostId, NAMES};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Concern {
    Host,
    Workload,
    Version,
    OverdueFix,
    Support,
    Other,
}

/// The last sentence of a verdict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Advice {
    NoAction,
    NoActionYet,
    /// The hosts are those that the sentence names.
    Action(Concern, Vec<HostId>),
}

/// The statement of a verdict about the time of the installations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forecast {
    /// Some node gets a fix in the window at this time.
    Starts(Timestamp),
    /// All nodes have this number of further fixes after the window at this time.
    Completes(Timestamp, usize),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Claim {
    pub has_every_fix: bool,
    pub forecast: Option<Forecast>,
    /// True if the verdict names a time, but warns that the fixes can miss it.
    pub has_doubt: bool,
    pub advice: Advice,
}

impl Claim {
    pub fn parse(verdict: &str, now: Timestamp) -> Self {
        let (fixes, advice) = if let Some((fixes, alarm)) = verdict.split_once(" Action is needed")
        {
            (fixes, parse_alarm(alarm))
        } else if let Some(fixes) = verdict.strip_suffix(" No action is needed yet.") {
            (fixes, Advice::NoActionYet)
        } else if let Some(fixes) = verdict.strip_suffix(" No action is needed.") {
            (fixes, Advice::NoAction)
        } else {
            panic!("unknown advice in the verdict: {verdict}");
        };

        let has_every_fix = fixes.contains(" every security fix");
        assert!(
            has_every_fix || fixes.contains(" missing on ") || fixes.contains(" is unknown"),
            "unknown patch status in the verdict: {verdict}"
        );
        let has_doubt = fixes.contains(" but can be delayed");
        Self {
            has_every_fix,
            has_doubt,
            forecast: if has_doubt {
                None
            } else {
                parse_forecast(fixes, now)
            },
            advice,
        }
    }
}

/// Parses a text such as ` on a1, a2: the node is not ready.`.
fn parse_alarm(text: &str) -> Advice {
    if text.starts_with(". Support for ") {
        return Advice::Action(Concern::Support, Vec::new());
    }

    let concerns = [
        (Reason::NodeNotReady, Concern::Host),
        (Reason::NotReported, Concern::Host),
        (Reason::Broken, Concern::Host),
        (Reason::RebootFailed, Concern::Host),
        (Reason::PodDisruptionBudget, Concern::Workload),
        (Reason::DrainFailed, Concern::Workload),
        (Reason::Degraded, Concern::Workload),
        (Reason::Suspect, Concern::Version),
        (Reason::Banned, Concern::Version),
        (Reason::Overdue, Concern::OverdueFix),
    ];
    let concern = concerns
        .iter()
        .find(|(reason, _)| text.contains(&reason.clause()))
        .map_or(Concern::Other, |(_, concern)| *concern);

    let place = text.split([':', '.']).next().unwrap_or_default();
    let hosts = (0..NAMES.len()).filter(|id| place.contains(NAMES[*id]));
    Advice::Action(concern, hosts.collect())
}

/// Parses a text such as `demo: 3 security fixes are missing on 2 nodes: 2 will be installed on Sunday
/// 2027-01-24 at 01:00 UTC, and 1 is banned.`.
fn parse_forecast(text: &str, now: Timestamp) -> Option<Forecast> {
    let words: Vec<_> = text.split(' ').collect();
    let last_date = words.windows(3).rev().find_map(|words| {
        let time = DateTime::strptime("%Y-%m-%d at %H:%M", words.join(" ")).ok()?;
        Some(TimeZone::UTC.to_timestamp(time).unwrap())
    });

    match last_date {
        Some(date) if text.contains("installed starting on") => Some(Forecast::Starts(date)),
        Some(date) => {
            let sentence = text.split(". ").next().unwrap();
            let (_, clause) = sentence.rsplit_once(": ").unwrap();
            let (count, _) = clause.split_once(' ').unwrap();
            Some(Forecast::Completes(date, count.parse().unwrap()))
        }
        None if text.contains("being installed") => Some(Forecast::Starts(now)),
        None if text.contains("installed after earlier") || !text.contains(" will ") => None,
        None => panic!("unknown date in the verdict: {text}"),
    }
}
