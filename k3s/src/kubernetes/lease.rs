//! Mutual exclusion in a cluster, based on a Lease (`coordination.k8s.io/v1`). Operations share the
//! Lease `kube-system/smartup`, and are refused while another operation holds the Lease. A
//! candidate for leadership waits for a separate Lease.
//!
//! Every write includes the resource version, so only one of two concurrent writes succeeds. A
//! holder is considered dead if this process observes no change of the Lease for the lease
//! duration, measured on the local monotonic clock. The timestamps in the Lease do not affect the
//! expiry.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use derive_more::Display;
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams, Preconditions};
use kube::runtime::watcher::watch_object;
use system::{Error, Result};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::kubernetes::api_error::{describe_api_error, is_transient};

/// The time for which a Lease stays valid after its last observed change. The value is the default
/// of leader election in client-go, and exceeds the API downtime during a VIP failover.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The interval at which the holder renews the Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The interval for polling the Lease of another holder and for retrying a failed request.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// The identity of the Lease holder, which a refused operation shows in its error.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{operation} on {host} (pid {pid})")]
pub struct LeaseHolder {
    /// The name of the host on which the operation that holds the Lease runs.
    pub host: String,
    /// The ID of the process that runs the operation that holds the Lease.
    pub pid: u32,
    /// A description of the operation that holds the Lease, for example `remove h3`.
    pub operation: String,
}

/// The namespace and name of a Lease.
#[derive(Debug, Clone, Display)]
#[display("{namespace}/{name}")]
struct LeaseKey {
    namespace: String,
    name: String,
}

impl LeaseKey {
    /// Returns the key of the Lease that serializes cluster operations.
    fn operations() -> Self {
        Self {
            namespace: "kube-system".into(),
            name: "smartup".into(),
        }
    }
}

/// The status of a Lease, as observed by a process that does not hold the Lease.
#[derive(Debug, PartialEq)]
enum LeaseStatus {
    /// The Lease does not exist or has no holder.
    Free,
    /// The Lease has changed since the last observation, so the named holder is alive.
    Alive(String),
    /// The named holder has not been observed to renew the Lease, but the Lease has not expired.
    Unconfirmed(String),
    /// The Lease has not changed for a full lease duration.
    Expired,
}

/// The last observed spec of a Lease, and the time at which that spec was first observed. The
/// caller passes in the current time.
#[derive(Default)]
struct LeaseWatch(Option<(LeaseSpec, Instant)>);

impl LeaseWatch {
    fn observe(&mut self, lease: Option<&Lease>, now: Instant) -> LeaseStatus {
        let spec = lease.and_then(|l| l.spec.as_ref());
        let Some((spec, holder)) =
            spec.and_then(|s| Some((s, s.holder_identity.clone().filter(|h| !h.is_empty())?)))
        else {
            self.0 = None;
            return LeaseStatus::Free;
        };

        match &self.0 {
            Some((seen, since)) if seen == spec => {
                if now.saturating_duration_since(*since) >= lease_duration(spec) {
                    LeaseStatus::Expired
                } else {
                    LeaseStatus::Unconfirmed(holder)
                }
            }
            other => {
                let status = if other.is_some() {
                    LeaseStatus::Alive(holder)
                } else {
                    LeaseStatus::Unconfirmed(holder)
                };
                self.0 = Some((spec.clone(), now));
                status
            }
        }
    }

    /// Returns the time at which the last observed Lease expires. Returns `None` if no holder was
    /// observed.
    fn expires(&self) -> Option<Instant> {
        self.0
            .as_ref()
            .map(|(seen, since)| *since + lease_duration(seen))
    }
}

/// Returns the duration in the Lease, or [`LEASE_DURATION`] if the value is missing or not
/// positive.
fn lease_duration(spec: &LeaseSpec) -> Duration {
    let seconds = spec
        .lease_duration_seconds
        .and_then(|s| u64::try_from(s).ok())
        .filter(|s| *s > 0);
    seconds.map_or(LEASE_DURATION, Duration::from_secs)
}

