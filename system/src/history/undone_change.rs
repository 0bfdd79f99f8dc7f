//! The report on an attempt to revert a change.

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UndoOutcome {
    Reverted,
    /// The change was already reverted, or was never applied.
    Unchanged,
    /// The change remains in place. [`UndoneChange::description`] gives the reason.
    Kept,
}

/// The report on an attempt to revert one change.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UndoneChange {
    /// The description of the undo's result for the user, for example
    /// `file /etc/keepalived/keepalived.conf removed`.
    pub description: String,
    /// Whether the change was reverted, was already absent, or remains in place.
    pub outcome: UndoOutcome,
}

impl UndoneChange {
    pub fn reverted(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Reverted,
        }
    }

    /// Returns the report for a change that was already reverted or never applied.
    pub fn already_gone(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Unchanged,
        }
    }

    pub fn left_in_place(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Kept,
        }
    }
}
