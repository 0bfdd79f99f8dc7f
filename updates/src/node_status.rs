//! Values that the controller writes: to each `NodeUpdate`'s spec, and to the status of the
//! `UpdateManager`.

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

/// An agent that says nothing for so long is silent: it looks for updates every 24 hours (7.4), and
/// has an hour for it.
pub const SILENT_AFTER: SignedDuration = SignedDuration::from_hours(25);

/// True if an agent's last report is older than [`SILENT_AFTER`].
pub(crate) fn is_agent_silent(status: &NodeUpdateStatus, now: Timestamp) -> bool {
    now.duration_since(status.reported_at.0) > SILENT_AFTER
}

/// A node of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct StatusInput<'a> {
    /// Name.
    pub name: &'a str,
    /// Labels.
    pub labels: &'a BTreeMap<String, String>,
    /// The node's `NodeUpdate`, as far as there is one.
    pub update: Option<&'a NodeUpdate>,
}

impl<'a> StatusInput<'a> {
    /// Policy that the node's label asks for, or else its group. None: the label is nonsense.
    fn requested_policy(&self, spec: Option<&UpdateManagerSpec>) -> Option<NodePolicy> {
        match self.labels.get(POLICY_LABEL) {
            Some(label) => label.parse().ok(),
            None => Some(self.group_policy(spec).unwrap_or_default()),
        }
    }

    /// Policy of the node's group, if it has one.
    fn group_policy(&self, spec: Option<&UpdateManagerSpec>) -> Option<NodePolicy> {
        spec?.groups.group_of(self.labels)?.stage
    }

    /// Request of the node for a stage.
    fn stage_request(&self, spec: Option<&UpdateManagerSpec>) -> StageRequest {
        StageRequest {
            policy: self.requested_policy(spec).unwrap_or_default(),
            kept: self.kept_stage(),
        }
    }

    fn kept_stage(&self) -> Option<UpdateStage> {
        self.update
            .map(|u| &u.spec)
            .filter(|spec| spec.requested_stage == NodePolicy::Auto)
            .map(|spec| spec.stage)
    }

    fn report(&self) -> Option<&'a NodeUpdateStatus> {
        self.update?.status.as_ref()
    }
}

/// Spec that each node's `NodeUpdate` should have. `check_requested` is the `UpdateManager`'s
/// [`crate::names::CHECK_ANNOTATION`]; without a `spec` that can be understood, nothing is looked
/// for again. `k3s`: what nodes change to next, by name; None: as it was.
pub fn desired_specs<'a>(
    spec: Option<&UpdateManagerSpec>,
    check_requested: Option<&str>,
    nodes: &[StatusInput<'a>],
    k3s: Option<&BTreeMap<String, K3sRequest>>,
) -> BTreeMap<&'a str, NodeUpdateSpec> {
    let asked: BTreeMap<_, _> = nodes
        .iter()
        .map(|node| (node.name, node.stage_request(spec)))
        .collect();
    let stages = assign_stages(&asked);
    let check = spec.map(|spec| check_token(spec, check_requested));
    let wanted = |node: &StatusInput<'a>| {
        let k3s = match k3s {
            Some(all) => all.get(node.name).cloned(),
            None => node.update.and_then(|u| u.spec.k3s.clone()),
        };
        // whoever is to run another k3s lists it at once
        let check = check
            .as_ref()
            .map(|check| match &k3s {
                Some(request) => format!("{check}-{}", request.release),
                None => check.clone(),
            })
            .or_else(|| node.update.map(|u| u.spec.check.clone()))
            .unwrap_or_else(|| NEVER_ASKED.into());
        let (before, stage, policy) = (
            node.update.map(|u| &u.spec),
            *stages.get(node.name)?,
            asked.get(node.name)?.policy,
        );
        // what is under way is for `plan_updates` to say; nothing is asked of hosts by a spec that
        // is not understood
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
    nodes.iter().filter_map(wanted).collect()
}

/// Token that nodes get before there is an `UpdateManager`. No text in the API is ever empty: a
/// 1.20 server built with a newer Go takes that for null (seen in the lab).
const NEVER_ASKED: &str = "none";

