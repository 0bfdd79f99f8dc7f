//! Hands over the work of a server at every planned stop of k3s, including a reboot. k3s closes etcd
//! first, so its components can neither deregister the API server nor release their Leases.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k3s::K3sHost;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use kubernetes::api_failure;
use serde::{Deserialize, Serialize};
use serde_json::json;
use system::{Context as _, Error, FileStep, LoadDropInsStep, Result, RetryPolicy, StepPlan};
use templates::health::HandoverDropIn;
use tokio::time::{sleep, timeout};

use super::admin_client;
use super::api_endpoints::{ApiEndpoints, etcd_client};

/// The file in which [`before_stop`] leaves a [`PlannedStop`] for [`after_stop`].
const RECORD: &str = "/run/smartup-planned-stop.json";
/// The longest time by which each part of the handover delays the stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(8);
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that kube-proxy needs to apply a change. Its `--iptables-min-sync-period` is 1 s.
const PROPAGATION_DELAY: Duration = Duration::from_millis(1500);
/// The delay between two attempts, for example after a conflicting write.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time without a renewal after which the holder of a Lease has exited. Leaders renew every 2 s.
const RENEWAL_TIMEOUT: SignedDuration = SignedDuration::from_millis(2500);
/// The Leases in `kube-system` that the k3s process holds.
const LEADER_LEASES: [&str; 5] = [
    "kube-scheduler",
    "kube-controller-manager",
    "k3s-cloud-controller-manager",
    "k3s",
    "k3s-etcd",
];

/// The facts that the handover needs after the local API server has stopped.
#[derive(Serialize, Deserialize)]
struct PlannedStop {
    name: String,
    addresses: Vec<IpAddr>,
    /// The API servers on the other hosts.
    others: Vec<SocketAddr>,
}

/// Returns the steps that make `k3s_unit` run the handover with `binary`. No step restarts k3s.
///
/// # Errors
/// Fails if the drop-in cannot be rendered.
pub(crate) fn plan(binary: &str, k3s_unit: &str) -> Result<StepPlan> {
    // The name sorts after the drop-in for load balancers, whose delay must come first.
    let path = format!("/etc/systemd/system/{k3s_unit}.d/20-smartup-handover.conf");

    let mut plan = StepPlan::default();
    plan.push(FileStep::new(&path, HandoverDropIn { binary }.render()?));
    plan.push(LoadDropInsStep::new(k3s_unit, path));
    Ok(plan)
}

/// Withdraws this server from the `kubernetes` Service, and waits until kube-proxy has noticed.
/// Does nothing on the only API server.
///
/// # Errors
/// Fails if the local API server is unavailable, or after 8 s. k3s then stops without a handover.
pub async fn before_stop(k3s: &K3sHost) -> Result<()> {
    let action = "withdraw this server from the kubernetes Service";
    within_timeout(action, Box::pin(withdraw_before_stop(k3s))).await
}

async fn withdraw_before_stop(k3s: &K3sHost) -> Result<()> {
    let client = admin_client(k3s, None).await?;
    let endpoints = read_promptly(&client).await?;
    let name = k3s.node_name()?.to_string();
    let node = Api::<Node>::all(client.clone())
        .get(&name)
        .await
        .map_err(|e| api_failure(&format!("cannot read Node {name}"), &e))?;

    let addresses = k3s::node_addresses(&node);
    let others = endpoints.servers_except(&addresses);
    if others.is_empty() {
        return Ok(());
    }
    let stop = PlannedStop {
        name,
        addresses,
        others,
    };
    let context = format!("cannot write {RECORD}");
    let record = serde_json::to_vec(&stop).context(&context)?;
    k3s.fs.write(RECORD, record).context(context)?;

    // The API server registers itself every 10 s, which can happen during the first delay.
    while withdraw(k3s, &client, &stop).await? {
        sleep(PROPAGATION_DELAY).await;
    }
    Ok(())
}

