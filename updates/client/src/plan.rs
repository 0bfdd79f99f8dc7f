//! Computes, formats and approves the plan of the upcoming updates.

pub(super) mod blockers;
mod completion;
mod recovery;
mod requested_fixes;
mod run_notes;
pub mod run_preview;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use config::{Role, compact_table, format_table};
use jiff::{SignedDuration, Timestamp, Zoned};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use system::{Error, Result};
use updates_api::api::{
    Approval, FixRollouts, NodeUpdate, PlannedReboot, Reason, UpdateManagerSpec,
    UpdateManagerStatus,
};
use updates_api::edit::ManagerEdit;
use updates_api::{
    BootId, FixReport, MaintenanceWindow, NodeCordon, PublicationDates, UpdateItem, UpdateSlot,
    names, time_format, window_at,
};
use updates_health::drain_check::{describe_kept_pods, drain_rules};
use updates_installer::takeovers::{Takeover, describe_takeovers};
use updates_planner::simulation::{
    PassedOver, PlannedUpdate, SimulatedNode, UpdateForecast, current_fixes, simulate_updates,
};

use self::blockers::{Blocker, Disruption, describe_pauses, find_blockers};
use self::completion::{Completion, capacity_warning};
use self::recovery::{NodeRecovery, format_recovery, predict_recovery};
use self::requested_fixes::RequestedFixes;
use super::edits::patch_manager;
use super::objects::{UpdateObjects, api_error};
use super::readiness::outside_api_servers;

/// Computes the updates of the next seven days, and lists their current blockers.
///
/// # Errors
/// Fails if the `UpdateManager` spec is invalid, or if an API request fails.
pub async fn compute_plan(objects: &UpdateObjects) -> Result<ShownPlan> {
    let sources = PlanSources::read(objects).await?;
    let mut shown = ShownPlan::of(&sources);
    let disruptions = disruptions(shown.running.iter().chain(&shown.updates));
    let drained: Vec<_> = disruptions
        .iter()
        .filter(|(_, disruption)| **disruption >= Disruption::Drain)
        .map(|(node, _)| *node)
        .collect();
    shown.blockers = find_blockers(objects, &sources.spec, disruptions).await?;
    let requests = sources.requested_fixes();
    shown
        .blockers
        .retain(|blocker| !(blocker.is_job && requests.evicts_jobs(&blocker.node)));

    let (client, clock) = (
        objects.nodes.clone().into_client(),
        system::Clock::default(),
    );
    if !drained.is_empty() {
        let rules = drain_rules(&sources.spec.drain, &clock);
        shown.outages = Box::pin(kubernetes::forecast_outages(&client, &rules, &drained))
            .await
            .map_err(|e| api_error("cannot check which applications would be down", e))?;
        shown.losses = Box::pin(kubernetes::forecast_losses(&client, &rules, &drained))
            .await
            .map_err(|e| api_error("cannot check which Jobs and data would be lost", e))?;
    }

    if !shown.updates.is_empty() {
        let kept = describe_kept_pods(&client, &sources.spec.drain, &clock)
            .await
            .map_err(|e| api_error("cannot check the PodDisruptionBudgets", e))?;
        shown.warnings.extend(kept);
    }
    shown
        .warnings
        .extend(describe_pauses(&sources.status, |_| true));
    shown.warnings.extend(outside_api_servers(&client).await?);
    let capacity = capacity_warning(&sources.spec, &sources.nodes, sources.now);
    shown.warnings.extend(capacity);
    Ok(shown)
}

/// Approves the packages, live patches and reboots of the plan with the ID `id`. `report` receives
/// a description of each change.
///
/// # Errors
/// Fails if the current plan has another ID, or if the plan cannot be computed or approved.
pub async fn approve_plan(objects: &UpdateObjects, id: &str, report: impl Fn(&str)) -> Result<()> {
    let sources = PlanSources::read(objects).await?;
    let shown = ShownPlan::of(&sources);
    if shown.plan != id {
        return Err(Error::refused(format!(
            "the update plan has changed: the current plan ID is {}, not {id}",
            shown.plan
        ))
        .hint("run `smartup updates plan` to review the current plan, and approve the new ID"));
    }

    let edits: Vec<_> = shown
        .plan_items()
        .into_iter()
        .map(ManagerEdit::Approve)
        .chain(
            shown
                .plan_boots()
                .into_iter()
                .map(ManagerEdit::ApproveReboot),
        )
        .collect();
    if edits.is_empty() {
        report("no updates to approve");
        return Ok(());
    }
    patch_manager(objects, &edits, report).await
}

