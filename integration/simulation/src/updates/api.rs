//! The Kubernetes API as the operator's pods use it: watches, subresources, pods and evictions.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use kube::client::Body;
use kubernetes_fake_api::{ApiRequest, Objects, Watch, status};
use serde_json::{Value, json};
use system::{Clock, Context as _};
use updates_runtime::ClusterClients;

use super::cluster::{Behavior, Eviction};
use super::model::{Model, Shared};
use super::upstream;
use crate::{HostId, Layer, State};

type ResponseBody = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

#[derive(Clone)]
struct Connection {
    shared: Shared,
    host: HostId,
    /// False after the process was killed. Its background tasks must not reach the API then.
    is_alive: Arc<AtomicBool>,
    /// The address of a specific server, or `None` for the Service `kubernetes`.
    server: Option<std::net::IpAddr>,
}

/// Returns the clients of a process in a pod on `host`.
pub(super) fn clients(shared: &Shared, host: HostId, is_alive: &Arc<AtomicBool>) -> ClusterClients {
    let connection = Connection {
        shared: shared.clone(),
        host,
        is_alive: is_alive.clone(),
        server: None,
    };
    let world = shared.world.clone();
    let clock = Clock::from_fn(move || world.state().read_clock());

    ClusterClients::new(connection.clone().client(), clock, move |config| {
        let server = config.cluster_url.host().unwrap_or_default();
        if server == upstream::HOST {
            let shared = connection.shared.clone();
            return Ok(upstream::client(move || {
                let (model, state) = shared.lock();
                model.upstream_status.at(state.now)
            }));
        }

        let address = server.parse().context("invalid address")?;
        let connection = Connection {
            server: Some(address),
            ..connection.clone()
        };
        Ok(connection.client())
    })
}

impl Connection {
    fn client(self) -> kube::Client {
        let service = tower::service_fn(move |request| self.clone().send(request));
        kube::Client::new(service, "default")
    }

    async fn send(self, request: Request<Body>) -> io::Result<Response<ResponseBody>> {
        let request = ApiRequest::read(request).await;
        let respond = |code, body: Vec<u8>| response(code, stream::iter([Ok(body)]));
        self.route(&self.shared.world.state())?;

        let operation = format!("{} {}", request.method, request.path);
        if request.method == "GET" || request.is_dry_run() {
            self.shared.world.query(self.host, Layer::Api, operation)?;
        } else {
            self.shared.world.change(self.host, Layer::Api, operation)?;
        }
        if request.query.contains("watch=true") {
            let events = stream::try_unfold(
                (self, Watch::of(&request)),
                |(connection, mut watch)| async {
                    let events = connection.next_events(&mut watch).await?;
                    Ok(Some((events, (connection, watch))))
                },
            );
            return response(200, events);
        }

        let (mut model, mut state) = self.shared.lock();
        let server = self.route(&state)?;
        if let Some(json) = read_stored(&state, server, &request) {
            return respond(200, json.into_bytes());
        }

        let (code, body) = model.serve(&mut state, server, &request);
        if request.method != "GET" {
            model.observe_api(&state, &request.path);
            self.shared.changed.notify_waiters();
        }
        respond(code, serde_json::to_vec(&body)?)
    }

    fn route(&self, state: &State) -> io::Result<HostId> {
        let address = match self.server {
            Some(address) => Some(address),
            None => state
                .api_server(0)
                .map(|server| state.hosts[server].address),
        };
        let server = address.and_then(|address| state.host_at(self.host, address));
        match server {
            Some(server) if self.is_alive.load(Ordering::Relaxed) => Ok(server),
            _ => Err(ErrorKind::ConnectionRefused.into()),
        }
    }

    /// Waits until a watch has events.
    async fn next_events(&self, watch: &mut Watch) -> io::Result<Vec<u8>> {
        loop {
            let changed = self.shared.changed.notified();
            let events = {
                let state = self.shared.world.state();
                self.route(&state)?;
                state.cluster().objects.watch_events(watch)
            };

            if !events.is_empty() {
                return Ok(events);
            }
            changed.await;
        }
    }
}

fn response(
    code: u16,
    chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static,
) -> io::Result<Response<ResponseBody>> {
    let body = StreamBody::new(chunks.map_ok(|chunk| Frame::data(chunk.into())).boxed());
    Response::builder()
        .status(code)
        .body(body)
        .map_err(io::Error::other)
}

/// Returns the response to a GET request for stored objects, without a copy of their values.
fn read_stored(state: &State, server: HostId, request: &ApiRequest) -> Option<String> {
    let is_stored = request.path.starts_with("/api/v1/") || request.path.contains("/namespaces/");
    let is_served = request.method == "GET" && is_stored && state.serves_api(server);
    is_served.then(|| state.cluster().objects.read(request))?
}

