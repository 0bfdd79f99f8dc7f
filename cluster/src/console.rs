//! The interface through which operations report progress and prompt the user.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use remote::apply::HostActivity;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::{BasicConsole, EventReporter, Result, RunEvent, RunMode, StateChange, StepOutcome};

/// Whether `smartup apply` makes its changes, and whether the user must confirm the changes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyMode {
    /// Only reports the changes.
    Plan,
    /// Prompts for confirmation before the first change.
    Prompt,
    /// Makes the changes without a prompt.
    Confirmed,
}

impl ApplyMode {
    /// Returns the mode that the flags `--dry-run` and `--yes` select.
    pub fn from_flags(dry_run: bool, yes: bool) -> Self {
        match (dry_run, yes) {
            (true, _) => Self::Plan,
            (false, false) => Self::Prompt,
            (false, true) => Self::Confirmed,
        }
    }
}

/// The interface through which an operation shows messages and progress to the user, and prompts
/// for confirmation. The CLI implements this trait with the terminal.
pub trait Console: BasicConsole {
    /// Starts a progress display for the named hosts. A [`HostId`] is an index into `names`.
    fn host_progress(&self, names: Vec<String>, options: ProgressOptions) -> Box<dyn HostProgress>;

    /// Starts a display for the steps of a job on this host. The future completes after the reporter
    /// is dropped and all events are shown. By default, nothing is shown.
    fn step_progress(
        &self,
        _options: ProgressOptions,
        _mode: RunMode,
    ) -> (EventReporter, LocalBoxFuture<'static, ()>) {
        (EventReporter::default(), Box::pin(async {}))
    }

    /// Checks that [`Self::confirm`] can prompt the user, so that an operation can fail early.
    ///
    /// # Errors
    /// Fails if the session is not interactive.
    fn require_interactive(&self) -> Result<()>;

    /// Shows `question` about the cluster or host `target`. Returns true if the user confirms.
    ///
    /// # Errors
    /// Fails if the prompt cannot be shown, or if the response cannot be read.
    fn confirm(&self, target: &str, question: &str) -> Result<bool>;

    /// Like [`Self::confirm`], but succeeds only if the user confirms.
    ///
    /// # Errors
    /// Fails if the user declines, or if the session is not interactive.
    fn require_confirmation(&self, target: &str, question: &str) -> Result<()>;
}

/// The pending changes of a host, as pairs of a step name and the changes of the step.
pub type Changes = Vec<(String, Vec<StateChange>)>;

#[derive(Debug, Clone, Copy, Default)]
pub struct ProgressOptions {
    /// If true, the progress is a stream of machine-readable events instead of text.
    pub events: bool,
    /// If true, the progress includes every step of every host.
    pub verbose: bool,
}

/// A progress display for multiple hosts, which also collects the warnings and pending changes of
/// the hosts.
pub trait HostProgress {
    fn handle_activity(&mut self, host: HostId, activity: &HostActivity<'_>);

    /// Records and displays an activity of the host `name`. Ignores an unknown host.
    fn handle_activity_by_name(&mut self, name: &str, activity: &HostActivity<'_>);

    fn changes(&self) -> &BTreeMap<HostId, Changes>;

    /// Adds a host to the progress display. Call this method only after [`Self::finish`], because
    /// the host gets no progress bar.
    fn add_host(&mut self, name: &str);

    /// Shows the collected warnings without duplicates, and clears the list.
    fn print_warnings(&mut self);

    /// Removes the progress bars and shows the collected warnings.
    fn finish(&mut self);

    /// Reports a step that was applied or planned after the host sessions ended, and updates the
    /// outcome of the host.
    fn add_step(
        &mut self,
        orchestrator: &mut Orchestrator,
        host: HostId,
        step: &str,
        outcome: StepOutcome,
        changes: Vec<StateChange>,
        duration: Duration,
    ) {
        let event = RunEvent::StepDone {
            step: step.into(),
            outcome,
            changes,
            duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
        };
        self.handle_activity(host, &HostActivity::Event(&event));
        let host_outcome = if outcome == StepOutcome::Changed {
            HostOutcome::Changed
        } else {
            HostOutcome::WouldChange
        };
        orchestrator.set_outcome(host, host_outcome);
    }
}

/// Runs `work`, and passes each event that `work` reports to `show` as a host activity.
pub async fn relay_events<T>(
    work: impl AsyncFnOnce(&EventReporter) -> T,
    mut show: impl FnMut(&HostActivity<'_>),
) -> T {
    let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
    let reporter = EventReporter::new(move |event| drop(sender.send(event)));
    let mut work = std::pin::pin!(work(&reporter));
    let result = loop {
        tokio::select! {
            result = &mut work => break result,
            Some(event) = events.recv() => show(&HostActivity::Event(&event)),
        }
    };
    while let Ok(event) = events.try_recv() {
        show(&HostActivity::Event(&event));
    }
    result
}

/// Returns the name of a host outcome in the output of `-o` and `--events`.
pub fn outcome_name(outcome: &HostOutcome) -> &'static str {
    match outcome {
        HostOutcome::Unchanged => "unchanged",
        HostOutcome::WouldChange => "would_change",
        HostOutcome::Changed => "changed",
        HostOutcome::Removed(_) => "removed",
        HostOutcome::Failed { unknown: false, .. } => "failed",
        HostOutcome::Failed { unknown: true, .. } => "unknown",
        HostOutcome::NotStarted(_) => "not_started",
    }
}
