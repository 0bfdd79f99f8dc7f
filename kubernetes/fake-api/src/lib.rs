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
use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

/// A callback that can override the response to a request with a status code and a body. If the
/// callback returns `None`, the request is handled normally.
type Hook = Box<dyn FnMut(&mut Objects, &ApiRequest) -> Option<(u16, Value)> + Send>;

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

    /// Returns true if the request must not change anything.
    pub fn is_dry_run(&self) -> bool {
        self.query.contains("dryRun")
            || self.path.ends_with("/selfsubjectaccessreviews")
            || self.body["dryRun"][0].is_string()
            || self.body["deleteOptions"]["dryRun"][0].is_string()
    }
}

/// The object store of the fake API server, keyed by URL path.
#[derive(Clone, Default)]
pub struct Objects {
    by_path: BTreeMap<String, Stored>,
    /// The last state of each deleted object, for watches.
    deleted: BTreeMap<String, Stored>,
    /// The path of each existing or deleted object, by the version of its last change.
    changes: BTreeMap<u64, String>,
    version: u64,
}

#[derive(Clone)]
struct Stored {
    value: Value,
    version: u64,
    json: OnceLock<String>,
}

impl Stored {
    fn new(mut value: Value, version: u64) -> Self {
        value["metadata"]["resourceVersion"] = version.to_string().into();
        Self {
            value,
            version,
            json: OnceLock::new(),
        }
    }

    fn json(&self) -> &str {
        self.json
            .get_or_init(|| serde_json::to_string(&self.value).unwrap())
    }
}

pub struct Watch {
    prefix: String,
    selectors: Selectors,
    /// The last resource version that the watch has examined.
    version: u64,
}

