//! Polls the k3s release channels in the background while the spec sets a k3s target version.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k3s::ReleaseChannels;
use system::Result;
use tokio::sync::Notify;
use tokio::time::Instant;
use updates_api::CaBundle;

use super::http_client::http_client;
use super::k3s_rollout::KnownChannels;

/// The interval between two queries of the release channels. k3s publishes a release every few
/// weeks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The delay before querying the release channels again if no query has succeeded yet.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// A cache of the k3s release channels.
pub(super) struct ChannelWatch {
    known: Arc<Mutex<KnownChannels>>,
    queried_at: Option<Instant>,
    changed: Arc<Notify>,
}

impl ChannelWatch {
    /// Creates an empty cache of the k3s release channels. `changed` is notified whenever a query
    /// finishes.
    pub(super) fn new(changed: &Arc<Notify>) -> Self {
        Self {
            known: Arc::new(Mutex::new(KnownChannels::Pending)),
            queried_at: None,
            changed: Arc::clone(changed),
        }
    }

    /// Returns the cached k3s release channels, and starts a refresh in the background if a refresh
    /// is due.
    pub(super) fn current(&mut self, ca_bundle: Option<&CaBundle>) -> KnownChannels {
        let known = lock(&self.known).clone();
        let interval = if matches!(known, KnownChannels::Known(_)) {
            REFRESH_INTERVAL
        } else {
            RETRY_DELAY
        };

        if self.queried_at.is_none_or(|at| at.elapsed() >= interval) {
            self.queried_at = Some(Instant::now());
            let known = Arc::clone(&self.known);
            let changed = Arc::clone(&self.changed);
            let ca_bundle = ca_bundle.cloned();
            tokio::spawn(async move {
                let result = fetch_channels(ca_bundle.as_ref()).await;
                let mut known = lock(&known);
                match result {
                    Ok(channels) => *known = KnownChannels::Known(channels),
                    // Keep the last successful result.
                    Err(e) if matches!(*known, KnownChannels::Known(_)) => {
                        tracing::warn!("{}", e.chain());
                    }
                    Err(e) => *known = KnownChannels::Unknown(e.chain()),
                }
                drop(known);
                changed.notify_one();
            });
        }
        known
    }
}

async fn fetch_channels(ca_bundle: Option<&CaBundle>) -> Result<ReleaseChannels> {
    ReleaseChannels::fetch(&http_client(ca_bundle)?, ReleaseChannels::URL).await
}

/// Locks the cache of the k3s release channels. Ignores poisoning, because no code can panic while
/// changing the cache.
fn lock(known: &Mutex<KnownChannels>) -> std::sync::MutexGuard<'_, KnownChannels> {
    known.lock().unwrap_or_else(PoisonError::into_inner)
}
