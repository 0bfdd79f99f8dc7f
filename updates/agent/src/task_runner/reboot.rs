//! The task that reboots the host.

use std::time::Duration;

use kubernetes::quorum::StopPurpose;
use system::{Result, Systemd};
use tokio::time::Instant;
use updates_api::HostCommand;
use updates_api::api::HostRules;

use super::{K3sTask, POLL_INTERVAL, TaskRunner};
use crate::host_command::{REBOOT_TIMEOUT, run_host_command};
use crate::node_runtime::{describe_node, etcd};
use crate::recovery::kernel;
use crate::task::{BootTarget, TaskOutput, TaskResult, shorten_text};

/// The time after which an inhibitor lock defers a reboot. The value is below one minute, which is
/// the shortest `timeouts.reboot`.
const INHIBITOR_TIMEOUT: Duration = Duration::from_secs(30);

impl<K: AsyncFn(K3sTask) -> Result<()>> TaskRunner<'_, K> {
    /// Reboots the host, or returns `Refused` if the host or Kubernetes might not start again. A rollback
    /// skips that check, because the controller has already decided. Inhibitor locks always apply.
    pub(super) async fn reboot(
        &self,
        command: Option<&HostCommand>,
        target: &BootTarget,
        keeps_pods: bool,
        rules: &HostRules,
    ) -> Result<TaskResult> {
        let rolls_back = *target == BootTarget::Previous;
        let systemd = self.host.systemd.reconnected();
        let inhibited = |reason: String| {
            let reason = shorten_text(&reason);
            Ok(if rolls_back {
                // A rollback cannot be deferred. The update agent repeats a failed task.
                TaskResult::failed(reason)
            } else {
                TaskResult::Done(TaskOutput::RebootInhibited { reason })
            })
        };
        if let Some(reason) = lasting_inhibitor(&systemd).await {
            return inhibited(reason);
        }

        // The boot checks ignore a withheld kernel.
        if let BootTarget::New { kernel, .. } = target {
            updates_boot::readmit(&self.host, |release| release == kernel).await?;
        }
        if !rolls_back && let Some(blocker) = self.find_reboot_blockers(rules).await.message() {
            tracing::error!("refusing to reboot the host: {blocker}");
            return Ok(TaskResult::Refused(blocker));
        }
        // The controller has decided from reports, which can be outdated.
        let purpose = if rolls_back {
            StopPurpose::Repair
        } else {
            StopPurpose::Routine
        };
        let runtime = describe_node(&self.host).await;
        if let Some(reason) = etcd::stop_obstacle(&self.host, &runtime, purpose).await {
            return inhibited(reason);
        }
        if let Err(e) = kernel::select(&self.host, rules, target).await {
            return Ok(TaskResult::Refused(shorten_text(&e.chain_with_hint())));
        }
        self.host.sync_disks();

        // The steps above can take minutes, and logind before systemd 257 lets root bypass locks.
        if let Some(reason) = systemd.reboot_inhibitor().await {
            return inhibited(reason);
        }
        if let Some(command) = command {
            run_host_command(&self.host, command, REBOOT_TIMEOUT).await?;
        } else if keeps_pods {
            systemd.reboot_without_logind().await?;
        } else {
            systemd.reboot().await?;
        }
        Ok(TaskResult::Done(TaskOutput::Nothing {}))
    }
}

/// Returns the inhibitor lock that still blocks a shutdown after [`INHIBITOR_TIMEOUT`], if any.
/// Package managers hold such a lock briefly.
async fn lasting_inhibitor(systemd: &Systemd) -> Option<String> {
    let started = Instant::now();
    loop {
        let inhibitor = systemd.reboot_inhibitor().await?;
        tracing::info!("{inhibitor}");
        if started.elapsed() >= INHIBITOR_TIMEOUT {
            return Some(inhibitor);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
