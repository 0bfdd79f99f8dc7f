//! Schedules in cron format.

use std::str::FromStr;

use config::InvalidInput;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use derive_more::Display;
use jiff::{SignedDuration, Timestamp};

use super::cron_spelling;
use crate::TimeZoneName;
use crate::values::string_type::text_type;

/// Schedule in the standard cron format: minute, hour, day of the month, month, day of the week.
///
/// The syntax follows crontab(5): `*`, numbers, ranges, lists, steps, and the names of months and
/// days. Both 0 and 7 mean Sunday. If neither day field is `*`, a match in either field is
/// sufficient. The parser also accepts `@daily`, `Saturday` and `SAT-SUN`, and stores them in that
/// syntax.
///
/// Three extensions describe monthly schedules. `SUN#2` is the second Sunday of the month, and
/// `SUN#L` the last. The day of the month `L` is the last day. A `+` before the day of the week
/// requires a match in both day fields.
///
/// If the hour and minute are single numbers, a time that a clock change skips occurs at the end of
/// the gap, and a repeated time occurs once. With ranges, lists or steps, the schedule follows the
/// wall clock.
///
/// # Examples
/// ```
/// use updates_api::CronSchedule;
///
/// assert!("0 1 * * MON-FRI".parse::<CronSchedule>().is_ok());
///
/// let error = "0 24 * * *".parse::<CronSchedule>().unwrap_err();
/// assert_eq!(error.reason, "hour '24' must be in the range 0 to 23");
/// ```
#[derive(Debug, Clone, Display)]
#[display("{text}")]
pub struct CronSchedule {
    text: String,
    cron: Cron,
}

struct CronField {
    name: &'static str,
    min: u8,
    max: u8,
    words: &'static [&'static str],
}

/// Longest gap that a clock change has ever caused (Samoa, 2011). A search for an occurrence of a
/// cron schedule fails at a gap of more than two hours, and is then retried beyond this duration.
const MAX_CLOCK_GAP_DURATION: SignedDuration = SignedDuration::from_hours(24);

/// Maximum length of a cron schedule in bytes, including whitespace.
const MAX_LENGTH: usize = 128;

const MONTHS: &[&str] = &[
    "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC",
];
const DAYS: &[&str] = &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];

const DAY_OF_MONTH: &str = "day of month";
const DAY_OF_WEEK: &str = "day of week";

const FIELDS: [CronField; 5] = [
    CronField {
        name: "minute",
        min: 0,
        max: 59,
        words: &[],
    },
    CronField {
        name: "hour",
        min: 0,
        max: 23,
        words: &[],
    },
    CronField {
        name: DAY_OF_MONTH,
        min: 1,
        max: 31,
        words: &[],
    },
    CronField {
        name: "month",
        min: 1,
        max: 12,
        words: MONTHS,
    },
    CronField {
        name: DAY_OF_WEEK,
        min: 0,
        max: 7,
        words: DAYS,
    },
];

impl CronField {
    fn check_field(&self, text: &str) -> Result<(), String> {
        let text = match text.strip_prefix('+') {
            Some(days) if self.name == DAY_OF_WEEK => days,
            _ => text,
        };
        if text == "*" {
            Ok(())
        } else {
            text.split(',').try_for_each(|item| self.check_item(item))
        }
    }

    fn check_item(&self, item: &str) -> Result<(), String> {
        if self.name == DAY_OF_MONTH && item == "L" {
            return Ok(());
        }
        if self.name == DAY_OF_WEEK
            && let Some((day, nth)) = item.split_once('#')
        {
            if !matches!(nth, "1" | "2" | "3" | "4" | "5" | "L") {
                return Err(format!(
                    "the occurrence in '{item}' must be 1 to 5, or L for the last, e.g. SUN#2"
                ));
            }
            return self.parse_value(day).map(drop);
        }

        let (range, step) = match item.split_once('/') {
            Some((range, step)) => (range, Some(step)),
            None => (item, None),
        };
        let single = match range.split_once('-') {
            _ if range == "*" && step.is_some() => false,
            Some((from, to)) => {
                if self.parse_value(from)? > self.parse_value(to)? {
                    return Err(format!(
                        "{} range '{range}' must be in ascending order",
                        self.name
                    ));
                }
                false
            }
            None => self.parse_value(range).map(|_| true)?,
        };

        match step {
            Some(_) if single => Err(format!(
                "the step in {} '{item}' requires a range, e.g. */5 or 0-30/5",
                self.name
            )),
            Some(step) if parse_number(step).is_none() || step.starts_with('0') => Err(format!(
                "the step in {} '{item}' must be a number from 1 to 99",
                self.name
            )),
            _ => Ok(()),
        }
    }

