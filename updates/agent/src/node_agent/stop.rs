//! Reads the emergency stop from the `UpdateManager`, so that the host obeys it even without a controller.

use updates_api::api::{FailureCause, Outcome, Phase, UpdateTransaction};

use super::NodeAgent;
use super::reading::HostReading;
use crate::next_step::ProgressReport;
use crate::recovery::guard_link::read_stop;
use crate::task::TaskKind;

impl NodeAgent {
    /// Returns true if the emergency stop applies to `transaction`. A requested rollback passes.
    pub(super) async fn is_stopped(&self, transaction: &UpdateTransaction) -> kube::Result<bool> {
        if transaction.rollback_request().is_some() {
            return Ok(false);
        }

        read_stop(self.clients.request_client.clone()).await
    }

    /// Returns the report for a change that must not start, because the stop is in force or is unknown.
    pub(super) async fn obey_stop(
        &self,
        transaction: &UpdateTransaction,
        reading: &HostReading,
    ) -> Option<ProgressReport> {
        // Live patches, packages and k3s are parts of one installation.
        let [update, _] = reading.tasks();
        let has_started = transaction.phase() == Phase::Installing
            && update.task.is_some_and(|task| {
                task.transaction.as_ref() == Some(&transaction.id)
                    && matches!(task.action, TaskKind::Install { .. })
            });
        if has_started {
            return None;
        }

        let (message, cause) = match self.is_stopped(transaction).await {
            Ok(false) => return None,
            Ok(true) => (
                "waiting for the end of the emergency stop".to_owned(),
                Some(FailureCause::EmergencyStop),
            ),
            Err(e) => {
                let error = kubernetes::describe_api_error(&e);
                (format!("cannot check for an emergency stop: {error}"), None)
            }
        };
        Some(ProgressReport {
            outcome: Outcome::Running,
            message: Some(message),
            cause,
            part: None,
            at: transaction.since.0,
        })
    }
}
