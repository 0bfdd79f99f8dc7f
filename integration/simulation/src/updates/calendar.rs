//! The start of every run, and the maintenance windows. All times are in UTC.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = Duration::from_hours(24);
pub(super) const WEEK: Duration = Duration::from_hours(7 * 24);
/// The leader must renew its Lease within 13 seconds.
pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Thursday, 7 January 2027, at 12:00.
pub(super) const START: Timestamp = Timestamp::constant(1_799_323_200, 0);
/// Sunday, 10 January 2027, at 01:00.
const FIRST_WINDOW: Timestamp = Timestamp::constant(1_799_542_800, 0);
const WEEKLY: &str = "0 1 * * 0";
const NIGHTLY: &str = "0 1 * * *";

/// The time from a host's check for updates until the wall clock stops for the next check. The check
/// is due after 24 hours, and counts as outdated after 25 hours. Hosts whose checks are less than 45
/// minutes apart share a stop.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_mins(24 * 60 + 45);

/// Returns the first time after `now` that is a multiple of `period` away from a window's opening.
pub(super) fn next_multiple(now: Timestamp, period: Duration) -> Timestamp {
    let period = i64::try_from(period.as_secs()).unwrap();
    let periods = (now.as_second() - FIRST_WINDOW.as_second()).div_euclid(period) + 1;
    Timestamp::from_second(FIRST_WINDOW.as_second() + periods * period).unwrap()
}

/// Maintenance windows that open at 01:00. Without windows, each whole day counts as a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Windows {
    pub period: Duration,
    pub duration: Duration,
}

impl Default for Windows {
    /// Sundays from 01:00 to 05:00.
    fn default() -> Self {
        Self {
            period: WEEK,
            duration: 4 * HOUR,
        }
    }
}

impl Windows {
    /// Parses the setting `maintenanceWindows`. Fails for a schedule that the judge does not know.
    pub fn of_setting(setting: &Value) -> Result<Self, String> {
        let window = match setting.as_array().map(Vec::as_slice) {
            None | Some([]) => {
                return Ok(Self {
                    period: DAY,
                    duration: DAY,
                });
            }
            Some([window]) => window,
            Some(_) => return Err("expected at most one window".into()),
        };

        let period = match window["schedule"].as_str() {
            Some(WEEKLY) => WEEK,
            Some(NIGHTLY) => DAY,
            _ => return Err(format!("the schedule must be `{WEEKLY}` or `{NIGHTLY}`")),
        };
        let duration = window["duration"]
            .as_str()
            .unwrap_or_default()
            .parse::<SignedDuration>()
            .map_err(|error| error.to_string())?
            .unsigned_abs();
        Ok(Self { period, duration })
    }

    pub fn setting(self) -> Value {
        let schedule = if self.is_weekly() { WEEKLY } else { NIGHTLY };
        json!([{ "schedule": schedule, "duration": format!("{}m", self.duration.as_secs() / 60) }])
    }

    pub fn is_weekly(self) -> bool {
        self.period == WEEK
    }

    /// Returns the end of the last of the next `count` windows that open after `now`.
    pub fn closing_after(self, now: Timestamp, count: u32) -> Timestamp {
        self.last_opening(now) + self.period * count + self.duration
    }

    pub fn next_opening(self, now: Timestamp) -> Timestamp {
        next_multiple(now, self.period)
    }

    /// Returns the opening of the window that is open at `now`, or that was open last.
    pub fn last_opening(self, now: Timestamp) -> Timestamp {
        self.next_opening(now) - self.period
    }

    pub fn is_open(self, now: Timestamp) -> bool {
        now < self.last_opening(now) + self.duration
    }
}
