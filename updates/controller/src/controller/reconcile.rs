//! Computes the API writes of one reconcile pass from the observed state, without any I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::ObjectMeta;
use updates_api::api::{
    ALL_NODES_LISTED, BUDGETS_RESPECTED, DiagnosisStatus, Drain, NODES_AVAILABLE,
    NOTIFICATIONS_DELIVERED, NodeStatus, NodeUpdate, NodeUpdateSpec, Overview, RolloutStatuses,
    SPEC_VALID, State, Suspect, UPDATES_ALLOWED, UpdateManagerSpec, UpdateManagerStatus, Version,
    WithheldKernels, make_condition,
};
use updates_api::upgrade_plan::{ObservedPlan, PlanProgress, UpgradePlanStatus, plan_status};
use updates_api::{K3S_VERSION_WITHOUT_K3S, NearMiss, Notice, names};
use updates_planner::node_status::{
    self, Cause, desired_specs, manager_conditions, summarize_nodes,
};
use updates_planner::overview::{OverviewInput, overview};

use super::executor::{NodeDecisions, UpdateEvent, announcements, suspect_found, versions_banned};
use super::k3s_rollout::RolloutPlan;
use super::observed::{ManagerView, NodeView, ObservedCluster};
use super::pilot::unknown_nodes_cause;
use super::plan_watch::ReleasedPlan;
use super::status_throttle::{fitting_count, json_size};

/// The reason of the condition `UpdatesAllowed` while the spec suspends the cluster.
const CLUSTER_SUSPENDED: &str = "ClusterSuspended";

/// The pending API writes and Events of one reconcile pass.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PendingWrites {
    /// The `NodeUpdate` objects to create for nodes that have none yet.
    pub(super) create: Vec<NodeUpdate>,
    /// The `NodeUpdate` objects whose spec must change.
    pub(super) change: Vec<SpecChange>,
    /// The upgrade Plans whose status must change.
    pub(super) plans: Vec<PlanStatusWrite>,
    /// The new status of the `UpdateManager`. `None` if the status is unchanged, or if no
    /// `UpdateManager` exists.
    pub(super) status_write: Option<StatusWrite>,
}

#[derive(Debug, PartialEq)]
pub(super) struct PlanStatusWrite {
    pub(super) plan: Arc<ObservedPlan>,
    pub(super) status: UpgradePlanStatus,
}

#[derive(Debug, PartialEq)]
pub(super) struct SpecChange {
    pub(super) node: String,
    pub(super) spec: NodeUpdateSpec,
    pub(super) event: Option<EventRecord>,
}

#[derive(Debug, PartialEq)]
pub(super) struct StatusWrite {
    pub(super) status: UpdateManagerStatus,
    /// True if the spec or the suspension has changed since the last status write. A user may
    /// be waiting for the result, so the write is not throttled.
    pub(super) spec_changed: bool,
    /// The Events to create after the status of the `UpdateManager` is written.
    pub(super) events: Vec<EventRecord>,
    /// The bans and suspects that this write stores, which are announced after the write.
    pub(super) new_suspects: Vec<UpdateEvent>,
}

impl StatusWrite {
    pub(super) fn new(before: &UpdateManagerStatus, status: UpdateManagerStatus) -> Self {
        Self {
            spec_changed: status.observed_generation != before.observed_generation
                || status.suspended != before.suspended,
            events: status_events(before, &status),
            new_suspects: new_suspects(before, &status),
            status,
        }
    }
}

/// The contents of an Event for a node, or for the `UpdateManager` if `node` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EventRecord {
    pub(super) node: Option<String>,
    /// The reason of the Event, as a single word such as `StageChanged`.
    pub(super) reason: String,
    pub(super) is_warning: bool,
    pub(super) note: String,
}

impl PendingWrites {
    /// Returns true if the reconcile pass has no pending API writes.
    pub(super) fn is_empty(&self) -> bool {
        self.create.is_empty()
            && self.change.is_empty()
            && self.plans.is_empty()
            && self.status_write.is_none()
    }
}

