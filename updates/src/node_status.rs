//! Computes the values that the controller writes to the spec of each `NodeUpdate` and to the
//! status of the `UpdateManager`.

use std::collections::{BTreeMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use sha2::{Digest as _, Sha256};

use crate::api::{
    AGENTS_REPORTING, AvailableUpdate, Installer, ItemsStatus, K3sRequest, NodeStatus, NodeSummary,
    NodeUpdate, NodeUpdateSpec, NodeUpdateStatus, Reason, SPEC_VALID, StageDelays, State,
    UpdateListing, UpdateManagerSpec, make_condition,
};
use crate::names::{POLICY_LABEL, SUSPEND_LABEL};
use crate::{
    BannedPackages, NodeGroups, NodePolicy, PackageName, PatchName, StageRequest, UpdateStage,
    WindowGate, assign_stages, window_gate,
};

/// Time without a report after which an update agent counts as not reporting. An update agent
/// checks for updates every 24 hours (Virtuozzo's manual, section 7.4), and the check may take one
/// hour.
pub const AGENT_REPORT_TIMEOUT: SignedDuration = SignedDuration::from_hours(25);

/// Returns true if the last report of an update agent is older than [`AGENT_REPORT_TIMEOUT`].
pub(crate) fn is_agent_silent(status: &NodeUpdateStatus, now: Timestamp) -> bool {
    now.duration_since(status.reported_at.0) > AGENT_REPORT_TIMEOUT
}

/// Data about a node from which the controller computes the `NodeUpdate` spec and the node status.
#[derive(Debug, Clone, Copy)]
pub struct StatusInput<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// Labels of the node.
    pub labels: &'a BTreeMap<String, String>,
    /// `NodeUpdate` of the node. `None` if the object does not exist yet.
    pub update: Option<&'a NodeUpdate>,
}

impl<'a> StatusInput<'a> {
    /// Returns the stage that the node label requests. If the label is unset, returns the stage of
    /// the node's group, or `auto` if there is none. Returns `None` if the label value is invalid.
    fn requested_policy(&self, spec: Option<&UpdateManagerSpec>) -> Option<NodePolicy> {
        match self.labels.get(POLICY_LABEL) {
            Some(label) => label.parse().ok(),
            None => Some(self.group_policy(spec).unwrap_or_default()),
        }
    }

    /// Returns the stage that the node's group requests, if any.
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
/// `check_requested` is the value of [`crate::names::CHECK_ANNOTATION`] on the `UpdateManager`. If
/// `spec` is `None` (missing or invalid), no new check for updates is triggered. `k3s` maps node
/// names to the next k3s release. If `k3s` is `None`, each node keeps the current k3s request.
pub fn desired_specs<'a>(
    spec: Option<&UpdateManagerSpec>,
    check_requested: Option<&str>,
    nodes: &[StatusInput<'a>],
    k3s: Option<&BTreeMap<String, K3sRequest>>,
) -> BTreeMap<&'a str, NodeUpdateSpec> {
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
        let (before, stage, policy) = (
            node.update.map(|u| &u.spec),
            *stages.get(node.name)?,
            stage_requests.get(node.name)?.policy,
        );
        // `plan_updates` manages the updates in progress. An invalid spec must not change the host
        // settings.
        let mut host = spec
            .map(|s| &s.host)
            .or(before.map(|b| &b.host))
            .cloned()
            .unwrap_or_default();
        // The operator does not update this host, so the host's own updater must stay enabled.
        if spec.is_some_and(|spec| lacks_image_opt_in(spec, node)) {
            host.installer = Installer::Host;
        }
        let (download, transaction, retry, plan_backoffs) = before
            .map(|b| {
                (
                    b.download.clone(),
                    b.transaction.clone(),
                    b.retry.clone(),
                    b.plan_backoffs.clone(),
                )
            })
            .unwrap_or_default();
        Some((
            node.name,
            NodeUpdateSpec {
                stage,
                requested_stage: policy,
                check,
                host,
                k3s,
                download,
                transaction,
                retry,
                plan_backoffs,
            },
        ))
    };
    nodes.iter().filter_map(desired_spec).collect()
}

/// Value of `spec.check` for a new `NodeUpdate` while no valid `UpdateManager` exists. Strings in
/// the API are never empty, because a Kubernetes 1.20 API server built with a newer Go treats an
/// empty string as null (observed in the lab).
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

