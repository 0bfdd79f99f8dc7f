//! Polls the k3s release channels in the background.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use system::Result;
use tokio::sync::Notify;
use tokio::time::Instant;
use updates_api::CaBundle;

use super::http_client::http_client;
use super::k3s_rollout::{KnownChannels, ReleaseChannels};

/// The interval between two queries of the release channels. k3s publishes a release every few
/// weeks.
const REFRESH_INTERVAL: Duration = Duration::from_hours(6);
/// The delay before querying the release channels again while the channels are unknown.
const RETRY_DELAY: Duration = Duration::from_secs(600);
/// The age after which a failed query makes the last result unknown. A short outage of the release
/// server therefore does not interrupt a rollout.
const RESULT_TTL: Duration = Duration::from_hours(48);

/// The release channels, and the time of the last successful query.
type Cache = Mutex<(KnownChannels, Option<Instant>)>;

pub(super) struct ChannelWatch {
    url: Option<&'static str>,
    cache: Arc<Cache>,
    queried_at: Option<Instant>,
    changed: Arc<Notify>,
}

impl ChannelWatch {
    /// Creates an empty cache of the k3s release channels at `url`. Without a URL, the channels stay
    /// pending. `changed` is notified whenever a query finishes.
    pub(super) fn new(url: Option<&'static str>, changed: &Arc<Notify>) -> Self {
        Self {
            url,
            cache: Arc::new(Mutex::new((KnownChannels::Pending, None))),
            queried_at: None,
            changed: Arc::clone(changed),
        }
    }

    /// Returns the cached k3s release channels, and starts a refresh in the background if a refresh
    /// is due.
    pub(super) fn current(&mut self, ca_bundle: Option<&CaBundle>) -> KnownChannels {
        let known = lock(&self.cache).0.clone();
        let interval = if matches!(known, KnownChannels::Known(_)) {
            REFRESH_INTERVAL
        } else {
            RETRY_DELAY
        };

        if let Some(url) = self.url
            && self.queried_at.is_none_or(|at| at.elapsed() >= interval)
        {
            self.queried_at = Some(Instant::now());
            let cache = Arc::clone(&self.cache);
            let changed = Arc::clone(&self.changed);
            let ca_bundle = ca_bundle.cloned();
            tokio::spawn(async move {
                let result = fetch_channels(url, ca_bundle.as_ref()).await;
                store(&cache, result, Instant::now());
                changed.notify_one();
            });
        }
        known
    }
}

async fn fetch_channels(url: &str, ca_bundle: Option<&CaBundle>) -> Result<ReleaseChannels> {
    ReleaseChannels::fetch(&http_client(ca_bundle)?, url).await
}

/// Stores the result of a query. A failure is normal in an air-gapped cluster, so only the status
/// reports the failure.
fn store(cache: &Cache, result: Result<ReleaseChannels>, now: Instant) {
    let mut cache = lock(cache);
    match result {
        Ok(channels) => *cache = (KnownChannels::Known(channels), Some(now)),
        Err(e) => {
            tracing::debug!("{}", e.chain());
            if cache.1.is_none_or(|at| now.duration_since(at) > RESULT_TTL) {
                cache.0 = KnownChannels::Unknown(e.chain());
            }
        }
    }
}

/// Locks the cache of the k3s release channels. Ignores poisoning, because no code can panic while
/// changing the cache.
fn lock(cache: &Cache) -> std::sync::MutexGuard<'_, (KnownChannels, Option<Instant>)> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use system::Error;

    use super::*;

    #[test]
    fn a_result_survives_only_a_short_outage() {
        let (cache, start) = (Mutex::new((KnownChannels::Pending, None)), Instant::now());
        store(
            &cache,
            Ok(serde_json::from_str(r#"{"data":[]}"#).unwrap()),
            start,
        );

        for (age, is_known) in [(RESULT_TTL, true), (RESULT_TTL + RETRY_DELAY, false)] {
            store(&cache, Err(Error::failed("no route")), start + age);
            assert_eq!(matches!(lock(&cache).0, KnownChannels::Known(_)), is_known);
        }
    }
}
