//! The host on which steps run.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::wait::{ProbeResult, Waiter};
use crate::{
    Checkpoint, EventReporter, FileState, HostFacts, Journal, Machine, Result, SeLinux, UndoRecord,
    mark_changed,
};

/// The host on which steps run, with the resources that steps need.
#[derive(Debug)]
pub struct Host {
    pub journal: Journal,
    /// The previous files of a configuration change that is not verified yet.
    pub checkpoint: Checkpoint,
    machine: Machine,
    /// The facts about the host at the start of the run.
    pub facts: HostFacts,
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

    /// Returns the part of this run that an operation on the Kubernetes API needs.
    pub fn waiter(&self) -> Waiter {
        Waiter {
            machine: self.machine.clone(),
            reporter: self.reporter.clone(),
            stop: self.stop.clone(),
            deadline: self.deadline,
        }
    }

    pub fn report_waiting(&self, step: &str, message: impl Into<String>) {
        self.waiter().report_waiting(step, message);
    }

    /// Polls `probe` until the probe returns a value. See [`Waiter::wait_for`].
    pub async fn wait_for<T, F>(&self, step: &str, awaited: &str, probe: F) -> Result<T>
    where
        F: AsyncFnMut() -> Result<ProbeResult<T>>,
    {
        self.waiter().wait_for(step, awaited, probe).await
    }
}
