//! Parses, evaluates and formats the maintenance windows of an `UpdateManager`.

use cluster::json::spec_of;
use jiff::{Timestamp, Zoned};
use lifecycle::format_table;
use serde::Serialize;
use serde_json::Value;
use updates::{MaintenanceWindow, WindowGate, time_format, window_gate};

use super::spec_fields::SpecFields;

/// Parses the maintenance windows of an `UpdateManager` spec or of a node group. Returns the valid
/// windows and the invalid entries.
fn read_windows(entries: &[Value]) -> (Vec<MaintenanceWindow>, Vec<&Value>) {
    (
        entries.iter().filter_map(parse_window).collect(),
        entries
            .iter()
            .filter(|e| parse_window(e).is_none())
            .collect(),
    )
}

/// Parses a maintenance window from the spec. Returns `None` if the entry is invalid.
fn parse_window(entry: &Value) -> Option<MaintenanceWindow> {
    serde_json::from_value(entry.clone()).ok()
}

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
pub fn list_windows(manager: &Value, now: Timestamp) -> Vec<ListedWindow> {
    let spec: SpecFields = spec_of(manager);
    let (valid, invalid) = read_windows(&spec.maintenance_windows);
    let valid = valid.into_iter().map(|window| ListedWindow::Valid {
        open_until: window.open_at(now),
        next_openings: window.openings(now, 3).iter().map(|o| o.from).collect(),
        window: Box::new(window),
    });
    let invalid = invalid.into_iter().cloned();
    valid
        .chain(invalid.map(|invalid| ListedWindow::Invalid { invalid }))
        .collect()
}

