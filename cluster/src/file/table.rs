//! A YAML mapping whose keys are taken one after the other.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use super::problem::{FileProblem, TextSpan, names_a_secret};
use super::tree::{YamlKey, YamlNode, YamlValue};
use crate::nearest_word;
use crate::payload::is_variable_name;

/// State of a reader: the text for snippets, the environment, and what has been found wrong so far.
pub(super) struct ValueReader<'a> {
    pub source: &'a str,
    pub env: &'a dyn Fn(&str) -> Option<String>,
    pub problems: Vec<FileProblem>,
}

/// A value and where it stands.
#[derive(Debug, Clone)]
pub(super) struct Located<T> {
    pub value: T,
    pub at: TextSpan,
}

impl ValueReader<'_> {
    pub fn report_problem(&mut self, at: TextSpan, message: impl Into<String>) {
        self.problems
            .push(FileProblem::new(self.source, at, message));
    }

    pub fn wrong_with_hint(
        &mut self,
        at: TextSpan,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.problems
            .push(FileProblem::new(self.source, at, message).hint(hint));
    }

    pub fn report_missing_value(&mut self, at: TextSpan, key: &str) {
        let message = format!("'{key}' has no value");
        self.wrong_with_hint(at, message, "set a value, or remove the key");
    }

    /// Reports that the mapping `parent` has a key that is not one of `known`.
    pub fn report_unknown_key(&mut self, key: &YamlKey, parent: &str, known: &[&str]) {
        let hint = if names_a_secret(&key.name) {
            "store secrets in separate files, and refer to them with `tokenFile`, \
             `vrrp.authPassFile` or `ssh.sudoPasswordFile`"
                .to_owned()
        } else if let Some(near) = nearest_word(&key.name, known.iter().copied()) {
            format!("did you mean '{near}'?")
        } else {
            format!("valid keys: {}", known.join(", "))
        };
        let message = format!("unknown key '{}' in {parent}", key.name);
        self.wrong_with_hint(key.at, message, hint);
    }

    /// The text of a scalar, variables replaced. What a variable holds is never read as YAML.
    pub fn scalar_text(&mut self, node: &YamlNode, what: &str) -> Option<String> {
        let text = match &node.value {
            YamlValue::Text(text) => text,
            YamlValue::Nothing => {
                self.report_missing_value(node.at, what);
                return None;
            }
            YamlValue::List(_) | YamlValue::Table(_) => {
                self.report_problem(node.at, format!("expected a single value for '{what}'"));
                return None;
            }
        };
        match replace_variables(text, self.env) {
            Ok(text) => Some(text),
            Err(e) => {
                let at = self.narrow_span(node.at, &e.found);
                self.wrong_with_hint(at, e.message, e.hint);
                None
            }
        }
    }

    /// Position of `part` within the line that `at` is on, from its column on; `at` itself where it
    /// does not.
    fn narrow_span(&self, at: TextSpan, part: &str) -> TextSpan {
        let line: Option<String> = self
            .source
            .split('\n')
            .nth(at.line - 1)
            .map(|l| l.chars().skip(at.column - 1).collect());
        match line.and_then(|l| l.find(part).map(|byte| l[..byte].chars().count())) {
            Some(offset) => TextSpan {
                column: at.column + offset,
                length: part.chars().count(),
                ..at
            },
            None => at,
        }
    }
}

/// A variable that cannot be replaced.
struct UnresolvedVariable {
    /// Text as it was found.
    found: String,
    message: String,
    hint: String,
}

