//! Runs jobs on this host.

use engine::{EventReporter, Result};
use lifecycle::job::{Job, JobContext, execute};
use tokio_util::sync::CancellationToken;

use crate::output::{OutputArgs, ProgressDisplay};
use crate::signals::stop_on_signal;

/// Runs a job and shows its progress. SIGINT and SIGTERM stop the job after the current step.
pub async fn run<J: Job>(job: J, output: &OutputArgs, verbose: u8) -> Result<J::Output> {
    let progress = ProgressDisplay::start(output.events, verbose > 0, false);
    let result = run_with(job, progress.reporter()).await;
    progress.finish().await;
    result
}

/// Like [`run`], but sends the events to `reporter`.
pub async fn run_with<J: Job>(job: J, reporter: EventReporter) -> Result<J::Output> {
    execute(
        job,
        None,
        &mut JobContext::local(reporter, stop_on_signal()?),
    )
    .await
}

/// Runs a job without progress output and without a signal handler, so that a later prompt can
/// still be interrupted.
pub async fn query<J: Job>(job: J) -> Result<J::Output> {
    let mut context = JobContext::local(EventReporter::default(), CancellationToken::new());
    execute(job, None, &mut context).await
}
