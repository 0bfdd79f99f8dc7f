//! Parses the arguments that accept a date, a time or a duration.

use jiff::civil::DateTime;
use jiff::{Span, Timestamp, Unit, Zoned};

/// A time without an offset is in the time zone of `now`. `apply` converts a duration to a time.
pub(super) fn parse_time(
    text: &str,
    now: &Zoned,
    apply: fn(&Zoned, Span) -> Result<Zoned, jiff::Error>,
) -> Result<Timestamp, &'static str> {
    text.parse::<Zoned>()
        .map(Timestamp::from)
        .or_else(|_| text.parse::<Timestamp>())
        .or_else(|_| now.time_zone().to_timestamp(text.parse::<DateTime>()?))
        .or_else(|_| apply(now, text.parse::<Span>()?).map(Timestamp::from))
        .and_then(|time| time.round(Unit::Second))
        .map_err(|_| "must be a date, a time or a duration, e.g. 2028-01-04T08:00 or 3d")
}
