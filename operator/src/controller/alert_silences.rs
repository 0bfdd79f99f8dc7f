//! Silences in Alertmanager for the nodes that are being updated, kept in the background: nothing
//! waits for them, and a failure is only logged.
//!
//! Each is short and renewed. So one ends by itself where the controller does, and the next leader
//! makes its own without knowing of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use updates::CaBundle;
use updates::api::{AlertSilences, Phase};

use super::executor::{error_causes, http_client};
use super::observed::ObservedCluster;

/// Time after which a silence runs out, unless it is renewed.
const LENGTH: SignedDuration = SignedDuration::from_mins(10);
/// Interval between two renewals.
const RENEWAL: Duration = Duration::from_secs(180);
/// Time to wait after Alertmanager did not do what it was asked to.
const RETRY: Duration = Duration::from_secs(20);
/// Author of smartup's silences, as Alertmanager shows it.
const AUTHOR: &str = "smartup";

/// Silences that there should be.
#[derive(Debug, Clone, PartialEq, Eq)]
struct WantedSilences {
    settings: AlertSilences,
    authorities: Option<CaBundle>,
    /// Names that alerts have for a node, by its name: that name, and its address.
    nodes: BTreeMap<String, Vec<String>>,
}

impl WantedSilences {
    /// None: the spec wants none.
    fn of(cluster: &ObservedCluster) -> Option<Self> {
        let spec = cluster.manager.as_ref()?.spec.as_ref().ok()?;
        let nodes = cluster
            .nodes
            .iter()
            .filter(|(name, _)| needs_silence(cluster, name));
        Some(Self {
            settings: spec.silences.clone()?,
            authorities: spec.ca_bundle.clone(),
            nodes: nodes
                .map(|(name, node)| {
                    let names = [name.clone()].into_iter().chain(node.address.clone());
                    (name.clone(), names.collect())
                })
                .collect(),
        })
    }

    /// All of them: one for each label that may name a node, since the matchers of one silence have
    /// to hold together.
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
        let names = self.nodes.get(&key.node).into_iter().flatten();
        let names: Vec<_> = names.map(|name| regex::escape(name)).collect();
        let node = Matcher {
            name: key.label.clone(),
            value: format!("({})(:[0-9]+)?", names.join("|")),
            is_regex: true,
            is_equal: true,
        };
        let cluster = self.settings.cluster_labels.iter();
        let cluster = cluster.map(|(name, value)| Matcher {
            name: name.to_string(),
            value: value.clone(),
            is_regex: false,
            is_equal: true,
        });
        [node].into_iter().chain(cluster).collect()
    }
}

/// True if a node's update is in a phase in which its alerts are silenced.
fn needs_silence(cluster: &ObservedCluster, name: &str) -> bool {
    let update = cluster.updates.get(name);
    update
        .and_then(|update| update.spec.transaction.as_ref())
        .is_some_and(|transaction| is_disturbed(transaction.phase))
}

/// True if alerts about a node in this phase are the update's doing. Of a broken one people have to
/// hear.
fn is_disturbed(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::PreparingDrain
            | Phase::Draining
            | Phase::Installing
            | Phase::Rebooting
            | Phase::Verifying
    )
}

/// A silence: of the alerts that name this node by this label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SilenceKey {
    node: String,
    label: String,
}

/// A silence as Alertmanager takes it (its API v2, `postableSilence`).
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Silence<'a> {
    /// The one that is renewed; it stays the same one as long as its matchers and its start do.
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

/// A silence that Alertmanager has.
#[derive(Debug, Clone)]
struct KeptSilence {
    id: String,
    since: Timestamp,
}

/// Keeps the silences that are wanted, until it is dropped.
pub(super) struct SilenceKeeper {
    wanted: watch::Sender<Option<WantedSilences>>,
}

impl SilenceKeeper {
    pub(super) fn start() -> Self {
        let (wanted, changes) = watch::channel(None);
        tokio::spawn(keep_silences(changes));
        Self { wanted }
    }

    /// Wants those of the nodes that are being updated now.
    pub(super) fn follow(&self, cluster: &ObservedCluster) {
        let now = WantedSilences::of(cluster);
        self.wanted.send_if_modified(|wanted| {
            let is_other = *wanted != now;
            *wanted = now;
            is_other
        });
    }
}

