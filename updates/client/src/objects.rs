//! The Kubernetes API client for the resources of smart updates.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{
    Api, ApiResource, DynamicObject, ListParams, ObjectList, Patch, PatchParams, Request,
    ValidationDirective,
};
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use kube::{Client, ResourceExt as _};
use kubernetes::route::ApiRoute;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use system::{Context as _, Error, ErrorReason, Result};
use tower::buffer::BufferLayer;
use tower::retry::RetryLayer;
use updates_api::api::{NodeUpdate, UpdateManager};
use updates_api::names::{FIELD_MANAGER, GROUP, INSTANCE, NAMESPACE, VERSION};

use super::stored::{StoredManager, StoredUpdate};

/// The API handles for smartup's operator.
pub struct UpdateObjects {
    /// The API for `UpdateManager` objects. The API is untyped, so that an invalid spec can be read.
    pub(super) managers: Api<DynamicObject>,
    pub(super) node_updates: Api<StoredUpdate>,
    pub nodes: Api<Node>,
    /// The API for the Leases in the operator's namespace. A node holds a Lease during an update.
    pub leases: Api<Lease>,
    /// If true, the API server validates patches without storing them.
    pub dry_run: bool,
}

pub fn missing_manager() -> Error {
    Error::failed("smart updates are not enabled in this cluster: UpdateManager not found")
        .hint("run `smartup enable-updates`. With Helm, set `updateManager.create` instead")
        .with_reason(ErrorReason::UpdatesNotEnabled)
}

/// Creates a client that retries a request up to three times, with at most 1s between attempts, if
/// the API server is temporarily unable to respond.
///
/// Right after `enable-updates`, the API server returns status 429 because the watch cache for the
/// new resources is still empty.
fn retrying_client(route: ApiRoute) -> kube::Result<Client> {
    let policy = RetryPolicy::new(Duration::from_millis(100), Duration::from_secs(1), 3, true)
        .map_err(|e| kube::Error::Service(e.into()))?;
    // The retry layer must clone the service, which the buffer layer makes possible.
    Ok(route
        .client_builder()?
        .with_layer(&BufferLayer::new(16))
        .with_layer(&RetryLayer::new(policy))
        .build())
}

/// Checks that the cluster serves the API of smartup's operator. `context` starts the message if a
/// request fails.
async fn require_operator(client: &Client, context: &str) -> Result<()> {
    let groups = client
        .list_api_groups()
        .await
        .map_err(|e| api_error(context, e))?
        .groups;
    let group = groups.iter().find(|group| group.name == GROUP);
    let versions = &group.ok_or_else(missing_manager)?.versions;

    if let Some(served) = versions.iter().find(|served| served.version == VERSION) {
        let resources = client
            .list_api_group_resources(&served.group_version)
            .await
            .map_err(|e| api_error(context, e))?
            .resources;
        if resources.iter().any(|served| served.kind == "NodeUpdate") {
            return Ok(());
        }
    }

    Err(Error::failed(
        "this command requires smartup's operator, but the cluster runs another operator",
    )
    .hint(format!(
        "run `kubectl -n {NAMESPACE} edit updatemanagers {INSTANCE}` to manage that operator"
    )))
}

/// Converts an `UpdateManager` from the API. Like kubectl, omits the managed fields.
pub(super) fn stored_manager(mut object: DynamicObject) -> StoredManager {
    object.metadata.managed_fields = None;
    StoredManager::parse(json!(object))
}

impl UpdateObjects {
    /// Connects to the API of smartup's operator.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, if smart updates are not enabled, or if the cluster runs
    /// another operator.
    pub async fn find(route: ApiRoute, dry_run: bool) -> Result<Self> {
        let context = format!(
            "cannot query the Kubernetes API at {}",
            route.url().to_string().trim_end_matches('/')
        );
        let client = retrying_client(route).context("cannot use the kubeconfig")?;
        require_operator(&client, &context).await?;

        let manager = ApiResource::erase::<UpdateManager>(&());
        Ok(Self {
            managers: Api::namespaced_with(client.clone(), NAMESPACE, &manager),
            node_updates: Api::namespaced(client.clone(), NAMESPACE),
            nodes: Api::all(client.clone()),
            leases: Api::namespaced(client, NAMESPACE),
            dry_run,
        })
    }

