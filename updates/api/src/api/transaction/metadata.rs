//! The node labels and annotations that an update overwrites.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::MetadataKey;
use crate::values::string_enum::choice;

choice! {
    /// Kind of node metadata: a label or an annotation.
    MetadataKind, "metadata kind", "Kind of node metadata." {
        /// A node label.
        #[default]
        Label = "label",
        /// A node annotation.
        Annotation = "annotation",
    }
}

// Stored here instead of on the Node, because a kubelet can write all annotations of its Node but
// only some labels.
/// Previous value of a node label or annotation that `hooks.nodeMetadata.during` overwrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OverwrittenMetadata {
    /// Whether the entry is a label or an annotation.
    pub kind: MetadataKind,
    /// Key of the label or annotation.
    pub name: MetadataKey,
    /// Previous value. Unset if the node did not have the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}