/// Changes whenever something changes that makes nodes look for updates at once (7.4: either list
/// of bans).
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

/// Every reason for which nothing starts on a node by itself; the first is the one in its status.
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

/// True if the host is image-based and the spec does not enable updates on such hosts.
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

/// Status of each node, by name. `wanted` is what [`desired_specs`] gave; without a `spec` that can
/// be understood, all are suspended.
pub fn node_statuses(
    spec: Option<&UpdateManagerSpec>,
    nodes: &[StatusInput<'_>],
    wanted: &BTreeMap<&str, NodeUpdateSpec>,
    now: Timestamp,
) -> Vec<NodeStatus> {
    let judge = StatusBuilder {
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
            judge.node_status(node, held, wanted.get(node.name).map(|w| w.stage))
        })
        .collect();
    statuses.sort_by(|a, b| a.id.cmp(&b.id));
    statuses
}

/// Flags for closed windows: one for each group, and at last one for nodes that belong to none.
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
    /// Groups for which no window is open, by place; at last that of nodes that belong to none.
    closed: Vec<bool>,
    groups: Option<&'a NodeGroups>,
    delays: StageDelays,
    security_delays: StageDelays,
    /// True if smartup installs updates, and not the hosts themselves.
    installs: bool,
    now: Timestamp,
}

/// Updates that there are, or the reason why that is not known.
type FoundItems = Result<ItemCount, Reason>;

#[derive(Default)]
struct ItemCount {
    all: u32,
    due: u32,
    /// True if a repository could not be asked: there may be more.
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
        // where nothing can install live patches, none is due; but every host has packages
        let without = report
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
        let place = self
            .groups
            .map_or(0, |groups| groups.position_of(node.labels));
        let closed = self.closed.get(place).copied().unwrap_or_default();
        let mut ready_kernel = Self::items_status(&patches, held.clone(), closed);
        ready_kernel.reason = ready_kernel.reason.or(without);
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
    ) -> FoundItems {
        if listing.error.is_some() {
            return Err(Reason::CheckFailed);
        }
        if listing.checked_at.is_none() {
            return Err(Reason::NotReported);
        }
        let stage = stage.unwrap_or(UpdateStage::Stable);
        let left: Vec<_> = listing
            .available
            .iter()
            .filter(|item| !banned(&item.name))
            .collect();
        // a host's own updater knows nothing of k3s
        let ours = left
            .iter()
            .filter(|item| self.installs || is_k3s(&item.name));
        let due = ours.filter(|item| self.is_due(item, stage));
        Ok(ItemCount {
            all: u32::try_from(left.len()).unwrap_or(u32::MAX),
            due: u32::try_from(due.count()).unwrap_or(u32::MAX),
            partial: !listing.unreachable.is_empty(),
        })
    }

    /// True if an update is old enough for a stage.
    fn is_due<T>(&self, item: &AvailableUpdate<T>, stage: UpdateStage) -> bool {
        let delays = if item.security.is_some() {
            &self.security_delays
        } else {
            &self.delays
        };
        self.now.duration_since(item.since.0) >= delays.delay_of(stage)
    }

    fn items_status(found: &FoundItems, held: Option<Reason>, closed: bool) -> ItemsStatus {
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

/// Summary of the status of all nodes.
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

/// True if a node's live patches or its packages are in this state.
fn has_state(node: &NodeStatus, state: &State) -> bool {
    node.ready_kernel.status == *state || node.rpm_packages.status == *state
}

/// The conditions of the `UpdateManager`: `before` are those it has, `spec_error` says why its spec
/// cannot be understood.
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
        Some(why) => (
            "InvalidSpec",
            format!("no update starts until the spec is fixed: {why}"),
        ),
    };
    let reporting = if silent.is_empty() {
        let why = "the update agents on all nodes are reporting";
        ("AllAgentsReporting", why.to_owned())
    } else {
        let names = cluster::shorten_list(&silent, SHOWN, ", ");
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

/// Number of nodes that a message names.
const SHOWN: usize = 10;

#[cfg(test)]
mod tests;
