//! Detects kured, which by default reboots nodes without regard to smartup.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Container;
use kube::api::{Api, ListParams, ObjectMeta};
use kube::{Client, ResourceExt as _};
use serde::Deserialize;
use serde_json::Value;
use system::Result;

use super::api_error::api_failure;

const SELECTOR_FLAG: &str = "--blocking-pod-selector";
/// The namespaces of kured's manifest and chart. Any tenant can imitate kured in another namespace.
const USUAL_NAMESPACES: [&str; 2] = ["kube-system", "kured"];

/// A `DaemonSet` that runs kured on at least one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kured {
    namespace: String,
    name: String,
    has_blocking_selector: bool,
    /// Only kured 1.13 acquires its lock before it looks for blocking pods.
    locks_while_blocked: bool,
    /// True while some pods have an earlier template, which can lack the selector.
    has_old_pods: bool,
    locks: Vec<KuredLock>,
}

/// The reason why smartup must neither drain nor reboot a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KuredObstacle {
    pub message: String,
    /// Complete sentences.
    pub remedy: String,
    /// True if an administrator probably knows the cause, or if the cause often ends by itself.
    pub is_expected: bool,
}

impl Kured {
    /// The pod label with which the operator keeps kured from rebooting a node.
    pub const BLOCKING_LABEL: &str = "smartup/blocks-reboot";

    /// Returns `None` unless `set`, whose name is `name`, runs kured.
    pub fn of(name: &str, set: &DaemonSet) -> Option<Self> {
        let pod = set.spec.as_ref()?.template.spec.as_ref()?;
        let container = pod.containers.iter().find(|own| is_kured(own))?;
        let (namespace, status) = (set.namespace()?, set.status.as_ref());

        // kured reboots through the host's PID namespace, which the admission control denies to a tenant.
        let has_pods = if USUAL_NAMESPACES.contains(&namespace.as_str()) {
            status.is_none_or(|status| status.desired_number_scheduled > 0)
        } else {
            pod.host_pid == Some(true)
                && status.is_some_and(|status| status.current_number_scheduled > 0)
        };

        let image = container.image.as_deref().unwrap_or_default();
        has_pods.then(|| Self {
            namespace,
            name: name.to_owned(),
            has_blocking_selector: has_blocking_selector(container),
            locks_while_blocked: image.contains("kured:1.13."),
            has_old_pods: status.is_some_and(|status| {
                status.updated_number_scheduled.unwrap_or(0) < status.current_number_scheduled
            }),
            locks: KuredLock::all_of(&set.metadata),
        })
    }

    /// Returns true if kured cannot run next to smartup without a change.
    pub fn conflicts(&self) -> bool {
        !self.has_blocking_selector || self.locks_while_blocked
    }

    pub fn describe(&self) -> String {
        let effect = if !self.has_blocking_selector {
            "can reboot a node while smartup updates another node"
        } else if self.locks_while_blocked {
            "keeps its lock on a node that smartup has blocked, so that no node reboots"
        } else {
            "reboots none of the nodes that smartup reboots"
        };
        format!(
            "kured runs in DaemonSet {}/{}, and {effect}",
            self.namespace, self.name
        )
    }

    pub fn hint(&self) -> String {
        let mut changes = Vec::new();
        if !self.has_blocking_selector {
            let label = Self::BLOCKING_LABEL;
            changes.push(format!(
                "add `{SELECTOR_FLAG}={label}` to the flags of kured"
            ));
        }
        if self.locks_while_blocked {
            changes.push("upgrade kured to 1.14 or later".to_owned());
        }

        let removal = format!(
            "uninstall kured once smartup patches all nodes and kured has uncordoned its node, \
             for example with `kubectl -n {} delete daemonset {}`",
            self.namespace, self.name
        );
        if changes.is_empty() {
            return removal;
        }
        format!("{}, or {removal}", changes.join(" and "))
    }

    /// Returns the effect and the remedy as one warning.
    pub fn warning(&self) -> String {
        let (effect, hint) = (self.describe(), self.hint());
        if self.has_blocking_selector {
            return format!("{effect}; {hint}");
        }
        format!("{effect}; smartup drains and reboots no node until you {hint}")
    }

