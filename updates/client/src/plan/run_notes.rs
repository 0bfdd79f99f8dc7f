//! The sentences below the table of `smartup updates run`: the causes of reboots, the overridden settings,
//! the running Jobs, and the fixes that stay missing.

use std::collections::{BTreeMap, BTreeSet};

use config::{pluralize, shorten_names};
use jiff::{SignedDuration, Timestamp};
use kubernetes::{Loss, LossCause};
use updates_api::api::{FixBuilds, FixRequest, PlannedReboot, UpdateListing, UpdateManagerSpec};
use updates_api::time_format::duration_text;
use updates_api::{PackageId, WindowGate, window_gate};
use updates_planner::simulation::{PlannedUpdate, SimulatedNode};

/// A selected node, with its last listing.
pub(super) struct NodeRun<'a> {
    pub name: &'a str,
    pub listing: &'a UpdateListing<PackageId>,
    /// The first predicted update. A later update can belong to a maintenance window instead of the request.
    pub planned: Option<&'a PlannedUpdate>,
}

impl NodeRun<'_> {
    /// Returns the reason why an update that only reboots if needed is expected to reboot.
    pub(super) fn expected_reboot(&self) -> Option<String> {
        let planned = self.planned?;
        if planned.reboot != PlannedReboot::IfNeeded {
            return None;
        }

        self.listing.available.iter().find_map(|build| {
            let service = build.reboot_service.as_ref()?;
            let is_planned = planned.packages.contains(&build.name);
            is_planned.then(|| format!("{service} uses {}", build.name.name()))
        })
    }

    fn may_reboot(&self) -> bool {
        self.planned.is_some_and(|p| p.reboot != PlannedReboot::No)
    }

    /// Returns the source packages whose installable security fix the predicted update lacks.
    fn remaining_fixes(&self) -> BTreeSet<&str> {
        let missing = FixBuilds::of_security(self.listing).missing;
        let planned = self.planned.map_or_default(|p| p.packages.as_slice());
        let is_planned = |fix: &PackageId| {
            let mut builds = planned.iter();
            builds.any(|build| build.is_same_package(fix) && build.cmp_version(fix).is_ge())
        };

        let mut sources = BTreeSet::new();
        for build in &self.listing.available {
            if build.security.is_some() && missing.contains(&build.name) && !is_planned(&build.name)
            {
                sources.insert(build.fix_source());
            }
        }
        sources
    }
}

/// Returns one line for all nodes that share the cause of an expected reboot.
pub(super) fn describe_reboots(runs: &[NodeRun<'_>]) -> Vec<String> {
    let mut causes = BTreeMap::<_, Vec<_>>::new();
    for run in runs {
        if let Some(cause) = run.expected_reboot() {
            causes.entry(cause).or_default().push(run.name);
        }
    }

    causes
        .iter()
        .map(|(cause, nodes)| {
            let nodes = shorten_names(nodes);
            format!("{nodes}: a reboot is expected, because {cause}")
        })
        .collect()
}

/// Names the settings that would hold `nodes` without a request that is valid from `now` until `end`.
pub(super) fn describe_overrides(
    spec: &UpdateManagerSpec,
    nodes: &[&SimulatedNode],
    skips_delays: bool,
    (now, end): (Timestamp, Timestamp),
) -> Vec<String> {
    let mut overridden = Vec::new();
    if skips_delays {
        overridden.push("all delays and soak times".to_owned());
    }

    let is_closed = |node: &SimulatedNode| {
        let common = &spec.maintenance_windows[..];
        let group = spec.groups.group_of(&node.labels);
        let windows = group.map_or(common, |group| group.windows(common));
        matches!(window_gate(windows, &[], now), WindowGate::Closed(_))
    };
    let closed = nodes.iter().filter(|node| is_closed(node));
    let closed: Vec<_> = closed.map(|node| node.name.as_str()).collect();
    if !closed.is_empty() {
        let names = shorten_names(&closed);
        overridden.push(format!("the closed maintenance window of {names}"));
    }

    for blackout in &spec.blackouts {
        if blackout.start < end && now < blackout.end {
            overridden.push(format!("the blackout {blackout}"));
        }
    }

    overridden
        .iter()
        .map(|setting| format!("The request overrides {setting}."))
        .collect()
}

/// Describes what a drain does to each running Job among `losses`. `evicts` is true for a node that does not
/// wait. `timeout` is the longest wait of a drain.
pub(super) fn describe_jobs(
    losses: &[Loss],
    evicts: impl Fn(&str) -> bool,
    is_fix: bool,
    timeout: SignedDuration,
) -> Vec<String> {
    let jobs = || {
        losses
            .iter()
            .filter(|loss| loss.cause == LossCause::RunningJob)
    };
    let mut lines: Vec<_> = jobs()
        .map(|Loss { node, workload, .. }| {
            if evicts(node) {
                format!("{node}: a drain evicts the pods of {workload} without waiting")
            } else {
                let timeout = duration_text(timeout);
                format!(
                    "{node}: a drain waits up to {timeout} for {workload}, and then evicts its pods"
                )
            }
        })
        .collect();

    if is_fix && jobs().any(|job| !evicts(&job.node)) {
        lines.push("To evict running Jobs without waiting, add --evict-jobs.".into());
    }
    lines
}

/// Offers `--security` if the request leaves fixes missing. A specific fix gets the offer only if it may reboot.
pub(super) fn offer_all_fixes(runs: &[NodeRun<'_>], fix: Option<&FixRequest>) -> Option<String> {
    if fix.is_some_and(|fix| fix.security) {
        return None;
    }

    let (mut fixes, mut nodes) = (BTreeSet::<&str>::new(), Vec::new());
    for run in runs.iter().filter(|run| fix.is_none() || run.may_reboot()) {
        let remaining = run.remaining_fixes();
        if !remaining.is_empty() {
            nodes.push(run.name);
            fixes.extend(remaining);
        }
    }

    (!nodes.is_empty()).then(|| {
        format!(
            "This leaves security fixes for {} missing on {}. To install all fixes now, with at \
             most one reboot per node, add --security.",
            pluralize(fixes.len(), "package"),
            shorten_names(&nodes)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_job_is_named_with_its_fate() {
        let losses = [LossCause::RunningJob, LossCause::EmptyDir].map(|cause| Loss {
            node: "h1".into(),
            workload: "Job n/backup".into(),
            cause,
        });
        let lines = [false, true]
            .map(|evicts| describe_jobs(&losses, |_| evicts, true, SignedDuration::from_mins(30)));

        insta::assert_snapshot!(lines.concat().join("\n"), @"
        h1: a drain waits up to 30 min for Job n/backup, and then evicts its pods
        To evict running Jobs without waiting, add --evict-jobs.
        h1: a drain evicts the pods of Job n/backup without waiting
        ");
    }
}
