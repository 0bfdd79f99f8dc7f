//! Computes the API writes of one reconcile pass from the observed state, without any I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::ObjectMeta;
use updates_api::api::{
    ALL_NODES_LISTED, BUDGETS_RESPECTED, CanaryStatus, NODES_AVAILABLE, NOTIFICATIONS_DELIVERED,
    NodeStatus, NodeUpdate, NodeUpdateSpec, Overview, RolloutStatuses, SPEC_VALID, State, Suspect,
    UPDATES_ALLOWED, UpdateManagerSpec, UpdateManagerStatus, Version, WithheldKernels,
    make_condition,
};
use updates_api::upgrade_plan::{ObservedPlan, PlanProgress, UpgradePlanStatus, plan_status};
use updates_api::{Notice, names};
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

/// A pending write of the status of an upgrade Plan.
#[derive(Debug, PartialEq)]
pub(super) struct PlanStatusWrite {
    pub(super) plan: Arc<ObservedPlan>,
    pub(super) status: UpgradePlanStatus,
}

/// A pending change to the spec of a `NodeUpdate`.
#[derive(Debug, PartialEq)]
pub(super) struct SpecChange {
    pub(super) node: String,
    pub(super) spec: NodeUpdateSpec,
    pub(super) event: Option<EventRecord>,
}