impl Model {
    fn serve(&mut self, state: &mut State, server: HostId, request: &ApiRequest) -> (u16, Value) {
        let path = request.path.as_str();
        let pods_in = path
            .strip_prefix("/api/v1/namespaces/")
            .and_then(|rest| rest.strip_suffix("/pods"));

        match (request.method.as_str(), pods_in) {
            _ if !state.serves_api(server) => state.serve_api(server, 0, request),
            ("POST", Some(namespace)) => self.create_pod(state, namespace, request),
            ("POST", _) if path.ends_with("/eviction") => self.evict_pod(state, request),
            // The model has no kube-proxy, so a new Service shows nothing.
            ("POST", _) if path.ends_with("/services") => status(403, "no Service is permitted"),
            // Events expire, and nothing reads them.
            ("POST", _) if path.ends_with("/events") => (201, request.body.clone()),
            ("DELETE", _) if path.contains("/pods/") => {
                if let Some(pod) = self.workloads.pods.iter().position(|pod| pod.path == path) {
                    self.count_eviction(state.now, pod);
                    self.workloads.pods.remove(pod);
                }
                state.cluster_mut().objects.handle(request)
            }
            ("PATCH", _) if path.contains("/pods/") && path.ends_with("/status") => {
                let request = ApiRequest {
                    path: path.trim_end_matches("/status").to_owned(),
                    ..request.clone()
                };
                self.patch_pod(state, server, &request)
            }
            ("POST" | "PATCH", _) if path.contains(updates_api::names::GROUP) => {
                let now = state.now;
                write_custom_resource(&mut state.cluster_mut().objects, request, now)
            }
            _ => state.serve_api(server, 0, request),
        }
    }

    fn create_pod(
        &mut self,
        state: &mut State,
        namespace: &str,
        request: &ApiRequest,
    ) -> (u16, Value) {
        if let Some((code, message)) = self.workloads.admission_error(namespace) {
            return status(code, &message);
        }
        if request.is_dry_run() {
            return (201, request.body.clone());
        }

        if self.hosts.keys().all(|id| self.phase(*id).is_none()) {
            self.last_sample = state.now;
        }
        let path = self
            .workloads
            .create_probe(namespace, &request.body, state.now);
        self.workloads.publish(state);
        (201, state.cluster().objects.get(&path).unwrap().clone())
    }

    /// Returns the index of the pod at `path`, if its application has `behavior`.
    fn pod_with(&self, path: &str, behavior: Behavior) -> Option<usize> {
        let workloads = &self.workloads;
        let index = workloads.pods.iter().position(|pod| pod.path == path)?;
        let app = &workloads.apps[workloads.pods[index].app()?];
        app.has(behavior).then_some(index)
    }

    /// Patches a pod. Only the pods behind a Service keep the patch when their status changes.
    fn patch_pod(
        &mut self,
        state: &mut State,
        server: HostId,
        request: &ApiRequest,
    ) -> (u16, Value) {
        let response = state.serve_api(server, 0, request);
        let (200, Some(pod)) = (response.0, self.pod_with(&request.path, Behavior::Service)) else {
            return response;
        };

        self.workloads.pods[pod].patch(&request.body, state.now);
        self.workloads.publish(state);
        (
            200,
            state.cluster().objects.get(&request.path).unwrap().clone(),
        )
    }

    fn evict_pod(&mut self, state: &mut State, request: &ApiRequest) -> (u16, Value) {
        let path = request.path.trim_end_matches("/eviction");
        if let Some(pod) = self.pod_with(path, Behavior::DrainCleaner) {
            // A `dryRun` in the body of an eviction does not reach a webhook.
            self.workloads.pods[pod].is_marked |= !request.query.contains("dryRun=All");
            let message = "admission webhook \"drain-cleaner.example.com\" denied the request: the operator restarts this pod";
            return status(500, message);
        }

        match self.workloads.check_eviction(path) {
            Eviction::NotFound => return status(404, "not found"),
            Eviction::Refused(reason) => {
                let message = "Cannot evict pod as it would violate the pod's disruption budget.";
                let (code, mut body) = status(429, message);
                body["details"] =
                    json!({ "causes": [{ "reason": "DisruptionBudget", "message": reason }] });
                return (code, body);
            }
            Eviction::Allowed(pod)
                if request.is_dry_run() || self.workloads.pods[pod].is_deleted() => {}
            Eviction::Allowed(pod) => {
                self.workloads.observe_taints(state);
                self.observe_eviction(state.now, pod);
                self.workloads.pods[pod].shown.deleted = Some(state.now);
                self.workloads.publish(state);
            }
        }
        (201, json!({ "kind": "Status", "status": "Success" }))
    }
}

/// Creates or patches a custom resource. Each change of the spec increases the generation.
pub(super) fn write_custom_resource(
    objects: &mut Objects,
    request: &ApiRequest,
    now: jiff::Timestamp,
) -> (u16, Value) {
    let mut request = request.clone();
    request
        .path
        .truncate(request.path.trim_end_matches("/status").len());

    if request.method == "POST" {
        request.body["metadata"]["creationTimestamp"] = json!(now);
        request.body["metadata"]["generation"] = json!(1);
    } else if !request.body["spec"].is_null()
        && let Some(object) = objects.get(&request.path)
    {
        let generation = object["metadata"]["generation"].as_u64().unwrap();
        request.body["metadata"]["generation"] = json!(generation + 1);
    }
    objects.handle(&request)
}
