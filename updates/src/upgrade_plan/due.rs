//! Which Plan is due on a node.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt as _};
use serde::Deserialize as _;
use serde_json::Value;

use super::digest::release_digest;
use super::{PlanBackoff, PlanDrain, PlanRun, UpgradePlanSpec, UpgradePlanStatus, node_label};
use crate::api::DrainSettings;
use crate::{LabelValue, MarkName, PodSelector};

/// A Plan never selects a node without this label.
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Value of a node's label with which a Plan leaves it alone.
const DISABLED: &str = "disabled";

/// A Plan as it is in the API.
#[derive(Debug, Clone, PartialEq)]
pub struct ObservedPlan {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// All of the object.
    pub object: Value,
    /// Spec, or the reason why it is not understood.
    pub spec: Result<UpgradePlanSpec, String>,
    /// Status that it has.
    pub status: UpgradePlanStatus,
}

/// Release that a Plan brings to its nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanRelease {
    /// Version, as a tag of an image has it.
    pub version: String,
    /// Hash of all that makes the release.
    pub hash: String,
}

impl PlanRelease {
    /// A text with the release in the place of its variables.
    fn expand(&self, text: &str) -> String {
        text.replace("$(LATEST_VERSION)", &self.version)
            .replace("$(LATEST_HASH)", &self.hash)
    }
}

/// Reason why a Plan has no release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanProblem {
    /// The spec cannot be, and why.
    Invalid(String),
    /// The newest version cannot be found out, and why.
    Unresolved(String),
    /// The channel has not been asked yet.
    Awaited,
}

/// A Plan that is due on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuePlan {
    /// Part of the Plan that the node's update will keep.
    pub run: PlanRun,
    /// Number of nodes on which it may be under way at once.
    pub concurrency: u32,
}

impl ObservedPlan {
    /// Reads a Plan; one that was written by another version of its API may say anything.
    pub fn from_object(object: Value) -> Self {
        Self {
            namespace: metadata_text(&object, "namespace"),
            name: metadata_text(&object, "name"),
            spec: UpgradePlanSpec::deserialize(&object["spec"]).map_err(|e| e.to_string()),
            status: UpgradePlanStatus::deserialize(&object["status"]).unwrap_or_default(),
            object,
        }
    }

    /// Release of the Plan. `secrets` are the digests of the Secrets in its namespace, by name;
    /// `channel` is what a URL said last.
    ///
    /// # Errors
    /// Why it has none.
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
        let counted = spec.secrets.iter().filter(|secret| !secret.ignore_updates);
        let digests: Vec<String> = counted
            .map(|s| find_digest(secrets, &s.name))
            .collect::<Result<_, _>>()?;
        let version = match (spec.version.as_str(), spec.channel.as_str()) {
            ("", "") => {
                let why = "either version or channel is required";
                return Err(PlanProblem::Unresolved(why.into()));
            }
            ("", url) => channel(url)
                .ok_or(PlanProblem::Awaited)?
                .map_err(PlanProblem::Unresolved)?,
            (version, _) => version.to_owned(),
        };
        // a tag of an image has no plus
        let version = version.replace('+', "-");
        let hash = release_digest(&self.object, &version, digests.into_iter());
        Ok(PlanRelease { version, hash })
    }
}

/// Text of a field of an object's metadata; empty where there is none.
fn metadata_text(object: &Value, field: &str) -> String {
    object["metadata"][field]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Digest of a Secret that a Plan names.
fn find_digest(secrets: &BTreeMap<String, String>, name: &str) -> Result<String, PlanProblem> {
    secrets
        .get(name)
        .cloned()
        .ok_or_else(|| PlanProblem::Invalid(format!("Secret {name} not found")))
}

/// The first of these Plans that is due on a node with these labels. `backoffs` are the node's.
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

/// True if a Plan's release failed on a node, and is not to be tried again yet.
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

/// True if a Plan is for a node with these labels, which does not have its release.
pub(super) fn is_outstanding(
    plan: &ObservedPlan,
    release: &PlanRelease,
    labels: &BTreeMap<String, String>,
) -> bool {
    let Ok(spec) = &plan.spec else { return false };
    let has = labels.get(&node_label(&plan.name));
    labels.contains_key(HOSTNAME)
        && has.is_none_or(|hash| hash != DISABLED && *hash != release.hash)
        && spec
            .node_selector
            .as_ref()
            .is_some_and(|selector| selects_labels(selector, labels))
}

/// True if a selector is valid, and finds a node with these labels.
fn selects_labels(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels))
}

fn plan_run(plan: &ObservedPlan, spec: &UpgradePlanSpec, release: &PlanRelease) -> PlanRun {
    let more = spec.post_complete_labels.iter();
    let mut labels: BTreeMap<_, _> = more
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
        let bad = |e: cluster::InvalidInput| format!("postCompleteLabels: {e}");
        name.parse::<MarkName>().map_err(bad)?;
        release.expand(value).parse::<LabelValue>().map_err(bad)?;
    }
    Ok(())
}

