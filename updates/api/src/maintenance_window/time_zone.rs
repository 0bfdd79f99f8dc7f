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
                let near = config::nearest_word(s, names.iter().map(String::as_str));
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
