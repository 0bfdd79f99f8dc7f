//! Previews the drains and reboots that `smartup updates run` would cause.

use host::format_table;
use system::Result;
use updates_api::PackageName;
use updates_api::api::{AvailableUpdate, FixRequest, PlannedReboot, Tristate, UpdateManagerSpec};
use updates_planner::REQUEST_TTL;
use updates_planner::simulation::{PlannedUpdate, SimulatedNode};

use super::blockers::{Disruption, find_blockers};
use super::{PlanSources, ShownPlan};
use crate::updates::client::UpdateObjects;

/// The number of updates that a row names, so that the table fits in a terminal.
const MAX_NAMED_UPDATES: usize = 2;

/// Returns a table of the expected drains and reboots on `nodes`. `fix` is the request for specific
/// fixes, or `None` for all due updates. In a dry run, the current blockers follow the table.
///
/// # Errors
/// Fails if the `UpdateManager` spec is invalid, or if an API request fails.
pub async fn preview_run(
    objects: &UpdateObjects,
    nodes: &[String],
    fix: Option<&FixRequest>,
) -> Result<String> {
    let mut sources = PlanSources::read(objects).await?;
    let planned = match fix {
        Some(_) => Vec::new(),
        None => forecast_request(&mut sources, nodes),
    };

    let selected = sources.nodes.iter().filter(|n| nodes.contains(&n.name));
    let effects: Vec<_> = selected
        .map(|node| match planned.iter().find(|p| p.node == node.name) {
            Some(update) => NodeEffect::of_forecast(update),
            None => NodeEffect::of_policy(&sources.spec, node, fix),
        })
        .collect();
    let mut lines = vec![format_effects(&effects)];

    if objects.dry_run {
        let disrupted = effects.iter().map(|effect| {
            let disruption = Disruption::of(effect.drains, effect.reboot != PlannedReboot::No);
            (effect.node, disruption)
        });
        let blockers = find_blockers(objects, &sources.spec, disrupted.collect()).await?;
        lines.extend(blockers.iter().map(ToString::to_string));
    }
    Ok(lines.join("\n"))
}

/// Returns the updates that would start while a request for `nodes` is valid. A later update in the
/// forecast belongs to a maintenance window.
fn forecast_request(sources: &mut PlanSources, nodes: &[String]) -> Vec<PlannedUpdate> {
    let now = sources.now;
    for node in sources.nodes.iter_mut().filter(|n| nodes.contains(&n.name)) {
        node.run_requested = Some(now);
    }

    let mut updates = ShownPlan::of(sources).updates;
    updates.retain(|planned| planned.start_time.duration_since(now) <= REQUEST_TTL);
    updates
}

/// The expected effect of the request on one node.
struct NodeEffect<'a> {
    node: &'a str,
    /// The builds and live patches that the node is known to lack.
    updates: Vec<String>,
    /// True if an update is known to require a drain. The download can reveal another such update.
    drains: bool,
    reboot: PlannedReboot,
}

impl<'a> NodeEffect<'a> {
    fn of_forecast(update: &'a PlannedUpdate) -> Self {
        let packages = update.packages.iter().map(ToString::to_string);
        let patches = update.patches.iter().map(ToString::to_string);
        Self {
            node: &update.node,
            updates: packages.chain(patches).collect(),
            drains: update.drain_first,
            reboot: update.reboot,
        }
    }

    /// Returns the effect of an installation without a forecast. A node looks up the builds of a fix
    /// only after the request, so the last check may not name them.
    fn of_policy(
        spec: &UpdateManagerSpec,
        node: &'a SimulatedNode,
        fix: Option<&FixRequest>,
    ) -> Self {
        let status = node.update.as_ref().and_then(|u| u.status.as_ref());
        let listing = status.and_then(|status| status.packages.as_ref());
        let known: Vec<_> = (listing.into_iter().flat_map(|listing| &listing.available))
            .filter(|update| fix.is_some_and(|fix| is_named(fix, update)))
            .collect();

        let group = spec.groups.group_of(&node.labels);
        let is_required = status.is_some_and(|status| status.reboot.needed == Tristate::Yes);
        let policy = group.and_then(|group| group.reboot).unwrap_or(spec.reboot);
        let reboot = PlannedReboot::of(policy, true, is_required);

        Self {
            node: &node.name,
            updates: known.iter().map(|update| update.name.to_string()).collect(),
            drains: updates_api::api::needs_drain(known, reboot),
            reboot,
        }
    }
}

