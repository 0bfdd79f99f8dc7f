//! Drops the suspect versions that no node can install, and chooses the node for the next trial.

use std::collections::BTreeSet;

use jiff::Timestamp;
use updates_api::api::WatchSubject;
use updates_api::api::{
    AvailableUpdate, Rollbacks, UpdateTransaction, Version, Work, installed_updates,
};
use updates_api::{PackageId, PatchName};

use super::blame::{Case, Ruling, StopReason};
use super::evidence;
use super::reading::Aftermath;
use crate::input::outage::{can_spare_server, needs_remaining_servers};
use crate::input::{NodeInput, PlanInput, listed_updates, package_sets, versions};
use crate::node_status::hold_reasons;

/// A case that withholds versions from the nodes.
#[derive(Debug)]
pub(crate) struct Experiment {
    pub(crate) case: Case,
    /// The only node that may install the versions, or the reason why an administrator must decide.
    pub(crate) trial_node: Result<String, StopReason>,
    /// The other nodes that have installed a version that failed after a boot, and have not booted with it.
    pub(crate) exposed_nodes: Vec<String>,
    /// The subject and the end of a watch on `node` that is part of the experiment.
    pub(crate) watch: Option<(WatchSubject, Timestamp)>,
}

impl Experiment {
    /// Returns the node of the next trial, or `None` if an administrator must decide.
    pub(crate) fn node(&self) -> Option<&str> {
        self.trial_node.as_deref().ok()
    }

    /// Returns `None` if the case no longer matters. `outstanding` has the versions that any node lacks.
    pub(super) fn of(
        mut case: Case,
        outstanding: &BTreeSet<Version>,
        is_banned: impl Fn(&Version) -> bool,
        input: &PlanInput<'_>,
        now: Timestamp,
    ) -> Option<Self> {
        let own = input.node(&case.failure.period.node);
        let blocked = own.map_or_default(|node| case.blocked_by_bans(node, &is_banned));
        case.versions.retain(|version| match version {
            Version::Package(package) => !blocked.contains(package),
            Version::Plan { .. } => !input
                .nodes
                .iter()
                .filter_map(|node| node.plan)
                .any(|plan| version.is_replaced_by(&plan.run)),
            _ => true,
        });
        case.candidates = &case.candidates & &case.versions;

        // A package that cannot be rolled back is never tried again without a person.
        let mut irreversible = own.map_or_default(|node| case.irreversible_candidates(node));
        irreversible.retain(|version| !is_banned(version));
        if !irreversible.is_empty() {
            case.versions.extend(irreversible);
            case.ruling = Ruling::Stop(StopReason::IrreversibleCandidate);
        }

        let is_irreversible = |node: &NodeInput<'_>| {
            node.transaction().is_none()
                && node
                    .software()
                    .reversible_updates(&case.failure.versions, input)
                    .is_empty()
        };
        if case.awaits_rollback() && own.is_none_or(is_irreversible) {
            case.ruling = Ruling::Stop(StopReason::NotRolledBack);
        }

        let exposed_nodes: Vec<_> = input
            .nodes
            .iter()
            .filter(|node| node.name() != case.failure.period.node && case.awaits_boot_on(node))
            .map(|node| node.name().to_owned())
            .collect();
        let is_on_hosts = case.has_foreign_kernel() || !exposed_nodes.is_empty();

        let running = input.nodes.iter().find(|node| {
            node.transaction()
                .is_some_and(|t| case.is_tried_by(t) && !t.is_broken())
                || case.is_watched_on(node)
        });

        // A repair has completed the installation, or the rollback has left the versions installed.
        let has_no_fault =
            case.failure.aftermath == Aftermath::InstallFailed || case.candidates.is_empty();
        let is_installed = has_no_fault
            && matches!(case.ruling, Ruling::Trial(_))
            && running.is_none()
            && !evidence::is_in_progress(&case.failure, input)
            && own.is_some_and(|node| node.has_listing() && !case.can_be_tried_on(node));

        let may_be_needed = evidence::is_fresh(&case.failure, input, now)
            || !case.versions.is_disjoint(outstanding)
            || !input.nodes.iter().all(NodeInput::has_listing)
            || is_on_hosts
            || running.is_some()
            || case.awaits_rollback()
                && own.is_some_and(|node| node.software().runs_any(&case.versions))
            || own.is_some_and(|node| case.installed_kernel(node).is_some());
        if case.versions.is_empty() || is_installed || !may_be_needed {
            return None;
        }

