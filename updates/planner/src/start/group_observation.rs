//! Computes the rollout status of each node group: whether the nodes are healthy, and since when
//! the nodes have had the updates that later groups wait for.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{GroupReboots, GroupStatus, GroupUpdates, Phase, RolloutStatuses, Version};
use updates_api::{
    AGENT_REPORT_TIMEOUT, GroupName, PackageId, PatchName, UpstreamCluster, WindowDuration,
};

use crate::context::PlanContext;
use crate::due::backoff;
use crate::due::eligibility;
use crate::due::group_rules::overtaking::newest_tested;
use crate::due::group_rules::{find_group_status, soak_time, soaked_at};
use crate::due::permission::Permission;
use crate::due::selection;
use crate::input::outage::is_set_aside;
use crate::input::{NodeInput, last_known};
use crate::node_status::{Hold, hold_reasons, is_agent_silent};

/// Returns the current rollout status of all groups and clusters. `harmed` has one entry for each
/// input node, which is true if the last update harmed the node.
pub(crate) fn observe_groups(ctx: &PlanContext<'_, '_>, harmed: &[bool]) -> RolloutStatuses {
    let groups = &ctx.spec.groups;
    let clusters = &ctx.spec.rollout.upstream_clusters;
    let before = ctx.input.rollout_statuses;

    if ctx.input.spec.is_none() {
        let mut unknown = before.clone();
        if let Some(cluster) = &mut unknown.cluster {
            cluster.unhealthy_reason = Some("the UpdateManager spec is invalid".into());
        }
        return unknown;
    }
    let has_order = !groups.is_empty() || !clusters.is_empty();
    if !has_order && !ctx.spec.rollout.share_status {
        return RolloutStatuses::default();
    }

    let named = groups
        .iter()
        .map(|(group, wave)| GroupObservation::new(Some(&group.name), group.soak_time, wave));
    let ungrouped = GroupObservation::new(None, None, groups.last_wave());
    let mut observed: Vec<_> = named.chain([ungrouped]).collect();

    for (node, harmed) in ctx.input.nodes.iter().zip(harmed) {
        if counts_for_group(node, ctx)
            && let Some(group) = observed.get_mut(groups.position_of(node.node.labels))
        {
            group.add_node(node, *harmed, ctx);
        }
    }

    let all: Vec<_> = observed.iter().collect();
    RolloutStatuses {
        diagnosis: updates_api::api::DiagnosisStatus::default(),
        exposures: Vec::new(),
        last_checked_at: None,
        groups: if has_order {
            observed
                .iter()
                .map(|group| group.status_among(&observed, ctx))
                .collect()
        } else {
            Vec::new()
        },
        upstream_clusters: clusters
            .iter()
            .map(|cluster| observe_cluster(cluster, &all, ctx))
            .collect(),
        cluster: ctx
            .spec
            .rollout
            .share_status
            .then(|| cluster_status(&all, ctx)),
    }
}

/// Returns the first wave that is blocked by an unhealthy earlier group or upstream cluster. All
/// later waves are also blocked. Returns `None` if no wave is blocked.
pub(crate) fn first_held_wave(
    ctx: &PlanContext<'_, '_>,
    rollout_statuses: &RolloutStatuses,
) -> Option<usize> {
    let of_clusters = rollout_statuses
        .upstream_clusters
        .iter()
        .filter(|c| c.unhealthy_reason.is_some())
        .map(|_| 0);
    let groups = ctx.spec.groups.iter().filter(|(group, _)| {
        let status = find_group_status(&rollout_statuses.groups, Some(&group.name));
        status.is_some_and(|status| status.unhealthy_reason.is_some())
    });
    of_clusters.chain(groups.map(|(_, wave)| wave + 1)).min()
}

