//! Connects a cluster to the upstream cluster `dev`.
//!
//! A downstream cluster only reads from its upstream cluster. The upstream cluster therefore runs
//! first, and the downstream cluster receives the responses that were recorded for the same time.

use std::collections::BTreeMap;
use std::io;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::{Request, Response};
use jiff::Timestamp;
use kube::client::Body;
use kubernetes_fake_api::Objects;
use serde_json::json;
use updates_api::names::{NAMESPACE, ROLLOUT_CONFIG_MAP, UPSTREAM_CLUSTERS};

use crate::State;

/// The DNS name of the upstream cluster's API.
pub(super) const HOST: &str = "dev.example";

/// The JSON of a cluster's shared `ConfigMap` from each time on. `None` while the API is unreachable.
#[derive(Debug, Default)]
pub(super) struct SharedStatus(BTreeMap<Timestamp, Option<String>>);

impl SharedStatus {
    /// Records the response that the cluster would send now.
    pub fn record(&mut self, state: &State) {
        let map = state.cluster().objects.get(&config_map_path());
        let response = state.api_server(0).and(map).map(ToString::to_string);
        self.0.insert(state.now, response);
    }

    pub fn at(&self, now: Timestamp) -> Option<String> {
        self.0.range(..=now).next_back()?.1.clone()
    }
}

fn config_map_path() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/configmaps/{ROLLOUT_CONFIG_MAP}")
}

/// Creates the `ConfigMap` of an upstream cluster, and the Secret of a downstream cluster.
pub(super) fn create_objects(objects: &mut Objects) {
    objects.put(&config_map_path(), json!({}));

    let kubeconfig = json!({
        "current-context": "dev",
        "contexts": [{ "name": "dev", "context": { "cluster": "dev", "user": "reader" } }],
        "clusters": [{ "name": "dev", "cluster": { "server": format!("https://{HOST}") } }],
        "users": [{ "name": "reader", "user": { "token": "example" } }],
    });
    objects.put(
        &format!("/api/v1/namespaces/{NAMESPACE}/secrets/{UPSTREAM_CLUSTERS}"),
        json!({ "data": { "dev": BASE64_STANDARD.encode(kubeconfig.to_string()) } }),
    );
}

/// Returns a client for the API of the upstream cluster. `current` returns the response for the current time.
pub(super) fn client(current: impl Fn() -> Option<String> + Send + 'static) -> kube::Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        assert_eq!(request.uri().path(), config_map_path());

        let response = current().map(|json| Response::new(Body::from(json.into_bytes())));
        std::future::ready(response.ok_or(io::Error::from(io::ErrorKind::ConnectionRefused)))
    });
    kube::Client::new(service, "default")
}
