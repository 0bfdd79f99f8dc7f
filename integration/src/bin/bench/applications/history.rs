//! Evaluates the recorded changes of Kubernetes objects. All times come from `integration::clock`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use integration::requests::PodRequest;
use serde_json::Value;

/// One version of a watched object.
#[derive(Debug, Clone)]
pub struct Event {
    /// The time at which the first server reported the version.
    pub at: Duration,
    /// Whether the object no longer exists.
    pub is_deleted: bool,
    pub object: Arc<Value>,
}

/// Returns the string in `value`, or an empty string for any other type.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the elements of the array in `value`, or no elements for any other type.
pub fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or_default(Vec::as_slice)
}

/// Returns the `Ready` condition of a pod or a node, or null if the condition is absent.
pub fn ready_condition(object: &Value) -> &Value {
    elements(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == "Ready")
        .unwrap_or(&Value::Null)
}

/// Returns the name of the application of a pod, which is also the name of the pod's Service.
pub fn application(pod: &Value) -> &str {
    let labels = &pod["metadata"]["labels"];
    text(labels.get("app").unwrap_or(&labels["k8s-app"]))
}

pub fn service(slice: &Value) -> &str {
    text(&slice["metadata"]["labels"]["kubernetes.io/service-name"])
}

/// Returns true unless an endpoint is marked as not ready. kube-proxy uses the same rule.
pub fn is_ready(endpoint: &Value) -> bool {
    endpoint["conditions"]["ready"] != false
}

/// Returns each period in which an object was in a state, with that state. `states` returns the
/// states of one version of an object. A period that has not ended lasts until `Duration::MAX`.
pub fn periods<S: Ord + Clone>(
    events: &[Event],
    states: impl Fn(&Value) -> Vec<S>,
) -> Vec<(S, Range<Duration>)> {
    let mut open: BTreeMap<&str, BTreeMap<S, Duration>> = BTreeMap::new();
    let mut periods = Vec::new();
    for event in events {
        let current = if event.is_deleted {
            Vec::new()
        } else {
            states(&event.object)
        };

        let uid = text(&event.object["metadata"]["uid"]);
        let starts = open.entry(uid).or_default();
        starts.retain(|state, start| {
            let continues = current.contains(state);
            if !continues {
                periods.push((state.clone(), *start..event.at.max(*start)));
            }
            continues
        });
        for state in current {
            starts.entry(state).or_insert(event.at);
        }
    }

    let unfinished = open.into_values().flatten();
    periods.extend(unfinished.map(|(state, start)| (state, start..Duration::MAX)));
    periods
}

/// Returns each period in which a node was cordoned, with the name of the node.
pub fn cordons(nodes: &[Event]) -> Vec<(String, Range<Duration>)> {
    periods(nodes, |node| {
        let name = text(&node["metadata"]["name"]).to_owned();
        Vec::from_iter((node["spec"]["unschedulable"] == true).then_some(name))
    })
}

/// Returns true if the client sent `request` during one of the [`cordons`] of its own node.
pub fn is_from_cordoned_node(request: &PodRequest, cordons: &[(String, Range<Duration>)]) -> bool {
    cordons
        .iter()
        .any(|(node, period)| *node == request.node && period.contains(&request.sent_at))
}

/// Counts the pods of each Deployment that were evicted or otherwise deleted.
pub fn evictions(pods: &[Event]) -> BTreeMap<String, usize> {
    // A surge removes the owner from a pod before the eviction.
    let mut owners = BTreeMap::new();
    let mut deleted = BTreeSet::new();
    for event in pods {
        let metadata = &event.object["metadata"];
        let (uid, owner) = (text(&metadata["uid"]), &metadata["ownerReferences"][0]);
        if owner["kind"] == "ReplicaSet" {
            owners.insert(uid, text(&owner["name"]));
        }
        if event.is_deleted || metadata["deletionTimestamp"].is_string() {
            deleted.insert(uid);
        }
    }

    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for name in deleted.iter().filter_map(|uid| owners.get(uid).copied()) {
        // The name of a ReplicaSet is the name of the Deployment, followed by a hash.
        let deployment = name.rsplit_once('-').map_or(name, |(prefix, _)| prefix);
        *counts.entry(deployment.to_owned()).or_default() += 1;
    }
    counts
}

#[cfg(test)]
impl Event {
    /// Creates a version of an existing object, which was reported at `second`.
    pub fn at_second(second: u64, object: Value) -> Self {
        Self {
            at: Duration::from_secs(second),
            is_deleted: false,
            object: Arc::new(object),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_period_ends_only_with_a_change_of_the_same_object() {
        let event = |second, uid: &str, states: &[&str]| {
            Event::at_second(second, json!({"metadata": {"uid": uid}, "states": states}))
        };
        let events = [
            event(1, "a", &["x"]),
            event(2, "b", &["y"]),
            event(3, "a", &["x"]),
            event(4, "a", &[]),
        ];

        let found = periods(&events, |object| {
            elements(&object["states"])
                .iter()
                .map(|state| text(state).to_owned())
                .collect()
        });
        let at = Duration::from_secs;
        assert_eq!(
            found,
            [
                ("x".to_owned(), at(1)..at(4)),
                ("y".to_owned(), at(2)..Duration::MAX)
            ]
        );
    }

    #[test]
    fn each_deleted_pod_counts_once_for_its_deployment() {
        let owned = |uid: &str| {
            let owners = [json!({"kind": "ReplicaSet", "name": "my-web-5d9c"})];
            json!({"metadata": {"uid": uid, "ownerReferences": owners}})
        };
        let released = json!({"metadata": {"uid": "a", "deletionTimestamp": "t"}});
        let events = [owned("a"), owned("b"), released.clone(), released];
        let events = events.map(|pod| Event::at_second(0, pod));
        assert_eq!(
            evictions(&events),
            BTreeMap::from([("my-web".to_owned(), 1)])
        );
    }
}
