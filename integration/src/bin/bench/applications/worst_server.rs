//! Turns one server into the server whose loss affects applications the most.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, until};
use serde_json::{Value, json};

use super::history::{application, text};
use super::scene::{DNS, PODS, Scene, WAIT_TIMEOUT, WEB, node_of};
use crate::cluster::vip;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const SCHEDULER: &str = "kube-scheduler";
const CONTROLLER_MANAGER: &str = "kube-controller-manager";
/// The age up to which a Lease proves that its holder runs. A leader renews its Lease every 2 s.
const MAX_LEASE_AGE_SECONDS: f64 = 4.0;
/// The limit for the number of moves. Half of the elections bring both Leases to one server.
const MAX_MOVES: usize = 20;
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a server that has the VIP, both leader Leases, a DNS pod and one of the three pods of
/// `web`. When this function returns, the cluster is healthy and no request fails.
pub fn arrange(scene: &Scene) -> Result<&Host> {
    for _ in 0..MAX_MOVES {
        let worst = leader(scene, CONTROLLER_MANAGER)?;
        let scheduler = leader(scene, SCHEDULER)?;
        let mut placements =
            std::iter::once((DNS, worst)).chain(scene.servers().iter().map(|server| (WEB, server)));
        let pods = until("the pods are listed", WAIT_TIMEOUT, || {
            running_pods(scene).map(Some)
        })?;

        if scheduler.name() != worst.name() {
            elect_another_scheduler(scene, scheduler)?;
        } else if let Some((name, host)) = placements.find(|(n, h)| count(&pods, n, h.name()) == 0)
        {
            move_pod(scene, &pods, name, host)?;
        } else if !holds_vip(worst)? {
            move_vip(scene, worst)?;
        } else {
            scene.wait_until_stable()?;
            let leads = |lease: &str| holder(scene, lease).is_ok_and(|name| name == worst.name());
            if leads(CONTROLLER_MANAGER) && leads(SCHEDULER) && holds_vip(worst)? {
                return Ok(worst);
            }
        }
        scene.wait_until_healthy(WAIT_TIMEOUT)?;
    }
    bail!("cannot move the VIP, the Leases and the pods to one server in {MAX_MOVES} moves")
}

fn leader<'a>(scene: &'a Scene, lease: &str) -> Result<&'a Host> {
    until(&format!("{lease} has a leader"), WAIT_TIMEOUT, || {
        scene.lab.host(&holder(scene, lease)?).map(Some)
    })
}

/// Returns the name of the server that holds `lease`. Fails unless the server renews the Lease.
fn holder(scene: &Scene, lease: &str) -> Result<String> {
    let object = scene.api.get(&format!("{LEASES}/{lease}"))?;
    let renewed_at: jiff::Timestamp = text(&object["spec"]["renewTime"]).parse()?;
    let age = jiff::Timestamp::now().duration_since(renewed_at);
    ensure!(
        age.as_secs_f64() < MAX_LEASE_AGE_SECONDS,
        "the Lease was renewed at {renewed_at}"
    );

    Ok(text(&object["spec"]["holderIdentity"])
        .split_once('_')
        .context("the Lease has no holder")?
        .0
        .to_owned())
}

/// Stops k3s on `server` until another server holds the scheduler's Lease. A running k3s would
/// exit if it lost the Lease.
fn elect_another_scheduler(scene: &Scene, server: &Host) -> Result<()> {
    eprintln!("  moving the scheduler's Lease away from {}", server.name());
    server.run(["systemctl", "stop", "k3s-server"])?;

    let (path, prefix) = (
        format!("{LEASES}/{SCHEDULER}"),
        format!("{}_", server.name()),
    );
    until("another scheduler is the leader", WAIT_TIMEOUT, || {
        let lease = scene.api.get(&path)?;
        let identity = text(&lease["spec"]["holderIdentity"]);
        if identity.starts_with(&prefix) {
            // Releasing the Lease saves the wait for its expiry.
            let release = json!({
                "metadata": {"resourceVersion": lease["metadata"]["resourceVersion"]},
                "spec": {"holderIdentity": ""},
            });
            scene.api.send("PATCH", &path, Some(&release))?;
            return Ok(None);
        }
        Ok((!identity.is_empty()).then_some(()))
    })?;

    server.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    Ok(())
}

fn running_pods(scene: &Scene) -> Result<Vec<Value>> {
    let mut pods = scene.api.list(PODS)?;
    pods.retain(|pod| {
        let phase = &pod["status"]["phase"];
        pod["metadata"]["deletionTimestamp"].is_null() && phase != "Failed" && phase != "Succeeded"
    });
    Ok(pods)
}

fn count(pods: &[Value], name: &str, node: &str) -> usize {
    let matches = |pod: &&Value| application(pod) == name && node_of(pod) == node;
    pods.iter().filter(matches).count()
}

/// Deletes a pod of the application `name` on the node with the most pods, while only `target` is
/// schedulable.
fn move_pod(scene: &Scene, pods: &[Value], name: &str, target: &Host) -> Result<()> {
    eprintln!("  moving a pod of {name} to {}", target.name());
    let pod = pods
        .iter()
        .filter(|pod| application(pod) == name)
        .max_by_key(|pod| count(pods, name, node_of(pod)))
        .with_context(|| format!("{name} has no pod"))?;
    // Unlike the deletion of a named pod, a deletion with a selector is safe to repeat.
    let path = format!(
        "/api/v1/namespaces/{}/pods?fieldSelector=metadata.name%3D{}",
        text(&pod["metadata"]["namespace"]),
        text(&pod["metadata"]["name"])
    );

    scene.cordon_all_except(Some(target.name()))?;
    scene.api.change("DELETE", &path, None)?;
    let moved = until("the new pod is scheduled", MOVE_TIMEOUT, || {
        Ok((count(&running_pods(scene)?, name, target.name()) > 0).then_some(()))
    });
    if let Err(error) = moved {
        eprintln!("warning: {error:#}");
    }
    scene.cordon_all_except(None)
}

fn holds_vip(server: &Host) -> Result<bool> {
    let prefix = format!("{}/", vip());
    let addresses = server.addresses()?;
    Ok(addresses.iter().any(|address| address.starts_with(&prefix)))
}

fn move_vip(scene: &Scene, target: &Host) -> Result<()> {
    eprintln!("  moving the VIP to {}", target.name());
    let on_others = |verb: &str| {
        scene
            .servers()
            .iter()
            .filter(|server| server.name() != target.name())
            .try_for_each(|server| server.run(["systemctl", verb, "keepalived"]).map(drop))
    };

    on_others("stop")?;
    until("the VIP moves", MOVE_TIMEOUT, || {
        Ok(holds_vip(target)?.then_some(()))
    })?;
    on_others("start")?;

    // The other servers can take over only after their first health checks.
    std::thread::sleep(Duration::from_secs(4));
    Ok(())
}
