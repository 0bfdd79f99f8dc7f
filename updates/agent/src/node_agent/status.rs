//! Builds and writes the status of the `NodeUpdate`.

use kube::api::{Patch, PatchParams};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use system::{Context as _, ImageTool, Result};
use tokio::time::Instant;
use updates_api::api::{DownloadProgress, NodeUpdate, NodeUpdateStatus, Phase};
use updates_api::{diff_patch, names};
use updates_runtime::health_server::time_metric;

use super::NodeAgent;
use super::reading::{HostReading, WorkId, requested_work};
use crate::next_step::{
    ProgressReport, download_progress, last_download, refused_part, report_shutdown, report_stuck,
};
use crate::report::{HostObservation, ReportInput, status_due, status_with_report};
use crate::services::failed_services;
use crate::state_dir::StateDir;
use crate::task::{TaskKind, TaskUnit, shorten_text};

/// The Prometheus metrics for the update agent's status writes.
pub(crate) struct ReportMetrics {
    reports: Counter<u64>,
    failures: Counter<u64>,
    last: Gauge,
}

impl ReportMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let reports = Counter::<u64>::default();
        let failures = Counter::<u64>::default();
        registry.register(
            "agent_reports",
            "Number of successful NodeUpdate status writes",
            reports.clone(),
        );
        registry.register(
            "agent_report_failures",
            "Number of failed NodeUpdate status writes",
            failures.clone(),
        );

        let last = time_metric(
            registry,
            "agent_last_report_timestamp",
            "Unix time at which this node last wrote its NodeUpdate status successfully",
        );
        Self {
            reports,
            failures,
            last,
        }
    }
}

impl NodeAgent {
    /// Returns the status to write after a step, or `None` if the status in the API is up to date.
    pub(super) fn due_report(
        &self,
        object: &NodeUpdate,
        reading: &HostReading,
        report: Option<&ProgressReport>,
        guard_error: Option<&str>,
    ) -> Result<Option<NodeUpdateStatus>> {
        let transaction = object.spec.transaction.as_ref();
        let [update, _] = reading.tasks();
        let observation = HostObservation {
            kernel: reading.k3s.kernel_release(),
            kernel_build: reading.k3s.kernel_build(),
            distribution: reading.inventory.distribution.clone(),
            storage_services: reading.storage_services.clone(),
            is_image_based: ImageTool::detect(&self.host)?.is_some(),
            missing_fact: (reading.facts.runtime.missing_fact.as_deref()).map(shorten_text),
            etcd: reading.facts.etcd.clone(),
            trial_boot: reading.recovery.trial_boot.clone(),
            rollbacks: reading.recovery.rollbacks.clone(),
            guard_error: guard_error.map(shorten_text),
            has_vip: reading.has_vip(object)?,
            api_endpoint: reading.api_endpoint.clone(),
            certificates_expire_at: reading.inventory.certificates_expire_at,
            snapshots: reading.inventory.snapshots.clone(),
            failed_services: failed_services(&reading.services),
            reboot: self
                .reboot
                .as_ref()
                .filter(|(boot, ..)| *boot == reading.boot)
                .map(|(.., need)| need.clone()),
            reboot_inhibitor: reading.reboot_inhibitor.as_deref().map(shorten_text),
            boot: reading.boot.clone(),
        };

        let downloaded = transaction.and_then(|t| last_download(t, &update));
        let refused = transaction.and_then(|t| refused_part(t, &update));
        let request = if transaction.is_none() {
            object.spec.download.as_ref()
        } else {
            None
        };
        let download = request.map(|request| {
            let progress = download_progress(request, &update);
            // Without a transaction, a report exists only if an action on the host has failed.
            match report {
                Some(error) => DownloadProgress {
                    outcome: error.outcome,
                    message: error.message.as_deref().map(shorten_text),
                    ..progress
                },
                None => progress,
            }
        });

        let input = ReportInput {
            version: &self.pod.version,
            crashed_at: self.crashed_at,
            observation: &observation,
            listings: self.found.as_ref(),
            report,
            downloaded,
            refused,
            download: download.as_ref(),
        };
        Ok(status_due(object, input, reading.now))
    }

