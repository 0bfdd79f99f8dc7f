//! Mock package manager output that a fuzz target generates.

use std::sync::{Arc, Mutex};

use system::CommandOutput;

/// A queue of outputs that are returned instead of running commands. The last output repeats
/// indefinitely. If the queue is empty, commands run normally.
#[derive(Debug, Clone, Default)]
pub(crate) struct MockResponses(Arc<Mutex<Vec<CommandOutput>>>);

impl From<Vec<CommandOutput>> for MockResponses {
    fn from(mut responses: Vec<CommandOutput>) -> Self {
        responses.reverse();
        Self(Arc::new(Mutex::new(responses)))
    }
}

impl MockResponses {
    pub(crate) fn next(&self) -> Option<CommandOutput> {
        let mut remaining = self.0.lock().ok()?;
        if remaining.len() > 1 {
            remaining.pop()
        } else {
            remaining.last().cloned()
        }
    }
}
