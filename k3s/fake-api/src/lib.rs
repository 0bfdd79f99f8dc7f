//! A minimal fake Kubernetes API server for tests. The server stores objects by URL path, assigns
//! resource versions, and enforces preconditions. Use this crate only as a dev-dependency.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::missing_panics_doc,
    reason = "only tests run this, and a panic is how they fail"
)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

/// A callback that can override the response to a request with a status code and a body. If the
/// callback returns `None`, the request is handled normally.
type Hook = Box<dyn FnMut(&mut Objects, &ApiRequest) -> Option<(u16, Value)> + Send>;

/// A request that the fake API server has received.
#[derive(Debug, Clone)]
pub struct ApiRequest {
    /// The HTTP method of the request that the fake API server received, in uppercase.
    pub method: String,
    /// The URL path of the request that the fake API server received, without a trailing slash.
    pub path: String,
    /// The query string of the request that the fake API server received, still percent-encoded.
    pub query: String,
    /// The JSON request body, or null if the request has no JSON body.
    pub body: Value,
}

impl ApiRequest {
    /// Reads an HTTP request of a Kubernetes client.
    pub async fn read(request: Request<Body>) -> Self {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await.unwrap();
        Self {
            method: head.method.to_string(),
            path: head.uri.path().trim_end_matches('/').to_owned(),
            query: head.uri.query().unwrap_or_default().to_owned(),
            body: serde_json::from_slice(&body).unwrap_or(Value::Null),
        }
    }
}

/// The object store of the fake API server, keyed by URL path.
#[derive(Clone, Default)]
pub struct Objects {
    by_path: BTreeMap<String, Value>,
    version: u64,
}

#[derive(Default)]
struct Inner {
    objects: Objects,
    hooks: Vec<Hook>,
    log: Vec<ApiRequest>,
}

/// A fake Kubernetes API server. Clones share the same state.
#[derive(Clone, Default)]
pub struct FakeApi(Arc<Mutex<Inner>>);

impl Objects {
    /// Returns the Kubernetes object that the fake API server stores at the URL path `path`, or
    /// `None` if the object does not exist.
    pub fn get(&self, path: &str) -> Option<&Value> {
        self.by_path.get(path)
    }

    /// Stores a Kubernetes object in the fake API server at the URL path `path`, with a new
    /// resource version. Returns the stored object.
    pub fn put(&mut self, path: &str, mut object: Value) -> Value {
        self.version += 1;
        let name = path.rsplit('/').next().unwrap_or_default();
        let metadata = &mut object["metadata"];
        metadata["name"] = json!(name);
        metadata["resourceVersion"] = json!(self.version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{}", self.version));
        }
        if let Some((_, rest)) = path.split_once("/namespaces/")
            && let Some((namespace, _)) = rest.split_once('/')
        {
            metadata["namespace"] = json!(namespace);
        }
        self.by_path.insert(path.to_owned(), object.clone());
        object
    }

    /// Edits the object at `path` and assigns a new resource version. Panics if the object does not
    /// exist.
    pub fn change(&mut self, path: &str, edit: impl FnOnce(&mut Value)) {
        let mut object = self
            .by_path
            .get(path)
            .unwrap_or_else(|| panic!("there is no {path}"))
            .clone();
        edit(&mut object);
        self.put(path, object);
    }

    /// Removes the object at the URL path `path` from the fake API server. Returns the object, or
    /// `None` if the object did not exist.
    pub fn remove(&mut self, path: &str) -> Option<Value> {
        self.version += 1;
        self.by_path.remove(path)
    }

    /// Returns the objects whose URL paths start with `prefix`, sorted by path.
    pub fn under(&self, prefix: &str) -> impl Iterator<Item = (&String, &Value)> {
        let rest = self.by_path.range(prefix.to_owned()..);
        rest.take_while(move |(path, _)| path.starts_with(prefix))
    }

    /// Returns the next watch event for the object at `path` after the resource version `since`.
    fn event(&self, path: &str, since: u64) -> Option<Value> {
        let version = |o: &Value| {
            o["metadata"]["resourceVersion"]
                .as_str()?
                .parse::<u64>()
                .ok()
        };
        match self.get(path) {
            Some(object) => version(object)
                .is_some_and(|v| v > since)
                .then(|| json!({ "type": "MODIFIED", "object": object })),
            None if self.version > since => {
                let name = path.rsplit('/').next();
                let metadata = json!({ "name": name, "resourceVersion": self.version.to_string() });
                Some(json!({ "type": "DELETED", "object": { "metadata": metadata } }))
            }
            None => None,
        }
    }