impl Watch {
    /// Starts a watch after the resource version of `request`.
    pub fn of(request: &ApiRequest) -> Self {
        let version = parameter(&request.query, "resourceVersion").parse();
        Self {
            prefix: format!("{}/", request.path),
            selectors: Selectors::of(&request.query),
            version: version.unwrap_or(0),
        }
    }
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
        self.by_path.get(path).map(|stored| &stored.value)
    }

    /// Stores a Kubernetes object in the fake API server at the URL path `path`, with a new
    /// resource version. Returns the stored object.
    pub fn put(&mut self, path: &str, object: Value) -> Value {
        self.store(path, object).clone()
    }

    /// Stores an object like [`Self::put`], but returns no copy.
    pub fn store(&mut self, path: &str, mut object: Value) -> &Value {
        self.record_change(path);
        let name = path.rsplit('/').next().unwrap_or_default();
        let metadata = &mut object["metadata"];
        metadata["name"] = json!(name);
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{}", self.version));
        }
        if let Some((_, rest)) = path.split_once("/namespaces/")
            && let Some((namespace, _)) = rest.split_once('/')
        {
            metadata["namespace"] = json!(namespace);
        }

        self.deleted.remove(path);
        let stored = Stored::new(object, self.version);
        self.by_path.insert(path.to_owned(), stored);
        &self.by_path[path].value
    }

    /// Assigns the next resource version to a change of the object at `path`.
    fn record_change(&mut self, path: &str) {
        if let Some(last) = self.by_path.get(path).or_else(|| self.deleted.get(path)) {
            self.changes.remove(&last.version);
        }
        self.version += 1;
        self.changes.insert(self.version, path.to_owned());
    }

    /// Edits the object at `path` and assigns a new resource version. Panics if the object does not
    /// exist.
    pub fn change(&mut self, path: &str, edit: impl FnOnce(&mut Value)) {
        let mut object = self
            .get(path)
            .unwrap_or_else(|| panic!("there is no {path}"))
            .clone();
        edit(&mut object);
        self.store(path, object);
    }

    /// Removes the object at the URL path `path` from the fake API server. Returns the object, or
    /// `None` if the object did not exist.
    pub fn remove(&mut self, path: &str) -> Option<Value> {
        if !self.by_path.contains_key(path) {
            self.version += 1;
            return None;
        }

        self.record_change(path);
        let object = self.by_path.remove(path)?.value;
        let last = Stored::new(object.clone(), self.version);
        self.deleted.insert(path.to_owned(), last);
        Some(object)
    }

    /// Returns the objects whose URL paths start with `prefix`, sorted by path.
    pub fn under(&self, prefix: &str) -> impl Iterator<Item = (&String, &Value)> {
        with_prefix(&self.by_path, prefix).map(|(path, stored)| (path, &stored.value))
    }

    /// Returns the events since the last call for `watch`, as lines of JSON. Only the last change
    /// of each object has an event.
    pub fn watch_events(&self, watch: &mut Watch) -> Vec<u8> {
        let changes = self.changes.range(watch.version + 1..);
        watch.version = watch.version.max(self.version);

        let mut lines = Vec::new();
        for (_, path) in changes.filter(|(_, path)| path.starts_with(&watch.prefix)) {
            let (kind, stored) = match self.by_path.get(path) {
                Some(stored) => ("MODIFIED", stored),
                None => ("DELETED", &self.deleted[path]),
            };
            if watch.selectors.select(&stored.value) {
                writeln!(lines, r#"{{"type":"{kind}","object":{}}}"#, stored.json()).unwrap();
            }
        }
        lines
    }

    /// Returns the JSON of the object or the collection that a GET request names, or `None` if the
    /// object does not exist.
    pub fn read(&self, request: &ApiRequest) -> Option<String> {
        if let Some(stored) = self.by_path.get(&request.path) {
            return Some(stored.json().to_owned());
        }
        if !is_collection(&request.path) {
            return None;
        }

        let items: Vec<_> = self.list(request).into_iter().map(Stored::json).collect();
        let (items, version) = (items.join(","), self.version);
        Some(format!(
            r#"{{"items":[{items}],"metadata":{{"resourceVersion":"{version}"}}}}"#
        ))
    }

    /// Lists the objects of a collection. For example, `/api/v1/pods` includes the objects under
    /// `/api/v1/namespaces/NAMESPACE/pods/`.
    fn list(&self, request: &ApiRequest) -> Vec<&Stored> {
        let Some((group, plural)) = request.path.rsplit_once('/') else {
            return Vec::new();
        };
        let in_collection = |p: &str| p.rsplit('/').nth(1) == Some(plural);
        let selectors = Selectors::of(&request.query);

        with_prefix(&self.by_path, &format!("{group}/"))
            .filter(|(path, stored)| in_collection(path) && selectors.select(&stored.value))
            .map(|(_, stored)| stored)
            .collect()
    }

    /// Executes a request, and returns the HTTP status code and the body of the response.
    pub fn handle(&mut self, request: &ApiRequest) -> (u16, Value) {
        let ApiRequest {
            method, path, body, ..
        } = request;
        let expected_version = if method == "DELETE" {
            &body["preconditions"]["resourceVersion"]
        } else {
            &body["metadata"]["resourceVersion"]
        };
        let is_conflict = |found: &Value| {
            !expected_version.is_null() && *expected_version != found["metadata"]["resourceVersion"]
        };
        match (method.as_str(), self.get(path)) {
            ("POST", _) if path.ends_with("/selfsubjectaccessreviews") => (
                201,
                json!({ "spec": body["spec"], "status": { "allowed": true } }),
            ),
            ("POST", _) if path.ends_with("/pods") && request.is_dry_run() => (201, body.clone()),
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
            ("GET", Some(found)) => (200, found.clone()),
            ("GET", None) if is_collection(path) => {
                let mut list =
                    json!({ "metadata": { "resourceVersion": self.version.to_string() } });
                let items = self.list(request).into_iter();
                list["items"] = items.map(|stored| stored.value.clone()).collect();
                (200, list)
            }
            (_, None) => status(404, "not found"),
            (_, Some(found)) if is_conflict(found) => status(409, "the object has been modified"),
            ("PUT", Some(_)) => (200, self.put(path, body.clone())),
            ("PATCH", Some(found))
                if is_mismatch(&body["metadata"]["uid"], &found["metadata"]["uid"]) =>
            {
                status(422, "field is immutable")
            }
            ("PATCH", Some(_)) => {
                let mut found = self.by_path.get_mut(path).unwrap().value.take();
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

/// Returns the objects whose URL paths start with `prefix`, sorted by path.
fn with_prefix<'a>(
    objects: &'a BTreeMap<String, Stored>,
    prefix: &str,
) -> impl Iterator<Item = (&'a String, &'a Stored)> {
    objects
        .range(prefix.to_owned()..)
        .take_while(move |(path, _)| path.starts_with(prefix))
}

/// Returns a decoded query parameter. A missing parameter is empty.
fn parameter(query: &str, name: &str) -> String {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let decoded = percent_encoding::percent_decode_str(value.unwrap_or_default());
    decoded.decode_utf8_lossy().into_owned()
}

/// The selectors of a request: label requirements of the forms `a=b`, `a` and `!a`, and the fields
/// `spec.nodeName` and `metadata.name`.
struct Selectors {
    labels: String,
    fields: String,
}

impl Selectors {
    fn of(query: &str) -> Self {
        Self {
            labels: parameter(query, "labelSelector"),
            fields: parameter(query, "fieldSelector"),
        }
    }

    fn select(&self, object: &Value) -> bool {
        let labels = &object["metadata"]["labels"];
        let has_label = |requirement: &str| match requirement.split_once('=') {
            Some((key, value)) => labels[key] == value,
            None => match requirement.strip_prefix('!') {
                Some(key) => labels[key].is_null(),
                None => requirement.is_empty() || !labels[requirement].is_null(),
            },
        };
        let has_field = |requirement: &str| match requirement.split_once('=') {
            Some(("spec.nodeName", node)) => object["spec"]["nodeName"] == node,
            Some(("metadata.name", name)) => object["metadata"]["name"] == name,
            _ => true,
        };

        self.fields.split(',').all(has_field) && self.labels.split(',').all(has_label)
    }
}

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
    /// Waits for the next change of a watched object, and returns the events as lines of JSON.
    /// Returns an empty body if no object changes within a minute.
    async fn next_event(&self, request: &ApiRequest) -> Vec<u8> {
        let mut watch = Watch::of(request);
        for _ in 0..600 {
            let events = self.inner().objects.watch_events(&mut watch);
            if !events.is_empty() {
                return events;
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
