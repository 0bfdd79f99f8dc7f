//! Computes the values that the controller writes to the spec of each `NodeUpdate` and to the
//! status of the `UpdateManager`.

mod cause;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use sha2::{Digest as _, Sha256};
use updates_api::api::{
    AGENTS_REPORTING, Drain, FixGaps, HostRules, Installer, ItemsStatus, K3sRequest, NodeStatus,
    NodeSummary, NodeUpdate, NodeUpdateSpec, NodeUpdateStatus, Reason, SPEC_VALID, State,
    UpdateManagerSpec, make_condition,
};
use updates_api::names::{POLICY_LABEL, SUSPEND_LABEL};
use updates_api::suspension::label_end;
use updates_api::{
    AGENT_REPORT_TIMEOUT, NodePolicy, PatchStatus, StageRequest, UpdateStage, assign_stages,
};

pub use cause::{Cause, FixStatus, LastWait, Schedule, Start};

/// Returns true if the last report of an update agent is older than [`AGENT_REPORT_TIMEOUT`].
pub(crate) fn is_agent_silent(status: &NodeUpdateStatus, now: Timestamp) -> bool {
    now.duration_since(status.reported_at.0) > AGENT_REPORT_TIMEOUT
}

/// Data about a node from which the controller computes the `NodeUpdate` spec and the node status.
#[derive(Debug, Clone, Copy)]
pub struct StatusInput<'a> {
    pub name: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// `NodeUpdate` of the node. `None` if the object does not exist yet.
    pub update: Option<&'a NodeUpdate>,
}

impl<'a> StatusInput<'a> {
    /// Returns false for a node that keeps its own updater, because the node is outside the pilot or
    /// the update agent does not understand the node.
    pub fn is_managed(&self, spec: &UpdateManagerSpec) -> bool {
        spec.manages(self.name) && self.missing_fact().is_none()
    }

    pub(crate) fn missing_fact(&self) -> Option<&'a str> {
        self.update?.status.as_ref()?.missing_fact.as_deref()
    }

    /// Returns the stage that the node label requests. If the label is unset, returns the stage of
    /// the node's group, or `auto` if there is none. Returns `None` if the label value is invalid.
    fn requested_policy(&self, spec: Option<&UpdateManagerSpec>) -> Option<NodePolicy> {
        match self.labels.get(POLICY_LABEL) {
            Some(label) => label.parse().ok(),
            None => Some(self.group_policy(spec).unwrap_or_default()),
        }
    }

    fn group_policy(&self, spec: Option<&UpdateManagerSpec>) -> Option<NodePolicy> {
        spec?.groups.group_of(self.labels)?.stage
    }

    /// Returns the node's requested stage and previously assigned stage, as input for
    /// [`assign_stages`].
    fn stage_request(&self, spec: Option<&UpdateManagerSpec>) -> StageRequest {
        StageRequest {
            policy: self.requested_policy(spec).unwrap_or_default(),
            previous_stage: self.assigned_stage(),
        }
    }

    fn assigned_stage(&self) -> Option<UpdateStage> {
        self.update
            .map(|u| &u.spec)
            .filter(|spec| spec.requested_stage == NodePolicy::Auto)
            .map(|spec| spec.stage)
    }

    fn report(&self) -> Option<&'a NodeUpdateStatus> {
        self.update?.status.as_ref()
    }
}

