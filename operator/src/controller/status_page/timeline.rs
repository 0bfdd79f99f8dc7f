//! Lays out the maintenance windows of one week on a timeline. This module does no I/O.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use templates::status_page::{WindowBar, WindowLane, WindowTimeline};
use updates::api::UpdateManagerSpec;
use updates::{MaintenanceWindow, WindowGate, WindowOpening, window_gate};

const DAYS: u8 = 7;
/// The maximum number of openings that are drawn per maintenance window. The value covers one
/// opening every 15 minutes for a week.
const MAX_DRAWN: usize = 7 * 24 * 4;
/// The number of upcoming maintenance window openings that the summary of a timeline lane lists.
const MAX_LISTED: usize = 3;

/// The time axis for the week that starts today. The axis uses local time, so a day with a daylight
/// saving time change is as wide as any other day.
struct WeekAxis {
    zone: TimeZone,
    start: DateTime,
}

impl WeekAxis {
    /// Returns the position of a timestamp on the one-week time axis, as a percentage from 0
    /// to 100.
    fn percent(&self, at: Timestamp) -> f64 {
        let week = SignedDuration::from_hours(24 * i64::from(DAYS));
        let elapsed = self.zone.to_datetime(at).duration_since(self.start);
        (100.0 * elapsed.div_duration_f64(week)).clamp(0.0, 100.0)
    }

    fn label(&self, at: Timestamp) -> String {
        self.zone
            .to_datetime(at)
            .strftime("%a %-d %b %H:%M")
            .to_string()
    }
}

/// Builds the timeline, with one lane per group that defines maintenance windows and one lane for
/// all other nodes. The timeline uses the time zone of the first window.
pub(super) fn window_timeline(spec: Option<&UpdateManagerSpec>, now: Timestamp) -> WindowTimeline {
    let sets = spec.map(window_sets).unwrap_or_default();
    let first = sets.iter().find_map(|(_, windows)| windows.first());
    let zone = first.map_or(TimeZone::UTC, |window| window.zone().get().clone());
    let axis = WeekAxis {
        start: zone.to_datetime(now).start_of_day(),
        zone,
    };
    let days = axis.start.series(1.day()).take(DAYS.into());
    let lanes = sets
        .into_iter()
        .map(|(name, windows)| window_lane(name, windows, &axis, now));
    WindowTimeline {
        zone: axis.zone.iana_name().unwrap_or("UTC").into(),
        days: days.map(|day| day.strftime("%a %-d").to_string()).collect(),
        now: axis.percent(now),
        lanes: lanes.collect(),
    }
}

fn window_sets(spec: &UpdateManagerSpec) -> Vec<(String, &[MaintenanceWindow])> {
    let groups = spec.groups.iter();
    let mut sets: Vec<_> = groups
        .map(|(group, _)| {
            (
                format!("Group {}", group.name),
                &group.maintenance_windows[..],
            )
        })
        .filter(|(_, windows)| !windows.is_empty())
        .collect();
    let rest = if sets.is_empty() {
        "All nodes"
    } else {
        "All other nodes"
    };
    sets.push((rest.into(), &spec.maintenance_windows));
    sets
}

fn window_lane(
    name: String,
    windows: &[MaintenanceWindow],
    axis: &WeekAxis,
    now: Timestamp,
) -> WindowLane {
    let (state, open_until) = match window_gate(windows, now) {
        WindowGate::Always => (
            "No maintenance windows are configured. Updates can start at any time.".into(),
            Some(Timestamp::MAX),
        ),
        WindowGate::Open(until) => (format!("Open until {}.", axis.label(until)), Some(until)),
        WindowGate::Closed(_) => ("Closed.".into(), None),
    };
    let mut upcoming: Vec<_> = windows
        .iter()
        .flat_map(|w| upcoming_openings(w, axis, now))
        .collect();
    upcoming.sort_by_key(|opening| opening.from);
    let listed = upcoming.iter().take(MAX_LISTED);
    let listed: Vec<_> = listed
        .map(|o| format!("{} to {}", axis.label(o.from), axis.label(o.until)))
        .collect();
    let current = open_until.map(|until| WindowOpening { from: now, until });
    let bars = current.iter().chain(&upcoming).map(|opening| WindowBar {
        start: axis.percent(opening.from),
        width: axis.percent(opening.until) - axis.percent(opening.from),
    });
    WindowLane {
        name,
        summary: if listed.is_empty() {
            state
        } else {
            format!("{state} Next: {}.", listed.join("; "))
        },
        bars: bars.filter(|bar| bar.width > 0.0).collect(),
    }
}

/// Returns the upcoming openings of a maintenance window in this week. Later openings are added if
/// the summary text needs more entries.
fn upcoming_openings(
    window: &MaintenanceWindow,
    axis: &WeekAxis,
    now: Timestamp,
) -> Vec<WindowOpening> {
    let first = window.openings(now, 1).pop();
    std::iter::successors(first, |last| window.openings(last.from, 1).pop())
        .take(MAX_DRAWN)
        .enumerate()
        .take_while(|(index, opening)| *index < MAX_LISTED || axis.percent(opening.from) < 100.0)
        .map(|(_, opening)| opening)
        .collect()
}
