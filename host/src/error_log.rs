//! Error logging for the loops of a daemon.

use system::Error;

/// Logs the errors of a loop. A repeated error is logged once.
#[derive(Default)]
pub(crate) struct ErrorLog {
    last: Option<String>,
}

impl ErrorLog {
    /// Records the error of an iteration, or `None` after a success.
    pub(crate) fn record(&mut self, error: Option<Error>) {
        let message = error.map(|error| error.chain());
        if let Some(message) = &message
            && self.last.as_ref() != Some(message)
        {
            tracing::warn!("{message}");
        }
        self.last = message;
    }
}
