//! Determines which upgrade Plan is due on a node.

use std::collections::BTreeMap;

use config::json::{metadata_of, spec_of, status_of};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt as _};
use serde::Deserialize as _;
use serde_json::Value;

use super::digest::release_digest;
use super::{PlanDrain, PlanRun, UpgradePlanSpec, UpgradePlanStatus, node_label};
use crate::api::{DrainSettings, PlanBackoff};
use crate::{LabelValue, MetadataKey, PodSelector};

/// The hostname label of a node. A Plan never selects a node without this label.
const HOSTNAME: &str = "kubernetes.io/hostname";
/// The value of a Plan's node label that excludes the node from the Plan.
const DISABLED: &str = "disabled";

/// An upgrade Plan as read from the Kubernetes API.
#[derive(Debug, Clone, PartialEq)]
pub struct ObservedPlan {
    pub namespace: String,
    pub name: String,
    /// The complete Plan object as JSON.
    pub object: Value,
    /// The spec of the Plan, or the error message if the spec cannot be parsed.
    pub spec: Result<UpgradePlanSpec, String>,
    /// The current status of the Plan. Empty if the status is missing or cannot be parsed.
    pub status: UpgradePlanStatus,
}

/// The version and hash that an upgrade Plan applies to the selected nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanRelease {
    /// The resolved version of the upgrade Plan in the form of an image tag, with `+` replaced by
    /// `-`.
    pub version: String,
    /// The hash of the version, service account and Secrets of the Plan, and of the fields listed
    /// in the annotation `upgrade.cattle.io/digest`.
    pub hash: String,
}

impl PlanRelease {
    /// Returns `text` with `$(LATEST_VERSION)` and `$(LATEST_HASH)` replaced by the release's
    /// values.
    fn expand(&self, text: &str) -> String {
        text.replace("$(LATEST_VERSION)", &self.version)
            .replace("$(LATEST_HASH)", &self.hash)
    }
}

/// The reason why the release of an upgrade Plan cannot be determined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanProblem {
    /// The spec of the upgrade Plan is invalid or refers to a missing Secret. Contains the error
    /// message.
    Invalid(String),
    /// The version of the upgrade Plan cannot be resolved, because the channel query failed or the
    /// spec sets neither a version nor a channel. Contains the error message.
    Unresolved(String),
    /// The version of the upgrade Plan is not known yet, because the Plan's release channel has not
    /// been queried.
    Awaited,
}

/// An upgrade Plan that is ready to run on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuePlan {
    /// The parts of the Plan that are stored in the node's update transaction.
    pub run: PlanRun,
    /// The maximum number of nodes on which the Plan may run at the same time.
    pub concurrency: u32,
}

impl ObservedPlan {
    /// Parses a Plan object. Tolerates unexpected content, because the object may have been written
    /// for another version of the API.
    pub fn from_object(object: Value) -> Self {
        let metadata: ObjectMeta = metadata_of(&object);
        Self {
            namespace: metadata.namespace.unwrap_or_default(),
            name: metadata.name.unwrap_or_default(),
            spec: UpgradePlanSpec::deserialize(spec_of::<Value>(&object))
                .map_err(|e| e.to_string()),
            status: status_of::<UpgradePlanStatus>(&object),
            object,
        }
    }

    pub fn is_being_deleted(&self) -> bool {
        let metadata: ObjectMeta = metadata_of(&self.object);
        metadata.deletion_timestamp.is_some()
    }

    /// Resolves the version and hash of the Plan. `secrets` maps the names of the Secrets in the
    /// Plan's namespace to digests. `channel` returns the latest result for a channel URL, or
    /// `None` if the URL has not been queried yet.
    ///
    /// # Errors
    /// Fails if the spec is invalid, a Secret is missing, or the version is not resolved.
    pub fn release(
        &self,
        secrets: &BTreeMap<String, String>,
        channel: impl FnOnce(&str) -> Option<Result<String, String>>,
    ) -> Result<PlanRelease, PlanProblem> {
        let spec = self
            .spec
            .as_ref()
            .map_err(|e| PlanProblem::Invalid(e.clone()))?;
        validate(spec).map_err(PlanProblem::Invalid)?;

        let digests: Vec<String> = spec
            .secrets
            .iter()
            .filter(|secret| !secret.ignore_updates)
            .map(|s| find_digest(secrets, &s.name))
            .collect::<Result<_, _>>()?;

        let version = match (spec.version.as_str(), spec.channel.as_str()) {
            ("", "") => {
                let message = "either version or channel is required";
                return Err(PlanProblem::Unresolved(message.into()));
            }
            ("", url) => channel(url)
                .ok_or(PlanProblem::Awaited)?
                .map_err(PlanProblem::Unresolved)?,
            (version, _) => version.to_owned(),
        };

        // An image tag cannot contain `+`.
        let version = version.replace('+', "-");
        let hash = release_digest(&self.object, &version, digests.into_iter());
        Ok(PlanRelease { version, hash })
    }
}

