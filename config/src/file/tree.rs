//! Parses YAML into a tree that records the source position of every value.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Error, Location, MessageFormatter as _, Spanned, UserMessageFormatter};

use super::problem::{FileProblem, TextSpan};

/// A YAML value with its source position. An alias has the position of its anchor.
#[derive(Debug, Clone)]
pub(super) struct YamlNode {
    pub at: TextSpan,
    pub value: YamlValue,
}

/// A YAML value with untyped scalars. The key determines the type of a scalar. For example, `12e4`
/// can be a hostname.
#[derive(Debug, Clone)]
pub(super) enum YamlValue {
    Nothing,
    Text(String),
    List(Vec<YamlNode>),
    Table(Vec<(YamlKey, YamlNode)>),
}

#[derive(Debug, Clone)]
pub(super) struct YamlKey {
    pub at: TextSpan,
    pub name: String,
}

/// Parses a single YAML document and resolves anchors, aliases and merge keys. Returns `None` if
/// the source contains only comments.
pub(super) fn load_yaml(source: &str) -> Result<Option<YamlNode>, Box<FileProblem>> {
    // The limits bound the resource usage. `convert_parser_error` and docs/reference/input.md state them.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: 500_000,
            max_events: 1_500_000,
            // All hosts can share one anchor.
            enforce_alias_anchor_ratio: false,
            max_depth: 32,
            max_documents: 64
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: 100_000,
            max_replay_stack_depth: 16
        },
        strict_booleans: true,
        reject_unsupported_tags: true,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        with_snippet: false,
    };

    let documents: Vec<Spanned<RawValue>> =
        serde_saphyr::from_multiple_with_options(source, options)
            .map_err(|e| Box::new(convert_parser_error(source, &e)))?;
    let mut documents = documents.into_iter().map(|d| build_node(source, d));
    match (documents.next(), documents.next()) {
        (_, Some(second)) => Err(Box::new(
            FileProblem::new(second.at, "multiple YAML documents are not supported")
                .hint("keep one document per file; each `---` starts a new document"),
        )),
        (first, None) => Ok(first),
    }
}

/// A YAML value as the serde deserializer reports it.
enum RawValue {
    Nothing,
    /// An unquoted scalar that YAML parses as a number or a boolean.
    Plain(String),
    Text(String),
    List(Vec<Spanned<RawValue>>),
    Table(Vec<(Spanned<String>, Spanned<RawValue>)>),
}

impl<'de> Deserialize<'de> for RawValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = RawValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<RawValue, E> {
        Ok(RawValue::Nothing)
    }

    fn visit_bool<E>(self, v: bool) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_i64<E>(self, v: i64) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_u64<E>(self, v: u64) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_i128<E>(self, v: i128) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_u128<E>(self, v: u128) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_f64<E>(self, v: f64) -> Result<RawValue, E> {
        Ok(RawValue::Plain(v.to_string()))
    }

    fn visit_str<E>(self, v: &str) -> Result<RawValue, E> {
        Ok(RawValue::Text(v.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<RawValue, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = seq.next_element()? {
            list.push(item);
        }
        Ok(RawValue::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawValue, A::Error> {
        let mut table = Vec::new();
        while let Some(entry) = map.next_entry()? {
            table.push(entry);
        }
        Ok(RawValue::Table(table))
    }
}

fn build_node(source: &str, raw: Spanned<RawValue>) -> YamlNode {
    let value = match raw.value {
        RawValue::Nothing => YamlValue::Nothing,
        RawValue::Plain(canonical) => {
            YamlValue::Text(scalar_source_text(source, &raw.defined).unwrap_or(canonical))
        }
        RawValue::Text(text) => YamlValue::Text(text),
        RawValue::List(list) => YamlValue::List(
            list.into_iter()
                .map(|item| build_node(source, item))
                .collect(),
        ),
        RawValue::Table(table) => YamlValue::Table(
            table
                .into_iter()
                .map(|(key, value)| {
                    (
                        YamlKey {
                            at: span_of(&key.defined),
                            name: key.value,
                        },
                        build_node(source, value),
                    )
                })
                .collect(),
        ),
    };
    YamlNode {
        at: span_of(&raw.defined),
        value,
    }
}

/// Returns the original source text of an unquoted YAML scalar, because the parser would convert
/// `12e4` to 120000.
fn scalar_source_text(source: &str, at: &Location) -> Option<String> {
    let start = usize::try_from(at.span().byte_offset()?).ok()?;
    let length = usize::try_from(at.span().byte_len()?).ok()?;
    let text = source.get(start..start.checked_add(length)?)?.trim();
    (!text.is_empty()).then(|| text.to_owned())
}

fn span_of(at: &Location) -> TextSpan {
    TextSpan {
        line: at_least_one(at.line()),
        column: at_least_one(at.column()),
        length: at_least_one(at.span().len()),
    }
}

/// Converts a line, column or length from the parser to a `usize` of at least 1.
fn at_least_one(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX).max(1)
}

/// Converts a parser error to a `FileProblem`. Replaces messages that refer to the parser's
/// settings or to the calling code.
fn convert_parser_error(source: &str, error: &Error) -> FileProblem {
    let at = error.location().map_or(TextSpan::WHOLE, |l| span_of(&l));
    let error = match error {
        Error::AliasError { error, .. } => error,
        other => other,
    };
    let new = |message: &str| FileProblem::new(at, message);

    match error {
        Error::DuplicateMappingKey { key: Some(key), .. } => new(&format!("duplicate key '{key}'")),
        Error::UnknownAnchor { .. } => new("the alias refers to an undefined anchor"),
        Error::Budget { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. } => new(
            "the document exceeds a limit: 500,000 values, 100,000 values from aliases, or 32 levels",
        ),
        _ => {
            let message = UserMessageFormatter.format_message(error);
            let problem = new(&format!("invalid YAML: {message}"));
            let line = source.split('\n').nth(at.line - 1).unwrap_or_default();
            if message.contains("a tab") || message.contains("tabs ") {
                problem.hint("indent with spaces instead of tabs")
            } else if line.contains("${") && line.contains(['[', ',']) {
                problem.hint("quote variables inside [ ] and { }: \"${NAME}\"")
            } else if let Some(index) = source
                .lines()
                .take(at.line)
                .position(|line| line.contains('\u{a0}'))
            {
                let line = index + 1;
                problem.hint(format!(
                    "replace each no-break space, starting on line {line}"
                ))
            } else {
                problem
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_names_the_line_of_a_no_break_space() {
        let problem = load_yaml("vip:\u{a0}10.0.0.10\nhosts: []\n").unwrap_err();
        assert!(problem.hint.unwrap().ends_with("line 1"));
    }

    #[test]
    fn many_hosts_can_share_one_anchor() {
        let hosts = "- {ssh: *ssh}\n".repeat(1000);
        let text = format!("ssh: &ssh {{user: admin}}\nhosts:\n{hosts}");
        assert!(load_yaml(&text).unwrap().is_some());
    }
}