    /// Lists the objects of a collection. For example, `/api/v1/pods` includes the objects under
    /// `/api/v1/namespaces/NAMESPACE/pods/`. Supports label selectors of the forms `a=b` and `a`.
    fn list(&self, path: &str, query: &str) -> Vec<Value> {
        let Some((group, plural)) = path.rsplit_once('/') else {
            return Vec::new();
        };
        let field = |name: &str| {
            query.split('&').find_map(|q| {
                q.strip_prefix("fieldSelector=")?
                    .strip_prefix(name)?
                    .strip_prefix("%3D")
            })
        };
        let (node, name) = (field("spec.nodeName"), field("metadata.name"));
        let selector = query
            .split('&')
            .find_map(|q| q.strip_prefix("labelSelector="))
            .map(|s| s.replace("%3D", "=").replace("%2F", "/"));
        let matches_labels =
            |o: &Value| match selector.as_deref().map(|s| s.split_once('=').ok_or(s)) {
                Some(Ok((key, value))) => o["metadata"]["labels"][key] == value,
                Some(Err(key)) => !o["metadata"]["labels"][key].is_null(),
                None => true,
            };
        let in_collection = |p: &str| {
            p.strip_prefix(group)
                .and_then(|p| p.rsplit_once('/'))
                .is_some_and(|(directory, _)| directory.rsplit('/').next() == Some(plural))
        };
        let matches_fields = |o: &Value| {
            node.is_none_or(|n| o["spec"]["nodeName"] == n)
                && name.is_none_or(|n| o["metadata"]["name"] == n)
        };
        self.by_path
            .iter()
            .filter(|(p, o)| in_collection(p) && matches_fields(o) && matches_labels(o))
            .map(|(_, o)| o.clone())
            .collect()
    }

    /// Executes a request, and returns the HTTP status code and the body of the response.
    pub fn handle(&mut self, request: &ApiRequest) -> (u16, Value) {
        let ApiRequest {
            method,
            path,
            query,
            body,
        } = request;
        let found = self.by_path.get(path).cloned();
        let expected_version = if method == "DELETE" {
            &body["preconditions"]["resourceVersion"]
        } else {
            &body["metadata"]["resourceVersion"]
        };
        let is_conflict = |found: &Value| {
            !expected_version.is_null() && *expected_version != found["metadata"]["resourceVersion"]
        };
        match (method.as_str(), found) {
            ("POST", _) => {
                let path = format!(
                    "{path}/{}",
                    body["metadata"]["name"].as_str().unwrap_or_default()
                );
                if self.by_path.contains_key(&path) {
                    status(409, "already exists")
                } else {
                    (201, self.put(&path, body.clone()))
                }
            }
            ("GET", Some(found)) => (200, found),
            ("GET", None) if is_collection(path) => (
                200,
                json!({
                    "metadata": { "resourceVersion": self.version.to_string() },
                    "items": self.list(path, query),
                }),
            ),
            (_, None) => status(404, "not found"),
            (_, Some(found)) if is_conflict(&found) => status(409, "the object has been modified"),
            ("PUT", Some(_)) => (200, self.put(path, body.clone())),
            ("PATCH", Some(found))
                if is_mismatch(&body["metadata"]["uid"], &found["metadata"]["uid"]) =>
            {
                status(422, "field is immutable")
            }
            ("PATCH", Some(mut found)) => {
                apply_merge_patch(&mut found, body);
                (200, self.put(path, found))
            }
            ("DELETE", Some(_)) => {
                self.remove(path);
                (200, json!({ "kind": "Status", "status": "Success" }))
            }
            _ => status(405, "method not allowed"),
        }
    }
}

/// Returns true if a request specifies a value that differs from the stored value.
fn is_mismatch(requested: &Value, stored: &Value) -> bool {
    !requested.is_null() && requested != stored
}

/// Returns true if `path` refers to a collection instead of a single object.
fn is_collection(path: &str) -> bool {
    match path.split_once("/namespaces/") {
        Some((_, rest)) => rest.split('/').count() == 2,
        None => path.split('/').count() <= if path.starts_with("/apis/") { 5 } else { 4 },
    }
}

impl FakeApi {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    /// Stores a Kubernetes object in the fake API server at the URL path `path`, with a new
    /// resource version.
    pub fn put(&self, path: &str, object: Value) {
        self.inner().objects.put(path, object);
    }

