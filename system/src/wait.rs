//! Polls a condition until the deadline of a run.

use std::ops::Deref;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Error, EventReporter, HostOption, Machine, Result, RunEvent};

/// The initial delay between two probes of a wait. The delay doubles up to `MAX_PROBE_DELAY`.
const INITIAL_PROBE_DELAY: Duration = Duration::from_millis(25);
const MAX_PROBE_DELAY: Duration = Duration::from_millis(200);

/// The result of one check of an awaited condition.
#[derive(Debug)]
pub enum ProbeResult<T> {
    /// The condition is met. Contains the value that the wait returns.
    Done(T),
    /// The condition is not met yet. Contains the reason.
    Missing(String),
}

impl<T> ProbeResult<T> {
    /// Returns the result for a condition that is not met yet, with the given reason.
    pub fn still_missing(reason: impl Into<String>) -> Self {
        Self::Missing(reason.into())
    }
}

/// A run that waits for conditions. Unlike a [`Host`](crate::Host), a waiter has no journal and no
/// facts, so it needs neither root privileges nor Linux.
#[derive(Debug)]
pub struct Waiter {
    /// The machine on which smartup runs, which can be a workstation.
    pub machine: Machine,
    pub reporter: EventReporter,
    /// A token that is canceled when the user interrupts the run.
    pub stop: CancellationToken,
    /// The time at which all waits time out.
    pub deadline: Instant,
}

impl Deref for Waiter {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl Waiter {
    pub fn report_waiting(&self, step: &str, message: impl Into<String>) {
        self.reporter.report(RunEvent::Waiting {
            step: step.to_owned(),
            message: message.into(),
        });
    }

    /// Polls `probe` with a backoff of up to 200 ms until the probe returns a value. Reports the
    /// unmet condition whenever the condition changes.
    ///
    /// # Errors
    /// Fails if `probe` fails, the deadline passes, or the user interrupts the run. The error for a
    /// timeout or an interruption includes the last unmet condition.
    pub async fn wait_for<T, F>(&self, step: &str, awaited: &str, mut probe: F) -> Result<T>
    where
        F: AsyncFnMut() -> Result<ProbeResult<T>>,
    {
        let started = Instant::now();
        let mut last_status = String::new();
        let mut delay = INITIAL_PROBE_DELAY;

        loop {
            let missing = match probe().await? {
                ProbeResult::Done(value) => return Ok(value),
                ProbeResult::Missing(condition) => condition,
            };
            if missing != last_status {
                self.report_waiting(step, missing.clone());
                last_status = missing;
            }

            if self.stop.is_cancelled() {
                return Err(Error::failed(format!(
                    "interrupted while waiting for {awaited}: {last_status}"
                ))
                .hint("run the same command again to resume"));
            }
            if Instant::now() >= self.deadline {
                return Err(Error::failed(format!(
                    "timed out after {}s waiting for {awaited}: {last_status}",
                    started.elapsed().as_secs()
                ))
                .hint(format!(
                    "run the same command again to keep waiting, or increase {}",
                    HostOption::Timeout.name(self.syntax)
                )));
            }

            tokio::time::sleep(delay).await;
            delay = MAX_PROBE_DELAY.min(delay * 2);
        }
    }
}
