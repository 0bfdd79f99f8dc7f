//! Returns a running node to its previous configuration if a setup fails.

use std::time::Duration;

use k3s::K3sHost;
use system::{
    Error, ErrorReason, Host, HostOption, ProbeResult, ReloadUnitStep, Result, Step as _,
    StepState, restore_checkpoint, run_plans,
};
use tokio::time::Instant;

use crate::daemon;
use crate::disruption::Disruption;
use crate::membership::Membership;

/// The minimum time for k3s to recover, because the setup may have failed by a short timeout.
const MIN_TIMEOUT: Duration = Duration::from_secs(180);

/// The extent of a rollback.
enum Reverted {
    Nothing,
    Files,
    FilesAndProcess,
}

/// A change to a node whose previous files are known to have started k3s.
pub(crate) struct Reconfiguration<'a> {
    k3s: &'a K3sHost,
    membership: &'a Membership,
    unit: String,
    is_resumed: bool,
}

impl<'a> Reconfiguration<'a> {
    /// Starts saving the files that the setup changes. Returns `None` if there is no working
    /// configuration to return to, because k3s is not active and no earlier run has saved any.
    pub(crate) async fn begin(
        k3s: &'a K3sHost,
        host: &Host,
        membership: &'a Membership,
    ) -> Result<Option<Self>> {
        let unit = k3s::paths::unit(k3s, membership.role);
        let state = host.systemd.unit_state(&unit).await?;
        let is_resumed = host.checkpoint.exists()?;
        if !state.is_active() && !is_resumed {
            return Ok(None);
        }

        host.checkpoint.start_recording(state.pid)?;
        Ok(Some(Self {
            k3s,
            membership,
            unit,
            is_resumed,
        }))
    }

    /// Keeps the new files if `result` is a success, and otherwise rolls back. After an
    /// interruption, the next run verifies the change or rolls back.
    pub(crate) async fn finish<T>(
        self,
        host: &mut Host,
        disruption: &mut Disruption<'_>,
        result: Result<T>,
        timeout: Duration,
    ) -> Result<T> {
        let result = match result {
            Ok(value) if self.is_resumed => self.wait_until_stable(host).await.map(|()| value),
            result => result,
        };
        let error = match result {
            Ok(value) => return host.checkpoint.discard().map(|()| value),
            Err(error) if host.stop.is_cancelled() => return Err(error),
            Err(error) => error,
        };

        let has_timed_out = Instant::now() >= host.deadline;
        host.deadline = Instant::now() + timeout.max(MIN_TIMEOUT);
        Err(match self.roll_back(host, disruption).await {
            Ok(Reverted::Nothing) => error,
            Ok(Reverted::Files) => self.rolled_back_error(error, has_timed_out),
            Ok(Reverted::FilesAndProcess) => self
                .rolled_back_error(error, has_timed_out)
                .with_reason(ErrorReason::RolledBack),
            Err(cause) => self.failed_rollback_error(host, &error, cause),
        })
    }

    fn failed_rollback_error(&self, host: &Host, error: &Error, cause: Error) -> Error {
        let failure = Error::failed(format!(
            "the change failed ({}), and the rollback also failed",
            error.chain()
        ))
        .because(cause)
        .hint(format!(
            "on the host, check the log with `journalctl -u {}`. Then correct the configuration, \
             and run the command again",
            self.unit
        ));

        // A retry completes an unfinished rollback. Otherwise, a retry only restarts k3s again.
        match host.checkpoint.exists() {
            Ok(true) => failure,
            Ok(false) | Err(_) => failure.with_reason(ErrorReason::RolledBack),
        }
    }

    /// The readiness steps require a minimum uptime only after a restart in the same run.
    async fn wait_until_stable(&self, host: &Host) -> Result<()> {
        host.wait_for("node readiness", "k3s to stay active", async || {
            Ok(match host.systemd.uptime(&self.unit).await? {
                Some(uptime) if uptime.since_active >= k3s::MIN_UPTIME => ProbeResult::Done(()),
                _ => ProbeResult::still_missing("k3s has just restarted"),
            })
        })
        .await
    }

    async fn roll_back(&self, host: &Host, disruption: &mut Disruption<'_>) -> Result<Reverted> {
        // If the interrupted run made all changes, this run has not needed the Lease so far.
        if self.is_resumed {
            disruption
                .require_lease(self.k3s, host, "rolling back k3s")
                .await?;
        }

        let Some(previous_pid) = restore_checkpoint(host).await? else {
            return Ok(Reverted::Nothing);
        };
        host.systemd.daemon_reload().await?;
        self.restore_api_unit(host).await?;

        // A process that was never restarted still runs the previous configuration.
        let state = host.systemd.unit_state(&self.unit).await?;
        let has_restarted = state.pid != previous_pid;
        if state.is_active() && !has_restarted {
            return host.checkpoint.discard().map(|()| Reverted::Files);
        }

        let role = self.membership.role;
        let node_ip = self.membership.node_ip;
        let (restart, ready) = k3s::config_rollback_plans(self.k3s, role, node_ip, has_restarted);
        if let Err(error) = run_plans(host, &[&restart]).await {
            // A server in a crash loop can be active briefly, and exit during the quorum check.
            if host.systemd.unit_state(&self.unit).await?.pid == state.pid {
                return Err(error);
            }
            run_plans(host, &[&restart]).await?;
        }

        host.checkpoint.discard()?;
        run_plans(host, &[&ready]).await?;
        Ok(Reverted::FilesAndProcess)
    }

    /// Makes keepalived or the health endpoint match the restored files.
    async fn restore_api_unit(&self, host: &Host) -> Result<()> {
        let Some(unit) = self.membership.api_unit() else {
            return Ok(());
        };

        let state = host.systemd.unit_state(unit).await?;
        // A move between a VIP and an endpoint has replaced one service with the other.
        let is_unused = Membership::load(host)?.is_some_and(|old| old.api_unit() != Some(unit));
        let is_keepalived = unit == keepalived::paths::UNIT;
        if is_unused && state.exists() {
            if !is_keepalived {
                // The daemon has other tasks, so a restart only closes the health endpoint.
                return daemon::unit_step().apply(host).await;
            }
            if state.is_enabled() {
                host.systemd.disable_unit(unit).await?;
            }
        }

        if !state.is_running() {
            return Ok(());
        }

        if is_unused
            || !state.exists()
            || (is_keepalived && !host.fs.exists(keepalived::paths::CONFIG)?)
        {
            return host.systemd.stop_unit(unit).await;
        }

        let reload = ReloadUnitStep {
            unit: unit.to_owned(),
        };
        if is_keepalived && reload.check(host).await? != StepState::InSync {
            reload.apply(host).await?;
        }
        Ok(())
    }

    fn rolled_back_error(&self, cause: Error, has_timed_out: bool) -> Error {
        let kind = cause.kind;
        let reason = cause.reason;
        let mut error = cause.within("the change failed, and the previous files were restored");
        error.kind = kind;
        error.reason = reason;
        if !has_timed_out {
            return error;
        }

        // The hint of a timeout offers to keep waiting, which the rollback has made impossible.
        error.hint(format!(
            "on the host, find the cause with `journalctl -u {}`. Then correct the configuration \
             or increase {}, and run the command again",
            self.unit,
            HostOption::Timeout.name(self.k3s.syntax)
        ))
    }
}
