//! Polls the rollout status of upstream clusters, which are updated before this cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use kubernetes::{BoundedBody, MAX_RESPONSE_SIZE};
use system::{Context as _, Error, Result};
use tokio::sync::Notify;
use tokio::time::Instant;
use updates_api::api::{ClusterReport, GroupStatus, PublishedRolloutStatus};
use updates_api::{GroupName, UpstreamCluster, names};
use updates_runtime::ClusterClients;

use super::rollout_status_publisher::STATUS_KEY;

/// The interval between two queries of the upstream clusters.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum age of an upstream cluster's status. A running operator publishes the status at
/// least every 30 minutes, so an older status means that the operator is down.
const MAX_STATUS_AGE: SignedDuration = SignedDuration::from_hours(2);
/// The connect and read timeout for a request to an upstream cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct UpstreamClusters {
    clients: ClusterClients,
    reports: Arc<Mutex<Vec<ClusterReport>>>,
    queried_at: Option<Instant>,
    changed: Arc<Notify>,
}

impl UpstreamClusters {
    /// Creates an empty cache of the reports from upstream clusters. `changed` is notified whenever
    /// the reports change.
    pub(super) fn new(clients: &ClusterClients, changed: &Arc<Notify>) -> Self {
        Self {
            clients: clients.clone(),
            reports: Arc::default(),
            queried_at: None,
            changed: Arc::clone(changed),
        }
    }

    /// Returns the cached reports of the upstream clusters, and starts a refresh in the background
    /// if a refresh is due.
    pub(super) fn current(&mut self, clusters: &[UpstreamCluster]) -> Vec<ClusterReport> {
        let is_due = self
            .queried_at
            .is_none_or(|at| at.elapsed() >= POLL_INTERVAL);
        if !clusters.is_empty() && is_due {
            self.queried_at = Some(Instant::now());
            let names = clusters
                .iter()
                .map(|cluster| cluster.name.clone())
                .collect();
            let clients = self.clients.clone();
            let reports = Arc::clone(&self.reports);
            let changed = Arc::clone(&self.changed);

            tokio::spawn(async move {
                let latest = fetch_reports(&clients, names).await;
                let mut reports = lock(&reports);
                if *reports != latest {
                    *reports = latest;
                    changed.notify_one();
                }
            });
        }

        lock(&self.reports).clone()
    }
}

async fn fetch_reports(clients: &ClusterClients, names: Vec<GroupName>) -> Vec<ClusterReport> {
    let kubeconfigs = read_kubeconfigs(&clients.request_client).await;
    let mut reports = Vec::with_capacity(names.len());
    for name in names {
        let status = match &kubeconfigs {
            Ok(all) => match all.get(name.as_str()) {
                Some(kubeconfig) => fetch_status(clients, kubeconfig).await,
                None => Err(Error::failed(format!(
                    "Secret {} has no key {name}",
                    names::UPSTREAM_CLUSTERS
                ))),
            },
            Err(reason) => Err(Error::failed(reason)),
        };
        let status = status.map_err(|e| format!("rollout status unavailable: {}", e.chain()));
        reports.push(ClusterReport { name, status });
    }
    reports
}

/// Reads the kubeconfig of each upstream cluster from the Secret, by cluster name.
async fn read_kubeconfigs(client: &Client) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let secrets = Api::<Secret>::namespaced(client.clone(), names::NAMESPACE);
    let secret = secrets
        .get_opt(names::UPSTREAM_CLUSTERS)
        .await
        .map_err(|e| {
            let reason = kubernetes::describe_api_error(&e);
            format!("cannot read Secret {}: {reason}", names::UPSTREAM_CLUSTERS)
        })?;
    let data = secret.and_then(|secret| secret.data).unwrap_or_default();
    Ok(data
        .into_iter()
        .map(|(name, text)| (name, text.0))
        .collect())
}

