//! The start of every run, and the weekly maintenance window. All times are in UTC.

use std::time::Duration;

use jiff::Timestamp;

pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
pub(super) const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

/// Thursday, 7 January 2027, at 12:00.
pub(super) const START: Timestamp = Timestamp::constant(1_799_323_200, 0);
/// Sunday, 10 January 2027, at 01:00.
pub(super) const FIRST_WINDOW: Timestamp = Timestamp::constant(1_799_542_800, 0);
pub(super) const WINDOW_SCHEDULE: &str = "0 1 * * 0";
pub(super) const WINDOW_DURATION: Duration = Duration::from_secs(4 * 3600);

/// The time from a host's check for updates until the wall clock stops for the next check. The check
/// is due after 24 hours, and counts as outdated after 25 hours. Hosts whose checks are less than 45
/// minutes apart share a stop.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600 + 45 * 60);

/// Returns the first time after `now` that is a multiple of `period` away from a window's opening.
pub(super) fn next_multiple(now: Timestamp, period: Duration) -> Timestamp {
    let period = i64::try_from(period.as_secs()).unwrap();
    let periods = (now.as_second() - FIRST_WINDOW.as_second()).div_euclid(period) + 1;
    Timestamp::from_second(FIRST_WINDOW.as_second() + periods * period).unwrap()
}

/// Returns the opening of the window that is open at `now`.
pub(super) fn open_window(now: Timestamp) -> Option<Timestamp> {
    let opening = next_multiple(now, WEEK) - WEEK;
    (now < opening + WINDOW_DURATION).then_some(opening)
}
