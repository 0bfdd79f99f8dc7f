//! Drains and reboots all nodes, and counts the failed requests and the evictions.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::Host;
use integration::clock::now;
use integration::requests::from_clients;

use super::history::{cordons, evictions, is_from_cordoned_node};
use super::results::{ROLLOUT_SERVICES, Rollout};
use super::scene::{NODES, PODS, Scene, WAIT_TIMEOUT, run_smartup};
use crate::binary::Binary;
use crate::operator;

/// Installs the operator, which has no updates to install.
pub fn enable_operator(scene: &Scene, binary: &Binary) -> Result<()> {
    eprintln!("  installing the operator");
    operator::enable(&scene.lab, binary)?;
    operator::resume(&scene.lab)?;
    scene.wait_until_healthy(WAIT_TIMEOUT)
}

/// Runs `smartup reboot` for all nodes. A client does not count while its own node is cordoned.
pub fn reboot_all(scene: &Scene, binary: &Binary) -> Result<Rollout> {
    let hosts: Vec<&Host> = scene.lab.hosts().iter().collect();
    let (nodes, pods) = (scene.record(NODES)?, scene.record(PODS)?);
    scene.wait_until_stable()?;

    let start = now();
    let mut arguments = vec!["reboot", "--yes"];
    arguments.extend(hosts.iter().map(|host| host.name()));
    run_smartup(&scene.lab, binary, &arguments)?;
    let duration = now().saturating_sub(start);
    scene.wait_until_healthy(WAIT_TIMEOUT)?;
    scene.wait_until_stable()?;

    let cordons = cordons(&nodes.events());
    ensure!(
        cordons.len() >= hosts.len(),
        "not every node was cordoned: {cordons:?}"
    );
    let offset = |time: Duration| time.saturating_sub(start);
    for (node, period) in &cordons {
        let (from, to) = (offset(period.start), offset(period.end));
        eprintln!("  {node} was cordoned from {from:.1?} to {to:.1?}");
    }

    let mut counted = from_clients(&hosts, start)?;
    counted.retain(|request| !is_from_cordoned_node(request, &cordons));
    let counts = ROLLOUT_SERVICES.map(|service| {
        let sent = || counted.iter().filter(|request| request.check == service);
        let failed = || sent().filter_map(|request| Some((request, request.error.as_ref()?)));
        for (request, error) in failed().take(10) {
            let (node, at) = (&request.node, offset(request.sent_at));
            eprintln!("  {service} failed on {node} at {at:.1?}: {error}");
        }
        (failed().count(), sent().count())
    });

    Ok(Rollout {
        duration,
        counts,
        evictions: evictions(&pods.events()),
    })
}
