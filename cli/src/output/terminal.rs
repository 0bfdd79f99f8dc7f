//! Connects the operations of the `cluster` crate to the terminal.

use std::io::Write as _;

use cluster::console::{Console, HostProgress, ProgressOptions};
use futures::future::LocalBoxFuture;
use system::{BasicConsole, Error, EventReporter, Result, RunMode};
use tokio_util::sync::CancellationToken;

use super::{EventFormat, LogWriter, MultiHostProgress, ProgressDisplay};
use crate::{exit, signals};

/// The console that writes to stderr, reads confirmations from stdin, and handles signals.
pub struct Terminal;

impl BasicConsole for Terminal {
    fn notice(&self, line: &str) {
        anstream::eprintln!("{line}");
    }

    fn warn(&self, message: &str) {
        // The writer keeps live progress lines intact. A closed stderr must not stop the operation.
        let text = anstream::adapter::strip_str(message);
        let _ = LogWriter.write_all(format!("warning: {text}\n").as_bytes());
    }

    fn error(&self, error: &Error) {
        let _ = exit::report_error(error);
    }

    fn stop_token(&self) -> Result<CancellationToken> {
        signals::stop_twice()
    }
}

impl Console for Terminal {
    fn host_progress(&self, names: Vec<String>, options: ProgressOptions) -> Box<dyn HostProgress> {
        let events = options.events.then_some(EventFormat::Json);
        Box::new(MultiHostProgress::new(names, events, options.verbose))
    }

    fn step_progress(
        &self,
        options: ProgressOptions,
        mode: RunMode,
    ) -> (EventReporter, LocalBoxFuture<'static, ()>) {
        let events = options.events.then_some(EventFormat::Json);
        let display = ProgressDisplay::start(events, options.verbose, mode == RunMode::DryRun);
        (display.reporter(), Box::pin(display.finish()))
    }

    fn require_interactive(&self) -> Result<()> {
        super::require_terminal()
    }

    fn confirm(&self, target: &str, question: &str) -> Result<bool> {
        super::suspend_live_lines(|| super::prompt_yes_no(target, question))
    }

    fn require_confirmation(&self, target: &str, question: &str) -> Result<()> {
        super::require_confirmation(target, question)
    }
}
