//! Parses one config file of k3s.
//!
//! The parser works on YAML events, because serde discards the quoting of a scalar and rejects
//! duplicate keys. k3s depends on the quoting and accepts duplicates.

use std::collections::BTreeMap;
use std::path::Path;

use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle, StrInput};
use system::{Context as _, Error, Result};

use super::scalar;

/// The maximum total size, in bytes, of the text that the YAML aliases in one k3s config file may
/// expand to.
const MAX_ALIAS_BYTES: usize = 1 << 20;

/// One top-level key of a k3s config file, together with its value.
pub(super) struct Entry {
    /// The name of the k3s setting in the config file, without a trailing `+`.
    pub(super) key: String,
    /// True if the key in the k3s config file ends with `+`, which appends the value to the earlier
    /// value instead of replacing it.
    pub(super) appends: bool,
    pub(super) value: Value,
}

/// The value of a key in a k3s config file, in the form that k3s passes to its flags: null, text or
/// a list. Text has no surrounding whitespace.
#[derive(Clone)]
pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<String>),
}

/// Parses a k3s config file, and returns the top-level entries of the first YAML document in their
/// order, including duplicates. `path` is used only in the error.
pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<Entry>> {
    let options = granit_parser::options! { emit_comments: false };
    let mut reader = Reader {
        events: Parser::new_from_str_with_options(text.trim_start_matches('\u{feff}'), options),
        anchors: BTreeMap::new(),
        alias_bytes: 0,
    };

    let pairs = reader.document().map_err(|e| {
        Error::invalid(format!(
            "cannot parse the k3s config file {}",
            path.display()
        ))
        .because(e)
    })?;
    Ok(pairs
        .into_iter()
        .map(|(key, node)| Entry {
            key: key.text.strip_suffix('+').unwrap_or(&key.text).to_owned(),
            appends: key.text.ends_with('+'),
            value: node.value,
        })
        .collect())
}

/// A YAML node in each form that k3s can use, depending on the position of the node.
#[derive(Clone)]
struct Node {
    /// The representation of the YAML node when the node is the value of a top-level key in a k3s
    /// config file.
    value: Value,
    /// The representation of the YAML node when the node is a key, or an item of a top-level list.
    text: String,
    /// The representation of the YAML node when the node is nested more deeply than an item of a
    /// top-level list, in Go's default format.
    nested: String,
}

impl Node {
    fn null() -> Self {
        Self {
            value: Value::Null,
            text: String::new(),
            nested: "<nil>".to_owned(),
        }
    }

    fn scalar(nested: String) -> Self {
        let text = nested.trim().to_owned();
        Self {
            value: Value::Text(text.clone()),
            text,
            nested,
        }
    }

    /// Creates a list node. k3s reduces a list within a list to its first item.
    fn list(items: &[Self]) -> Self {
        let first = items
            .first()
            .filter(|first| !matches!(first.value, Value::Null));
        let nested: Vec<&str> = items.iter().map(|item| item.nested.as_str()).collect();
        Self {
            value: Value::List(items.iter().map(|item| item.text.clone()).collect()),
            text: first.map_or("", |first| first.nested.trim()).to_owned(),
            nested: format!("[{}]", nested.join(" ")),
        }
    }

    /// Creates a map node. k3s passes a map to the flag as text.
    fn map(pairs: &[(Self, Self)]) -> Self {
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(key, value)| format!("{{{} {}}}", key.nested, value.nested))
            .collect();
        Self::scalar(format!("[{}]", pairs.join(" ")))
    }
}

/// A reader that builds [`Node`] values from the events of a YAML parser. The parser limits the
/// nesting depth, and thereby the recursion.
struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
    alias_bytes: usize,
}

impl<'a> Reader<'a> {
    fn event(&mut self) -> Result<Event<'a>> {
        match self.events.next() {
            Some(result) => Ok(result.context("invalid YAML")?.0),
            None => Err(Error::invalid("the document is incomplete")),
        }
    }

    fn document(&mut self) -> Result<Vec<(Node, Node)>> {
        loop {
            match self.event()? {
                Event::StreamStart { .. } | Event::DocumentStart { .. } => {}
                Event::StreamEnd { .. } => return Ok(Vec::new()),
                Event::MappingStart { .. } => return self.pairs(),
                other => {
                    return match self.node(other)?.value {
                        Value::Null => Ok(Vec::new()),
                        Value::Text(_) | Value::List(_) => {
                            Err(Error::invalid("the top level must be a map"))
                        }
                    };
                }
            }
        }
    }

    /// Reads the remaining key-value pairs of a YAML map. Skips merge keys (`<<`), because k3s
    /// ignores them.
    fn pairs(&mut self) -> Result<Vec<(Node, Node)>> {
        let mut pairs = Vec::new();
        while let Some(key) = self.child()? {
            let value = self.child()?.unwrap_or_else(Node::null);
            if key.text != "<<" {
                pairs.push((key, value));
            }
        }
        Ok(pairs)
    }

    /// Reads the next node of a list or map. Returns `None` at the end of the collection.
    fn child(&mut self) -> Result<Option<Node>> {
        match self.event()? {
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => Ok(None),
            event => self.node(event).map(Some),
        }
    }

    /// Reads the complete YAML node that starts with the parser event `event`.
    fn node(&mut self, event: Event<'a>) -> Result<Node> {
        let (anchor, node) = match event {
            Event::Alias { anchor_id, .. } => return self.alias(anchor_id),
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let is_typed = tag.map_or(matches!(style, ScalarStyle::Plain { .. }), |tag| {
                    tag.core_suffix().is_some_and(|name| name != "str")
                });
                let node = if is_typed {
                    scalar::resolve(&value).map_or_else(Node::null, Node::scalar)
                } else {
                    Node::scalar(value.into_owned())
                };
                (anchor_id, node)
            }
            Event::SequenceStart { anchor_id, .. } => {
                let mut items = Vec::new();
                while let Some(item) = self.child()? {
                    items.push(item);
                }
                (anchor_id, Node::list(&items))
            }
            Event::MappingStart { anchor_id, .. } => (anchor_id, Node::map(&self.pairs()?)),
            _ => return Err(Error::invalid("the document is incomplete")),
        };

        // The parser numbers anchors from 1.
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize) -> Result<Node> {
        let node = self
            .anchors
            .get(&anchor)
            .ok_or_else(|| Error::invalid("an alias refers to a node that contains the alias"))?;
        self.alias_bytes += node.nested.len();
        if self.alias_bytes > MAX_ALIAS_BYTES {
            return Err(Error::invalid("the aliases expand to more than 1 MiB"));
        }
        Ok(node.clone())
    }
}
