//! Asks the update agents for the builds that fix vulnerabilities, and never releases the
//! installation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use config::shorten_names;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use kube::api::ListParams;
use system::{BasicConsole, Error, Result};
use tokio_util::sync::CancellationToken;
use updates_agent::PackageCheck;
use updates_api::CveId;
use updates_api::api::{FixRequest, FixRollout, NodeUpdate};

use super::outcome::LOOKUP_TIMEOUT;
use super::{POLL_INTERVAL, in_progress_error, read_rollout, withdraw, write_rollout};
use crate::objects::{UpdateObjects, api_error};

/// Returns the lookup of the `cves` for each of the `nodes`, by node name. An empty set selects all
/// nodes. A node that is not ready or is updating has an error, as has each remaining node after an
/// interrupt.
///
/// # Errors
/// Refuses if other fixes are requested. Fails if an API request fails.
pub async fn request_lookup(
    objects: &UpdateObjects,
    nodes: BTreeSet<String>,
    cves: &[CveId],
    console: &dyn BasicConsole,
) -> Result<BTreeMap<String, Result<PackageCheck>>> {
    let request = FixRequest {
        at: Time(objects.api_time().await?),
        packages: Vec::new(),
        cves: cves.to_vec(),
        install: false,
    };
    let (stored, _) = read_rollout(objects).await?;
    if let Some(other) = stored.filter(|other| request.at.0 < other.request.expires_at()) {
        return Err(in_progress_error(&other));
    }

    let stop = console.stop_token()?;
    let rollout = FixRollout { nodes, request };
    write_rollout(objects, &rollout, false).await?;
    let lookups = wait_for_lookups(objects, &rollout, &stop, console).await;
    withdraw(objects, &rollout, console).await;
    lookups
}

async fn wait_for_lookups(
    objects: &UpdateObjects,
    rollout: &FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
) -> Result<BTreeMap<String, Result<PackageCheck>>> {
    let started = Instant::now();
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
    let Some((spec, Some(status))) = update.map(|update| (update.spec, update.status)) else {
        return failed("the update agent has not reported yet");
    };

    match status.fix.filter(|lookup| lookup.request == request.at) {
        Some(lookup) => Some(Ok(PackageCheck {
            listing: status.packages.unwrap_or_default(),
            cves: lookup.targets,
            install_command: None,
            needs_reboot: status.reboot.needed == updates_api::api::Tristate::Yes,
        })),
        None if !is_ready => failed("the node is not ready"),
        None if spec.transaction.is_some() => failed("an update of the node is in progress"),
        None => None,
    }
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
                            "fix": { "request": answered, "targets": [] } },
            });
            lookup_of(from_value(update).unwrap(), is_ready, &request).map(|found| found.is_ok())
        };

        assert_eq!(has_result(now, true), Some(true));
        assert_eq!(has_result(earlier, true), None);
        assert_eq!(has_result(earlier, false), Some(false));
    }
}
