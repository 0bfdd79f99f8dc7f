//! Graceful shutdown of the controller.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The time for which a reconcile pass may continue after SIGTERM. The pod's grace period of 10 s
/// must also cover the release of the Lease and the last notifications.
const PASS_TIMEOUT: Duration = Duration::from_secs(4);

/// Runs `pass` to completion. Returns `None` if `pass` is still running [`PASS_TIMEOUT`] after
/// `stop` was cancelled.
///
/// With concurrent drains, or during an upgrade of the operator, SIGTERM can arrive while
/// eviction requests are in flight. If such a request is aborted, the API server can charge the
/// `PodDisruptionBudget` without deleting the pod, which blocks the drain for two minutes.
pub(super) async fn finish_pass<T>(
    pass: impl Future<Output = T>,
    stop: &CancellationToken,
) -> Option<T> {
    let timeout = async {
        stop.cancelled().await;
        tokio::time::sleep(PASS_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        result = pass => Some(result),
        () = timeout => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pass_that_causes_its_own_stop_completes() {
        let stop = CancellationToken::new();
        let pass = async {
            stop.cancel();
            sleep(PASS_TIMEOUT / 2).await;
        };
        assert_eq!(finish_pass(pass, &stop).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_applies_only_after_a_stop() {
        let stop = CancellationToken::new();
        assert_eq!(finish_pass(sleep(PASS_TIMEOUT * 2), &stop).await, Some(()));
        stop.cancel();
        assert_eq!(finish_pass(sleep(PASS_TIMEOUT * 2), &stop).await, None);
    }
}
