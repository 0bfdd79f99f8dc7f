//! The addresses of the servers that are about to join.
//!
//! A joining server connects to etcd before its Node exists, and the node filter allows only Nodes
//! and the local subnet to reach etcd. The filters of the servers therefore also allow the
//! addresses in the `ConfigMap` `kube-system/smartup-joining-servers`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{ListParams, PostParams};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt as _, reflector};
use kube::{Api, Client};
use kubernetes::{api_failure, is_transient};
use serde_json::Value;
use system::{Result, RetryPolicy};

use crate::K3sHost;
use crate::api::client::watch_client;
use crate::api::node_addresses::{WATCH_TIMEOUT_SECONDS, node_addresses};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "smartup-joining-servers";
/// The key in the `ConfigMap` of joining servers. The value is a JSON object that maps each
/// admitted address to its expiry time (RFC 3339).
const KEY: &str = "servers";
const ADMISSION_TTL: SignedDuration = SignedDuration::from_hours(24);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A map from the address of each joining server to the time at which its permission to reach etcd
/// expires.
type Admissions = BTreeMap<IpAddr, Timestamp>;

/// Allows each of the `addresses` that belongs to no Node to reach etcd for 24 hours after
/// `now`, and drops expired entries. Writes nothing if every address belongs to a Node.
///
/// # Errors
/// Fails if the API rejects a request, or if conflicts or transient errors last for 60 s.
pub async fn admit_servers(client: &Client, addresses: &[IpAddr], now: Timestamp) -> Result<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let attempt = || try_admit(client, addresses, now);
    RetryPolicy::every(RETRY_INTERVAL)
        .with_timeout(RETRY_TIMEOUT)
        .run(attempt, is_retryable)
        .await
        .map_err(|e| {
            let message = format!("cannot add the new servers to ConfigMap {NAMESPACE}/{NAME}");
            api_failure(&message, &e)
                .hint("check the Kubernetes API with `smartup status`, then run the command again")
        })
}

/// Returns true for a transient error, a conflict or a 404. A new API server returns 404 until the
/// namespace has been created.
fn is_retryable(error: &kube::Error) -> bool {
    is_transient(error)
        || matches!(error, kube::Error::Api(status) if [404, 409].contains(&status.code))
}

async fn try_admit(client: &Client, addresses: &[IpAddr], now: Timestamp) -> kube::Result<()> {
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await?
        .items;
    let registered: Vec<IpAddr> = nodes.iter().flat_map(node_addresses).collect();
    let mut joining = addresses.to_vec();
    joining.retain(|address| !registered.contains(address));
    if joining.is_empty() {
        return Ok(());
    }

    let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let existing = api.get_opt(NAME).await?;
    let exists = existing.is_some();
    let mut config_map = existing.unwrap_or_default();

    let mut admissions = parse_admissions(&config_map);
    admissions.retain(|_, expiry| *expiry > now);
    admissions.extend(joining.iter().map(|ip| (*ip, now + ADMISSION_TTL)));

    config_map.metadata.name = Some(NAME.to_owned());
    config_map.data = Some(BTreeMap::from([(KEY.to_owned(), to_json(&admissions))]));

    let params = PostParams::default();
    if exists {
        api.replace(NAME, &params, &config_map).await?;
    } else {
        api.create(&params, &config_map).await?;
    }
    Ok(())
}

