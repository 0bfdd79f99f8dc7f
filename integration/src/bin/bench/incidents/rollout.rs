//! Rolls out the update of one incident, and observes the hosts and the clients.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::clock::now;
use integration::requests::{CLIENT_TIMEOUT, PodRequest, from_clients};
use integration::{Host, until};

use super::incident::Incident;
use super::results::{Failures, Measurement, Outcome};
use super::updater::{Side, Status, Updater};
use super::{hosts, workloads};
use crate::applications::api::Recorder;
use crate::applications::history::{cordons, evictions, is_from_cordoned_node};
use crate::applications::scene::{NODES, Scene, WAIT_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time for which an outcome must last, because a tool is briefly idle between two operations.
const STABLE_PERIOD: Duration = Duration::from_secs(30);
/// The time that an application gets to start a new pod.
const RESTART_TIMEOUT: Duration = Duration::from_secs(45);
/// The time that a tool gets to finish the last operation of the previous incident.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub struct Ending {
    pub outcome: Outcome,
    pub at: Duration,
    requested_action: bool,
}

/// Repairs the cluster after the previous incident, and measures `incident`.
///
/// # Errors
/// Fails if the cluster does not recover from the previous incident, or if the update takes effect
/// on no host.
pub fn measure(scene: &Scene, updater: &dyn Updater, incident: Incident) -> Result<Measurement> {
    reset(scene, updater)?;
    hosts::publish(&scene.lab, incident)?;
    updater.prepare(scene, incident)?;
    let (nodes, pods) = (scene.record(NODES)?, scene.record(workloads::PODS)?);
    let earlier_requests = wait_until_idle(scene, updater)?.requests;
    for request in &earlier_requests {
        eprintln!("  ignoring a request for action from before the update: {request}");
    }

    let start = now();
    updater.start(scene)?;
    let ending = follow(scene, updater, incident, start, &earlier_requests);
    let evictions = evictions(&pods.events()).values().sum();
    if incident == Incident::Latent {
        workloads::restart_one(scene)?;
        sleep(RESTART_TIMEOUT);
    }

    let end = now();
    let hosts = until("all hosts are up", WAIT_TIMEOUT, || {
        hosts::states(&scene.lab).map(Some)
    })?;
    ensure!(
        hosts.iter().any(|host| host.was_active),
        "the update took effect on no host"
    );
    let requests = counted_requests(scene, &nodes, start)?;

    Ok(Measurement {
        incident,
        side: updater.side(),
        outcome: ending.outcome,
        requested_action: ending.requested_action,
        hosts,
        failures: Failures::count(&requests, &(start..end)),
        duration: ending.at.saturating_sub(start),
        evictions,
    })
}

fn reset(scene: &Scene, updater: &dyn Updater) -> Result<()> {
    updater.suspend(scene)?;
    hosts::withdraw(&scene.lab)?;
    wait_until_idle(scene, updater)?;
    workloads::recreate(scene)
}

pub fn wait_until_idle(scene: &Scene, updater: &dyn Updater) -> Result<Status> {
    until("no update is in progress", IDLE_TIMEOUT, || {
        sleep(POLL_INTERVAL);
        let status = updater.status(scene)?;
        ensure!(status.operations.is_empty(), "{status:?}");
        Ok(Some(status))
    })
}

/// Prints each change of the tool's status until the outcome is stable, or until the time limit.
pub fn follow(
    scene: &Scene,
    updater: &dyn Updater,
    incident: Incident,
    start: Duration,
    earlier_requests: &BTreeSet<String>,
) -> Ending {
    // These tools never react to a fault, so no event marks the end of a bad update.
    let has_fixed_time =
        matches!(updater.side(), Side::Kured | Side::Script) && incident.has_fault();
    let mut requested_action = false;
    let mut printed = Status::default();
    let (mut candidate, mut since) = (None, start);

    while now() < start + updater.time_limit(incident) {
        sleep(POLL_INTERVAL);
        // A host or the API is unavailable during a reboot.
        let (Ok(mut status), Ok(hosts)) = (updater.status(scene), hosts::states(&scene.lab)) else {
            continue;
        };
        status
            .requests
            .retain(|request| !earlier_requests.contains(request));
        requested_action |= !status.requests.is_empty();

        let outcome = Outcome::of(incident, &status, &hosts);
        if outcome != candidate {
            (candidate, since) = (outcome, now());
        }
        if status != printed {
            eprintln!("  {} s: {status:?}", now().saturating_sub(start).as_secs());
            printed = status;
        }
        if let Some(outcome) = outcome
            && !has_fixed_time
            && now() >= since + STABLE_PERIOD
        {
            return Ending {
                outcome,
                at: since,
                requested_action,
            };
        }
    }

    Ending {
        outcome: Outcome::TimeLimit,
        at: now(),
        requested_action,
    }
}

/// Returns the requests since `start`. A client does not count while its own node is cordoned,
/// because a drain would have evicted a real client.
pub fn counted_requests(
    scene: &Scene,
    nodes: &Recorder,
    start: Duration,
) -> Result<Vec<PodRequest>> {
    sleep(CLIENT_TIMEOUT); // A client reports a request only after the request has ended.
    let hosts: Vec<&Host> = scene.lab.hosts().iter().collect();
    let mut requests = until("the clients report their requests", WAIT_TIMEOUT, || {
        from_clients(&hosts, start).map(Some)
    })?;

    let cordons = cordons(&nodes.events());
    requests.retain(|request| !is_from_cordoned_node(request, &cordons));
    Ok(requests)
}
