//! The user's k3s settings, under the keys of k3s's config file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::K3sArg;
use crate::k3s_keys::{canonical, is_address_list, is_list, splits_at_commas};

/// The value of a k3s setting, as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum K3sValue {
    /// The single value of a k3s setting that is not a list.
    One(String),
    List(Vec<String>),
}

impl K3sValue {
    /// Returns the items of the value of a k3s setting. A single value is one item.
    pub fn items(&self) -> &[String] {
        match self {
            Self::One(item) => std::slice::from_ref(item),
            Self::List(items) => items,
        }
    }
}

/// k3s settings by key. Keys are stored in their long spelling, without dashes in front and without
/// a `+` at the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct K3sConfig(BTreeMap<String, K3sValue>);

impl K3sConfig {
    /// Converts flags to settings. As on the k3s command line, a repeated list flag adds an item,
    /// and any other repeated flag replaces the value. A flag without a value is `true`.
    pub fn from_args(args: &[K3sArg]) -> Self {
        let mut config = Self::default();
        for arg in args {
            let (key, value) = arg.setting();
            if is_list(key) {
                config.append(key, &[value.to_owned()]);
            } else {
                config.set(key, K3sValue::One(value.to_owned()));
            }
        }
        config
    }

    pub fn get(&self, key: &str) -> Option<&K3sValue> {
        self.0.get(canonical(key))
    }

    /// Returns the last item of the k3s setting `key`, which is the item that k3s uses for a single
    /// value. Returns `None` if the setting has no item.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.items(key).last().map(String::as_str)
    }

    /// Returns the items of the k3s setting `key`, split at commas if k3s splits them. Omits empty
    /// items.
    pub fn values(&self, key: &str) -> Vec<String> {
        let splits = splits_at_commas(key);
        self.items(key)
            .iter()
            .flat_map(|item| item.split(move |c| splits && c == ','))
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn items(&self, key: &str) -> &[String] {
        self.get(key).map_or_default(K3sValue::items)
    }

    /// Sets the k3s setting `key` without validation. A single item is stored as a list if the
    /// setting is a list, and as a single value otherwise, so that equal settings compare as equal.
    pub fn set(&mut self, key: &str, value: K3sValue) {
        let value = match value {
            K3sValue::One(item) if is_list(key) => K3sValue::List(vec![item]),
            K3sValue::List(items) if items.len() == 1 && !is_list(key) => {
                K3sValue::One(items.concat())
            }
            value => value,
        };
        self.0.insert(canonical(key).to_owned(), value);
    }

    /// Appends items to the k3s setting `key`, without duplicates. If a later item overrides a
    /// duplicate of the form `NAME=VALUE`, the duplicate moves to the end and takes effect again.
    pub fn append(&mut self, key: &str, items: &[String]) {
        let mut list = self.items(key).to_vec();
        for item in items {
            if list.iter().rfind(|old| item_name(old) == item_name(item)) != Some(item) {
                list.retain(|old| old != item);
                list.push(item.clone());
            }
        }
        if !list.is_empty() {
            self.set(key, K3sValue::List(list));
        }
    }

    /// Removes the k3s setting `key` and returns its value, or `None` if the setting was unset.
    pub fn remove(&mut self, key: &str) -> Option<K3sValue> {
        self.0.remove(canonical(key))
    }

    /// Merges the k3s settings `later` into these settings. Appends to lists, except for address
    /// lists, and replaces other values.
    pub fn merge(&mut self, later: &Self) {
        for (key, value) in later.iter() {
            if is_appended(key) {
                self.append(key, value.items());
            } else {
                self.set(key, value.clone());
            }
        }
    }

    /// Returns an iterator over the k3s settings, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &K3sValue)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the k3s settings as flags, with one flag of the form `--key=item` for each item.
    pub fn to_flags(&self) -> Vec<String> {
        self.iter()
            .flat_map(|(key, value)| {
                value
                    .items()
                    .iter()
                    .map(move |item| format!("--{key}={item}"))
            })
            .collect()
    }

    /// Returns the text of a k3s config drop-in, with one line per key and without a header.
    ///
    /// Every value is quoted, because k3s reads a plain `0644` as 420 and `yes` as true. A list
    /// other than an address list is written as `key+`, which keeps the items of earlier files.
    pub fn to_yaml(&self) -> String {
        let line = |(key, value): (&str, &K3sValue)| {
            let operator = if is_appended(key) { "+" } else { "" };
            let text = match value {
                K3sValue::One(item) => quote(item),
                K3sValue::List(items) => {
                    let items: Vec<String> = items.iter().map(|item| quote(item)).collect();
                    format!("[{}]", items.join(", "))
                }
            };
            format!("{key}{operator}: {text}\n")
        };
        self.iter().map(line).collect()
    }
}

