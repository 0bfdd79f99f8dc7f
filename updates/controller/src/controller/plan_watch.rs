//! Watches the upgrade Plans of the system-upgrade-controller API, and resolves the release of each
//! Plan.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::{WatchStreamExt as _, watcher};
use percent_encoding::percent_decode_str;
use serde_json::json;
use system::Result;
use tokio::sync::Notify;
use tokio::time::Instant;
use updates_api::upgrade_plan::{
    FOREIGN_CONTROLLER, ObservedPlan, PlanProblem, PlanRelease, UpgradePlan, secret_digest,
};
use updates_api::{CaBundle, PlanNamespace};

use super::http_client::{error_causes, http_client};
use super::store::ObjectStore;

/// The interval between two queries of an upgrade Plan's channel URL. Matches the default of
/// system-upgrade-controller.
const POLL_INTERVAL: Duration = Duration::from_mins(15);
/// The interval between two queries of an upgrade Plan's channel URL that has returned only errors.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// An upgrade Plan, with either the resolved release or the reason why no release was resolved.
pub(super) type ReleasedPlan = (Arc<ObservedPlan>, Result<PlanRelease, PlanProblem>);

/// The watches of upgrade Plans and of the objects from which the Plans' releases are resolved.
pub(super) struct PlanWatch {
    plans: ObjectStore<ObservedPlan>,
    /// The digests of the Secrets in the namespace of the upgrade Plans, by Secret name.
    secrets: ObjectStore<String>,
    /// The desired number of replicas of the system-upgrade-controller Deployment.
    foreign_controllers: ObjectStore<i32>,
    channels: ChannelCache,
}

impl PlanWatch {
    /// Starts the watches of the upgrade Plans, the Secrets and the system-upgrade-controller
    /// Deployment in `namespace`. Each watch is restarted after a timeout of `seconds`.
    pub(super) fn start(
        client: &Client,
        namespace: &PlanNamespace,
        changed: &Arc<Notify>,
        seconds: u32,
    ) -> Self {
        let config = watcher::Config::default().timeout(seconds);
        let plans = ObjectStore::new();
        let secrets = ObjectStore::new();
        let foreign_controllers = ObjectStore::new();

        let kind = ApiResource::erase::<UpgradePlan>(&());
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace.as_str(), &kind);
        plans.follow_watch(
            "upgrade Plans",
            watcher::watcher(api, config.clone()).default_backoff(),
            |plan: &DynamicObject| ObservedPlan::from_object(json!(plan)),
            changed,
        );

        let api = Api::<Secret>::namespaced(client.clone(), namespace.as_str());
        secrets.follow_watch(
            "the Secrets of upgrade Plans",
            watcher::watcher(api, config.clone()).default_backoff(),
            secret_digest,
            changed,
        );

        let api = Api::<Deployment>::namespaced(client.clone(), namespace.as_str());
        let by_name = config.fields(&format!("metadata.name={FOREIGN_CONTROLLER}"));
        foreign_controllers.follow_watch(
            "the system-upgrade-controller Deployment",
            watcher::watcher(api, by_name).default_backoff(),
            |deployment: &Deployment| {
                deployment
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.replicas)
                    .unwrap_or(1)
            },
            changed,
        );

        Self {
            plans,
            secrets,
            foreign_controllers,
            channels: ChannelCache {
                known: Arc::default(),
                queried_at: HashMap::new(),
                changed: Arc::clone(changed),
            },
        }
    }

    /// Returns all upgrade Plans by name. Returns an empty map until all watches have listed their
    /// objects, and also while system-upgrade-controller runs and therefore owns the Plans.
    pub(super) fn current(
        &mut self,
        ca_bundle: Option<&CaBundle>,
    ) -> BTreeMap<String, ReleasedPlan> {
        let known = (
            self.plans.current_objects(),
            self.secrets.current_objects(),
            self.foreign_controllers.current_objects(),
        );
        let (Some(plans), Some(secrets), Some(foreign)) = known else {
            return BTreeMap::new();
        };
        if foreign.values().any(|replicas| **replicas > 0) {
            return BTreeMap::new();
        }

        let digests = secrets
            .iter()
            .map(|(name, digest)| (name.clone(), digest.to_string()))
            .collect();
        plans
            .into_iter()
            // Do not execute a Plan that is being deleted.
            .filter(|(_, plan)| !plan.is_being_deleted())
            .map(|(name, plan)| {
                let release = plan.release(&digests, |url| self.channels.latest(url, ca_bundle));
                (name, (plan, release))
            })
            .collect()
    }
}

