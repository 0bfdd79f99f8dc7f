//! The interface through which an operation shows messages to the user.

use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// The interface through which an operation shows messages, and learns of an interrupt. The CLI
/// implements this trait with the terminal.
pub trait BasicConsole: Send + Sync {
    /// Shows a line of text that is not part of the result of the operation.
    fn notice(&self, line: &str);

    /// Shows a warning about a problem that does not stop the operation.
    fn warn(&self, message: &str);

    /// Shows an error, with its causes and its hint, after which the operation continues.
    fn error(&self, error: &Error);

    /// Returns the token that is canceled when the user interrupts the operation. After the first
    /// call, an interrupt no longer terminates the process immediately.
    ///
    /// # Errors
    /// Fails if interrupts cannot be intercepted.
    fn stop_token(&self) -> Result<CancellationToken>;
}