/// Returns true if a node counts toward the status of its group. Nodes that are individually
/// suspended, set aside or outside the pilot do not count.
fn counts_for_group(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> bool {
    let reasons = hold_reasons(ctx.input.spec, &node.node, ctx.now);
    reasons
        .iter()
        .all(|reason| *reason == Hold::ClusterSuspended)
        && node.node.is_managed(ctx.spec)
        && !is_set_aside(node, ctx.now)
}

/// Returns the rollout status of an upstream cluster, based on the last report from that cluster.
fn observe_cluster(
    cluster: &UpstreamCluster,
    groups: &[&GroupObservation<'_>],
    ctx: &PlanContext<'_, '_>,
) -> GroupStatus {
    let known = &ctx.input.rollout_statuses.upstream_clusters;
    let before = find_group_status(known, Some(&cluster.name));
    let Some(report) = ctx
        .input
        .cluster_reports
        .iter()
        .find(|report| report.name == cluster.name)
    else {
        let reason = "no rollout status received yet";
        return before
            .cloned()
            .unwrap_or_else(|| unknown_status(cluster, None, reason, ctx.now));
    };

    let reported = match &report.status {
        Ok(reported) => reported,
        // The previous progress is kept, so the rollout resumes when the cluster is reachable
        // again.
        Err(reason) => return unknown_status(cluster, before, reason, ctx.now),
    };

    let mut observed = GroupObservation::new(Some(&cluster.name), cluster.soak_time, 0);
    observed.nodes = reported.nodes;
    observed.problem = reported
        .unhealthy_reason
        .as_ref()
        .map(|reason| HealthProblem {
            reason: reason.chars().take(MAX_REASON_CHARS).collect(),
            restarts_soak: reported.healthy_since.is_none(),
        });
    observed.healthy_since = reported.healthy_since.as_ref().map(|since| since.0);
    observed.needs_reboot = reported.reboots.needed;

    // Updates that no local node lists are ignored, regardless of the size of the upstream list.
    for updates in &reported.updates {
        let state = RolloutState::of(updates);
        let listed = ListedUpdate {
            lacks: state.since.is_none(),
            installed: !state.untested,
            upstream_state: state.since.is_some().then_some(state),
        };

        let packages = updates
            .packages
            .iter()
            .filter(|name| groups.iter().any(|g| g.packages.contains_key(name)));
        observed
            .packages
            .extend(packages.map(|name| (name, listed)));
        let patches = updates
            .patches
            .iter()
            .filter(|name| groups.iter().any(|g| g.patches.contains_key(name)));
        observed.patches.extend(patches.map(|name| (*name, listed)));
    }

    observed.group_status(groups, before, ctx)
}

/// Returns the rollout status of an upstream cluster without a usable report: the previous status
/// `before` or an empty status, marked as unhealthy.
fn unknown_status(
    cluster: &UpstreamCluster,
    before: Option<&GroupStatus>,
    reason: &str,
    now: Timestamp,
) -> GroupStatus {
    GroupStatus {
        unhealthy_reason: Some(reason.chars().take(MAX_REASON_CHARS).collect()),
        ..before.cloned().unwrap_or_else(|| GroupStatus {
            name: Some(cluster.name.clone()),
            nodes: 1,
            healthy_since: None,
            unhealthy_reason: None,
            reboots: GroupReboots {
                needed: true,
                since: Time(now),
            },
            updates: Vec::new(),
        })
    }
}

/// Returns the combined rollout status of this cluster, which downstream clusters read.
fn cluster_status(groups: &[&GroupObservation<'_>], ctx: &PlanContext<'_, '_>) -> GroupStatus {
    let mut combined = GroupObservation::new(None, None, 0);
    for group in groups {
        combined.add_group(group);
    }

    // A node no longer lists a version that the node installed without completing the update.
    let deferred = ctx
        .input
        .nodes
        .iter()
        .flat_map(|node| node.software().unbooted())
        .filter(|version| !ctx.diagnosis.proven.contains(version));
    for version in ctx.diagnosis.suspect_versions().chain(deferred) {
        match version {
            Version::Package(name) => combined.packages.entry(name).or_default().lacks = true,
            Version::Patch(name) => combined.patches.entry(*name).or_default().lacks = true,
            Version::Kernel(_) | Version::Plan { .. } | Version::Request { .. } => {}
        }
    }

    if let Some(halt) = ctx.outages.halt {
        combined.add_problem(HealthProblem {
            reason: halt.into(),
            restarts_soak: true,
        });
    }
    if ctx.spec.is_suspended(ctx.now) {
        combined.add_problem(HealthProblem {
            reason: "updates are suspended for the cluster".into(),
            restarts_soak: false,
        });
    }
    combined.group_status(&[], ctx.input.rollout_statuses.cluster.as_ref(), ctx)
}

/// Maximum length of `unhealthyReason`, in characters.
const MAX_REASON_CHARS: usize = 1024;

/// State of a package or live patch in a node group, according to the current reports of the nodes.
#[derive(Debug, Clone, Copy, Default)]
struct ListedUpdate {
    /// True if a node of the group lacks the update and is able to install the update, or if a
    /// transaction with the update has not ended yet.
    lacks: bool,
    /// True if a node of the group has installed the update and is in the `Verifying` or
    /// `Finalizing` phase.
    installed: bool,
    /// Rollout state that an upstream cluster reports for the update. `None` for a local group, or
    /// if a node of the upstream cluster lacks the update.
    upstream_state: Option<RolloutState>,
}

impl ListedUpdate {
    /// Merges the state of the same update on another node or in another group into this state.
    fn add(&mut self, other: Self) {
        self.lacks |= other.lacks;
        self.installed |= other.installed;
    }

    /// Returns the initial rollout state of an update that was not tracked before, or `None` if
    /// there is nothing to track.
    fn initial_state(self) -> Option<RolloutState> {
        let lacking = RolloutState {
            since: None,
            untested: !self.installed,
        };
        self.upstream_state.or(self.lacks.then_some(lacking))
    }
}

/// Reason why a node group or an upstream cluster is unhealthy.
#[derive(Debug, Clone)]
struct HealthProblem {
    reason: String,
    /// True if the problem restarts the soak time. If false, later groups only wait until the
    /// problem is resolved.
    restarts_soak: bool,
}

/// Aggregated state of the nodes in a group or in an upstream cluster.
struct GroupObservation<'a> {
    name: Option<&'a GroupName>,
    soak_time: Option<WindowDuration>,
    wave: usize,
    nodes: u32,
    problem: Option<HealthProblem>,
    /// Time since which an upstream cluster reports that it has been healthy. `None` for a local
    /// node group, or if the cluster reports no such time.
    healthy_since: Option<Timestamp>,
    needs_reboot: bool,
    packages: HashMap<&'a PackageId, ListedUpdate>,
    patches: HashMap<PatchName, ListedUpdate>,
}

impl<'a> GroupObservation<'a> {
    fn new(name: Option<&'a GroupName>, soak_time: Option<WindowDuration>, wave: usize) -> Self {
        Self {
            name,
            soak_time,
            wave,
            nodes: 0,
            problem: None,
            healthy_since: None,
            needs_reboot: false,
            packages: HashMap::new(),
            patches: HashMap::new(),
        }
    }

    fn add_node(&mut self, node: &NodeInput<'a>, harmed: bool, ctx: &PlanContext<'_, '_>) {
        self.nodes += 1;
        if let Some((reason, restarts_soak)) = find_problem(node, harmed, ctx) {
            let reason = format!("{}: {reason}", node.name());
            self.add_problem(HealthProblem {
                reason,
                restarts_soak,
            });
        }

        let Some(status) = node.status() else {
            return;
        };
        let scope = ctx.rules.node_scope(node);

        // Later groups do not wait for a blocked drain if another node has tested the package. A pause
        // of all nodes keeps the order.
        let is_blocked = node.blocked_drain().is_some()
            || ctx.rules.drains.is_overdue(node)
            || node.transaction().is_none() && node.unknown_etcd_members().is_some();
        let is_awaited = |name: &PackageId| !is_blocked || !ctx.rules.is_proven(name);

        // A reboot requirement that persists after a reboot does not block later groups.
        let reboot_delayed = backoff::reboot_backoff(status, &ctx.spec.timeouts, ctx.now).is_some();
        self.needs_reboot |=
            eligibility::needs_reboot(status, scope) && !reboot_delayed && !is_blocked;

        // Updates that were due but skipped by the host do not block later groups either.
        let skipped_attempt = if eligibility::were_updates_skipped(node) {
            node.spec().and_then(|spec| spec.retry.as_ref())
        } else {
            None
        };
        let could_install = |since: &Time, is_due: &dyn Fn() -> bool| {
            skipped_attempt.is_none_or(|retry| since.0 > retry.failure.at.0 || !is_due())
        };

        // If the last check for updates failed, the previously known updates still count.
        let packages = last_known(status.packages.as_ref());
        let decisions = LazyCell::new(|| selection::decide(packages, scope, ctx.rules));
        for (at, item) in packages.iter().enumerate() {
            if !item.name.is_k3s_update() {
                let is_due = || {
                    matches!(
                        decisions.get(at).map(|d| d.permission),
                        Some(
                            Permission::Yes
                                | Permission::DrainPaused
                                | Permission::DrainPostponed(_)
                        )
                    )
                };
                // The node never installs a package of Kubernetes by itself.
                let lacks =
                    could_install(&item.since, &is_due) && !scope.is_cluster_managed(&item.name);
                let known = self.packages.entry(&item.name).or_default();
                known.lacks |= lacks && is_awaited(&item.name);
            }
        }

        for item in last_known(status.patches.as_ref()) {
            let is_due = || ctx.rules.patch_permission(item, scope) == Permission::Yes;
            let lacks = could_install(&item.since, &is_due);
            self.patches.entry(item.name).or_default().lacks |= lacks;
        }

        let Some(transaction) = node.transaction() else {
            return;
        };
        // An update counts as missing until its transaction ends, because the update is not
        // verified yet.
        let listed = ListedUpdate {
            lacks: true,
            installed: transaction.failure.is_none()
                && !transaction.is_broken()
                && matches!(
                    transaction.phase(),
                    Phase::Verifying | Phase::Confirming | Phase::Recovering | Phase::Finalizing
                ),
            upstream_state: None,
        };
        for name in transaction.packages.iter().filter(|name| is_awaited(name)) {
            self.packages.entry(name).or_default().add(listed);
        }
        for name in &transaction.patches {
            self.patches.entry(*name).or_default().add(listed);
        }
    }

    /// Records why the group is unhealthy. A problem that restarts the soak time takes precedence.
    fn add_problem(&mut self, problem: HealthProblem) {
        let known = self.problem.as_ref();
        if known.is_none_or(|known| problem.restarts_soak && !known.restarts_soak) {
            self.problem = Some(problem);
        }
    }

    fn add_group(&mut self, group: &Self) {
        self.nodes += group.nodes;
        if let Some(problem) = &group.problem {
            self.add_problem(problem.clone());
        }
        self.needs_reboot |= group.needs_reboot;
        for (name, listed) in &group.packages {
            self.packages.entry(*name).or_default().add(*listed);
        }
        for (name, listed) in &group.patches {
            self.patches.entry(*name).or_default().add(*listed);
        }
    }

    /// Returns the new rollout status of this node group. The groups of later waves in `all` are
    /// the groups that wait for this group.
    fn status_among(&self, all: &[Self], ctx: &PlanContext<'_, '_>) -> GroupStatus {
        let later: Vec<_> = all.iter().filter(|other| other.wave > self.wave).collect();
        let before = find_group_status(&ctx.input.rollout_statuses.groups, self.name);
        self.group_status(&later, before, ctx)
    }

    /// Returns the new rollout status of the group. `before` is the previous status, and `later`
    /// contains the groups that wait for this group.
    fn group_status(
        &self,
        later: &[&Self],
        before: Option<&GroupStatus>,
        ctx: &PlanContext<'_, '_>,
    ) -> GroupStatus {
        let now = ctx.now;
        let known_since = before.and_then(|b| Some(b.healthy_since.as_ref()?.0));
        let is_unhealthy = self.problem.as_ref().is_some_and(|t| t.restarts_soak);
        let healthy_since = known_since.or(Some(now)).max(self.healthy_since);
        let has_recovered = before.is_some() && !is_unhealthy && healthy_since != known_since;

        let unchanged_reboots = before
            .map(|before| &before.reboots)
            .filter(|before| before.needed == self.needs_reboot);

        let known = before.map_or(&[][..], |before| &before.updates);
        let tracker = UpdateTracker {
            known,
            soak_time: self.soak_time,
            recovered_at: if has_recovered { healthy_since } else { None },
            has_nodes: self.nodes > 0,
            now,
        };

        // The newest tested build of an awaited package stays on record after its replacement.
        let tested = newest_tested(known);
        let packages = later
            .iter()
            .flat_map(|group| group.packages.keys().copied())
            .flat_map(|name| [Some(name), tested.get(&name.package()).copied()])
            .flatten();
        let packages = tracker.rollout_states(&self.packages, packages.collect(), |updates| {
            updates.packages.iter().collect()
        });

        let patches = later.iter().flat_map(|group| group.patches.keys().copied());
        let patches = tracker.rollout_states(&self.patches, patches.collect(), |updates| {
            updates.patches.clone()
        });

        let mut updates = BTreeMap::<RolloutState, GroupUpdates>::new();
        for (name, state) in packages {
            let entry = updates
                .entry(state)
                .or_insert_with(|| state.without_names());
            entry.packages.push(name.clone());
        }
        for (name, state) in patches {
            let entry = updates
                .entry(state)
                .or_insert_with(|| state.without_names());
            entry.patches.push(name);
        }

        GroupStatus {
            name: self.name.cloned(),
            nodes: self.nodes,
            healthy_since: if is_unhealthy {
                None
            } else {
                healthy_since.map(Time)
            },
            unhealthy_reason: self.problem.as_ref().map(|problem| problem.reason.clone()),
            reboots: GroupReboots {
                needed: self.needs_reboot,
                since: unchanged_reboots.map_or(Time(now), |before| before.since.clone()),
            },
            updates: updates.into_values().collect(),
        }
    }
}

/// Rollout state of an update in a group. Updates that a node still lacks sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RolloutState {
    since: Option<Timestamp>,
    untested: bool,
}

impl RolloutState {
    fn of(updates: &GroupUpdates) -> Self {
        Self {
            since: updates.since.as_ref().map(|since| since.0),
            untested: updates.untested,
        }
    }

    fn without_names(self) -> GroupUpdates {
        GroupUpdates {
            since: self.since.map(Time),
            untested: self.untested,
            packages: Vec::new(),
            patches: Vec::new(),
        }
    }
}

/// The state that carries the rollout of a group's updates from one pass of the planner to the
/// next.
struct UpdateTracker<'k> {
    known: &'k [GroupUpdates],
    soak_time: Option<WindowDuration>,
    /// Time when the group became healthy again, or `None` unless the group recovered in this pass.
    /// The soak time of updates that have not finished soaking restarts at this time.
    recovered_at: Option<Timestamp>,
    has_nodes: bool,
    now: Timestamp,
}