/// Returns every reason why no update starts automatically on a node. The node status shows the
/// first reason.
pub fn hold_reasons(spec: Option<&UpdateManagerSpec>, node: &StatusInput<'_>) -> Vec<Reason> {
    let by_label = [
        (
            node.labels.contains_key(SUSPEND_LABEL),
            Reason::ManuallySuspended,
        ),
        (node.requested_policy(spec).is_none(), Reason::InvalidStage),
    ];
    let by_spec = match spec {
        Some(spec) => vec![
            (spec.suspend, Reason::ClusterSuspended),
            (
                spec.suspend_storage_nodes && serves_storage(spec, node),
                Reason::StorageNode,
            ),
            (
                lacks_image_opt_in(spec, node),
                Reason::ImageBasedUpdatesDisabled,
            ),
        ],
        None => vec![(true, Reason::InvalidSpec)],
    };
    by_label
        .into_iter()
        .chain(by_spec)
        .filter(|(holds, _)| *holds)
        .map(|(_, reason)| reason)
        .collect()
}

/// Returns true if the host is image-based and the spec does not enable updates on such hosts.
fn lacks_image_opt_in(spec: &UpdateManagerSpec, node: &StatusInput<'_>) -> bool {
    !spec.experimental.image_based_updates
        && node.report().is_some_and(|report| report.can_roll_back)
}

fn serves_storage(spec: &UpdateManagerSpec, node: &StatusInput<'_>) -> bool {
    if spec.storage_node_selector.is_empty() {
        node.report()
            .is_some_and(|report| !report.storage_services.is_empty())
    } else {
        spec.storage_node_selector
            .iter()
            .all(|(key, value)| node.labels.get(key) == Some(value))
    }
}

/// Returns the status of each node, sorted by node name. `desired` is the result of
/// [`desired_specs`]. If `spec` is `None` (missing or invalid), all nodes are suspended.
pub fn node_statuses(
    spec: Option<&UpdateManagerSpec>,
    nodes: &[StatusInput<'_>],
    desired: &BTreeMap<&str, NodeUpdateSpec>,
    now: Timestamp,
) -> Vec<NodeStatus> {
    let builder = StatusBuilder {
        bans: spec
            .map(UpdateManagerSpec::blocked_packages)
            .unwrap_or_default(),
        banned_patches: spec
            .map(|s| s.banned_patches.iter().copied().collect())
            .unwrap_or_default(),
        closed: spec
            .map(|spec| closed_groups(spec, now))
            .unwrap_or_default(),
        groups: spec.map(|spec| &spec.groups),
        delays: spec.map(|s| s.stage_delays).unwrap_or_default(),
        installs: spec.is_none_or(|s| s.host.installer == Installer::Smartup),
        security_delays: spec
            .map(|s| s.security_delays.within(&s.stage_delays))
            .unwrap_or_default(),
        now,
    };
    let mut statuses: Vec<_> = nodes
        .iter()
        .map(|node| {
            let held = hold_reasons(spec, node).into_iter().next();
            builder.node_status(node, held, desired.get(node.name).map(|w| w.stage))
        })
        .collect();
    statuses.sort_by(|a, b| a.id.cmp(&b.id));
    statuses
}

/// Returns a flag per group that is true if all maintenance windows of the group are closed. An
/// additional last flag covers the nodes that match no group.
fn closed_groups(spec: &UpdateManagerSpec, now: Timestamp) -> Vec<bool> {
    let common = &spec.maintenance_windows[..];
    let of_groups = spec.groups.iter().map(|(group, _)| group.windows(common));
    of_groups
        .chain([common])
        .map(|windows| matches!(window_gate(windows, now), WindowGate::Closed(_)))
        .collect()
}

struct StatusBuilder<'a> {
    bans: BannedPackages<'a>,
    banned_patches: HashSet<PatchName>,
    /// True for each node group whose maintenance windows are all closed, by group index. The last
    /// entry covers the nodes that match no group.
    closed: Vec<bool>,
    groups: Option<&'a NodeGroups>,
    delays: StageDelays,
    security_delays: StageDelays,
    /// True if smartup installs OS updates. False if each host's own updater does.
    installs: bool,
    now: Timestamp,
}

/// Counts of the available updates, or the reason why the counts are unknown.
type CountResult = Result<ItemCount, Reason>;

#[derive(Default)]
struct ItemCount {
    all: u32,
    due: u32,
    /// True if a package repository was unreachable, so more updates may be available than were
    /// counted.
    partial: bool,
}

