//! Lays out the maintenance windows of one week on a timeline. This module does no I/O.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan as _};
use templates::status_page::{WindowBar, WindowLane, WindowTimeline};
use updates_api::api::UpdateManagerSpec;
use updates_api::{
    Blackout, MaintenanceWindow, WindowGate, WindowOpening, describe_blackouts, window_at,
    window_gate,
};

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

    /// Formats `at` in the time zone of `window`. Names the zone if the axis uses another zone.
    fn label(&self, at: Timestamp, window: Option<&MaintenanceWindow>) -> String {
        let zone = window.map_or_default(MaintenanceWindow::zone);
        let format = if *zone.get() == self.zone {
            "%a %-d %b %H:%M"
        } else {
            "%a %-d %b %H:%M %Z"
        };
        at.to_zoned(zone.get().clone()).strftime(format).to_string()
    }
}

/// Builds the timeline, with one lane per group that defines maintenance windows and one lane for
/// all other nodes. The timeline uses the time zone of the first window.
pub(super) fn window_timeline(spec: Option<&UpdateManagerSpec>, now: Timestamp) -> WindowTimeline {
    let sets = spec.map_or_default(window_sets);
    let first = sets.iter().find_map(|(_, windows)| windows.first());
    let zone = first.map_or(TimeZone::UTC, |window| window.zone().get().clone());

    let axis = WeekAxis {
        start: zone.to_datetime(now).start_of_day(),
        zone,
    };
    let days = axis.start.series(1.day()).take(DAYS.into());

    let blackouts = spec.map_or(&[][..], |spec| &spec.blackouts);
    let lanes = sets
        .into_iter()
        .map(|(name, windows)| window_lane(name, windows, blackouts, &axis, now));
    WindowTimeline {
        zone: axis.zone.iana_name().unwrap_or("UTC").into(),
        days: days.map(|day| day.strftime("%a %-d").to_string()).collect(),
        now: axis.percent(now),
        lanes: lanes.collect(),
    }
}

fn window_sets(spec: &UpdateManagerSpec) -> Vec<(String, &[MaintenanceWindow])> {
    let mut sets: Vec<_> = spec
        .groups
        .iter()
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
    blackouts: &[Blackout],
    axis: &WeekAxis,
    now: Timestamp,
) -> WindowLane {
    let gate = window_gate(windows, blackouts, now);
    let mut summary = vec![match gate {
        WindowGate::Always => {
            "No maintenance windows are configured. Updates can start at any time.".into()
        }
        WindowGate::Open(until) => {
            format!("Open until {}.", axis.label(until, window_at(windows, now)))
        }
        WindowGate::Closed(_) => "Closed.".into(),
    }];

    let mut openings: Vec<_> = windows
        .iter()
        .flat_map(|w| upcoming_openings(w, blackouts, axis, now))
        .collect();
    openings.sort_by_key(|opening| opening.from);
    let listed = openings.iter().take(MAX_LISTED).map(|opening| {
        let label = |at| axis.label(at, window_at(windows, opening.from));
        format!("{} to {}", label(opening.from), label(opening.until))
    });
    if !openings.is_empty() {
        summary.push(format!("Next: {}.", listed.collect::<Vec<_>>().join("; ")));
    }
    summary.extend(describe_blackouts(blackouts, now));

    if let WindowGate::Open(until) = gate {
        openings.insert(0, WindowOpening { from: now, until });
    } else if windows.is_empty() {
        openings = between_blackouts(blackouts, now);
    }
    let bars = openings.iter().map(|opening| WindowBar {
        start: axis.percent(opening.from),
        width: axis.percent(opening.until) - axis.percent(opening.from),
    });
    WindowLane {
        name,
        summary: summary.join(" "),
        bars: bars.filter(|bar| bar.width > 0.0).collect(),
    }
}

/// Returns the periods after `now` that are outside all blackouts.
fn between_blackouts(blackouts: &[Blackout], now: Timestamp) -> Vec<WindowOpening> {
    let starts = std::iter::once(now).chain(blackouts.iter().map(|b| b.end));
    starts
        .filter(|from| *from >= now && !blackouts.iter().any(|b| b.contains(*from)))
        .map(|from| {
            let later = blackouts.iter().map(|b| b.start).filter(|at| *at > from);
            let until = later.min().unwrap_or(Timestamp::MAX);
            WindowOpening { from, until }
        })
        .collect()
}

/// Returns the upcoming openings of a maintenance window in this week. Later openings are added if
/// the summary text needs more entries.
fn upcoming_openings(
    window: &MaintenanceWindow,
    blackouts: &[Blackout],
    axis: &WeekAxis,
    now: Timestamp,
) -> Vec<WindowOpening> {
    window
        .openings_outside(blackouts, now)
        .take(MAX_DRAWN)
        .enumerate()
        .take_while(|(index, opening)| *index < MAX_LISTED || axis.percent(opening.from) < 100.0)
        .map(|(_, opening)| opening)
        .collect()
}
