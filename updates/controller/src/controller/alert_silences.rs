//! Maintains Alertmanager silences for the nodes that are being updated. The silences are synced in
//! the background. Updates do not wait for the sync, and failures are only logged.
//!
//! Each silence is short-lived and renewed periodically. If the controller exits, the silences
//! expire, and the next leader creates new silences without needing any saved state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::Client;
use serde::{Deserialize, Serialize};
use system::Clock;
use tokio::sync::watch;
use updates_api::CaBundle;
use updates_api::api::{AlertSilences, Phase};

use super::http_client::{
    describe_monitoring_status, error_causes, http_client, monitoring_headers, read_response,
};
use super::observed::ObservedCluster;

/// The time after which an Alertmanager silence expires unless renewed.
const SILENCE_DURATION: SignedDuration = SignedDuration::from_mins(10);
/// The interval between two renewals of an Alertmanager silence.
const RENEW_INTERVAL: Duration = Duration::from_secs(180);
/// The delay before retrying after a failed request to Alertmanager.
const RETRY_DELAY: Duration = Duration::from_secs(20);
const AUTHOR: &str = "smartup";
/// The key of the Secret `smartup-monitoring` that has the headers for Alertmanager.
const SECRET_KEY: &str = "alertmanager";

#[derive(Debug, Clone, PartialEq, Eq)]
struct DesiredSilences {
    settings: AlertSilences,
    ca_bundle: Option<CaBundle>,
    /// The label values that identify each node in alerts, by node name. The values are the node's
    /// name and IP address.
    nodes: BTreeMap<String, Vec<String>>,
}

impl DesiredSilences {
    /// Returns the desired Alertmanager silences. Returns `None` if the `UpdateManager` is missing
    /// or invalid, or does not enable silences.
    fn of(cluster: &ObservedCluster) -> Option<Self> {
        let spec = cluster.manager.as_ref()?.spec.as_ref().ok()?;
        let nodes = cluster
            .nodes
            .iter()
            .filter(|(name, _)| needs_silence(cluster, name));
        Some(Self {
            settings: spec.alerts.silences.clone()?,
            ca_bundle: spec.ca_bundle.clone(),
            nodes: nodes
                .map(|(name, node)| {
                    let names = [name.clone()].into_iter().chain(node.address.clone());
                    (name.clone(), names.collect())
                })
                .collect(),
        })
    }

    /// Returns the keys of all desired silences. Each node label needs a separate silence, because
    /// an alert must match all matchers of a silence.
    fn silences(&self) -> BTreeSet<SilenceKey> {
        let labels = &self.settings.node_labels;
        self.nodes
            .keys()
            .flat_map(|node| {
                labels.iter().map(move |label| SilenceKey {
                    node: node.clone(),
                    label: label.to_string(),
                })
            })
            .collect()
    }

    fn matchers(&self, key: &SilenceKey) -> Vec<Matcher> {
        let names: Vec<_> = self
            .nodes
            .get(&key.node)
            .into_iter()
            .flatten()
            .map(|name| regex::escape(name))
            .collect();
        let node = Matcher {
            name: key.label.clone(),
            value: format!("({})(:[0-9]+)?", names.join("|")),
            is_regex: true,
            is_equal: true,
        };
        let cluster = self
            .settings
            .cluster_labels
            .iter()
            .map(|(name, value)| Matcher {
                name: name.to_string(),
                value: value.clone(),
                is_regex: false,
                is_equal: true,
            });
        [node].into_iter().chain(cluster).collect()
    }
}

/// Returns true if a node's update is in a phase in which the node's alerts are silenced.
fn needs_silence(cluster: &ObservedCluster, name: &str) -> bool {
    let update = cluster.updates.get(name);
    update
        .and_then(|update| update.spec.transaction.as_ref())
        .is_some_and(|t| is_disruptive(t.phase()) && !t.is_broken() && !t.is_ending())
}

/// Returns true if an update in this phase can cause alerts about the node, so the alerts are
/// silenced. The caller exempts a `Broken` node, and the last step.
fn is_disruptive(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::PreparingDrain
            | Phase::Draining
            | Phase::Installing
            | Phase::Rebooting
            | Phase::Verifying
            | Phase::Confirming
            | Phase::RollingBack
            | Phase::Finalizing
    )
}

/// The key of a silence, which covers the alerts in which `label` identifies `node`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SilenceKey {
    node: String,
    label: String,
}

/// The request body for a silence (`postableSilence` in the Alertmanager API v2).
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Silence<'a> {
    /// The ID of the silence to renew. Alertmanager keeps the ID if the matchers and the start time
    /// are unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    matchers: Vec<Matcher>,
    starts_at: Timestamp,
    ends_at: Timestamp,
    created_by: &'static str,
    comment: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Matcher {
    name: String,
    value: String,
    is_regex: bool,
    is_equal: bool,
}