    /// Returns the reason why smartup must neither drain nor reboot a node at `now`. A lock whose holder
    /// `is_node` concerns only that node.
    pub fn obstacle(
        &self,
        is_node: impl Fn(&str) -> bool,
        now: Timestamp,
    ) -> Option<KuredObstacle> {
        let (namespace, name) = (&self.namespace, &self.name);
        if !self.has_blocking_selector {
            return Some(KuredObstacle {
                message: self.describe(),
                remedy: format!("To allow drains and reboots, {}.", self.hint()),
                is_expected: false,
            });
        }

        let mut locks = self.locks.iter();
        if let Some(lock) = locks.find(|lock| !is_node(&lock.holder) && !lock.has_expired(now)) {
            return Some(KuredObstacle {
                message: format!(
                    "the lock of kured on DaemonSet {namespace}/{name} names no node (nodeID \"{:.64}\")",
                    lock.holder
                ),
                remedy: format!(
                    "To release the lock, run `kubectl -n {namespace} annotate daemonset {name} {}-`.",
                    KuredLock::ANNOTATION
                ),
                is_expected: true,
            });
        }

        self.has_old_pods.then(|| KuredObstacle {
            message: format!(
                "DaemonSet {namespace}/{name} has old pods of kured, which may not wait for smartup"
            ),
            remedy: "If the DaemonSet does not replace its old pods, delete them.".to_owned(),
            is_expected: true,
        })
    }
}

/// One holder of the lock that kured acquires before a drain (`pkg/daemonsetlock` in kured).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct KuredLock {
    /// The name of a node. An administrator stops kured with any other text, usually `manual`.
    #[serde(rename = "nodeID")]
    pub holder: String,
    pub created: Option<Timestamp>,
    /// Zero means no limit.
    #[serde(rename = "TTL")]
    ttl_nanos: i64,
}

impl KuredLock {
    /// The default of kured's `--lock-annotation`.
    pub const ANNOTATION: &str = "weave.works/kured-node-lock";

    /// Returns the holders of the lock on a `DaemonSet`. kured cannot acquire a lock that it cannot parse, so such
    /// a lock has one holder without a name.
    pub fn all_of(set: &ObjectMeta) -> Vec<Self> {
        let annotations = set.annotations.as_ref();
        let Some(text) = annotations.and_then(|all| all.get(Self::ANNOTATION)) else {
            return Vec::new();
        };
        Self::parse(text).unwrap_or_else(|_| vec![Self::default()])
    }

    fn parse(text: &str) -> serde_json::Result<Vec<Self>> {
        let lock: Value = serde_json::from_str(text)?;
        Ok(match lock.get("locks") {
            // The format with `--concurrency`.
            Some(locks) => Option::<Vec<Self>>::deserialize(locks)?.unwrap_or_default(),
            None => vec![Self::deserialize(&lock)?],
        })
    }

    pub fn ttl(&self) -> Option<SignedDuration> {
        (self.ttl_nanos > 0).then(|| SignedDuration::from_nanos(self.ttl_nanos))
    }