/// Fetches the rollout status from the cluster that `kubeconfig` describes.
///
/// # Errors
/// Fails if the kubeconfig is invalid, if the cluster is unreachable, or if the status is missing,
/// invalid or outdated.
async fn fetch_status(clients: &ClusterClients, kubeconfig: &[u8]) -> Result<GroupStatus> {
    let config = upstream_config(kubeconfig).await?;
    let client = clients.for_config(config)?;

    let map = read_rollout_map(&client).await.map_err(|reason| {
        Error::failed(format!(
            "cannot read ConfigMap {} in the upstream cluster: {reason}",
            names::ROLLOUT_CONFIG_MAP
        ))
    })?;
    parse_status(&map, clients.clock.now())
}

/// Does not use [`Api`], which reads a response of any size.
async fn read_rollout_map(client: &Client) -> Result<ConfigMap, String> {
    let path = format!(
        "/api/v1/namespaces/{}/configmaps/{}",
        names::NAMESPACE,
        names::ROLLOUT_CONFIG_MAP
    );
    let request = http::Request::get(path)
        .body(kube::client::Body::empty())
        .map_err(|e| e.to_string())?;
    let response = client.send(request).await;
    let response = response.map_err(|e| kubernetes::describe_api_error(&e))?;

    let code = response.status();
    let body = BoundedBody::new(response.into_body(), MAX_RESPONSE_SIZE);
    let body = body.bytes().await.map_err(|e| e.to_string())?;
    if code.is_success() {
        return serde_json::from_slice(&body).map_err(|e| e.to_string());
    }
    Err(match serde_json::from_slice::<kube::core::Status>(&body) {
        Ok(status) => kubernetes::describe_api_error(&kube::Error::Api(status.boxed())),
        Err(_) => format!("HTTP {code}"),
    })
}

async fn upstream_config(kubeconfig: &[u8]) -> Result<Config> {
    let error_context = "invalid kubeconfig for the upstream cluster";
    let text = std::str::from_utf8(kubeconfig).context(error_context)?;
    let kubeconfig = sanitize_kubeconfig(Kubeconfig::from_yaml(text).context(error_context)?);

    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options)
        .await
        .context(error_context)?;
    // kube fills this field from `$HTTPS_PROXY`, which is meant for notifications.
    config.proxy_url = None;
    config.connect_timeout = Some(REQUEST_TIMEOUT);
    config.read_timeout = Some(REQUEST_TIMEOUT);
    config.default_retry = false;
    Ok(config)
}

/// Removes all credentials except tokens from a kubeconfig, as well as CA file paths and proxies. A
/// user who can write the kubeconfig must not be able to run commands or read files in the
/// controller's pod.
fn sanitize_kubeconfig(mut kubeconfig: Kubeconfig) -> Kubeconfig {
    for user in &mut kubeconfig.auth_infos {
        let token = user.auth_info.take().and_then(|info| info.token);
        user.auth_info = Some(AuthInfo {
            token,
            ..AuthInfo::default()
        });
    }
    for cluster in kubeconfig
        .clusters
        .iter_mut()
        .filter_map(|c| c.cluster.as_mut())
    {
        cluster.certificate_authority = None;
        cluster.proxy_url = None;
    }
    kubeconfig
}

fn parse_status(map: &ConfigMap, now: Timestamp) -> Result<GroupStatus> {
    let text = map
        .data
        .as_ref()
        .and_then(|data| data.get(STATUS_KEY))
        .ok_or_else(|| Error::failed("the upstream cluster has not published a status yet"))?;

    let error_context = "cannot parse the status of the upstream cluster";
    let status: PublishedRolloutStatus = serde_json::from_str(text).context(error_context)?;

    if now.duration_since(status.at.0) > MAX_STATUS_AGE {
        let since = status.at.0;
        return Err(Error::failed(format!(
            "the upstream cluster has not updated its status since {since}"
        )));
    }
    Ok(status.cluster)
}

