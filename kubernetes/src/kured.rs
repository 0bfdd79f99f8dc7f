//! Detects kured, which by default reboots nodes without regard to smartup.

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use system::Result;

use super::api_error::api_failure;

/// A `DaemonSet` that runs kured on at least one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kured {
    namespace: String,
    name: String,
    has_blocking_selector: bool,
    locks_while_blocked: bool,
}

impl Kured {
    /// The pod label with which the operator keeps kured from rebooting a node during a pilot.
    pub const BLOCKING_LABEL: &str = "smartup/blocks-reboot";

    pub fn conflicts(&self, is_pilot: bool) -> bool {
        !is_pilot || !self.has_blocking_selector || self.locks_while_blocked
    }

    pub fn describe(&self) -> String {
        format!(
            "kured runs in DaemonSet {}/{}, and can reboot a node while smartup updates another node",
            self.namespace, self.name
        )
    }

    pub fn hint(&self, is_pilot: bool) -> String {
        if is_pilot && self.locks_while_blocked {
            return "for the pilot, upgrade kured to 1.14 or later, because kured 1.13 would keep \
                    its lock on a pilot node, and then reboot no other node"
                .into();
        }
        if is_pilot {
            return format!(
                "for the pilot, add `--blocking-pod-selector={}` to the flags of kured",
                Self::BLOCKING_LABEL
            );
        }

        format!(
            "uninstall kured once smartup patches all nodes and kured has uncordoned its node, \
             for example with `kubectl -n {} delete daemonset {}`",
            self.namespace, self.name
        )
    }

    /// Returns the risk and the remedy as one warning.
    pub fn warning(&self, is_pilot: bool) -> String {
        format!("{}; {}", self.describe(), self.hint(is_pilot))
    }
}

/// Returns the installations of kured in the cluster.
///
/// # Errors
/// Fails if the `DaemonSets` cannot be listed.
pub async fn find_kured(client: &Client) -> Result<Vec<Kured>> {
    let api = Api::<DaemonSet>::all(client.clone());
    let all = api
        .list(&ListParams::default())
        .await
        .map_err(|e| api_failure("cannot list the DaemonSets", &e))?;

    Ok(all
        .iter()
        .filter(|set| runs_kured(set))
        .map(|set| Kured {
            namespace: set.namespace().unwrap_or_default(),
            name: set.name_any(),
            has_blocking_selector: has_blocking_selector(set),
            locks_while_blocked: locks_while_blocked(set),
        })
        .collect())
}

/// The manifest and the chart of kured both name the container or the binary `kured`.
fn runs_kured(set: &DaemonSet) -> bool {
    let pod = set.spec.as_ref().and_then(|s| s.template.spec.as_ref());
    let mut containers = pod.iter().flat_map(|pod| &pod.containers);
    let has_pods = set
        .status
        .as_ref()
        .is_none_or(|s| s.desired_number_scheduled > 0);

    has_pods
        && containers.any(|container| {
            let binary = container.command.iter().flatten().next();
            container.name == "kured" || binary.is_some_and(|path| path.ends_with("/kured"))
        })
}

/// Only kured 1.13 acquires its lock before it looks for blocking pods.
fn locks_while_blocked(set: &DaemonSet) -> bool {
    let pod = set.spec.as_ref().and_then(|s| s.template.spec.as_ref());
    pod.iter()
        .flat_map(|pod| &pod.containers)
        .filter_map(|container| container.image.as_ref())
        .any(|image| image.contains("kured:1.13."))
}

/// kured reads its flags from the command line and from the environment.
fn has_blocking_selector(set: &DaemonSet) -> bool {
    let pod = set.spec.as_ref().and_then(|s| s.template.spec.as_ref());
    pod.iter().flat_map(|pod| &pod.containers).any(|container| {
        let values = container
            .env
            .iter()
            .flatten()
            .filter_map(|variable| variable.value.as_ref());
        container
            .command
            .iter()
            .chain(&container.args)
            .flatten()
            .chain(values)
            .any(|text| {
                text.trim_start_matches("--blocking-pod-selector=") == Kured::BLOCKING_LABEL
            })
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn finds_kured_under_any_name_unless_it_has_no_pods() {
        let api = FakeApi::default();
        for (name, binary, pods) in [
            ("logs", "/usr/bin/fluent-bit", 3),
            ("paused", "/usr/bin/kured", 0),
            ("reboots", "/usr/bin/kured", 3),
        ] {
            let pod = json!({ "containers": [{ "name": "main", "command": [binary] }] });
            api.put(
                &format!("/apis/apps/v1/namespaces/ops/daemonsets/{name}"),
                json!({ "spec": { "template": { "spec": pod } }, "status": { "desiredNumberScheduled": pods } }),
            );
        }

        let found = find_kured(&api.client()).await.unwrap();
        let warnings: Vec<_> = found.iter().map(|kured| kured.warning(false)).collect();
        insta::assert_snapshot!(warnings.concat(), @"kured runs in DaemonSet ops/reboots, and can reboot a node while smartup updates another node; uninstall kured once smartup patches all nodes and kured has uncordoned its node, for example with `kubectl -n ops delete daemonset reboots`");
    }

    #[tokio::test]
    async fn only_a_pilot_with_the_blocking_selector_has_no_conflict() {
        for (image, flag, conflicts) in [
            (
                "kured:1.14.0",
                "--blocking-pod-selector=smartup/blocks-reboot",
                false,
            ),
            (
                "kured:1.13.2",
                "--blocking-pod-selector=smartup/blocks-reboot",
                true,
            ),
            (
                "kured:1.14.0",
                "--blocking-pod-selector=app=db,smartup/blocks-reboot",
                true,
            ),
        ] {
            let api = FakeApi::default();
            let pod =
                json!({ "containers": [{ "name": "kured", "image": image, "args": [flag] }] });
            api.put(
                "/apis/apps/v1/namespaces/ops/daemonsets/kured",
                json!({ "spec": { "template": { "spec": pod } } }),
            );

            let found = find_kured(&api.client()).await.unwrap();
            assert_eq!(found[0].conflicts(true), conflicts, "{image} {flag}");
            assert!(found[0].conflicts(false));
        }
    }
}
