//! The changes that a dry run skips.

use std::sync::{Arc, Mutex, PoisonError};

/// Decides whether a run makes its changes, and records the skipped changes. The default value
/// skips nothing. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct DryRun(Option<Arc<Mutex<Vec<String>>>>);

impl DryRun {
    pub(super) fn active() -> Self {
        Self(Some(Arc::default()))
    }

    /// Returns true if the run must not change anything.
    pub fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// In a dry run, records `change` and returns true. `change` is an imperative line, such as
    /// `restart k3s`.
    #[must_use = "the caller must skip the change"]
    pub fn skips(&self, change: impl Into<String>) -> bool {
        self.record([change.into()]);
        self.is_active()
    }

    /// Records skipped changes. Does nothing in a real run.
    pub fn record(&self, changes: impl IntoIterator<Item = String>) {
        if let Some(skipped) = &self.0 {
            skipped
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .extend(changes);
        }
    }

    /// Returns the skipped changes, oldest first.
    pub fn skipped(&self) -> Vec<String> {
        self.0.as_ref().map_or_else(Vec::new, |skipped| {
            skipped
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone()
        })
    }
}
