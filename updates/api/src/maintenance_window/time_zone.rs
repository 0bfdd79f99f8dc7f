//! IANA time zone names.

use std::fmt;
use std::str::FromStr;

use config::InvalidInput;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::values::string_type::text_type;

/// A time zone from the IANA database, e.g. `Europe/Berlin`. Defaults to UTC.
///
/// Lookups use the database that is bundled in the binary. The operator image contains no other
/// database, and the operator must agree with the CLI commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeZoneName(TimeZone);

impl TimeZoneName {
    pub fn get(&self) -> &TimeZone {
        &self.0
    }
}

impl Default for TimeZoneName {
    fn default() -> Self {
        Self(TimeZone::UTC)
    }
}

impl FromStr for TimeZoneName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let database = TimeZoneDatabase::bundled();
        match database.get(s) {
            Ok(zone) if zone.iana_name().is_some() => Ok(Self(zone)),
            _ => {
                let names: Vec<_> = database.available().map(|n| n.to_string()).collect();
                let near = intended_zone(s, &names);
                let hint = near.map_or_else(
                    || "e.g. Europe/Berlin or UTC".into(),
                    |near| format!("did you mean {near}?"),
                );
                Err(InvalidInput::new(
                    "time zone",
                    s,
                    format!("must be an IANA time zone name ({hint})"),
                ))
            }
        }
    }
}

/// Shorter names of cities are often one letter apart, such as Rome and Nome.
const MIN_MISSPELLED_CITY_LENGTH: usize = 6;

/// Returns the only one of `names` that `text` can mean: the same name with other separators, the zone
/// of that city, or a long name with one typo. An abbreviation or an offset gets no suggestion,
/// because `PST` is not `EST`, and `Etc/GMT+2` is two hours behind UTC.
fn intended_zone<'a>(text: &str, names: &'a [String]) -> Option<&'a String> {
    let has_digit = |text: &str| text.contains(|c: char| c.is_ascii_digit());
    let letters = |text: &str| {
        text.replace(|c: char| !c.is_alphabetic(), "")
            .to_lowercase()
    };
    if has_digit(text) {
        return None;
    }

    let typed = letters(text);
    let mut candidates = names.iter().filter(|name| !has_digit(name)).filter(|name| {
        let full = letters(name);
        let city = name.rsplit_once('/').map(|(_, city)| letters(city));
        let is_long = |city: &str| city.len() >= MIN_MISSPELLED_CITY_LENGTH;
        typed == full
            || city.is_some_and(|city| {
                typed == city || (is_long(&city) && strsim::osa_distance(&typed, &full) == 1)
            })
    });
    let first = candidates.next()?;
    candidates.next().is_none().then_some(first)
}

impl fmt::Display for TimeZoneName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.0.iana_name().unwrap_or("UTC"))
    }
}

text_type!(
    TimeZoneName,
    pattern: "^[A-Za-z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+){0,2}$",
    max: 64,
    "IANA time zone name, e.g. Europe/Berlin. Defaults to UTC."
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_never_guesses_another_zone() {
        let reason = |text: &str| text.parse::<TimeZoneName>().unwrap_err().reason;

        for (text, zone) in [
            ("Europe/Berlni", "Europe/Berlin"),
            ("berlin", "Europe/Berlin"),
            ("America/New York", "America/New_York"),
            ("Los Angeles", "America/Los_Angeles"),
        ] {
            assert!(reason(text).contains(&format!("mean {zone}?")), "{text}");
        }
        for text in [
            "PST",
            "IST",
            "CEST",
            "GMT+2",
            "Etc/GMT+15",
            "Asia/Bali",
            "America/Rome",
            "Pacific",
        ] {
            assert!(!reason(text).contains("did you mean"), "{text}");
        }
    }
}
