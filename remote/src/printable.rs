//! Sanitizes untrusted text for display in a terminal.

/// Replaces control characters, which could move the terminal's cursor, with U+FFFD. Keeps line
/// feeds and tabs.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| {
            if c.is_control() && c != '\n' && c != '\t' {
                '\u{fffd}'
            } else {
                c
            }
        })
        .collect()
}