/// Returns the desired `NodeUpdate` spec of each node, keyed by node name.
///
/// `manager` is the spec of the `UpdateManager` or its parse error, and `None` if no `UpdateManager` exists.
/// `check_requested` is the value of [`updates_api::names::CHECK_ANNOTATION`] on the `UpdateManager`.
/// Without a valid spec, no new check for updates is triggered. `k3s` maps node
/// names to the next k3s release. If `k3s` is `None`, each node keeps the current k3s request.
pub fn desired_specs<'a>(
    manager: Option<Result<&UpdateManagerSpec, &str>>,
    check_requested: Option<&str>,
    nodes: &[StatusInput<'a>],
    k3s: Option<&BTreeMap<String, K3sRequest>>,
) -> BTreeMap<&'a str, NodeUpdateSpec> {
    let spec = manager.and_then(Result::ok);
    let stage_requests: BTreeMap<_, _> = nodes
        .iter()
        .map(|node| (node.name, node.stage_request(spec)))
        .collect();
    let stages = assign_stages(&stage_requests);
    let check = spec.map(|spec| check_token(spec, check_requested));

    let desired_spec = |node: &StatusInput<'a>| {
        let k3s = match k3s {
            Some(all) => all.get(node.name).cloned(),
            None => node.update.and_then(|u| u.spec.k3s.clone()),
        };

        // A new k3s release changes the token, so that the node lists the release immediately.
        let check = check
            .as_ref()
            .map(|check| match &k3s {
                Some(request) => format!("{check}-{}", request.release),
                None => check.clone(),
            })
            .or_else(|| node.update.map(|u| u.spec.check.clone()))
            .unwrap_or_else(|| INITIAL_CHECK_TOKEN.into());

        let stage = *stages.get(node.name)?;
        let policy = stage_requests.get(node.name)?.policy;

        // `plan_updates` manages the updates in progress.
        let before = node.update.map(|u| &u.spec);
        let (download, transaction, retry, plan_backoffs) = before.map_or_default(|b| {
            (
                b.download.clone(),
                b.transaction.clone(),
                b.retry.clone(),
                b.plan_backoffs.clone(),
            )
        });
        Some((
            node.name,
            NodeUpdateSpec {
                stage,
                requested_stage: policy,
                check,
                host: host_rules(manager, node),
                withheld_kernels: before.map_or_default(|b| b.withheld_kernels.clone()),
                k3s,
                fix: None,
                lookup: None,
                download,
                transaction,
                broken_since: before.and_then(|b| b.broken_since.clone()),
                watch: before.and_then(|b| b.watch.clone()),
                finished_at: before.and_then(|b| b.finished_at.clone()),
                evidence: before.map_or_default(|b| b.evidence.clone()),
                retry,
                plan_backoffs,
                drain_blocker: before.and_then(|b| b.drain_blocker.clone()),
                job_wait: before.and_then(|b| b.job_wait.clone()),
                disrupted: before.map_or_default(|b| b.disrupted.clone()),
            },
        ))
    };

    nodes.iter().filter_map(desired_spec).collect()
}

/// Returns the settings for the update agent of `node`. [`Installer::Smartup`] disables the host's
/// own updater, so only a node that smartup is configured to patch gets that value.
fn host_rules(
    manager: Option<Result<&UpdateManagerSpec, &str>>,
    node: &StatusInput<'_>,
) -> HostRules {
    let before = node.update.map(|update| &update.spec);
    let previous = before.map(|spec| &spec.host);

    let (rules, is_managed) = match manager {
        // A suspension is also the emergency stop, so it must not start another updater.
        Some(Ok(spec)) => (Some(&spec.host), node.is_managed(spec)),
        // An invalid spec neither takes over a host nor releases one.
        Some(Err(_)) => (previous, previous.is_some()),
        None => (previous, false),
    };
    let mut rules = rules.cloned().unwrap_or_default();
    if !is_managed {
        rules.installer = Installer::Host;
    }

    // The host's updater must not interfere with an update in progress.
    if before
        .is_some_and(|spec| spec.transaction.is_some() && spec.host.installer == Installer::Smartup)
    {
        rules.installer = Installer::Smartup;
    }
    if node.report().is_some_and(|report| report.reboot_only) {
        rules.installer = Installer::Host;
    }
    rules
}

/// Value of `spec.check` for a new `NodeUpdate` while no valid `UpdateManager` exists.
const INITIAL_CHECK_TOKEN: &str = "none";

/// Returns a token that changes whenever nodes must check for updates immediately. The token
/// depends on the requested check and on both ban lists (Virtuozzo's manual, section 7.4).
fn check_token(spec: &UpdateManagerSpec, requested: Option<&str>) -> String {
    let mut digest = Sha256::new();
    let mut add = |text: &str| {
        digest.update(text);
        digest.update([0]);
    };

    spec.banned_packages
        .iter()
        .for_each(|p| add(&p.to_string()));
    add("");
    spec.banned_patches.iter().for_each(|p| add(&p.to_string()));
    add("");
    add(requested.unwrap_or_default());

    digest
        .finalize()
        .iter()
        .take(8)
        .fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// A label or a setting that prevents all automatic updates of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    NodeSuspended,
    /// The label [`POLICY_LABEL`] is not fast, slow, stable or auto.
    InvalidStage,
    /// `suspend` or `suspension.until` applies.
    ClusterSuspended,
    StorageNode,
    InvalidSpec,
}

