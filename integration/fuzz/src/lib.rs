//! Helpers that the fuzz targets share.

use std::fmt::{Debug, Display};
use std::str::FromStr;

/// Splits the input of a fuzz target with several parsers. The first byte selects the parser, and
/// the rest is the text to parse. Returns `None` if the input is empty or the text is not UTF-8.
pub fn split_input(data: &[u8]) -> Option<(u8, &str)> {
    let (parser, rest) = data.split_first()?;
    Some((*parser, std::str::from_utf8(rest).ok()?))
}

/// Parses `text`, and asserts that printing and reparsing the value gives an equal value. Returns
/// `None` if `text` is invalid.
pub fn round_trip<T: FromStr<Err: Debug> + Display + PartialEq + Debug>(text: &str) -> Option<T> {
    let parsed: T = text.parse().ok()?;
    assert_eq!(
        parsed.to_string().parse::<T>().as_ref().ok(),
        Some(&parsed),
        "{text:?} is printed as {parsed}"
    );
    Some(parsed)
}
