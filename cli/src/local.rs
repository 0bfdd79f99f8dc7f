//! Runs jobs on this host, and shows their progress. SIGINT and SIGTERM stop a job after its
//! current step.

use control::hosts::local::LocalRunner;
use engine::Result;
use lifecycle::job::{Job, JobContext, execute};

use crate::output::{OutputArgs, ProgressDisplay};
use crate::signals::stop_on_signal;

/// A [`LocalRunner`] that starts a new progress display for each job.
pub struct JobRunner<'a> {
    output: &'a OutputArgs,
    verbose: u8,
}

impl<'a> JobRunner<'a> {
    /// Creates a runner for jobs on this host. `verbose` is the number of `-v` flags.
    pub fn new(output: &'a OutputArgs, verbose: u8) -> Self {
        Self { output, verbose }
    }
}

impl LocalRunner for JobRunner<'_> {
    async fn run<J: Job>(&self, job: J) -> Result<J::Output> {
        let progress = ProgressDisplay::start(self.output.events, self.verbose > 0, false);
        let result = progress.run(job).await;
        progress.finish().await;
        result
    }
}

/// A progress display is also a [`LocalRunner`], which shows all of its jobs in that one display.
impl LocalRunner for ProgressDisplay {
    async fn run<J: Job>(&self, job: J) -> Result<J::Output> {
        let mut context = JobContext::local(self.reporter(), stop_on_signal()?);
        execute(job, None, &mut context).await
    }
}