#[derive(Debug, Deserialize)]
struct PostedSilence {
    #[serde(rename = "silenceID")]
    id: String,
}

#[derive(Debug, Clone)]
struct ActiveSilence {
    id: String,
    since: Timestamp,
}

/// A handle to the background task that maintains the silences. The task stops when the handle is
/// dropped.
pub(super) struct SilenceKeeper {
    desired: watch::Sender<Option<DesiredSilences>>,
}

impl SilenceKeeper {
    pub(super) fn start(client: Client, clock: Clock) -> Self {
        let (desired, changes) = watch::channel(None);
        tokio::spawn(sync_silences(changes, client, clock));
        Self { desired }
    }

    /// Passes the desired Alertmanager silences to the background task. The silences cover the
    /// nodes that are in a disruptive phase of an update.
    pub(super) fn follow(&self, cluster: &ObservedCluster) {
        let latest = DesiredSilences::of(cluster);
        self.desired.send_if_modified(|desired| {
            let changed = *desired != latest;
            *desired = latest;
            changed
        });
    }
}

async fn sync_silences(
    mut changes: watch::Receiver<Option<DesiredSilences>>,
    client: Client,
    clock: Clock,
) {
    let mut current = SilenceSet {
        clock,
        ..SilenceSet::default()
    };
    loop {
        let desired = changes.borrow_and_update().clone();
        let pause = match current.reconcile(&client, desired.as_ref()).await {
            Ok(()) if current.silences.is_empty() => None,
            Ok(()) => Some(RENEW_INTERVAL),
            Err(reason) => {
                tracing::warn!("cannot sync Alertmanager silences: {reason}");
                Some(RETRY_DELAY)
            }
        };

        let timer = async {
            match pause {
                Some(pause) => tokio::time::sleep(pause).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            next = changes.changed() => if next.is_err() { return },
            () = timer => {}
        }
    }
}

#[derive(Default)]
struct SilenceSet {
    clock: Clock,
    /// The Alertmanager URL, matcher settings and CA bundle with which the silences were created.
    settings: Option<(AlertSilences, Option<CaBundle>)>,
    silences: BTreeMap<SilenceKey, ActiveSilence>,
}

impl SilenceSet {
    /// Creates, renews and expires silences to match `desired`. Continues after a failed request,
    /// and returns the first error.
    async fn reconcile(
        &mut self,
        client: &Client,
        desired: Option<&DesiredSilences>,
    ) -> Result<(), String> {
        let settings = desired.map(|w| (w.settings.clone(), w.ca_bundle.clone()));
        let keys = desired.map_or_default(DesiredSilences::silences);
        let mut result = Ok(());

        // If no silence exists, the previous settings may contain an unusable CA bundle.
        if let Some((before, ca_bundle)) = &self.settings
            && !self.silences.is_empty()
        {
            let api = AlertmanagerApi::new(client, before, ca_bundle.as_ref()).await?;
            let obsolete = self
                .silences
                .keys()
                .filter(|key| settings != self.settings || !keys.contains(*key));
            for key in obsolete.cloned().collect::<Vec<_>>() {
                if let Some(silence) = self.silences.remove(&key) {
                    // If the request fails, the silence still expires after `SILENCE_DURATION`.
                    result = result.and(api.expire(&silence.id).await);
                }
            }
        }

        self.settings = settings;
        let Some(desired) = desired else {
            return result;
        };
        if keys.is_empty() {
            return result;
        }

        let api =
            AlertmanagerApi::new(client, &desired.settings, desired.ca_bundle.as_ref()).await?;
        for key in keys {
            let existing = self.silences.get(&key).cloned();
            match api.put(desired, &key, existing, self.clock.now()).await {
                Ok(silence) => drop(self.silences.insert(key, silence)),
                Err(reason) => result = result.and(Err(reason)),
            }
        }

        result
    }
}

struct AlertmanagerApi<'a> {
    http: reqwest::Client,
    headers: http::HeaderMap,
    settings: &'a AlertSilences,
}

impl<'a> AlertmanagerApi<'a> {
    async fn new(
        client: &Client,
        settings: &'a AlertSilences,
        ca_bundle: Option<&CaBundle>,
    ) -> Result<Self, String> {
        let http = http_client(ca_bundle).map_err(|e| e.chain())?;
        let headers = monitoring_headers(client, SECRET_KEY).await?;
        Ok(Self {
            http,
            headers,
            settings,
        })
    }

    fn request(&self, method: http::Method, path: &str) -> reqwest::RequestBuilder {
        let base = self.settings.alertmanager_url.as_str();
        let url = format!("{}/api/v2/{path}", base.trim_end_matches('/'));
        self.http.request(method, url).headers(self.headers.clone())
    }

