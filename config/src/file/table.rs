//! Reads scalars, lists and mappings from the YAML tree, and collects the errors.

use std::collections::HashMap;
use std::fmt::Display;
use std::path::PathBuf;

use serde_json::Value;

use super::problem::{FileProblem, MAX_SHOWN, TextSpan, is_secret_key_name};
use super::tree::{YamlKey, YamlNode, YamlValue};
use crate::nearest_word;
use crate::payload::is_variable_name;

/// The parser state: the lines of the source text, the environment variables, and the errors found so
/// far.
pub(super) struct ValueReader<'a> {
    lines: Vec<&'a str>,
    env: &'a dyn Fn(&str) -> Option<String>,
    /// Returns the JSON schema of the whole file, which is needed only after an unknown key.
    schema: &'a dyn Fn() -> Value,
    /// The hint for each message about an unknown key. Each hint takes a search of the whole schema.
    key_hints: HashMap<String, String>,
    pub problems: Vec<FileProblem>,
}

/// A parsed value with its position in the config.
#[derive(Debug, Clone)]
pub(super) struct Located<T> {
    pub value: T,
    pub at: TextSpan,
}

impl<'a> ValueReader<'a> {
    pub fn new(
        source: &'a str,
        env: &'a dyn Fn(&str) -> Option<String>,
        schema: &'a dyn Fn() -> Value,
    ) -> Self {
        Self {
            lines: source.split('\n').collect(),
            env,
            schema,
            key_hints: HashMap::new(),
            problems: Vec::new(),
        }
    }

    pub fn report_problem(&mut self, at: TextSpan, message: impl Into<String>) {
        self.problems.push(FileProblem::new(at, message));
    }

    pub fn report_with_hint(
        &mut self,
        at: TextSpan,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.problems.push(FileProblem::new(at, message).hint(hint));
    }

    pub fn report_missing_value(&mut self, at: TextSpan, key: &str) {
        let message = format!("'{key}' has no value");
        self.report_with_hint(at, message, "set a value, or remove the key");
    }

    pub fn report_unknown_key(&mut self, key: &YamlKey, parent: &str, known: &[&str]) {
        let message = format!("unknown key '{}' in {parent}", key.name);
        if self.key_hints.len() < MAX_SHOWN && !self.key_hints.contains_key(&message) {
            let hint = self.hint_for_key(key, parent, known);
            self.key_hints.insert(message.clone(), hint);
        }

        let mut problem = FileProblem::new(key.at, &message);
        problem.hint = self.key_hints.get(&message).cloned();
        self.problems.push(problem);
    }

    fn hint_for_key(&self, key: &YamlKey, parent: &str, known: &[&str]) -> String {
        let file_key = format!("{}File", key.name);
        if is_secret_key_name(&key.name) {
            "store secrets in separate files, and refer to them with `tokenFile`, \
             `vrrp.authPassFile` or `ssh.sudoPasswordFile`"
                .to_owned()
        } else if known.contains(&file_key.as_str()) {
            format!("store the value in a separate file, and refer to the file with `{file_key}`")
        } else {
            let similar = nearest_word(&key.name, known.iter().copied());
            match (
                similar,
                describe_places(&(self.schema)(), &key.name, parent),
            ) {
                (Some(similar), None) => format!("did you mean '{similar}'?"),
                (Some(similar), Some(places)) => {
                    format!("did you mean '{similar}'? If not, move the key to {places}")
                }
                (None, Some(places)) => format!("move the key to {places}"),
                (None, None) => format!("valid keys: {}", known.join(", ")),
            }
        }
    }

    /// Returns the text of a scalar with environment variables expanded. The value of a variable is
    /// never parsed as YAML.
    pub fn scalar_text(&mut self, node: &YamlNode, description: &str) -> Option<String> {
        let text = match &node.value {
            YamlValue::Text(text) => text,
            YamlValue::Nothing => {
                self.report_missing_value(node.at, description);
                return None;
            }
            YamlValue::List(_) | YamlValue::Table(_) => {
                self.report_problem(
                    node.at,
                    format!("expected a single value for '{description}'"),
                );
                return None;
            }
        };

        match replace_variables(text, self.env) {
            Ok(text) => Some(text),
            Err(e) => {
                let at = self.narrow_span(node.at, &e.found);
                self.report_with_hint(at, e.message, e.hint);
                None
            }
        }
    }

