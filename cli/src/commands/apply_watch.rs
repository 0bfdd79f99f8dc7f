//! `smartup apply --watch`: one change of the file after the other, until a signal comes. Nothing
//! is remembered but what the work tree, the hosts and the cluster say.

use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::{Error, EventReporter, Result};
use fleet::apply_status::{ApplyState, ApplyStatus};
use jiff::Timestamp;
use lifecycle::job::cluster::WriteApplyStatus;

use super::apply::ApplyCommand;
use crate::exit;
use crate::file_watch::{ChangeSource, FETCH_INTERVAL, FileRevision, retry_delay};
use crate::remote::RemoteHosts;
use crate::signals::stop_twice;

/// Time that it may take to write the status into the cluster.
const STATUS_LIMIT: Duration = Duration::from_secs(30);

/// Applies the file of a command as it is, and then each of its changes; what fails is tried again.
///
/// # Errors
/// When signals cannot be caught, or git cannot be asked about the file.
pub async fn apply_changes(command: &ApplyCommand, file: &Path, verbose: u8) -> Result<ExitCode> {
    let stop = stop_twice()?;
    let source = ChangeSource::of_file(file).await?;
    anstream::eprintln!("following {source}");
    let mut watch = ApplyWatch {
        command,
        verbose,
        source,
        revision: None,
        failures: 0,
        retry_at: None,
        obstacle: None,
        remote: None,
        status: None,
        prune: PruneGate::default(),
    };
    while !stop.is_cancelled() {
        let fetched = tokio::select! {
            fetched = watch.source.fetch() => fetched,
            () = stop.cancelled() => break,
        };
        if watch.is_due(fetched).await {
            watch.apply().await;
            continue;
        }
        tokio::select! {
            () = watch.wait() => {}
            () = stop.cancelled() => {}
        }
    }
    Ok(ExitCode::SUCCESS)
}

struct ApplyWatch<'a> {
    command: &'a ApplyCommand,
    verbose: u8,
    source: ChangeSource,
    /// The change that was applied last, or is tried again.
    revision: Option<FileRevision>,
    /// Number of times that it has failed.
    failures: u32,
    retry_at: Option<Instant>,
    /// Reason why no changes come, as it was said last.
    obstacle: Option<String>,
    /// Hosts of the last file that was valid.
    remote: Option<Rc<RemoteHosts>>,
    /// Status that the cluster has not been told yet.
    status: Option<ApplyStatus>,
    prune: PruneGate,
}

/// Decides when `--prune` takes effect. Removing a node cannot be undone, so an outdated revision
/// must not remove a node that a later revision lists.
#[derive(Debug, Default)]
struct PruneGate {
    /// The reason why the current revision must not prune.
    blocker: Option<&'static str>,
    /// True if the last run skipped pruning.
    deferred: bool,
}

impl PruneGate {
    /// Records whether the last fetch succeeded and whether the current revision is the newest.
    fn observe(&mut self, fetched: bool, newest: bool) {
        self.blocker = match (fetched, newest) {
            (false, _) => Some("the last fetch failed"),
            (true, false) => Some("this commit is not the newest upstream change"),
            (true, true) => None,
        };
    }

    /// Starts a run. Returns the reason if the run must skip the `requested` pruning.
    fn start_run(&mut self, requested: bool) -> Option<&'static str> {
        let reason = self.blocker.filter(|_| requested);
        self.deferred = reason.is_some();
        reason
    }

    /// Returns true once if deferred pruning can run now.
    fn take_due(&mut self) -> bool {
        self.blocker.is_none() && std::mem::take(&mut self.deferred)
    }
}

