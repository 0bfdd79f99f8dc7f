//! Durations of maintenance windows.

use std::fmt;
use std::str::FromStr;

use config::InvalidInput;
use jiff::SignedDuration;

use crate::values::string_type::text_type;

/// Duration of a maintenance window in whole seconds, e.g. `1h30m`, `0h30m`, `2h` or `90s`. The
/// range is one second to one week.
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
pub struct WindowDuration(u32);

impl WindowDuration {
    const MAX: u32 = 7 * 24 * 3600;
    pub(crate) const PATTERN: &str = concat!(
        "^((([1-9][0-9]?|1[0-5][0-9]|16[0-7])h([0-5]?[0-9]m)?",
        "|0h([1-5][0-9]|0?[1-9])m|[1-9][0-9]{0,3}m)([0-5]?[0-9]s)?",
        "|(0h(00?m)?|0m)([1-5][0-9]|0?[1-9])s|168h(00?m)?(00?s)?|[1-9][0-9]{0,4}s)$"
    );

    /// Returns a window duration of `N` minutes. Fails to compile unless the duration is between
    /// one minute and one week.
    pub(crate) const fn minutes<const N: u32>() -> Self {
        const { assert!(N > 0 && N * 60 <= Self::MAX) };
        Self(N * 60)
    }

    pub fn get(self) -> SignedDuration {
        SignedDuration::from_secs(i64::from(self.0))
    }
}

impl FromStr for WindowDuration {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: &'static str| InvalidInput::new("duration", s, reason);
        let (hours, rest) = split_unit(s, 'h').map_err(invalid)?;
        let (minutes, rest) = split_unit(rest, 'm').map_err(invalid)?;
        let (seconds, rest) = split_unit(rest, 's').map_err(invalid)?;
        if s.is_empty() || !rest.is_empty() {
            return Err(invalid(MALFORMED));
        }

        if hours.is_some() && minutes.is_some_and(|minutes| minutes > 59) {
            return Err(invalid("minutes must be at most 59 if hours are specified"));
        }
        if hours.or(minutes).is_some() && seconds.is_some_and(|seconds| seconds > 59) {
            return Err(invalid(
                "seconds must be at most 59 if hours or minutes are specified",
            ));
        }

        let total = hours
            .unwrap_or(0)
            .saturating_mul(3600)
            .saturating_add(minutes.unwrap_or(0).saturating_mul(60))
            .saturating_add(seconds.unwrap_or(0));
        match total {
            0 => Err(invalid("must be greater than 0")),
            1..=Self::MAX => Ok(Self(total)),
            _ => Err(invalid(TOO_LONG)),
        }
    }
}

/// Returns the number before `unit`, if `text` has that unit, and the remaining text. The error is
/// the message for the user.
fn split_unit(text: &str, unit: char) -> Result<(Option<u32>, &str), &'static str> {
    let Some((digits, rest)) = text.split_once(unit) else {
        return Ok((None, text));
    };
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(MALFORMED);
    }

    let number: u32 = digits.parse().map_err(|_| TOO_LONG)?;
    Ok((Some(number), rest))
}

const MALFORMED: &str = "must be whole hours, minutes and seconds, e.g. 1h30m, 45m or 90s";
const TOO_LONG: &str = "must be at most 168h (7 days)";

impl fmt::Display for WindowDuration {
    /// Formats whole minutes as in Virtuozzo's manual, e.g. `1h30m` or `0h45m`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / 3600, self.0 / 60 % 60, self.0 % 60) {
            (hours, minutes, 0) => write!(f, "{hours}h{minutes:02}m"),
            (0, _, _) => write!(f, "{}s", self.0),
            (hours, minutes, seconds) => write!(f, "{hours}h{minutes:02}m{seconds:02}s"),
        }
    }
}

text_type!(
    WindowDuration,
    pattern: WindowDuration::PATTERN,
    max: 10,
    "Duration, e.g. 1h30m, 45m or 90s. The maximum is 168h."
);