/// Returns the admitted addresses and their expiry times from the `ConfigMap` of joining servers. A
/// missing or malformed value admits no address.
fn parse_admissions(config_map: &ConfigMap) -> Admissions {
    let text = config_map.data.as_ref().and_then(|data| data.get(KEY));
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

fn to_json(admissions: &Admissions) -> String {
    let entries = admissions
        .iter()
        .map(|(address, expiry)| (address.to_string(), Value::from(expiry.to_string())));
    Value::Object(entries.collect()).to_string()
}

/// Watches the addresses of joining servers that may reach etcd, with their expiry times. The
/// stream yields the current entries first, which are empty without the `ConfigMap`, and ends at
/// the first error. The entries can include expired addresses.
///
/// # Errors
/// Fails if the kubeconfig is missing or invalid.
pub async fn watch_joining_servers(
    k3s: &K3sHost,
    kubeconfig: &Path,
) -> Result<impl Stream<Item = BTreeMap<IpAddr, Timestamp>> + use<>> {
    Ok(watch_admissions(watch_client(k3s, kubeconfig).await?))
}

fn watch_admissions(client: Client) -> impl Stream<Item = Admissions> {
    let (store, writer) = reflector::store::<ConfigMap>();
    let config = watcher::Config::default()
        .fields(&format!("metadata.name={NAME}"))
        .timeout(WATCH_TIMEOUT_SECONDS);
    watcher::watcher(Api::<ConfigMap>::namespaced(client, NAMESPACE), config)
        .reflect(writer)
        .inspect_err(|e| tracing::warn!("cannot watch ConfigMap {NAMESPACE}/{NAME}: {e}"))
        .take_while(|event| std::future::ready(event.is_ok()))
        .filter_map(move |event| {
            let is_complete = matches!(
                event,
                Ok(Event::InitDone | Event::Apply(_) | Event::Delete(_))
            );
            let current = is_complete.then(|| {
                store
                    .state()
                    .pop()
                    .as_deref()
                    .map_or_default(parse_admissions)
            });
            std::future::ready(current)
        })
}

#[cfg(test)]
mod format_tests;

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    const PATH: &str = "/api/v1/namespaces/kube-system/configmaps/smartup-joining-servers";

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    /// Returns a fake API with a single Node, which has `address(1)`.
    fn api_with_a_node() -> FakeApi {
        let fake = FakeApi::default();
        let addresses = json!([{ "type": "InternalIP", "address": "10.0.0.1" }]);
        let node = json!({ "status": { "addresses": addresses } });
        fake.put("/api/v1/nodes/h1", node);
        fake
    }

    fn stored(fake: &FakeApi) -> Admissions {
        parse_admissions(&serde_json::from_value(fake.get(PATH).unwrap()).unwrap())
    }

    #[tokio::test]
    async fn a_node_needs_no_admission() {
        let fake = api_with_a_node();
        admit_servers(&fake.client(), &[address(1)], Timestamp::now())
            .await
            .unwrap();
        assert!(fake.changes().is_empty());
    }

    #[tokio::test]
    async fn a_new_admission_drops_only_the_expired_entries() {
        let fake = api_with_a_node();
        let client = fake.client();
        let at = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        for (hours, host) in [(0, 2), (1, 3), (24, 4)] {
            let addresses = [address(1), address(host)];
            try_admit(&client, &addresses, at(hours)).await.unwrap();
        }
        let expected = BTreeMap::from([(address(3), at(25)), (address(4), at(48))]);
        assert_eq!(stored(&fake), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn conflicts_are_retried_and_denials_are_not() {
        let fake = api_with_a_node();
        let mut codes = [404, 409, 503].into_iter();
        fake.on(move |_, request| {
            if request.method != "POST" {
                return None;
            }
            Some(kubernetes_fake_api::status(codes.next()?, "try again"))
        });
        admit_servers(&fake.client(), &[address(2)], Timestamp::now())
            .await
            .unwrap();
        assert!(stored(&fake).contains_key(&address(2)));

        fake.fail("PUT", PATH, 403);
        let writes = fake.changes().len();
        assert!(
            admit_servers(&fake.client(), &[address(3)], Timestamp::now())
                .await
                .is_err()
        );
        assert_eq!(fake.changes().len(), writes + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_watch_starts_empty_and_reports_an_admission() {
        let fake = api_with_a_node();
        let mut changes = std::pin::pin!(watch_admissions(fake.client()));
        assert_eq!(changes.next().await, Some(Admissions::new()));
        admit_servers(&fake.client(), &[address(2)], Timestamp::now())
            .await
            .unwrap();
        assert_eq!(changes.next().await, Some(stored(&fake)));
    }
}
