//! Previews the drains and reboots that `smartup updates run` would cause.

use std::collections::BTreeSet;

use config::{format_table, shorten_names};
use jiff::Timestamp;
use system::Result;
use updates_api::api::{FixRequest, FixRollout, Reason};
use updates_api::later;
use updates_health::drain_check::drain_rules;
use updates_planner::REQUEST_TTL;
use updates_planner::simulation::{PassedOver, PlannedUpdate, UpdateForecast, simulate_updates};

use super::blockers::{Disruption, describe_pauses, describe_unnamed, find_blockers};
use super::recovery::{describe_gaps, predict_recovery};
use super::requested_fixes::{RequestedFixes, installing, is_selected, lacks_requested_fix};
use super::run_notes::{
    NodeRun, describe_jobs, describe_overrides, describe_reboots, offer_all_fixes,
};
use super::{PlanSources, disruption_cells, disruptions};
use crate::objects::{UpdateObjects, api_error};

/// The number of updates that a row names, so that the table fits in a terminal.
const MAX_NAMED_UPDATES: usize = 2;

/// Returns a table of what the planner would do on `nodes`, followed by the current blockers. `fix` is
/// the request for specific fixes, or `None` for all due updates.
///
/// # Errors
/// Fails if the `UpdateManager` spec is invalid, or if an API request fails.
pub async fn preview_run(
    objects: &UpdateObjects,
    nodes: &[String],
    fix: Option<&FixRequest>,
) -> Result<String> {
    let sources = PlanSources::read(objects).await?;
    let forecast = forecast_request(&sources, nodes, fix);
    let runs = node_runs(&sources, nodes, &forecast);

    let mut lines = describe_forecast(&sources, nodes, fix, &forecast, &runs);
    // The operator checks again, so a user who may not evict pods can still request an update.
    match Box::pin(describe_pods(objects, &sources, (nodes, fix), &forecast)).await {
        Ok(found) => lines.extend(found),
        Err(error) if objects.dry_run => return Err(error),
        Err(error) => lines.push(format!("The blockers are unknown: {}", error.chain())),
    }
    lines.extend(offer_all_fixes(&runs, fix));
    Ok(lines.join("\n"))
}

/// Returns the next update of `node`, or else its update in progress, which can serve the request too.
fn update_of<'a>(forecast: &'a UpdateForecast, node: &str) -> Option<&'a PlannedUpdate> {
    let mut updates = forecast.planned.iter().chain(&forecast.running);
    updates.find(|update| update.node == node)
}

/// Returns the selected nodes that have a listing. A truncated forecast does not cover the other nodes.
fn node_runs<'a>(
    sources: &'a PlanSources,
    nodes: &[String],
    forecast: &'a UpdateForecast,
) -> Vec<NodeRun<'a>> {
    let selected = sources.nodes.iter().filter(|own| nodes.contains(&own.name));
    selected
        .filter_map(|node| {
            Some(NodeRun {
                name: &node.name,
                listing: node.update.as_ref()?.status.as_ref()?.packages.as_ref()?,
                planned: update_of(forecast, &node.name),
            })
        })
        .filter(|run| !forecast.more || run.planned.is_some())
        .collect()
}

