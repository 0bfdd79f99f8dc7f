//! Selects and checks the nodes of a pilot.

use kube::Client;
use serde::Deserialize as _;
use serde_json::Value;
use system::{Context as _, Error, Result};
use updates_api::ObjectName;

/// The name of the field in the `UpdateManager` spec.
pub(super) const PILOT_NODES: &str = "pilotNodes";
/// The maximum number of node names in a hint.
const MAX_LISTED_NODES: usize = 10;

/// Returns the pilot nodes of an `UpdateManager`, or `None` if the field is unset.
pub fn pilot_of(manager: &Value) -> Result<Option<Vec<ObjectName>>> {
    let field = manager.get("spec").and_then(|spec| spec.get(PILOT_NODES));
    Option::<Vec<ObjectName>>::deserialize(field.unwrap_or(&Value::Null))
        .context("cannot parse pilotNodes in the UpdateManager")
}

/// Returns the `requested` nodes, or else those of the first of `managers` that sets the field.
/// Only an explicit empty list therefore ends a pilot.
pub(super) fn choose_pilot(
    requested: Option<&[ObjectName]>,
    managers: [Option<&Value>; 2],
) -> Result<Option<Vec<ObjectName>>> {
    if let Some(nodes) = requested {
        return Ok(Some(nodes.to_vec()));
    }

    for manager in managers.into_iter().flatten() {
        if let Some(nodes) = pilot_of(manager)? {
            return Ok(Some(nodes));
        }
    }
    Ok(None)
}

/// Checks that the nodes of a pilot exist, and that kured would wait for the operator.
pub(super) async fn check_pilot(client: &Client, pilot: &[ObjectName]) -> Result<()> {
    let nodes = kubernetes::list_nodes(client).await?;
    let known: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
    if let Some(unknown) = pilot.iter().find(|name| !known.contains(&name.as_str())) {
        let known = config::shorten_list(&known, MAX_LISTED_NODES, ", ");
        return Err(
            Error::invalid(format!("the pilot node {unknown} does not exist"))
                .hint(format!("name nodes that have joined the cluster: {known}")),
        );
    }

    let installations = kubernetes::find_kured(client).await?;
    match installations.iter().find(|kured| kured.conflicts()) {
        Some(kured) => Err(Error::refused(kured.describe()).hint(kured.hint())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_explicit_empty_list_ends_a_pilot() {
        let current = json!({ "spec": { PILOT_NODES: ["a"] } });
        let choose = |requested: Option<&[ObjectName]>, manifest: Option<&Value>| {
            json!(choose_pilot(requested, [manifest, Some(&current)]).unwrap())
        };

        assert_eq!(choose(None, None), json!(["a"]));
        assert_eq!(choose(None, Some(&json!({ "spec": {} }))), json!(["a"]));
        assert_eq!(choose(Some(&[]), None), json!([]));
        let switch = json!({ "spec": { PILOT_NODES: [] } });
        assert_eq!(choose(None, Some(&switch)), json!([]));
    }

    #[tokio::test]
    async fn an_unknown_node_is_an_error() {
        let api = FakeApi::default();
        api.put("/api/v1/nodes/a", json!({}));

        for (name, exists) in [("a", true), ("typo", false)] {
            let result = check_pilot(&api.client(), &[name.parse().unwrap()]).await;
            assert_eq!(result.is_ok(), exists, "{name}");
        }
    }
}