/// The cluster state from which an update plan is computed.
pub(super) struct PlanSources {
    spec: UpdateManagerSpec,
    pub(super) status: UpdateManagerStatus,
    nodes: Vec<SimulatedNode>,
    locks: Vec<UpdateSlot>,
    fixes: FixRollouts,
    /// The time of the API server, because the clock of this machine may be wrong.
    pub(super) now: Timestamp,
}

impl PlanSources {
    /// Fails if the `UpdateManager` spec is invalid, or if an API request fails.
    pub(super) async fn read(objects: &UpdateObjects) -> Result<Self> {
        let manager = objects.read_manager().await?;
        let spec = manager.valid_spec()?.clone();
        let status = manager.status()?.clone();

        let now = objects.api_time().await?;

        let mut updates = objects.read_node_updates().await?;
        let mut dates = PublicationDates::default();
        // The second pass gives every node the publication dates that later nodes reported in the
        // first pass.
        for _ in 0..2 {
            for NodeUpdate {
                metadata, status, ..
            } in &mut updates
            {
                let since = metadata.creation_timestamp.as_ref().map(|t| t.0);
                let name = metadata.name.as_deref().unwrap_or_default();
                if let Some(status) = status {
                    dates.settle_dates(name, status, since, now);
                }
            }
        }

        let nodes = objects
            .nodes
            .list(&ListParams::default())
            .await
            .map_err(|e| api_error("cannot list the nodes", e))?;
        let leases = objects
            .leases
            .list(&ListParams::default())
            .await
            .map_err(|e| api_error("cannot list the Leases", e))?;

        let mut updates: BTreeMap<String, NodeUpdate> =
            updates.into_iter().map(|u| (u.name_any(), u)).collect();
        let nodes = nodes
            .items
            .iter()
            .map(|node| simulated_node(node, updates.remove(&node.name_any()), now))
            .collect();
        Ok(Self {
            spec,
            status,
            nodes,
            locks: leases.items.iter().filter_map(UpdateSlot::of).collect(),
            fixes: manager.fix_requests(),
            now,
        })
    }

    fn requested_fixes(&self) -> RequestedFixes {
        RequestedFixes::new(self.fixes.0.iter().cloned(), self.now)
    }

    /// Returns the status and the missing security fixes of each node, by node name.
    pub(super) fn fix_reports(&self) -> BTreeMap<String, FixReport> {
        current_fixes(&self.spec, &self.status, &self.nodes, &self.locks, self.now)
    }
}

/// Returns the worst disruption of each node, including a reboot that an installation may require.
fn disruptions<'a>(
    updates: impl IntoIterator<Item = &'a PlannedUpdate>,
) -> BTreeMap<&'a str, Disruption> {
    let mut nodes = BTreeMap::new();
    for planned in updates
        .into_iter()
        .filter(|update| !update.is_disruption_over)
    {
        let disruption = Disruption::of(planned.drain_first, planned.reboot != PlannedReboot::No);
        let worst = nodes.entry(planned.node.as_str()).or_insert(disruption);
        *worst = disruption.max(*worst);
    }
    nodes
}

/// Converts a node into the input of the update simulation. Ignores a `NodeUpdate` that belongs to
/// another node with the same name.
fn simulated_node(node: &Node, update: Option<NodeUpdate>, now: Timestamp) -> SimulatedNode {
    let uid = node.uid().unwrap_or_default();
    let ready = node
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .find(|c| c.type_ == "Ready");
    let unschedulable = node
        .spec
        .as_ref()
        .and_then(|s| s.unschedulable)
        .unwrap_or(false);
    let update = update.filter(|u| u.belongs_to(&uid));

    SimulatedNode {
        ready: ready.is_some_and(|c| c.status == "True"),
        unready_since: ready
            .filter(|c| c.status != "True")
            .and_then(|c| Some(c.last_transition_time.as_ref()?.0.min(now))),
        server: Role::of_node(node.labels()) == Role::Server
            || update.as_ref().is_some_and(NodeUpdate::may_run_etcd),
        cordon: NodeCordon::of(unschedulable, node.annotations().get(kubernetes::CORDON)),
        run_requested: node
            .annotations()
            .get(names::RUN_ANNOTATION)
            .and_then(|at| at.parse().ok()),
        labels: node.labels().clone(),
        name: node.name_any(),
        update,
        uid,
    }
}