/// Returns the table, and the notes that need no further request to the API.
fn describe_forecast(
    sources: &PlanSources,
    nodes: &[String],
    fix: Option<&FixRequest>,
    forecast: &UpdateForecast,
    runs: &[NodeRun<'_>],
) -> Vec<String> {
    let mut lines = vec![format_forecast(forecast, nodes, runs)];
    if !forecast.running.is_empty() {
        let nodes: Vec<_> = forecast.running.iter().map(|u| u.node.as_str()).collect();
        lines.push(format!(
            "An update is already running on {}.",
            shorten_names(&nodes)
        ));
    }
    lines.extend(describe_reboots(runs));

    let selected = sources.nodes.iter().filter(|own| nodes.contains(&own.name));
    lines.extend(describe_overrides(
        &sources.spec,
        &selected.collect::<Vec<_>>(),
        fix.is_some(),
        (sources.now, expiry(fix, sources.now)),
    ));

    lines.extend(fix.map_or_default(|fix| omitted_packages(sources, nodes, fix)));
    let recovery = predict_recovery(
        &sources.nodes,
        &forecast.planned,
        sources.spec.host.rollback,
    );
    let is_one_update = fix.is_some_and(|fix| fix.security);
    lines.extend(describe_gaps(&recovery, is_one_update));
    lines.extend(describe_pauses(&sources.status, |node| {
        nodes.contains(node)
    }));
    lines
}

/// Describes the current blockers and the running Jobs of the nodes that the request may drain.
async fn describe_pods(
    objects: &UpdateObjects,
    sources: &PlanSources,
    (nodes, fix): (&[String], Option<&FixRequest>),
    forecast: &UpdateForecast,
) -> Result<Vec<String>> {
    let disruptions = disruptions(forecast.updates());
    let drained: Vec<_> = disruptions
        .iter()
        .filter(|(_, disruption)| **disruption >= Disruption::Drain)
        .map(|(node, _)| *node)
        .collect();
    let blockers = find_blockers(objects, &sources.spec, disruptions).await?;

    let client = objects.nodes.clone().into_client();
    let rules = drain_rules(&sources.spec.drain, &system::Clock::default());
    let losses = Box::pin(kubernetes::forecast_losses(&client, &rules, &drained))
        .await
        .map_err(|e| api_error("cannot check for running Jobs", e))?;

    let requests = requests_with(sources, nodes, fix);
    let evicts = |node: &str| requests.evicts_jobs(node);
    let jobs = describe_jobs(
        &losses,
        evicts,
        fix.is_some(),
        sources.spec.timeouts.drain.get(),
    );
    let others = blockers.iter().filter(|blocker| !blocker.is_job);
    Ok(others.map(ToString::to_string).chain(jobs).collect())
}

/// Returns the time from which no node starts the request.
fn expiry(fix: Option<&FixRequest>, now: Timestamp) -> Timestamp {
    match fix {
        Some(fix) => installing(fix.clone()).expires_at(),
        None => later(now, REQUEST_TTL),
    }
}

/// Returns the stored requests, which `fix` would join.
fn requests_with(
    sources: &PlanSources,
    nodes: &[String],
    fix: Option<&FixRequest>,
) -> RequestedFixes {
    let own = fix.map(|fix| FixRollout {
        nodes: nodes.iter().cloned().collect(),
        request: fix.clone(),
    });
    RequestedFixes::new(sources.fixes.0.iter().cloned().chain(own), sources.now)
}

/// Returns the updates of `nodes` that would start while the request is valid.
fn forecast_request(
    sources: &PlanSources,
    nodes: &[String],
    fix: Option<&FixRequest>,
) -> UpdateForecast {
    let now = sources.now;
    let mut all = requests_with(sources, nodes, fix).apply(&sources.nodes);
    let mut requested = Vec::new();
    for node in all.iter_mut().filter(|node| nodes.contains(&node.name)) {
        if fix.is_none() {
            node.run_requested = Some(now);
        }
        if fix.is_none() || lacks_requested_fix(node) {
            requested.push(node.name.clone());
        }
    }

    let mut forecast = simulate_updates(
        &sources.spec,
        sources.status.clone(),
        all,
        sources.locks.clone(),
        now,
    );
    let end = expiry(fix, now);
    forecast
        .running
        .retain(|update| nodes.contains(&update.node));
    forecast
        .planned
        .retain(|planned| requested.contains(&planned.node) && planned.start_time <= end);
    forecast
        .waiting
        .retain(|waiting| requested.contains(&waiting.node));
    forecast
}

/// Describes the packages of Kubernetes that `fix` needs or matches, but does not name.
fn omitted_packages(sources: &PlanSources, nodes: &[String], fix: &FixRequest) -> Vec<String> {
    let mut omitted = BTreeSet::new();
    for node in sources.nodes.iter().filter(|own| nodes.contains(&own.name)) {
        let status = node.update.as_ref().and_then(|own| own.status.as_ref());
        let Some(listing) = status.and_then(|status| status.packages.as_ref()) else {
            continue;
        };

        for build in &listing.available {
            if is_selected(fix, build) || fix.security && build.security.is_some() {
                omitted.extend(listing.unnamed_kubernetes_package(build, |name| fix.names(name)));
            }
        }
    }
    omitted.into_iter().map(describe_unnamed).collect()
}

fn format_forecast(forecast: &UpdateForecast, nodes: &[String], runs: &[NodeRun<'_>]) -> String {
    let row = |node: &String| {
        let planned = update_of(forecast, node);
        let wait = forecast
            .waiting
            .iter()
            .find(|waiting| waiting.node == *node);

        let expects_reboot = runs
            .iter()
            .any(|run| run.name == node && run.expected_reboot().is_some());

        let ([drain, reboot], updates) = match (planned, wait) {
            (Some(planned), _) if expects_reboot => {
                let drain = if planned.drain_first {
                    "yes"
                } else {
                    "expected"
                };
                ([drain, "expected"], describe_updates(planned))
            }
            (Some(planned), _) => (disruption_cells(planned), describe_updates(planned)),
            (None, Some(PassedOver { reason, .. }))
                if !matches!(
                    reason,
                    Reason::Queued | Reason::Updating | Reason::WaitingForCanary
                ) =>
            {
                (["no", "no"], format!("none: {}", reason.clause()))
            }
            // A node checks its repositories again before it installs a fix.
            (None, _) => (["if needed", "if needed"], "-".to_owned()),
        };
        vec![node.clone(), drain.to_owned(), reboot.to_owned(), updates]
    };

    format_table(
        &["node", "drain", "reboot", "known updates"],
        nodes.iter().map(row).collect(),
    )
}

fn describe_updates(planned: &PlannedUpdate) -> String {
    let names: Vec<_> = planned
        .packages
        .iter()
        .map(ToString::to_string)
        .chain(planned.patches.iter().map(ToString::to_string))
        .collect();
    if names.is_empty() {
        return "-".to_owned();
    }
    config::shorten_list(&names, MAX_NAMED_UPDATES, ", ")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    use updates_api::api::{FixRollouts, UpdateManagerSpec, UpdateManagerStatus};
    use updates_planner::simulation::SimulatedNode;

    use super::super::{ShownPlan, simulated_node};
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
                        "bootId": "00000000-0000-0000-0000-000000000001",
                        "packages": { "checkedAt": AT, "available": available }, "reboot": { "needed": needs_reboot } },
        });

        SimulatedNode {
            name: name.into(),
            uid: name.into(),
            ready: true,
            labels: [("group".to_owned(), group.to_owned())].into(),
            update: Some(serde_json::from_value(update).unwrap()),
            ..simulated_node(&Node::default(), None, jiff::Timestamp::UNIX_EPOCH)
        }
    }

    #[test]
    fn only_its_exact_name_selects_a_package_of_kubernetes() {
        let kubelet = json!({ "name": "kubelet=2", "installed": "kubelet=1", "since": AT, "disruptiveTrigger": true });
        let listing =
            json!({ "checkedAt": AT, "available": [kubelet], "kubernetesPackages": ["kubelet"] });
        let mut h1 = node("h1", "web", "no");
        let status = h1.update.as_mut().unwrap().status.as_mut().unwrap();
        status.packages = serde_json::from_value(listing).unwrap();

        let names = ["h1".to_owned()];
        let sources = PlanSources {
            spec: UpdateManagerSpec::default(),
            status: UpdateManagerStatus::default(),
            nodes: vec![h1],
            locks: Vec::new(),
            fixes: FixRollouts::default(),
            now: AT.parse().unwrap(),
        };

        for (pattern, is_installed) in [("kubelet", true), ("kube*", false)] {
            let fix: FixRequest =
                serde_json::from_value(json!({ "at": AT, "packages": [pattern] })).unwrap();
            let planned = forecast_request(&sources, &names, Some(&fix)).planned;

            assert_eq!(planned.len(), usize::from(is_installed), "{pattern}");
            assert!(planned.iter().all(|update| update.drain_first));
            let omitted = omitted_packages(&sources, &names, &fix).concat();
            assert_eq!(omitted.contains("`--package kubelet`"), !is_installed);
        }
    }

    #[test]
    fn the_preview_names_the_cause_of_a_reboot_the_overrides_and_the_remaining_fixes() {
        let mut h1 = node("h1", "web", "no");
        let status = h1.update.as_mut().unwrap().status.as_mut().unwrap();
        status.packages.as_mut().unwrap().available[0].reboot_service = "dbus.service".parse().ok();

        let spec = json!({
            "maintenanceWindows": [{ "schedule": "0 3 * * *", "duration": "1h" }],
            "blackouts": [{ "from": "2026-11-20", "to": "2026-11-30" }],
        });
        let names = ["h1".to_owned()];
        let sources = PlanSources {
            spec: serde_json::from_value(spec).unwrap(),
            status: UpdateManagerStatus::default(),
            nodes: vec![h1],
            locks: Vec::new(),
            fixes: FixRollouts::default(),
            now: AT.parse().unwrap(),
        };
        let preview = |request| {
            let fix: FixRequest = serde_json::from_value(request).unwrap();
            let forecast = forecast_request(&sources, &names, Some(&fix));
            let runs = node_runs(&sources, &names, &forecast);
            let mut lines = describe_forecast(&sources, &names, Some(&fix), &forecast, &runs);
            lines.extend(offer_all_fixes(&runs, Some(&fix)));
            lines.join("\n")
        };

        insta::assert_snapshot!(preview(json!({ "at": AT, "packages": ["openssl"] })), @"
        NODE   DRAIN      REBOOT     KNOWN UPDATES
        h1     expected   expected   openssl=3
        h1: a reboot is expected, because dbus.service uses openssl
        The request overrides all delays and soak times.
        The request overrides the closed maintenance window of h1.
        The request overrides the blackout from 2026-11-20 through 2026-11-30 (UTC).
        This leaves security fixes for 1 package missing on h1. To install all fixes now, with at most one reboot per node, add --security.
        ");

        let all = preview(json!({ "at": AT, "security": true }));
        assert!(all.contains("linux-image-amd64=6.2"), "{all}");
        assert!(
            !all.contains("openssl") && !all.contains("--security"),
            "{all}"
        );
    }

    #[test]
    fn a_stored_request_counts_before_the_nodes_have_received_it() {
        let request = json!({ "at": AT, "security": true, "evictJobs": true });
        let stored = json!([{ "nodes": ["h1"], "request": request }]);
        let window = json!({ "schedule": "0 3 * * *", "duration": "1h" });
        let sources = PlanSources {
            spec: serde_json::from_value(json!({ "maintenanceWindows": [window] })).unwrap(),
            status: UpdateManagerStatus::default(),
            nodes: vec![node("h1", "web", "no")],
            locks: Vec::new(),
            fixes: FixRollouts(serde_json::from_value(stored).unwrap()),
            now: AT.parse().unwrap(),
        };
        let plan = ShownPlan::of(&sources);
        assert_eq!(plan.updates[0].start_time, sources.now);

        let names = ["h1".to_owned()];
        let fix = serde_json::from_value(json!({ "at": AT, "packages": ["openssl"] })).unwrap();
        let forecast = forecast_request(&sources, &names, Some(&fix));
        assert_eq!(forecast.planned[0].packages.len(), 2);
        let runs = node_runs(&sources, &names, &forecast);
        assert_eq!(offer_all_fixes(&runs, Some(&fix)), None);

        let requests = requests_with(&sources, &names, Some(&fix));
        assert!(requests.evicts_jobs("h1") && !requests.evicts_jobs("h2"));
    }

    #[test]
    fn a_fix_follows_the_reboot_policy_and_a_pending_reboot() {
        let group = json!({ "name": "db", "nodeSelector": { "group": "db" }, "reboot": "never" });
        let spec: UpdateManagerSpec = serde_json::from_value(json!({ "groups": [group] })).unwrap();
        let nodes = vec![
            node("h1", "web", "no"),
            node("h2", "web", "yes"),
            node("h3", "db", "yes"),
        ];

        let names: Vec<_> = nodes.iter().map(|node| node.name.clone()).collect();
        let sources = PlanSources {
            spec,
            status: UpdateManagerStatus::default(),
            nodes,
            locks: Vec::new(),
            fixes: FixRollouts::default(),
            now: AT.parse().unwrap(),
        };

        let tables = [
            json!({ "at": AT, "packages": ["openssl"] }),
            json!({ "at": AT, "cves": ["CVE-2026-1000"] }),
        ]
        .map(|fix| {
            let fix: FixRequest = serde_json::from_value(fix).unwrap();
            format_forecast(&forecast_request(&sources, &names, Some(&fix)), &names, &[])
        });
        insta::assert_snapshot!(tables.join("\n\n"), @"
        NODE   DRAIN       REBOOT      KNOWN UPDATES
        h1     if needed   if needed   openssl=3
        h2     yes         yes         openssl=3
        h3     if needed   no          openssl=3

        NODE   DRAIN   REBOOT   KNOWN UPDATES
        h1     yes     yes      linux-image-amd64=6.2
        h2     yes     yes      linux-image-amd64=6.2
        h3     yes     no       linux-image-amd64=6.2
        ");
    }
}