/// Returns the Lease to write in order to acquire it for `holder`, based on the `existing` Lease.
/// `now` becomes the acquire time, which identifies this acquisition but does not affect the
/// expiry.
fn acquired_lease(existing: Option<Lease>, key: &LeaseKey, holder: &str, now: Timestamp) -> Lease {
    let mut object = existing.unwrap_or_else(|| Lease {
        metadata: ObjectMeta {
            name: Some(key.name.clone()),
            namespace: Some(key.namespace.clone()),
            ..ObjectMeta::default()
        },
        spec: None,
    });

    let transitions = object.spec.take().and_then(|s| s.lease_transitions);
    object.spec = Some(LeaseSpec {
        holder_identity: Some(holder.to_owned()),
        lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
        acquire_time: Some(MicroTime(now)),
        renew_time: Some(MicroTime(now)),
        lease_transitions: Some(transitions.map_or(0, |n| n.saturating_add(1))),
        ..LeaseSpec::default()
    });
    object
}

/// Returns the time for the timestamps in a Lease.
#[cfg_attr(
    not(test),
    expect(
        clippy::disallowed_methods,
        reason = "the timestamps do not affect the expiry"
    )
)]
pub(super) fn displayed_time() -> Timestamp {
    Timestamp::now()
}

/// Returns true if both Leases have the same holder and the same acquire time.
fn is_same_acquisition(a: &Lease, b: &Lease) -> bool {
    let acquisition = |o: &Lease| {
        o.spec
            .as_ref()
            .map(|s| (s.holder_identity.clone(), s.acquire_time.clone()))
    };
    acquisition(a) == acquisition(b)
}

fn holder_of(object: &Lease) -> String {
    object
        .spec
        .as_ref()
        .and_then(|s| s.holder_identity.clone())
        .unwrap_or_else(|| "unknown".into())
}

/// An acquired Lease, which permits changes to the cluster while [`ensure_held`](Self::ensure_held)
/// succeeds. A background task renews the Lease. [`release`](Self::release) deletes the Lease, and
/// dropping this value deletes the Lease in the background. If the process exits, the Lease expires
/// after 15 s.
#[derive(Debug)]
pub struct ClusterLease {
    held: Arc<HeldLease>,
    renewing: JoinHandle<()>,
    lost: CancellationToken,
    released: bool,
}

struct HeldLease {
    api: Api<Lease>,
    key: LeaseKey,
    /// The Lease object as of the last write.
    object: Mutex<Lease>,
}

impl fmt::Debug for HeldLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Held")
    }
}

/// An observer of the Lease for cluster operations, with which a caller can avoid disrupting a
/// server during an operation. An expired Lease that a dead operation left behind is ignored.
#[derive(Default)]
pub struct OperationWatch(LeaseWatch);

impl OperationWatch {
    /// Returns the holder identity of the operation in progress, or `None` if no operation is in
    /// progress.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects the request.
    pub async fn current_operation(&mut self, client: &Client) -> kube::Result<Option<String>> {
        let key = LeaseKey::operations();
        let api: Api<Lease> = Api::namespaced(client.clone(), &key.namespace);
        let found = api.get_opt(&key.name).await?;
        Ok(match self.0.observe(found.as_ref(), Instant::now()) {
            LeaseStatus::Free | LeaseStatus::Expired => None,
            LeaseStatus::Alive(holder) | LeaseStatus::Unconfirmed(holder) => Some(holder),
        })
    }
}

/// A candidate that tries to acquire a Lease.
struct Contender {
    api: Api<Lease>,
    key: LeaseKey,
    holder: String,
}

/// The result of an attempt to acquire a Lease.
enum ContendResult {
    /// The candidate has acquired the Lease.
    Acquired(ClusterLease),
    /// Another candidate wrote the Lease first. The next attempt observes the new holder.
    Conflict,
    /// The named holder has the Lease and is alive.
    Alive(String),
    /// The named holder has the Lease, but has not been observed to renew the Lease.
    Unconfirmed(String),
}

impl Contender {
    fn of(client: &Client, key: LeaseKey, holder: String) -> Self {
        Self {
            api: Api::namespaced(client.clone(), &key.namespace),
            key,
            holder,
        }
    }