/// Returns the banned and the suspect kernels. Exclusions do not count, because an administrator who
/// excludes kernels installs them by other means, and expects the next boot to start them.
fn withheld_kernels(spec: &UpdateManagerSpec, diagnosis: &DiagnosisStatus) -> WithheldKernels {
    let mut withheld = WithheldKernels::default();
    let suspects = diagnosis
        .suspects
        .iter()
        .flat_map(|suspect| &suspect.versions);
    for version in spec.banned_versions(&diagnosis.bans).iter().chain(suspects) {
        match version {
            Version::Package(package) => withheld.packages.extend([package.clone()]),
            Version::Kernel(release) => withheld.releases.extend([release.clone()]),
            _ => {}
        }
    }

    withheld.packages.retain(updates_api::PackageId::is_kernel);
    withheld
}

/// Computes the pending writes. `decided` contains the next step of each node. `rollout` is the k3s
/// upgrade plan, or `None` to leave the rollout unchanged.
pub(super) fn plan_writes(
    cluster: &ObservedCluster,
    decided: &NodeDecisions,
    rollout: Option<&RolloutPlan>,
    now: Timestamp,
) -> PendingWrites {
    let nodes: Vec<_> = cluster
        .nodes
        .iter()
        .map(|(name, node)| node_status::StatusInput {
            name,
            labels: &node.labels,
            update: cluster.node_update_of(name, &node.uid),
        })
        .collect();
    let manager = cluster.manager.as_deref();
    let spec = manager.and_then(|m| m.spec.as_ref().ok());

    let mut desired = desired_specs(
        manager.map(|m| m.spec.as_ref().map_err(String::as_str)),
        manager.and_then(|m| m.check_requested.as_deref()),
        &nodes,
        rollout.map(|rollout| &rollout.next),
    );

    if let Some(manager) = manager {
        for (name, spec) in &mut desired {
            spec.fix = manager.fixes.request_for(name, now);
            spec.lookup = manager.lookups.request_for(name, now).map(Box::new);
        }
    }

    for (name, spec) in &mut desired {
        let has_drained = spec
            .transaction
            .as_ref()
            .is_some_and(|t| t.remaining_pods.as_ref().is_some_and(Vec::is_empty));
        if has_drained
            || decided
                .assessments
                .get(*name)
                .is_some_and(|node| node.drain == Drain::No)
        {
            spec.drain_blocker = None;
        }
    }

    // An invalid spec must not release a kernel.
    if let Some((spec, manager)) = spec.zip(manager) {
        let withheld = withheld_kernels(spec, &manager.status.rollout_statuses.diagnosis);
        for node in &nodes {
            let Some(kernels) = desired
                .get_mut(node.name)
                .map(|own| &mut own.withheld_kernels)
            else {
                continue;
            };
            if node.is_managed(spec) {
                kernels.clone_from(&withheld);
            } else {
                // A new entry would change the boot loader of a node outside the pilot.
                kernels.packages.retain(|p| withheld.packages.contains(p));
                kernels.releases.retain(|r| withheld.releases.contains(r));
            }
        }
    }

    let mut plan = PendingWrites {
        plans: changed_plans(cluster, now),
        ..PendingWrites::default()
    };

    for (name, spec) in &desired {
        match cluster.updates.get(*name) {
            None => plan.create.extend(
                cluster
                    .nodes
                    .get(*name)
                    .map(|node| new_node_update(name, node, spec)),
            ),
            Some(update) if update.spec == *spec => {}
            Some(update) => {
                let event = (update.spec.stage != spec.stage).then(|| EventRecord {
                    node: Some((*name).to_owned()),
                    reason: "StageChanged".into(),
                    is_warning: false,
                    note: format!(
                        "update stage changed to {} (was {})",
                        spec.stage, update.spec.stage
                    ),
                });
                plan.change.push(SpecChange {
                    node: (*name).to_owned(),
                    spec: spec.clone(),
                    event,
                });
            }
        }
    }

    if let Some(manager) = manager {
        let before = &manager.status;
        let statuses = nodes
            .iter()
            .filter_map(|node| {
                Some(node_status::node_status(
                    spec,
                    node,
                    decided.assessments.get(node.name)?,
                ))
            })
            .collect();
        let mut status = manager_status(manager, decided, &nodes, statuses, now);
        if let Some(rollout) = rollout {
            status.k3s.clone_from(&rollout.status);
        }
        status.overview = Some(overview_of(cluster, manager, decided, now));

        if status != *before {
            plan.status_write = Some(StatusWrite::new(before, status));
        }
    }

    plan
}

