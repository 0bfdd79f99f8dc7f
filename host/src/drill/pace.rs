//! The interval between the API requests of a drill.
//!
//! Each request opens a TLS connection. At a fixed rate, these requests can overload a slow server,
//! which then fails its health check and causes outages that the injected fault did not cause.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The longest interval between two API requests of a drill. The conductor of the drill treats 500
/// ms without a response as an outage.
const MAX_INTERVAL: Duration = Duration::from_millis(200);

/// A rate limiter for the API requests of a drill. The interval is twice the latency of the last
/// successful request, so that a responsive server is idle for half of the time.
///
/// Failed requests leave the interval unchanged, so an outage does not reduce the resolution of its
/// own measurement. Clones share the interval.
#[derive(Debug, Clone)]
pub(super) struct Pace {
    min_interval: Duration,
    latency: Arc<Mutex<Duration>>,
}

impl Pace {
    pub(super) fn new(min_interval: Duration) -> Self {
        Self {
            min_interval,
            latency: Arc::default(),
        }
    }

    pub(super) fn record(&self, latency: Duration) {
        *self.latency.lock().unwrap_or_else(PoisonError::into_inner) = latency;
    }

    /// Returns the time to wait before the next API request: twice the last latency, limited to the
    /// range from `min_interval` to [`MAX_INTERVAL`].
    pub(super) fn interval(&self) -> Duration {
        let latency = *self.latency.lock().unwrap_or_else(PoisonError::into_inner);
        (latency * 2).min(MAX_INTERVAL).max(self.min_interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_latency_within_its_bounds() {
        let pace = Pace::new(Duration::from_millis(20));
        assert_eq!(pace.interval(), Duration::from_millis(20));
        for (latency, interval) in [(4, 20), (45, 90), (850, 200), (4, 20)] {
            pace.clone().record(Duration::from_millis(latency));
            assert_eq!(pace.interval(), Duration::from_millis(interval));
        }
    }
}