    /// Acquires the Lease if the Lease is free or has expired.
    async fn try_acquire(&self, observer: &mut LeaseWatch) -> Result<ContendResult, kube::Error> {
        let Self { api, key, holder } = self;
        let found = api.get_opt(&key.name).await?;
        match observer.observe(found.as_ref(), Instant::now()) {
            LeaseStatus::Free | LeaseStatus::Expired => {}
            LeaseStatus::Alive(identity) => return Ok(ContendResult::Alive(identity)),
            LeaseStatus::Unconfirmed(identity) => return Ok(ContendResult::Unconfirmed(identity)),
        }

        let exists = found.is_some();
        let object = acquired_lease(found, key, holder, displayed_time());
        let written = if exists {
            api.replace(&key.name, &PostParams::default(), &object)
                .await
        } else {
            api.create(&PostParams::default(), &object).await
        };

        match written {
            Ok(object) => Ok(ContendResult::Acquired(ClusterLease::from_held(
                HeldLease {
                    api: api.clone(),
                    key: key.clone(),
                    object: Mutex::new(object),
                },
            ))),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(ContendResult::Conflict),
            Err(e) => Err(e),
        }
    }

    /// Waits until the Lease is free or has expired. If the watch fails, sleeps for one renewal
    /// interval instead, so that the caller polls.
    async fn wait_for_change(&self, watching: &Api<Lease>, observer: &mut LeaseWatch) {
        let mut changes = std::pin::pin!(watch_object(watching.clone(), &self.key.name));
        while let Some(expires) = observer.expires() {
            match timeout_at(expires, changes.next()).await {
                Ok(Some(Ok(lease))) => drop(observer.observe(lease.as_ref(), Instant::now())),
                Ok(Some(Err(_)) | None) => return sleep(RENEW_INTERVAL).await,
                Err(_) => return,
            }
        }
    }
}

/// The reason why the renewal of a Lease failed.
enum RenewError {
    /// The Lease is permanently lost, because another holder acquired the Lease or the Lease was
    /// deleted.
    Lost(String),
    /// An API request failed, so the state of the Lease is unknown.
    Unknown(kube::Error),
}

impl ClusterLease {
    /// Acquires the Lease for cluster operations. Retries transient API errors for one lease
    /// duration (15 s). Takes over an abandoned Lease after observing no renewal for one lease
    /// duration, and calls `report` with a progress message while waiting.
    ///
    /// # Errors
    /// Returns `Refused` with the name of the holder if another operation is in progress. Fails if
    /// the API is unavailable.
    pub async fn acquire(
        client: &Client,
        holder: &LeaseHolder,
        report: impl Fn(&str),
    ) -> Result<Self> {
        let contender = Contender::of(client, LeaseKey::operations(), holder.to_string());
        let mut observer = LeaseWatch::default();
        let started = Instant::now();

        loop {
            let attempt = match contender.try_acquire(&mut observer).await {
                // The VIP may be failing over to another server.
                Err(e) if is_transient(&e) && started.elapsed() < LEASE_DURATION => {
                    sleep(RETRY_PERIOD).await;
                    continue;
                }
                attempt => attempt.map_err(|e| acquire_error(&contender.key, &e))?,
            };

            match attempt {
                ContendResult::Acquired(lease) => return Ok(lease),
                ContendResult::Conflict => {}
                ContendResult::Alive(identity) => {
                    return Err(Error::refused(format!(
                        "another operation is in progress on this cluster: {identity}"
                    ))
                    .hint(format!(
                        "wait until the other smartup operation has finished, then run the \
                         command again. The holder of the Lease {} identifies the operation",
                        contender.key
                    )));
                }
                ContendResult::Unconfirmed(identity) => {
                    report(&format!(
                        "checking whether another operation is still in progress: {identity}"
                    ));
                    sleep(RETRY_PERIOD).await;
                }
            }
        }
    }

