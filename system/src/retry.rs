//! Retries failed I/O operations. To wait for a condition, use `Host::wait_for` instead.

use std::iter::{Cycle, Take};
use std::time::Duration;
use std::vec;

use backon::{BackoffBuilder as _, ExponentialBuilder, Retryable, RetryableWithContext};
use tokio::time::Instant;

/// The delays between the attempts of an operation, and the limits on these attempts.
#[derive(Debug, Clone)]
#[must_use]
pub struct RetryPolicy {
    /// The delays before the retries. The sequence repeats until `max_retries` is reached.
    delays: Vec<Duration>,
    max_retries: usize,
    timeout: Duration,
}

impl RetryPolicy {
    /// Returns a policy that retries once after each of the `delays`.
    pub fn after_delays(delays: impl IntoIterator<Item = Duration>) -> Self {
        let delays: Vec<Duration> = delays.into_iter().collect();
        Self {
            max_retries: delays.len(),
            delays,
            timeout: Duration::MAX,
        }
    }

    /// Returns a retry policy that makes up to `attempts` attempts, including the first attempt,
    /// and waits for `delay` between attempts.
    pub fn attempts(attempts: u32, delay: Duration) -> Self {
        Self::after_delays((1..attempts).map(|_| delay))
    }

    /// Returns a policy that retries after `delay`, with no limit on the number of attempts.
    pub fn every(delay: Duration) -> Self {
        Self {
            delays: vec![delay],
            max_retries: usize::MAX,
            timeout: Duration::MAX,
        }
    }

    /// Sets a time limit for retries: a failed attempt is not retried once `timeout` has passed
    /// since the start of the first attempt. The timeout does not cancel a running attempt.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Calls `attempt` until an attempt succeeds, `is_retryable` returns false for the error, or a
    /// limit of this policy is reached.
    ///
    /// # Errors
    /// Returns the error of the last attempt.
    pub async fn run<T, E, Fut>(
        self,
        attempt: impl FnMut() -> Fut,
        is_retryable: impl Fn(&E) -> bool,
    ) -> Result<T, E>
    where
        Fut: Future<Output = Result<T, E>>,
    {
        let started = Instant::now();
        let timeout = self.timeout;
        Retryable::retry(attempt, self.into_backoff())
            .when(move |error: &E| is_retryable(error) && started.elapsed() < timeout)
            .await
    }

    /// Works like [`Self::run`] for attempts that share mutable state. Each attempt receives `state`
    /// and returns the state for the next attempt. `on_retry` is called before each delay.
    ///
    /// # Errors
    /// Returns the error of the last attempt.
    pub async fn run_with_state<S, T, E, Fut>(
        self,
        state: S,
        attempt: impl FnMut(S) -> Fut,
        is_retryable: impl Fn(&E) -> bool,
        on_retry: impl Fn(&E),
    ) -> Result<T, E>
    where
        Fut: Future<Output = (S, Result<T, E>)>,
    {
        let started = Instant::now();
        let timeout = self.timeout;
        let (_, result) = RetryableWithContext::retry(attempt, self.into_backoff())
            .context(state)
            .when(move |error: &E| is_retryable(error) && started.elapsed() < timeout)
            .notify(move |error: &E, _: Duration| on_retry(error))
            .await;
        result
    }

    fn into_backoff(self) -> Take<Cycle<vec::IntoIter<Duration>>> {
        self.delays.into_iter().cycle().take(self.max_retries)
    }
}

/// Returns the delay after `failures` consecutive failures, for a loop that schedules its own
/// retries. The delay is `first` after the first failure, and doubles up to `max`.
pub fn exponential_delay(first: Duration, max: Duration, failures: u32) -> Duration {
    let mut delays = ExponentialBuilder::new()
        .with_min_delay(first)
        .with_max_delay(max)
        // Any delay has reached `max` when this sequence ends.
        .with_max_times(128)
        .build();
    let index = usize::try_from(failures.saturating_sub(1)).unwrap_or(usize::MAX);
    delays.nth(index).unwrap_or(max)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Returns the number of attempts of an operation that always fails.
    async fn count_attempts(policy: RetryPolicy, is_retryable: bool) -> u32 {
        let mut attempts = 0_u32;
        let attempt = || {
            attempts += 1;
            ready(Err::<(), u32>(attempts))
        };
        policy.run(attempt, |_| is_retryable).await.unwrap_err()
    }

    #[tokio::test]
    async fn retries_stop_at_a_limit_or_a_final_error() {
        let three = RetryPolicy::attempts(3, Duration::ZERO);
        assert_eq!(count_attempts(three.clone(), true).await, 3);
        assert_eq!(count_attempts(three, false).await, 1);
        let expired = RetryPolicy::every(Duration::ZERO).with_timeout(Duration::ZERO);
        assert_eq!(count_attempts(expired, true).await, 1);
    }

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(5));
        let seconds = [0, 1, 2, 3, 4, u32::MAX].map(|n| exponential_delay(first, max, n).as_secs());
        assert_eq!(seconds, [1, 1, 2, 4, 5, 5]);
    }
}
