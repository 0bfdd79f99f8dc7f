//! Durations of maintenance windows.

use std::fmt;
use std::str::FromStr;

use config::InvalidInput;
use jiff::SignedDuration;

use crate::values::string_type::text_type;

/// Duration of a maintenance window in whole minutes, e.g. `1h30m`, `0h30m`, `2h` or `45m`. The
/// range is one minute to one week.
///
/// A longer duration is probably a typo, for example `1300h` for `13h00m`. A weekly window with
/// such a duration would never close.
///
/// # Examples
/// ```
/// use updates_api::WindowDuration;
///
/// let duration: WindowDuration = "90m".parse()?;
/// assert_eq!(duration.to_string(), "1h30m");
/// assert!("169h".parse::<WindowDuration>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WindowDuration(u16);

impl WindowDuration {
    const MAX: u16 = 7 * 24 * 60;
    pub(crate) const PATTERN: &str = concat!(
        "^(([1-9][0-9]?|1[0-5][0-9]|16[0-7])h([0-5]?[0-9]m)?",
        "|0h([1-5][0-9]|0?[1-9])m|168h(00?m)?|[1-9][0-9]{0,3}m)$"
    );

    /// Returns a window duration of `N` minutes. Fails to compile unless the duration is between
    /// one minute and one week.
    pub(crate) const fn minutes<const N: u16>() -> Self {
        const { assert!(N > 0 && N <= Self::MAX) };
        Self(N)
    }

    /// Returns the duration of the maintenance window as a `SignedDuration`.
    pub fn get(self) -> SignedDuration {
        SignedDuration::from_mins(i64::from(self.0))
    }
}

impl FromStr for WindowDuration {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: &'static str| InvalidInput::new("duration", s, reason);
        let (hours, rest) = match s.split_once('h') {
            Some((hours, rest)) => (Some(parse_number(hours).map_err(invalid)?), rest),
            None => (None, s),
        };
        let minutes: u16 = match (rest.strip_suffix('m'), hours) {
            (Some(minutes), _) => parse_number(minutes).map_err(invalid)?,
            (None, Some(_)) if rest.is_empty() => 0,
            _ => return Err(invalid(MALFORMED)),
        };

        if hours.is_some() && minutes > 59 {
            return Err(invalid("minutes must be at most 59 if hours are specified"));
        }

        let total = hours
            .unwrap_or(0)
            .checked_mul(60)
            .and_then(|m: u16| m.checked_add(minutes))
            .ok_or_else(|| invalid(TOO_LONG))?;
        match total {
            0 => Err(invalid("must be greater than 0")),
            1..=Self::MAX => Ok(Self(total)),
            _ => Err(invalid(TOO_LONG)),
        }
    }
}

/// Parses a number of hours or minutes. The error is the message for the user.
fn parse_number(digits: &str) -> Result<u16, &'static str> {
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        Err(MALFORMED)
    } else {
        digits.parse().map_err(|_| TOO_LONG)
    }
}

const MALFORMED: &str = "must be whole hours and minutes, e.g. 1h30m, 2h or 45m";
const TOO_LONG: &str = "must be at most 168h (7 days)";

impl fmt::Display for WindowDuration {
    /// Formats the duration as in Virtuozzo's manual, e.g. `1h30m` or `0h45m`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}h{:02}m", self.0 / 60, self.0 % 60)
    }
}

text_type!(
    WindowDuration,
    pattern: WindowDuration::PATTERN,
    max: 7,
    "Duration in hours and minutes, e.g. 1h30m, 45m or 2h. The maximum is 168h."
);