    async fn put(
        &self,
        desired: &DesiredSilences,
        key: &SilenceKey,
        existing: Option<ActiveSilence>,
        now: Timestamp,
    ) -> Result<ActiveSilence, String> {
        let since = existing.as_ref().map_or(now, |existing| existing.since);
        let silence = Silence {
            id: existing.as_ref().map(|existing| existing.id.as_str()),
            matchers: desired.matchers(key),
            starts_at: since,
            ends_at: now
                .saturating_add(SILENCE_DURATION)
                .unwrap_or(Timestamp::MAX),
            created_by: AUTHOR,
            comment: format!("smartup is updating node {}", key.node),
        };

        let request = self.request(http::Method::POST, "silences").json(&silence);
        let response = request.send().await.map_err(error_causes)?;
        match response.status() {
            status if status.is_success() => {
                let body = read_response("Alertmanager", response).await?;
                let PostedSilence { id } = serde_json::from_slice(&body)
                    .map_err(|_| "the response of Alertmanager has no silence ID".to_owned())?;
                Ok(ActiveSilence { id, since })
            }
            // Alertmanager no longer has the silence, for example after losing data.
            http::StatusCode::NOT_FOUND if existing.is_some() => {
                Box::pin(self.put(desired, key, None, now)).await
            }
            status => Err(format!(
                "request to create or renew a silence returned {}",
                describe_monitoring_status(status, SECRET_KEY)
            )),
        }
    }

    /// Expires an Alertmanager silence. Succeeds if the silence no longer exists.
    async fn expire(&self, id: &str) -> Result<(), String> {
        let request = self.request(http::Method::DELETE, &format!("silence/{id}"));
        let status = request.send().await.map_err(error_causes)?.status();
        if status.is_success() || status == http::StatusCode::NOT_FOUND {
            Ok(())
        } else {
            Err(format!(
                "request to expire a silence returned {}",
                describe_monitoring_status(status, SECRET_KEY)
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::http_client::tests::{put_secret, serve_responses};
    use super::*;

    #[tokio::test]
    async fn recovers_after_an_unusable_ca_bundle_is_removed() {
        kubernetes::install_tls_provider();
        let (url, _) = serve_responses(vec![(200, r#"{"silenceID":"1"}"#.to_owned())]).await;
        let settings = serde_json::json!({ "alertmanagerUrl": url, "nodeLabels": ["node"] });
        let pem = "-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----\n";
        let mut desired = DesiredSilences {
            settings: serde_json::from_value(settings).unwrap(),
            ca_bundle: Some(pem.parse().unwrap()),
            nodes: [("h1".to_owned(), vec!["h1".to_owned()])].into(),
        };
        let client = kubernetes_fake_api::FakeApi::default().client();
        let mut current = SilenceSet::default();
        let error = current
            .reconcile(&client, Some(&desired))
            .await
            .unwrap_err();
        assert!(error.contains("spec.caBundle"), "{error}");

        desired.ca_bundle = None;
        current.reconcile(&client, Some(&desired)).await.unwrap();
        assert_eq!(current.silences.len(), 1);
    }

    #[tokio::test]
    async fn requests_have_the_headers_of_the_secret_and_responses_are_limited() {
        kubernetes::install_tls_provider();
        let bodies = [
            r#"{"silenceID":"1"}"#.to_owned(),
            " ".repeat(5 << 20),
            String::new(),
        ];
        let (url, requests) = serve_responses(bodies.map(|body| (200, body)).into()).await;
        let settings = serde_json::json!({ "alertmanagerUrl": url, "nodeLabels": ["node"] });
        let desired = DesiredSilences {
            settings: serde_json::from_value(settings).unwrap(),
            ca_bundle: None,
            nodes: [("h1".to_owned(), vec!["h1".to_owned()])].into(),
        };
        let api = kubernetes_fake_api::FakeApi::default();
        put_secret(
            &api,
            "smartup-monitoring",
            "alertmanager",
            "Authorization: a",
        );

        let (client, mut current) = (api.client(), SilenceSet::default());
        current.reconcile(&client, Some(&desired)).await.unwrap();
        let error = current
            .reconcile(&client, Some(&desired))
            .await
            .unwrap_err();
        assert!(error.contains("limit of 4 MiB"), "{error}");
        current.reconcile(&client, None).await.unwrap();

        let requests = requests.lock().unwrap();
        assert!(requests[2].starts_with("DELETE "), "{requests:?}");
        assert!(requests.iter().all(|r| r.contains("authorization: a\r\n")));
    }

    #[test]
    fn silences_alerts_only_in_disruptive_phases() {
        let silenced = [Phase::Draining, Phase::Rebooting, Phase::Verifying];
        assert!(silenced.into_iter().all(is_disruptive));
        let unsilenced = [
            Phase::Checking,
            Phase::Downloading,
            Phase::ReleasingVip,
            Phase::Recovering,
        ];
        assert!(!unsilenced.into_iter().any(is_disruptive));
    }
}

#[cfg(test)]
mod external;
