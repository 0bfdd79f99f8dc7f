//! Formats times and durations for display.

use jiff::{SignedDuration, Timestamp, tz::TimeZone};

/// The `strftime` format of a time in the update status, e.g. `Sun 2027-01-10 01:00 CET`.
pub const TIME_FORMAT: &str = "%a %Y-%m-%d %H:%M %Z";

/// Formats a timestamp in a time zone, e.g. `Mon 2026-11-23 01:30 CET`.
pub fn in_zone(at: Timestamp, zone: &TimeZone) -> String {
    at.to_zoned(zone.clone()).strftime(TIME_FORMAT).to_string()
}

/// Formats a timestamp in UTC, e.g. `Mon 2026-11-23 00:30 UTC`.
pub fn in_utc(at: Timestamp) -> String {
    at.strftime("%a %Y-%m-%d %H:%M UTC").to_string()
}

/// Formats an elapsed time, e.g. `5 min ago`. Uses minutes below one hour, hours below 48 hours,
/// and days otherwise. Returns `now` below one minute.
pub fn time_ago(elapsed: SignedDuration) -> String {
    let minutes = elapsed.as_mins();
    let hours = elapsed.as_hours();
    match (minutes, hours) {
        (..1, _) => "now".into(),
        (_, ..1) => format!("{minutes} min ago"),
        (_, ..48) => format!("{hours} h ago"),
        _ => format!("{} d ago", hours / 24),
    }
}

/// Formats a measured or estimated duration, e.g. `119 s`, `2 min` or `2 h 31 min`.
pub fn duration_text(time: SignedDuration) -> String {
    match (time.as_secs(), time.as_mins()) {
        (..120, _) => format!("{} s", time.as_secs()),
        (_, ..120) => format!("{} min", time.as_mins()),
        (_, minutes) => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times_and_durations() {
        let at: Timestamp = "2026-11-23T00:30:00Z".parse().unwrap();
        let zone = |name| TimeZone::get(name).unwrap();
        assert_eq!(
            in_zone(at, &zone("America/New_York")),
            "Sun 2026-11-22 19:30 EST"
        );
        assert_eq!(
            in_zone(at, &zone("Europe/London")),
            "Mon 2026-11-23 00:30 GMT"
        );
        let ago = |minutes| time_ago(SignedDuration::from_mins(minutes));
        assert_eq!(
            [-5, 0, 1, 59, 60, 47 * 60, 48 * 60].map(ago),
            [
                "now",
                "now",
                "1 min ago",
                "59 min ago",
                "1 h ago",
                "47 h ago",
                "2 d ago"
            ]
        );
        assert_eq!(
            [119, 120, 7199, 7200, 9061].map(|s| duration_text(SignedDuration::from_secs(s))),
            ["119 s", "2 min", "119 min", "2 h 0 min", "2 h 31 min"]
        );
    }
}