/// An update plan in the form that `smartup updates plan` prints.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ShownPlan {
    /// The plan ID, which is a digest of the planned packages, live patches and reboots.
    plan: String,
    /// True if the plan requires approval before the updates can start.
    needs_approval: bool,
    /// The updates that have already started, and that the plan ID does not cover.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    running: Vec<PlannedUpdate>,
    updates: Vec<PlannedUpdate>,
    waiting: Vec<WaitingNode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    completion: Option<Completion>,
    /// The current obstacles to the planned updates, and to the drains and reboots that may follow.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    blockers: Vec<Blocker>,
    /// The applications that are down if their node is drained, according to the current place of their pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    outages: Vec<kubernetes::Outage>,
    /// The running Jobs and the emptyDir data that a drain can destroy, according to the current pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    losses: Vec<kubernetes::Loss>,
    /// The disruptions that the operator accepts although a `PodDisruptionBudget` forbids them, the causes
    /// that pause drains and reboots, the API servers that the operator cannot patch, and a `maxUnavailable`
    /// that is too low.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    /// Whether each node can undo its planned updates.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    recovery: Vec<NodeRecovery>,
    /// True if the plan is truncated, so that more updates are planned than `updates` lists.
    truncated: bool,
    /// The hosts' automatic updaters that smartup has replaced, with their policies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    takeovers: Vec<String>,
    /// The maintenance windows of each node, which determine the time zone of the node's times.
    #[serde(skip)]
    windows: BTreeMap<String, Vec<MaintenanceWindow>>,
}

/// A node that is not updated within the period that the plan covers.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct WaitingNode {
    node: String,
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
}

impl WaitingNode {
    /// `next_update` is the earliest start in the node's status, and `turn` is the extrapolated start.
    fn new(wait: PassedOver, next_update: Option<Timestamp>, turn: Option<Timestamp>) -> Self {
        // The end of a delay is not the time of the update, which also needs a window.
        let until = next_update.max(wait.until);
        let is_queued = turn.is_some_and(|turn| {
            until.is_some_and(|at| turn.duration_since(at) >= SignedDuration::from_hours(24))
        });

        let (reason, until) = if is_queued {
            (Reason::Queued, turn)
        } else {
            (wait.reason, until.or(turn))
        };
        Self {
            node: wait.node,
            reason: reason.to_string(),
            until,
        }
    }

    fn table_cells(&self, now: &Zoned) -> Vec<String> {
        vec![
            self.node.clone(),
            self.reason.clone(),
            self.until
                .map_or("-".into(), |at| time_format::in_zone(at, now.time_zone())),
        ]
    }
}