/// Locks the cache of the reports from upstream clusters. Ignores poisoning, because no code can
/// panic while changing the cache.
fn lock(reports: &Mutex<Vec<ClusterReport>>) -> std::sync::MutexGuard<'_, Vec<ClusterReport>> {
    reports.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_an_outdated_missing_or_invalid_status() {
        let parse = |status: Option<&str>| {
            let data = status.map(|text| json!({ STATUS_KEY: text }));
            let map = serde_json::from_value(json!({ "metadata": {}, "data": data })).unwrap();
            parse_status(&map, "2026-11-21T12:00:00Z".parse().unwrap())
                .map(|status| status.updates.len())
                .map_err(|e| e.chain())
        };
        let reboots = r#""nodes":1,"reboots":{"needed":false,"since":"2026-11-21T08:00:00Z"}"#;
        let at = |hour| format!(r#"{{"at":"2026-11-21T{hour}:00:00Z","cluster":{{{reboots}}}}}"#);
        assert_eq!(parse(Some(&at("11"))), Ok(0));
        let old = parse(Some(&at("09"))).unwrap_err();
        assert!(old.contains("2026-11-21T09:00:00Z"), "{old}");
        insta::assert_snapshot!(parse(None).unwrap_err(), @"the upstream cluster has not published a status yet");
        insta::assert_snapshot!(parse(Some("{}")).unwrap_err(), @"cannot parse the status of the upstream cluster: missing field `at` at line 1 column 2");
    }

    #[tokio::test]
    async fn the_response_of_an_upstream_cluster_is_limited() {
        let api = kubernetes_fake_api::FakeApi::default();
        let client = api.client();
        let path = "/api/v1/namespaces/vz-maintenance-operator/configmaps/smartup-rollout-status";
        assert!(read_rollout_map(&client).await.is_err());

        api.put(path, serde_json::json!({ "data": { "status": "a" } }));
        let map = read_rollout_map(&client).await.unwrap();
        assert_eq!(map.data.unwrap()["status"], "a");

        let large = "a".repeat(4 << 20);
        api.put(path, serde_json::json!({ "data": { "status": large } }));
        let error = read_rollout_map(&client).await.unwrap_err();
        assert!(error.contains("limit of 4 MiB"), "{error}");
    }

    /// Runs itself in a child process, because all tests of a process share the environment.
    #[tokio::test]
    async fn the_proxy_variables_apply_to_webhooks_but_not_to_kubernetes() {
        use crate::controller::http_client::http_client;
        use crate::controller::http_client::tests::serve_responses;

        kubernetes::install_tls_provider();
        if std::env::var_os("SMARTUP_TEST_CHILD").is_none() {
            let (proxy, _requests) = serve_responses(vec![(200, String::new())]).await;
            // Under `make arm64`, the child needs the emulator too.
            let runner = std::env::var_os("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER");
            let mut child = tokio::process::Command::new(runner.unwrap_or_else(|| "env".into()));
            child
                .arg(std::env::current_exe().unwrap())
                .arg("the_proxy_variables_apply_to_webhooks_but_not_to_kubernetes")
                .env("SMARTUP_TEST_CHILD", "1")
                .env("NO_PROXY", ".svc")
                .env("HTTP_PROXY", proxy.as_str())
                .env("HTTPS_PROXY", proxy.as_str());
            let output = child.output().await.unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains(" 1 passed"), "{report}");
            return;
        }

        let request = http_client(None).unwrap().post("http://webhook.invalid/");
        assert!(request.send().await.unwrap().status().is_success());

        let kubeconfig = b"current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: 'https://upstream.invalid'}}]
users: [{name: a, user: {token: t}}]";
        assert!(
            upstream_config(kubeconfig)
                .await
                .unwrap()
                .proxy_url
                .is_none()
        );
    }

    #[test]
    fn each_stored_status_loads_whole() {
        for sample in integration_formats::samples("rollout-status") {
            let map: ConfigMap = serde_json::from_value(sample.json()).unwrap();
            let text = &map.data.as_ref().unwrap()[STATUS_KEY];
            let stored: serde_json::Value = text.parse().unwrap();

            let written_at = stored["at"].as_str().unwrap().parse().unwrap();
            sample.assert_part_whole(&stored["cluster"], &parse_status(&map, written_at).unwrap());
        }
    }
}
