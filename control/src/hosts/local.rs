//! Runs jobs on this host.

use engine::{EventReporter, Result};
use lifecycle::job::{Job, JobContext, execute};
use tokio_util::sync::CancellationToken;

/// A runner for the jobs that change this host. An implementation displays the progress of each
/// job, and stops the job if the user interrupts the operation.
pub trait LocalRunner {
    /// Runs `job` on this host, and returns the output of the job.
    fn run<J: Job>(&self, job: J) -> impl Future<Output = Result<J::Output>>;
}

/// Runs a job on this host without progress output and without a signal handler, so that a later
/// prompt can still be interrupted.
pub async fn query<J: Job>(job: J) -> Result<J::Output> {
    let mut context = JobContext::local(EventReporter::default(), CancellationToken::new());
    execute(job, None, &mut context).await
}