impl ShownPlan {
    /// Computes the update plan as if all updates were approved.
    fn of(sources: &PlanSources) -> Self {
        let now = sources.now;
        let spec = UpdateManagerSpec {
            approval: Approval::Automatic,
            groups: sources
                .spec
                .groups
                .clone()
                .with_approval(Approval::Automatic),
            ..sources.spec.clone()
        };
        let UpdateForecast {
            running,
            planned,
            waiting,
            more,
            extrapolation,
        } = simulate_updates(
            &spec,
            sources.status.clone(),
            sources.requested_fixes().apply(&sources.nodes),
            sources.locks.clone(),
            now,
        );

        let next_updates: BTreeMap<_, _> = (sources.status.nodes.iter())
            .filter_map(|node| Some((&node.id, node.next_update.as_ref()?.0)))
            .collect();
        let turns: BTreeMap<_, _> = (extrapolation.updates.iter())
            .map(|update| (&update.node, update.start_time))
            .collect();
        let waiting = waiting.into_iter().map(|wait| {
            let next_update = next_updates.get(&wait.node).copied();
            let turn = turns.get(&wait.node).copied();
            WaitingNode::new(wait, next_update, turn)
        });

        let windows = sources.nodes.iter().map(|node| {
            let group = spec.groups.group_of(&node.labels);
            let common = &spec.maintenance_windows[..];
            let windows = group.map_or(common, |group| group.windows(common));
            (node.name.clone(), windows.to_vec())
        });

        let updaters = sources.nodes.iter().filter_map(|node| {
            let status = node.update.as_ref()?.status.as_ref()?;
            let takeover = match &status.missing_fact {
                Some(fact) => Takeover::LacksFact(fact.clone()),
                None => Takeover::Replaces(status.packages.as_ref()?.replaced_updater.clone()?),
            };
            Some((node.name.as_str(), Ok(Some(takeover))))
        });

        let mut shown = Self {
            takeovers: describe_takeovers(updaters),
            windows: windows.collect(),
            plan: String::new(),
            needs_approval: false,
            recovery: predict_recovery(&sources.nodes, &planned, spec.host.rollback),
            completion: Completion::of(running.iter().chain(&planned), &extrapolation),
            running,
            updates: planned,
            waiting: waiting.collect(),
            blockers: Vec::new(),
            outages: Vec::new(),
            losses: Vec::new(),
            warnings: Vec::new(),
            truncated: more,
        };

        let items = shown.plan_items();
        let boots = shown.plan_boots();
        shown.needs_approval = shown.updates.iter().any(|update| {
            let node = sources.nodes.iter().find(|node| node.name == update.node);
            node.is_some_and(|node| lacks_approval(&sources.spec, &node.labels, update))
        });
        shown.plan = plan_id(&items, &boots);
        shown
    }

    /// Returns `now` in the time zone of the node's window at `at`, or unchanged without a window.
    fn in_window_zone(&self, now: &Zoned, node: &str, at: Option<Timestamp>) -> Zoned {
        match self.windows.get(node).and_then(|all| window_at(all, at?)) {
            Some(window) => now.with_time_zone(window.zone().get().clone()),
            None => now.clone(),
        }
    }

    fn plan_items(&self) -> BTreeSet<UpdateItem> {
        self.updates
            .iter()
            .flat_map(|u| u.packages.iter().cloned().map(UpdateItem::Package))
            .chain(
                self.updates
                    .iter()
                    .flat_map(|u| u.patches.iter().copied().map(UpdateItem::Patch)),
            )
            .collect()
    }

    fn plan_boots(&self) -> BTreeSet<BootId> {
        self.updates
            .iter()
            .filter_map(|u| u.boot_id.clone())
            .collect()
    }
}

/// Returns true if the node with these labels requires manual approval, and `update` contains a
/// package, live patch or reboot that is not approved. The approval mode of the node's group takes
/// precedence over `spec.approval`.
fn lacks_approval(
    spec: &UpdateManagerSpec,
    labels: &BTreeMap<String, String>,
    update: &PlannedUpdate,
) -> bool {
    let group = spec.groups.group_of(labels);
    let approval = group.and_then(|g| g.approval).unwrap_or(spec.approval);
    let packages = &update.packages;
    let patches = &update.patches;
    let boot = &update.boot_id;
    let approved: HashSet<_> = spec.approved.packages.iter().collect();
    let is_approved = packages.iter().all(|p| approved.contains(p))
        && patches.iter().all(|p| spec.approved.patches.contains(p))
        && boot.iter().all(|b| spec.approved.reboots.contains(b));
    approval == Approval::Manual && !is_approved
}

