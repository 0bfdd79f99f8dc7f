//! Date ranges in which no update starts.

use std::fmt;

use config::InvalidInput;
use jiff::Timestamp;
use jiff::civil::Date;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::TimeZoneName;

/// A range of whole days in which all maintenance windows are closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BlackoutDates")]
pub struct Blackout {
    #[serde(flatten)]
    dates: BlackoutDates,
    /// Start of the first day.
    #[serde(skip)]
    pub start: Timestamp,
    /// Start of the day after the last day.
    #[serde(skip)]
    pub end: Timestamp,
}

/// A range of whole days in which no update starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BlackoutDates {
    /// First day without updates, e.g. `2027-12-20`.
    #[serde(deserialize_with = "parse_date")]
    #[schemars(with = "String", extend("format" = "date"))]
    from: Date,
    /// Last day without updates, e.g. `2028-01-03`.
    #[serde(deserialize_with = "parse_date")]
    #[schemars(with = "String", extend("format" = "date"))]
    to: Date,
    /// IANA time zone of the dates, e.g. `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time_zone: Option<TimeZoneName>,
}

/// Accepts only the form that the API server accepts. jiff also reads `20271220`, and ignores a time.
fn parse_date<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Date, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.parse::<Date>() {
        Ok(date) if date.to_string() == text => Ok(date),
        _ => {
            let reason = "must be an existing day in the form YYYY-MM-DD, e.g. 2027-12-20";
            Err(D::Error::custom(InvalidInput::new("date", text, reason)))
        }
    }
}

impl Blackout {
    pub fn contains(&self, at: Timestamp) -> bool {
        (self.start..self.end).contains(&at)
    }

    fn zone(&self) -> TimeZoneName {
        self.dates.time_zone.clone().unwrap_or_default()
    }
}

impl TryFrom<BlackoutDates> for Blackout {
    type Error = String;

    fn try_from(dates: BlackoutDates) -> Result<Self, String> {
        let BlackoutDates { from, to, .. } = dates;
        if to < from {
            return Err(format!(
                "the last day of a blackout ({to}) must not be before the first day ({from})"
            ));
        }

        let zone = dates.time_zone.clone().unwrap_or_default();
        let start_of = |day: Date| zone.get().to_timestamp(day.into());
        let invalid = |e: jiff::Error| format!("invalid blackout from {from} to {to}: {e}");
        Ok(Self {
            start: start_of(from).map_err(invalid)?,
            end: to.tomorrow().and_then(start_of).map_err(invalid)?,
            dates,
        })
    }
}

impl fmt::Display for Blackout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlackoutDates { from, to, .. } = self.dates;
        write!(f, "from {from} through {to} ({})", self.zone())
    }
}

impl JsonSchema for Blackout {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Blackout".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        BlackoutDates::json_schema(generator)
    }
}

/// Returns a sentence for each current or future blackout.
pub fn describe_blackouts(blackouts: &[Blackout], now: Timestamp) -> impl Iterator<Item = String> {
    blackouts
        .iter()
        .filter(move |b| now < b.end)
        .map(|blackout| format!("Blackout: no update starts {blackout}."))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_error_for_a_date_names_the_form() {
        for from in ["20.12.2027", "12/20/2027", "20271220", "2027-12-20T08:00"] {
            let blackout = json!({ "from": from, "to": "2028-01-03" });
            let error = Blackout::deserialize(&blackout).unwrap_err().to_string();
            assert!(error.contains("YYYY-MM-DD"), "{error}");
        }
    }
}