fn overview_of(
    cluster: &ObservedCluster,
    manager: &ManagerView,
    decided: &NodeDecisions,
    now: Timestamp,
) -> Overview {
    let before = manager.status.overview.as_ref();
    let input = OverviewInput {
        cluster: &cluster.name(),
        spec: manager.spec.as_ref().map_err(String::as_str),
        nodes: &decided.assessments,
        diagnosis: &decided.rollout_statuses.diagnosis,
        causes: decided
            .notices
            .iter()
            .filter_map(notice_cause)
            .chain(unknown_nodes_cause(cluster))
            .chain(k3s_version_cause(cluster, manager))
            .chain(near_miss_cause(cluster, manager))
            .collect(),
        notices: &decided.notices,
        before: before.map_or(&[], |before| &before.findings),
    };
    let mut overview = overview(&input, now);
    if cluster.is_other_distribution() {
        overview.replace_k3s_commands();
    }
    overview
}

/// Returns a cause if a ban or an exclusion misses the pending update that it probably means.
fn near_miss_cause(cluster: &ObservedCluster, manager: &ManagerView) -> Option<Cause> {
    const MAX_LISTED: usize = 3;

    let spec = manager.spec.as_ref().ok()?;
    let listings = cluster
        .updates
        .iter()
        .filter(|(name, _)| spec.manages(name))
        .filter_map(|(_, update)| update.status.as_ref()?.packages.as_ref());
    let misses = NearMiss::find(spec, listings);
    if misses.is_empty() {
        return None;
    }

    let misses: Vec<_> = misses.iter().map(ToString::to_string).collect();
    let message = format!(
        "An update is not withheld, because {}",
        config::shorten_list(&misses, MAX_LISTED, ", ")
    );
    Some(Cause {
        remedy: Some(
            "Use the package name from `smartup updates report`, or remove the entry.".into(),
        ),
        ..Cause::new(None, &message).needs_action(true)
    })
}

fn k3s_version_cause(cluster: &ObservedCluster, manager: &ManagerView) -> Option<Cause> {
    let is_set = manager.spec.as_ref().ok()?.k3s_version.is_some();
    (is_set && cluster.is_other_distribution()).then(|| Cause {
        remedy: Some("Remove the setting from the UpdateManager.".into()),
        ..Cause::new(None, K3S_VERSION_WITHOUT_K3S)
    })
}

/// Converts a notice, unless the notice only reports missing information, which can be permanent.
fn notice_cause(notice: &Notice) -> Option<Cause> {
    let command = notice.command().map(|command| format!("Run `{command}`."));
    let cause = Cause {
        remedy: command.or_else(|| Some("Upgrade the distribution, one host at a time.".into())),
        ..Cause::new(None, &notice.text())
    };
    (!notice.is_unknown()).then(|| cause.needs_action(notice.needs_action()))
}

fn changed_plans(cluster: &ObservedCluster, now: Timestamp) -> Vec<PlanStatusWrite> {
    cluster
        .plans
        .values()
        .filter_map(|plan| changed_plan(cluster, plan, now))
        .collect()
}

/// Returns the status write for an upgrade Plan, or `None` if the status is unchanged.
fn changed_plan(
    cluster: &ObservedCluster,
    (plan, release): &ReleasedPlan,
    now: Timestamp,
) -> Option<PlanStatusWrite> {
    let nodes = cluster.nodes.iter().map(|(name, node)| {
        let update = cluster.updates.get(name).map(|update| &update.spec);
        (name.as_str(), &node.labels, update)
    });
    let progress = release
        .clone()
        .map(|release| (PlanProgress::from_nodes(plan, &release, nodes), release));
    let status = plan_status(plan, progress.as_ref().map(|(p, r)| (r, p)), now);
    (status != plan.status).then(|| PlanStatusWrite {
        plan: Arc::clone(plan),
        status,
    })
}