        let node = match (case.ruling, running) {
            (Ruling::Stop(reason), _) => Err(reason),
            (Ruling::Ban, _) => Err(StopReason::NothingToBan),
            (_, Some(node)) => Ok(node.name()),
            (Ruling::Trial(_), None) => {
                same_or_other_node(&case, is_on_hosts, input, now).ok_or(StopReason::NoSafeNode)
            }
            (Ruling::TrialElsewhere(_), None) => {
                other_node(&case, input, now).ok_or(StopReason::NoSafeNode)
            }
        };
        Some(Self {
            watch: node
                .ok()
                .and_then(|name| input.node(name)?.watch())
                .filter(|watch| watch.subject != WatchSubject::Update && !watch.has_failed)
                .map(|watch| (watch.subject, watch.until.0)),
            trial_node: node.map(str::to_owned),
            exposed_nodes,
            case,
        })
    }
}

impl Case {
    /// Returns true if a trial of these versions continues as a watch on `node`.
    fn is_watched_on(&self, node: &NodeInput<'_>) -> bool {
        node.watch().is_some_and(|watch| {
            watch.subject == WatchSubject::Trial
                && node.evidence().iter().any(|period| {
                    period.transaction == watch.transaction
                        && !period.versions.is_disjoint(&self.failure.versions)
                })
        })
    }

    /// Returns true if `t` is a trial of these versions that has not failed.
    pub(crate) fn is_tried_by(&self, t: &UpdateTransaction) -> bool {
        let mut tried =
            versions::of_transaction(t).chain(t.kernel.as_deref().map(Version::of_kernel));
        t.work == Work::Trial
            && t.id != self.failure.period.transaction
            && tried.any(|version| self.versions.contains(&version))
    }

    /// Returns true if the versions have failed after a boot, and `node` has had no good boot since it has
    /// installed one of them. A package can act at boot without requesting a reboot.
    pub(crate) fn awaits_boot_on(&self, node: &NodeInput<'_>) -> bool {
        self.needs_boot
            && node
                .software()
                .installed()
                .iter()
                .filter(|update| !update.has_good_boot)
                .flat_map(|update| &update.versions)
                // A host can keep a kernel installed without booting that kernel.
                .any(|version| !version.is_kernel() && self.versions.contains(version))
    }

    /// Returns the packages since the last good boot that `node` still had after a rollback that did not help.
    fn irreversible_candidates(&self, node: &NodeInput<'_>) -> Vec<Version> {
        let is_unexplained = match self.failure.aftermath {
            Aftermath::NodeBroken | Aftermath::Inconclusive => true,
            // The first failure of a workload stops nothing.
            Aftermath::WorkloadBroken => matches!(self.ruling, Ruling::Stop(_)),
            _ => false,
        };
        let Some(rollback) = &self.failure.rollback else {
            return Vec::new();
        };
        if !is_unexplained || !self.needs_boot || !rollback.result.has_failed() {
            return Vec::new();
        }

        let current = node.transaction().into_iter().flat_map(|t| &t.periods);
        let periods = node.evidence().iter().chain(current);
        installed_updates(
            periods.filter(|period| period.since < rollback.since || *period == rollback),
        )
        .into_iter()
        .filter(|update| {
            !update.has_good_boot && update.period.transaction != self.failure.period.transaction
        })
        .flat_map(|update| update.packages().collect::<Vec<_>>())
        .filter(|package| !package.is_kernel())
        .map(|package| Version::Package(package.clone()))
        .collect()
    }

    /// Returns the suspect packages that are available on `node`.
    pub(crate) fn lacking_builds<'a>(
        &self,
        node: &NodeInput<'a>,
    ) -> Vec<&'a AvailableUpdate<PackageId>> {
        node.listed_packages()
            .iter()
            .filter(|build| {
                self.versions
                    .contains(&Version::Package(build.name.clone()))
            })
            .collect()
    }

    pub(crate) fn lacking_patches(&self, node: &NodeInput<'_>) -> Vec<PatchName> {
        listed_updates(node.status().and_then(|status| status.patches.as_ref()))
            .iter()
            .map(|patch| patch.name)
            .filter(|patch| self.versions.contains(&Version::Patch(*patch)))
            .collect()
    }

    /// Returns the release of a suspect kernel that the rollback has stopped on `node`, but not removed.
    pub(crate) fn installed_kernel(&self, node: &NodeInput<'_>) -> Option<&str> {
        let rollback = self
            .failure
            .rollback
            .as_ref()
            .filter(|period| period.node == node.name())?;

        // The trial of an older kernel would replace the kernel that a later update has booted.
        let has_newer_kernel = node.evidence().iter().any(|period| {
            period.since > rollback.since
                && period.change.installs()
                && period.booted
                && period.result.has_passed()
                && period.versions.iter().any(Version::is_kernel)
        });
        if has_newer_kernel {
            return None;
        }

        self.versions
            .intersection(&rollback.versions)
            .find_map(|version| match version {
                Version::Kernel(release) => Some(release.as_str()),
                _ => None,
            })
    }

    /// Returns true for a kernel that smartup has not installed. No listing shows which hosts have it.
    fn has_foreign_kernel(&self) -> bool {
        self.versions
            .iter()
            .any(|version| matches!(version, Version::Kernel(_)))
            && !self.failure.period.packages().any(PackageId::is_kernel)
    }

    fn can_be_tried_on(&self, node: &NodeInput<'_>) -> bool {
        !self.lacking_builds(node).is_empty()
            || !self.lacking_patches(node).is_empty()
            || self.installed_kernel(node).is_some()
    }

    /// Returns the suspect packages that `node` cannot install, because they require a banned version.
    fn blocked_by_bans(
        &self,
        node: &NodeInput<'_>,
        is_banned: impl Fn(&Version) -> bool,
    ) -> BTreeSet<PackageId> {
        let is_banned =
            |build: &AvailableUpdate<PackageId>| is_banned(&Version::Package(build.name.clone()));

        let mut builds: Vec<_> = node
            .listed_packages()
            .iter()
            .filter(|build| is_banned(build))
            .collect();
        builds.extend(self.lacking_builds(node));
        package_sets::dependent_builds(&builds, is_banned)
    }
}

