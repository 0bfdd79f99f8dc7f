//! k3s's release channels, asked in the background while somebody wants what they name.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use engine::Result;
use k3s::ReleaseChannels;
use tokio::sync::Notify;
use updates::CaBundle;

use super::executor::http_client;
use super::k3s_rollout::KnownChannels;

/// Time after which they are asked again: k3s has a release every few weeks.
const AGAIN: Duration = Duration::from_secs(6 * 3600);
/// The same after an answer that was none.
const RETRY: Duration = Duration::from_secs(600);

/// The last answer of k3s's channels.
pub(super) struct ChannelWatch {
    known: Arc<Mutex<KnownChannels>>,
    asked: Option<Instant>,
    changed: Arc<Notify>,
}

impl ChannelWatch {
    /// Tells `changed` when there is an answer.
    pub(super) fn new(changed: &Arc<Notify>) -> Self {
        Self {
            known: Arc::new(Mutex::new(KnownChannels::Awaited)),
            asked: None,
            changed: Arc::clone(changed),
        }
    }

    /// The channels as they are known now; they are asked again in the background when it is time.
    pub(super) fn current(&mut self, authorities: Option<&CaBundle>) -> KnownChannels {
        let known = lock(&self.known).clone();
        let age = if matches!(known, KnownChannels::Known(_)) {
            AGAIN
        } else {
            RETRY
        };
        if self.asked.is_none_or(|at| at.elapsed() >= age) {
            self.asked = Some(Instant::now());
            let (known, changed) = (Arc::clone(&self.known), Arc::clone(&self.changed));
            let authorities = authorities.cloned();
            tokio::spawn(async move {
                let answer = ask(authorities.as_ref()).await;
                let mut known = lock(&known);
                match answer {
                    Ok(channels) => *known = KnownChannels::Known(channels),
                    // what was known stays true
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

async fn ask(authorities: Option<&CaBundle>) -> Result<ReleaseChannels> {
    ReleaseChannels::fetch(&http_client(authorities)?, ReleaseChannels::URL).await
}

/// Nothing that holds the lock can panic half-way.
fn lock(known: &Mutex<KnownChannels>) -> std::sync::MutexGuard<'_, KnownChannels> {
    known.lock().unwrap_or_else(PoisonError::into_inner)
}
