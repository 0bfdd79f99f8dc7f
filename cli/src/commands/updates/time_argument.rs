//! Parses the arguments that accept a date, a time or a duration.

use jiff::civil::{DateTime, Time};
use jiff::{Span, Timestamp, Unit, Zoned};

const EXPECTED: &str = "must be a date, a time or a duration, e.g. 2028-01-04T08:00, 18:00 or 3d";

/// Whether a duration or a time of day refers to the past or to the future.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Past,
    Future,
}

/// A time without an offset is in the time zone of `now`. A time of day is its nearest occurrence in
/// `direction`.
pub(super) fn parse_time(
    text: &str,
    now: &Zoned,
    direction: Direction,
) -> Result<Timestamp, &'static str> {
    let text = text.trim();
    let time = if text.contains(':') {
        parse_date(text, now).or_else(|_| parse_time_of_day(text, now, direction))
    } else if let Some(span) = config::parse_span(text) {
        match direction {
            Direction::Past => now.checked_sub(span.abs()).map(Timestamp::from),
            Direction::Future => now.checked_add(span).map(Timestamp::from),
        }
    } else {
        parse_date(text, now)
    };

    time.and_then(|time| time.round(Unit::Second))
        .map_err(|_| config::span_fraction_problem(text).unwrap_or(EXPECTED))
}

/// Parses a date, which can have a time and a time zone.
fn parse_date(text: &str, now: &Zoned) -> Result<Timestamp, jiff::Error> {
    text.parse::<Zoned>()
        .map(Timestamp::from)
        .or_else(|_| text.parse::<Timestamp>())
        .or_else(|_| now.time_zone().to_timestamp(text.parse::<DateTime>()?))
}

fn parse_time_of_day(
    text: &str,
    now: &Zoned,
    direction: Direction,
) -> Result<Timestamp, jiff::Error> {
    let time = Time::strptime("%H:%M", text).or_else(|_| Time::strptime("%H:%M:%S", text))?;
    let days = match direction {
        Direction::Past if time > now.time() => -1,
        Direction::Future if time <= now.time() => 1,
        _ => 0,
    };

    let date = now.date().checked_add(Span::new().days(days))?;
    now.time_zone().to_timestamp(date.to_datetime(time))
}