/// Replaces each `${NAME}`; `$${` stands for `${`. What comes in is not looked at again.
fn replace_variables(
    text: &str,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<String, UnresolvedVariable> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        let (before, from) = rest.split_at(at);
        out.push_str(before);
        if let Some(after) = from.strip_prefix("$${") {
            out.push_str("${");
            rest = after;
        } else if let Some(inner) = from.strip_prefix("${") {
            let end = inner.find('}');
            let name = end.and_then(|end| inner.get(..end)).unwrap_or(inner);
            let found = from
                .get(..2 + name.len() + usize::from(end.is_some()))
                .unwrap_or(from)
                .to_owned();
            if end.is_none() || !is_variable_name(name) {
                return Err(UnresolvedVariable {
                    message: format!("invalid variable reference '{found}': expected ${{NAME}}"),
                    hint: "write `$${` for a literal `${`".into(),
                    found,
                });
            }
            match env(name) {
                Some(value) => out.push_str(&value),
                None => {
                    return Err(UnresolvedVariable {
                        message: format!("environment variable {name} is not set"),
                        hint: format!("export {name} before you run smartup"),
                        found,
                    });
                }
            }
            rest = inner.get(name.len() + 1..).unwrap_or_default();
        } else {
            out.push('$');
            rest = from.get(1..).unwrap_or_default();
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// A mapping whose keys are taken one after the other; what is left in the end is unknown.
pub(super) struct YamlTable {
    /// Thing that the table describes, as in `the host entry`.
    what: &'static str,
    pub at: TextSpan,
    entries: Vec<(YamlKey, YamlNode)>,
    known: Vec<&'static str>,
}

impl YamlTable {
    pub fn new(
        reader: &mut ValueReader<'_>,
        node: YamlNode,
        what: &'static str,
        example: &str,
    ) -> Option<Self> {
        if let YamlValue::Table(entries) = node.value {
            Some(Self {
                what,
                at: node.at,
                entries,
                known: Vec::new(),
            })
        } else {
            reader.wrong_with_hint(
                node.at,
                format!("{what} must be a mapping"),
                format!("set a value such as {example}"),
            );
            None
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the position of a key that has not been taken yet.
    pub fn key_span(&self, key: &str) -> Option<TextSpan> {
        let entry = self.entries.iter().find(|(k, _)| k.name == key);
        entry.map(|(k, _)| k.at)
    }

    /// Returns true if the value of `key` is a mapping.
    pub fn has_table(&self, key: &str) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|(k, node)| k.name == key && matches!(node.value, YamlValue::Table(_)))
    }

    /// Returns the remaining entries.
    pub fn into_entries(self) -> Vec<(YamlKey, YamlNode)> {
        self.entries
    }

    fn take_key(&mut self, key: &'static str) -> Option<YamlNode> {
        self.known.push(key);
        let index = self.entries.iter().position(|(k, _)| k.name == key)?;
        let (key, node) = self.entries.swap_remove(index);
        // nothing is nowhere; the key can be pointed at
        let at = if matches!(node.value, YamlValue::Nothing) {
            key.at
        } else {
            node.at
        };
        Some(YamlNode { at, ..node })
    }

    /// A value of any type that has a text form.
    pub fn take_value<T: FromStr<Err: Display>>(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
    ) -> Option<Located<T>> {
        self.take_parsed(reader, key, str::parse)
    }

    /// A value that must be there.
    pub fn take_required<T: FromStr<Err: Display>>(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        hint: &str,
    ) -> Option<Located<T>> {
        self.must_have(reader, key, hint);
        self.take_value(reader, key)
    }

    /// Reports a problem if the key is missing.
    pub fn must_have(&self, reader: &mut ValueReader<'_>, key: &str, hint: &str) {
        if self.key_span(key).is_none() {
            let message = format!("missing required key '{key}' in {}", self.what);
            reader.wrong_with_hint(self.at, message, hint);
        }
    }

    /// A value that `parse` makes of its text.
    pub fn take_parsed<T, E: Display>(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Option<Located<T>> {
        let node = self.take_key(key)?;
        parse_item(reader, &node, key, parse)
    }

    /// `true` or `false`.
    pub fn take_flag(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
    ) -> Option<Located<bool>> {
        self.take_parsed(reader, key, parse_flag)
    }

    /// The path of a file.
    pub fn take_path(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
    ) -> Option<Located<PathBuf>> {
        self.take_parsed(reader, key, parse_path)
    }

    /// Takes the path of a file, and reports a problem if the key is missing.
    pub fn required_path(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        hint: &str,
    ) -> Option<Located<PathBuf>> {
        self.must_have(reader, key, hint);
        self.take_path(reader, key)
    }

    /// A list of single values.
    pub fn take_list<T, E: Display>(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Option<Vec<T>> {
        let nodes = self.take_nodes(reader, key)?;
        Some(
            nodes
                .value
                .iter()
                .filter_map(|node| parse_item(reader, node, key, &parse))
                .map(|v| v.value)
                .collect(),
        )
    }

    /// A list of anything.
    pub fn take_nodes(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
    ) -> Option<Located<Vec<YamlNode>>> {
        let node = self.take_key(key)?;
        if let YamlValue::List(nodes) = node.value {
            return Some(Located {
                value: nodes,
                at: node.at,
            });
        }
        reader.wrong_with_hint(
            node.at,
            format!("'{key}' must be a list"),
            "write `[a, b]`, or start the line of each item with `- `",
        );
        None
    }

    /// A list of anything that must be there.
    pub fn required_nodes(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        hint: &str,
    ) -> Option<Located<Vec<YamlNode>>> {
        self.must_have(reader, key, hint);
        self.take_nodes(reader, key)
    }

    /// A mapping within.
    pub fn take_table(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        example: &str,
    ) -> Option<Self> {
        let node = self.take_key(key)?;
        Self::new(reader, node, key, example)
    }

    /// A mapping from keys of the user's own to single values; empty when it is not there.
    pub fn take_map<K: Ord, V: FromStr<Err: Display>, E: Display>(
        &mut self,
        reader: &mut ValueReader<'_>,
        key: &'static str,
        example: &str,
        parse_key: impl Fn(&str) -> Result<K, E>,
    ) -> BTreeMap<K, V> {
        let Some(table) = self.take_table(reader, key, example) else {
            return BTreeMap::new();
        };
        let mut map = BTreeMap::new();
        for (entry, node) in &table.entries {
            match parse_key(&entry.name) {
                Ok(name) => map.extend(
                    parse_item(reader, node, &entry.name, str::parse)
                        .map(|value| (name, value.value)),
                ),
                Err(e) => reader.report_problem(entry.at, e.to_string()),
            }
        }
        map
    }

    /// Reports all keys that nobody asked for.
    pub fn report_unknown_keys(self, reader: &mut ValueReader<'_>) {
        for (key, _) in &self.entries {
            reader.report_unknown_key(key, self.what, &self.known);
        }
    }
}

fn parse_item<T, E: Display>(
    reader: &mut ValueReader<'_>,
    node: &YamlNode,
    key: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Option<Located<T>> {
    let text = reader.scalar_text(node, key)?;
    match parse(&text) {
        Ok(value) => Some(Located { value, at: node.at }),
        Err(e) => {
            reader.report_problem(node.at, e.to_string());
            None
        }
    }
}

/// Parses `true` or `false`.
pub(super) fn parse_flag(text: &str) -> Result<bool, String> {
    text.parse()
        .map_err(|_| format!("invalid value '{text}': must be true or false"))
}

/// A path, which is not empty.
pub(super) fn parse_path(text: &str) -> Result<PathBuf, &'static str> {
    if text.is_empty() {
        Err("the path must not be empty")
    } else {
        Ok(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(text: &str) -> Result<String, String> {
        let env = |name: &str| match name {
            "A" => Some("1".to_owned()),
            "B_2" => Some("${A}".to_owned()),
            _ => None,
        };
        replace_variables(text, &env).map_err(|e| format!("{} at {}", e.message, e.found))
    }

    #[test]
    fn variables() {
        for (text, replaced) in [
            ("", ""),
            ("a", "a"),
            ("${A}", "1"),
            ("x${A}y${A}z", "x1y1z"),
            ("${B_2}", "${A}"),
            ("$${A}", "${A}"),
            ("$A $ $$ a$", "$A $ $$ a$"),
            ("ä${A}ö", "ä1ö"),
        ] {
            assert_eq!(with(text).unwrap(), replaced);
        }
        insta::assert_snapshot!(with("x${NO}").unwrap_err(), @"environment variable NO is not set at ${NO}");
        for bad in ["${", "${}", "${A", "${1}", "${A:-1}", "${a b}", "${ä}"] {
            assert!(with(bad).unwrap_err().contains("${NAME}"), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn text_without_dollars_stays(text in "[^$]*", value in ".*") {
            let env = |_: &str| Some(value.clone());
            assert_eq!(replace_variables(&text, &env).ok().as_deref(), Some(text.as_str()));
            assert_eq!(replace_variables(&format!("{text}${{X}}"), &env).ok(), Some(format!("{text}{value}")));
        }
    }
}
