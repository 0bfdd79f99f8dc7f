//! Standing of clusters whose updates come before those of this one, asked in the background.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use engine::{Context as _, Error, Result};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use tokio::sync::Notify;
use updates::api::{ClusterReport, ClusterStanding, GroupStatus};
use updates::{GroupName, UpstreamCluster, names};

use super::standing_publisher::STANDING_KEY;

/// Time after which they are asked again.
const AGAIN: Duration = Duration::from_secs(60);
/// A cluster says how it stands each half an hour at least: one that did not for so long has no
/// operator that runs.
const STALE: SignedDuration = SignedDuration::from_hours(2);
/// Time that one answer may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// The last answers of earlier clusters.
pub(super) struct UpstreamClusters {
    client: Client,
    reports: Arc<Mutex<Vec<ClusterReport>>>,
    asked: Option<Instant>,
    changed: Arc<Notify>,
}

impl UpstreamClusters {
    /// Tells `changed` when there are other answers.
    pub(super) fn new(client: &Client, changed: &Arc<Notify>) -> Self {
        Self {
            client: client.clone(),
            reports: Arc::default(),
            asked: None,
            changed: Arc::clone(changed),
        }
    }

    /// The clusters' latest reports; they are asked again in the background when it is time.
    pub(super) fn current(&mut self, clusters: &[UpstreamCluster]) -> Vec<ClusterReport> {
        let is_due = self.asked.is_none_or(|at| at.elapsed() >= AGAIN);
        if !clusters.is_empty() && is_due {
            self.asked = Some(Instant::now());
            let names = clusters
                .iter()
                .map(|cluster| cluster.name.clone())
                .collect();
            let (client, reports) = (self.client.clone(), Arc::clone(&self.reports));
            let changed = Arc::clone(&self.changed);
            tokio::spawn(async move {
                let answers = ask_all(&client, names).await;
                let mut reports = lock(&reports);
                if *reports != answers {
                    *reports = answers;
                    changed.notify_one();
                }
            });
        }
        lock(&self.reports).clone()
    }
}

async fn ask_all(client: &Client, names: Vec<GroupName>) -> Vec<ClusterReport> {
    let kubeconfigs = read_kubeconfigs(client).await;
    let mut reports = Vec::with_capacity(names.len());
    for name in names {
        let standing = match &kubeconfigs {
            Ok(all) => match all.get(name.as_str()) {
                Some(kubeconfig) => ask(kubeconfig).await,
                None => Err(Error::failed(format!(
                    "Secret {} has no key {name}",
                    names::UPSTREAM_CLUSTERS
                ))),
            },
            Err(why) => Err(Error::failed(why)),
        };
        let standing = standing.map_err(|e| format!("rollout status unavailable: {}", e.chain()));
        reports.push(ClusterReport { name, standing });
    }
    reports
}

/// The kubeconfig of each cluster, by name.
async fn read_kubeconfigs(client: &Client) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let secrets = Api::<Secret>::namespaced(client.clone(), names::NAMESPACE);
    let secret = secrets.get_opt(names::UPSTREAM_CLUSTERS).await;
    let secret = secret.map_err(|e| {
        let why = k3s::describe_api_error(&e);
        format!("cannot read Secret {}: {why}", names::UPSTREAM_CLUSTERS)
    })?;
    let data = secret.and_then(|secret| secret.data).unwrap_or_default();
    Ok(data
        .into_iter()
        .map(|(name, text)| (name, text.0))
        .collect())
}

/// # Errors
/// When the cluster cannot be asked, says nothing that is understood, or has said nothing lately.
async fn ask(kubeconfig: &[u8]) -> Result<GroupStatus> {
    let what = "invalid kubeconfig for the upstream cluster";
    let text = std::str::from_utf8(kubeconfig).context(what)?;
    let kubeconfig = without_programs(Kubeconfig::from_yaml(text).context(what)?);
    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options)
        .await
        .context(what)?;
    config.connect_timeout = Some(PATIENCE);
    config.read_timeout = Some(PATIENCE);
    config.default_retry = false;
    let client = k3s::client_builder(config).context(what)?.build();
    let maps = Api::<ConfigMap>::namespaced(client, names::NAMESPACE);
    let map = maps.get(names::STANDING).await.map_err(|e| {
        Error::failed(format!(
            "cannot read ConfigMap {} in the upstream cluster: {}",
            names::STANDING,
            k3s::describe_api_error(&e)
        ))
    })?;
    parse_standing(&map, Timestamp::now())
}

/// The kubeconfig with its tokens alone: whoever may write it shall neither run programs in the
/// controller's pod nor have its files read.
fn without_programs(mut kubeconfig: Kubeconfig) -> Kubeconfig {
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

fn parse_standing(map: &ConfigMap, now: Timestamp) -> Result<GroupStatus> {
    let text = map.data.as_ref().and_then(|data| data.get(STANDING_KEY));
    let text =
        text.ok_or_else(|| Error::failed("the upstream cluster has not published a status yet"))?;
    let what = "cannot parse the status of the upstream cluster";
    let standing: ClusterStanding = serde_json::from_str(text).context(what)?;
    if now.duration_since(standing.at.0) > STALE {
        let since = standing.at.0;
        return Err(Error::failed(format!(
            "the upstream cluster has not updated its status since {since}"
        )));
    }
    Ok(standing.cluster)
}

/// Nothing that holds the lock can panic half-way.
fn lock(reports: &Mutex<Vec<ClusterReport>>) -> std::sync::MutexGuard<'_, Vec<ClusterReport>> {
    reports.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_old_answer_is_none() {
        let said = |standing: Option<&str>| {
            let data = standing.map(|text| json!({ STANDING_KEY: text }));
            let map = serde_json::from_value(json!({ "metadata": {}, "data": data })).unwrap();
            parse_standing(&map, "2026-11-21T12:00:00Z".parse().unwrap())
                .map(|standing| standing.updates.len())
                .map_err(|e| e.chain())
        };
        let reboots = r#""nodes":1,"reboots":{"needed":false,"since":"2026-11-21T08:00:00Z"}"#;
        let at = |hour| format!(r#"{{"at":"2026-11-21T{hour}:00:00Z","cluster":{{{reboots}}}}}"#);
        assert_eq!(said(Some(&at("11"))), Ok(0));
        let old = said(Some(&at("09"))).unwrap_err();
        assert!(old.contains("2026-11-21T09:00:00Z"), "{old}");
        insta::assert_snapshot!(said(None).unwrap_err(), @"the upstream cluster has not published a status yet");
        insta::assert_snapshot!(said(Some("{}")).unwrap_err(), @"cannot parse the status of the upstream cluster: missing field `at` at line 1 column 2");
    }
}