/// Returns the digest of the named Secret of an upgrade Plan from `secrets`. Fails if the Secret
/// does not exist.
fn find_digest(secrets: &BTreeMap<String, String>, name: &str) -> Result<String, PlanProblem> {
    secrets
        .get(name)
        .cloned()
        .ok_or_else(|| PlanProblem::Invalid(format!("Secret {name} not found")))
}

/// Returns the first Plan that is due on a node with the given labels and backoffs. A Plan is due
/// if the node is selected and lacks the release, no backoff applies, the Plan's window is open,
/// and the concurrency is not 0.
pub fn due_plan<'p>(
    plans: impl Iterator<Item = (&'p ObservedPlan, &'p PlanRelease)>,
    labels: &BTreeMap<String, String>,
    backoffs: &[PlanBackoff],
    now: Timestamp,
) -> Option<DuePlan> {
    plans
        .filter(|(plan, release)| {
            is_outstanding(plan, release, labels) && !is_in_backoff(plan, release, backoffs, now)
        })
        .find_map(|(plan, release)| {
            let spec = plan.spec.as_ref().ok()?;
            let is_open = spec
                .window
                .as_ref()
                .is_none_or(|window| window.contains(now).unwrap_or(false));
            (is_open && spec.concurrency > 0).then(|| DuePlan {
                run: plan_run(plan, spec, release),
                concurrency: spec.concurrency,
            })
        })
}

/// Returns true if the Plan's release failed on a node and the backoff has not expired yet.
fn is_in_backoff(
    plan: &ObservedPlan,
    release: &PlanRelease,
    backoffs: &[PlanBackoff],
    now: Timestamp,
) -> bool {
    backoffs.iter().any(|known| {
        known.plan == plan.name && known.hash == release.hash && known.backoff.not_before.0 > now
    })
}

/// Returns true if the Plan selects a node with the given labels and the node lacks the release.
pub(super) fn is_outstanding(
    plan: &ObservedPlan,
    release: &PlanRelease,
    labels: &BTreeMap<String, String>,
) -> bool {
    let Ok(spec) = &plan.spec else { return false };
    let applied_hash = labels.get(&node_label(&plan.name));
    labels.contains_key(HOSTNAME)
        && applied_hash.is_none_or(|hash| hash != DISABLED && *hash != release.hash)
        && spec
            .node_selector
            .as_ref()
            .is_some_and(|selector| selects_labels(selector, labels))
}

/// Returns true if the selector is valid and matches the given node labels.
fn selects_labels(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels))
}

fn plan_run(plan: &ObservedPlan, spec: &UpgradePlanSpec, release: &PlanRelease) -> PlanRun {
    let mut labels: BTreeMap<_, _> = spec
        .post_complete_labels
        .iter()
        .map(|(name, value)| (name.clone(), release.expand(value)))
        .collect();
    labels.insert(node_label(&plan.name), release.hash.clone());
    let drain = spec.drain.as_ref();
    PlanRun {
        namespace: plan.namespace.clone(),
        name: plan.name.clone(),
        version: release.version.clone(),
        hash: release.hash.clone(),
        has_prepare: spec.prepare.is_some(),
        cordon: spec.cordon || drain.is_some(),
        drain: drain.and_then(|drain| drain_settings(drain).ok()),
        drain_seconds: drain
            .and_then(|drain| drain_timeout(drain).ok()?)
            .map(whole_seconds),
        settle_seconds: parse_duration(&spec.post_complete_delay).map_or(0, whole_seconds),
        labels,
    }
}

fn validate(spec: &UpgradePlanSpec) -> Result<(), String> {
    if spec.upgrade.image.is_empty() {
        return Err("upgrade.image is required".into());
    }

    if let Some(selector) = &spec.node_selector {
        Selector::try_from(selector.clone()).map_err(|e| format!("nodeSelector: {e}"))?;
    }
    if let Some(drain) = &spec.drain {
        drain_settings(drain)?;
        drain_timeout(drain)?;
    }
    if let Some(window) = &spec.window {
        window
            .contains(Timestamp::UNIX_EPOCH)
            .map_err(|e| format!("window: {e}"))?;
    }

    parse_duration(&spec.post_complete_delay).map_err(|e| format!("postCompleteDelay: {e}"))?;
    for (name, value) in &spec.post_complete_labels {
        let release = PlanRelease {
            version: "v1".into(),
            hash: "a".into(),
        };
        let to_message = |e: config::InvalidInput| format!("postCompleteLabels: {e}");
        name.parse::<MetadataKey>().map_err(to_message)?;
        release
            .expand(value)
            .parse::<LabelValue>()
            .map_err(to_message)?;
    }

    Ok(())
}

