//! Node labels and taints, validated by the rules of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::{is_dns_label, string_serde};

/// The labels and taints that cluster.yaml specifies for a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAttributes {
    pub labels: BTreeMap<LabelKey, LabelValue>,
    pub taints: BTreeSet<Taint>,
}

impl NodeAttributes {
    /// Returns true if there are no labels and no taints.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.taints.is_empty()
    }

    /// Returns these labels and taints merged with `other`. `other` takes precedence for labels
    /// with the same key, and for taints with the same key and effect.
    #[must_use]
    pub fn overridden_by(&self, other: &Self) -> Self {
        let mut merged = self.clone();
        merged.labels.extend(other.labels.clone());
        merged
            .taints
            .retain(|taint| !other.taints.iter().any(|o| o.is_same_kind(taint)));
        merged.taints.extend(other.taints.iter().cloned());
        merged
    }
}

/// The key of a label or a taint, for example `disk` or `example.com/disk`.
///
/// The name consists of at most 63 letters, digits, `-`, `_` and `.`, and starts and ends with a
/// letter or a digit. An optional prefix consists of a DNS name and a slash (`IsQualifiedName` in
/// Kubernetes).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct LabelKey(String);

/// The value of a label or a taint. The value is empty, or follows the rules for the name part of a
/// [`LabelKey`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct LabelValue(String);

/// The keys of the node labels that the kubelet or k3s manages. Users cannot set these labels,
/// because those components would overwrite the value.
const SET_BY_KUBERNETES: [&str; 7] = [
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
    "node-role.kubernetes.io/etcd",
];

fn is_name(text: &str) -> bool {
    text.len() <= 63
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.ends_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn is_dns_name(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(is_dns_label)
}

impl FromStr for LabelKey {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let is_key = match s.split_once('/') {
            Some((prefix, name)) => is_dns_name(prefix) && is_name(name),
            None => is_name(s),
        };
        if is_key {
            Ok(Self(s.to_owned()))
        } else {
            Err(InvalidInput::new(
                "label",
                s,
                "must be a Kubernetes label key, for example disk or example.com/disk",
            ))
        }
    }
}

impl LabelValue {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for LabelValue {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.is_empty() || is_name(s) {
            Ok(Self(s.to_owned()))
        } else {
            Err(InvalidInput::new(
                "value",
                s,
                "must consist of at most 63 letters, digits, '-', '_' or '.', and must start and \
                 end with a letter or digit",
            ))
        }
    }
}

impl LabelKey {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the label key if users can set the label.
    ///
    /// # Errors
    /// Fails if the kubelet or k3s manages the label.
    pub fn require_settable(self) -> Result<Self, InvalidInput> {
        if SET_BY_KUBERNETES.contains(&self.as_str()) {
            return Err(InvalidInput::new(
                "label",
                &self,
                "this label is managed by the kubelet or k3s and cannot be overridden",
            ));
        }
        Ok(self)
    }
}

/// The effect of a taint on pods that do not tolerate the taint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaintEffect {
    /// No new pods are scheduled on the node.
    NoSchedule,
    /// New pods are scheduled on the node only if no other node is suitable.
    PreferNoSchedule,
    /// No new pods are scheduled on the node, and running pods are evicted.
    NoExecute,
}

impl TaintEffect {
    const ALL: [Self; 3] = [Self::NoSchedule, Self::PreferNoSchedule, Self::NoExecute];

    /// Returns the name of the taint effect in the Kubernetes API, for example `NoSchedule`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoSchedule => "NoSchedule",
            Self::PreferNoSchedule => "PreferNoSchedule",
            Self::NoExecute => "NoExecute",
        }
    }
}

/// A node taint in kubectl syntax: `dedicated=db:NoSchedule`, or `gpu:NoExecute` without a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Taint {
    pub key: LabelKey,
    /// Value of the taint, which can be empty.
    pub value: LabelValue,
    /// The effect of the taint on pods that do not tolerate the taint.
    pub effect: TaintEffect,
}

impl Taint {
    /// Returns true if both taints have the same key and effect. A node cannot have two such
    /// taints.
    pub fn is_same_kind(&self, other: &Self) -> bool {
        (&self.key, self.effect) == (&other.key, other.effect)
    }
}

impl FromStr for Taint {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let (rest, effect) = s.rsplit_once(':').ok_or_else(|| malformed_taint(s))?;
        let effect = TaintEffect::ALL
            .into_iter()
            .find(|e| e.as_str() == effect)
            .ok_or_else(|| malformed_taint(s))?;
        let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
        Ok(Self {
            key: key.parse()?,
            value: value.parse()?,
            effect,
        })
    }
}

/// Returns the error for a string that does not have the syntax of a taint.
fn malformed_taint(s: &str) -> InvalidInput {
    InvalidInput::new(
        "taint",
        s,
        "must have the form KEY[=VALUE]:EFFECT, where EFFECT is NoSchedule, PreferNoSchedule or \
         NoExecute",
    )
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let equals = if self.value.as_str().is_empty() {
            ""
        } else {
            "="
        };
        write!(
            f,
            "{}{equals}{}:{}",
            self.key,
            self.value,
            self.effect.as_str()
        )
    }
}

string_serde!(LabelKey);
string_serde!(LabelValue);
string_serde!(Taint);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_keys_and_values_follow_kubernetes_rules() {
        for good in [
            "disk",
            "example.com/disk",
            "a-b_c.D9",
            "node-role.kubernetes.io/worker",
        ] {
            assert_eq!(good.parse::<LabelKey>().unwrap().as_str(), good);
        }
        for bad in [
            "",
            "/disk",
            "example.com/",
            "Example.com/disk",
            "a/b/c",
            "-a",
            "a b",
            "a.",
            &"a".repeat(64),
            "a..b/c",
        ] {
            assert!(bad.parse::<LabelKey>().is_err(), "{bad}");
        }
        assert!(
            "kubernetes.io/hostname"
                .parse::<LabelKey>()
                .unwrap()
                .require_settable()
                .is_err()
        );
        assert!(
            "".parse::<LabelValue>().is_ok()
                && "ssd".parse::<LabelValue>().is_ok()
                && "a b".parse::<LabelValue>().is_err()
        );
    }

    #[test]
    fn valid_taints_round_trip() {
        for text in [
            "dedicated=db:NoSchedule",
            "gpu:NoExecute",
            "example.com/a=b:PreferNoSchedule",
        ] {
            assert_eq!(text.parse::<Taint>().unwrap().to_string(), text);
        }
        for bad in [
            "dedicated",
            "dedicated=db",
            "dedicated=db:noschedule",
            "=db:NoSchedule",
            "a=b=c:NoSchedule",
        ] {
            assert!(bad.parse::<Taint>().is_err(), "{bad}");
        }
    }

    #[test]
    fn host_attributes_override_shared_attributes() {
        let attributes = |labels: &[(&str, &str)], taints: &[&str]| NodeAttributes {
            labels: labels
                .iter()
                .map(|(k, v)| (k.parse().unwrap(), v.parse().unwrap()))
                .collect(),
            taints: taints.iter().map(|t| t.parse().unwrap()).collect(),
        };
        let common = attributes(
            &[("disk", "hdd"), ("site", "a")],
            &["x=1:NoSchedule", "x=1:NoExecute"],
        );
        let own = attributes(&[("disk", "ssd")], &["x=2:NoSchedule"]);
        assert_eq!(
            common.overridden_by(&own),
            attributes(
                &[("disk", "ssd"), ("site", "a")],
                &["x=1:NoExecute", "x=2:NoSchedule"]
            )
        );
    }
}
