//! A login timeout that excludes the time spent waiting for user input.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

pub(super) struct PausableTimeout {
    /// The remaining time, and the instant at which the timer started or resumed. The instant is
    /// `None` during a pause.
    state: watch::Sender<(Duration, Option<Instant>)>,
}

/// A guard that pauses the timeout until the guard is dropped.
pub(super) struct TimeoutPause<'a>(&'a PausableTimeout);

impl PausableTimeout {
    /// Creates a timeout that starts immediately.
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            state: watch::Sender::new((timeout, Some(Instant::now()))),
        }
    }

    /// Runs `work` and returns the output, or returns `None` if the timeout expires first.
    pub(super) async fn run_within<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.until_expired() => None,
        }
    }

    /// Pauses the timeout until the returned guard is dropped.
    pub(super) fn pause(&self) -> TimeoutPause<'_> {
        self.state.send_modify(|(remaining, since)| {
            if let Some(since) = since.take() {
                *remaining = remaining.saturating_sub(since.elapsed());
            }
        });
        TimeoutPause(self)
    }

    async fn until_expired(&self) {
        let mut state = self.state.subscribe();
        loop {
            let (remaining, since) = *state.borrow_and_update();
            let expiry = async {
                match since {
                    Some(since) => tokio::time::sleep_until(since + remaining).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = expiry => return,
                // This call cannot fail, because `self` owns the sender.
                _ = state.changed() => {}
            }
        }
    }
}

impl Drop for TimeoutPause<'_> {
    fn drop(&mut self) {
        self.0
            .state
            .send_modify(|(_, since)| *since = Some(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn paused_time_does_not_count_toward_the_timeout() {
        let timeout = PausableTimeout::new(Duration::from_secs(10));
        let typing = async {
            tokio::time::sleep(Duration::from_secs(6)).await;
            let pause = timeout.pause();
            tokio::time::sleep(Duration::from_secs(1000)).await;
            drop(pause);
            tokio::time::sleep(Duration::from_secs(3)).await;
        };
        assert_eq!(timeout.run_within(typing).await, Some(()));
        let started = Instant::now();
        assert_eq!(timeout.run_within(std::future::pending::<()>()).await, None);
        assert_eq!(started.elapsed(), Duration::from_secs(1));
    }
}
