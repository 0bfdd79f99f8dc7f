//! Asks the update agents for the builds that fix vulnerabilities. A lookup is independent of any rollout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use config::shorten_names;
use kube::ResourceExt as _;
use kube::api::ListParams;
use system::{BasicConsole, Error, Result};
use tokio_util::sync::CancellationToken;
use updates_agent::PackageCheck;
use updates_api::api::{
    AvailableUpdate, BlockCause, FixBuilds, FixRequest, FixRollout, NodeUpdate, Tristate,
    UpdateListing,
};
use updates_api::names::LOOKUP_ANNOTATION;
use updates_api::{CveId, PackageId};

use super::POLL_INTERVAL;
use super::annotation::{self, Delivery};
use super::outcome::{LOOKUP_TIMEOUT, is_downloading};
use crate::objects::{UpdateObjects, api_error};

/// Returns the lookup of the `cves` for each of the `nodes`, by node name. An empty set selects all
/// nodes. For a node that is updating, its last check answers. A node that is not ready has an error, as has
/// each remaining node after an interrupt.
///
/// # Errors
/// Fails if an API request fails, or if the operator ignores the request.
pub async fn request_lookup(
    objects: &UpdateObjects,
    nodes: BTreeSet<String>,
    cves: &[CveId],
    console: &dyn BasicConsole,
) -> Result<BTreeMap<String, Result<PackageCheck>>> {
    let request = FixRequest {
        cves: cves.to_vec(),
        ..FixRequest::new(objects.api_time().await?)
    };

    let stop = console.stop_token()?;
    let rollout = FixRollout { nodes, request };
    annotation::edit(objects, LOOKUP_ANNOTATION, |stored| {
        stored.0.push(rollout.clone());
    })
    .await?;
    let lookups = wait_for_lookups(objects, &rollout, &stop, console).await;
    annotation::withdraw(objects, LOOKUP_ANNOTATION, &rollout, console).await;
    lookups
}