/// Builds the status of the `UpdateManager`. Truncates the list of nodes if the object would exceed
/// the size limit.
fn manager_status(
    manager: &ManagerView,
    decided: &NodeDecisions,
    nodes: &[node_status::StatusInput<'_>],
    mut statuses: Vec<NodeStatus>,
    now: Timestamp,
) -> UpdateManagerStatus {
    let before = &manager.status.conditions;
    let generation = manager.generation;
    let summary = summarize_nodes(decided.assessments.values());
    let mut conditions = manager_conditions(
        before,
        manager.spec.as_ref().err().map(String::as_str),
        nodes,
        generation,
        now,
    );

    let blocked = blocked_reason(manager, &decided.rollout_statuses, now);
    conditions.push(make_condition(
        before,
        (UPDATES_ALLOWED, blocked.is_none()),
        blocked.unwrap_or_else(|| {
            (
                "UpdatesAllowed",
                "updates are allowed; each node waits for the delay of its update stage before \
                 installing a new update"
                    .to_owned(),
            )
        }),
        generation,
        now,
    ));

    if let Some(message) = manager.spec.as_ref().ok().and_then(ignored_budgets) {
        let condition = (BUDGETS_RESPECTED, false);
        conditions.push(make_condition(before, condition, message, generation, now));
    }

    if let Some(message) = &decided.outages {
        let (condition, cause) = (
            (NODES_AVAILABLE, false),
            ("NodesUnavailable", message.clone()),
        );
        conditions.push(make_condition(before, condition, cause, generation, now));
    }

    if let Some(failure) = decided.webhook.failure() {
        let condition = (NOTIFICATIONS_DELIVERED, false);
        conditions.push(make_condition(before, condition, failure, generation, now));
    }

    let rollout_statuses = &decided.rollout_statuses;
    let used_bytes = manager.spec.as_ref().map_or(0, json_size) + json_size(rollout_statuses);
    let total = statuses.len();
    let listed = fitting_count(&statuses, used_bytes);
    if listed < total {
        statuses.truncate(listed);
        let message = format!(
            "status.nodes lists only {listed} of {total} nodes because of the object size limit (see \
             the NodeUpdates for the other nodes)"
        );
        conditions.push(make_condition(
            before,
            (ALL_NODES_LISTED, false),
            ("StatusTooLarge", message),
            generation,
            now,
        ));
    }

    UpdateManagerStatus {
        observed_generation: generation,
        suspended: manager.spec.as_ref().is_ok_and(|s| s.is_suspended(now)),
        overview: None,
        notified: decided.webhook.notified.clone(),
        summary,
        conditions,
        nodes: statuses,
        rollout_statuses: rollout_statuses.clone(),
        k3s: manager.status.k3s.clone(),
        notices: decided.notices.clone(),
        notification_test: decided.webhook.test.clone(),
    }
}

/// Returns the condition reason and message if updates are blocked, because a suspect needs an
/// administrator or the cluster is suspended. Returns `None` if updates are allowed.
fn blocked_reason(
    manager: &ManagerView,
    rollout_statuses: &RolloutStatuses,
    now: Timestamp,
) -> Option<(&'static str, String)> {
    const MAX_LISTED_SUSPECTS: usize = 5;
    if let Some(spec) = manager.spec.as_ref().ok().filter(|s| s.is_suspended(now)) {
        let cause = spec.suspension_end().map_or_else(
            || "the cluster is suspended".to_owned(),
            |end| format!("the cluster is suspended until {end}"),
        );
        let message = format!("{cause}. To resume updates, run `smartup updates resume`");
        return Some((CLUSTER_SUSPENDED, message));
    }

    let suspects: Vec<_> = rollout_statuses
        .diagnosis
        .suspects
        .iter()
        .filter(|suspect| suspect.needs_person())
        .map(Suspect::describe)
        .collect();
    let message = config::shorten_list(&suspects, MAX_LISTED_SUSPECTS, "; ");
    (!suspects.is_empty()).then_some(("Suspect", message))
}

/// Returns an event for each ban or suspect that is new in the status `after`, or that has started to need
/// an administrator. A further trial on the same node is not announced.
fn new_suspects(before: &UpdateManagerStatus, after: &UpdateManagerStatus) -> Vec<UpdateEvent> {
    let is_announced = |new: &Suspect| {
        before
            .rollout_statuses
            .diagnosis
            .suspects
            .iter()
            .any(|old| {
                !old.versions.is_disjoint(&new.versions)
                    && (old.needs_person() || !new.needs_person())
                    && (old.needs_other_node() || !new.needs_other_node())
            })
    };

    let bans = after
        .rollout_statuses
        .diagnosis
        .bans
        .iter()
        .filter(|ban| !before.rollout_statuses.diagnosis.bans.contains(ban));
    after
        .rollout_statuses
        .diagnosis
        .suspects
        .iter()
        .filter(|suspect| !is_announced(suspect))
        .map(suspect_found)
        .chain(bans.map(versions_banned))
        .collect()
}

/// Returns the condition reason and message if the spec allows violating a `PodDisruptionBudget`.
/// Returns `None` otherwise.
fn ignored_budgets(spec: &UpdateManagerSpec) -> Option<(&'static str, String)> {
    let drain = &spec.drain;
    if drain.disable_eviction {
        let message = "PodDisruptionBudgets are ignored, because drain.disableEviction deletes pods instead \
             of evicting them";
        return Some(("DisableEviction", message.into()));
    }
    drain.force_reboot.then(|| {
        let message = "PodDisruptionBudgets may be violated, because drain.forceReboot updates and reboots a \
             node even if its drain times out";
        ("ForceReboot", message.into())
    })
}

/// Builds the `NodeUpdate` for a node. The owner reference deletes the object together with the
/// Node.
fn new_node_update(name: &str, node: &NodeView, spec: &NodeUpdateSpec) -> NodeUpdate {
    let mut update = NodeUpdate::new(name, spec.clone());
    update.metadata = ObjectMeta {
        namespace: Some(names::NAMESPACE.into()),
        owner_references: Some(vec![OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: name.into(),
            uid: node.uid.clone(),
            ..OwnerReference::default()
        }]),
        ..update.metadata
    };
    update
}

