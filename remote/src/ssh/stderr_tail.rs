//! A bounded buffer for the most recent stderr output of a command.

use std::sync::{Arc, Mutex, PoisonError};

use system::OutputTail;

/// The maximum number of bytes that are kept from the end of the stderr of a command.
const MAX_BYTES: usize = 8 * 1024;

/// A buffer that holds the last 8 KiB of the stderr of a command. Clones share the buffer.
#[derive(Clone)]
pub(super) struct StderrTail(Arc<Mutex<OutputTail>>);

impl Default for StderrTail {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(OutputTail::new(MAX_BYTES))))
    }
}

impl StderrTail {
    /// Appends output to the buffer, and discards the oldest output if the buffer is full.
    pub(super) fn push(&self, written: &[u8]) {
        let mut tail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tail.push(written);
    }

    /// Returns the buffered stderr output as text, with invalid UTF-8 replaced.
    pub(super) fn text(&self) -> String {
        let mut tail = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tail.text()
    }
}
