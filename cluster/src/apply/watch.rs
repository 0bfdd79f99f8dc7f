//! `smartup apply --watch`: applies the newest revision of the cluster config, until a signal
//! stops the process. No state is persisted outside the Git work tree, the hosts and the cluster.

use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use host::job::cluster::WriteApplyStatus;
use jiff::Timestamp;
use remote::apply_status::{ApplyState, ApplyStatus};
use system::{Error, EventReporter, Result};

use super::file_watch::{ChangeSource, FETCH_INTERVAL, FileRevision, retry_delay};
use super::report::ApplyFailure;
use crate::console::Console;
use crate::hosts::deployment::Deployment;

const STATUS_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies the cluster config, and then each change to the config. A failed run is retried, unless
/// the failure [is final](ApplyFailure::is_final).
///
/// `load` reads the current content of `file`. `apply_once` applies the loaded config, shows the
/// report, and returns the first failure.
///
/// # Errors
/// Fails if the signal handlers cannot be installed, or if Git cannot be queried about the file.
pub async fn apply_changes(
    file: &Path,
    console: &dyn Console,
    load: &dyn Fn() -> Result<Deployment>,
    apply_once: impl AsyncFn(&Deployment) -> Result<Option<ApplyFailure>>,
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
    };

    while !stop.is_cancelled() {
        let next = watch
            .source
            .next_change(watch.revision.as_ref(), &stop)
            .await;
        if !stop.is_cancelled() && watch.is_due(next) {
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
    load: &'a dyn Fn() -> Result<Deployment>,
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
    remote: Option<Rc<Deployment>>,
    /// The apply status that has not been written to the cluster yet.
    status: Option<ApplyStatus>,
}

impl<A: AsyncFn(&Deployment) -> Result<Option<ApplyFailure>>> ApplyWatch<'_, A> {
    /// Records the result of a check for changes. Returns true if a change or a retry is due.
    /// Nothing is due after a failed check, because the current revision may be outdated.
    fn is_due(&mut self, next: Result<Option<FileRevision>>) -> bool {
        self.report_source_error(next.as_ref().err());

        match next {
            Ok(Some(revision)) => {
                self.revision = Some(revision);
                self.failures = 0;
                true
            }
            Ok(None) => self.retry_at.is_some_and(|at| at <= Instant::now()),
            Err(_) => false,
        }
    }

    /// Shows an error that prevents fetching or reading the cluster config, unless the previous
    /// check reported the same error.
    fn report_source_error(&mut self, error: Option<&Error>) {
        let text = error.map(Error::chain);
        if text != self.source_error
            && let Some(error) = error
        {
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
            if failure.is_final {
                self.console
                    .notice("the change will not be retried until the cluster config changes");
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
        let remote = (self.load)().map_err(|e| report_failure(self.console, &e))?;
        self.source.watch_also(remote.file_paths());
        let remote = Rc::new(remote);
        self.remote = Some(remote.clone());
        self.status = Some(apply_status(revision, ApplyState::Applying, None));
        self.write_status().await;
        let failure = (self.apply_once)(&remote)
            .await
            .map_err(|e| report_failure(self.console, &e))?;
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
        let pause = match (self.retry_at, &self.source_error) {
            (Some(at), None) => FETCH_INTERVAL.min(at.saturating_duration_since(Instant::now())),
            _ => FETCH_INTERVAL,
        };
        self.source.wait(pause).await;
    }
}

fn report_failure(console: &dyn Console, error: &Error) -> ApplyFailure {
    console.error(error);
    ApplyFailure {
        message: error.chain(),
        is_final: false,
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
