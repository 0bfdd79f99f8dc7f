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

use crate::api_error::{describe_api_error, is_transient};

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

#[derive(Debug, Clone, Display)]
#[display("{namespace}/{name}")]
struct LeaseKey {
    namespace: String,
    name: String,
}

impl LeaseKey {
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
    spec.lease_duration_seconds
        .and_then(|s| u64::try_from(s).ok())
        .filter(|s| *s > 0)
        .map_or(LEASE_DURATION, Duration::from_secs)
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
pub fn displayed_time() -> Timestamp {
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

enum ContendResult {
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
mod tests;