/// Returns true if `fix` names the package of `update`, or a vulnerability that `update` lists.
fn is_named(fix: &FixRequest, update: &AvailableUpdate<PackageName>) -> bool {
    let mut ids = update.security.iter().flat_map(|security| &security.names);
    fix.packages.iter().any(|p| p.matches(update.name.name()))
        || ids.any(|id| fix.cves.iter().any(|cve| cve.as_str() == id.as_str()))
}

fn format_effects(effects: &[NodeEffect<'_>]) -> String {
    let row = |effect: &NodeEffect<'_>| {
        let drain = if effect.drains || effect.reboot == PlannedReboot::Yes {
            "yes"
        } else {
            "if needed"
        };
        let reboot = match effect.reboot {
            PlannedReboot::No => "no",
            PlannedReboot::IfNeeded => "if needed",
            PlannedReboot::Yes => "yes",
        };
        let updates = match effect.updates.as_slice() {
            [] => "-".to_owned(),
            names => config::shorten_list(names, MAX_NAMED_UPDATES, ", "),
        };
        vec![
            effect.node.to_owned(),
            drain.to_owned(),
            reboot.to_owned(),
            updates,
        ]
    };

    let header = ["node", "drain", "reboot", "known updates"];
    format_table(&header, effects.iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    use super::super::simulated_node;
    use super::*;

    const AT: &str = "2026-11-21T12:00:00Z";

    /// Returns a node in the group `group` that lacks OpenSSL and a kernel with a fix for a CVE.
    fn node(name: &str, group: &str, needs_reboot: &str) -> SimulatedNode {
        let available = json!([
            { "name": "openssl=3", "since": AT },
            { "name": "linux-image-amd64=6.2", "since": AT, "security": { "names": ["CVE-2026-1000"] } },
        ]);
        let update = json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
            "status": { "agentVersion": "1", "reportedAt": AT, "kernel": "6", "check": "a",
                        "packages": { "available": available }, "reboot": { "needed": needs_reboot } },
        });

        SimulatedNode {
            name: name.into(),
            labels: [("group".to_owned(), group.to_owned())].into(),
            update: Some(serde_json::from_value(update).unwrap()),
            ..simulated_node(&Node::default(), None)
        }
    }

    #[test]
    fn a_fix_follows_the_reboot_policy_and_a_pending_reboot() {
        let group = json!({ "name": "db", "nodeSelector": { "group": "db" }, "reboot": "never" });
        let spec: UpdateManagerSpec = serde_json::from_value(json!({ "groups": [group] })).unwrap();
        let nodes = [
            node("h1", "web", "no"),
            node("h2", "web", "yes"),
            node("h3", "db", "yes"),
        ];

        let tables = [
            json!({ "at": AT, "packages": ["openssl"] }),
            json!({ "at": AT, "cves": ["CVE-2026-1000"] }),
        ]
        .map(|fix| {
            let fix: FixRequest = serde_json::from_value(fix).unwrap();
            let effects = nodes
                .iter()
                .map(|n| NodeEffect::of_policy(&spec, n, Some(&fix)));
            format_effects(&effects.collect::<Vec<_>>())
        });
        insta::assert_snapshot!(tables.join("\n\n"), @"
        NODE   DRAIN       REBOOT      KNOWN UPDATES
        h1     if needed   if needed   openssl=3
        h2     yes         yes         openssl=3
        h3     if needed   no          openssl=3

        NODE   DRAIN   REBOOT      KNOWN UPDATES
        h1     yes     if needed   linux-image-amd64=6.2
        h2     yes     yes         linux-image-amd64=6.2
        h3     yes     no          linux-image-amd64=6.2
        ");
    }
}
