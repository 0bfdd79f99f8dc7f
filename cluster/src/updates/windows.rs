//! Evaluates and formats the maintenance windows of an `UpdateManager`.

use host::format_table;
use jiff::{Timestamp, Zoned};
use serde::Serialize;
use serde_json::Value;
use updates_api::time_format::{TIME_FORMAT, in_zone};
use updates_api::{
    Blackout, MaintenanceWindow, StoredSpec, WindowGate, describe_blackouts, window_gate,
};

/// A maintenance window in the JSON or YAML output.
#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub enum ListedWindow {
    /// A maintenance window that smartup can parse.
    Valid {
        /// The schedule, duration and time zone of the maintenance window.
        #[serde(flatten)]
        window: Box<MaintenanceWindow>,
        /// The time at which the maintenance window closes, or `None` if the window is not open
        /// now.
        open_until: Option<Timestamp>,
        /// The next three start times of the maintenance window.
        next_openings: Vec<Timestamp>,
    },
    /// An entry in `maintenanceWindows` that smartup cannot parse.
    Invalid {
        /// The invalid maintenance window, as the raw JSON value from the spec.
        invalid: Value,
    },
}

/// Lists the maintenance windows of an `UpdateManager`, with the start times after `now`.
pub fn list_windows(stored: &StoredSpec, now: Timestamp) -> Vec<ListedWindow> {
    let spec = &stored.valid;
    let valid = spec
        .maintenance_windows
        .iter()
        .map(|window| ListedWindow::Valid {
            open_until: open_until(window, &spec.blackouts, now),
            next_openings: next_openings(window, &spec.blackouts, now),
            window: Box::new(window.clone()),
        });
    let invalid = stored.invalid_windows().iter().cloned();
    valid
        .chain(invalid.map(|invalid| ListedWindow::Invalid { invalid }))
        .collect()
}

fn schedule_warning(window: &MaintenanceWindow) -> Option<String> {
    Some(format!("Warning: {}.", window.schedule.warning()?))
}

fn open_until(
    window: &MaintenanceWindow,
    blackouts: &[Blackout],
    now: Timestamp,
) -> Option<Timestamp> {
    match window_gate(std::slice::from_ref(window), blackouts, now) {
        WindowGate::Open(until) => Some(until.min(window.open_at(now)?)),
        WindowGate::Always | WindowGate::Closed(_) => None,
    }
}

fn next_openings(
    window: &MaintenanceWindow,
    blackouts: &[Blackout],
    now: Timestamp,
) -> Vec<Timestamp> {
    window
        .openings_outside(blackouts, now)
        .take(3)
        .map(|opening| opening.from)
        .collect()
}

/// Formats a table of the maintenance windows, with the next three start times after `now` in the
/// time zones of the window and of `now`.
pub fn format_windows(stored: &StoredSpec, now: &Zoned) -> String {
    let spec = &stored.valid;
    let (windows, invalid) = (&spec.maintenance_windows, stored.invalid_windows());
    let rows: Vec<_> = windows
        .iter()
        .flat_map(|w| window_rows(w, &spec.blackouts, now))
        .collect();

    let mut text = Vec::new();
    if !rows.is_empty() {
        text.push(format_table(
            &[
                "schedule",
                "duration",
                "time zone",
                "opens",
                "opens (local time)",
            ],
            rows,
        ));
    } else if invalid.is_empty() {
        text.push("No maintenance windows are configured. Updates can start at any time.".into());
    }

    text.extend(
        invalid
            .iter()
            .map(|entry| format!("Invalid maintenance window: {entry}")),
    );
    text.extend(describe_blackouts(&spec.blackouts, now.timestamp()));
    text.extend(windows.iter().filter_map(schedule_warning));
    text.join("\n")
}

fn window_rows(
    window: &MaintenanceWindow,
    blackouts: &[Blackout],
    now: &Zoned,
) -> Vec<Vec<String>> {
    let zone = window.time_zone.clone().unwrap_or_default();
    let name = [
        format!("'{}'", window.schedule),
        window.duration.to_string(),
        zone.to_string(),
    ];

    let cells = |prefix: &str, at: Timestamp| {
        [zone.get(), now.time_zone()].map(|zone| format!("{prefix}{}", in_zone(at, zone)))
    };

    let open = open_until(window, blackouts, now.timestamp()).map(|at| cells("open until ", at));
    let openings = next_openings(window, blackouts, now.timestamp());
    let openings = openings.into_iter().map(|at| cells("", at));
    let mut times: Vec<_> = open.into_iter().chain(openings).collect();
    if times.is_empty() {
        times.push(["never".into(), "never".into()]);
    }

    let first = |row: usize| {
        if row == 0 {
            name.clone()
        } else {
            Default::default()
        }
    };
    times
        .into_iter()
        .enumerate()
        .map(|(row, times)| first(row).into_iter().chain(times).collect())
        .collect()
}