/// Returns the Events for the changes between two statuses of the `UpdateManager`.
fn status_events(before: &UpdateManagerStatus, after: &UpdateManagerStatus) -> Vec<EventRecord> {
    let was: BTreeMap<&str, &NodeStatus> =
        before.nodes.iter().map(|n| (n.id.as_str(), n)).collect();
    let mut events = Vec::new();

    // The conditions report a suspension of the whole cluster.
    let is_of_cluster = before
        .conditions
        .iter()
        .chain(&after.conditions)
        .any(|c| c.reason == CLUSTER_SUSPENDED || c.type_ == SPEC_VALID && c.status != "True");
    let is_suspended = |node: &NodeStatus| node.rpm_packages.status == State::Suspended;

    if !is_of_cluster {
        for node in &after.nodes {
            let was = was.get(node.id.as_str()).map(|was| is_suspended(was));
            let (reason, state) = match (was, is_suspended(node)) {
                (Some(false), true) => ("UpdatesSuspended", "suspended"),
                (Some(true), false) => ("UpdatesResumed", "resumed"),
                _ => continue,
            };
            events.push(EventRecord {
                node: Some(node.id.clone()),
                reason: reason.into(),
                is_warning: false,
                note: format!("updates are {state} on this node"),
            });
        }
    }

    let known: Vec<_> = before
        .overview
        .iter()
        .flat_map(|o| &o.findings)
        .flat_map(announcements::keys_of)
        .collect();
    for finding in after.overview.iter().flat_map(|o| &o.findings) {
        if announcements::keys_of(finding)
            .iter()
            .any(|key| !known.contains(key))
        {
            events.push(EventRecord {
                node: None,
                reason: "ActionNeeded".into(),
                is_warning: true,
                note: format!("{} {}", finding.describe_cause(), finding.remedy),
            });
        }
    }

    for condition in &after.conditions {
        let was = before
            .conditions
            .iter()
            .find(|c| c.type_ == condition.type_);
        if was.is_none_or(|was| was.status != condition.status) {
            events.push(EventRecord {
                node: None,
                reason: condition.reason.clone(),
                is_warning: condition.status != "True",
                note: condition.message.clone(),
            });
        }
    }

    events
}

#[cfg(test)]
mod tests;
