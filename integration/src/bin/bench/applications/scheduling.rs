//! Measures the time from the creation of a pod until the scheduler has bound the pod.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, anyhow};
use integration::clock::now;
use serde_json::{Value, json};

use super::api::Api;
use super::history::{Event, text};
use super::scene::node_of;

/// The API path of the collection in which the pods are created.
pub const PODS: &str = "/api/v1/namespaces/default/pods";
const INTERVAL: Duration = Duration::from_millis(500);
/// The label with the time of the first attempt to create a pod, in milliseconds.
const LABEL: &str = "requested-at";

/// Runs `work` while creating two pods per second through `api`, and then deletes the pods.
pub fn create_pods_during<T>(api: &Api, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let result = std::thread::scope(|scope| -> Result<T> {
        let (running, stopped) = mpsc::channel::<()>();
        let creator = scope.spawn(move || -> Result<()> {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                api.change("POST", PODS, Some(&pod(now())))?;
            }
            Ok(())
        });

        let result = work();
        drop(running);
        creator
            .join()
            .map_err(|_| anyhow!("the creator of the pods panicked"))??;
        result
    });

    api.change("DELETE", &format!("{PODS}?labelSelector={LABEL}"), None)?;
    result
}

/// The scheduler ignores the operating system of a pod. The kubelet rejects a Windows pod before
/// it creates a sandbox, so the pod uses almost no CPU time.
fn pod(requested_at: Duration) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": "scheduling-",
            "labels": {LABEL: requested_at.as_millis().to_string()},
        },
        "spec": {
            "os": {"name": "windows"},
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "none", "image": "none", "imagePullPolicy": "Never"}],
        },
    })
}

/// Maps the time at which each pod was requested to the time at which the pod was bound. The value
/// is `None` while the pod is not bound.
pub fn bindings(events: &[Event]) -> BTreeMap<Duration, Option<Duration>> {
    let mut bindings: BTreeMap<Duration, Option<Duration>> = BTreeMap::new();
    for event in events {
        if let Ok(milliseconds) = text(&event.object["metadata"]["labels"][LABEL]).parse() {
            let requested_at = Duration::from_millis(milliseconds);
            let bound_at = bindings.entry(requested_at).or_default();
            if !node_of(&event.object).is_empty() {
                bound_at.get_or_insert(event.at);
            }
        }
    }
    bindings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_bound_when_it_first_has_a_node() {
        let at = Duration::from_secs;
        let mut bound = pod(at(1));
        bound["spec"]["nodeName"] = "h1".into();
        let events = [
            Event::at_second(0, json!({"spec": {"nodeName": "h1"}})),
            Event::at_second(2, pod(at(1))),
            Event::at_second(3, pod(at(3))),
            Event::at_second(5, bound.clone()),
            Event::at_second(9, bound),
        ];
        assert_eq!(
            bindings(&events),
            BTreeMap::from([(at(1), Some(at(5))), (at(3), None)])
        );
    }
}