    fn parse_value(&self, text: &str) -> Result<u8, String> {
        let found = parse_number(text)
            .filter(|n| (self.min..=self.max).contains(n))
            .or_else(|| self.parse_name(text));
        let words = if let [first, .., last] = self.words {
            format!(" or {first} to {last}")
        } else {
            String::new()
        };
        found.ok_or_else(|| {
            format!(
                "{} '{text}' must be in the range {} to {}{words}",
                self.name, self.min, self.max
            )
        })
    }

    fn parse_name(&self, text: &str) -> Option<u8> {
        let at = self
            .words
            .iter()
            .position(|w| w.eq_ignore_ascii_case(text))?;
        Some(u8::try_from(at).ok()? + self.min)
    }
}

/// Parses a number with one or two digits. No cron field needs more digits.
fn parse_number(text: &str) -> Option<u8> {
    if text.len() > 2 || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

impl CronSchedule {
    /// Returns a warning if a match in either day field is sufficient. Such a schedule is usually a
    /// mistaken attempt to select one weekday of the month.
    pub fn warning(&self) -> Option<String> {
        let mut fields = self.text.split(' ');
        let days = fields.nth(2)?;
        let weekdays = fields.nth(1)?;
        (days != "*" && weekdays != "*" && !weekdays.starts_with('+')).then(|| {
            format!(
                "the schedule '{self}' opens on the days of the month {days}, and also on every \
                 weekday {weekdays}. To require both, write +{weekdays}. For the first Sunday of \
                 the month, use a schedule such as '0 1 * * SUN#1'"
            )
        })
    }

    pub(crate) fn next(&self, after: Timestamp, zone: &TimeZoneName) -> Option<Timestamp> {
        self.search_forward(after, zone, false).or_else(|| {
            self.search_forward(after.checked_add(MAX_CLOCK_GAP_DURATION).ok()?, zone, true)
        })
    }

    /// Returns the latest occurrence of the schedule at or before `at`.
    pub(crate) fn last_before(&self, at: Timestamp, zone: &TimeZoneName) -> Option<Timestamp> {
        self.search_back(at, zone)
            .or_else(|| self.search_back(at.checked_sub(MAX_CLOCK_GAP_DURATION).ok()?, zone))
    }

    /// Searches once for the next occurrence of the schedule after `from`, or also at `from` if
    /// `inclusive` is true. Returns `None` if the search fails, for example at a gap caused by a
    /// clock change.
    fn search_forward(
        &self,
        from: Timestamp,
        zone: &TimeZoneName,
        inclusive: bool,
    ) -> Option<Timestamp> {
        let from = from.to_zoned(zone.get().clone());
        let found = self.cron.find_next_occurrence(&from, inclusive).ok()?;
        Some(found.timestamp())
    }

    /// Searches once for the latest occurrence of the schedule at or before `from`. Returns `None`
    /// if the search fails, for example at a gap caused by a clock change.
    fn search_back(&self, from: Timestamp, zone: &TimeZoneName) -> Option<Timestamp> {
        let from = from.to_zoned(zone.get().clone());
        let found = self.cron.find_previous_occurrence(&from, true).ok()?;
        Some(found.timestamp())
    }
}

impl FromStr for CronSchedule {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: String| InvalidInput::new("schedule", s, reason);
        let text = cron_spelling::normalize(s);
        if s.len().max(text.len()) > MAX_LENGTH {
            return Err(invalid(format!(
                "must have at most {MAX_LENGTH} characters"
            )));
        }

        let fields: Vec<&str> = text.split_ascii_whitespace().collect();
        if fields.len() != FIELDS.len() {
            let count = fields.len();
            return Err(invalid(format!(
                "expected 5 cron fields (minute, hour, day of month, month, day of week) such as \
                 '0 1 * * 1-5', found {count}"
            )));
        }
        FIELDS
            .iter()
            .zip(&fields)
            .try_for_each(|(field, text)| field.check_field(text))
            .map_err(invalid)?;

        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let schedule = Self {
            cron: parser
                .parse(&text)
                .map_err(|e| invalid(format!("cannot parse the cron expression: {e}")))?,
            text,
        };

        // Only a search for an occurrence detects a date that does not exist.
        if schedule
            .next(Timestamp::UNIX_EPOCH, &TimeZoneName::default())
            .is_none()
        {
            return Err(invalid("the specified date does not exist".into()));
        }
        Ok(schedule)
    }
}

