//! A node count, given as an absolute number or as a percentage.

use std::borrow::Cow;
use std::str::FromStr;

use config::InvalidInput;
use derive_more::Display;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A positive number of nodes, e.g. `3`, or a positive percentage of nodes, e.g. `10%`.
///
/// # Examples
/// ```
/// use updates_api::IntOrPercent;
///
/// assert_eq!("3".parse::<IntOrPercent>()?.count_of(25), 3);
///
/// // A percentage is rounded down, with a minimum of one node.
/// let tenth: IntOrPercent = "10%".parse()?;
/// assert_eq!(tenth.count_of(25), 2);
/// assert_eq!(tenth.count_of(3), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display)]
pub enum IntOrPercent {
    Nodes(u32),
    /// A percentage of nodes, from 1 to 100.
    #[display("{_0}%")]
    Percent(u8),
}

/// Maximum absolute node count that an `IntOrPercent` setting such as `maxUnavailable` accepts. The
/// value exceeds the cluster size that Kubernetes supports.
const MAX_NODES: u32 = 99_999;

impl IntOrPercent {
    /// A node count of exactly one, for updating one node at a time (Virtuozzo's manual, section
    /// 7.4).
    pub const ONE: Self = Self::Nodes(1);

    /// Returns the absolute count for a total of `nodes` nodes. A percentage is rounded down, with
    /// a minimum of 1.
    pub fn count_of(self, nodes: usize) -> usize {
        match self {
            Self::Nodes(n) => usize::try_from(n).unwrap_or(usize::MAX),
            Self::Percent(percent) => (nodes.saturating_mul(percent.into()) / 100).max(1),
        }
    }
}

impl FromStr for IntOrPercent {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let found = match s.strip_suffix('%') {
            Some(percent) => parse_count(percent, 100)
                .and_then(|n| u8::try_from(n).ok())
                .map(Self::Percent),
            None => parse_count(s, MAX_NODES).map(Self::Nodes),
        };
        found.ok_or_else(|| {
            InvalidInput::new(
                "node count",
                s,
                "must be a positive number such as 3, or a percentage such as 10%",
            )
        })
    }
}

/// Parses a number from 1 to `max`. Accepts only digits, without a leading zero.
fn parse_count(digits: &str, max: u32) -> Option<u32> {
    let plain = digits.bytes().all(|b| b.is_ascii_digit()) && !digits.starts_with('0');
    digits
        .parse()
        .ok()
        .filter(|n| plain && (1..=max).contains(n))
}

impl Serialize for IntOrPercent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Nodes(n) => n.serialize(serializer),
            Self::Percent(_) => serializer.collect_str(self),
        }
    }
}

impl<'de> Deserialize<'de> for IntOrPercent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(
            untagged,
            expecting = "a positive number such as 3, or a percentage such as 10%"
        )]
        enum RawIntOrPercent {
            Number(u64),
            Text(String),
        }
        let text = match RawIntOrPercent::deserialize(deserializer)? {
            RawIntOrPercent::Number(n) => n.to_string(),
            RawIntOrPercent::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl JsonSchema for IntOrPercent {
    fn schema_name() -> Cow<'static, str> {
        "IntOrPercent".into()
    }
    fn inline_schema() -> bool {
        true
    }
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "x-kubernetes-int-or-string": true,
            "minimum": 1,
            "maximum": MAX_NODES,
            "pattern": "^([1-9][0-9]{0,4}|([1-9][0-9]?|100)%)$",
            "description": "Number of nodes, e.g. 3, or percentage of nodes, e.g. 10%. A \
                percentage is rounded down, with a minimum of 1.",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_down_with_a_minimum_of_one() {
        for (text, of_4, of_250) in [
            ("1", 1, 1),
            ("3", 3, 3),
            ("10%", 1, 25),
            ("33%", 1, 82),
            ("1%", 1, 2),
            ("100%", 4, 250),
        ] {
            let percent: IntOrPercent = text.parse().unwrap();
            assert_eq!(
                (
                    percent.count_of(4),
                    percent.count_of(250),
                    percent.to_string()
                ),
                (of_4, of_250, text.to_owned())
            );
            assert_eq!(
                serde_json::from_value::<IntOrPercent>(serde_json::to_value(percent).unwrap())
                    .unwrap(),
                percent
            );
        }
        assert_eq!(
            serde_json::from_str::<IntOrPercent>("7").unwrap(),
            IntOrPercent::Nodes(7)
        );
        assert_eq!(
            serde_json::from_str::<IntOrPercent>("\"7\"").unwrap(),
            IntOrPercent::Nodes(7)
        );
    }

    #[test]
    fn rejects_invalid_counts_with_examples() {
        for bad in [
            "", "0", "0%", "101%", "-1", "+1", "01", "1.5", "%", "ten", "100000",
        ] {
            assert!(bad.parse::<IntOrPercent>().is_err(), "{bad}");
            let Schema { .. } = IntOrPercent::json_schema(&mut SchemaGenerator::default());
        }
        for bad in ["0", "-1", "1.5", "true", "\"all\""] {
            let error = serde_json::from_str::<IntOrPercent>(bad)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("such as 3") && error.contains("such as 10%"),
                "{error}"
            );
        }
    }
}
