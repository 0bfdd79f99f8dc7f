//! Deploys the applications and the clients of the benchmark.

use anyhow::Result;
use integration::until;
use serde_json::json;

use crate::applications::scene::{NODES, Scene, Side, WAIT_TIMEOUT};
use crate::cluster::ClusterHosts;

pub const PODS: &str = "/api/v1/namespaces/default/pods";

const WEB: &str = include_str!("../../../../fixtures/web.yaml");
const SHARE: &str = include_str!("../../../../fixtures/incidents/share.yaml");
const FILES: &str = include_str!("../../../../fixtures/incidents/files.yaml");
const CLIENTS: &str = include_str!("../../../../fixtures/incidents/clients.yaml");

/// Recreates the applications, so that every incident starts with pods on all nodes. Waits until
/// all requests succeed.
pub fn recreate(scene: &Scene) -> Result<()> {
    kubectl(
        scene,
        "delete deployments --all --cascade=foreground --timeout=2m",
        "",
    )?;
    scene.restore(Side::Smartup)?;

    let mut manifests = vec![WEB.to_owned(), SHARE.to_owned()];
    for host in scene.lab.hosts() {
        set_initial_node_label(scene, host.name(), Some(host.name()))?;
        manifests.push(FILES.replace("NODE", host.name()));
    }
    manifests.push(CLIENTS.replace("NAME_SERVER", &scene.lab.probe().ipv4().to_string()));
    kubectl(scene, "apply -f -", &manifests.join("---\n"))?;
    scene.wait_until_healthy(WAIT_TIMEOUT)?;

    for host in scene.lab.hosts() {
        set_initial_node_label(scene, host.name(), None)?;
    }
    scene.wait_until_stable()
}

/// Deletes the only pod of one application, so that a new pod must start.
pub fn restart_one(scene: &Scene) -> Result<()> {
    kubectl(
        scene,
        "delete pods --selector=app=files-h1 --wait=false",
        "",
    )
}

fn set_initial_node_label(scene: &Scene, node: &str, value: Option<&str>) -> Result<()> {
    let patch = json!({"metadata": {"labels": {"initial-node": value}}});
    scene
        .api
        .change("PATCH", &format!("{NODES}/{node}"), Some(&patch))
}

fn kubectl(scene: &Scene, arguments: &str, input: &str) -> Result<()> {
    let server = ClusterHosts::of(&scene.lab).first()?;
    let command = format!("k3s kubectl {arguments}");
    until(&command, WAIT_TIMEOUT, || {
        server
            .exec_with(command.split(' '), input.as_bytes())?
            .checked()?;
        Ok(Some(()))
    })
}