    /// Writes the status of the `NodeUpdate`. Returns the updated object, or `None` if the API
    /// request failed.
    pub(crate) async fn send_report(
        &self,
        object: &NodeUpdate,
        status: &NodeUpdateStatus,
        metrics: &ReportMetrics,
    ) -> Result<Option<NodeUpdate>> {
        let patch = Patch::Merge(status_patch(object, status)?);
        match self
            .api
            .patch_status(
                &self.pod.node,
                &PatchParams::apply(names::AGENT_MANAGER),
                &patch,
            )
            .await
        {
            Ok(updated) => {
                tracing::info!(
                    kernel = status.kernel,
                    check = status.check,
                    "reported node status"
                );
                metrics.reports.inc();
                metrics.last.set(status.reported_at.0.as_second());
                Ok(Some(updated))
            }
            Err(e) => {
                tracing::warn!(
                    "cannot write the NodeUpdate status: {}",
                    kubernetes::describe_api_error(&e)
                );
                metrics.failures.inc();
                Ok(None)
            }
        }
    }

    /// Returns the progress report for work that is stuck because the host cannot be queried or
    /// changed. Records the time of the first error for that work.
    pub(super) fn report_stuck(&mut self, work: WorkId, error: &system::Error) -> ProgressReport {
        let earlier = self.stuck.take().filter(|(stuck, _)| *stuck == work);
        let since = earlier.map_or_else(Instant::now, |(_, since)| since);
        self.stuck = Some((work, since));
        report_stuck(&error.chain(), since.elapsed(), self.host.now())
    }

    /// Returns the `NodeUpdate` status that reports an error in reading the state of the host.
    /// Returns `None` if there is no transaction, if an installation task has been created in the
    /// phase `Installing`, or if the progress is unchanged.
    pub(crate) fn report_reconcile_error(
        &mut self,
        object: &NodeUpdate,
        error: &system::Error,
    ) -> Option<NodeUpdateStatus> {
        let transaction = object.spec.transaction.as_ref()?;
        let task = match StateDir::of(&self.host).read_task(TaskUnit::Update) {
            // The unreadable task can be a running installation.
            Err(_) if transaction.phase() == Phase::Installing => return None,
            task => task.ok().flatten(),
        };

        let now = self.host.now();
        if let Some(report) = task
            .as_ref()
            .and_then(|task| report_shutdown(transaction, task, now))
        {
            return status_with_report(object, &report, now);
        }

        if matches!(transaction.phase(), Phase::Installing | Phase::RollingBack) {
            // The running installation may have made the host's D-Bus unavailable. Report nothing,
            // so that the controller only sees a lack of progress.
            if task.is_some_and(|task| {
                task.transaction.as_ref() == Some(&transaction.id)
                    && matches!(
                        task.action,
                        TaskKind::Install { .. } | TaskKind::RollBack { .. }
                    )
            }) {
                return None;
            }
        }
        let report = self.report_stuck(requested_work(object)?, error);
        status_with_report(object, &report, self.host.now())
    }
}

/// Returns the JSON merge patch (RFC 7396) from the current status to `status`. Removed fields are
/// set to `null` explicitly.
fn status_patch(object: &NodeUpdate, status: &NodeUpdateStatus) -> Result<Value> {
    let before =
        serde_json::to_value(&object.status).context("cannot serialize the NodeUpdate status")?;
    let after = serde_json::to_value(status).context("cannot serialize the NodeUpdate status")?;
    Ok(json!({ "status": diff_patch(&before, &after).unwrap_or_else(|| json!({})) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_public_names_of_the_metrics() {
        let mut registry = updates_runtime::health_server::metrics_registry();
        ReportMetrics::register(&mut registry);

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let names = integration_formats::metric_names(&text);
        integration_formats::check_names("metrics-agent", names);
    }
}
