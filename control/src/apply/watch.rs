//! `smartup apply --watch`: applies each change to the cluster config in order, until a signal
//! stops the process. No state is persisted outside the Git work tree, the hosts and the cluster.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::{Error, EventReporter, Result};
use fleet::apply_status::{ApplyState, ApplyStatus};
use jiff::Timestamp;
use lifecycle::job::cluster::WriteApplyStatus;

use super::file_watch::{ChangeSource, FETCH_INTERVAL, FileRevision, retry_delay};
use super::report::ApplyFailure;
use crate::console::Console;
use crate::hosts::remote::RemoteHosts;

/// The timeout for writing the apply status to the cluster.
const STATUS_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies the cluster config, and then each change to the config. A failed run is retried, unless
/// a k3s upgrade was rolled back.
///
/// `load` reads the current content of `file`. `apply_once` applies the loaded config, shows the
/// report, and returns the first failure.
///
/// # Errors
/// Fails if the signal handlers cannot be installed, or if Git cannot be queried about the file.
pub async fn apply_changes(
    file: &Path,
    console: &dyn Console,
    load: &dyn Fn() -> Result<RemoteHosts>,
    apply_once: impl AsyncFn(&RemoteHosts) -> Result<Option<ApplyFailure>>,
) -> Result<()> {
    let stop = console.stop_token()?;
    let source = ChangeSource::of_file(file).await?;
    console.notice(&format!("watching {source}"));
    let mut watch = ApplyWatch {
        console,
        load,
        apply_once,
        source,
        revision: None,
        failures: 0,
        retry_at: None,
        source_error: None,
        remote: None,
        status: None,
        gate: RevisionGate::default(),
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
    Ok(())
}

struct ApplyWatch<'a, A> {
    console: &'a dyn Console,
    load: &'a dyn Fn() -> Result<RemoteHosts>,
    apply_once: A,
    source: ChangeSource,
    /// The revision of the cluster config that was last applied or is being retried, or `None`
    /// before the first run.
    revision: Option<FileRevision>,
    /// The number of failed attempts to apply the current revision of the cluster config.
    failures: u32,
    retry_at: Option<Instant>,
    /// The last reported error that prevents fetching or reading changes of the cluster config, or
    /// `None` if the last check succeeded.
    source_error: Option<String>,
    /// The hosts of the last valid cluster config, through which `apply --watch` writes the apply
    /// status. `None` until a config has been loaded.
    remote: Option<Rc<RemoteHosts>>,
    /// The apply status that has not been written to the cluster yet.
    status: Option<ApplyStatus>,
    gate: RevisionGate,
}

/// The state that determines when `apply --watch` runs pruning and k3s upgrades, and applies the
/// `updates` key. Node removals, upgrades and OS updates cannot be undone, so an outdated revision
/// of the cluster config must not start them.
#[derive(Debug, Default)]
struct RevisionGate {
    /// The reason why the current revision of the cluster config may be outdated, or `None` if the
    /// revision is the newest.
    blocker: Option<&'static str>,
    /// True if the last run of `apply --watch` deferred node removals, k3s upgrades and changes to
    /// `updates`.
    deferred: bool,
}

impl RevisionGate {
    /// Records whether the last Git fetch succeeded and whether the current revision of the cluster
    /// config is the newest.
    fn observe(&mut self, fetched: bool, newest: bool) {
        self.blocker = match (fetched, newest) {
            (false, _) => Some("the last fetch failed"),
            (true, false) => Some("the upstream branch has a newer change than this commit"),
            (true, true) => None,
        };
    }

    /// Records the start of an apply run. Returns the reason why the run must defer node removals,
    /// k3s upgrades and changes to `updates`, or `None` if the run can perform them.
    fn start_run(&mut self) -> Option<&'static str> {
        self.deferred = self.blocker.is_some();
        self.blocker
    }

    /// Returns true if the last apply run deferred irreversible work and the config revision is now
    /// known to be the newest. Clears the deferral in that case.
    fn take_due(&mut self) -> bool {
        self.blocker.is_none() && std::mem::take(&mut self.deferred)
    }
}

