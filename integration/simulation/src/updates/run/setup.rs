//! Creates the cluster on which a script starts.

use std::sync::{LazyLock, OnceLock};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use updates_api::names::{CLUSTER_NAME_ANNOTATION, NAMESPACE};

use crate::updates::calendar::{MINUTE, START, Windows};
use crate::updates::model::manager_path;
use crate::updates::person::write_manager;
use crate::updates::upstream;
use crate::world::Image;
use crate::{API_PORT, HostId, NODES, State, World};

/// Returns a cluster of `hosts`. `apply` builds each combination of hosts once per process.
pub(super) fn new_cluster(hosts: &[HostId]) -> World {
    static APPLIED: [OnceLock<Image>; 1 << NODES.len()] =
        [const { OnceLock::new() }; 1 << NODES.len()];

    let combination: usize = hosts.iter().map(|host| 1 << host).sum();
    let apply = || Image::of(&World::with_nodes(hosts, START - 10 * MINUTE));
    APPLIED[combination].get_or_init(apply).start()
}

/// Creates the objects that the operator needs. The settings are the defaults, apart from a weekly
/// window.
pub(super) fn enable_updates(state: &mut State) {
    static CRDS: LazyLock<Value> = LazyLock::new(|| json!(updates_api::api::crds()));

    let objects = &mut state.cluster_mut().objects;
    let ports = json!([{ "name": "https", "port": API_PORT }]);
    objects.put(
        "/api/v1/namespaces/default/endpoints/kubernetes",
        json!({ "subsets": [{ "ports": ports }] }),
    );

    for crd in CRDS.as_array().unwrap() {
        let name = crd["metadata"]["name"].as_str().unwrap();
        let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
        objects.store(&path, crd.clone());
    }

    let url = BASE64_STANDARD.encode("https://chat.example/hook");
    let secret = format!("/api/v1/namespaces/{NAMESPACE}/secrets/smartup-notify");
    objects.put(&secret, json!({ "data": { "url": url } }));
    upstream::create_objects(objects);

    let manager = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1",
        "kind": "UpdateManager",
        "metadata": { "name": "default", "annotations": { CLUSTER_NAME_ANNOTATION: "demo" } },
        "spec": {
            "maintenanceWindows": Windows::default().setting(),
        },
    });
    let collection = manager_path().trim_end_matches("/default").to_owned();
    write_manager(state, "POST", collection, manager);
}