fn is_appended(key: &str) -> bool {
    is_list(key) && !is_address_list(key)
}

/// Returns `NAME` for an item of the form `NAME=VALUE`, and otherwise the whole item.
fn item_name(item: &str) -> &str {
    item.split_once('=').map_or(item, |(name, _)| name)
}

/// Returns a JSON string that YAML 1.1 reads as the same text. In addition to the escapes that JSON
/// requires, escapes the characters that YAML forbids or treats as line breaks.
fn quote(text: &str) -> String {
    let escape = |c: char| {
        let is_special = matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        );
        if is_special || c.is_control() {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    let json = serde_json::Value::from(text).to_string();
    json.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(flags: &[&str]) -> K3sConfig {
        let args: Vec<K3sArg> = flags.iter().map(|flag| flag.parse().unwrap()).collect();
        K3sConfig::from_args(&args)
    }

    #[test]
    fn flags_become_keys() {
        let config = config(&[
            "--debug",
            "-d=/a",
            "--data-dir=/b",
            "-i=10.0.0.11",
            "--node-ip=fd00::11",
            "--disable=traefik,servicelb",
            "--kubelet-arg=feature-gates=A=true,B=true",
        ]);
        assert_eq!(config.value("debug"), Some("true"));
        assert_eq!(config.value("data-dir"), Some("/b"));
        assert_eq!(config.values("node-ip"), ["10.0.0.11", "fd00::11"]);
        assert_eq!(config.values("disable"), ["traefik", "servicelb"]);
        assert_eq!(config.values("kubelet-arg").len(), 1);
    }

    #[test]
    fn merging_appends_lists_and_replaces_other_values() {
        let mut merged = config(&["--disable=a", "--cluster-cidr=10.1.0.0/16", "--v=1"]);
        merged.merge(&config(&[
            "--disable=b",
            "--disable=a",
            "--cluster-cidr=10.2.0.0/16",
            "--v=2",
        ]));
        assert_eq!(
            merged.to_flags(),
            [
                "--cluster-cidr=10.2.0.0/16",
                "--disable=a",
                "--disable=b",
                "--v=2"
            ]
        );
    }

    #[test]
    fn an_overridden_item_can_take_effect_again() {
        let mut merged = config(&["--kubelet-arg=v=1", "--kubelet-arg=v=2"]);
        merged.merge(&merged.clone());
        assert_eq!(merged.values("kubelet-arg"), ["v=1", "v=2"]);
        merged.merge(&config(&["--kubelet-arg=v=1"]));
        assert_eq!(merged.values("kubelet-arg"), ["v=2", "v=1"]);
    }

    #[test]
    fn the_form_of_a_single_item_does_not_affect_equality() {
        let mut set = K3sConfig::default();
        set.set("disable", K3sValue::One("a".into()));
        set.set("d", K3sValue::List(vec!["/b".into()]));
        assert_eq!(set, config(&["--disable=a", "--data-dir=/b"]));
    }

    #[test]
    fn every_value_is_quoted() {
        let mut config = config(&[
            "--write-kubeconfig-mode=0644",
            "--node-name=yes",
            "--node-label=a: b",
            "--node-label=\"c\\",
            "--node-ip=10.0.0.11,fd00::11",
        ]);
        config.set("log", K3sValue::One("\n\u{85}\u{2028}".into()));
        let expected = r#"log: "\n\u0085\u2028"
node-ip: ["10.0.0.11,fd00::11"]
node-label+: ["a: b", "\"c\\"]
node-name: "yes"
write-kubeconfig-mode: "0644"
"#;
        assert_eq!(config.to_yaml(), expected);
    }
}