/// Compares schedules by meaning instead of by text. For example, `mon-fri` equals `1-5`.
impl PartialEq for CronSchedule {
    fn eq(&self, other: &Self) -> bool {
        self.cron == other.cron
    }
}

impl Eq for CronSchedule {}

const STEP: &str = "/[1-9][0-9]?";

/// Returns a separate regular expression for each cron field, so that a validation error from the
/// API server identifies the invalid field.
pub(super) fn patterns() -> [String; 5] {
    const MONTH: &str = "(0?[1-9]|1[0-2]|(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec))";
    const WEEKDAY: &str = "(0?[0-7]|(?i:sun|mon|tue|wed|thu|fri|sat))";

    let last = field_pattern(4, "dayOfWeek", WEEKDAY, &format!("|{WEEKDAY}#[1-5L]"));
    [
        field_pattern(0, "minute", "[0-5]?[0-9]", ""),
        field_pattern(1, "hour", "([01]?[0-9]|2[0-3])", ""),
        field_pattern(2, "dayOfMonth", "(0?[1-9]|[12][0-9]|3[01])", "|L"),
        field_pattern(3, "month", MONTH, ""),
        last.replace("(?P<", r"\+?(?P<").replace(r"(\s|$)", r"\s*$"),
    ]
}

/// Returns the regular expression for the cron field at the zero-based index `before`. `value` is
/// the regular expression for a single value of the field, and `extensions` adds alternatives for a
/// list item.
fn field_pattern(before: usize, name: &str, value: &str, extensions: &str) -> String {
    let item = format!("({value}(-{value}({STEP})?)?|\\*{STEP}{extensions})");
    let before = if before == 0 {
        String::new()
    } else {
        format!(r"(\S+\s+){{{before}}}")
    };
    format!(r"^\s*{before}(?P<{name}>\*|{item}(,{item})*)(\s|$)")
}