impl StatusBuilder<'_> {
    fn node_status(
        &self,
        node: &StatusInput<'_>,
        held: Option<Reason>,
        stage: Option<UpdateStage>,
    ) -> NodeStatus {
        let report = node.report().ok_or(Reason::NotReported).and_then(|report| {
            if is_agent_silent(report, self.now) {
                Err(Reason::AgentNotReporting)
            } else {
                Ok(report)
            }
        });
        // A host without a live patching tool has no patches due. In contrast, every host has
        // packages, so a missing package listing means that the state is unknown.
        let unsupported = report
            .as_ref()
            .ok()
            .filter(|r| r.patches.is_none())
            .map(|_| Reason::NotSupported);
        let patches = report.clone().and_then(|r| match &r.patches {
            Some(listing) => self.count_items(
                listing,
                stage,
                |patch| self.banned_patches.contains(patch),
                |_| false,
            ),
            None => Ok(ItemCount::default()),
        });
        let packages = report.and_then(|r| match &r.packages {
            Some(listing) => self.count_items(
                listing,
                stage,
                |package| self.bans.includes(package),
                PackageName::is_k3s_update,
            ),
            None => Err(Reason::NotSupported),
        });
        let number = packages
            .as_ref()
            .ok()
            .map(|found| found.all)
            .filter(|n| *n > 0);
        let group_index = self
            .groups
            .map_or(0, |groups| groups.position_of(node.labels));
        let closed = self.closed.get(group_index).copied().unwrap_or_default();
        let mut ready_kernel = Self::items_status(&patches, held.clone(), closed);
        ready_kernel.reason = ready_kernel.reason.or(unsupported);
        NodeStatus {
            id: node.name.to_owned(),
            kernel: node.report().map(|r| r.kernel.clone()),
            ready_kernel,
            rpm_packages: ItemsStatus {
                number_of_packages_to_update: number,
                ..Self::items_status(&packages, held, closed)
            },
            stage_name: stage,
            group: self
                .groups
                .and_then(|groups| Some(groups.group_of(node.labels)?.name.clone())),
        }
    }

    fn count_items<T>(
        &self,
        listing: &UpdateListing<T>,
        stage: Option<UpdateStage>,
        banned: impl Fn(&T) -> bool,
        is_k3s: impl Fn(&T) -> bool,
    ) -> CountResult {
        if listing.error.is_some() {
            return Err(Reason::CheckFailed);
        }
        if listing.checked_at.is_none() {
            return Err(Reason::NotReported);
        }
        let stage = stage.unwrap_or(UpdateStage::Stable);
        let allowed: Vec<_> = listing
            .available
            .iter()
            .filter(|item| !banned(&item.name))
            .collect();
        // The host's own updater does not update k3s, so smartup always does.
        let managed = allowed
            .iter()
            .filter(|item| self.installs || is_k3s(&item.name));
        let due = managed.filter(|item| self.is_due(item, stage));
        Ok(ItemCount {
            all: u32::try_from(allowed.len()).unwrap_or(u32::MAX),
            due: u32::try_from(due.count()).unwrap_or(u32::MAX),
            partial: !listing.unreachable.is_empty(),
        })
    }

    /// Returns true if the delay of `stage` has passed since the update was published.
    fn is_due<T>(&self, item: &AvailableUpdate<T>, stage: UpdateStage) -> bool {
        let delays = if item.security.is_some() {
            &self.security_delays
        } else {
            &self.delays
        };
        self.now.duration_since(item.since.0) >= delays.delay_of(stage)
    }

    fn items_status(found: &CountResult, held: Option<Reason>, closed: bool) -> ItemsStatus {
        let (status, reason) = match (held, found) {
            (Some(reason), _) => (State::Suspended, Some(reason)),
            (None, Err(reason)) => (State::Unknown, Some(reason.clone())),
            (
                None,
                Ok(ItemCount {
                    due: 0,
                    partial: true,
                    ..
                }),
            ) => (State::Unknown, Some(Reason::RepositoryUnreachable)),
            (None, Ok(ItemCount { due: 0, .. })) => (State::UpToDate, None),
            (None, Ok(_)) => (State::Pending, closed.then_some(Reason::WindowClosed)),
        };
        ItemsStatus {
            status,
            reason,
            number_of_packages_to_update: None,
        }
    }
}

/// Counts the nodes in each update state: suspended, pending, up to date or unknown.
pub fn summarize_nodes(nodes: &[NodeStatus]) -> NodeSummary {
    let mut summary = NodeSummary::default();
    for node in nodes {
        summary.nodes += 1;
        *if has_state(node, &State::Suspended) {
            &mut summary.suspended
        } else if has_state(node, &State::Pending) && !has_state(node, &State::Unknown) {
            &mut summary.pending
        } else if node.ready_kernel.status == State::UpToDate
            && node.rpm_packages.status == State::UpToDate
        {
            &mut summary.up_to_date
        } else {
            &mut summary.unknown
        } += 1;
    }
    summary
}

/// Returns true if the live patches or the packages of a node are in `state`.
fn has_state(node: &NodeStatus, state: &State) -> bool {
    node.ready_kernel.status == *state || node.rpm_packages.status == *state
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
        let names = cluster::shorten_list(&silent, MAX_LISTED_NODES, ", ");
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
