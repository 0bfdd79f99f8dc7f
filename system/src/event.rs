//! Progress events of a run, and the reporter that delivers the events.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A single pending or applied change that brings the host to the desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateChange {
    /// A short description of the change to the host, for example
    /// `write /etc/keepalived/keepalived.conf`.
    pub description: String,
    /// The change as a unified diff with secrets masked, or `None` if no diff is available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<String>,
    #[serde(default, skip_serializing_if = "ChangeKind::is_other")]
    pub kind: ChangeKind,
}

/// Identifies the changes that a short plan abbreviates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// The step only waits for a condition.
    Wait {
        /// The description without the reason why the condition is not met.
        summary: String,
    },
    CreateOperatorObject,
    #[default]
    Other,
}

impl ChangeKind {
    fn is_other(&self) -> bool {
        *self == Self::Other
    }
}

impl StateChange {
    pub fn new(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            diff: None,
            kind: ChangeKind::Other,
        }
    }

    /// Describes a wait, for example `wait for etcd`. `reason` explains why the condition is not met.
    pub fn wait(summary: impl Into<String>, reason: Option<&str>) -> Self {
        let summary = summary.into();
        let description = match reason {
            Some(reason) => format!("{summary}: {reason}"),
            None => summary.clone(),
        };
        Self::new(description).with_kind(ChangeKind::Wait { summary })
    }

    #[must_use]
    pub fn with_diff(self, diff: Option<String>) -> Self {
        Self { diff, ..self }
    }

    #[must_use]
    pub fn with_kind(self, kind: ChangeKind) -> Self {
        Self { kind, ..self }
    }

    /// Returns a copy for JSON and YAML output. The kind is only part of the protocol.
    #[must_use]
    pub fn for_output(&self) -> Self {
        self.clone().with_kind(ChangeKind::Other)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepOutcome {
    /// The host already had the desired state.
    Unchanged,
    Changed,
    /// A dry run found that the step would change the host.
    WouldChange,
    Failed,
}

/// An event that is reported during a run. `--events json` prints each event as one line of JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum RunEvent {
    StepStarted {
        step: String,
        /// The position of the step in the run, starting at 1.
        index: usize,
        total: usize,
    },
    /// A step is waiting for a condition. The message is shown until the next event.
    Waiting {
        step: String,
        /// A description of the unmet condition for the user.
        message: String,
    },
    StepDone {
        step: String,
        /// The result of the finished step: unchanged, changed, would change, or failed.
        outcome: StepOutcome,
        /// The changes that the step applied, or would apply in a dry run.
        changes: Vec<StateChange>,
        duration_ms: u64,
    },
    /// A warning for the user that does not stop the run.
    Warning {
        message: String,
        /// Advice on how to resolve the warning.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hint: Option<String>,
    },
}

impl RunEvent {
    /// Returns a copy for `--events json`. See [`StateChange::for_output`].
    #[must_use]
    pub fn for_output(&self) -> Self {
        let mut event = self.clone();
        if let Self::StepDone { changes, .. } = &mut event {
            *changes = changes.iter().map(StateChange::for_output).collect();
        }
        event
    }
}

/// A handle that delivers the progress events of a run to a callback. The default reporter discards
/// all events.
#[derive(Clone, Default)]
pub struct EventReporter(Option<Arc<dyn Fn(RunEvent) + Send + Sync>>);

impl fmt::Debug for EventReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() {
            "EventReporter(Some(..))"
        } else {
            "EventReporter(None)"
        })
    }
}

impl EventReporter {
    /// Creates a reporter that passes each event to `receive`. The callback must not block, and
    /// must not stop the run if its reader has disconnected.
    pub fn new(receive: impl Fn(RunEvent) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(receive)))
    }

    /// Passes a progress event to the reporter's callback, if there is one.
    pub fn report(&self, event: RunEvent) {
        if let Some(receive) = &self.0 {
            receive(event);
        }
    }

    /// Reports a warning event with an optional hint. The warning does not stop the run.
    pub fn warn(&self, message: impl Into<String>, hint: Option<String>) {
        self.report(RunEvent::Warning {
            message: message.into(),
            hint,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_a_change_is_in_the_protocol_but_not_in_the_output() {
        let change = StateChange::wait("wait for etcd", Some("no leader"));
        let sent = serde_json::to_string(&change).unwrap();
        assert_eq!(serde_json::from_str::<StateChange>(&sent).unwrap(), change);

        let event = RunEvent::StepDone {
            step: "etcd member".into(),
            outcome: StepOutcome::WouldChange,
            changes: vec![change],
            duration_ms: 0,
        };
        assert_eq!(
            serde_json::to_value(event.for_output()).unwrap()["changes"],
            serde_json::json!([{ "description": "wait for etcd: no leader" }])
        );
    }
}