    /// Edits the object at `path` and assigns a new resource version. Panics if the object does not
    /// exist.
    pub fn change(&self, path: &str, edit: impl FnOnce(&mut Value)) {
        self.inner().objects.change(path, edit);
    }

    /// Removes the object at the URL path `path` from the fake API server, if the object exists.
    pub fn remove(&self, path: &str) {
        self.inner().objects.remove(path);
    }

    /// Returns a copy of the object that the fake API server stores at the URL path `path`, or
    /// `None` if the object does not exist.
    pub fn get(&self, path: &str) -> Option<Value> {
        self.inner().objects.get(path).cloned()
    }

    /// Returns the sorted URL paths of all objects in the fake API server.
    pub fn paths(&self) -> Vec<String> {
        self.inner().objects.by_path.keys().cloned().collect()
    }

    /// Returns all requests that the fake API server has received except for GET requests,
    /// formatted as `METHOD path`.
    pub fn changes(&self) -> Vec<String> {
        self.inner()
            .log
            .iter()
            .filter(|a| a.method != "GET")
            .map(|a| format!("{} {}", a.method, a.path))
            .collect()
    }

    /// Returns all requests that the fake API server has received, formatted as `METHOD path`.
    pub fn requests(&self) -> Vec<String> {
        self.inner()
            .log
            .iter()
            .map(|a| format!("{} {}", a.method, a.path))
            .collect()
    }

    /// Registers a hook that can override the response to a request. Hooks run before the default
    /// handler, and the newest hook runs first.
    pub fn on(
        &self,
        hook: impl FnMut(&mut Objects, &ApiRequest) -> Option<(u16, Value)> + Send + 'static,
    ) {
        self.inner().hooks.push(Box::new(hook));
    }

    /// Makes all later requests with this method and path fail with the HTTP status `code`.
    pub fn fail(&self, method: &'static str, path: &'static str, code: u16) {
        self.on(move |_, request| {
            (request.method == method && request.path == path)
                .then(|| status(code, "injected test failure"))
        });
    }

    /// Returns a Kubernetes client that sends requests to this fake API server.
    pub fn client(&self) -> Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move { Ok::<_, Infallible>(api.respond(request).await) }
        });
        Client::new(service, "default")
    }

    async fn respond(&self, request: Request<Body>) -> Response<Body> {
        let api_request = ApiRequest::read(request).await;
        let (code, response_body) = {
            let Inner {
                objects,
                hooks,
                log,
            } = &mut *self.inner();
            log.push(api_request.clone());
            hooks
                .iter_mut()
                .rev()
                .find_map(|hook| hook(objects, &api_request))
                .unwrap_or_else(|| objects.handle(&api_request))
        };
        if code == 200 && api_request.query.contains("watch=true") {
            return Response::new(Body::from(self.next_event(&api_request).await));
        }
        Response::builder()
            .status(code)
            .body(Body::from(serde_json::to_vec(&response_body).unwrap()))
            .unwrap()
    }
}

impl FakeApi {
    /// Waits for the next change of the watched object, and returns the event as a line of JSON.
    /// Returns an empty body if the object does not change within a minute.
    async fn next_event(&self, request: &ApiRequest) -> Vec<u8> {
        let parameter = |key: &str| {
            request
                .query
                .split('&')
                .find_map(|q| q.strip_prefix(key))
                .unwrap_or_default()
        };
        let path = format!(
            "{}/{}",
            request.path,
            parameter("fieldSelector=metadata.name%3D")
        );
        let since = parameter("resourceVersion=").parse().unwrap_or(0);
        for _ in 0..600 {
            if let Some(event) = self.inner().objects.event(&path, since) {
                return format!("{event}\n").into_bytes();
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        Vec::new()
    }
}

/// Returns an error response that consists of the HTTP status `code` and a Kubernetes `Status`
/// object.
pub fn status(code: u16, message: &str) -> (u16, Value) {
    let reason = if code == 404 { "NotFound" } else { "" };
    let body = json!({
        "kind": "Status",
        "metadata": {},
        "status": "Failure",
        "code": code,
        "reason": reason,
        "message": message,
    });
    (code, body)
}

/// Applies a JSON merge patch as the API server does (RFC 7396, section 2).
pub fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(key);
        } else {
            apply_merge_patch(&mut target[key.as_str()], value);
        }
    }
}