text_type!(
    CronSchedule,
    {
        "type": "string",
        "maxLength": MAX_LENGTH,
        "allOf": patterns().map(|pattern| serde_json::json!({ "pattern": pattern })),
        "description": "Schedule in cron format: minute, hour, day of month, month, day of week. \
            For example, 0 1 * * 1-5 is 01:00 from Monday to Friday.",
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(text: &str) -> String {
        text.parse::<CronSchedule>().unwrap_err().to_string()
    }

    #[test]
    fn accepts_crontab_syntax() {
        for ok in [
            "0 1 * * 1-5",
            "* * * * *",
            "*/15 0-23/2 1,15 JAN-mar,Dec sun,mon-fri",
            "00 01 31 12 7",
            " 0\t1  29 2 * ",
            "59 23 */2 */3 0",
            "0 0 31 2 1",
        ] {
            assert!(ok.parse::<CronSchedule>().is_ok(), "{ok}");
        }
        assert_eq!(
            " 0\t1  29 2 * "
                .parse::<CronSchedule>()
                .unwrap()
                .to_string(),
            "0 1 29 2 *"
        );
    }

    #[test]
    fn equivalent_schedules_are_equal() {
        let schedule = |text: &str| text.parse::<CronSchedule>().unwrap();
        for (a, b) in [
            ("0 1 * * 1-5", "00 01 * * mon-FRI"),
            ("0 1 * * 1-5", "0 1 * * 1,2,3,4,5"),
            ("0 1 * * 0", "0 1 * * 7"),
            ("0 1 1 jan *", "0 1 1 1 *"),
        ] {
            assert_eq!(schedule(a), schedule(b));
        }
        // These schedules mean every day, the 13th or any weekday, and only the 13th.
        let (all, either, one) = (
            schedule("0 1 * * 0-6"),
            schedule("0 1 13 * 0-6"),
            schedule("0 1 13 * *"),
        );
        assert!(
            all != either && either != one && schedule("0 1 * * 1-5") != schedule("0 1 * * 1-6")
        );
    }

    #[test]
    fn parse_errors_name_the_invalid_field() {
        insta::assert_snapshot!(
            [
                "", "0 1 * *", "0 1 * * * *", "@reboot", "60 1 * * *", "0 24 * * *", "0 1 0 * *", "0 1 * 13 *", "0 1 * * 8", "0 1 * * 5-1",
                "0 1 * * mo", "0/5 * * * *", "*/0 * * * *", "*/x * * * *", "*,5 * * * *", "5, * * * *", "0 L * * *", "0 1 * * 5#6", "0 1 31 2 *",
                "0 1 30 2 *", "0 1 31 4,6 *", "-1 1 * * *", "5-10-15 * * * *", "001 1 * * *",
            ]
            .map(parse_error)
            .join("\n"),
            @"
        invalid schedule '': expected 5 cron fields (minute, hour, day of month, month, day of week) such as '0 1 * * 1-5', found 0
        invalid schedule '0 1 * *': expected 5 cron fields (minute, hour, day of month, month, day of week) such as '0 1 * * 1-5', found 4
        invalid schedule '0 1 * * * *': expected 5 cron fields (minute, hour, day of month, month, day of week) such as '0 1 * * 1-5', found 6
        invalid schedule '@reboot': expected 5 cron fields (minute, hour, day of month, month, day of week) such as '0 1 * * 1-5', found 1
        invalid schedule '60 1 * * *': minute '60' must be in the range 0 to 59
        invalid schedule '0 24 * * *': hour '24' must be in the range 0 to 23
        invalid schedule '0 1 0 * *': day of month '0' must be in the range 1 to 31
        invalid schedule '0 1 * 13 *': month '13' must be in the range 1 to 12 or JAN to DEC
        invalid schedule '0 1 * * 8': day of week '8' must be in the range 0 to 7 or SUN to SAT
        invalid schedule '0 1 * * 5-1': day of week range '5-1' must be in ascending order
        invalid schedule '0 1 * * mo': day of week 'mo' must be in the range 0 to 7 or SUN to SAT
        invalid schedule '0/5 * * * *': the step in minute '0/5' requires a range, e.g. */5 or 0-30/5
        invalid schedule '*/0 * * * *': the step in minute '*/0' must be a number from 1 to 99
        invalid schedule '*/x * * * *': the step in minute '*/x' must be a number from 1 to 99
        invalid schedule '*,5 * * * *': minute '*' must be in the range 0 to 59
        invalid schedule '5, * * * *': minute '' must be in the range 0 to 59
        invalid schedule '0 L * * *': hour 'L' must be in the range 0 to 23
        invalid schedule '0 1 * * 5#6': the occurrence in '5#6' must be 1 to 5, or L for the last, e.g. SUN#2
        invalid schedule '0 1 31 2 *': the specified date does not exist
        invalid schedule '0 1 30 2 *': the specified date does not exist
        invalid schedule '0 1 31 4,6 *': the specified date does not exist
        invalid schedule '-1 1 * * *': minute '' must be in the range 0 to 59
        invalid schedule '5-10-15 * * * *': minute '10-15' must be in the range 0 to 59
        invalid schedule '001 1 * * *': minute '001' must be in the range 0 to 59
        "
        );
    }

    #[test]
    fn monthly_schedules_match_one_day_in_both_directions() {
        let at = |day: &str| format!("2027-{day}T01:00:00Z").parse().unwrap();
        for (text, previous, next) in [
            ("0 1 * * 0#2", "02-14", "03-14"),
            ("0 1 * * 7#1", "02-07", "03-07"),
            ("0 1 * * tue#1,tue#3", "02-16", "03-02"),
            ("0 1 * * SAT#5", "01-30", "05-29"),
            ("0 1 * * FRI#L", "02-26", "03-26"),
            ("0 1 * * WED,7#L", "02-28", "03-03"),
            ("0 1 * * SUN#1,SUN#L", "02-28", "03-07"),
            ("0 1 * * +SAT", "02-27", "03-06"),
            ("0 1 15,L * *", "02-28", "03-15"),
            ("0 1 L * *", "02-28", "03-31"),
            ("0 1 12-18 * +SAT", "02-13", "03-13"),
        ] {
            let schedule: CronSchedule = text.parse().unwrap();
            let (now, zone) = (at("03-01"), TimeZoneName::default());
            assert_eq!(
                (schedule.last_before(now, &zone), schedule.next(now, &zone)),
                (Some(at(previous)), Some(at(next))),
                "{text}"
            );
            assert_eq!(schedule.warning(), None);
            for pattern in patterns() {
                assert!(
                    regex::Regex::new(&pattern).unwrap().is_match(text),
                    "{text}"
                );
            }
        }

        let either: CronSchedule = "0 1 1-7 * 0".parse().unwrap();
        assert!(either.warning().unwrap().contains("write +0"));
    }
}
