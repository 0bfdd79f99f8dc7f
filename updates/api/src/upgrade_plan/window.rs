//! Evaluates the time window of an upgrade Plan.

use jiff::Timestamp;
use jiff::civil::{Time, Weekday};

use super::PlanWindow;
use crate::TimeZoneName;

impl PlanWindow {
    /// Returns true if the time window of an upgrade Plan is open at `now`. A window that spans
    /// midnight belongs to the day on which the window opens.
    ///
    /// # Errors
    /// Fails if the time zone, a day or a time of day is invalid.
    pub(super) fn contains(&self, now: Timestamp) -> Result<bool, String> {
        let zone: TimeZoneName = match self.time_zone.as_str() {
            // In Go, `Local` is the time zone of the controller's container, which defaults to UTC.
            "" | "Local" => TimeZoneName::default(),
            name => name
                .parse()
                .map_err(|e: config::InvalidInput| e.to_string())?,
        };
        let days: Vec<Weekday> = self
            .days
            .iter()
            .map(|day| parse_day(day))
            .collect::<Result<_, _>>()?;
        let opens = parse_time(&self.start_time, Time::MIN)?;
        let closes = parse_time(&self.end_time, Time::MAX)?;

        let local = now.to_zoned(zone.get().clone());
        let time = local.time();
        let today = local.weekday();
        Ok(if opens <= closes {
            days.contains(&today) && (opens..=closes).contains(&time)
        } else {
            // system-upgrade-controller splits such a window into two periods of the same day. See
            // integration/findings/kured-night-window-splits.sh.
            days.contains(&today) && time >= opens
                || days.contains(&today.previous()) && time <= closes
        })
    }
}

fn parse_time(text: &str, default: Time) -> Result<Time, String> {
    if text.is_empty() {
        return Ok(default);
    }
    let formats = ["%H:%M", "%H:%M:%S", "%I:%M%p", "%I%p", "%H"];
    formats
        .iter()
        .find_map(|format| Time::strptime(format, text).ok())
        .ok_or_else(|| format!("'{text}' is not a valid time of day (e.g. 22:00)"))
}

fn parse_day(text: &str) -> Result<Weekday, String> {
    const DAYS: [&str; 7] = [
        "sunday",
        "monday",
        "tuesday",
        "wednesday",
        "thursday",
        "friday",
        "saturday",
    ];
    let day = match text.parse::<i8>() {
        Ok(number) => Weekday::from_sunday_zero_offset(number).ok(),
        Err(_) => DAYS
            .iter()
            .position(|day| text.len() >= 2 && day.starts_with(&text.to_lowercase()))
            .and_then(|n| Weekday::from_sunday_zero_offset(i8::try_from(n).ok()?).ok()),
    };
    day.ok_or_else(|| format!("'{text}' is not a valid day of the week (e.g. monday)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overnight_window_belongs_to_its_start_day() {
        let window = |days: &[&str], start: &str, end: &str| PlanWindow {
            days: days.iter().map(|day| (*day).to_owned()).collect(),
            start_time: start.into(),
            end_time: end.into(),
            time_zone: "Europe/Berlin".into(),
        };
        let is_open = |window: &PlanWindow, at: &str| {
            let at: Timestamp = at.parse().unwrap();
            window.contains(at).unwrap()
        };
        // 25 December 2026 is a Friday.
        let night = window(&["fri"], "22:00", "04:00");
        assert!(is_open(&night, "2026-12-25T21:30:00Z"));
        assert!(is_open(&night, "2026-12-26T02:30:00Z"), "Saturday, 3:30");
        assert!(!is_open(&night, "2026-12-25T02:30:00Z"), "Friday, 3:30");
        assert!(!is_open(&night, "2026-12-26T03:30:00Z"));
        let day = window(&["5", "saturday"], "", "");
        assert!(is_open(&day, "2026-12-25T12:00:00Z") && is_open(&day, "2026-12-26T12:00:00Z"));
        assert!(!is_open(&day, "2026-12-27T12:00:00Z"));
        for invalid in [
            window(&["x"], "", ""),
            window(&["8"], "", ""),
            window(&[], "25:00", ""),
        ] {
            assert!(
                invalid.contains(Timestamp::UNIX_EPOCH).is_err(),
                "{invalid:?}"
            );
        }
    }

    #[test]
    fn the_time_zone_local_is_utc() {
        let window = PlanWindow {
            days: vec!["fri".into()],
            start_time: "22:00".into(),
            end_time: "23:00".into(),
            time_zone: "Local".into(),
        };
        let is_open = |at: &str| window.contains(at.parse().unwrap());
        assert_eq!(is_open("2026-12-25T22:30:00Z"), Ok(true));
        assert_eq!(is_open("2026-12-25T21:30:00Z"), Ok(false));
    }

    #[test]
    fn a_window_without_days_never_opens_like_in_system_upgrade_controller() {
        for day in 0..7 {
            let noon = Timestamp::from_second((day * 24 + 12) * 3600).unwrap();
            assert_eq!(PlanWindow::default().contains(noon), Ok(false));
        }
    }
}
