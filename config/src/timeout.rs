//! Parses timeouts from user input.

use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

/// A duration from user input, such as `90s`, `10m` or `1h30m`, for a timeout or an interval. The
/// value is greater than zero and at most one week.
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
        let parsed: jiff::SignedDuration = s
            .parse()
            .map_err(|_| bad("must be a number with a unit, such as 90s, 10m or 1h30m"))?;
        match Duration::try_from(parsed) {
            Ok(d) if d > Self::MAX_DURATION => Err(bad("must be at most 168h (one week)")),
            Ok(d) if !d.is_zero() => Ok(Self(d)),
            _ => Err(bad("must be greater than zero")),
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
}
