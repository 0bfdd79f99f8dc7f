//! Upgrades k3s on a single host. The local command and `smartup node` share this code.

pub(crate) mod drain;
pub(crate) mod k3s_update;
pub(crate) mod snapshot;

use std::path::Path;
use std::time::Duration;

use config::{K3sSource, K3sVersion, Role};
use k3s::K3sHost;
use system::{
    Context as _, Error, ErrorReason, Host, OnChange, Result, RunMode, RunSummary, StepPlan,
    StepRun, UnitStep, run_plans,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::disruption::Disruption;
use crate::membership::Membership;
use crate::upgrade::drain::UpgradeDrain;
use crate::upgrade::snapshot::UpgradeSnapshotStep;

/// The target version and the options of a k3s upgrade on one host.
#[derive(Debug, Clone)]
pub struct UpgradeRequest {
    pub source: K3sSource,
    pub version: K3sVersion,
    /// True if all servers are upgraded before the agent nodes, so that an agent node does not need
    /// to check the server version.
    pub ordered: bool,
    /// True if the node is drained before its minor version changes.
    pub drain: bool,
    /// True if the upgrade is part of the operator's update of this node. The operator has then
    /// already drained the node and moved the VIP, and reverts both steps afterwards.
    pub within_update: bool,
}

pub struct HostUpgrade {
    pub membership: Membership,
    k3s: K3sHost,
    change: k3s::K3sUpgrade,
    /// True if an earlier run started an upgrade and did not finish.
    resumes: bool,
    drain: UpgradeDrain,
    /// True if the node is drained before the upgrade, because a drain was requested and the k3s
    /// minor version changes.
    pub drains: bool,
    within_update: bool,
}

/// An upgrade error, classified by whether the k3s binary can have been replaced.
enum UpgradeFailure {
    /// The upgrade failed before the k3s binary was replaced.
    Before(Error),
    /// The upgrade failed, and the new k3s binary is or may be installed.
    After(Error),
    /// A step failed after the new version had become healthy. A rollback would not help.
    Finishing(Error),
}

impl HostUpgrade {
    /// Checks that this host may be upgraded to the requested version, and returns the upgrade.
    ///
    /// # Errors
    /// Refuses if the versions are incompatible, or if smartup does not manage the k3s binary on
    /// this host. Fails if these conditions cannot be checked.
    pub async fn of_this_host(k3s: &K3sHost, host: &Host, request: UpgradeRequest) -> Result<Self> {
        if !host.facts.root {
            return Err(Error::failed("smartup must run as root").hint("run the command with sudo"));
        }

        let membership = Membership::require(k3s)?;
        membership.node_name(k3s)?;

        let change = k3s::K3sUpgrade {
            k3s: k3s.clone(),
            role: membership.role,
            node_ip: membership.node_ip,
            api: membership.cluster_api(),
            source: request.source,
            version: request.version,
        };
        change.check_allowed(host, request.ordered).await?;
        change.warn_of_removed_apis(host).await?;

        Ok(Self {
            drain: UpgradeDrain::new(k3s, &membership)?,
            drains: request.drain && change.changes_minor().await,
            within_update: request.within_update,
            membership,
            k3s: k3s.clone(),
            resumes: change.is_in_progress()?,
            change,
        })
    }

    /// Returns true if the new k3s binary is not installed yet.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub async fn replaces_binary(&self, host: &Host) -> Result<bool> {
        self.change.replaces_binary(host).await
    }

    /// Fetches the new k3s binary without installing the binary. A binary that has to be downloaded
    /// is stored as `file`.
    ///
    /// # Errors
    /// Fails if the binary cannot be fetched, or does not pass validation.
    pub async fn download(mut self, host: &Host, file: &Path) -> Result<()> {
        self.change.fetch_binary(host).await?;
        match &self.change.source {
            K3sSource::Sent { path, .. } => self.k3s.fs.rename(path, file).context(format!(
                "cannot move {} to {}",
                path.display(),
                file.display()
            )),
            K3sSource::Host | K3sSource::File(_) | K3sSource::Release { .. } => Ok(()),
        }
    }

    /// Checks the upgrade steps in a dry run, and returns the number of steps that would make a
    /// change.
    ///
    /// # Errors
    /// Fails if the state of a step cannot be checked.
    pub async fn survey_changes(&self, host: &Host) -> Result<RunSummary> {
        let plans = self.plans(host).await?;
        let mut run = StepRun::new(host, RunMode::DryRun, count_steps(&plans));
        for plan in &plans {
            run.run_part(plan).await?;
        }
        Ok(run.summary())
    }

    /// Runs the upgrade, and waits at most `timeout` until the new k3s version is healthy. Rolls
    /// back to the previous version if the new version does not become healthy.
    ///
    /// # Errors
    /// Refuses if etcd would lose its quorum, or if another operation is in progress. Any other
    /// error includes the cause and the resulting state of the host.
    pub async fn run(mut self, host: &mut Host, timeout: Duration) -> Result<RunSummary> {
        let timeout = timeout + k3s::MIN_UPTIME;
        host.deadline = Instant::now() + timeout;

        let membership = self.membership.clone();
        let operation = format!("upgrading k3s to {}", self.change.version);
        let pid = self.k3s_pid().await.map_err(|e| self.unchanged(e))?;

        let acquired = if self.within_update {
            Disruption::begin_within_update(&self.k3s, host, &membership, &operation).await
        } else {
            Disruption::begin(&self.k3s, host, &membership, &operation).await
        };
        let disruption = match acquired {
            Ok(disruption) => disruption,
            // The interrupted upgrade of this server can be the reason why the API is unavailable,
            // so continue with the repair.
            Err(e) if e.is(ErrorReason::ApiUnavailable) && self.resumes => {
                host.reporter.warn(
                    format!(
                        "resuming the interrupted upgrade without the Lease that blocks other \
                         smartup operations: {}",
                        e.chain()
                    ),
                    None,
                );
                Disruption::without_lease(&membership)
            }
            Err(e) => return Err(self.unchanged(e)),
        };

        let result = match self.change_version(host, timeout, &disruption).await {
            Err(UpgradeFailure::After(e)) if !host.stop.is_cancelled() => {
                Err(self.roll_back(host, timeout, pid, e).await)
            }
            other => other.map_err(|failure| match failure {
                UpgradeFailure::Before(e) => self.unchanged(e),
                UpgradeFailure::After(e) | UpgradeFailure::Finishing(e) => e,
            }),
        };
        let result = match result {
            Err(e) if self.drains => Err(self.drain.uncordon_after(e).await),
            result => result,
        };

        disruption.end(host, result).await
    }

    /// Marks an upgrade error as having occurred before any change to the host, unless an
    /// interrupted upgrade is still in progress.
    fn unchanged(&self, cause: Error) -> Error {
        if self.resumes {
            cause
        } else {
            cause.before_any_change()
        }
    }

    async fn change_version(
        &mut self,
        host: &mut Host,
        timeout: Duration,
        disruption: &Disruption<'_>,
    ) -> Result<RunSummary, UpgradeFailure> {
        self.prepare_change(host)
            .await
            .map_err(UpgradeFailure::Before)?;
        let plans = self.plans(host).await.map_err(UpgradeFailure::Before)?;
        let [before, replace, wait, finish @ ..] = &plans;

        let total = count_steps(&plans);
        let mut run = StepRun::new(host, RunMode::Apply, total);
        run.run_part(before).await.map_err(UpgradeFailure::Before)?;
        let prepared = run.summary();

        // Reset the deadline, because the drain can take a long time.
        host.deadline = Instant::now() + timeout;
        self.prepare_restart(host, disruption)
            .await
            .map_err(UpgradeFailure::Before)?;

        let mut run = StepRun::resume_after(prepared, host, RunMode::Apply, total);
        let work = async {
            run.run_part(replace).await?;
            run.run_part(wait).await
        };
        self.abort_on_crash_loop(host, work)
            .await
            .map_err(UpgradeFailure::After)?;

        // After the cleanup, a second run would skip this host.
        crate::disruption::finish_handover(host)
            .await
            .map_err(UpgradeFailure::Finishing)?;

        for plan in finish {
            run.run_part(plan)
                .await
                .map_err(UpgradeFailure::Finishing)?;
        }
        Ok(run.summary())
    }

    /// Repeats the checks of the upgrade and fetches the new k3s binary. A failure does not affect
    /// the installed k3s.
    async fn prepare_change(&mut self, host: &Host) -> Result<()> {
        // The cluster can have changed while this host waited for the Lease.
        self.change.check_allowed(host, false).await?;
        host.report_waiting(
            "k3s binary",
            format!("preparing k3s {}", self.change.version),
        );
        self.change.fetch_binary(host).await
    }

    /// Moves the VIP to another server if the upgrade restarts k3s on this host.
    async fn prepare_restart(&self, host: &Host, disruption: &Disruption<'_>) -> Result<()> {
        if self.change.needs_restart(host).await? {
            disruption.prepare_to_stop(&self.k3s, host).await?;
        }
        Ok(())
    }

    /// Returns the phases of the upgrade in the order of execution. k3s does not stop before the
    /// first phase has finished.
    async fn plans(&self, host: &Host) -> Result<[StepPlan; 5]> {
        let mut before = StepPlan::default();
        if self.membership.role == Role::Server && self.change.replaces_binary(host).await? {
            before.push(UpgradeSnapshotStep {
                k3s: self.k3s.clone(),
                version: self.change.version.clone(),
            });
        }

        let mut after = StepPlan::default();
        if self.drains {
            before.push(self.drain.drain_step());
        }
        // Also uncordon the node if an earlier run was killed after replacing k3s.
        if self.drains || self.resumes {
            after.push(self.drain.uncordon_step());
        }

        after.append(self.change.cleanup_plan());
        Ok([
            before,
            self.change.replace_plan(),
            self.change.wait_plan(),
            self.vip_plan(),
            after,
        ])
    }

    async fn k3s_pid(&self) -> Result<u32> {
        let unit = k3s::paths::unit(&self.k3s, self.membership.role);
        Ok(self.k3s.systemd.unit_state(&unit).await?.pid)
    }

    /// Rolls back to the previous k3s version. Returns an error that includes `cause` and the
    /// result of the rollback.
    /// `pid` is the process ID of k3s before the upgrade.
    async fn roll_back(&self, host: &mut Host, timeout: Duration, pid: u32, cause: Error) -> Error {
        if matches!(self.change.is_in_progress(), Ok(false)) {
            return cause;
        }

        host.deadline = Instant::now() + timeout;
        // Complete the rollback even if the client cancels or disconnects.
        host.stop = CancellationToken::new();
        if let Err(e) = self.change.prepare_rollback(host).await {
            host.reporter.warn(e.chain(), e.hint);
        }

        let has_restarted = self.k3s_pid().await.is_ok_and(|now| now != pid);
        let plan = self.change.rollback_plan(has_restarted).await;
        let rollback = self
            .abort_on_crash_loop(host, run_plans(host, &[&plan]))
            .await;

        let message = match rollback {
            Ok(()) => format!(
                "the upgrade failed, and k3s was rolled back to the previous version: {}",
                cause.chain()
            ),
            Err(e) => format!(
                "the upgrade and the rollback both failed: {}\n  rollback error: {}",
                cause.chain(),
                e.chain()
            ),
        };
        let mut error = Error::failed(message).with_reason(ErrorReason::RolledBack);
        error.kind = cause.kind;
        error.hint = cause.hint;
        error
    }

    async fn abort_on_crash_loop<T>(
        &self,
        host: &Host,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            result = work => result,
            crash = self.change.wait_for_crash_loop(host) => Err(crash),
        }
    }

    /// Returns the step that starts keepalived again. The step also covers an earlier run that was
    /// killed after releasing the VIP.
    fn vip_plan(&self) -> StepPlan {
        let mut plan = StepPlan::default();
        if self.membership.vrrp.is_some() && !self.within_update {
            plan.push(UnitStep {
                unit: keepalived::paths::UNIT.into(),
                on_change: OnChange::Reload,
                wait: true,
            });
        }
        plan
    }
}

fn count_steps(plans: &[StepPlan]) -> usize {
    plans.iter().map(|p| p.0.len()).sum()
}
