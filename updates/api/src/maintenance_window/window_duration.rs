//! Durations of maintenance windows.

use std::fmt;
use std::str::FromStr;

use config::{InvalidInput, Timeout};
use jiff::SignedDuration;

use crate::values::string_type::text_type;

/// Duration of a maintenance window in whole seconds, e.g. `1h30m`, `0h30m`, `90min` or `1d`. The
/// range is one second to one week. The CRD accepts only hours, minutes and seconds.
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
        let duration = s.parse::<Timeout>()?.get();
        match u32::try_from(duration.as_secs()) {
            Ok(seconds) if duration.subsec_nanos() == 0 => Ok(Self(seconds)),
            _ => Err(InvalidInput::new("duration", s, "must be whole seconds")),
        }
    }
}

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
