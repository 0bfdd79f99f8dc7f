//! Predicts what the nodes will find for the requests of `smartup updates run`.

use jiff::Timestamp;
use updates_api::PackageId;
use updates_api::api::{
    AvailableUpdate, FixBuilds, FixLookup, FixRequest, FixRollout, FixRollouts, UpdateListing,
};
use updates_planner::simulation::SimulatedNode;

/// Requests for fixes, as if their lookups had finished.
pub(super) struct RequestedFixes {
    rollouts: FixRollouts,
    now: Timestamp,
}

impl RequestedFixes {
    pub(super) fn new(rollouts: impl Iterator<Item = FixRollout>, now: Timestamp) -> Self {
        let valid = rollouts.filter(|rollout| now < rollout.request.expires_at());
        let released = valid.map(|rollout| FixRollout {
            request: installing(rollout.request),
            ..rollout
        });
        Self {
            rollouts: FixRollouts(released.collect()),
            now,
        }
    }

    pub(super) fn evicts_jobs(&self, node: &str) -> bool {
        let request = self.rollouts.request_for(node, self.now);
        request.is_some_and(|request| request.evict_jobs)
    }

    /// Returns `nodes` with their requests. A node that has not responded yet gets the response that follows from
    /// its last check.
    pub(super) fn apply(&self, nodes: &[SimulatedNode]) -> Vec<SimulatedNode> {
        let mut nodes = nodes.to_vec();
        for node in &mut nodes {
            if let Some(request) = self.rollouts.request_for(&node.name, self.now)
                && let Some(update) = &mut node.update
                && let Some(status) = &mut update.status
                && let Some(listing) = &status.packages
            {
                if !status
                    .fix
                    .as_ref()
                    .is_some_and(|found| found.answers(&request))
                {
                    status.fix = Some(predict_lookup(&request, listing));
                }
                update.spec.fix = Some(request);
            }
        }
        nodes
    }
}

pub(super) fn installing(fix: FixRequest) -> FixRequest {
    FixRequest {
        install: true,
        ..fix
    }
}

fn predict_lookup(fix: &FixRequest, listing: &UpdateListing<PackageId>) -> FixLookup {
    let missing: Vec<_> = listing
        .available
        .iter()
        .filter(|build| is_selected(fix, build))
        .map(|build| build.name.clone())
        .collect();
    // The planner needs the name of each target, but not which build belongs to which target.
    let builds = |target: &str| match target {
        FixRequest::SECURITY_TARGET => FixBuilds::of_security(listing),
        _ => FixBuilds {
            missing: missing.clone(),
            ..FixBuilds::new(target)
        },
    };
    FixLookup {
        request: fix.at.clone(),
        targets: fix.targets().map(builds).collect(),
    }
}

/// Returns true if the node must install a build, or must reboot, for its request.
pub(super) fn lacks_requested_fix(node: &SimulatedNode) -> bool {
    if let Some(update) = &node.update
        && let (Some(request), Some(status)) = (&update.spec.fix, &update.status)
        && let (Some(lookup), Some(listing)) = (&status.fix, &status.packages)
    {
        let is_missing = |build| lookup.selects(request, build);
        listing.available.iter().any(is_missing) || status.must_reboot_for(request)
    } else {
        false
    }
}

/// Returns true if a package name or an ID of `fix` matches `update`.
pub(super) fn is_selected(fix: &FixRequest, update: &AvailableUpdate<PackageId>) -> bool {
    fix.packages
        .iter()
        .any(|name| name.matches(update.name.name()) || name.matches(update.fix_source()))
        || update
            .security
            .iter()
            .flat_map(|security| &security.names)
            .any(|id| fix.cves.iter().any(|cve| cve.as_str() == id.as_str()))
}
