//! Waiting for k3s to come up, with what its log says meanwhile.

use crate::diagnose_log;
use std::cell::Cell;
use std::time::{Duration, Instant};

use cluster::Role;
use engine::{Error, Host, ProbeResult, Result, last_lines};

use crate::crash_loop;
use crate::paths;

/// Watches a unit on its way: what k3s's log tells while it does not come up.
pub(crate) struct StartupWatch<'a> {
    host: &'a Host,
    unit: String,
    since: jiff::Timestamp,
    began: Instant,
    /// Number of times that systemd had started the unit again before; a start by hand counts from
    /// nothing again.
    restarts: Cell<u32>,
    /// True if other servers are away as well: k3s complains about them until they are back.
    after_outage: bool,
}

/// A cause that k3s does not exit for (an agent tries for ever) is believed after this.
const BELIEVED_AFTER: Duration = Duration::from_secs(10);

impl<'a> StartupWatch<'a> {
    pub(crate) fn new(host: &'a Host, role: Role) -> Self {
        Self {
            host,
            unit: paths::unit(role),
            since: jiff::Timestamp::now(),
            began: Instant::now(),
            restarts: Cell::new(u32::MAX),
            after_outage: false,
        }
    }

    /// The same while all servers of the cluster start.
    pub(crate) fn after_outage(mut self, is_outage: bool) -> Self {
        self.after_outage = is_outage;
        self
    }

    /// Text that is shown beside what is awaited.
    ///
    /// # Errors
    /// When k3s has said that it cannot start, or systemd has given up.
    async fn log_summary(&self) -> Result<String> {
        let state = self.host.systemd.unit_state(&self.unit).await?;
        self.restarts.set(self.restarts.get().min(state.restarts));
        if state.restarts - self.restarts.get() >= crash_loop::LIMIT {
            let log = last_lines(&self.unit, crash_loop::LINES, Some(self.since)).await;
            if let Some(words) = crash_loop::last_words(&log) {
                let hint = match diagnose_log(&log) {
                    Some(cause) if !cause.passes => cause.fix,
                    _ => format!(
                        "find the cause with `journalctl -u {}`. After fixing the cause, run the \
                         command again",
                        self.unit
                    ),
                };
                return Err(Error::failed(format!(
                    "{} exited {} times with the same error: {words}",
                    self.unit,
                    crash_loop::LIMIT
                ))
                .hint(hint));
            }
        }
        if state.active == "active" {
            return Ok(String::new());
        }
        let died = state.sub == "auto-restart" || state.active == "failed";
        let late = self.began.elapsed() > BELIEVED_AFTER;
        let cause = if (died || late) && !self.after_outage {
            diagnose_log(&last_lines(&self.unit, 40, Some(self.since)).await)
        } else {
            None
        };
        match cause {
            Some(cause) if !cause.passes => Err(Error::failed(format!(
                "{} failed to start: {}",
                self.unit, cause.what
            ))
            .hint(cause.fix)),
            Some(cause) => Ok(format!(" ({}, retrying)", cause.what)),
            None if state.active == "failed" || state.active == "inactive" => {
                let lines = last_lines(&self.unit, 15, None).await.join("\n  ");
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
                cluster::pluralize(state.restarts, "restart")
            )),
        }
    }

    /// Waits, and says beside what is missing what k3s has to say.
    ///
    /// # Errors
    /// As [`Host::wait_for`]; or when k3s has said that it cannot start. At the deadline with k3s's
    /// last lines.
    pub(crate) async fn wait_for<T>(
        &self,
        step: &str,
        awaited: &str,
        mut probe: impl AsyncFnMut() -> Result<ProbeResult<T>>,
    ) -> Result<T> {
        let done = self
            .host
            .wait_for(step, awaited, async || match probe().await? {
                ProbeResult::Missing(what) => {
                    Ok(ProbeResult::Missing(what + &self.log_summary().await?))
                }
                done @ ProbeResult::Done(_) => Ok(done),
            })
            .await;
        match done {
            Err(e) if Instant::now() >= self.host.deadline => Err(self.explain_error(e).await),
            other => other,
        }
    }

    /// Adds k3s's last lines to what a wait gave up with.
    async fn explain_error(&self, error: Error) -> Error {
        let lines = last_lines(&self.unit, 10, None).await.join("\n  ");
        let (kind, hint) = (error.kind, error.hint.clone());
        let mut e = Error::failed(format!(
            "{}\n  last log lines of {}:\n  {lines}",
            error.what, self.unit
        ));
        (e.kind, e.hint) = (kind, hint);
        e
    }
}
