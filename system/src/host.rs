//! The host on which steps run.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::wait::ProbeResult;
use crate::{
    Checkpoint, Error, EventReporter, FileState, HostFacts, HostOption, Journal, Machine, Result,
    RunEvent, SeLinux, UndoRecord, mark_changed,
};

/// The initial delay between two probes of a wait. The delay doubles up to `MAX_PROBE_DELAY`.
const INITIAL_PROBE_DELAY: Duration = Duration::from_millis(25);
const MAX_PROBE_DELAY: Duration = Duration::from_millis(200);

/// The host on which steps run, with the resources that steps need.
#[derive(Debug)]
pub struct Host {
    /// The journal of the changes that smartup made to this host.
    pub journal: Journal,
    /// The previous files of a configuration change that is not verified yet.
    pub checkpoint: Checkpoint,
    machine: Machine,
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

impl Deref for Host {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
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

    /// Opens the journal and gathers the host facts. Does not change the host.
    ///
    /// # Errors
    /// Fails if `ip` cannot be run, or if the journal cannot be read.
    pub async fn open(
        machine: &Machine,
        reporter: EventReporter,
        stop: CancellationToken,
        timeout: Duration,
    ) -> Result<Self> {
        Ok(Self {
            journal: Journal::open(machine, PathBuf::from(Self::STATE).join("journal.jsonl"))?,
            checkpoint: Checkpoint::new(
                machine.fs.clone(),
                Path::new(Self::STATE).join("checkpoint.json"),
            ),
            machine: machine.clone(),
            facts: HostFacts::gather(machine).await?,
            reporter,
            stop,
            deadline: Instant::now() + timeout,
        })
    }

    /// Records that the file at `path` is about to change from `current` to content with the
    /// checksum `after`, and marks the unit `read_by` for a restart or reload.
    pub(crate) fn record_file_change(
        &self,
        path: &Path,
        current: Option<&FileState>,
        after: &str,
        read_by: Option<&str>,
    ) -> Result<()> {
        self.journal.record(UndoRecord::File {
            path: path.to_owned(),
            before: current.cloned(),
            after: after.to_owned(),
        })?;
        self.checkpoint.save(path, current, after, read_by)?;
        read_by.map_or(Ok(()), |unit| mark_changed(self, unit))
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
                    HostOption::Timeout.name(self.syntax)
                )));
            }

            tokio::time::sleep(delay).await;
            delay = MAX_PROBE_DELAY.min(delay * 2);
        }
    }
}