    /// Waits without a timeout until `holder` has acquired the named Lease, and retries after API
    /// errors. A released Lease is acquired immediately. The client `watching` must tolerate a
    /// minute without data. The leader must stop when [`until_lost`](Self::until_lost) returns.
    pub async fn acquire_leadership(
        client: &Client,
        watching: &Client,
        namespace: &str,
        name: &str,
        holder: &str,
    ) -> Self {
        let contender = Contender::of(
            client,
            LeaseKey {
                namespace: namespace.into(),
                name: name.into(),
            },
            holder.into(),
        );
        let watching = Api::namespaced(watching.clone(), namespace);
        let mut observer = LeaseWatch::default();

        loop {
            match contender.try_acquire(&mut observer).await {
                Ok(ContendResult::Acquired(lease)) => return lease,
                Ok(ContendResult::Conflict) => {}
                Ok(ContendResult::Alive(_) | ContendResult::Unconfirmed(_)) => {
                    contender.wait_for_change(&watching, &mut observer).await;
                }
                Err(e) => {
                    tracing::warn!(
                        "cannot read or acquire the Lease {}: {}",
                        contender.key,
                        describe_api_error(&e)
                    );
                    sleep(RENEW_INTERVAL).await;
                }
            }
        }
    }

    fn from_held(held: HeldLease) -> Self {
        let held = Arc::new(held);
        let renewed = Arc::clone(&held);
        let lost = CancellationToken::new();
        let lost_signal = lost.clone();

        let renewing = tokio::spawn(async move {
            let mut delay = RENEW_INTERVAL;
            let mut renewed_at = Instant::now();
            loop {
                sleep(delay).await;

                let mut renewal = std::pin::pin!(renewed.renew());
                // A request can hang until after the expiry, so signal the loss shortly before.
                let deadline = renewed_at + LEASE_DURATION - RETRY_PERIOD * 2;
                let result = if let Ok(result) = timeout_at(deadline, &mut renewal).await {
                    result
                } else {
                    lost_signal.cancel();
                    renewal.await
                };

                delay = match result {
                    Ok(()) => {
                        renewed_at = Instant::now();
                        RENEW_INTERVAL
                    }
                    Err(RenewError::Unknown(_)) => {
                        // Signal the loss before another candidate can acquire the Lease.
                        if renewed_at.elapsed() + RENEW_INTERVAL >= LEASE_DURATION {
                            lost_signal.cancel();
                        }
                        RETRY_PERIOD
                    }
                    Err(RenewError::Lost(_)) => {
                        lost_signal.cancel();
                        return;
                    }
                };
            }
        });

        Self {
            held,
            renewing,
            lost,
            released: false,
        }
    }

    /// Waits until the Lease is lost or about to expire. A Lease is about to expire if no renewal
    /// has succeeded for 10 s of the 15 s lease duration, or for 13 s while a request is pending.
    pub async fn until_lost(&self) {
        self.lost.cancelled().await;
    }

    /// Renews the Lease to verify that this process is still the holder. Call this function before
    /// each destructive step. Retries transient API errors for one lease duration (15 s).
    ///
    /// # Errors
    /// Returns `Refused` if another holder has acquired the Lease or the Lease was deleted. Fails
    /// if the API is unavailable.
    pub async fn ensure_held(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            match self.held.renew().await {
                Ok(()) => return Ok(()),
                Err(RenewError::Unknown(e))
                    if is_transient(&e) && started.elapsed() < LEASE_DURATION =>
                {
                    sleep(RETRY_PERIOD).await;
                }
                Err(RenewError::Unknown(e)) => {
                    return Err(Error::failed(format!(
                        "cannot renew the Lease {}: {}",
                        self.held.key,
                        describe_api_error(&e)
                    ))
                    .hint(
                        "run the command again when the API is available. Completed steps are not \
                         repeated",
                    ));
                }
                Err(RenewError::Lost(reason)) => {
                    return Err(Error::refused(format!(
                        "lost the Lease {}: {reason}",
                        self.held.key
                    ))
                    .hint(
                        "another smartup operation may be in progress. Check the cluster with \
                         `smartup status`, then run the command again to resume",
                    ));
                }
            }
        }
    }

    /// Stops the renewal and releases the Lease.
    pub async fn release(mut self) {
        self.released = true;
        self.renewing.abort();
        self.held.release().await;
    }
}

