//! The local host on which steps run.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::wait::ProbeResult;
use crate::{
    Error, EventReporter, HostFacts, HostOption, Journal, Result, RunEvent, SeLinux, Systemd,
};

/// The initial delay between two probes of a wait. The delay doubles up to `MAX_PROBE_DELAY`.
const INITIAL_PROBE_DELAY: Duration = Duration::from_millis(25);
const MAX_PROBE_DELAY: Duration = Duration::from_millis(200);

/// The local host on which steps run, with the resources that steps need.
#[derive(Debug)]
pub struct Host {
    /// The journal of the changes that smartup made to this host.
    pub journal: Journal,
    /// The D-Bus connection to systemd.
    pub systemd: Systemd,
    /// The facts about the host at the start of the run.
    pub facts: HostFacts,
    /// The reporter for progress events.
    pub reporter: EventReporter,
    /// A cancellation token that is canceled when the user interrupts the run. The current step
    /// finishes or stops waiting, and no further step starts.
    pub stop: CancellationToken,
    /// The time at which all waits of this run time out.
    pub deadline: Instant,
}

impl Host {
    /// The directory of smartup's persistent state.
    pub const STATE: &'static str = "/var/lib/smartup";
    /// The directory of the binaries that were uploaded to this host, each named `NAME-SHA256`.
    /// Only root can access the directory. `/tmp` is unsuitable because it may be mounted `noexec`.
    pub const BIN_DIR: &'static str = "/var/lib/smartup/bin";

    /// The name of the file in [`Self::STATE`] that holds a download before installation.
    pub const DOWNLOAD: &'static str = "download";

    /// The name of the directory in [`Self::STATE`] that holds the update agent's persistent state.
    pub const UPDATES: &'static str = "updates";

    /// Opens the journal, connects to systemd and gathers the host facts. Does not change the host.
    ///
    /// # Errors
    /// Fails if the system bus is unreachable, `ip` cannot be run, or the journal cannot be read.
    pub async fn open(
        reporter: EventReporter,
        stop: CancellationToken,
        timeout: Duration,
    ) -> Result<Self> {
        Ok(Self {
            journal: Journal::open(PathBuf::from(Self::STATE).join("journal.jsonl"))?,
            systemd: Systemd::connect().await?,
            facts: HostFacts::gather().await?,
            reporter,
            stop,
            deadline: Instant::now() + timeout,
        })
    }

    /// Returns the SELinux mode. Unless SELinux is disabled, the security contexts of written files
    /// must be restored.
    pub fn selinux(&self) -> SeLinux {
        self.facts.selinux
    }

    /// Reports the condition that a step is waiting for.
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
                    HostOption::Timeout
                )));
            }
            tokio::time::sleep(delay).await;
            delay = MAX_PROBE_DELAY.min(delay * 2);
        }
    }
}
