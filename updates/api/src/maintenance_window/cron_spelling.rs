//! Rewrites the common spellings of a cron schedule to those that the CRD accepts.

const MACROS: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

const MONTHS: [&str; 12] = [
    "JANUARY",
    "FEBRUARY",
    "MARCH",
    "APRIL",
    "MAY",
    "JUNE",
    "JULY",
    "AUGUST",
    "SEPTEMBER",
    "OCTOBER",
    "NOVEMBER",
    "DECEMBER",
];

const DAYS: [&str; 7] = [
    "SUNDAY",
    "MONDAY",
    "TUESDAY",
    "WEDNESDAY",
    "THURSDAY",
    "FRIDAY",
    "SATURDAY",
];

/// The number of letters in the name of a day or a month in crontab(5).
const SHORT: usize = 3;

/// Replaces a macro such as `@daily`, `?` for any day, long names, and ranges of days that reach the
/// next week. Separates the fields with single spaces, and keeps everything else, even if invalid.
pub(super) fn normalize(text: &str) -> String {
    let is_text = |name: &str| name.eq_ignore_ascii_case(text.trim());
    if let Some((_, fields)) = MACROS.iter().find(|(name, _)| is_text(name)) {
        return (*fields).to_owned();
    }

    let fields: Vec<String> = text
        .split_ascii_whitespace()
        .enumerate()
        .map(|(index, field)| match (index, field) {
            (2 | 4, "?") => "*".to_owned(),
            (3, _) => abbreviate(field, &MONTHS),
            (4, _) => normalize_weekdays(field),
            _ => field.to_owned(),
        })
        .collect();
    fields.join(" ")
}

fn abbreviate(field: &str, names: &[&str]) -> String {
    let is_separator = |c: char| !c.is_ascii_alphabetic();
    let shorten = |part: &str| {
        let word = part.trim_end_matches(is_separator).to_ascii_uppercase();
        if word.len() > SHORT && names.iter().any(|name| name.starts_with(&word)) {
            format!("{}{}", &word[..SHORT], &part[word.len()..])
        } else {
            part.to_owned()
        }
    };
    field.split_inclusive(is_separator).map(shorten).collect()
}

fn normalize_weekdays(field: &str) -> String {
    let field = abbreviate(field, &DAYS);
    let (prefix, list) = field.split_at(usize::from(field.starts_with('+')));
    let items: Vec<String> = list
        .split(',')
        .map(|item| list_wrapping_range(item).unwrap_or_else(|| item.to_owned()))
        .collect();
    format!("{prefix}{}", items.join(","))
}

/// Lists the days of a range such as `SAT-SUN`, `6-0` or `FRI-MON`. Returns `None` for any other
/// item, also for `5-1`, which can be a typo of `1-5`.
fn list_wrapping_range(item: &str) -> Option<String> {
    let (from, to) = item.split_once('-')?;
    let (first, last) = (day_number(from)?, day_number(to)?);
    if first <= last || (last != 0 && from.starts_with(|c: char| c.is_ascii_digit())) {
        return None;
    }

    let days: Vec<&str> = (first..=last + DAYS.len())
        .map(|day| &DAYS[day % DAYS.len()][..SHORT])
        .collect();
    Some(days.join(","))
}

fn day_number(text: &str) -> Option<usize> {
    match text.as_bytes() {
        [digit @ b'0'..=b'7'] => Some(usize::from(digit - b'0')),
        _ => DAYS
            .iter()
            .position(|day| day[..SHORT].eq_ignore_ascii_case(text)),
    }
}

#[cfg(test)]
mod tests {
    use crate::CronSchedule;

    #[test]
    fn common_spellings_become_the_form_of_the_crd() {
        for (text, stored) in [
            ("@Daily", "0 0 * * *"),
            ("0 2 ? * Saturday", "0 2 * * SAT"),
            ("0 2 1 january-Sept ?", "0 2 1 JAN-SEP *"),
            ("0 2 * * SAT-SUN", "0 2 * * SAT,SUN"),
            ("0 2 * * 6-0", "0 2 * * SAT,SUN"),
            ("0 2 * * mon-sun", "0 2 * * MON,TUE,WED,THU,FRI,SAT,SUN"),
            ("0 2 1-7 * +Friday-Monday,3", "0 2 1-7 * +FRI,SAT,SUN,MON,3"),
            ("0 2 * * Tues,Sunday#2", "0 2 * * TUE,SUN#2"),
            ("0 2 * * sun-fri", "0 2 * * sun-fri"),
        ] {
            assert_eq!(text.parse::<CronSchedule>().unwrap().to_string(), stored);
        }

        for text in [
            "0 2 * * Sunny",
            "0 2 * * 5-1",
            "0 2 * * Sönntag",
            "? 2 * * *",
        ] {
            assert!(text.parse::<CronSchedule>().is_err(), "{text}");
        }
    }
}