async fn keep_silences(mut changes: watch::Receiver<Option<WantedSilences>>) {
    let mut kept = SilenceSet::default();
    loop {
        let wanted = changes.borrow_and_update().clone();
        let pause = match kept.reconcile(wanted.as_ref()).await {
            Ok(()) if kept.silences.is_empty() => None,
            Ok(()) => Some(RENEWAL),
            Err(why) => {
                tracing::warn!("cannot sync Alertmanager silences: {why}");
                Some(RETRY)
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

/// The silences that Alertmanager has from this controller.
#[derive(Default)]
struct SilenceSet {
    /// By whom they are kept, and with which matchers.
    settings: Option<(AlertSilences, Option<CaBundle>)>,
    silences: BTreeMap<SilenceKey, KeptSilence>,
}

impl SilenceSet {
    /// Makes, renews and ends them. All are tried; the first failure is told.
    async fn reconcile(&mut self, wanted: Option<&WantedSilences>) -> Result<(), String> {
        let settings = wanted.map(|w| (w.settings.clone(), w.authorities.clone()));
        let keys = wanted.map(WantedSilences::silences).unwrap_or_default();
        let mut result = Ok(());
        if let Some((before, authorities)) = &self.settings {
            let api = AlertmanagerApi::new(before, authorities.as_ref())?;
            let over = self
                .silences
                .keys()
                .filter(|key| settings != self.settings || !keys.contains(*key));
            for key in over.cloned().collect::<Vec<_>>() {
                if let Some(silence) = self.silences.remove(&key) {
                    // where it cannot be ended it runs out
                    result = result.and(api.end(&silence.id).await);
                }
            }
        }
        self.settings = settings;
        let Some(wanted) = wanted.filter(|_| !keys.is_empty()) else {
            return result;
        };
        let api = AlertmanagerApi::new(&wanted.settings, wanted.authorities.as_ref())?;
        for key in keys {
            let kept = self.silences.get(&key).cloned();
            match api.put(wanted, &key, kept).await {
                Ok(silence) => drop(self.silences.insert(key, silence)),
                Err(why) => result = result.and(Err(why)),
            }
        }
        result
    }
}

/// Alertmanager, by its API v2.
struct AlertmanagerApi<'a> {
    http: reqwest::Client,
    settings: &'a AlertSilences,
}

impl<'a> AlertmanagerApi<'a> {
    fn new(settings: &'a AlertSilences, authorities: Option<&CaBundle>) -> Result<Self, String> {
        let http = http_client(authorities).map_err(|e| e.chain())?;
        Ok(Self { http, settings })
    }

    fn url(&self, path: &str) -> String {
        let base = self.settings.alertmanager_url.as_str();
        format!("{}/api/v2/{path}", base.trim_end_matches('/'))
    }

    /// Makes the silence, or renews the one that was kept.
    async fn put(
        &self,
        wanted: &WantedSilences,
        key: &SilenceKey,
        kept: Option<KeptSilence>,
    ) -> Result<KeptSilence, String> {
        let now = Timestamp::now();
        let since = kept.as_ref().map_or(now, |kept| kept.since);
        let silence = Silence {
            id: kept.as_ref().map(|kept| kept.id.as_str()),
            matchers: wanted.matchers(key),
            starts_at: since,
            ends_at: now.saturating_add(LENGTH).unwrap_or(Timestamp::MAX),
            created_by: AUTHOR,
            comment: format!("smartup is updating node {}", key.node),
        };
        let request = self.http.post(self.url("silences")).json(&silence);
        let answer = request.send().await.map_err(error_causes)?;
        match answer.status() {
            status if status.is_success() => {
                let PostedSilence { id } = answer.json().await.map_err(error_causes)?;
                Ok(KeptSilence { id, since })
            }
            // it has lost the one that was kept, or its disk
            http::StatusCode::NOT_FOUND if kept.is_some() => {
                Box::pin(self.put(wanted, key, None)).await
            }
            status => Err(format!(
                "request to create or renew a silence returned HTTP {status}"
            )),
        }
    }

    /// Ends a silence. One that is over already is no failure.
    async fn end(&self, id: &str) -> Result<(), String> {
        let request = self.http.delete(self.url(&format!("silence/{id}")));
        let status = request.send().await.map_err(error_causes)?.status();
        if status.is_success() || status == http::StatusCode::NOT_FOUND {
            Ok(())
        } else {
            Err(format!(
                "request to expire a silence returned HTTP {status}"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_hear_of_a_node_that_does_not_come_back() {
        let silent = [Phase::Draining, Phase::Rebooting, Phase::Verifying];
        assert!(silent.into_iter().all(is_disturbed));
        let heard = [
            Phase::Checking,
            Phase::Downloading,
            Phase::ReleasingVip,
            Phase::Broken,
            Phase::Finalizing,
        ];
        assert!(!heard.into_iter().any(is_disturbed));
    }
}

#[cfg(test)]
mod external {
    use std::process::{Child, Command, Stdio};

    use serde_json::{Value, json};
    use tempfile::TempDir;

    use super::*;

    /// An Alertmanager of its own, and where it is.
    struct Alertmanager {
        process: Child,
        url: String,
        _files: TempDir,
    }

    impl Drop for Alertmanager {
        fn drop(&mut self) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    impl Alertmanager {
        async fn start() -> Self {
            let _ = rustls::crypto::ring::default_provider().install_default();
            let files = tempfile::tempdir().unwrap();
            let config = files.path().join("alertmanager.yml");
            let text = "route: {receiver: discard}\nreceivers: [{name: discard}]\n";
            std::fs::write(&config, text).unwrap();
            // held until Alertmanager listens there, so that no other test is given the port
            let reserved = tokio::net::TcpSocket::new_v4().unwrap();
            reserved.set_reuseaddr(true).unwrap();
            reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let address = reserved.local_addr().unwrap();
            let process = Command::new("prometheus-alertmanager")
                .arg(format!("--config.file={}", config.display()))
                .arg(format!("--storage.path={}", files.path().display()))
                .arg(format!("--web.listen-address={address}"))
                .arg("--cluster.listen-address=")
                .stderr(Stdio::null())
                .spawn()
                .expect("`make e2e` installs Alertmanager");
            let started = Self {
                process,
                url: format!("http://{address}"),
                _files: files,
            };
            while started.get("status").await.is_none() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            started
        }

        async fn get(&self, path: &str) -> Option<Value> {
            let answer = reqwest::get(format!("{}/api/v2/{path}", self.url)).await;
            answer.ok()?.json().await.ok()
        }

        /// Names of the alerts of which somebody is notified.
        async fn heard(&self) -> Vec<String> {
            let alerts = self.get("alerts?silenced=false").await.unwrap();
            let name = |alert: &Value| alert["labels"]["alertname"].as_str().unwrap().to_owned();
            let mut names: Vec<_> = alerts.as_array().unwrap().iter().map(name).collect();
            names.sort();
            names
        }

        async fn active_silences(&self) -> Vec<Value> {
            let all = self.get("silences").await.unwrap();
            let is_active = |silence: &&Value| silence["status"]["state"] == "active";
            all.as_array()
                .unwrap()
                .iter()
                .filter(is_active)
                .cloned()
                .collect()
        }
    }

    #[tokio::test]
    #[ignore = "requires Alertmanager; `make e2e` runs this test"]
    async fn alerts_about_the_node_alone_are_silent_and_only_while_it_is_updated() {
        let manager = Alertmanager::start().await;
        let alert = |name: &str, label: &str, value: &str, cluster: &str| json!({ "labels": { "alertname": name, label: value, "cluster": cluster } });
        let alerts = json!([
            alert("a", "node", "h4", "berlin"),
            alert("b", "instance", "10.0.0.4:9100", "berlin"),
            alert("c", "node", "h40", "berlin"),
            alert("d", "instance", "10.0.0.41", "berlin"),
            alert("e", "node", "h4", "paris"),
        ]);
        let post = reqwest::Client::new().post(format!("{}/api/v2/alerts", manager.url));
        let posted = post.json(&alerts).send().await.unwrap();
        assert!(posted.status().is_success());
        let wanted = |nodes: &[&str]| {
            WantedSilences {
            settings: serde_json::from_value(json!({
                "alertmanagerUrl": format!("{}/", manager.url), "clusterLabels": { "cluster": "berlin" },
            }))
            .unwrap(),
            authorities: None,
            nodes: nodes
                .iter()
                .map(|node| ((*node).to_owned(), vec![(*node).to_owned(), "10.0.0.4".into()]))
                .collect(),
        }
        };
        let mut kept = SilenceSet::default();
        kept.reconcile(Some(&wanted(&["h4"]))).await.unwrap();
        assert_eq!(manager.heard().await, ["c", "d", "e"]);
        let first = manager.active_silences().await;
        assert_eq!(first.len(), 2);

        // renewed, not made anew
        kept.reconcile(Some(&wanted(&["h4"]))).await.unwrap();
        let second = manager.active_silences().await;
        let ids = |silences: &[Value]| -> BTreeSet<String> {
            silences.iter().map(|s| s["id"].to_string()).collect()
        };
        assert_eq!(ids(&first), ids(&second));
        assert_ne!(first[0]["endsAt"], second[0]["endsAt"]);

        // one that Alertmanager does not know any more is made anew
        for silence in kept.silences.values_mut() {
            silence.id = "00000000-0000-0000-0000-000000000000".into();
        }
        kept.reconcile(Some(&wanted(&["h4"]))).await.unwrap();
        assert_eq!(manager.active_silences().await.len(), 4);

        kept.reconcile(Some(&wanted(&[]))).await.unwrap();
        assert_eq!(
            manager.active_silences().await.len(),
            2,
            "those that it lost"
        );
        assert!(kept.silences.is_empty());
    }
}