/// Converts the drain settings of a Plan to the drain settings type of the `UpdateManager`.
fn drain_settings(drain: &PlanDrain) -> Result<DrainSettings, String> {
    if drain.delete_emptydir_data.is_some() && drain.delete_local_data.is_some() {
        return Err("drain: deleteEmptydirData and deleteLocalData are mutually exclusive".into());
    }
    if drain.ignore_daemon_sets == Some(false) {
        return Err(
            "drain.ignoreDaemonSets: false is not supported, because the update agent is a \
                    DaemonSet pod (remove the field)"
                .into(),
        );
    }

    Ok(DrainSettings {
        grace_period_seconds: drain.grace_period.and_then(|s| u32::try_from(s).ok()),
        delete_empty_dir_data: drain
            .delete_emptydir_data
            .or(drain.delete_local_data)
            .unwrap_or(true),
        force: drain.force,
        disable_eviction: drain.disable_eviction,
        skip_wait_for_delete_timeout_seconds: Some(drain.skip_wait_for_delete_timeout)
            .filter(|seconds| *seconds > 0),
        pod_selector: pod_selector(drain).map_err(|e| format!("drain.podSelector: {e}"))?,
        ..DrainSettings::default()
    })
}

/// Returns the selector for the pods that the drain of an upgrade Plan evicts, or `None` if the
/// drain evicts all pods. An empty label selector matches every pod.
fn pod_selector(drain: &PlanDrain) -> Result<Option<PodSelector>, String> {
    let selector = drain.pod_selector.clone().unwrap_or_default();
    let selector = Selector::try_from(selector).map_err(|e| e.to_string())?;
    if selector.selects_all() {
        return Ok(None);
    }
    selector
        .to_string()
        .parse::<PodSelector>()
        .map(Some)
        .map_err(|e| e.to_string())
}

fn drain_timeout(drain: &PlanDrain) -> Result<Option<SignedDuration>, String> {
    let time = match &drain.timeout {
        None => SignedDuration::ZERO,
        Some(IntOrString::Int(nanoseconds)) => SignedDuration::from_nanos((*nanoseconds).into()),
        Some(IntOrString::String(text)) => {
            parse_duration(text).map_err(|e| format!("drain.timeout: {e}"))?
        }
    };
    // In kubectl, 0 means no timeout.
    Ok(Some(time).filter(|time| !time.is_zero()))
}

/// Parses a non-negative duration in Go syntax, e.g. `1h30m`. An empty string means zero.
fn parse_duration(text: &str) -> Result<SignedDuration, String> {
    let time = match text {
        "" | "0" => Ok(SignedDuration::ZERO),
        text => text.parse::<SignedDuration>(),
    };
    match time {
        Ok(time) if !time.is_negative() => Ok(time),
        _ => Err(format!(
            "'{text}' is not a valid duration (e.g. 90s or 1h30m)"
        )),
    }
}