/// States when the cluster's windows open or close. Returns `None` if all windows are invalid.
pub(super) fn describe_window_state(stored: &StoredSpec, now: Timestamp) -> Option<String> {
    let (spec, invalid) = (&stored.valid, stored.invalid_windows());
    let time = |at| spec.format_time(at, TIME_FORMAT);
    let state = match window_gate(&spec.maintenance_windows, &spec.blackouts, now) {
        WindowGate::Always => {
            "No maintenance windows are configured. Updates can start at any time.".into()
        }
        WindowGate::Open(until) => format!("A maintenance window is open until {}.", time(until)),
        WindowGate::Closed(Some(at)) => {
            format!("The next maintenance window opens on {}.", time(at))
        }
        WindowGate::Closed(None) => "No maintenance window opens again.".into(),
    };

    // A spec with only invalid windows must not be shown as allowing updates at any time.
    let is_known = invalid.is_empty() || !spec.maintenance_windows.is_empty();
    is_known.then_some(state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn serializes_valid_and_invalid_windows() {
        let spec = StoredSpec::parse(&json!({ "maintenanceWindows": [
            { "schedule": "0 1 * * *", "duration": "1h30m" },
            { "schedule": "never" },
        ] }));
        let now = "2026-03-27T02:00:00Z".parse().unwrap();
        let windows = json!(list_windows(&spec, now));
        assert_eq!(windows[0]["schedule"], "0 1 * * *");
        assert_eq!(windows[0]["openUntil"], "2026-03-27T02:30:00Z");
        assert_eq!(windows[0]["nextOpenings"][0], "2026-03-28T01:00:00Z");
        assert_eq!(windows[1]["invalid"]["schedule"], "never");
    }

    #[test]
    fn lists_windows_with_their_start_times() {
        let now: Zoned = "2026-03-27T03:00:00+01:00[Europe/Berlin]".parse().unwrap();
        insta::assert_snapshot!(format_windows(&StoredSpec::default(), &now), @"No maintenance windows are configured. Updates can start at any time.");
        let spec = StoredSpec::parse(&json!({ "maintenanceWindows": [
            { "schedule": "0 1 * * 1-5", "duration": "1h30m" },
            { "schedule": "30 2 * * *", "duration": "8h", "timeZone": "Europe/Berlin" },
            { "schedule": "@daily", "duration": "1h" },
        ] }));
        insta::assert_snapshot!(format_windows(&spec, &now), @r#"
        SCHEDULE        DURATION   TIME ZONE       OPENS                                 OPENS (LOCAL TIME)
        '0 1 * * 1-5'   1h30m      UTC             open until Fri 2026-03-27 02:30 UTC   open until Fri 2026-03-27 03:30 CET
                                                   Mon 2026-03-30 01:00 UTC              Mon 2026-03-30 03:00 CEST
                                                   Tue 2026-03-31 01:00 UTC              Tue 2026-03-31 03:00 CEST
                                                   Wed 2026-04-01 01:00 UTC              Wed 2026-04-01 03:00 CEST
        '30 2 * * *'    8h00m      Europe/Berlin   open until Fri 2026-03-27 10:30 CET   open until Fri 2026-03-27 10:30 CET
                                                   Sat 2026-03-28 02:30 CET              Sat 2026-03-28 02:30 CET
                                                   Sun 2026-03-29 03:00 CEST             Sun 2026-03-29 03:00 CEST
                                                   Mon 2026-03-30 02:30 CEST             Mon 2026-03-30 02:30 CEST
        Invalid maintenance window: {"duration":"1h","schedule":"@daily"}
        "#);
    }

    #[test]
    fn shows_the_next_window_after_a_blackout_in_its_own_time_zone() {
        let spec = StoredSpec::parse(&json!({
            "maintenanceWindows": [
                { "schedule": "0 1 * * 0#2", "duration": "1h", "timeZone": "Europe/Berlin" },
            ],
            "blackouts": [
                { "from": "2025-12-20", "to": "2026-01-15" },
                { "from": "2026-12-20", "to": "2027-01-15" },
            ],
        }));
        let now: Timestamp = "2026-12-28T12:00:00Z".parse().unwrap();
        insta::assert_snapshot!(describe_window_state(&spec, now).unwrap(), @"The next maintenance window opens on Sun 2027-02-14 01:00 CET.");

        let listed = format_windows(&spec, &now.to_zoned(jiff::tz::TimeZone::UTC));
        let blackouts: Vec<_> = listed
            .lines()
            .filter(|l| l.starts_with("Blackout"))
            .collect();
        assert_eq!(
            blackouts,
            ["Blackout: no update starts from 2026-12-20 through 2027-01-15 (UTC)."]
        );
    }
}