fn same_or_other_node<'a>(
    case: &'a Case,
    is_on_hosts: bool,
    input: &PlanInput<'a>,
    now: Timestamp,
) -> Option<&'a str> {
    let own = case.failure.period.node.as_str();
    if case.awaits_rollback() || evidence::is_in_progress(&case.failure, input) {
        return Some(own);
    }

    // A suspect version that no node can install ends by itself, unless a boot would activate that version.
    best_node(case, |_| true, input, now).or((!is_on_hosts).then_some(own))
}

fn other_node<'a>(case: &Case, input: &PlanInput<'a>, now: Timestamp) -> Option<&'a str> {
    // Pods on a broken node can still count as available in their PDBs.
    let has_pods = input.node(&case.failure.period.node).is_some_and(|own| {
        own.ready
            && own
                .transaction()
                .is_some_and(UpdateTransaction::has_remaining_pods)
    });

    let is_allowed = |node: &NodeInput<'_>| {
        let is_safe = case.failure.aftermath != Aftermath::NodeBroken
            || !has_pods
                && can_roll_back(case, node, input)
                && (!node.server || can_spare_server(input, now));
        is_safe && !case.failed_nodes.contains(node.name())
    };
    best_node(case, is_allowed, input, now)
}

fn best_node<'a>(
    case: &Case,
    is_allowed: impl Fn(&NodeInput<'_>) -> bool,
    input: &PlanInput<'a>,
    now: Timestamp,
) -> Option<&'a str> {
    let own = input.node(&case.failure.period.node);
    let group_of = |node: &NodeInput<'_>| {
        input
            .spec
            .map(|spec| spec.groups.position_of(node.node.labels))
    };

    let is_able = |node: &NodeInput<'_>| {
        input.spec.is_none_or(|spec| node.node.is_managed(spec))
            && case.can_be_tried_on(node)
            && own.is_none_or(|own| group_of(own) == group_of(node))
    };

    let are_servers_needed = needs_remaining_servers(input, now);
    let mut nodes: Vec<_> = input.nodes.iter().collect();
    nodes.sort_by_cached_key(|node| {
        let retry = node.spec().and_then(|spec| spec.retry.as_ref());
        let is_away = !node.ready
            || node.is_broken()
            || node.software().fails_without_update()
            || retry.is_some_and(|retry| retry.host_suspected)
            || !hold_reasons(input.spec, &node.node, now).is_empty();
        (
            is_away,
            node.server && are_servers_needed,
            node.blocked_drain().map(|retry| retry.not_before.0),
            // A late fault can have reached several nodes, and its trial should not take a server down again.
            !(case.time_to_fail.is_some()
                && case.failed_nodes.contains(node.name())
                && !node.server),
            node.name() != case.failure.period.node,
            node.update_stage(),
            node.server,
        )
    });

    nodes
        .into_iter()
        .find(|node| is_able(node) && is_allowed(node))
        .map(NodeInput::name)
}

/// Returns true if `node` expects to undo its installation of the suspect versions automatically.
fn can_roll_back(case: &Case, node: &NodeInput<'_>, input: &PlanInput<'_>) -> bool {
    let Some(forecast) = node
        .status()
        .and_then(|status| status.rollback_forecast.as_ref())
    else {
        return false;
    };

    node.rollback_policy(input.spec) == Rollbacks::Automatic
        && forecast.unsupported.is_none()
        && case.lacking_patches(node).is_empty()
        && !case
            .lacking_builds(node)
            .iter()
            .any(|build| build.name.is_k3s_update() || forecast.excludes(build.name.name()))
}
