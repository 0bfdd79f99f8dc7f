//! Repeats S3 requests after temporary failures, and ends requests that make no progress.

use std::sync::Arc;
use std::time::Duration;

use reqwest::{RequestBuilder, Response, StatusCode};
use system::{Error, Result, RetryPolicy};
use tokio::sync::Notify;

const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// A timeout that starts again whenever the transfer of a request makes progress.
#[derive(Clone)]
pub(super) struct StallTimeout {
    timeout: Duration,
    progress: Arc<Notify>,
}

impl StallTimeout {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            progress: Arc::default(),
        }
    }

    pub(super) fn report_progress(&self) {
        self.progress.notify_one();
    }

    /// Waits for `transfer`, and fails if the transfer stalls.
    pub(super) async fn run<T>(&self, transfer: impl Future<Output = T>) -> Result<T> {
        let stall = async {
            while tokio::time::timeout(self.timeout, self.progress.notified())
                .await
                .is_ok()
            {}
        };

        tokio::select! {
            done = transfer => Ok(done),
            () = stall => {
                let message = format!("timed out after {:?} without progress", self.timeout);
                Err(Error::failed(message).hint("check the endpoint and the network path to it"))
            }
        }
    }
}

enum Failure {
    /// The service is overloaded, or has an internal error.
    Unavailable(Box<Response>),
    Connection(Error),
    /// Another attempt would fail again, or would multiply a timeout.
    Final(Error),
}

/// Sends the request that `build` returns, and returns the last response, whatever its status.
/// Errors omit the request URL, because the URL contains a signature.
pub(super) async fn send_with_retries(
    build: impl Fn() -> Result<RequestBuilder>,
    stall: &StallTimeout,
) -> Result<Response> {
    let result = RetryPolicy::after_delays(RETRY_DELAYS)
        .run(
            || send_once(build(), stall),
            |failure: &Failure| !matches!(failure, Failure::Final(_)),
        )
        .await;

    match result {
        Ok(response) => Ok(response),
        Err(Failure::Unavailable(response)) => Ok(*response),
        Err(Failure::Connection(e) | Failure::Final(e)) => Err(e),
    }
}

async fn send_once(
    request: Result<RequestBuilder>,
    stall: &StallTimeout,
) -> Result<Response, Failure> {
    let request = request.map_err(Failure::Final)?;
    let failed = |e: reqwest::Error| Error::failed("request failed").because(e.without_url());

    match stall.run(request.send()).await.map_err(Failure::Final)? {
        Ok(response) if is_temporary(response.status()) => {
            Err(Failure::Unavailable(Box::new(response)))
        }
        Ok(response) => Ok(response),
        Err(e) if e.is_timeout() => Err(Failure::Final(failed(e))),
        Err(e) => Err(Failure::Connection(failed(e))),
    }
}

fn is_temporary(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500 | 502..=504)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_is_not_stalled() {
        let stall = StallTimeout::new(Duration::from_secs(30));
        let transfer = async |pause: u64| {
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_secs(pause)).await;
                stall.report_progress();
            }
        };

        stall.run(transfer(29)).await.unwrap();
        stall.run(transfer(31)).await.unwrap_err();
    }
}