    /// Reads the cluster's single `UpdateManager`.
    ///
    /// # Errors
    /// Fails if the `UpdateManager` does not exist, or if the API request fails.
    pub async fn read_manager(&self) -> Result<StoredManager> {
        self.get_manager().await.map(stored_manager)
    }

    /// Reads the `UpdateManager` with its managed fields.
    pub(super) async fn get_manager(&self) -> Result<DynamicObject> {
        let found = self
            .managers
            .get_opt(INSTANCE)
            .await
            .map_err(|e| api_error("cannot read the UpdateManager", e))?;
        found.ok_or_else(missing_manager)
    }

    /// Lists the valid `NodeUpdate` objects. Treat a node without an entry as unknown.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn read_node_updates(&self) -> Result<Vec<NodeUpdate>> {
        let stored: Vec<StoredUpdate> = self.list_node_updates().await?;
        Ok(stored.into_iter().filter_map(|u| u.update.ok()).collect())
    }

    /// Lists all `NodeUpdate` objects from the cache of the API server, and parses each one as `T`.
    pub(super) async fn list_node_updates<T: Clone + DeserializeOwned>(&self) -> Result<Vec<T>> {
        let api = &self.node_updates;
        let request = Request::new(api.resource_url())
            .list(&ListParams::default().match_any())
            .map_err(kube::Error::BuildRequest);
        let list = async || {
            api.clone()
                .into_client()
                .request::<ObjectList<T>>(request?)
                .await
        };
        Ok(list()
            .await
            .map_err(|e| api_error("cannot list the NodeUpdates", e))?
            .items)
    }

    /// Returns the current time on the API server, with a precision of one second. The operator
    /// compares timestamps in annotations with the cluster's clock, which can differ from the local
    /// clock.
    ///
    /// # Errors
    /// Fails if the API request fails, or if the response has no valid `Date` header.
    pub async fn api_time(&self) -> Result<Timestamp> {
        let context = "cannot get the current time from the API server";
        let request = http::Request::get("/version")
            .body(Body::empty())
            .context(context)?;
        let response = self
            .nodes
            .clone()
            .into_client()
            .send(request)
            .await
            .map_err(|e| api_error(context, e))?;
        response_date(response.headers()).ok_or_else(|| {
            Error::failed(
                "cannot get the current time from the API server: the response has no valid Date \
                 header",
            )
        })
    }

    /// Returns the labels of all nodes, by node name.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn node_labels(&self) -> Result<BTreeMap<String, BTreeMap<String, String>>> {
        let nodes = self
            .nodes
            .list_metadata(&ListParams::default())
            .await
            .map_err(|e| api_error("cannot list the nodes", e))?;
        Ok(nodes
            .items
            .into_iter()
            .map(|n| (n.name_any(), n.metadata.labels.unwrap_or_default()))
            .collect())
    }

    /// Applies a JSON merge patch to the object `name`, and returns the patched object. Returns
    /// `None` if the patch conflicts with a concurrent change.
    ///
    /// # Errors
    /// Fails if the API rejects the patch or is unavailable.
    pub async fn patch<K>(&self, api: &Api<K>, name: &str, patch: &Value) -> Result<Option<K>>
    where
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.into()),
            dry_run: self.dry_run,
            // Otherwise, the API server silently drops a field that an older CRD lacks.
            field_validation: Some(ValidationDirective::Strict),
            ..PatchParams::default()
        };
        match api.patch(name, &params, &Patch::Merge(patch)).await {
            Ok(after) => Ok(Some(after)),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
            Err(e) => Err(api_error(format!("cannot update {name}"), e)),
        }
    }

    /// Returns the description of a change. In a dry run, appends `(dry run)` like kubectl.
    pub(super) fn describe_change(&self, change: &str) -> String {
        let suffix = if self.dry_run { " (dry run)" } else { "" };
        format!("{change}{suffix}")
    }
}

