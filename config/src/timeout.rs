//! Parses timeouts from user input.

use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use jiff::{SignedDuration, SpanRelativeTo};
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;
use crate::text::span::{parse_span, span_fraction_problem};

/// A duration from user input, such as `90s`, `1h30m` or `2 days`, for a timeout or an interval.
/// A day has 24 hours. The value is greater than zero and at most one week.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
#[display("{:?}", self.0)]
pub struct Timeout(Duration);

impl Timeout {
    /// The default timeout for a host to become ready, including downloads and image pulls: 10
    /// minutes.
    pub const READY: Self = Self(Duration::from_secs(600));

    pub(crate) const TWELVE_HOURS: Self = Self(Duration::from_hours(12));

    /// The maximum timeout, one week. Longer timeouts are not useful, and the limit prevents
    /// overflows in clock arithmetic.
    const MAX_DURATION: Duration = Duration::from_hours(7 * 24);

    pub fn get(self) -> Duration {
        self.0
    }
}

impl FromStr for Timeout {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| InvalidInput::new("duration", s, reason);
        let span = parse_span(s).ok_or_else(|| {
            let expected = "must be a number with a unit, such as 90s, 10m or 1h30m";
            bad(span_fraction_problem(s).unwrap_or(expected))
        })?;
        if !span.is_positive() {
            return Err(bad("must be greater than zero"));
        }

        // The conversion fails for months and years, which also exceed the maximum.
        let duration = span.to_duration(SpanRelativeTo::days_are_24_hours());
        match duration.map(SignedDuration::unsigned_abs) {
            Ok(duration) if duration <= Self::MAX_DURATION => Ok(Self(duration)),
            _ => Err(bad("must be at most 168h (one week)")),
        }
    }
}

string_serde!(Timeout);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        assert_eq!(
            "1h30m".parse::<Timeout>().unwrap().get(),
            Duration::from_mins(90)
        );
        assert_eq!("10m".parse::<Timeout>().unwrap(), Timeout::READY);
        assert!("168h".parse::<Timeout>().is_ok());
        for bad in ["", "0s", "-5m", "10", "soon", "168h1s", "2000000000000h"] {
            assert!(bad.parse::<Timeout>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_fraction_of_a_day_is_refused_with_examples_that_work() {
        let error = |text: &str| text.parse::<Timeout>().unwrap_err().to_string();
        for text in ["1.5d", "0.5w", "1.5 Days"] {
            assert!(error(text).contains("such as 36h or 1d12h"), "{text}");
        }
        assert!(error("1.5").contains("a number with a unit"));
        for example in ["36h", "1d12h"] {
            let timeout: Timeout = example.parse().unwrap();
            assert_eq!(timeout.get(), Duration::from_hours(36));
        }
    }

    #[test]
    fn durations_have_the_usual_spellings() {
        for (text, minutes) in [
            ("90min", 90),
            ("1.5h", 90),
            ("1H30M", 90),
            (" 1 hour, 30 minutes ", 90),
            ("PT90M", 90),
            ("1d", 1440),
            ("2 Days", 2880),
            ("1w", 10_080),
        ] {
            let timeout: Timeout = text.parse().unwrap();
            assert_eq!(timeout.get(), Duration::from_mins(minutes), "{text}");
            assert_eq!(timeout.to_string().parse(), Ok(timeout));
        }
        for bad in ["1M", "1mo", "8d", "4:00", "1h30"] {
            assert!(bad.parse::<Timeout>().is_err(), "{bad}");
        }
    }
}
