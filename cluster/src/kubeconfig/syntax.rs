//! Deserializes YAML with the scalar types of YAML 1.1, which kubectl uses.

use std::fmt;

use derive_more::Display;
use serde_json::Value;
use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle};

/// The reason why a text is not valid or supported YAML. The message never quotes a value, because
/// a kubeconfig contains private keys.
#[derive(Debug, Display)]
pub struct InvalidYaml(String);

impl InvalidYaml {
    /// Creates an error for a position in the text. Lines and columns start at 1.
    fn at(line: impl fmt::Display, column: impl fmt::Display, reason: &str) -> Self {
        Self(format!("line {line}, column {column}: {reason}"))
    }
}

/// Parses one YAML or JSON document. As in kubectl, an unquoted `yes` is a boolean and an unquoted
/// `0123` is an octal number. Each alias is replaced with a copy of the anchored value. Returns
/// `None` if the text contains only comments and document markers.
///
/// # Errors
/// Fails if [`check_syntax`] fails, if a mapping has a duplicate key, if a value has no equivalent
/// in JSON, or if the expanded aliases exceed the size limits of serde-saphyr.
pub fn parse_yaml(text: &str) -> Result<Option<Value>, InvalidYaml> {
    let text = text.trim_start_matches('\u{feff}');
    let has_content = check_syntax(text)?;
    if !has_content {
        return Ok(None);
    }

    let options = serde_saphyr::options! {
        // Many entries can share one anchor. The limits on the expanded size still apply.
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
        emit_comments: false,
        legacy_octal_numbers: true,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options::<Value>(text, options)
        .map(Some)
        .map_err(|e| {
            // The message of the deserializer is discarded, because the message can quote a value.
            let reason = match e {
                serde_saphyr::Error::DuplicateMappingKey { .. } => "duplicate key",
                _ => "unsupported key or value",
            };
            e.location().map_or_else(
                || InvalidYaml(reason.to_owned()),
                |at| InvalidYaml::at(at.line(), at.column(), reason),
            )
        })
}

/// Checks that the text is at most one valid YAML document, and that the document uses no syntax
/// whose meaning would be lost in deserialization. Returns false if the document is empty.
fn check_syntax(text: &str) -> Result<bool, InvalidYaml> {
    let options = granit_parser::options! { emit_comments: false };
    let mut has_document = false;
    let mut has_content = false;

    for next in Parser::new_from_str_with_options(text, options) {
        let (event, span) =
            next.map_err(|e| InvalidYaml::at(e.marker().line(), e.marker().col() + 1, &e.info()))?;
        if let Some(reason) = unsupported_reason(&event) {
            let line = span.start.line();
            let column = span.start.col() + 1;
            return Err(InvalidYaml::at(line, column, reason));
        }

        match event {
            Event::DocumentStart { .. } if has_document => {
                let reason = "the file contains more than one YAML document";
                return Err(InvalidYaml(reason.to_owned()));
            }
            Event::DocumentStart { .. } => has_document = true,
            Event::MappingStart { .. } | Event::SequenceStart { .. } => has_content = true,
            // The parser reports an empty document as a scalar of length zero.
            Event::Scalar { .. } => {
                has_content |= span.byte_range().is_some_and(|at| !at.is_empty());
            }
            _ => {}
        }
    }

    Ok(has_content)
}

/// Returns the reason why a YAML node cannot be written back with the same meaning, or `None` if
/// the node is supported.
fn unsupported_reason(event: &Event<'_>) -> Option<&'static str> {
    const UNSUPPORTED: &str = "YAML merge keys and tags are not supported";
    match event {
        Event::Scalar { tag: Some(_), .. }
        | Event::SequenceStart { tag: Some(_), .. }
        | Event::MappingStart { tag: Some(_), .. } => Some(UNSUPPORTED),
        Event::Scalar {
            value,
            style: ScalarStyle::Plain { .. },
            ..
        } if &**value == "<<" => Some(UNSUPPORTED),
        Event::Scalar {
            value,
            style: ScalarStyle::Plain { .. },
            ..
        } if is_mixed_case_keyword(value) => {
            Some("a string that resembles a boolean or null must be quoted")
        }
        _ => None,
    }
}

/// Returns true for a spelling such as `yEs`. kubectl reads such a word as a string, but
/// serde-saphyr ignores the case and reads a boolean or null.
fn is_mixed_case_keyword(text: &str) -> bool {
    ["true", "false", "yes", "no", "on", "off", "null"]
        .iter()
        .any(|keyword| text.eq_ignore_ascii_case(keyword))
        && text.bytes().skip(1).any(|b| b.is_ascii_uppercase())
        && text.bytes().any(|b| b.is_ascii_lowercase())
}