/// Releases the leader Leases of this server through another API server, so that the other servers
/// do not wait for the Leases to expire. Does nothing unless [`before_stop`] has run.
///
/// # Errors
/// Fails if no other API server responds within 8 s. The Leases then expire as usual.
pub async fn after_stop(k3s: &K3sHost) -> Result<()> {
    let Some(record) = k3s.fs.read_text(RECORD)? else {
        return Ok(());
    };
    k3s.fs.remove_file(RECORD)?;
    let stop: PlannedStop =
        serde_json::from_str(&record).context(format!("cannot parse {RECORD}"))?;

    let through_any_server = async {
        let mut outcome = Ok(());
        for server in &stop.others {
            outcome = release_through(k3s, *server, &stop).await;
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    };
    let action = "release the leader Leases of this server";
    within_timeout(action, Box::pin(through_any_server)).await
}

async fn release_through(k3s: &K3sHost, server: SocketAddr, stop: &PlannedStop) -> Result<()> {
    let client = admin_client(k3s, Some(&format!("https://{server}"))).await?;
    read_promptly(&client).await?;

    let hostname = k3s.hostname();
    // Servers that share a hostname need other node names, and their clocks can differ.
    let now = stop.name.eq_ignore_ascii_case(&hostname).then(|| k3s.now());
    let (released, withdrawn) = tokio::join!(
        release_leases(&client, &hostname, now),
        withdraw_after_stop(k3s, &client, stop),
    );
    released.and(withdrawn)
}

/// Undoes a registration that the API server has made just before it stopped. Such a registration
/// can exist only in etcd, until another API server copies the address to the Service.
async fn withdraw_after_stop(k3s: &K3sHost, client: &Client, stop: &PlannedStop) -> Result<()> {
    let etcd = etcd_client(k3s, &stop.others)?;
    let addresses: BTreeSet<IpAddr> = stop.addresses.iter().copied().collect();
    for address in addresses {
        etcd.deregister_api_server(address).await?;
    }

    withdraw(k3s, client, stop).await.map(drop)
}

/// Reads the endpoints. Fails early without an etcd quorum, for example while all servers stop.
async fn read_promptly(client: &Client) -> Result<ApiEndpoints> {
    timeout(FIRST_READ_TIMEOUT, ApiEndpoints::read(client))
        .await
        .context("the API does not respond")?
}

/// Withdraws the stopping server. Returns false if the server was not an endpoint.
async fn withdraw(k3s: &K3sHost, client: &Client, stop: &PlannedStop) -> Result<bool> {
    let attempt = || async {
        let endpoints = ApiEndpoints::read(client).await?;
        endpoints.withdraw(k3s, client, &stop.addresses, &[]).await
    };
    let retries = RetryPolicy::attempts(3, RETRY_DELAY);
    retries.run(attempt, |_| true).await
}

/// Releases the leader Leases that the stopped k3s on `hostname` has left behind. `now` is `None`
/// if the renewal times may come from another clock. Each release then waits for the whole
/// [`RENEWAL_TIMEOUT`].
async fn release_leases(client: &Client, hostname: &str, now: Option<Timestamp>) -> Result<()> {
    let api = Api::<Lease>::namespaced(client.clone(), "kube-system");
    let releases = LEADER_LEASES.map(async |name| {
        release_lease(&api, name, hostname, now)
            .await
            .map_err(|e| api_failure(&format!("cannot release Lease {name}"), &e))
    });
    futures::future::join_all(releases)
        .await
        .into_iter()
        .collect()
}

async fn release_lease(
    api: &Api<Lease>,
    name: &str,
    hostname: &str,
    now: Option<Timestamp>,
) -> kube::Result<()> {
    let Some(lease) = api.get_opt(name).await? else {
        return Ok(());
    };
    let spec = lease.spec.unwrap_or_default();
    // The identity is either `HOSTNAME` or `HOSTNAME_UUID`.
    let holder = spec.holder_identity.unwrap_or_default();
    if holder.rsplit_once('_').map_or(&*holder, |(host, _)| host) != hostname {
        return Ok(());
    }

    // Another server can have the same hostname. Its next renewal makes the release fail.
    let age = now
        .zip(spec.renew_time)
        .map_or_default(|(now, time)| now.duration_since(time.0))
        .clamp(SignedDuration::ZERO, RENEWAL_TIMEOUT);
    sleep((RENEWAL_TIMEOUT - age).unsigned_abs()).await;

    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": lease.metadata.resource_version},
        "spec": {"holderIdentity": ""},
    }));
    match api.patch(name, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        outcome => outcome.map(drop),
    }
}