/// A pending write of the status of the `UpdateManager`.
#[derive(Debug, PartialEq)]
pub(super) struct StatusWrite {
    pub(super) status: UpdateManagerStatus,
    /// True if the spec of the `UpdateManager` has changed since the last status write. A user may
    /// be waiting for the result, so the write is not throttled.
    pub(super) spec_changed: bool,
    /// The Events to create after the status of the `UpdateManager` is written.
    pub(super) events: Vec<EventRecord>,
    /// The bans and suspects that this write stores, which are announced after the write.
    pub(super) new_suspects: Vec<UpdateEvent>,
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
fn withheld_kernels(spec: &UpdateManagerSpec, canary: &CanaryStatus) -> WithheldKernels {
    let mut withheld = WithheldKernels::default();
    let suspects = canary.suspects.iter().flat_map(|suspect| &suspect.versions);
    for version in spec.banned_versions(&canary.bans).iter().chain(suspects) {
        match version {
            Version::Package(package) => withheld.packages.extend([package.clone()]),
            Version::Kernel(release) => withheld.releases.extend([release.clone()]),
            _ => {}
        }
    }

    withheld
        .packages
        .retain(updates_api::PackageName::is_kernel);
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

    let fix = manager.and_then(|m| m.fix.as_ref());
    if let Some(fix) = fix.filter(|fix| now < fix.request.expires_at()) {
        for (_, spec) in desired.iter_mut().filter(|(name, _)| fix.selects(name)) {
            spec.fix = Some(fix.request.clone());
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
                .is_some_and(|node| node.drain == node_status::PendingDrain::No)
        {
            spec.drain_blocker = None;
        }
    }

    // An invalid spec must not release a kernel.
    if let Some((spec, manager)) = spec.zip(manager) {
        let withheld = withheld_kernels(spec, &manager.status.standings.canary);
        for (name, node) in &mut desired {
            let kernels = &mut node.withheld_kernels;
            if spec.manages(name) {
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
            let spec_changed = status.observed_generation != before.observed_generation;
            plan.status_write = Some(StatusWrite {
                spec_changed,
                events: status_events(before, &status),
                new_suspects: new_suspects(before, &status),
                status,
            });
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
        canary: &decided.standings.canary,
        causes: decided
            .notices
            .iter()
            .filter_map(notice_cause)
            .chain(unknown_nodes_cause(cluster))
            .collect(),
        before: before.map_or(&[], |before| &before.findings),
    };
    overview(&input, now)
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

/// Returns the status writes for all upgrade Plans whose status has changed.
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

    let blocked = blocked_reason(manager, &decided.standings, now);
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

    let standings = &decided.standings;
    let used_bytes = manager.spec.as_ref().map_or(0, json_size) + json_size(standings);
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
        overview: None,
        notified: decided.webhook.notified.clone(),
        summary,
        conditions,
        nodes: statuses,
        standings: standings.clone(),
        k3s: manager.status.k3s.clone(),
        notices: decided.notices.clone(),
        notification_test: decided.webhook.test.clone(),
    }
}

/// Returns the condition reason and message if updates are blocked, because a suspect needs an
/// administrator or the cluster is suspended. Returns `None` if updates are allowed.
fn blocked_reason(
    manager: &ManagerView,
    standings: &RolloutStatuses,
    now: Timestamp,
) -> Option<(&'static str, String)> {
    const MAX_LISTED_SUSPECTS: usize = 5;
    if let Some(spec) = manager.spec.as_ref().ok().filter(|s| s.is_suspended(now)) {
        let cause = spec.suspension_end().map_or_else(
            || "spec.suspend is true".to_owned(),
            |end| format!("spec.suspension.until is {end}"),
        );
        let message = format!("{cause}. To resume updates, run `smartup updates resume`");
        return Some((CLUSTER_SUSPENDED, message));
    }

    let suspects = standings.canary.suspects.iter();
    let suspects: Vec<_> = suspects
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
        before.standings.canary.suspects.iter().any(|old| {
            !old.versions.is_disjoint(&new.versions)
                && (old.needs_person() || !new.needs_person())
                && (old.needs_other_node() || !new.needs_other_node())
        })
    };

    let bans = after
        .standings
        .canary
        .bans
        .iter()
        .filter(|ban| !before.standings.canary.bans.contains(ban));
    let suspects = after.standings.canary.suspects.iter();
    suspects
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
    let mut conditions = before.conditions.iter().chain(&after.conditions);
    let is_of_cluster = conditions
        .any(|c| c.reason == CLUSTER_SUSPENDED || c.type_ == SPEC_VALID && c.status != "True");
    let is_suspended = |node: &NodeStatus| node.rpm_packages.status == State::Suspended;

    for node in after.nodes.iter().filter(|_| !is_of_cluster) {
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

    let known = before.overview.iter().flat_map(|o| &o.findings);
    let known: Vec<_> = known.flat_map(announcements::keys_of).collect();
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
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use updates_api::api::{AvailableUpdate, NodeUpdateStatus, Reason, UpdateListing};
    use updates_api::{NodeCordon, NodePolicy, UpdateStage};

    use super::*;
    use crate::controller::maintenance_conditions::MaintenanceConditions;

    fn view(name: &str, labels: BTreeMap<String, String>) -> NodeView {
        let uid = format!("uid-{name}");
        NodeView {
            uid,
            labels,
            ready: true,
            unready_since: None,
            other_maintenance: None,
            server: false,
            etcd: false,
            runs_api: false,
            address: None,
            cordon: NodeCordon::No,
            awaits_drain: false,
            maintenance: MaintenanceConditions::default(),
            run_requested: None,
            request: None,
            version: String::new(),
        }
    }

    fn now() -> Timestamp {
        Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_hours(1000)
    }

    fn pending_writes(cluster: &ObservedCluster) -> PendingWrites {
        plan_writes(
            cluster,
            &NodeDecisions::for_test(cluster, now()),
            None,
            now(),
        )
    }

    fn cluster(nodes: &[&str]) -> ObservedCluster {
        let node = |name: &&str| ((*name).to_owned(), Arc::new(view(name, BTreeMap::new())));
        let manager = ManagerView {
            uid: Some("uid".into()),
            generation: Some(3),
            spec: Ok(UpdateManagerSpec::default()),
            check_requested: None,
            fix: None,
            release_requested: None,
            test_requested: None,
            cluster_name: None,
            status: UpdateManagerStatus::default(),
        };
        ObservedCluster {
            manager: Some(Arc::new(manager)),
            nodes: nodes.iter().map(node).collect(),
            updates: BTreeMap::new(),
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
        }
    }

    #[test]
    fn hosts_receive_only_the_kernels_among_the_bans_and_suspects() {
        let spec = serde_json::json!({ "bannedPackages": ["linux-image-6.1-amd64=1", "vim=9"] });
        let suspect = serde_json::json!({
            "node": "h1", "transaction": "0123456789abcdef",
            "versions": ["linux-image-6.2-amd64=1", "bash=5", Version::of_kernel("6.2-amd64"), Version::of_kernel("6.3-amd64")],
            "failure": { "reason": "RebootFailed", "message": "no boot", "at": now() }, "nextStep": "Decide",
        });
        let mut canary = CanaryStatus::default();
        canary
            .suspects
            .push(serde_json::from_value(suspect).unwrap());

        let withheld = withheld_kernels(&serde_json::from_value(spec).unwrap(), &canary);
        assert_eq!(
            serde_json::json!(withheld),
            serde_json::json!({
                "packages": ["linux-image-6.1-amd64=1", "linux-image-6.2-amd64=1"],
                "releases": ["6.2-amd64", "6.3-amd64"],
            })
        );
    }

    #[test]
    fn a_suspect_is_announced_once_and_remains_in_the_condition() {
        let suspect = serde_json::json!({
            "node": "h1", "transaction": "0123456789abcdef", "versions": ["bash=5"],
            "failure": { "reason": "InstallFailed", "message": "m", "at": now() }, "nextStep": "Decide",
        });
        let mut manager = Arc::unwrap_or_clone(cluster(&[]).manager.unwrap());
        manager.status =
            serde_json::from_value(serde_json::json!({ "canary": { "suspects": [suspect] } }))
                .unwrap();

        let events = new_suspects(&UpdateManagerStatus::default(), &manager.status);
        assert!(events[0].is_warning);
        assert_eq!(new_suspects(&manager.status, &manager.status), []);
        assert_eq!(
            blocked_reason(&manager, &manager.status.standings, Timestamp::UNIX_EPOCH),
            Some(("Suspect", events[0].note.clone()))
        );
    }

    #[test]
    fn a_ban_is_announced_once() {
        let ban = serde_json::json!({
            "node": "h1", "transaction": "0123456789abcdef", "versions": ["bash-5-1.noarch"], "at": now(), "message": "it crashed",
        });
        let status =
            serde_json::from_value(serde_json::json!({ "canary": { "bans": [ban] } })).unwrap();

        let events = new_suspects(&UpdateManagerStatus::default(), &status);
        assert!(events[0].is_warning);
        insta::assert_snapshot!(events[0].note, @"banned bash-5-1.noarch on all nodes (it crashed). Newer versions are installed as usual");
        assert_eq!(new_suspects(&status, &status), []);
    }

    fn relabel(cluster: &mut ObservedCluster, node: &str, labels: &[(&str, &str)]) {
        let labels = labels
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        cluster
            .nodes
            .insert(node.into(), Arc::new(view(node, labels)));
    }

    /// Applies the pending writes as the API server would, and simulates a report from every update
    /// agent.
    fn apply_writes(cluster: &mut ObservedCluster, plan: &PendingWrites) {
        for update in &plan.create {
            cluster.updates.insert(
                update.metadata.name.clone().unwrap(),
                Arc::new(update.clone()),
            );
        }
        for change in &plan.change {
            Arc::make_mut(cluster.updates.get_mut(&change.node).unwrap()).spec =
                change.spec.clone();
        }
        if let (Some(status_write), Some(manager)) = (&plan.status_write, &mut cluster.manager) {
            Arc::make_mut(manager).status = status_write.status.clone();
        }
        for update in cluster.updates.values_mut() {
            let check = update.spec.check.clone();
            let status = NodeUpdateStatus {
                kernel: "6.1".into(),
                check,
                ..NodeUpdateStatus::new(Time(now()))
            };
            Arc::make_mut(update).status = Some(status);
        }
    }

    /// Reconciles until no writes are pending, and returns all Events from those passes.
    fn settle(cluster: &mut ObservedCluster) -> Vec<EventRecord> {
        let mut events = Vec::new();
        for _ in 0..4 {
            let plan = pending_writes(cluster);
            if plan.is_empty() {
                return events;
            }
            apply_writes(cluster, &plan);
            events.extend(
                plan.change
                    .into_iter()
                    .filter_map(|c| c.event)
                    .chain(plan.status_write.into_iter().flat_map(|s| s.events)),
            );
        }
        panic!("reconciliation does not converge");
    }

    fn summarize(events: &[EventRecord]) -> Vec<String> {
        events
            .iter()
            .map(|n| {
                format!(
                    "{} {}{}",
                    n.node.as_deref().unwrap_or("-"),
                    n.reason,
                    if n.is_warning { "!" } else { "" }
                )
            })
            .collect()
    }

    #[test]
    fn a_new_cluster_converges_to_a_stable_state() {
        let mut all = cluster(&["a", "b", "c", "d"]);
        let first = pending_writes(&all);
        assert_eq!((first.create.len(), first.change.len()), (4, 0));
        assert_eq!(
            first.create[0].metadata.owner_references.as_ref().unwrap()[0].uid,
            "uid-a"
        );
        assert_eq!(
            summarize(&settle(&mut all)),
            [
                "- ValidSpec",
                "- AgentsNotReporting!",
                "- UpdatesAllowed",
                "- AllAgentsReporting"
            ]
        );
        let manager = all.manager.clone().unwrap();
        assert_eq!(
            (
                manager.status.nodes.len(),
                manager.status.observed_generation
            ),
            (4, Some(3))
        );
        assert!(pending_writes(&all).is_empty(), "nothing is written twice");
    }

    #[test]
    fn creates_node_updates_without_an_update_manager() {
        let mut all = cluster(&["a"]);
        all.manager = None;
        settle(&mut all);
        assert_eq!(
            all.updates.len(),
            1,
            "the deployment Job waits for the update agents before an UpdateManager exists"
        );
    }

    fn pilot_on(node: &str) -> ObservedCluster {
        let mut all = cluster(&["a", "b"]);
        let manager = Arc::make_mut(all.manager.as_mut().unwrap());
        manager.spec.as_mut().unwrap().pilot_nodes = vec![node.parse().unwrap()];
        all
    }

    #[test]
    fn a_ban_withholds_no_kernel_outside_the_pilot() {
        let mut all = cluster(&["a", "b"]);
        let spec = r#"{"pilotNodes":["a"],"bannedPackages":["linux-image-6.1-amd64=1"]}"#;
        Arc::make_mut(all.manager.as_mut().unwrap()).spec = Ok(serde_json::from_str(spec).unwrap());

        settle(&mut all);
        assert!(!all.updates["a"].spec.withheld_kernels.is_empty());
        assert!(all.updates["b"].spec.withheld_kernels.is_empty());
    }

    #[test]
    fn an_unknown_pilot_node_needs_action() {
        assert_eq!(unknown_nodes_cause(&pilot_on("a")), None);
        let cause = unknown_nodes_cause(&pilot_on("typo")).unwrap();
        assert_eq!(cause.grace_period, Some(jiff::SignedDuration::ZERO));
    }

    #[test]
    fn kured_is_blocked_on_pilot_nodes_and_everywhere_during_an_update() {
        let start = Timestamp::UNIX_EPOCH;
        let blocked = |all: &ObservedCluster, hours| {
            let at = start + jiff::SignedDuration::from_hours(hours);
            let nodes = crate::controller::pilot::blocked_nodes(all, at).unwrap();
            nodes.into_iter().collect::<Vec<_>>()
        };
        assert!(blocked(&cluster(&["a"]), 0).is_empty());

        let mut all = pilot_on("a");
        settle(&mut all);
        assert_eq!(blocked(&all, 0), ["a"]);

        let update = serde_json::json!({
            "id": "0123456789abcdef", "reboot": "never", "phase": "Installing", "since": start, "startedAt": start,
        });
        Arc::make_mut(all.updates.get_mut("a").unwrap())
            .spec
            .transaction = serde_json::from_value(update).unwrap();
        assert_eq!(blocked(&all, 1), ["a", "b"]);
        assert_eq!(blocked(&all, 24), ["a"]);
    }

    #[test]
    fn the_host_keeps_its_updater_unless_smartup_is_configured_to_patch_it() {
        use updates_api::api::Installer::{Host, Smartup};

        let manager = |spec: Result<&str, &str>| {
            let mut manager = cluster(&["a"]).manager;
            Arc::make_mut(manager.as_mut().unwrap()).spec = spec
                .map(|json| serde_json::from_str(json).unwrap())
                .map_err(str::to_owned);
            manager
        };

        let mut all = cluster(&["a"]);
        for unconfigured in [None, manager(Err("invalid"))] {
            all.manager = unconfigured;
            assert_eq!(pending_writes(&all).create[0].spec.host.installer, Host);
        }

        for (step, next, expected) in [
            ("installed", None, Host),
            ("never valid", manager(Err("invalid")), Host),
            ("configured", manager(Ok("{}")), Smartup),
            ("suspended", manager(Ok(r#"{"suspend":true}"#)), Smartup),
            ("no longer valid", manager(Err("invalid")), Smartup),
            ("deleted", None, Host),
        ] {
            all.manager = next;
            settle(&mut all);
            assert_eq!(all.updates["a"].spec.host.installer, expected, "{step}");
        }
    }

    #[test]
    fn warns_in_the_status_if_disruption_budgets_can_be_violated() {
        let mut all = cluster(&["a"]);
        settle(&mut all);
        for (drain, expected) in [
            (r#"{"forceReboot":true}"#, "- ForceReboot!"),
            (r#"{"disableEviction":true}"#, "- DisableEviction!"),
        ] {
            let manager = Arc::make_mut(all.manager.as_mut().unwrap());
            manager.spec.as_mut().unwrap().drain = serde_json::from_str(drain).unwrap();
            assert_eq!(summarize(&settle(&mut all)), [expected]);
            let manager = Arc::make_mut(all.manager.as_mut().unwrap());
            manager.spec = Ok(UpdateManagerSpec::default());
            settle(&mut all);
        }
    }

    #[test]
    fn a_condition_names_an_unavailable_node_until_it_returns() {
        let mut all = cluster(&["a", "b"]);
        settle(&mut all);
        let message = |all: &ObservedCluster| {
            let mut conditions = all.manager.as_ref()?.status.conditions.iter();
            Some(
                conditions
                    .find(|c| c.type_ == NODES_AVAILABLE)?
                    .message
                    .clone(),
            )
        };

        let down = NodeView {
            ready: false,
            ..view("b", BTreeMap::new())
        };
        all.nodes.insert("b".into(), Arc::new(down));
        assert_eq!(summarize(&settle(&mut all)), ["- NodesUnavailable!"]);
        assert!(message(&all).unwrap().starts_with("b is not ready"));

        relabel(&mut all, "b", &[]);
        settle(&mut all);
        assert_eq!(message(&all), None);
    }

    #[test]
    fn label_changes_update_the_spec_and_create_events() {
        let mut all = cluster(&["a", "b"]);
        settle(&mut all);
        relabel(
            &mut all,
            "b",
            &[(names::POLICY_LABEL, "fast"), (names::SUSPEND_LABEL, "")],
        );
        assert_eq!(
            summarize(&settle(&mut all)),
            ["b StageChanged", "b UpdatesSuspended"]
        );
        assert_eq!(all.updates["b"].spec.stage, UpdateStage::Fast);
        assert_eq!(
            all.updates["b"].spec.requested_stage,
            NodePolicy::Stage(UpdateStage::Fast)
        );
        relabel(&mut all, "b", &[(names::POLICY_LABEL, "fast")]);
        assert_eq!(summarize(&settle(&mut all)), ["b UpdatesResumed"]);
    }

    #[test]
    fn reports_an_unreachable_repository_once() {
        let mut all = cluster(&["a"]);
        settle(&mut all);
        let mut reported = all.updates["a"].as_ref().clone();
        reported.status.as_mut().unwrap().packages = Some(UpdateListing {
            checked_at: Some(Time(now())),
            error: None,
            unreachable: vec!["gone: no route to host".into()],
            available: Vec::new(),
            blocked: Vec::new(),
            replaced_updater: None,
            unclassified: false,
        });
        all.updates.insert("a".into(), Arc::new(reported));
        let write = pending_writes(&all).status_write.unwrap();
        assert_eq!(summarize(&write.events), ["- ActionNeeded!"]);
        Arc::make_mut(all.manager.as_mut().unwrap()).status = write.status;
        assert!(pending_writes(&all).is_empty());
    }

    #[test]
    fn a_recreated_node_does_not_inherit_the_old_status() {
        let mut all = cluster(&["a"]);
        settle(&mut all);
        all.nodes.insert(
            "a".into(),
            Arc::new(NodeView {
                uid: "another".into(),
                ..view("a", BTreeMap::new())
            }),
        );
        let plan = pending_writes(&all);
        assert!(
            plan.create.is_empty(),
            "the old object is deleted with its node, and the watch reports the deletion"
        );
        let node = &plan.status_write.unwrap().status.nodes[0];
        assert_eq!(
            (&node.kernel, &node.rpm_packages.reason),
            (&None, &Some(Reason::NotReported))
        );
    }

    #[test]
    fn a_spec_change_bypasses_the_status_throttle() {
        let mut all = cluster(&["a"]);
        assert!(
            pending_writes(&all).status_write.unwrap().spec_changed,
            "the status has not observed the spec yet"
        );
        settle(&mut all);
        relabel(&mut all, "a", &[(names::SUSPEND_LABEL, "")]);
        assert!(!pending_writes(&all).status_write.unwrap().spec_changed);
        Arc::make_mut(all.manager.as_mut().unwrap()).generation = Some(4);
        assert!(pending_writes(&all).status_write.unwrap().spec_changed);
    }

    /// Returns the status of a cluster with the given number of nodes. Each node has the longest
    /// name that a label allows and the largest possible status entry.
    fn large_status(nodes: usize) -> UpdateManagerStatus {
        let names: Vec<String> = (0..nodes)
            .map(|n| format!("{n:05}{}", "x".repeat(58)))
            .collect();
        let mut all = cluster(&names.iter().map(String::as_str).collect::<Vec<_>>());
        settle(&mut all);
        let available: Vec<_> = (0..100)
            .map(|n| AvailableUpdate::new(format!("bash={n}").parse().unwrap(), Time(now())))
            .collect();
        for (name, update) in &mut all.updates {
            let status = Arc::make_mut(update).status.as_mut().unwrap();
            status.kernel = "5.14.0-503.40.1.el9_5.x86_64".into();
            let checked_at = Some(Time(now()));
            status.packages = Some(UpdateListing {
                checked_at: checked_at.clone(),
                error: None,
                unreachable: Vec::new(),
                available: available.clone(),
                blocked: Vec::new(),
                replaced_updater: None,
                unclassified: false,
            });
            status.patches = Some(UpdateListing {
                checked_at,
                error: None,
                unreachable: Vec::new(),
                available: vec![],
                blocked: Vec::new(),
                replaced_updater: None,
                unclassified: false,
            });
            let node = view(
                name,
                [(names::SUSPEND_LABEL.to_owned(), String::new())].into(),
            );
            all.nodes.insert(name.clone(), Arc::new(node));
        }
        pending_writes(&all).status_write.unwrap().status
    }

    #[test]
    fn the_status_fits_5000_nodes_and_reports_truncation_beyond_that() {
        let status = large_status(5000);
        assert_eq!((status.nodes.len(), status.conditions.len()), (5000, 3));
        assert!(
            json_size(&status) < 1536 * 1024 - 32 * 1024,
            "{}",
            json_size(&status)
        );
        let status = large_status(6000);
        assert!(
            (5000..6000).contains(&status.nodes.len()) && status.summary.nodes == 6000,
            "{}",
            status.nodes.len()
        );
        let condition = status.conditions.last().unwrap();
        assert_eq!(
            (condition.type_.as_str(), condition.status.as_str()),
            (ALL_NODES_LISTED, "False")
        );
        assert!(
            condition.message.starts_with(&format!(
                "status.nodes lists only {} of 6000 nodes",
                status.nodes.len()
            )),
            "{}",
            condition.message
        );
    }
}
