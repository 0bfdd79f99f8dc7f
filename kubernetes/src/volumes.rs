//! Volumes that exist on one node only.

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
};
use kube::Client;
use kube::api::{Api, ListParams};
use system::{Error, Result};

use crate::api_error::describe_api_error;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The path of the node name field, which is the only field that `matchFields` of a node selector
/// supports.
const NAME_FIELD: &str = "metadata.name";

/// Returns the name of each `PersistentVolume` whose node affinity selects `node` and no other
/// node. A bound volume is listed as `namespace/name` of its claim.
///
/// # Errors
/// Fails if the volumes or the nodes cannot be listed.
pub async fn volumes_on(client: &Client, node: &str) -> Result<Vec<String>> {
    let list_error = |kind: &str, e: &kube::Error| {
        Error::failed(format!("cannot list the {kind}: {}", describe_api_error(e)))
    };

    let volumes = Api::<PersistentVolume>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(|e| list_error("PersistentVolumes", &e))?;
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(|e| list_error("nodes", &e))?;

    Ok(volumes
        .items
        .iter()
        .filter(|v| is_only_on(v, node, &nodes.items))
        .map(volume_name)
        .collect())
}

fn is_only_on(volume: &PersistentVolume, name: &str, nodes: &[Node]) -> bool {
    let Some(selector) = required_nodes(volume) else {
        return false;
    };

    let terms = &selector.node_selector_terms;
    let selected: Vec<&str> = nodes
        .iter()
        .filter(|node| is_selected(selector, node))
        .filter_map(|node| node.metadata.name.as_deref())
        .collect();
    if selected.is_empty() {
        // The Node object may already be deleted, while the data is still on the host.
        return terms.iter().any(|term| lists_name(term, name));
    }
    selected == [name]
}

pub(super) fn is_selected(selector: &NodeSelector, node: &Node) -> bool {
    selector
        .node_selector_terms
        .iter()
        .any(|term| selects(term, node))
}

/// Returns true if the node selector term selects `node`, by the same rules as the scheduler. An
/// empty term selects no node.
fn selects(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let labels = node.metadata.labels.as_ref();
    let name = node.metadata.name.as_ref();
    expressions
        .iter()
        .all(|rule| is_met(rule, labels.and_then(|all| all.get(&rule.key))))
        && fields
            .iter()
            .all(|rule| is_met(rule, if rule.key == NAME_FIELD { name } else { None }))
}

fn is_met(rule: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = rule.values.as_deref().unwrap_or_default();
    let is_listed = value.is_some_and(|value| values.contains(value));
    let number = |text: Option<&String>| text.and_then(|text| text.parse::<i64>().ok());
    let numbers = number(value).zip(number(values.first()));
    match rule.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(actual, bound)| actual > bound),
        "Lt" => numbers.is_some_and(|(actual, bound)| actual < bound),
        _ => false,
    }
}

/// Returns true if the node selector term lists `name` as a hostname or as a node name in an `In`
/// requirement.
fn lists_name(term: &NodeSelectorTerm, name: &str) -> bool {
    term.match_expressions
        .iter()
        .flatten()
        .chain(term.match_fields.iter().flatten())
        .filter(|rule| matches!(rule.key.as_str(), HOSTNAME_LABEL | NAME_FIELD))
        .filter(|rule| rule.operator == "In")
        .any(|rule| rule.values.iter().flatten().any(|value| value == name))
}

/// Returns the required node affinity of a volume, or `None` if the volume has no such affinity.
pub(super) fn required_nodes(volume: &PersistentVolume) -> Option<&NodeSelector> {
    volume
        .spec
        .as_ref()?
        .node_affinity
        .as_ref()?
        .required
        .as_ref()
}

fn volume_name(volume: &PersistentVolume) -> String {
    let claim = volume
        .spec
        .as_ref()
        .and_then(|s| s.claim_ref.as_ref())
        .and_then(|c| Some(format!("{}/{}", c.namespace.as_ref()?, c.name.as_ref()?)));
    claim.unwrap_or_else(|| volume.metadata.name.clone().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(terms: &[Value]) -> PersistentVolume {
        serde_json::from_value(json!({
            "metadata": { "name": "pvc-1" },
            "spec": {
                "claimRef": { "namespace": "default", "name": "data" },
                "nodeAffinity": { "required": { "nodeSelectorTerms": terms } }
            }
        }))
        .unwrap()
    }

    fn label(key: &str, operator: &str, values: &[&str]) -> Value {
        json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": values }] })
    }

    fn field(operator: &str, name: &str) -> Value {
        json!({ "matchFields": [{ "key": NAME_FIELD, "operator": operator, "values": [name] }] })
    }

    /// Returns the node whose removal loses the volume. The Node object of h3 is already deleted.
    fn owner(terms: &[Value]) -> Option<&'static str> {
        let nodes: Vec<Node> = serde_json::from_value(json!([
            { "metadata": { "name": "h1", "labels": {
                "kubernetes.io/hostname": "h1", "csi/node": "a", "disks": "1", "ssd": ""
            } } },
            { "metadata": { "name": "h2", "labels": {
                "kubernetes.io/hostname": "h2", "csi/node": "b", "disks": "10"
            } } },
        ]))
        .unwrap();
        ["h1", "h2", "h3"]
            .into_iter()
            .find(|name| is_only_on(&volume(terms), name, &nodes))
    }

    #[test]
    fn a_volume_belongs_to_the_only_node_that_its_affinity_selects() {
        for (term, expected) in [
            (label(HOSTNAME_LABEL, "In", &["h1"]), Some("h1")),
            (label(HOSTNAME_LABEL, "In", &["h1", "h2"]), None),
            (label("csi/node", "In", &["b"]), Some("h2")),
            (label("csi/node", "NotIn", &["b"]), Some("h1")),
            (label("ssd", "Exists", &[]), Some("h1")),
            (label("ssd", "DoesNotExist", &[]), Some("h2")),
            (label("disks", "Exists", &[]), None),
            (label("disks", "Gt", &["2"]), Some("h2")),
            (label("disks", "Lt", &["2"]), Some("h1")),
            (field("In", "h2"), Some("h2")),
            (field("NotIn", "h2"), Some("h1")),
        ] {
            assert_eq!(owner(std::slice::from_ref(&term)), expected, "{term}");
        }
        assert!(!is_only_on(&PersistentVolume::default(), "h1", &[]));
        assert_eq!(volume_name(&volume(&[])), "default/data");
    }

    #[test]
    fn a_node_must_meet_all_requirements_of_any_term() {
        assert_eq!(owner(&[field("In", "h1"), field("In", "h2")]), None);
        assert_eq!(owner(&[field("In", "h1"), json!({})]), Some("h1"));
        let mut both = label("disks", "Exists", &[]);
        both["matchFields"] = field("In", "h2")["matchFields"].clone();
        assert_eq!(owner(&[both]), Some("h2"));
    }

    #[test]
    fn a_deleted_node_is_matched_by_name() {
        assert_eq!(owner(&[label(HOSTNAME_LABEL, "In", &["h3"])]), Some("h3"));
        assert_eq!(owner(&[field("In", "h3")]), Some("h3"));
        assert_eq!(owner(&[label("csi/node", "In", &["c"])]), None);
    }
}