fn plan_id(items: &BTreeSet<UpdateItem>, boots: &BTreeSet<BootId>) -> String {
    let mut digest = Sha256::new();
    for text in items
        .iter()
        .map(ToString::to_string)
        .chain(boots.iter().map(ToString::to_string))
    {
        digest.update(text);
        digest.update([0]);
    }
    digest
        .finalize()
        .iter()
        .take(6)
        .fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// Formats an update plan as tables, with the times in the time zone of each node's window.
pub fn format_plan(shown: &ShownPlan, now: &Zoned) -> String {
    let mut text = Vec::new();

    if shown.running.is_empty() && shown.updates.is_empty() {
        text.push("No updates are planned for the next 7 days.".to_owned());
    } else {
        let running = shown.running.iter().map(|u| plan_row(u, "started".into()));
        let planned = shown.updates.iter().map(|u| {
            let now = shown.in_window_zone(now, &u.node, Some(u.start_time));
            plan_row(u, start_cell(u.start_time, &now))
        });
        let rows = running.chain(planned).collect();
        text.push(compact_table(
            &[
                "start",
                "node",
                "stage",
                "duration",
                "packages",
                "live patches",
                "drain",
                "reboot",
            ],
            rows,
        ));

        let condition = if shown.blockers.is_empty() {
            ""
        } else {
            " if the blockers below are resolved"
        };
        if let Some(completion) = &shown.completion {
            let (node, start) = &completion.last;
            let now = shown.in_window_zone(now, node, Some(*start));
            text.push(format!(
                "\nEstimated completion{condition}: {}",
                time_format::in_zone(completion.time, now.time_zone())
            ));
            text.extend(completion.caveats());
        }
    }

    if !shown.waiting.is_empty() {
        text.push(format!(
            "\n{}",
            format_table(
                &["waiting node", "reason", "until"],
                shown
                    .waiting
                    .iter()
                    .map(|w| w.table_cells(&shown.in_window_zone(now, &w.node, w.until)))
                    .collect()
            )
        ));
    }
    if !shown.blockers.is_empty() {
        text.push("\nCurrent blockers of an update, a drain or a reboot:".into());
        text.extend(shown.blockers.iter().map(|blocker| format!("  {blocker}")));
    }

    if !shown.outages.is_empty() {
        text.push("\nApplications that a drain interrupts:".into());
        let lines = shown.outages.iter().map(|o| format!("  {}: {o}", o.node));
        text.extend(lines);
    }

    if !shown.losses.is_empty() {
        text.push("\nWork and data that a drain can destroy:".into());
        text.extend(shown.losses.iter().map(|l| format!("  {}: {l}", l.node)));
    }

    text.extend(shown.warnings.iter().map(|w| format!("\nWarning: {w}.")));
    text.extend(format_recovery(&shown.recovery));
    if !shown.takeovers.is_empty() {
        text.push(format!(
            "\nAutomatic updates:\n  {}",
            shown.takeovers.join("\n  ")
        ));
    }

    let items: Vec<_> = shown
        .plan_items()
        .iter()
        .map(|item| format!("  {item}"))
        .collect();
    if !items.is_empty() {
        text.push(format!("\nUpdates to install:\n{}", items.join("\n")));
    }

    if shown.needs_approval {
        text.push(format!(
            "\nThis plan requires approval. To approve the plan, run: smartup updates approve {}",
            shown.plan
        ));
    } else if !shown.updates.is_empty() {
        text.push(format!("\nPlan ID: {}", shown.plan));
    }
    text.join("\n")
}

fn disruption_cells(planned: &PlannedUpdate) -> [&'static str; 2] {
    match (planned.drain_first, planned.reboot) {
        (_, PlannedReboot::Yes) => ["yes", "yes"],
        (true, PlannedReboot::IfNeeded) => ["yes", "if needed"],
        (true, PlannedReboot::No) => ["yes", "no"],
        // The download can reveal that a package needs a drain.
        (false, PlannedReboot::IfNeeded) => ["if needed", "if needed"],
        (false, PlannedReboot::No) if !planned.packages.is_empty() => ["if needed", "no"],
        (false, PlannedReboot::No) => ["no", "no"],
    }
}

fn start_cell(start: Timestamp, now: &Zoned) -> String {
    if start <= now.timestamp() {
        "now".into()
    } else {
        time_format::in_zone(start, now.time_zone())
    }
}

fn plan_row(planned: &PlannedUpdate, starts: String) -> Vec<String> {
    let [drain, reboot] = disruption_cells(planned);
    let numbers = [
        planned.packages.len().to_string(),
        Some(planned.patches.len())
            .filter(|n| *n > 0)
            .map_or("-".into(), |n| n.to_string()),
    ];
    let duration = time_format::duration_text(planned.end_time.duration_since(planned.start_time));
    [
        vec![
            starts,
            planned.node.clone(),
            planned.stage.to_string(),
            duration,
        ],
        numbers.to_vec(),
        vec![drain.into(), reboot.into()],
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use updates_planner::simulation::{Extrapolation, LaterUpdate};

    fn shown(updates: &Value, needs_approval: bool) -> ShownPlan {
        let parse_update = |v: &Value| PlannedUpdate {
            node: v["node"].as_str().unwrap().into(),
            stage: serde_json::from_value(v["stage"].clone()).unwrap(),
            start_time: v["startTime"].as_str().unwrap().parse().unwrap(),
            end_time: v["endTime"].as_str().unwrap().parse().unwrap(),
            packages: serde_json::from_value(v["packages"].clone()).unwrap(),
            patches: serde_json::from_value(v["patches"].clone()).unwrap(),
            drain_first: v["drainFirst"] == true,
            reboot: if v["reboot"] == true {
                PlannedReboot::Yes
            } else {
                PlannedReboot::IfNeeded
            },
            boot_id: serde_json::from_value(v["bootId"].clone()).unwrap(),
            is_disruption_over: false,
        };
        let updates: Vec<_> = updates
            .as_array()
            .unwrap()
            .iter()
            .map(parse_update)
            .collect();
        let waiting = vec![WaitingNode {
            node: "h9".into(),
            reason: "WaitingForStageDelay".into(),
            until: "2026-12-24T00:00:00Z".parse().ok(),
        }];
        let mut shown = ShownPlan {
            takeovers: Vec::new(),
            recovery: Vec::new(),
            windows: BTreeMap::new(),
            plan: String::new(),
            needs_approval,
            completion: Completion::of(&updates, &Extrapolation::default()),
            running: Vec::new(),
            updates,
            waiting,
            blockers: Vec::new(),
            outages: Vec::new(),
            losses: Vec::new(),
            warnings: Vec::new(),
            truncated: false,
        };
        shown.plan = plan_id(&shown.plan_items(), &shown.plan_boots());
        shown
    }

    #[test]
    fn the_approval_mode_of_a_group_overrides_the_cluster_setting() {
        let updates = json!([
            { "node": "h1", "stage": "fast", "startTime": "2026-11-21T12:00:00Z", "endTime": "2026-11-21T12:20:00Z", "packages": ["bash-5-1.noarch"], "patches": [] },
        ]);
        let plan = shown(&updates, false);
        let (update, ungrouped) = (&plan.updates[0], BTreeMap::new());
        let grouped = BTreeMap::from([("tier".to_owned(), "db".to_owned())]);
        let spec = |cluster: Approval, group: Approval| -> UpdateManagerSpec {
            let group = json!({ "name": "db", "nodeSelector": grouped, "approval": group });
            serde_json::from_value(json!({ "approval": cluster, "groups": [group] })).unwrap()
        };
        let automatic_group = spec(Approval::Manual, Approval::Automatic);
        assert!(!lacks_approval(&automatic_group, &grouped, update));
        assert!(lacks_approval(&automatic_group, &ungrouped, update));

        let mut manual_group = spec(Approval::Automatic, Approval::Manual);
        assert!(lacks_approval(&manual_group, &grouped, update));
        assert!(!lacks_approval(&manual_group, &ungrouped, update));
        manual_group.approved.packages = serde_json::from_str(r#"["bash-5-1.noarch"]"#).unwrap();
        assert!(!lacks_approval(&manual_group, &grouped, update));
    }

    #[test]
    fn the_completion_and_the_waits_cover_the_updates_that_are_not_listed() {
        let at = |time: &str| time.parse::<Timestamp>().unwrap();
        let updates = json!([
            { "node": "h1", "stage": "fast", "startTime": "2026-11-22T01:00:00Z", "endTime": "2026-11-22T01:10:00Z", "packages": [], "patches": [] },
        ]);
        let turn = at("2027-01-03T03:20:00Z");
        let later = Extrapolation {
            updates: vec![LaterUpdate {
                node: "h2".into(),
                start_time: turn,
                end_time: at("2027-01-03T03:30:00Z"),
            }],
            undated: 2,
        };
        let wait = PassedOver {
            node: "h2".into(),
            reason: Reason::WindowClosed,
            until: Some(at("2026-11-22T01:00:00Z")),
        };
        let mut plan = shown(&updates, false);
        plan.completion = Completion::of(&plan.updates, &later);
        plan.waiting = vec![WaitingNode::new(wait, None, Some(turn))];

        let text = format_plan(&plan, &"2026-11-21T12:00:00Z[UTC]".parse().unwrap());
        let parts: Vec<_> = text.split("\n\n").collect();
        insta::assert_snapshot!(parts[1..3].join("\n"), @"
        Estimated completion: Sun 2027-01-03 03:30 UTC
        The date is extrapolated for 1 further update.
        The date does not cover 2 nodes whose wait has no known end.
        WAITING NODE   REASON   UNTIL
        h2             Queued   Sun 2027-01-03 03:20 UTC
        ");
    }

    #[test]
    fn the_plan_lists_an_update_that_has_started() {
        let updates = json!([
            { "node": "h1", "stage": "fast", "startTime": "2026-11-21T11:55:00Z", "endTime": "2026-11-21T12:05:00Z", "packages": ["bash=5"], "patches": [], "reboot": true },
        ]);
        let mut plan = shown(&updates, false);
        plan.running = std::mem::take(&mut plan.updates);
        plan.waiting.clear();

        insta::assert_snapshot!(format_plan(&plan, &"2026-11-21T12:00:00Z[UTC]".parse().unwrap()), @"
        START     NODE   STAGE   DURATION   PACKAGES   DRAIN   REBOOT
        started   h1     fast    10 min     1          yes     yes

        Estimated completion: Sat 2026-11-21 12:05 UTC
        ");
    }

    #[test]
    fn formats_the_plan_and_derives_a_stable_id() {
        let updates = json!([
            { "node": "h1", "stage": "fast", "startTime": "2026-11-21T12:00:00Z", "endTime": "2026-11-21T12:20:00Z", "packages": ["bash-5-1.noarch", "kernel-6-1.noarch"], "patches": ["1-2-r3"], "drainFirst": true },
            { "node": "h2", "stage": "slow", "startTime": "2026-11-22T01:00:00Z", "endTime": "2026-11-22T03:20:00Z", "packages": ["bash-5-1.noarch"], "patches": [] },
            { "node": "h3", "stage": "slow", "startTime": "2026-11-22T03:20:00Z", "endTime": "2026-11-22T03:30:00Z", "packages": [], "patches": [], "reboot": true, "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab" },
        ]);
        let now: Zoned = "2026-11-21T13:00:00+01:00[Europe/Berlin]".parse().unwrap();
        insta::assert_snapshot!(format_plan(&shown(&updates, true), &now), @"
        START                      NODE   STAGE   DURATION     PACKAGES   LIVE PATCHES   DRAIN       REBOOT
        now                        h1     fast    20 min       2          1              yes         if needed
        Sun 2026-11-22 02:00 CET   h2     slow    2 h 20 min   1          -              if needed   if needed
        Sun 2026-11-22 04:20 CET   h3     slow    10 min       0          -              yes         yes

        Estimated completion: Sun 2026-11-22 04:30 CET

        WAITING NODE   REASON                 UNTIL
        h9             WaitingForStageDelay   Thu 2026-12-24 01:00 CET

        Updates to install:
          bash-5-1.noarch
          kernel-6-1.noarch
          1-2-r3

        This plan requires approval. To approve the plan, run: smartup updates approve 6a09c95b9d92
        ");
        let (one, other) = (shown(&updates, false), shown(&json!([updates[0]]), false));
        assert!(
            one.plan.len() == 12 && one.plan != other.plan,
            "{} {}",
            one.plan,
            other.plan
        );
        let mut later = updates.clone();
        later[1]["startTime"] = json!("2026-11-22T02:00:00Z");
        assert_eq!(
            shown(&later, false).plan,
            one.plan,
            "the plan ID does not depend on the start times"
        );
        insta::assert_snapshot!(format_plan(&shown(&json!([]), false), &now), @"
        No updates are planned for the next 7 days.

        WAITING NODE   REASON                 UNTIL
        h9             WaitingForStageDelay   Thu 2026-12-24 01:00 CET
        ");
        let mut blocked = shown(&json!([]), false);
        blocked.blockers = vec![Blocker {
            is_lasting: false,
            is_job: false,
            node: "h2".into(),
            message: "n/db".into(),
            prevents_start: true,
        }];
        assert!(format_plan(&blocked, &now).contains("\n  h2: blocked: n/db"));
        assert_eq!(
            disruptions(&one.updates)["h2"],
            Disruption::Reboot,
            "a drain can follow the installation"
        );
    }
}
