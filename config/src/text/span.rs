//! The grammar of durations in flags, in cluster.yaml and in the `UpdateManager`.

use jiff::Span;

/// Parses a duration in the notations of jiff, such as `1h30m`, `90min`, `1.5 hours`, `1d` or
/// `PT4H`, in any letter case. Returns `None` for `1M`, which can mean a minute or a month.
pub fn parse_span(text: &str) -> Option<Span> {
    let text = text.trim();
    let number = text.strip_suffix('M').map(str::trim_end);
    if number.is_some_and(|number| number.parse::<i64>().is_ok()) {
        return None;
    }
    text.to_ascii_lowercase().parse().ok()
}

/// Returns the reason why [`parse_span`] refuses a text such as `1.5d`, or `None` if the text has no
/// fraction of a day or a week.
pub fn span_fraction_problem(text: &str) -> Option<&'static str> {
    let has_fraction = text.split('.').skip(1).any(|rest| {
        let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        unit.len() < rest.len() && unit.trim_start().starts_with(['d', 'D', 'w', 'W'])
    });
    has_fraction
        .then_some("must have no fraction of a day or a week; use hours, such as 36h or 1d12h")
}
