//! The requests that commands store in an annotation of the `UpdateManager`.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{FixRequest, add_new};

/// The request of one command. A single object holds the request, so that all nodes enter the canary
/// order together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixRollout {
    /// Names of the nodes that receive the request. An empty set selects all nodes.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    pub request: FixRequest,
}

impl FixRollout {
    pub fn selects(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.contains(node)
    }

    /// Returns true if both requests differ at most in their time and their progress.
    pub fn has_same_work(&self, other: &Self) -> bool {
        self.nodes == other.nodes
            && self.request.evict_jobs == other.request.evict_jobs
            && self.request.targets().eq(other.request.targets())
    }

    /// Returns true if both values are the same request, before or after its release.
    pub fn is_same(&self, other: &Self) -> bool {
        self.request.at == other.request.at && self.has_same_work(other)
    }
}

/// The requests in [`crate::names::FIX_ANNOTATION`] or [`crate::names::LOOKUP_ANNOTATION`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FixRollouts(pub Vec<FixRollout>);

#[derive(Serialize, Deserialize)]
struct Annotation {
    #[serde(flatten)]
    first: FixRollout,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    joined: Vec<FixRollout>,
}

impl FixRollouts {
    /// Returns the requests in the annotation `key`. Ignores an invalid value.
    pub fn read(annotations: &BTreeMap<String, String>, key: &str) -> Self {
        let stored = annotations
            .get(key)
            .and_then(|text| serde_json::from_str::<Annotation>(text).ok());
        Self(
            stored.map_or_default(|stored| {
                std::iter::once(stored.first).chain(stored.joined).collect()
            }),
        )
    }

    /// Returns the value of the annotation, or `None` if there is no request.
    pub fn to_annotation(&self) -> Option<String> {
        let (first, joined) = self.0.split_first()?;
        let annotation = Annotation {
            first: first.clone(),
            joined: joined.to_vec(),
        };
        Some(serde_json::json!(annotation).to_string())
    }

    pub fn remove_expired(&mut self, now: Timestamp) {
        self.0.retain(|rollout| now < rollout.request.expires_at());
    }

    /// Combines the valid requests that select `node`, so that one update serves all of them.
    pub fn request_for(&self, node: &str, now: Timestamp) -> Option<FixRequest> {
        let mut requests = self
            .0
            .iter()
            .filter(|rollout| rollout.selects(node) && now < rollout.request.expires_at())
            .map(|rollout| &rollout.request);

        let mut all = requests.next()?.clone();
        for request in requests {
            let since = all.since.get_or_insert_with(|| all.at.clone());
            since.0 = since.0.min(request.at.0);
            all.at.0 = all.at.0.max(request.at.0);
            add_new(&mut all.packages, &request.packages);
            add_new(&mut all.cves, &request.cves);
            all.security |= request.security;
            all.evict_jobs |= request.evict_jobs;
            all.install &= request.install;
        }
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_node_gets_only_the_valid_requests_that_select_it() {
        let (first, second) = ("2026-11-21T09:00:00Z", "2026-11-21T12:00:00Z");
        let all = json!({ "at": first, "security": true, "install": true });
        let named = json!({ "at": second, "packages": ["kubelet"], "install": false });
        let stored = json!([{ "request": all }, { "nodes": ["h1"], "request": named }]);
        let rollouts = FixRollouts(from_value(stored).unwrap());

        let annotations = BTreeMap::from([("key".to_owned(), rollouts.to_annotation().unwrap())]);
        assert_eq!(FixRollouts::read(&annotations, "key"), rollouts);

        let request = |node, now: &str| json!(rollouts.request_for(node, now.parse().unwrap()));
        let both = json!({
            "at": second, "since": first, "packages": ["kubelet"], "security": true, "install": false,
        });
        assert_eq!(request("h1", second), both);
        assert_eq!(request("h2", second), all);
        assert_eq!(request("h1", "2026-11-21T12:30:00Z"), all);
        assert_eq!(request("h1", "2026-11-22T09:00:00Z"), json!(null));
    }
}
