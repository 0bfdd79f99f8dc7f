//! The end of a node's suspension, which is stored as the value of the node label.

use jiff::Timestamp;

/// Returns the label value for a suspension, e.g. `until-20270104T080000Z`. The value uses the
/// basic format of ISO 8601, because labels cannot contain colons.
pub(crate) fn label_value(end: Timestamp) -> String {
    end.strftime("until-%Y%m%dT%H%M%SZ").to_string()
}

/// Returns the end of a suspension. Returns `None` for any other label value, which suspends the
/// node indefinitely.
pub fn label_end(value: &str) -> Option<Timestamp> {
    value.strip_prefix("until-")?.parse().ok()
}
