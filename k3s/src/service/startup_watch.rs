//! Waits for k3s to start, and reports startup problems from the k3s log.

use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

use config::Role;
use system::{ActiveState, Error, Host, ProbeResult, Result, last_lines};

use crate::etcd::quota::quota_error;
use crate::service::crash_loop;
use crate::{K3sHost, diagnose_log, paths};

/// A watcher that observes the k3s unit during startup and diagnoses failures from the unit's log.
pub(crate) struct StartupWatch<'a> {
    k3s: &'a K3sHost,
    host: &'a Host,
    unit: String,
    since: jiff::Timestamp,
    started_at: Instant,
    /// The lowest restart count that systemd has reported for the k3s unit during this watch. A
    /// manual start resets systemd's counter.
    restarts: Cell<u32>,
    /// True if other servers are also down. k3s logs errors about those servers until they return,
    /// so the log is not diagnosed.
    after_outage: bool,
}

/// The time after the start of a wait from which the k3s log is diagnosed even if k3s has not
/// exited. An agent node, for example, retries forever instead of exiting.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(10);

impl<'a> StartupWatch<'a> {
    pub(crate) fn new(k3s: &'a K3sHost, host: &'a Host, role: Role) -> Self {
        Self {
            k3s,
            host,
            unit: paths::unit(k3s, role),
            since: host.now(),
            started_at: Instant::now(),
            restarts: Cell::new(u32::MAX),
            after_outage: false,
        }
    }

    /// Sets whether all servers of the cluster are starting at the same time, for example after an
    /// outage.
    pub(crate) fn after_outage(mut self, is_outage: bool) -> Self {
        self.after_outage = is_outage;
        self
    }

    /// Returns the state of the k3s unit as a suffix for the progress message. The text is empty if
    /// the unit is active.
    ///
    /// # Errors
    /// Fails if k3s is in a crash loop, if the log shows a permanent error, or if the unit is
    /// failed or inactive.
    async fn log_summary(&self) -> Result<String> {
        let state = self.host.systemd.unit_state(&self.unit).await?;
        self.restarts.set(self.restarts.get().min(state.restarts));
        if state.restarts - self.restarts.get() >= crash_loop::MAX_EXITS {
            let log = last_lines(
                self.host,
                &self.unit,
                crash_loop::LOG_LINES,
                Some(self.since),
            )
            .await;
            if let Some(message) = crash_loop::repeated_exit_message(&log) {
                if message.contains("database space exceeded") {
                    return Err(quota_error(self.k3s));
                }

                let hint = match diagnose_log(self.host.syntax, &log) {
                    Some(cause) if !cause.is_transient => cause.fix,
                    _ if message.contains(crash_loop::NO_BOOTSTRAP_DATA) => format!(
                        "find the first error with `journalctl -u {}`. If this server was creating \
                         a new cluster, run the command again to start with an empty datastore. \
                         Otherwise, replace the server or restore a snapshot",
                        self.unit
                    ),
                    _ => format!(
                        "find the cause with `journalctl -u {}`. After fixing the cause, run the \
                         command again",
                        self.unit
                    ),
                };
                let first = crash_loop::other_first_exit(&log, message)
                    .map_or_default(|first| format!("\n  first error: {first}"));
                return Err(Error::failed(format!(
                    "{} exited {} times with the same error: {message}{first}",
                    self.unit,
                    crash_loop::MAX_EXITS
                ))
                .hint(hint));
            }
        }

        if state.is_active() {
            return Ok(String::new());
        }

        let exited = state.sub == "auto-restart" || state.active == ActiveState::Failed;
        let overdue = self.started_at.elapsed() > DIAGNOSIS_DELAY;
        let cause = if (exited || overdue) && !self.after_outage {
            diagnose_log(
                self.host.syntax,
                &last_lines(self.host, &self.unit, 40, Some(self.since)).await,
            )
        } else {
            None
        };

        match cause {
            Some(cause) if !cause.is_transient => Err(cause.into_error(&self.unit)),
            Some(cause) => Ok(format!(" ({}, retrying)", cause.message)),
            None if state.active.is_stopped() => {
                let lines = last_lines(self.host, &self.unit, 15, None)
                    .await
                    .join("\n  ");
                Err(Error::failed(format!(
                    "{} exited with these log lines:\n  {lines}",
                    self.unit
                ))
                .hint(format!(
                    "read the full log with `journalctl -u {}`",
                    self.unit
                )))
            }
            None => Ok(format!(
                " ({} {}, {})",
                self.unit,
                state.sub,
                config::pluralize(state.restarts, "restart")
            )),
        }
    }

    /// Polls `probe` until the probe succeeds, and appends the state of k3s to each progress
    /// message.
    ///
    /// # Errors
    /// Fails if [`Host::wait_for`] fails or if k3s cannot start. A timeout error includes the last
    /// log lines of k3s.
    pub(crate) async fn wait_for<T>(
        &self,
        step: &str,
        awaited: &str,
        mut probe: impl AsyncFnMut() -> Result<ProbeResult<T>>,
    ) -> Result<T> {
        let done = self
            .host
            .wait_for(step, awaited, async || match probe().await? {
                ProbeResult::Missing(description) => Ok(ProbeResult::Missing(
                    description + &self.log_summary().await?,
                )),
                done @ ProbeResult::Done(_) => Ok(done),
            })
            .await;
        match done {
            Err(e) if Instant::now() >= self.host.deadline => Err(self.explain_error(e).await),
            other => other,
        }
    }

    /// Appends the last 10 log lines of k3s to a timeout error.
    async fn explain_error(&self, error: Error) -> Error {
        let lines = last_lines(self.host, &self.unit, 10, None)
            .await
            .join("\n  ");
        let kind = error.kind;
        let hint = error.hint.clone();
        let mut e = Error::failed(format!(
            "{}\n  last log lines of {}:\n  {lines}",
            error.message, self.unit
        ));
        e.kind = kind;
        e.hint = hint;
        e
    }
}