impl Hold {
    pub fn reason(self) -> Reason {
        match self {
            Self::NodeSuspended | Self::ClusterSuspended | Self::StorageNode => {
                Reason::ManuallySuspended
            }
            Self::InvalidStage | Self::InvalidSpec => Reason::InvalidSpec,
        }
    }
}

/// Returns every reason why no update starts automatically on a node. The node status shows the
/// first reason.
pub fn hold_reasons(
    spec: Option<&UpdateManagerSpec>,
    node: &StatusInput<'_>,
    now: Timestamp,
) -> Vec<Hold> {
    let suspension = node.labels.get(SUSPEND_LABEL);
    let by_label = [
        (
            suspension.is_some_and(|value| label_end(value).is_none_or(|end| now < end)),
            Hold::NodeSuspended,
        ),
        (node.requested_policy(spec).is_none(), Hold::InvalidStage),
    ];

    let by_spec = match spec {
        Some(spec) => vec![
            (spec.is_suspended(now), Hold::ClusterSuspended),
            (
                spec.suspension.storage_nodes && serves_storage(spec, node),
                Hold::StorageNode,
            ),
        ],
        None => vec![(true, Hold::InvalidSpec)],
    };

    by_label
        .into_iter()
        .chain(by_spec)
        .filter(|(holds, _)| *holds)
        .map(|(_, reason)| reason)
        .collect()
}

/// Returns true if a node has no hold, and is not outside the pilot. Only such a node can be a canary.
pub(crate) fn takes_updates(
    spec: Option<&UpdateManagerSpec>,
    node: &StatusInput<'_>,
    now: Timestamp,
) -> bool {
    spec.is_some_and(|spec| node.is_managed(spec)) && hold_reasons(spec, node, now).is_empty()
}

/// Returns the time at which all [`hold_reasons`] of a node have expired. Returns `None` if the
/// node has no hold, or a hold without an end.
pub fn hold_end(
    spec: Option<&UpdateManagerSpec>,
    node: &StatusInput<'_>,
    now: Timestamp,
) -> Option<Timestamp> {
    let of_node = node.labels.get(SUSPEND_LABEL).and_then(|v| label_end(v));
    let end = of_node.max(spec?.suspension_end())?;
    (now < end && hold_reasons(spec, node, end).is_empty()).then_some(end)
}