/// The newest version in an upgrade Plan's channel, or the error from querying the channel.
type ChannelResult = Result<String, String>;

/// A cache of the latest results from the channel URLs of upgrade Plans.
struct ChannelCache {
    known: Arc<Mutex<HashMap<String, ChannelResult>>>,
    queried_at: HashMap<String, Instant>,
    changed: Arc<Notify>,
}

impl ChannelCache {
    /// Returns the cached result for an upgrade Plan's channel URL, or `None` until the first query
    /// has finished. Starts a refresh in the background if a refresh is due.
    fn latest(&mut self, url: &str, ca_bundle: Option<&CaBundle>) -> Option<ChannelResult> {
        let cached = {
            let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            known.get(url).cloned()
        };

        let interval = match cached {
            Some(Err(_)) => RETRY_INTERVAL,
            Some(Ok(_)) | None => POLL_INTERVAL,
        };

        if self
            .queried_at
            .get(url)
            .is_none_or(|at| at.elapsed() >= interval)
        {
            self.queried_at.insert(url.to_owned(), Instant::now());
            let known = Arc::clone(&self.known);
            let changed = Arc::clone(&self.changed);
            let url = url.to_owned();
            let ca_bundle = ca_bundle.cloned();

            tokio::spawn(async move {
                let result = newest_version(&url, ca_bundle.as_ref()).await;
                let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
                // An error does not replace the last successful result.
                if result.is_ok() || !known.get(&url).is_some_and(Result::is_ok) {
                    known.insert(url, result);
                }
                drop(known);
                changed.notify_one();
            });
        }

        cached
    }
}

/// Returns the newest version in an upgrade Plan's channel, which is the last path segment of the
/// URL to which the channel redirects. If the channel does not redirect, returns the last path
/// segment of the channel URL.
async fn newest_version(url: &str, ca_bundle: Option<&CaBundle>) -> ChannelResult {
    let client = http_client(ca_bundle).map_err(|e| e.chain())?;
    let response = client.get(url).send().await.map_err(error_causes)?;

    let status = response.status();
    let location = if status.is_redirection() {
        let location = response.headers().get(http::header::LOCATION);
        location.and_then(|location| location.to_str().ok())
    } else if status.is_success() {
        Some(url)
    } else {
        return Err(format!("the channel URL returned HTTP {status}"));
    };

    let path = location.unwrap_or_default().split(['?', '#']).next();
    let last = path.unwrap_or_default().trim_end_matches('/').rsplit('/');
    match last.into_iter().next() {
        // A plus sign in the version is percent-encoded as `%2B`.
        Some(version) if !version.is_empty() => Ok(percent_decode_str(version)
            .decode_utf8()
            .map_err(|e| e.to_string())?
            .into_owned()),
        _ => Err("the channel URL does not redirect to a version".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::http_client::tests::serve_responses;
    use super::*;

    #[tokio::test]
    async fn retries_a_failed_first_query_before_the_poll_interval() {
        kubernetes::install_tls_provider();
        let (url, _) = serve_responses(vec![(503, String::new()), (302, String::new())]).await;
        let mut cache = ChannelCache {
            known: Arc::default(),
            queried_at: HashMap::new(),
            changed: Arc::default(),
        };
        assert_eq!(cache.latest(&url, None), None);
        cache.changed.notified().await;

        let earlier = Instant::now().checked_sub(RETRY_INTERVAL).unwrap();
        cache.queried_at.insert(url.clone(), earlier);
        assert!(cache.latest(&url, None).unwrap().is_err());
        assert!(cache.queried_at[&url] > earlier);
        cache.changed.notified().await;
        assert_eq!(cache.latest(&url, None).unwrap().unwrap(), "elsewhere");
    }

    #[tokio::test]
    async fn resolves_a_channel_url_to_a_version() {
        kubernetes::install_tls_provider();
        // Every response has the header `Location: /elsewhere`.
        let (url, _) = serve_responses(vec![
            (302, String::new()),
            (200, String::new()),
            (503, String::new()),
        ])
        .await;
        let query =
            async || newest_version(&format!("{url}/v1-release/v1.37.2%2Bk3s1"), None).await;
        assert_eq!(query().await.unwrap(), "elsewhere");
        assert_eq!(query().await.unwrap(), "v1.37.2+k3s1");
        assert!(query().await.unwrap_err().contains("503"));
        assert!(!query().await.unwrap_err().contains("v1-release"));
    }
}