/// Returns the error for a Lease that could not be acquired because an API request failed.
fn acquire_error(key: &LeaseKey, e: &kube::Error) -> Error {
    crate::api_failure(&format!("cannot acquire the Lease {key}"), e)
        .hint("check the API with `smartup status`, then run the command again")
}

impl Drop for ClusterLease {
    fn drop(&mut self) {
        self.renewing.abort();
        if self.released {
            return;
        }
        // Without a runtime, the Lease is left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let held = Arc::clone(&self.held);
            runtime.spawn(async move { held.release().await });
        }
    }
}

impl HeldLease {
    async fn renew(&self) -> Result<(), RenewError> {
        let mut object = self.object.lock().await;
        loop {
            let mut next = object.clone();
            if let Some(spec) = next.spec.as_mut() {
                spec.renew_time = Some(MicroTime(displayed_time()));
            }

            match self
                .api
                .replace(&self.key.name, &PostParams::default(), &next)
                .await
            {
                Ok(written) => {
                    *object = written;
                    return Ok(());
                }
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                Err(e) => return Err(RenewError::Unknown(e)),
            }

            // The cause can be an earlier write whose response was lost, an annotation by another
            // client, or a new holder.
            match self
                .api
                .get_opt(&self.key.name)
                .await
                .map_err(RenewError::Unknown)?
            {
                Some(found) if is_same_acquisition(&found, &object) => *object = found,
                Some(found) => {
                    return Err(RenewError::Lost(format!(
                        "another operation acquired it: {}",
                        holder_of(&found)
                    )));
                }
                None => return Err(RenewError::Lost("the Lease was deleted".into())),
            }
        }
    }

