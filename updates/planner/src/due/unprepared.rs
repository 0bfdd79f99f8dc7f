//! Decides which packages no longer wait for a rollback that their host cannot prepare.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::UnpreparedRollback;
use updates_api::{PackageId, WindowGate, later, window_gate};

use crate::due::filter::UpdateFilter;
use crate::input::{NodeInput, package_sets};

/// The time for which a security fix waits if the preparation has failed outside a maintenance window.
const WAIT_WITHOUT_WINDOW: SignedDuration = SignedDuration::from_hours(3);

/// Returns the `packages` of the next update that the node installs even without their rollback.
pub(crate) fn rollback_optional(
    node: &NodeInput<'_>,
    packages: &[PackageId],
    rules: &UpdateFilter<'_>,
) -> Vec<PackageId> {
    if rules.is_requested(node) {
        return packages.to_vec();
    }
    fixes_after_wait(node, packages, rules)
}

/// Returns the security fixes among `packages`, and the builds that the fixes need, whose preparation
/// has failed since an earlier window.
pub(crate) fn fixes_after_wait(
    node: &NodeInput<'_>,
    packages: &[PackageId],
    rules: &UpdateFilter<'_>,
) -> Vec<PackageId> {
    let Some(status) = node.status() else {
        return Vec::new();
    };
    let expired: Vec<_> = status
        .rollback_forecast
        .iter()
        .flat_map(|forecast| &forecast.unprepared)
        .filter(|package| wait_end(package, node, rules) <= rules.now)
        .map(|package| package.name.as_str())
        .collect();
    if expired.is_empty() {
        return Vec::new();
    }

    let is_unclassified = status.packages.as_ref().is_some_and(|own| own.unclassified);
    package_sets::ordered(&node.builds_of(packages))
        .into_iter()
        .filter(|set| set.is_fix || is_unclassified)
        .flat_map(|set| set.packages)
        .filter(|build| expired.contains(&build.name()))
        .collect()
}

fn wait_end(
    package: &UnpreparedRollback,
    node: &NodeInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Timestamp {
    let windows = rules.node_scope(node).group.windows;
    match window_gate(windows, &rules.spec.blackouts, package.since.0) {
        WindowGate::Open(end) => end,
        WindowGate::Always | WindowGate::Closed(_) => later(package.since.0, WAIT_WITHOUT_WINDOW),
    }
}