fn whole_seconds(time: SignedDuration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::{Reason, UpdateBackoff, UpdateFailure};

    /// Returns an upgrade Plan for tests, based on system-upgrade-controller's example for agent
    /// nodes. The fields of `overrides` replace fields of the spec.
    pub(in super::super) fn plan(name: &str, overrides: &Value) -> ObservedPlan {
        let mut spec = json!({
            "concurrency": 2,
            "version": "v1.37.3+k3s1",
            "nodeSelector": { "matchExpressions": [
                { "key": "k3s-upgrade", "operator": "Exists" },
                { "key": "k3s-upgrade", "operator": "NotIn", "values": ["disabled", "false"] },
            ] },
            "serviceAccountName": "system-upgrade",
            "prepare": { "image": "rancher/k3s-upgrade", "args": ["prepare", "k3s-server"] },
            "drain": { "force": true, "skipWaitForDeleteTimeout": 60 },
            "upgrade": { "image": "rancher/k3s-upgrade" },
        });
        for (key, value) in overrides.as_object().unwrap() {
            spec[key] = value.clone();
        }
        ObservedPlan::from_object(
            json!({ "metadata": { "namespace": "upgrades", "name": name }, "spec": spec }),
        )
    }

    pub(in super::super) fn labels(extra: &[(&str, &str)]) -> BTreeMap<String, String> {
        let defaults = [(HOSTNAME, "h1"), ("k3s-upgrade", "agent")];
        defaults
            .iter()
            .chain(extra)
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn release(plan: &ObservedPlan) -> PlanRelease {
        plan.release(&BTreeMap::new(), |_| None).unwrap()
    }

    #[test]
    fn an_empty_pod_selector_drains_all_pods() {
        let selected = |selector: Value| {
            let drain = PlanDrain::deserialize(json!({ "podSelector": selector })).unwrap();
            drain_settings(&drain)
                .unwrap()
                .pod_selector
                .as_ref()
                .map(ToString::to_string)
        };
        assert_eq!(selected(json!({})), None);
        assert_eq!(selected(json!({ "matchLabels": {} })), None);
        assert_eq!(
            selected(json!({ "matchLabels": { "app": "web" } })).as_deref(),
            Some("app=web")
        );
    }

    #[test]
    fn a_drain_can_ignore_daemon_sets_explicitly() {
        let drain = PlanDrain::deserialize(json!({ "ignoreDaemonSets": true })).unwrap();
        drain_settings(&drain).unwrap();
    }

    #[test]
    fn a_plan_is_due_until_the_node_has_its_release() {
        let plan = plan("k3s-agent", &json!({}));
        let release = release(&plan);
        assert_eq!(release.version, "v1.37.3-k3s1");
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(1000);
        let due = |labels: &BTreeMap<String, String>, backoffs: &[PlanBackoff]| {
            due_plan([(&plan, &release)].into_iter(), labels, backoffs, now)
        };
        let found = due(&labels(&[]), &[]).unwrap();
        assert!(found.run.has_prepare && found.run.cordon && found.concurrency == 2);
        let drain = found.run.drain.as_ref().unwrap();
        assert!(drain.force && drain.delete_empty_dir_data);
        assert_eq!(drain.skip_wait_for_delete_timeout_seconds, Some(60));
        let label = node_label("k3s-agent");
        assert_eq!(found.run.labels[&label], release.hash);
        for value in [release.hash.as_str(), "disabled"] {
            assert!(due(&labels(&[(&label, value)]), &[]).is_none(), "{value}");
        }
        assert!(due(&labels(&[(&label, "older")]), &[]).is_some());
        assert!(due(&labels(&[("k3s-upgrade", "false")]), &[]).is_none());
        assert!(due(&BTreeMap::new(), &[]).is_none());

        let backoff = |hash: &str| PlanBackoff {
            plan: "k3s-agent".into(),
            hash: hash.into(),
            backoff: UpdateBackoff {
                cause_gone: false,
                host_suspected: false,
                only_reboot: false,
                due_digest: None,
                failure: UpdateFailure {
                    reason: Reason::CommandFailed,
                    check: None,
                    message: String::new(),
                    at: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(now),
                },
                not_before: k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
                    now + SignedDuration::from_hours(1),
                ),
                failure_count: 1,
            },
        };
        assert!(due(&labels(&[]), &[backoff(&release.hash)]).is_none());
        assert!(
            due(&labels(&[]), &[backoff("older")]).is_some(),
            "another release"
        );
    }

    #[test]
    fn an_invalid_or_unresolved_plan_reports_the_reason() {
        let problem = |overrides: Value| {
            let plan = plan("p", &overrides);
            let channel = |_: &str| Some(Err("connection refused".to_owned()));
            match plan.release(&BTreeMap::new(), channel) {
                Ok(release) => panic!("{release:?}"),
                Err(PlanProblem::Invalid(message)) => format!("invalid: {message}"),
                Err(PlanProblem::Unresolved(message)) => format!("unresolved: {message}"),
                Err(PlanProblem::Awaited) => "awaited".into(),
            }
        };
        let both = json!({ "deleteEmptydirData": true, "deleteLocalData": true });
        let problems = [
            problem(json!({ "version": "" })),
            problem(json!({ "version": "", "channel": "https://example.com" })),
            problem(json!({ "upgrade": {} })),
            problem(json!({ "secrets": [{ "name": "s" }] })),
            problem(json!({ "drain": both })),
            problem(json!({ "drain": { "ignoreDaemonSets": false } })),
            problem(json!({ "drain": { "timeout": "soon" } })),
            problem(json!({ "window": { "days": ["someday"] } })),
            problem(json!({ "postCompleteDelay": "-5s" })),
            problem(
                json!({ "nodeSelector": { "matchExpressions": [{ "key": "a", "operator": "Is" }] } }),
            ),
        ];
        insta::assert_snapshot!(problems.join("\n"), @"
        unresolved: either version or channel is required
        unresolved: connection refused
        invalid: upgrade.image is required
        invalid: Secret s not found
        invalid: drain: deleteEmptydirData and deleteLocalData are mutually exclusive
        invalid: drain.ignoreDaemonSets: false is not supported, because the update agent is a DaemonSet pod (remove the field)
        invalid: drain.timeout: 'soon' is not a valid duration (e.g. 90s or 1h30m)
        invalid: window: 'someday' is not a valid day of the week (e.g. monday)
        invalid: postCompleteDelay: '-5s' is not a valid duration (e.g. 90s or 1h30m)
        invalid: nodeSelector: failed to parse value as expression: Invalid expression operator
        ");
    }
}