async fn within_timeout(action: &str, work: impl Future<Output = Result<()>>) -> Result<()> {
    let outcome = timeout(HANDOVER_TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(Error::failed("the API did not respond in time")));
    outcome.map_err(|error| error.within(format!("cannot {action}")))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

    fn now() -> Timestamp {
        "2026-01-01T00:01:00Z".parse().unwrap()
    }

    fn hold(api: &FakeApi, name: &str, holder: &str, second: u32) {
        let renewed = format!("2026-01-01T00:00:{second:02}.000000Z");
        let spec = json!({"holderIdentity": holder, "renewTime": renewed});
        api.put(&format!("{LEASES}/{name}"), json!({ "spec": spec }));
    }

    fn holder(api: &FakeApi, name: &str) -> serde_json::Value {
        api.get(&format!("{LEASES}/{name}")).unwrap()["spec"]["holderIdentity"].clone()
    }

    #[tokio::test]
    async fn a_stopped_server_is_deregistered_even_if_the_service_does_not_list_it() {
        let api = FakeApi::default();
        let endpoints = json!([{"addresses": ["10.0.0.12"]}]);
        api.put(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes",
            json!({"addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 6443}]}),
        );
        let stop = PlannedStop {
            name: "h1".into(),
            addresses: vec!["10.0.0.11".parse().unwrap()],
            others: vec!["10.0.0.12:6443".parse().unwrap()],
        };

        // This host has no etcd credentials, so an attempt to deregister the server is an error.
        let (k3s, client) = (K3sHost::at("/nonexistent"), api.client());
        assert!(!withdraw(&k3s, &client, &stop).await.unwrap());
        let error = withdraw_after_stop(&k3s, &client, &stop).await.unwrap_err();
        assert!(error.message.contains("tls/etcd"), "{}", error.message);
    }

    #[tokio::test(start_paused = true)]
    async fn releases_only_the_leader_leases_of_this_host() {
        let api = FakeApi::default();
        hold(&api, "kube-scheduler", "h1_0b7c", 50);
        hold(&api, "k3s", "h1", 50);
        hold(&api, "kube-controller-manager", "h10_0b7c", 50);
        hold(&api, "a-pod-on-the-host-network", "h1_0b7c", 50);

        release_leases(&api.client(), "h1", Some(now()))
            .await
            .unwrap();

        assert_eq!(holder(&api, "kube-scheduler"), "");
        assert_eq!(holder(&api, "k3s"), "");
        assert_eq!(api.changes().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_server_with_the_same_hostname_keeps_its_lease() {
        // In the second case, the clock of the other server is almost a minute behind.
        for (now, second) in [(Some(now()), 59), (None, 1)] {
            let api = FakeApi::default();
            hold(&api, "kube-scheduler", "localhost_0b7c", second);
            let renew = async {
                sleep(Duration::from_secs(1)).await;
                hold(&api, "kube-scheduler", "localhost_0b7c", second);
            };

            let client = api.client();
            let (outcome, ()) = tokio::join!(release_leases(&client, "localhost", now), renew);

            outcome.unwrap();
            assert_eq!(holder(&api, "kube-scheduler"), "localhost_0b7c");
        }
    }
}