    /// Returns the position of `part` on the line of `at`, searching from the column of `at`.
    /// Returns `at` if the line does not contain `part`.
    fn narrow_span(&self, at: TextSpan, part: &str) -> TextSpan {
        let line: Option<String> = self
            .lines
            .get(at.line - 1)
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

/// Names the mappings of `schema` that accept `key`, or returns `None` if there are none. The
/// mappings inside `parent` take precedence, and then the least nested mappings.
fn describe_places(schema: &Value, key: &str, parent: &str) -> Option<String> {
    const MAX_PLACES: usize = 3;

    let mut paths = find_mappings(schema, key, "");
    if paths.iter().any(|path| path.starts_with(parent)) {
        paths.retain(|path| path.starts_with(parent));
    }
    paths.sort_by_key(|path| (!path.is_empty(), path.matches('.').count()));

    let describe = |path: &String| match path.as_str() {
        "" => "the top level".to_owned(),
        path => format!("`{path}`"),
    };
    let places: Vec<_> = paths.iter().take(MAX_PLACES).map(describe).collect();
    (!places.is_empty()).then(|| places.join(" or "))
}

/// Returns the path of each mapping in `schema` that accepts `key`, such as `hosts[].ssh`. `path` is
/// the path of `schema` itself.
fn find_mappings(schema: &Value, key: &str, path: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        if name == key {
            found.push(path.to_owned());
        }
        let inner = format!("{path}.{name}");
        found.extend(find_mappings(field, key, inner.trim_start_matches('.')));
    }

    if let Some(items) = schema.get("items") {
        found.extend(find_mappings(items, key, &format!("{path}[]")));
    }
    for variant in schema["anyOf"].as_array().into_iter().flatten() {
        found.extend(find_mappings(variant, key, path));
    }
    found
}

/// The error for a variable reference that is malformed or names an unset variable.
struct UnresolvedVariable {
    /// The variable reference as written in the config.
    found: String,
    message: String,
    hint: String,
}

/// Replaces each `${NAME}` with the value of the environment variable, and `$${` with a literal
/// `${`. Substituted values are not expanded again.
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

/// A YAML mapping from which the parser removes one key at a time. The keys that remain at the end
/// are unknown keys.
pub(super) struct YamlTable {
    /// The name of the mapping in error messages, for example `the host entry`.
    description: &'static str,
    pub at: TextSpan,
    entries: Vec<(YamlKey, YamlNode)>,
    known: Vec<&'static str>,
}

impl YamlTable {
    pub fn new(
        reader: &mut ValueReader<'_>,
        node: YamlNode,
        description: &'static str,
        example: &str,
    ) -> Option<Self> {
        if let YamlValue::Table(entries) = node.value {
            Some(Self {
                description,
                at: node.at,
                entries,
                known: Vec::new(),
            })
        } else {
            reader.report_with_hint(
                node.at,
                format!("{description} must be a mapping"),
                format!("set a value such as {example}"),
            );
            None
        }
    }

    /// Returns the position of `key` in the config, or `None` if the key is absent or was already
    /// removed from the mapping.
    pub fn key_span(&self, key: &str) -> Option<TextSpan> {
        self.entries
            .iter()
            .find(|(k, _)| k.name == key)
            .map(|(k, _)| k.at)
    }

    /// Returns the entries of the YAML mapping that the parser has not removed.
    pub fn into_entries(self) -> Vec<(YamlKey, YamlNode)> {
        self.entries
    }

    /// Records `key` as a known key, removes the key, and returns its value.
    pub fn take_key(&mut self, key: &'static str) -> Option<YamlNode> {
        self.known.push(key);
        let index = self.entries.iter().position(|(k, _)| k.name == key)?;
        let (key, node) = self.entries.swap_remove(index);
        // A null value has no position, so errors point to the key instead.
        let at = if matches!(node.value, YamlValue::Nothing) {
            key.at
        } else {
            node.at
        };
        Some(YamlNode { at, ..node })
    }

    /// Reports an error with `hint` if the YAML mapping lacks the required key `key`.
    pub fn require_key(&self, reader: &mut ValueReader<'_>, key: &str, hint: &str) {
        if self.key_span(key).is_none() {
            let message = format!("missing required key '{key}' in {}", self.description);
            reader.report_with_hint(self.at, message, hint);
        }
    }

    /// Reports each key that the parser has not removed from the YAML mapping as unknown.
    pub fn report_unknown_keys(self, reader: &mut ValueReader<'_>) {
        for (key, _) in &self.entries {
            reader.report_unknown_key(key, self.description, &self.known);
        }
    }
}

/// Returns the items of the list `node`, which is the value of `key`. If `node` is not a list,
/// reports an error and returns `None`.
pub(super) fn list_items(
    reader: &mut ValueReader<'_>,
    node: YamlNode,
    key: &str,
) -> Option<Vec<YamlNode>> {
    if let YamlValue::List(items) = node.value {
        return Some(items);
    }
    reader.report_with_hint(
        node.at,
        format!("'{key}' must be a list"),
        "write `[a, b]`, or start the line of each item with `- `",
    );
    None
}

/// Converts the scalar `node`, which is the value of `key`, with the function `parse`. Reports an
/// invalid value.
pub(super) fn parse_item<T, E: Display>(
    reader: &mut ValueReader<'_>,
    node: &YamlNode,
    key: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Option<T> {
    let text = reader.scalar_text(node, key)?;
    match parse(&text) {
        Ok(value) => Some(value),
        Err(e) => {
            reader.report_problem(node.at, e.to_string());
            None
        }
    }
}

/// Parses a boolean in any letter case, because YAML allows `True` and `TRUE`.
pub(super) fn parse_flag(text: &str) -> Result<bool, String> {
    text.to_ascii_lowercase()
        .parse()
        .map_err(|_| format!("invalid value '{text}': must be true or false"))
}

/// Parses a path, which must not be empty.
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

    fn expand(text: &str) -> Result<String, String> {
        let env = |name: &str| match name {
            "A" => Some("1".to_owned()),
            "B_2" => Some("${A}".to_owned()),
            _ => None,
        };
        replace_variables(text, &env).map_err(|e| format!("{} at {}", e.message, e.found))
    }

    #[test]
    fn booleans_have_the_spellings_of_yaml() {
        assert_eq!(parse_flag("True"), Ok(true));
        assert_eq!(parse_flag("FALSE"), Ok(false));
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
            assert_eq!(expand(text).unwrap(), replaced);
        }
        insta::assert_snapshot!(expand("x${NO}").unwrap_err(), @"environment variable NO is not set at ${NO}");
        for bad in ["${", "${}", "${A", "${1}", "${A:-1}", "${a b}", "${ä}"] {
            assert!(expand(bad).unwrap_err().contains("${NAME}"), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn text_without_variables_is_unchanged(text in "[^$]*", value in ".*") {
            let env = |_: &str| Some(value.clone());
            assert_eq!(replace_variables(&text, &env).ok().as_deref(), Some(text.as_str()));
            assert_eq!(replace_variables(&format!("{text}${{X}}"), &env).ok(), Some(format!("{text}{value}")));
        }
    }
}