async fn wait_for_lookups(
    objects: &UpdateObjects,
    rollout: &FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
) -> Result<BTreeMap<String, Result<PackageCheck>>> {
    let started = Instant::now();
    let mut delivery = Delivery::start();
    let mut announced = 0;
    loop {
        let nodes = objects
            .nodes
            .list(&ListParams::default())
            .await
            .map_err(|e| api_error("cannot list the nodes", e))?;
        let mut updates: BTreeMap<_, _> = objects
            .read_node_updates()
            .await?
            .into_iter()
            .map(|u| (u.name_any(), u))
            .collect();

        let has_arrived = updates
            .values()
            .filter_map(|update| update.spec.lookup.as_deref())
            .any(|request| request.includes(&rollout.request));

        let mut lookups = BTreeMap::new();
        let mut waiting = Vec::new();
        for node in nodes.iter().filter(|n| rollout.selects(&n.name_any())) {
            let (name, is_ready) = (
                node.name_any(),
                kubernetes::NodeInfo::from_node(node).is_ready(),
            );
            let lookup = lookup_of(updates.remove(&name), is_ready, &rollout.request);
            if lookup.is_none() {
                waiting.push(name.clone());
            }
            let silent = || Err(Error::failed("the update agent did not respond"));
            lookups.insert(name, lookup.unwrap_or_else(silent));
        }

        let has_timed_out = started.elapsed() > LOOKUP_TIMEOUT.unsigned_abs();
        if waiting.is_empty() || has_timed_out || stop.is_cancelled() {
            return Ok(lookups);
        }
        delivery.check(has_arrived)?;
        if std::mem::replace(&mut announced, waiting.len()) != waiting.len() {
            let names: Vec<_> = waiting.iter().map(String::as_str).collect();
            let names = shorten_names(&names);
            console.notice(&format!("{names}: searching the changelogs or advisories"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the result of a node for `request`, or `None` while the node is expected to respond.
fn lookup_of(
    update: Option<NodeUpdate>,
    is_ready: bool,
    request: &FixRequest,
) -> Option<Result<PackageCheck>> {
    let failed = |message: &str| Some(Err(Error::failed(message)));
    let is_busy = update.as_ref().is_some_and(is_downloading);
    let Some((spec, Some(status))) = update.map(|update| (update.spec, update.status)) else {
        return failed("the update agent has not reported yet");
    };

    let listing = status.packages.unwrap_or_default();
    let cves = match status.lookup.filter(|lookup| lookup.answers(request)) {
        Some(lookup) => lookup.targets,
        None if !is_ready => return failed("the node is not ready"),
        None => {
            let ids = request.cves.iter();
            let known: Vec<_> = ids.map(|id| from_last_check(id, &listing)).collect();
            let is_complete = known.iter().all(|builds| builds.error.is_none());
            // A node searches nothing during its update. It can search after a download.
            let is_final = spec.transaction.is_some() || is_busy && is_complete;
            is_final.then_some(known)?
        }
    };
    Some(Ok(PackageCheck {
        listing,
        cves,
        install_command: None,
        needs_reboot: status.reboot.needed == Tristate::Yes,
    }))
}

/// Returns the builds for which the last check has listed `id`. Such a listing never proves a running fix.
fn from_last_check(id: &CveId, listing: &UpdateListing<PackageId>) -> FixBuilds {
    let has_id = |update: &AvailableUpdate<PackageId>| {
        let fix = update.security.as_ref();
        fix.is_some_and(|fix| fix.names.iter().any(|name| name == id.as_str()))
    };

    let mut builds = FixBuilds::new(id.as_str());
    for update in listing.available.iter().filter(|update| has_id(update)) {
        builds.missing.push(update.name.clone());
    }
    for blocked in listing.blocked.iter().filter(|b| has_id(&b.update)) {
        if blocked.cause == BlockCause::NotRunning {
            builds.installed.push(blocked.update.name.clone());
        } else {
            builds.missing.push(blocked.update.name.clone());
        }
    }

    if builds.missing.is_empty() && builds.installed.is_empty() {
        builds.record_error("the node is updating, and its last check names no such fix");
    }
    builds
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_the_response_to_this_request_counts() {
        let (earlier, now) = ("2026-11-20T12:00:00Z", "2026-11-21T12:00:00Z");
        let request: FixRequest = from_value(json!({ "at": now })).unwrap();
        let has_result = |answered: &str, is_ready| {
            let update = json!({
                "metadata": {},
                "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
                "status": { "agentVersion": "1", "reportedAt": now, "kernel": "6", "check": "a",
                            "lookup": { "request": answered, "targets": [] } },
            });
            lookup_of(from_value(update).unwrap(), is_ready, &request).map(|found| found.is_ok())
        };

        assert_eq!(has_result(now, true), Some(true));
        assert_eq!(has_result(earlier, true), None);
        assert_eq!(has_result(earlier, false), Some(false));
    }

    #[test]
    fn the_last_check_answers_for_a_node_that_is_updating() {
        let at = "2026-11-21T12:00:00Z";
        let request = json!({ "at": at, "cves": ["CVE-2026-1000", "CVE-2026-2000"] });
        let build =
            json!({ "name": "ab=2", "since": at, "security": { "names": ["CVE-2026-1000"] } });
        let transaction = json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": at, "since": at, "phase": "Draining",
        });
        let update = json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a", "transaction": transaction },
            "status": { "agentVersion": "1", "reportedAt": at, "kernel": "6", "check": "a",
                        "packages": { "available": [build] } },
        });

        let request: FixRequest = from_value(request).unwrap();
        let found = lookup_of(from_value(update).unwrap(), true, &request);
        let found = found.unwrap().unwrap().cves;
        assert_eq!(found[0].missing, ["ab=2".parse::<PackageId>().unwrap()]);
        assert!(found[0].error.is_none() && found[1].error.is_some());
    }
}
