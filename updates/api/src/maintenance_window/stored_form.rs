//! Converts the spellings that smartup accepts to those that the CRD accepts.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use super::schedule::{CronSchedule, patterns};
use super::window_duration::WindowDuration;

/// Rewrites the valid durations and schedules in `value`, a part of an `UpdateManager` with the given
/// `schema`, so that the API server accepts them. Keeps all other text.
pub fn to_stored_form(value: &mut Value, schema: &Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                to_stored_form(field, &schema["properties"][name.as_str()]);
            }
        }
        Value::Array(items) => {
            for item in items {
                to_stored_form(item, &schema["items"]);
            }
        }
        Value::String(text) => {
            if let Some(stored) = stored_text(text, schema) {
                *text = stored;
            }
        }
        _ => {}
    }
}

fn stored_text(text: &str, schema: &Value) -> Option<String> {
    static DURATION: LazyLock<Option<Regex>> =
        LazyLock::new(|| Regex::new(WindowDuration::PATTERN).ok());
    static MINUTE_PATTERN: LazyLock<String> = LazyLock::new(|| patterns()[0].clone());

    if schema["allOf"][0]["pattern"] == MINUTE_PATTERN.as_str() {
        return Some(text.parse::<CronSchedule>().ok()?.to_string());
    }

    let pattern = schema["pattern"].as_str()?;
    if !pattern.ends_with(WindowDuration::PATTERN) || DURATION.as_ref()?.is_match(text) {
        return None;
    }
    if config::parse_span(text)?.is_zero() {
        return Some("0m".to_owned());
    }

    // `Display` would write 20 minutes as `0h20m`, which the migration reads as an earlier default.
    let seconds = text.parse::<WindowDuration>().ok()?.get().as_secs();
    let units = [
        (seconds / 3600, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];
    let parts: Vec<String> = units
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    Some(parts.concat())
}