fn serves_storage(spec: &UpdateManagerSpec, node: &StatusInput<'_>) -> bool {
    if spec.suspension.storage_node_selector.is_empty() {
        node.report()
            .is_some_and(|report| !report.storage_services.is_empty())
    } else {
        spec.suspension
            .storage_node_selector
            .iter()
            .all(|(key, value)| node.labels.get(key) == Some(value))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAssessment {
    /// Status of the packages, including a due reboot.
    pub packages: PatchStatus,
    /// Status of the live patches. A host without a live patching tool lacks no patch.
    pub patches: PatchStatus,
    /// Number of packages with an available update that is not banned or excluded.
    pub available: u32,
    /// Reason why the node may lack unknown fixes. A suspension or a wait never hides this reason.
    pub unchecked: Option<Reason>,
    /// Time since which the oldest known security fix has been missing.
    pub oldest_missing_fix: Option<Timestamp>,
    /// True if the node has updates, but does not mark which of them are security fixes.
    pub has_unclassified: bool,
    pub gaps: FixGaps,
    /// True if a requested check for updates has no result yet.
    pub is_checking: bool,
    /// The health checks that could not verify the last update, with their errors.
    pub skipped_checks: Option<String>,
    /// Status of each missing security fix, by source package.
    pub fixes: BTreeMap<String, FixStatus>,
    /// Earliest schedule of each of the `fixes` that has a scheduled package.
    pub schedules: BTreeMap<String, Schedule>,
    /// The `fixes` that are past their delay.
    pub due_fixes: BTreeSet<String>,
    /// Earliest start of the next update. `None` if that is now, or if the time is unknown.
    pub next_update: Option<Timestamp>,
    /// The controller looks for blockers unless this is `No`.
    pub drain: Drain,
    /// Time of the last successful check for updates.
    pub checked_at: Option<Timestamp>,
    /// Start of the update in progress. `None` for an idle or a `Broken` node.
    pub updating_since: Option<Timestamp>,
    /// Time until which a `Broken` host can still undo its update by itself. `None` after that time.
    pub recovers_by: Option<Timestamp>,
    /// Everything that holds up the updates of the node, except for routine waits.
    pub causes: Vec<Cause>,
}

impl NodeAssessment {
    /// Returns the worse of the statuses of the packages and the live patches.
    pub fn status(&self) -> &PatchStatus {
        (&self.packages).max(&self.patches)
    }
}

pub fn node_status(
    spec: Option<&UpdateManagerSpec>,
    node: &StatusInput<'_>,
    assessment: &NodeAssessment,
) -> NodeStatus {
    let items = |status: &PatchStatus| ItemsStatus {
        status: status.state(),
        reason: status.reason().cloned(),
        // The API stores whole seconds. A fraction would cause a write in every pass.
        until: status.until().and_then(whole_seconds),
        number_of_packages_to_update: None,
    };

    NodeStatus {
        id: node.name.to_owned(),
        kernel: node.report().map(|r| r.kernel.clone()),
        ready_kernel: items(&assessment.patches),
        rpm_packages: ItemsStatus {
            number_of_packages_to_update: Some(assessment.available).filter(|n| *n > 0),
            ..items(&assessment.packages)
        },
        stage_name: node.update.map(|update| update.spec.stage),
        group: spec.and_then(|spec| Some(spec.groups.group_of(node.labels)?.name.clone())),
        missing_fixes: u32::try_from(assessment.fixes.len())
            .ok()
            .filter(|n| *n > 0),
        next_update: assessment.next_update.and_then(whole_seconds),
        // A watch pauses during an update, which can outlast the planned end of the watch.
        watched_until: node
            .update
            .filter(|update| update.spec.transaction.is_none())
            .and_then(|update| update.spec.watch.as_ref())
            .filter(|watch| !watch.has_failed && !watch.only_reports())
            .map(|watch| watch.until.clone()),
    }
}

/// Rounds a time down to the precision of the API.
pub fn whole_seconds(at: Timestamp) -> Option<Time> {
    Timestamp::from_second(at.as_second()).ok().map(Time)
}

/// Counts the nodes in each state, and the nodes that are known to have all security fixes.
pub fn summarize_nodes<'n>(nodes: impl IntoIterator<Item = &'n NodeAssessment>) -> NodeSummary {
    let mut summary = NodeSummary::default();
    for node in nodes {
        summary.nodes += 1;
        *match node.status().state() {
            State::UpToDate => &mut summary.up_to_date,
            State::Pending => &mut summary.pending,
            State::Blocked => &mut summary.blocked,
            State::Suspended => &mut summary.suspended,
            State::Unknown | State::Other(_) => &mut summary.unknown,
        } += 1;

        let oldest = node.oldest_missing_fix.and_then(whole_seconds);
        summary.unchecked += u32::from(node.unchecked.is_some());
        summary.with_all_fixes += u32::from(
            node.unchecked.is_none() && node.gaps.known_until.is_none() && oldest.is_none(),
        );
        summary.oldest_missing_fix = oldest.into_iter().chain(summary.oldest_missing_fix).min();
    }
    summary
}

/// Returns the `SpecValid` and `AgentsReporting` conditions of the `UpdateManager`. `before`
/// contains the current conditions. `spec_error` is the reason why the spec is invalid, if any.
pub fn manager_conditions(
    before: &[Condition],
    spec_error: Option<&str>,
    nodes: &[StatusInput<'_>],
    generation: Option<i64>,
    now: Timestamp,
) -> Vec<Condition> {
    let silent: Vec<_> = nodes
        .iter()
        .filter(|node| node.report().is_none_or(|r| is_agent_silent(r, now)))
        .map(|n| n.name)
        .collect();
    let valid = match spec_error {
        None => ("ValidSpec", "the spec is valid".to_owned()),
        Some(message) => (
            "InvalidSpec",
            format!("no update starts until the spec is fixed: {message}"),
        ),
    };

    let reporting = if silent.is_empty() {
        let message = "the update agents on all nodes are reporting";
        ("AllAgentsReporting", message.to_owned())
    } else {
        let names = config::shorten_list(&silent, MAX_LISTED_NODES, ", ");
        (
            "AgentsNotReporting",
            format!("no recent report from the update agent on {names}"),
        )
    };

    vec![
        make_condition(
            before,
            (SPEC_VALID, spec_error.is_none()),
            valid,
            generation,
            now,
        ),
        make_condition(
            before,
            (AGENTS_REPORTING, silent.is_empty()),
            reporting,
            generation,
            now,
        ),
    ]
}

/// Maximum number of node names in a condition message.
const MAX_LISTED_NODES: usize = 10;

#[cfg(test)]
mod tests;