impl ApplyWatch<'_> {
    /// Returns true if a change, a retry or deferred pruning is due. If the fetch failed, the
    /// changes from earlier fetches are still applied.
    async fn is_due(&mut self, fetched: Result<()>) -> bool {
        let next = self.source.next_change(self.revision.as_ref()).await;
        self.report_obstacle(next.as_ref().err().or(fetched.as_ref().err()));
        let Ok(next) = next else {
            return false;
        };
        let changed = next.is_some();
        if changed {
            self.revision = next;
            self.failures = 0;
        }
        let newest = match &self.revision {
            Some(revision) => self.source.is_newest(revision).await,
            None => false,
        };
        self.prune.observe(fetched.is_ok(), newest);
        self.prune.take_due() || changed || self.retry_at.is_some_and(|at| at <= Instant::now())
    }

    /// Says once what is in the way, and not with each look.
    fn report_obstacle(&mut self, error: Option<&Error>) {
        let text = error.map(Error::chain);
        if let Some(error) = error.filter(|_| text != self.obstacle) {
            exit::report_error(error);
        }
        self.obstacle = text;
    }

    /// Applies the change, and notes how that went for people and for the next turn.
    async fn apply(&mut self) {
        let Some(revision) = self.revision.clone() else {
            return;
        };
        anstream::eprintln!("applying {} ({})", revision.id, revision.subject);
        let failure = self.run_apply(&revision).await.err();
        let state = if failure.is_none() {
            self.retry_at = None;
            ApplyState::Applied
        } else {
            self.failures += 1;
            self.retry_at = Some(Instant::now() + retry_delay(self.failures));
            ApplyState::Failed
        };
        self.status = Some(apply_status(&revision, state, failure));
        self.write_status().await;
    }

    /// One run, from a fresh look at the file.
    ///
    /// # Errors
    /// The first failure, as text; all were printed.
    async fn run_apply(&mut self, revision: &FileRevision) -> Result<(), String> {
        let mut remote = self.command.load_remote().map_err(|e| report_failure(&e))?;
        if let Some(reason) = self.prune.start_run(remote.prunes) {
            anstream::eprintln!("pruning is deferred because {reason}");
            remote.prunes = false;
        }
        self.source.watch_also(remote.file_paths());
        let remote = Rc::new(remote);
        self.remote = Some(remote.clone());
        self.status = Some(apply_status(revision, ApplyState::Applying, None));
        self.write_status().await;
        let applied = self.command.apply_once(&remote, self.verbose).await;
        let (_, failure) = applied.map_err(|e| report_failure(&e))?;
        failure.map_or(Ok(()), Err)
    }

    /// Has a server write the status into the cluster, if that is still to be done. A cluster that
    /// is still to be made, or does not answer, gets it later.
    async fn write_status(&mut self) {
        let (Some(remote), Some(status)) = (&self.remote, &self.status) else {
            return;
        };
        let reporter = EventReporter::default();
        let written = remote.run_on_a_server(|_| WriteApplyStatus(status.clone()), &reporter);
        match tokio::time::timeout(STATUS_LIMIT, written).await {
            Ok(Ok(())) => self.status = None,
            Ok(Err(e)) => tracing::info!("the status is written later: {}", e.chain()),
            Err(_) => tracing::info!("the status is written later: no server answers in time"),
        }
    }

    /// Waits until there may be something to do.
    async fn wait(&mut self) {
        self.write_status().await;
        let retry = self.retry_at.iter();
        let pauses = retry.map(|at| at.saturating_duration_since(Instant::now()));
        let pause = pauses.fold(FETCH_INTERVAL, Duration::min);
        self.source.wait(pause).await;
    }
}

/// Prints a failure, and answers its text for the status.
fn report_failure(error: &Error) -> String {
    exit::report_error(error);
    error.chain()
}

fn apply_status(revision: &FileRevision, state: ApplyState, error: Option<String>) -> ApplyStatus {
    let now = Timestamp::now();
    ApplyStatus {
        revision: revision.id.clone(),
        subject: revision.subject.clone(),
        state,
        error,
        since: Timestamp::from_second(now.as_second()).unwrap_or(now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_is_deferred_until_the_revision_is_known_to_be_the_newest() {
        for (fetched, newest) in [(true, false), (false, true), (false, false)] {
            let mut gate = PruneGate::default();
            gate.observe(fetched, newest);
            assert!(gate.start_run(true).is_some());
            assert!(!gate.take_due());
            gate.observe(true, true);
            assert!(gate.take_due());
            assert!(!gate.take_due(), "a failed run must wait for its retry");
            assert_eq!(gate.start_run(true), None);
        }
    }

    #[test]
    fn nothing_is_deferred_without_the_prune_flag() {
        let mut gate = PruneGate::default();
        gate.observe(false, false);
        assert_eq!(gate.start_run(false), None);
        gate.observe(true, true);
        assert!(!gate.take_due());
    }
}
