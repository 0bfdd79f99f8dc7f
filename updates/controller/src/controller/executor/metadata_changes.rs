//! Changes to a node's labels and annotations during an update, as specified by
//! `hooks.nodeMetadata.before`, `hooks.nodeMetadata.during` and `hooks.nodeMetadata.after`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, ObjectMeta};
use updates_api::api::{MetadataKind, NodeMetadata, OverwrittenMetadata};

/// The labels and annotations to change on a node. A value of `None` removes the key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MetadataChanges {
    pub(super) labels: BTreeMap<String, Option<String>>,
    pub(super) annotations: BTreeMap<String, Option<String>>,
}

impl MetadataChanges {
    /// Returns true if no node label or annotation needs to be set or removed.
    pub(super) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }

    pub(super) fn with_metadata(mut self, metadata: &NodeMetadata) -> Self {
        self.labels.extend(
            metadata
                .labels
                .iter()
                .map(|(name, value)| (name.to_string(), Some(value.to_string()))),
        );
        self.annotations.extend(
            metadata
                .annotations
                .iter()
                .map(|(name, value)| (name.to_string(), Some(value.clone()))),
        );
        self
    }

    /// Returns the changes that set `metadata`, limited to the keys recorded in `overwritten`. A
    /// key that was added to the spec later is skipped, because that key would never be restored.
    pub(super) fn overwrite(overwritten: &[OverwrittenMetadata], metadata: &NodeMetadata) -> Self {
        let recorded = Self::restore(overwritten);
        let mut changes = Self::default().with_metadata(metadata);
        changes
            .labels
            .retain(|name, _| recorded.labels.contains_key(name));
        changes
            .annotations
            .retain(|name, _| recorded.annotations.contains_key(name));
        changes
    }

    /// Returns the changes that restore the values that `hooks.nodeMetadata.during` overwrote.
    pub(super) fn restore(overwritten: &[OverwrittenMetadata]) -> Self {
        Self {
            labels: former_values(overwritten, MetadataKind::Label),
            annotations: former_values(overwritten, MetadataKind::Annotation),
        }
    }
}

/// Returns the previous values of the overwritten labels or annotations, by key.
fn former_values(
    overwritten: &[OverwrittenMetadata],
    kind: MetadataKind,
) -> BTreeMap<String, Option<String>> {
    overwritten
        .iter()
        .filter(|entry| entry.kind == kind)
        .map(|entry| (entry.name.to_string(), entry.value.clone()))
        .collect()
}

/// Returns the node's current values of the labels and annotations that `metadata` would overwrite.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub(super) async fn find_overwritten(
    client: &Client,
    node: &str,
    metadata: &NodeMetadata,
) -> kube::Result<Vec<OverwrittenMetadata>> {
    if metadata.is_empty() {
        return Ok(Vec::new());
    }
    let found = Api::<Node>::all(client.clone())
        .get_metadata_opt(node)
        .await?;
    Ok(found.map_or_else(Vec::new, |node| {
        overwritten_metadata(&node.metadata, metadata)
    }))
}

fn overwritten_metadata(node: &ObjectMeta, metadata: &NodeMetadata) -> Vec<OverwrittenMetadata> {
    let labels = metadata.labels.keys().map(|name| OverwrittenMetadata {
        kind: MetadataKind::Label,
        name: name.key().clone(),
        value: metadata_value(node.labels.as_ref(), name.key().as_str()),
    });
    let annotations = metadata.annotations.keys().map(|name| OverwrittenMetadata {
        kind: MetadataKind::Annotation,
        name: name.key().clone(),
        value: metadata_value(node.annotations.as_ref(), name.key().as_str()),
    });
    labels.chain(annotations).collect()
}

/// Returns the value of a key in a node's labels or annotations.
fn metadata_value(entries: Option<&BTreeMap<String, String>>, name: &str) -> Option<String> {
    entries?.get(name).cloned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restores_the_previous_labels_and_annotations() {
        let metadata: NodeMetadata = serde_json::from_value(
            json!({ "labels": { "state": "away", "new": "yes" }, "annotations": { "note": "x" } }),
        )
        .unwrap();
        let node: ObjectMeta = serde_json::from_value(
            json!({ "labels": { "state": "ready", "other": "stays" }, "annotations": {} }),
        )
        .unwrap();
        let overwritten = overwritten_metadata(&node, &metadata);
        let restored = MetadataChanges::restore(&overwritten);
        assert_eq!(
            json!([restored.labels, restored.annotations]),
            json!([{ "state": "ready", "new": null }, { "note": null }])
        );
        assert_eq!(
            MetadataChanges::overwrite(&overwritten, &metadata),
            MetadataChanges::default().with_metadata(&metadata)
        );
        assert!(MetadataChanges::overwrite(&[], &metadata).is_empty());
        let after: NodeMetadata =
            serde_json::from_value(json!({ "labels": { "state": "patched" } })).unwrap();
        let both = restored.with_metadata(&after);
        assert_eq!(
            json!(both.labels),
            json!({ "state": "patched", "new": null })
        );
    }
}