impl<'k> UpdateTracker<'k> {
    /// Returns the rollout state, by name, of each update that the group lists, that `later` groups
    /// list, or that was already tracked.
    fn rollout_states<T: Copy + Ord + Hash>(
        &self,
        listed: &HashMap<T, ListedUpdate>,
        later: BTreeSet<T>,
        names: impl Fn(&'k GroupUpdates) -> Vec<T>,
    ) -> BTreeMap<T, RolloutState> {
        let mut all = BTreeMap::new();
        let known = self
            .known
            .iter()
            .flat_map(|updates| names(updates).into_iter().map(move |n| (n, updates)));
        for (name, updates) in known {
            let current = listed.get(&name).copied().unwrap_or_default();
            let state = self.next(updates, current, later.contains(&name));
            all.insert(name, state);
        }

        for (name, current) in listed {
            all.entry(*name).or_insert(current.initial_state());
        }

        // An update that only later groups list is untested, because the update agents of this
        // group may not have checked for updates yet.
        let unseen = self.has_nodes.then_some(RolloutState {
            since: Some(self.now),
            untested: true,
        });
        for name in later {
            let state = all.entry(name).or_insert(unseen);
            *state = state.or(unseen);
        }

        all.into_iter()
            .filter_map(|(name, state)| Some((name, state?)))
            .collect()
    }

    /// Returns the next rollout state of a tracked update, or `None` if the update no longer needs
    /// to be tracked.
    fn next(
        &self,
        updates: &GroupUpdates,
        current: ListedUpdate,
        is_awaited: bool,
    ) -> Option<RolloutState> {
        let known = RolloutState::of(updates);
        let untested = known.untested && !current.installed;
        let soaked = soaked_at(updates, soak_time(self.soak_time));
        let has_soaked = soaked.is_some_and(|at| at <= self.now);

        // A tested update that has finished soaking keeps its state if a new node lacks the update,
        // because later groups may have installed the update already.
        if current.lacks && (known.untested || !has_soaked) {
            let since = None;
            return Some(RolloutState { since, untested });
        }

        if (known.untested || known.since.is_none())
            && let Some(upstream_state) = current.upstream_state
        {
            return Some(upstream_state);
        }

        let Some(since) = known.since else {
            let since = Some(self.now);
            return Some(RolloutState { since, untested });
        };

        // All update agents of later groups check for updates within a day, so no group needs an
        // older update that no later group lists.
        if !is_awaited && self.now.duration_since(since) > AGENT_REPORT_TIMEOUT {
            return None;
        }

        let recovered_at = if has_soaked { None } else { self.recovered_at };
        let since = Some(since).max(recovered_at);
        Some(RolloutState { since, untested })
    }
}

/// Returns the reason why a node is unhealthy, and whether the problem restarts the soak time of
/// the node's group. Returns `None` if the node is healthy or is being updated normally.
fn find_problem(
    node: &NodeInput<'_>,
    harmed: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<(&'static str, bool)> {
    match node.transaction() {
        Some(t) if t.is_broken() => {
            return Some(("the node has not recovered from its update", true));
        }
        Some(_) if !harmed => return None,
        _ if harmed => return Some(("the last update failed", true)),
        _ => {}
    }

    let Some(status) = node.status() else {
        return Some(("the update agent has not reported yet", false));
    };
    let listings = [
        status.packages.as_ref().and_then(|l| l.error.as_ref()),
        status.patches.as_ref().and_then(|l| l.error.as_ref()),
    ];
    if !node.ready {
        Some(("the node is not ready", true))
    } else if node
        .watch()
        .is_some_and(updates_api::api::Watch::is_disturbed)
    {
        Some(("the node has not passed the checks of its watch", true))
    } else if crate::watch::lacks_good_sample(node, ctx.rules) {
        Some(("the watch waits for the result of its checks", false))
    } else if is_agent_silent(status, ctx.now) {
        Some(("the update agent has stopped reporting", false))
    } else if listings.iter().any(Option::is_some) {
        Some(("the check for updates failed", false))
    } else {
        None
    }
}
