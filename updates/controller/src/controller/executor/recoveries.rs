//! Follows the recovery from drains after their updates have ended, and announces overdue
//! recoveries.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use kube::Client;
use system::Result;
use updates_api::api::{NodeUpdateSpec, UpdateManagerSpec};
use updates_api::{Disrupted, TransactionId};
use updates_health::recovery::RecoveryCheck;

use super::super::observed::ObservedCluster;
use super::api_writes::{self, DecidedNode, WriteResult};
use super::events::UpdateEvent;

/// The interval between two checks while the next drain waits for a pod that is starting.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two checks of recoveries that are overdue, which can last for weeks.
const OVERDUE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of recoveries that an Event names.
const MAX_LISTED: usize = 3;

/// The time of the last check, by node name.
#[derive(Default)]
pub(in super::super) struct Recoveries(BTreeMap<String, Timestamp>);

/// Returns the update that may still evict pods from a node.
fn active_update(spec: &NodeUpdateSpec) -> Option<&TransactionId> {
    let transaction = spec.transaction.as_ref()?;
    (!transaction.is_broken()).then_some(&transaction.id)
}

/// Returns the interval between the checks of a node, or `None` if the node needs no check.
fn poll_interval(spec: &NodeUpdateSpec) -> Option<Duration> {
    let workloads = spec
        .disrupted
        .workloads
        .iter()
        .filter(|entry| Some(&entry.transaction) != active_update(spec))
        .map(|entry| entry.wait.as_ref());

    workloads
        .chain(spec.disrupted.resource_wait().map(Some))
        .map(|wait| match wait {
            Some(wait) if wait.announced => OVERDUE_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        })
        .min()
}

fn newest_measurement(cluster: &ObservedCluster) -> Option<Timestamp> {
    cluster
        .updates
        .values()
        .filter_map(|update| Some(update.spec.disrupted.resources.as_ref()?.at.0))
        .max()
}

/// Returns true if an idle node has an older measurement of the resources than `newest`.
fn is_superseded(spec: &NodeUpdateSpec, newest: Option<Timestamp>) -> bool {
    let entry = spec.disrupted.resources.as_ref();
    spec.transaction.is_none() && entry.is_some_and(|entry| Some(entry.at.0) < newest)
}

impl Recoveries {
    /// Returns the longest pause that delays no check, or `None` if no node needs a check.
    pub(in super::super) fn max_pause(cluster: &ObservedCluster) -> Option<Duration> {
        cluster
            .updates
            .values()
            .filter_map(|u| poll_interval(&u.spec))
            .min()
    }

    /// Returns the nodes whose check is due, and records `now` as the time of those checks.
    pub(in super::super) fn take_due<'c>(
        &mut self,
        cluster: &'c ObservedCluster,
        now: Timestamp,
    ) -> Vec<&'c str> {
        let before = std::mem::take(&mut self.0);
        let newest = newest_measurement(cluster);

        let mut due = Vec::new();
        for (name, update) in &cluster.updates {
            let cleanup = is_superseded(&update.spec, newest).then_some(OVERDUE_POLL_INTERVAL);
            let Some(interval) = poll_interval(&update.spec).or(cleanup) else {
                continue;
            };

            let last = before.get(name).copied();
            let recent = last.filter(|at| now.duration_since(*at).unsigned_abs() < interval);
            self.0.insert(name.clone(), recent.unwrap_or(now));
            due.extend(recent.is_none().then_some(name.as_str()));
        }
        due
    }
}

/// Stores the current state of the recoveries of a node. Returns the event for the recoveries that
/// have just become overdue.
pub(super) async fn check(
    client: &Client,
    cluster: &ObservedCluster,
    node: DecidedNode<'_>,
    spec: &UpdateManagerSpec,
    now: Timestamp,
) -> Result<Option<UpdateEvent>> {
    let check = RecoveryCheck {
        client,
        node: node.node,
        spec,
        now,
    };
    let mut disrupted = check
        .refresh(&node.spec.disrupted, active_update(node.spec))
        .await;
    if is_superseded(node.spec, newest_measurement(cluster)) {
        disrupted.resources = None;
    }

    let event = announce(node.node, &mut disrupted, now);
    if disrupted == node.spec.disrupted {
        return Ok(None);
    }

    let after = NodeUpdateSpec {
        disrupted,
        ..node.spec.clone()
    };
    let result = api_writes::write_spec(client, node, &after).await?;
    if result == WriteResult::Written {
        Ok(event)
    } else {
        Ok(None)
    }
}

/// Marks the overdue recoveries as announced, and returns one event for those that were not.
fn announce(node: &str, disrupted: &mut Disrupted, now: Timestamp) -> Option<UpdateEvent> {
    let workloads = disrupted.workloads.iter_mut().map(|entry| &mut entry.wait);
    let resources = disrupted.resources.iter_mut().map(|entry| &mut entry.wait);

    let mut messages = Vec::new();
    for wait in workloads.chain(resources).flatten() {
        if !wait.announced && wait.is_overdue(now) {
            wait.announced = true;
            messages.push(wait.message.clone());
        }
    }

    (!messages.is_empty()).then(|| {
        let workloads = config::shorten_list(&messages, MAX_LISTED, "; ");
        let text = format!("not recovered from the drain: {workloads}");
        UpdateEvent::warning(node, "RecoveryOverdue", text)
    })
}