impl<A: AsyncFn(&RemoteHosts) -> Result<Option<ApplyFailure>>> ApplyWatch<'_, A> {
    /// Advances to the next revision of the cluster config, if any. Returns true if an apply run is
    /// due because of a change, a retry or deferred work. If the fetch failed, the changes from
    /// earlier fetches are still applied.
    async fn is_due(&mut self, fetched: Result<()>) -> bool {
        let next = self.source.next_change(self.revision.as_ref()).await;
        self.report_source_error(next.as_ref().err().or(fetched.as_ref().err()));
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
        self.gate.observe(fetched.is_ok(), newest);
        self.gate.take_due() || changed || self.retry_at.is_some_and(|at| at <= Instant::now())
    }

    /// Shows an error that prevents fetching or reading the cluster config, unless the previous
    /// check reported the same error.
    fn report_source_error(&mut self, error: Option<&Error>) {
        let text = error.map(Error::chain);
        if let Some(error) = error.filter(|_| text != self.source_error) {
            self.console.error(error);
        }
        self.source_error = text;
    }

    /// Applies the current revision, records the result in the apply status, and schedules a retry
    /// after a failure.
    async fn apply(&mut self) {
        let Some(revision) = self.revision.clone() else {
            return;
        };
        self.console
            .notice(&format!("applying {} ({})", revision.id, revision.subject));
        let failure = self.run_apply(&revision).await.err();
        self.retry_at = None;
        let state = if let Some(failure) = &failure {
            self.failures += 1;
            if failure.upgrade_rolled_back {
                // Every attempt would drain and restart a node again.
                self.console
                    .notice("the k3s upgrade will not be retried until the cluster config changes");
            } else {
                self.retry_at = Some(Instant::now() + retry_delay(self.failures));
            }
            ApplyState::Failed
        } else {
            ApplyState::Applied
        };
        let error = failure.map(|failure| failure.message);
        self.status = Some(apply_status(&revision, state, error));
        self.write_status().await;
    }

    /// Reloads the cluster config and applies the config once.
    ///
    /// # Errors
    /// Returns the first failure. All failures have been shown.
    async fn run_apply(&mut self, revision: &FileRevision) -> Result<(), ApplyFailure> {
        let mut remote = (self.load)().map_err(|e| report_failure(self.console, &e))?;
        if let Some(reason) = self.gate.start_run() {
            self.console.notice(&format!(
                "postponing node removals, k3s upgrades and changes to `updates`, because the \
                 cluster config may be outdated: {reason}"
            ));
            remote.prunes = false;
            remote.reconciles_cluster = false;
        }
        self.source.watch_also(remote.file_paths());
        let remote = Rc::new(remote);
        self.remote = Some(remote.clone());
        self.status = Some(apply_status(revision, ApplyState::Applying, None));
        self.write_status().await;
        let applied = (self.apply_once)(&remote).await;
        let failure = applied.map_err(|e| report_failure(self.console, &e))?;
        failure.map_or(Ok(()), Err)
    }

    /// Writes the pending apply status to the cluster through a server. If the cluster does not
    /// exist yet or is unreachable, the status stays pending for a later attempt.
    async fn write_status(&mut self) {
        let (Some(remote), Some(status)) = (&self.remote, &self.status) else {
            return;
        };
        let reporter = EventReporter::default();
        let written = remote.run_on_a_server(|_| WriteApplyStatus(status.clone()), &reporter);
        match tokio::time::timeout(STATUS_WRITE_TIMEOUT, written).await {
            Ok(Ok(())) => self.status = None,
            Ok(Err(e)) => {
                tracing::info!("cannot write the apply status, will retry: {}", e.chain());
            }
            Err(_) => tracing::info!("timed out writing the apply status, will retry"),
        }
    }

    /// Waits until the config may have changed, or until the next fetch or retry is due.
    async fn wait(&mut self) {
        self.write_status().await;
        let retry = self.retry_at.iter();
        let pauses = retry.map(|at| at.saturating_duration_since(Instant::now()));
        let pause = pauses.fold(FETCH_INTERVAL, Duration::min);
        self.source.wait(pause).await;
    }
}

/// Shows an error on the console, and converts the error to an `ApplyFailure` for the apply status.
fn report_failure(console: &dyn Console, error: &Error) -> ApplyFailure {
    console.error(error);
    ApplyFailure {
        message: error.chain(),
        upgrade_rolled_back: false,
    }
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
    fn irreversible_work_is_deferred_until_the_revision_is_known_to_be_the_newest() {
        for (fetched, newest) in [(true, false), (false, true), (false, false)] {
            let mut gate = RevisionGate::default();
            gate.observe(fetched, newest);
            assert!(gate.start_run().is_some());
            assert!(!gate.take_due());
            gate.observe(true, true);
            assert!(gate.take_due());
            assert!(!gate.take_due(), "a failed run must wait for its retry");
            assert_eq!(gate.start_run(), None);
        }
    }

    #[test]
    fn a_failed_fetch_between_runs_does_not_repeat_the_last_run() {
        let mut gate = RevisionGate::default();
        gate.observe(true, true);
        assert_eq!(gate.start_run(), None);
        gate.observe(false, true);
        gate.observe(true, true);
        assert!(!gate.take_due());
    }
}
