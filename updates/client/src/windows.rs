//! Describes the state of the maintenance windows of an `UpdateManager`.

use jiff::Timestamp;
use updates_api::time_format::TIME_FORMAT;
use updates_api::{StoredSpec, WindowGate, window_gate};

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
    fn only_a_spec_without_windows_allows_updates_at_any_time() {
        let now: Timestamp = "2026-03-27T02:00:00Z".parse().unwrap();
        let state = |windows| {
            let spec = StoredSpec::parse(&json!({ "maintenanceWindows": windows }));
            describe_window_state(&spec, now)
        };
        let nightly = json!({ "schedule": "0 1 * * *", "duration": "1h30m" });
        let invalid = json!({ "schedule": "never" });

        assert_eq!(
            state(json!([])).unwrap(),
            "No maintenance windows are configured. Updates can start at any time."
        );
        assert_eq!(
            state(json!([nightly, invalid])).unwrap(),
            "A maintenance window is open until Fri 2026-03-27 02:30 UTC."
        );
        assert_eq!(state(json!([invalid])), None);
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
    }
}