/// Parses the `Date` header of an HTTP response (RFC 9110, section 6.6.1).
fn response_date(headers: &http::HeaderMap) -> Option<Timestamp> {
    DateTimeParser::new()
        .parse_timestamp(headers.get(http::header::DATE)?.to_str().ok()?)
        .ok()
}

/// Converts a kube error into an error whose message starts with `context`. The message continues
/// with the API server's status message, or with the reason why the request failed.
pub fn api_error(context: impl Into<String>, error: kube::Error) -> Error {
    let context = context.into();
    let is_transient = kubernetes::is_transient(&error);
    let (cause, code) = match error {
        kube::Error::Api(status) => (status.message, Some(status.code)),
        other => (kubernetes::describe_api_error(&other), None),
    };
    let message = format!("{context}: {cause}");

    match code {
        Some(422) => Error::invalid(message),
        Some(401 | 403) => Error::failed(message).hint(
            "use an administrator's kubeconfig. If the API server has just started, try again",
        ),
        _ if is_transient => Error::failed(message).hint(
            "if a control plane node is rebooting, try again later. Otherwise, check the API \
             server and its address",
        ),
        _ => Error::failed(message),
    }
}

#[cfg(test)]
mod tests {
    use http::header::{DATE, HeaderMap, HeaderValue};
    use kube::Config;

    use super::*;

    #[tokio::test]
    async fn reports_an_unreachable_api_with_a_hint() {
        kubernetes::install_tls_provider();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = not_listening.local_addr().unwrap();
        let route = ApiRoute::direct(Config::new(format!("http://{address}").parse().unwrap()));
        let error = UpdateObjects::find(route, false).await.err().unwrap();
        let message = format!(
            "{}\nhint: {}",
            error.chain(),
            error.hint.unwrap_or_default()
        )
        .replace(&address.to_string(), "10.0.0.10:9443");
        insta::assert_snapshot!(message, @"
        cannot query the Kubernetes API at http://10.0.0.10:9443: Connection refused (os error 111)
        hint: if a control plane node is rebooting, try again later. Otherwise, check the API server and its address
        ");
    }

    #[test]
    fn a_starting_api_server_gets_a_hint() {
        let hint = |code| {
            let status = kube::core::Status::failure("no", "Reason").with_code(code);
            api_error("cannot read", kube::Error::Api(status.boxed())).hint
        };
        assert!(hint(403).unwrap().contains("has just started"));
        assert!(hint(503).unwrap().contains("is rebooting"));
        assert_eq!(hint(404), None);
    }

    #[tokio::test]
    async fn only_smartups_operator_is_accepted() {
        let check = async |version: Option<&'static str>, kind: &'static str| {
            let api = kubernetes_fake_api::FakeApi::default();
            api.on(move |_, request| {
                let group = version.map(|version| {
                    let served = json!({ "groupVersion": format!("{GROUP}/{version}"), "version": version });
                    json!({ "name": GROUP, "versions": [served] })
                });
                let resource = json!({ "kind": kind, "name": "", "singularName": "", "namespaced": true, "verbs": [] });
                let body = match request.path.as_str() {
                    "/apis" => json!({ "groups": Vec::from_iter(group) }),
                    _ => json!({ "groupVersion": "", "resources": [resource] }),
                };
                Some((200, body))
            });
            require_operator(&api.client(), "").await
        };

        check(Some("v1"), "NodeUpdate").await.unwrap();
        let error = check(None, "").await.unwrap_err();
        assert!(error.is(ErrorReason::UpdatesNotEnabled));
        for (version, kind) in [("v1", "UpdateManager"), ("v1beta2", "NodeUpdate")] {
            let error = check(Some(version), kind).await.unwrap_err();
            assert!(error.hint.unwrap().contains("kubectl"));
        }
    }

    #[test]
    fn parses_the_date_header() {
        let parse_date = |text| {
            response_date(&HeaderMap::from_iter([(
                DATE,
                HeaderValue::from_static(text),
            )]))
        };
        assert_eq!(
            parse_date("Sat, 21 Nov 2026 18:52:49 GMT"),
            "2026-11-21T18:52:49Z".parse().ok()
        );
        assert_eq!(
            (parse_date("now"), response_date(&HeaderMap::new())),
            (None, None)
        );
    }
}
