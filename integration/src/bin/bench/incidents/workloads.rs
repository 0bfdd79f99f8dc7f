//! Deploys the applications and the clients of the benchmark.

use anyhow::Result;
use integration::until;
use serde_json::json;

use crate::applications::scene::{NODES, Scene, Side, WAIT_TIMEOUT};
use crate::cluster::ClusterHosts;

pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const DATABASE_SERVICE: &str = "database";

const WEB: &str = include_str!("../../../../fixtures/web.yaml");
const SHARE: &str = include_str!("../../../../fixtures/incidents/share.yaml");
const FILES: &str = include_str!("../../../../fixtures/incidents/files.yaml");
const STATELESS: &str = include_str!("../../../../fixtures/incidents/stateless.yaml");
const DATABASE: &str = include_str!("../../../../fixtures/incidents/database.yaml");
const CLIENTS: &str = include_str!("../../../../fixtures/incidents/clients.yaml");

/// Recreates the applications, so that every incident starts with pods on all nodes. Waits until
/// all requests succeed.
pub fn recreate(scene: &Scene) -> Result<()> {
    kubectl(
        scene,
        "delete deployments --all --cascade=foreground --timeout=2m",
        "",
    )?;
    let outside = format!("outside=dns://{}:53", scene.lab.probe().ipv4());
    let checks = vec![outside, http_check("web")];
    deploy(scene, &[WEB, SHARE], checks, ("files", FILES))
}

/// Deploys a stateless application on each node, and one application with a local volume. Waits
/// until all requests succeed.
pub fn create_for_night(scene: &Scene) -> Result<()> {
    let checks = vec![http_check(DATABASE_SERVICE)];
    deploy(scene, &[DATABASE], checks, ("stateless", STATELESS))
}

/// Deploys `manifests`, and a copy of `template` for each node. The Service of a copy is named
/// `PREFIX-NODE`. The clients run `checks`, and a check for each copy.
fn deploy(
    scene: &Scene,
    manifests: &[&str],
    mut checks: Vec<String>,
    (prefix, template): (&str, &str),
) -> Result<()> {
    scene.restore(Side::Smartup)?;

    let mut manifests: Vec<String> = manifests.iter().copied().map(str::to_owned).collect();
    for host in scene.lab.hosts() {
        set_initial_node_label(scene, host.name(), Some(host.name()))?;
        manifests.push(template.replace("NODE", host.name()));
        checks.push(http_check(&format!("{prefix}-{}", host.name())));
    }
    manifests.push(CLIENTS.replace("CHECKS", &checks.join(" ")));
    kubectl(scene, "apply -f -", &manifests.join("---\n"))?;
    scene.wait_until_healthy(WAIT_TIMEOUT)?;

    for host in scene.lab.hosts() {
        set_initial_node_label(scene, host.name(), None)?;
    }
    scene.wait_until_stable()
}

/// Returns the argument that makes a client send requests to port 8080 of `service`.
fn http_check(service: &str) -> String {
    let variable = service.to_uppercase().replace('-', "_");
    format!("{service}=http://${variable}_SERVICE_HOST:8080")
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