/// The same rules as the `UpdateManager` has them.
fn drain_settings(drain: &PlanDrain) -> Result<DrainSettings, String> {
    if drain.delete_emptydir_data.is_some() && drain.delete_local_data.is_some() {
        return Err("drain: deleteEmptydirData and deleteLocalData are mutually exclusive".into());
    }
    Ok(DrainSettings {
        grace_period_seconds: drain.grace_period.and_then(|s| u32::try_from(s).ok()),
        delete_empty_dir_data: drain
            .delete_emptydir_data
            .or(drain.delete_local_data)
            .unwrap_or(true),
        ignore_daemon_sets: drain.ignore_daemon_sets.unwrap_or(true),
        force: drain.force,
        disable_eviction: drain.disable_eviction,
        skip_wait_for_delete_timeout_seconds: Some(drain.skip_wait_for_delete_timeout)
            .filter(|seconds| *seconds > 0),
        pod_selector: pod_selector(drain).map_err(|e| format!("drain.podSelector: {e}"))?,
        ..DrainSettings::default()
    })
}

/// Returns `None` if the drain evicts all pods. An empty label selector matches every pod.
fn pod_selector(drain: &PlanDrain) -> Result<Option<PodSelector>, String> {
    let selector = drain.pod_selector.clone().unwrap_or_default();
    let selector = Selector::try_from(selector).map_err(|e| e.to_string())?;
    if selector.selects_all() {
        return Ok(None);
    }
    let parsed = selector.to_string().parse::<PodSelector>();
    parsed.map(Some).map_err(|e| e.to_string())
}

fn drain_timeout(drain: &PlanDrain) -> Result<Option<SignedDuration>, String> {
    let time = match &drain.timeout {
        None => SignedDuration::ZERO,
        Some(IntOrString::Int(nanoseconds)) => SignedDuration::from_nanos((*nanoseconds).into()),
        Some(IntOrString::String(text)) => {
            parse_duration(text).map_err(|e| format!("drain.timeout: {e}"))?
        }
    };
    // 0 is kubectl's "for ever"
    Ok(Some(time).filter(|time| !time.is_zero()))
}

/// A duration as Go writes it: 1h30m.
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

    /// As system-upgrade-controller's own examples have it for agents.
    pub(in super::super) fn plan(name: &str, more: &Value) -> ObservedPlan {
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
        for (key, value) in more.as_object().unwrap() {
            spec[key] = value.clone();
        }
        ObservedPlan::from_object(
            json!({ "metadata": { "namespace": "upgrades", "name": name }, "spec": spec }),
        )
    }

    pub(in super::super) fn labels(more: &[(&str, &str)]) -> BTreeMap<String, String> {
        let own = [(HOSTNAME, "h1"), ("k3s-upgrade", "agent")];
        own.iter()
            .chain(more)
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
            let settings = drain_settings(&drain).unwrap();
            settings.pod_selector.as_ref().map(ToString::to_string)
        };
        assert_eq!(selected(json!({})), None);
        assert_eq!(selected(json!({ "matchLabels": {} })), None);
        assert_eq!(
            selected(json!({ "matchLabels": { "app": "web" } })).as_deref(),
            Some("app=web")
        );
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
        for has in [release.hash.as_str(), "disabled"] {
            assert!(due(&labels(&[(&label, has)]), &[]).is_none(), "{has}");
        }
        assert!(due(&labels(&[(&label, "older")]), &[]).is_some());
        assert!(due(&labels(&[("k3s-upgrade", "false")]), &[]).is_none());
        assert!(due(&BTreeMap::new(), &[]).is_none());

        let backoff = |hash: &str| PlanBackoff {
            plan: "k3s-agent".into(),
            hash: hash.into(),
            backoff: UpdateBackoff {
                failure: UpdateFailure {
                    reason: Reason::PlanFailed,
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
    fn a_plan_that_cannot_be_says_why() {
        let why = |more: Value| {
            let plan = plan("p", &more);
            let channel = |_: &str| Some(Err("connection refused".to_owned()));
            match plan.release(&BTreeMap::new(), channel) {
                Ok(release) => panic!("{release:?}"),
                Err(PlanProblem::Invalid(why)) => format!("invalid: {why}"),
                Err(PlanProblem::Unresolved(why)) => format!("unresolved: {why}"),
                Err(PlanProblem::Awaited) => "awaited".into(),
            }
        };
        let both = json!({ "deleteEmptydirData": true, "deleteLocalData": true });
        let said = [
            why(json!({ "version": "" })),
            why(json!({ "version": "", "channel": "https://example.com" })),
            why(json!({ "upgrade": {} })),
            why(json!({ "secrets": [{ "name": "s" }] })),
            why(json!({ "drain": both })),
            why(json!({ "drain": { "timeout": "soon" } })),
            why(json!({ "window": { "days": ["someday"] } })),
            why(json!({ "postCompleteDelay": "-5s" })),
            why(
                json!({ "nodeSelector": { "matchExpressions": [{ "key": "a", "operator": "Is" }] } }),
            ),
        ];
        insta::assert_snapshot!(said.join("\n"), @"
        unresolved: either version or channel is required
        unresolved: connection refused
        invalid: upgrade.image is required
        invalid: Secret s not found
        invalid: drain: deleteEmptydirData and deleteLocalData are mutually exclusive
        invalid: drain.timeout: 'soon' is not a valid duration (e.g. 90s or 1h30m)
        invalid: window: 'someday' is not a valid day of the week (e.g. monday)
        invalid: postCompleteDelay: '-5s' is not a valid duration (e.g. 90s or 1h30m)
        invalid: nodeSelector: failed to parse value as expression: Invalid expression operator
        ");
    }
}