/// Formats a table of the maintenance windows, with the next three start times after `now` in the
/// time zone of `now` and in UTC.
pub fn format_windows(manager: &Value, now: &Zoned) -> String {
    let spec: SpecFields = spec_of(manager);
    let (windows, invalid) = read_windows(&spec.maintenance_windows);
    let rows: Vec<_> = windows.iter().flat_map(|w| window_rows(w, now)).collect();
    let mut text = Vec::new();
    if !rows.is_empty() {
        text.push(format_table(
            &[
                "schedule",
                "duration",
                "time zone",
                "opens (local time)",
                "opens (UTC)",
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
    text.join("\n")
}

fn window_rows(window: &MaintenanceWindow, now: &Zoned) -> Vec<Vec<String>> {
    let zone = window.time_zone.clone().unwrap_or_default();
    let name = [
        format!("'{}'", window.schedule),
        window.duration.to_string(),
        zone.to_string(),
    ];
    let open = window.open_at(now.timestamp()).map(|until| {
        let local = until.to_zoned(now.time_zone().clone());
        [
            format!("open until {}", local.strftime("%a %Y-%m-%d %H:%M %Z")),
            format!("open until {}", time_format::in_utc(until)),
        ]
    });
    let openings = window
        .openings(now.timestamp(), 3)
        .into_iter()
        .map(|opening| {
            let local = opening.from.to_zoned(now.time_zone().clone());
            [
                local.strftime("%a %Y-%m-%d %H:%M %Z").to_string(),
                time_format::in_utc(opening.from),
            ]
        });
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

/// The state of a set of maintenance windows at a given time.
pub(super) struct WindowTimes<'a> {
    gate: WindowGate,
    next: Option<Timestamp>,
    invalid: Vec<&'a Value>,
    /// The time at which the maintenance windows were evaluated.
    pub(super) now: &'a Zoned,
}

impl<'a> WindowTimes<'a> {
    /// Evaluates the maintenance windows of an `UpdateManager` spec or of a node group at `now`.
    pub(super) fn of(entries: &'a [Value], now: &'a Zoned) -> Self {
        let (windows, invalid) = read_windows(entries);
        let at = now.timestamp();
        let next = windows
            .iter()
            .flat_map(|w| w.openings(at, 1))
            .map(|o| o.from)
            .min();
        // A spec with only invalid windows must not be shown as allowing updates at any time.
        let gate = if windows.is_empty() && !invalid.is_empty() {
            WindowGate::Closed(None)
        } else {
            window_gate(&windows, at)
        };
        Self {
            gate,
            next,
            invalid,
            now,
        }
    }

    /// Returns the table cell that shows when the next update of a node can start.
    pub(super) fn next_window(&self) -> String {
        match (self.gate, self.next) {
            (WindowGate::Always, _) => "any time".into(),
            (WindowGate::Open(_), _) => "open now".into(),
            (WindowGate::Closed(_), Some(next)) => {
                time_format::local_and_utc_short(next, self.now.time_zone())
            }
            (WindowGate::Closed(_), None) => "unknown".into(),
        }
    }

    /// Describes the open window, the next window and the invalid windows, with one line each.
    pub(super) fn describe_windows(&self) -> Vec<String> {
        let shown = |at| time_format::local_and_utc(at, self.now.time_zone());
        let mut lines = Vec::new();
        match self.gate {
            WindowGate::Always => {
                lines.push(
                    "No maintenance windows are configured. Updates can start at any time.".into(),
                );
            }
            WindowGate::Open(until) => {
                lines.push(format!(
                    "A maintenance window is open until {}.",
                    shown(until)
                ));
            }
            WindowGate::Closed(_) => lines.push("No maintenance window is open.".into()),
        }
        match self.next {
            Some(next) => lines.push(format!(
                "The next maintenance window opens on {}.",
                shown(next)
            )),
            None if self.gate == WindowGate::Always => {}
            None => lines.push("The start of the next maintenance window is unknown.".into()),
        }
        lines.extend(
            self.invalid
                .iter()
                .map(|w| format!("Invalid maintenance window: {w}")),
        );
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn serializes_valid_and_invalid_windows() {
        let manager = json!({ "spec": { "maintenanceWindows": [
            { "schedule": "0 1 * * *", "duration": "1h30m" },
            { "schedule": "never" },
        ] } });
        let now = "2026-03-27T02:00:00Z".parse().unwrap();
        let windows = json!(list_windows(&manager, now));
        assert_eq!(windows[0]["schedule"], "0 1 * * *");
        assert_eq!(windows[0]["openUntil"], "2026-03-27T02:30:00Z");
        assert_eq!(windows[0]["nextOpenings"][0], "2026-03-28T01:00:00Z");
        assert_eq!(windows[1]["invalid"]["schedule"], "never");
    }

    #[test]
    fn lists_windows_with_their_start_times() {
        let now: Zoned = "2026-03-27T03:00:00+01:00[Europe/Berlin]".parse().unwrap();
        insta::assert_snapshot!(format_windows(&json!({ "spec": {} }), &now), @"No maintenance windows are configured. Updates can start at any time.");
        let manager = json!({ "spec": { "maintenanceWindows": [
            { "schedule": "0 1 * * 1-5", "duration": "1h30m" },
            { "schedule": "30 2 * * *", "duration": "8h", "timeZone": "Europe/Berlin" },
            { "schedule": "@daily", "duration": "1h" },
        ] } });
        insta::assert_snapshot!(format_windows(&manager, &now), @r#"
        SCHEDULE        DURATION   TIME ZONE       OPENS (LOCAL TIME)                    OPENS (UTC)
        '0 1 * * 1-5'   1h30m      UTC             open until Fri 2026-03-27 03:30 CET   open until Fri 2026-03-27 02:30 UTC
                                                   Mon 2026-03-30 03:00 CEST             Mon 2026-03-30 01:00 UTC
                                                   Tue 2026-03-31 03:00 CEST             Tue 2026-03-31 01:00 UTC
                                                   Wed 2026-04-01 03:00 CEST             Wed 2026-04-01 01:00 UTC
        '30 2 * * *'    8h00m      Europe/Berlin   open until Fri 2026-03-27 10:30 CET   open until Fri 2026-03-27 09:30 UTC
                                                   Sat 2026-03-28 02:30 CET              Sat 2026-03-28 01:30 UTC
                                                   Sun 2026-03-29 03:00 CEST             Sun 2026-03-29 01:00 UTC
                                                   Mon 2026-03-30 02:30 CEST             Mon 2026-03-30 00:30 UTC
        Invalid maintenance window: {"duration":"1h","schedule":"@daily"}
        "#);
    }
}
