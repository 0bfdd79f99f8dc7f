//! Reads a config file as k3s does: with YAML 1.1 types, which are then converted back to text.

use anyhow::{Context as _, Result, anyhow, bail};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};
use std::collections::BTreeMap;

/// A YAML value in a k3s config file: null, a scalar, a sequence or a mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A YAML null, which is written as `null`, `~` or a missing value.
    Null,
    /// A YAML scalar as Go prints it, for example `420` for an unquoted `0644`.
    Scalar(String),
    List(Vec<Value>),
    /// The entries of a YAML mapping in file order, including duplicate keys and without merge
    /// keys.
    Map(Vec<(Value, Value)>),
}

impl Value {
    /// Returns the text that k3s passes as a flag's value. A list yields only its first item.
    pub fn text(&self) -> String {
        let value = match self {
            Self::List(items) => items.first().unwrap_or(&Self::Null),
            other => other,
        };
        match value {
            Self::Null => String::new(),
            other => other.printed().trim().to_owned(),
        }
    }

    /// Returns the YAML value as text in Go's default format, for example `[a b]` for a sequence.
    fn printed(&self) -> String {
        let parts: Vec<String> = match self {
            Self::Null => return "<nil>".to_owned(),
            Self::Scalar(text) => return text.clone(),
            Self::List(items) => items.iter().map(Self::printed).collect(),
            Self::Map(entries) => entries
                .iter()
                .map(|(key, value)| format!("{{{} {}}}", key.printed(), value.printed()))
                .collect(),
        };
        format!("[{}]", parts.join(" "))
    }
}

/// Returns the top-level keys and values of the first YAML document in `text`. An empty document
/// has no entries.
///
/// # Errors
/// The first document is invalid or is not a mapping.
pub fn entries(text: &str) -> Result<Vec<(Value, Value)>> {
    match first_document(text.trim_start_matches('\u{feff}'))? {
        Value::Null => Ok(Vec::new()),
        Value::Map(entries) => Ok(entries),
        _ => bail!("yaml: unmarshal errors: the document is not a mapping"),
    }
}

fn first_document(text: &str) -> Result<Value> {
    let mut anchors: BTreeMap<usize, Value> = BTreeMap::new();
    // The anchor and the children of each collection that has not ended yet.
    let mut open: Vec<(usize, Vec<Value>)> = Vec::new();
    for parsed in Parser::new_from_str(text) {
        let (event, _) = parsed.map_err(|e| anyhow!("yaml: {e}"))?;
        let (anchor, value) = match event {
            Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                open.push((anchor_id, Vec::new()));
                continue;
            }
            Event::SequenceEnd { .. } => {
                let (anchor, children) = open.pop().unwrap_or_default();
                (anchor, Value::List(children))
            }
            Event::MappingEnd { .. } => {
                let (anchor, children) = open.pop().unwrap_or_default();
                (anchor, mapping(children))
            }
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let is_string = match tag {
                    Some(tag) => tag.suffix() == "str",
                    None => !matches!(style, ScalarStyle::Plain { .. }),
                };
                if is_string {
                    (anchor_id, Value::Scalar(value.into_owned()))
                } else {
                    (anchor_id, plain(&value))
                }
            }
            Event::Alias { anchor_id, .. } => {
                let target = anchors.get(&anchor_id).context("yaml: unknown anchor")?;
                (anchor_id, target.clone())
            }
            _ => continue,
        };
        let Some((_, siblings)) = open.last_mut() else {
            return Ok(value);
        };
        if anchor != 0 {
            anchors.insert(anchor, value.clone());
        }
        siblings.push(value);
    }
    Ok(Value::Null)
}

/// Builds a YAML mapping from alternating keys and values, and drops merge keys (`<<`).
fn mapping(children: Vec<Value>) -> Value {
    let mut entries = Vec::new();
    let mut children = children.into_iter();
    while let (Some(key), Some(value)) = (children.next(), children.next()) {
        if key.text() != "<<" {
            entries.push((key, value));
        }
    }
    Value::Map(entries)
}

/// Interprets an unquoted YAML 1.1 scalar as null, a boolean, a number or a string. For example,
/// `yes` becomes `true`.
fn plain(text: &str) -> Value {
    let fixed = match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "True" | "TRUE" => "true",
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "False" | "FALSE" => "false",
        ".nan" | ".NaN" | ".NAN" => "NaN",
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => "+Inf",
        "-.inf" | "-.Inf" | "-.INF" => "-Inf",
        _ => return Value::Scalar(number(text).unwrap_or_else(|| text.to_owned())),
    };
    Value::Scalar(fixed.to_owned())
}

fn number(text: &str) -> Option<String> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    integer(&text).or_else(|| float(&text))
}

/// Converts a lowercase integer of at most 64 bits to decimal. A leading zero means octal.
fn integer(text: &str) -> Option<String> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (digits, radix) = if unsigned == "0" {
        (unsigned, 10)
    } else {
        [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)]
            .into_iter()
            .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix)))
            .unwrap_or((unsigned, 10))
    };
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    if text.starts_with('-') {
        Some(0_i64.checked_sub_unsigned(magnitude)?.to_string())
    } else {
        Some(magnitude.to_string())
    }
}

/// Formats a float as Go does: with an exponent below 0.0001 and from 1,000,000.
fn float(text: &str) -> Option<String> {
    let value = text.parse::<f64>().ok().filter(|v| v.is_finite())?;
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(if (-4..6).contains(&exponent) {
        value.to_string()
    } else {
        format!("{mantissa}e{exponent:+03}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        entries(text)
            .unwrap()
            .iter()
            .map(|(key, value)| format!("{}={}", key.text(), value.text()))
            .collect()
    }

    #[test]
    fn scalars_follow_yaml_1_1() {
        for (written, read) in [
            ("0644", "420"),
            ("'0644'", "0644"),
            ("!!str 0644", "0644"),
            ("089", "89"),
            ("0", "0"),
            ("-0x1F", "-31"),
            ("1_000", "1000"),
            ("5.0", "5"),
            ("1234567.0", "1.234567e+06"),
            ("0.00001", "1e-05"),
            ("10.0.0.1", "10.0.0.1"),
            ("-inf", "-inf"),
            ("y", "true"),
            ("Off", "false"),
            ("", ""),
            ("~", ""),
            ("' x '", "x"),
            ("{a: b, c: }", "[{a b} {c <nil>}]"),
        ] {
            assert_eq!(lines(&format!("k: {written}\n")), [format!("k={read}")]);
        }
    }

    #[test]
    fn only_the_first_document_is_read() {
        let text = "# comment\na: &x 1\na: 2\nb: *x\n<<: {c: 3}\n---\nd: 4\n";
        assert_eq!(lines(text), ["a=1", "a=2", "b=1"]);
        assert!(lines("").is_empty());
        assert!(lines("---\n# comment\n").is_empty());
        assert!(entries("a: [").is_err());
        assert!(entries("text").is_err());
    }
}