    /// Deletes the Lease, unless another holder has acquired the Lease. If the deletion fails, the
    /// Lease is left to expire.
    async fn release(&self) {
        let object = self.object.lock().await;
        let mut version = object.metadata.resource_version.clone();

        loop {
            let preconditions = Preconditions {
                resource_version: version,
                uid: object.metadata.uid.clone(),
            };
            match self
                .api
                .delete(
                    &self.key.name,
                    &DeleteParams::default().preconditions(preconditions),
                )
                .await
            {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                _ => return,
            }

            // The conflict comes from a renewal that was canceled in flight, or from a new holder.
            match self.api.get_opt(&self.key.name).await {
                Ok(Some(found)) if is_same_acquisition(&found, &object) => {
                    version = found.metadata.resource_version;
                }
                _ => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use k3s_fake_api::{FakeApi, status};
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use system::ErrorKind;

    use super::*;

    const PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/smartup";

    fn holder(host: &str) -> LeaseHolder {
        LeaseHolder {
            host: host.into(),
            pid: 42,
            operation: "remove h3".into(),
        }
    }

    async fn take(api: &FakeApi, host: &str) -> Result<ClusterLease> {
        ClusterLease::acquire(&api.client(), &holder(host), |_| ()).await
    }

    fn current_holder(api: &FakeApi) -> Value {
        api.get(PATH)
            .map_or(Value::Null, |l| l["spec"]["holderIdentity"].clone())
    }

    #[tokio::test(start_paused = true)]
    async fn refuses_a_second_operation_until_the_lease_is_released() {
        let api = FakeApi::default();
        let first = take(&api, "h1").await.unwrap();
        let started = Instant::now();
        let e = take(&api, "h2").await.unwrap_err();
        insta::assert_snapshot!(e.message, @"another operation is in progress on this cluster: remove h3 on h1 (pid 42)");
        assert_eq!(e.kind, ErrorKind::Refused);
        assert!(
            started.elapsed() <= RENEW_INTERVAL + RETRY_PERIOD,
            "{:?}",
            started.elapsed()
        );
        first.ensure_held().await.unwrap();
        first.release().await;
        assert!(api.paths().is_empty(), "the Lease is deleted");
        let started = Instant::now();
        take(&api, "h2").await.unwrap().ensure_held().await.unwrap();
        assert!(started.elapsed() < RETRY_PERIOD);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_an_operation_until_its_lease_is_released_or_expires() {
        let api = FakeApi::default();
        let mut watch = OperationWatch::default();
        let mut seen = async || watch.current_operation(&api.client()).await.unwrap();
        assert_eq!(seen().await, None);
        let lease = take(&api, "h1").await.unwrap();
        sleep(LEASE_DURATION * 2).await;
        assert!(seen().await.unwrap().contains("h1"));
        lease.release().await;
        assert_eq!(seen().await, None);

        let lease = take(&api, "h2").await.unwrap();
        lease.renewing.abort();
        assert!(seen().await.is_some());
        sleep(LEASE_DURATION).await;
        assert_eq!(seen().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_lease_releases_it() {
        let api = FakeApi::default();
        drop(take(&api, "h1").await.unwrap());
        while !api.paths().is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn takes_over_an_abandoned_lease_regardless_of_its_timestamps() {
        for renewed in ["1999-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"] {
            let api = FakeApi::default();
            let spec = json!({ "holderIdentity": "gone", "leaseDurationSeconds": 15, "renewTime": renewed, "acquireTime": renewed, "leaseTransitions": 4 });
            api.put(PATH, json!({ "spec": spec }));
            let (started, messages) = (Instant::now(), RefCell::new(Vec::new()));
            let lease = ClusterLease::acquire(&api.client(), &holder("h2"), |text| {
                messages.borrow_mut().push(text.to_owned());
            })
            .await
            .unwrap();
            assert!(
                (15..17).contains(&started.elapsed().as_secs()),
                "{:?}",
                started.elapsed()
            );
            assert_eq!(current_holder(&api), "remove h3 on h2 (pid 42)");
            assert_eq!(api.get(PATH).unwrap()["spec"]["leaseTransitions"], 5);
            assert_eq!(
                messages.borrow()[0],
                "checking whether another operation is still in progress: gone"
            );
            lease.ensure_held().await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_holder_detects_the_loss_of_the_lease() {
        let api = FakeApi::default();
        let first = take(&api, "h1").await.unwrap();
        // Simulate a frozen process, which does not renew the Lease.
        first.renewing.abort();
        let second = take(&api, "h2").await.unwrap();
        let e = first.ensure_held().await.unwrap_err();
        insta::assert_snapshot!(e.message, @"lost the Lease kube-system/smartup: another operation acquired it: remove h3 on h2 (pid 42)");
        assert_eq!(e.kind, ErrorKind::Refused);
        first.release().await;
        second.ensure_held().await.unwrap();
        api.remove(PATH);
        let e = second.ensure_held().await.unwrap_err();
        assert_eq!(
            e.message,
            "lost the Lease kube-system/smartup: the Lease was deleted"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_concurrent_candidate_acquires_the_lease() {
        let api = FakeApi::default();
        let (a, b) = tokio::join!(take(&api, "h1"), take(&api, "h2"));
        assert_eq!([a.is_ok(), b.is_ok()].iter().filter(|ok| **ok).count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn tolerates_a_lost_renewal_response_and_a_foreign_annotation() {
        let api = FakeApi::default();
        let lease = take(&api, "h1").await.unwrap();
        let mut lose = true;
        api.on(move |objects, request| {
            if request.method == "PUT" && std::mem::take(&mut lose) {
                objects.change(PATH, |l| l["spec"] = request.body["spec"].clone());
                return Some(status(504, "the response was lost"));
            }
            None
        });
        lease.ensure_held().await.unwrap();
        api.change(PATH, |l| l["metadata"]["annotations"] = json!({ "a": "b" }));
        lease.ensure_held().await.unwrap();
        api.change(PATH, |l| l["metadata"]["annotations"] = json!({ "a": "c" }));
        lease.release().await;
        assert!(api.paths().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_an_unavailable_api_until_the_timeout() {
        let api = FakeApi::default();
        let lease = take(&api, "h1").await.unwrap();
        let available_at = Instant::now() + Duration::from_secs(10);
        api.on(move |_, _| (Instant::now() < available_at).then(|| status(503, "no leader")));
        lease.ensure_held().await.unwrap();
        api.fail("PUT", PATH, 503);
        let e = lease.ensure_held().await.unwrap_err();
        assert_eq!(
            e.message,
            "cannot renew the Lease kube-system/smartup: injected test failure"
        );
        assert_eq!(e.kind, ErrorKind::Failed);
    }

    #[tokio::test(start_paused = true)]
    async fn a_candidate_takes_over_when_the_leader_releases_or_dies() {
        const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/n/leases/l";
        let api = FakeApi::default();
        let lead = |name: &'static str| {
            let client = api.client();
            async move { ClusterLease::acquire_leadership(&client, &client, "n", "l", name).await }
        };
        let first = lead("a").await;
        assert_eq!(api.get(LEASE).unwrap()["spec"]["holderIdentity"], "a");
        let (second, started) = (tokio::spawn(lead("b")), Instant::now());
        sleep(Duration::from_secs(100)).await;
        assert!(!second.is_finished(), "the first leader is alive");
        first.release().await;
        let second = second.await.unwrap();
        assert!(
            started.elapsed() <= Duration::from_secs(101),
            "a released Lease is acquired immediately: {:?}",
            started.elapsed()
        );
        let (third, started) = (tokio::spawn(lead("c")), Instant::now());
        second.renewing.abort();
        let third = third.await.unwrap();
        assert!(
            (10..=20).contains(&started.elapsed().as_secs()),
            "{:?}",
            started.elapsed()
        );
        // If the watch is forbidden, the candidate polls the Lease.
        api.on(|_, request| {
            request
                .query
                .contains("fieldSelector")
                .then(|| status(403, "forbidden"))
        });
        let (fourth, started) = (tokio::spawn(lead("d")), Instant::now());
        third.release().await;
        fourth.await.unwrap();
        assert!(
            started.elapsed() <= 2 * RENEW_INTERVAL,
            "{:?}",
            started.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_candidate_watches_instead_of_polling() {
        let api = FakeApi::default();
        let client = api.client();
        let first = ClusterLease::acquire_leadership(&client, &client, "n", "l", "a").await;
        let second = tokio::spawn(async move {
            ClusterLease::acquire_leadership(&client, &client, "n", "l", "b").await
        });
        sleep(Duration::from_secs(10)).await;
        let gets = || {
            api.requests()
                .iter()
                .filter(|request| request.starts_with("GET ") && request.ends_with("/l"))
                .count()
        };
        let before = gets();
        sleep(Duration::from_secs(600)).await;
        assert_eq!(gets(), before, "the watch reports the Lease renewals");
        assert!(!second.is_finished());
        first.release().await;
        second.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn notifies_a_leader_that_cannot_renew_before_the_lease_expires() {
        let api = FakeApi::default();
        let client = api.client();
        let lease =
            ClusterLease::acquire_leadership(&client, &client, "kube-system", "smartup", "a").await;
        let started = Instant::now();
        sleep(Duration::from_secs(60)).await;
        api.fail("PUT", PATH, 503);
        lease.until_lost().await;
        let after = started.elapsed().as_secs() - 60;
        assert!(after < LEASE_DURATION.as_secs(), "{after} s");
        let client = FakeApi::default().client();
        let lease =
            ClusterLease::acquire_leadership(&client, &client, "kube-system", "smartup", "a").await;
        assert!(
            tokio::time::timeout(Duration::from_secs(60), lease.until_lost())
                .await
                .is_err(),
            "a leader that renews the Lease stays the leader"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn signals_the_loss_before_the_expiry_if_a_renewal_hangs() {
        let api = FakeApi::default();
        let lease = take(&api, "h1").await.unwrap();
        // A renewal waits for this lock, so the renewal never finishes.
        let _blocked = lease.held.object.lock().await;
        let before_expiry = Instant::now() + LEASE_DURATION - RETRY_PERIOD;
        timeout_at(before_expiry, lease.until_lost()).await.unwrap();
    }

    /// An action of one of three candidates for the Lease, or a delay in seconds.
    #[derive(Debug, Clone, Copy)]
    enum Action {
        Take(usize),
        Freeze(usize),
        Check(usize),
        End(usize),
        Wait(u64),
    }

    fn act() -> impl Strategy<Value = Action> {
        let index = 0_usize..3;
        prop_oneof![
            4 => index.clone().prop_map(Action::Take),
            2 => index.clone().prop_map(Action::Freeze),
            3 => index.clone().prop_map(Action::Check),
            1 => index.prop_map(Action::End),
            1 => (0_u64..40).prop_map(Action::Wait),
        ]
    }

    /// Runs the actions and compares the results with a model. In the model, the last candidate
    /// that acquired the Lease is the holder, and only a frozen holder can lose the Lease.
    async fn play(acts: Vec<Action>) {
        let api = FakeApi::default();
        let mut leases: [Option<ClusterLease>; 3] = [None, None, None];
        let mut owner: Option<(usize, bool)> = None;
        for act in acts {
            match act {
                Action::Take(index) if leases[index].is_none() => {
                    let taken = take(&api, &format!("h{index}")).await;
                    assert_eq!(
                        taken.is_ok(),
                        owner.is_none_or(|(_, frozen)| frozen),
                        "{index}: {:?}",
                        taken.err()
                    );
                    if let Ok(lease) = taken {
                        leases[index] = Some(lease);
                        owner = Some((index, false));
                    }
                }
                Action::Freeze(index) => {
                    if let Some(lease) = &leases[index] {
                        lease.renewing.abort();
                    }
                    owner = owner.map(|(holder_index, frozen)| {
                        (holder_index, frozen || holder_index == index)
                    });
                }
                Action::Check(index) => {
                    if let Some(lease) = &leases[index] {
                        assert_eq!(
                            lease.ensure_held().await.is_ok(),
                            owner.is_some_and(|(holder_index, _)| holder_index == index),
                            "{index}"
                        );
                    }
                }
                Action::End(index) => {
                    if let Some(lease) = leases[index].take() {
                        lease.release().await;
                        owner = owner.filter(|(holder_index, _)| *holder_index != index);
                    }
                }
                Action::Wait(seconds) => sleep(Duration::from_secs(seconds)).await,
                Action::Take(_) => {}
            }
            assert_eq!(
                current_holder(&api).is_null(),
                owner.is_none(),
                "only the holder can release the Lease"
            );
        }
    }

    fn object(version: u64, held: bool) -> Lease {
        let spec = LeaseSpec {
            holder_identity: held.then(|| "x".into()),
            lease_duration_seconds: Some(15),
            lease_transitions: i32::try_from(version).ok(),
            ..LeaseSpec::default()
        };
        Lease {
            spec: Some(spec),
            ..Lease::default()
        }
    }

    #[test]
    fn an_invalid_lease_duration_falls_back_to_the_default() {
        for seconds in [None, Some(0), Some(-3)] {
            assert_eq!(
                lease_duration(&LeaseSpec {
                    lease_duration_seconds: seconds,
                    ..LeaseSpec::default()
                }),
                LEASE_DURATION
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_lease_has_at_most_one_holder(acts in prop::collection::vec(act(), 1..25)) {
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(play(acts));
        }
    }

    proptest! {
        /// A Lease expires if and only if a full lease duration has passed since the last observed
        /// change.
        #[test]
        fn only_an_unchanged_lease_expires(observations in prop::collection::vec((1_u64..8, prop::bool::weighted(0.1)), 1..30)) {
            let (mut observer, start) = (LeaseWatch::default(), Instant::now());
            let (mut now, mut version, mut changed) = (0, 0, 0);
            prop_assert_eq!(observer.observe(Some(&object(0, true)), start), LeaseStatus::Unconfirmed("x".into()));
            for (seconds, renewed) in observations {
                now += seconds;
                version += u64::from(renewed);
                let actual = observer.observe(Some(&object(version, true)), start + Duration::from_secs(now));
                if renewed {
                    changed = now;
                }
                let expected = match (renewed, now - changed) {
                    (true, _) => LeaseStatus::Alive("x".into()),
                    (_, 15..) => LeaseStatus::Expired,
                    _ => LeaseStatus::Unconfirmed("x".into()),
                };
                prop_assert_eq!(actual, expected);
            }
            prop_assert_eq!(observer.observe(Some(&object(version, false)), start), LeaseStatus::Free);
            prop_assert_eq!(observer.observe(None, start), LeaseStatus::Free);
        }
    }
}
