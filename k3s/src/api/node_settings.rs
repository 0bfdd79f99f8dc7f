//! Reads the settings that k3s reports in the annotations of a Node.

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kubernetes::api_failure;
use system::Result;

use crate::config::{EffectiveSettings, NODE_ARGS, NODE_ENV};

/// Returns the settings with which k3s last started on a node, from the annotations of the Node.
/// Returns `None` if the Node or its `k3s.io/node-args` annotation is missing.
///
/// # Errors
/// Fails if the API request fails or an annotation is malformed.
pub async fn reported_settings(
    client: &kube::Client,
    node: &str,
) -> Result<Option<EffectiveSettings>> {
    let found = Api::<Node>::all(client.clone())
        .get_opt(node)
        .await
        .map_err(|e| api_failure(&format!("cannot read the Node {node}"), &e))?;
    let annotations = found
        .and_then(|found| found.metadata.annotations)
        .unwrap_or_default();
    let Some(args) = annotations.get(NODE_ARGS) else {
        return Ok(None);
    };
    let env = annotations.get(NODE_ENV).map_or("{}", String::as_str);
    EffectiveSettings::from_annotations(args, env)
        .map(Some)
        .map_err(|e| e.within(format!("cannot read the k3s settings of the Node {node}")))
}