    fn has_expired(&self, now: Timestamp) -> bool {
        self.ttl().is_some_and(|ttl| {
            self.created
                .is_none_or(|created| now.duration_since(created) >= ttl)
        })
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

    let found = all.iter().filter_map(|set| Kured::of(&set.name_any(), set));
    Ok(found.collect())
}

/// The manifest and the chart of kured both name the container or the binary `kured`.
fn is_kured(container: &Container) -> bool {
    let binary = container.command.iter().flatten().next();
    container.name == "kured" || binary.is_some_and(|path| path.ends_with("/kured"))
}

/// Current releases of kured read most flags from the environment too, but ignore the variable for this flag.
fn has_blocking_selector(container: &Container) -> bool {
    let words = container.command.iter().chain(&container.args).flatten();
    let words: Vec<_> = words.flat_map(|word| word.splitn(2, '=')).collect();

    words.windows(2).any(|pair| match pair {
        [flag, selector] => {
            *flag == SELECTOR_FLAG && selector.trim_end_matches("=true") == Kured::BLOCKING_LABEL
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::{FakeApi, apply_merge_patch};
    use serde_json::json;

    use super::*;

    const SELECTOR: &str = "--blocking-pod-selector=smartup/blocks-reboot";

    /// Returns kured in `kube-system`, with the fields of `container`, and then with those of `set`.
    fn kured(mut container: Value, set: &Value) -> Kured {
        container["name"] = "kured".into();
        let mut all = json!({
            "metadata": { "namespace": "kube-system" },
            "spec": { "template": { "spec": { "containers": [container] } } },
        });
        apply_merge_patch(&mut all, set);
        Kured::of("kured", &serde_json::from_value(all).unwrap()).unwrap()
    }

    fn obstacle_of(kured: &Kured) -> Option<KuredObstacle> {
        let now = "2026-01-01T01:00:00Z".parse().unwrap();
        kured.obstacle(|name| name == "h1", now)
    }

    #[tokio::test]
    async fn finds_kured_under_any_name_if_its_pods_can_reboot_a_host() {
        let api = FakeApi::default();
        for (name, binary, host_pid, pods) in [
            ("logs", "/usr/bin/fluent-bit", true, 3),
            ("paused", "/usr/bin/kured", true, 0),
            ("tenant", "/usr/bin/kured", false, 3),
            ("reboots", "/usr/bin/kured", true, 3),
        ] {
            let pod = json!({ "hostPID": host_pid, "containers": [{ "name": "main", "command": [binary] }] });
            api.put(
                &format!("/apis/apps/v1/namespaces/ops/daemonsets/{name}"),
                json!({ "spec": { "template": { "spec": pod } }, "status": { "currentNumberScheduled": pods } }),
            );
        }

        let found = find_kured(&api.client()).await.unwrap();
        let warnings: Vec<_> = found.iter().map(Kured::warning).collect();
        insta::assert_snapshot!(warnings.concat(), @"kured runs in DaemonSet ops/reboots, and can reboot a node while smartup updates another node; smartup drains and reboots no node until you add `--blocking-pod-selector=smartup/blocks-reboot` to the flags of kured, or uninstall kured once smartup patches all nodes and kured has uncordoned its node, for example with `kubectl -n ops delete daemonset reboots`");
    }

    #[test]
    fn only_the_flag_with_the_label_blocks_kured() {
        let label = Kured::BLOCKING_LABEL;
        let variable = json!({ "name": "KURED_BLOCKING_POD_SELECTOR", "value": label });
        for (container, is_blocked) in [
            (json!({ "args": [SELECTOR] }), true),
            (json!({ "command": ["kured", SELECTOR_FLAG, label] }), true),
            (json!({ "args": [format!("{SELECTOR}=true")] }), true),
            (json!({ "args": [format!("{SELECTOR},app=db")] }), false),
            (json!({ "args": ["--drain-pod-selector", label] }), false),
            (json!({ "env": [variable] }), false),
        ] {
            let kured = kured(container.clone(), &json!({}));
            assert_eq!(kured.conflicts(), !is_blocked, "{container}");

            let obstacle = obstacle_of(&kured);
            assert_eq!(obstacle.is_none(), is_blocked, "{container}");
            assert!(obstacle.is_none_or(|own| !own.is_expected && own.remedy.contains(SELECTOR)));
        }
    }

    #[test]
    fn a_kured_that_locks_while_blocked_needs_an_upgrade() {
        let container = json!({ "image": "kured:1.13.2", "args": [SELECTOR] });
        let old = kured(container, &json!({}));

        assert!(old.conflicts());
        assert!(old.hint().starts_with("upgrade kured to 1.14"));
        assert_eq!(obstacle_of(&old), None);
    }

    #[test]
    fn a_lock_that_names_no_node_is_an_obstacle_until_it_expires() {
        let aged = |minutes: i64| json!({ "nodeID": "gone", "created": "2026-01-01T00:00:00Z", "TTL": minutes * 60_000_000_000 });
        let many = |locks: Value| json!({ "maxOwners": 2, "locks": locks }).to_string();

        for (lock, is_obstacle) in [
            (json!({ "nodeID": "manual" }).to_string(), true),
            (json!({ "nodeID": "h1" }).to_string(), false),
            (aged(61).to_string(), true),
            (aged(60).to_string(), false),
            (many(json!([{ "nodeID": "h1" }, aged(0)])), true),
            (many(json!([])), false),
            (many(Value::Null), false),
            ("{}".to_owned(), true),
            ("stop".to_owned(), true),
        ] {
            let set = json!({ "metadata": { "annotations": { (KuredLock::ANNOTATION): lock } } });
            let obstacle = obstacle_of(&kured(json!({ "args": [SELECTOR] }), &set));

            assert_eq!(obstacle.is_some(), is_obstacle, "{lock}");
            let command = "annotate daemonset kured weave.works/kured-node-lock-`";
            assert!(obstacle.is_none_or(|own| own.is_expected && own.remedy.contains(command)));
        }
    }

    #[test]
    fn the_selector_counts_only_after_all_pods_have_it() {
        for (updated, is_obstacle) in [(2, true), (3, false)] {
            let status = json!({ "desiredNumberScheduled": 3, "currentNumberScheduled": 3, "updatedNumberScheduled": updated });
            let kured = kured(json!({ "args": [SELECTOR] }), &json!({ "status": status }));

            assert!(!kured.conflicts());
            assert_eq!(obstacle_of(&kured).is_some(), is_obstacle, "{updated}");
        }
    }
}
