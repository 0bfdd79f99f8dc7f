//! Upgrade of k3s on a host: for the command on it and for `smartup node` alike.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::{K3sSource, Role};
use engine::{
    Context as _, Error, ErrorReason, Host, OnChange, Result, RunMode, RunSummary, StepPlan,
    StepRun, UnitStep, run_plans,
};
use k3s::ComparableVersion;
use tokio_util::sync::CancellationToken;

use crate::disruption::Disruption;
use crate::membership::Membership;
use crate::upgrade_drain::UpgradeDrain;
use crate::upgrade_snapshot::UpgradeSnapshotStep;

/// Request for the upgrade of a host: to which k3s, and how.
#[derive(Debug, Clone)]
pub struct UpgradeRequest {
    /// Source of the new k3s.
    pub source: K3sSource,
    /// Version that it says.
    pub version: ComparableVersion,
    /// True if all servers change before agents do, so that no agent has to ask for theirs.
    pub ordered: bool,
    /// True if the node's pods go elsewhere before its minor version changes.
    pub drain: bool,
    /// True if it is a part of the node's update by the operator, which has taken the node's pods
    /// and the VIP elsewhere, and gives them back.
    pub within_update: bool,
}

/// An upgrade of this host.
pub struct HostUpgrade {
    /// Membership of the host.
    pub membership: Membership,
    k3s: k3s::K3sUpgrade,
    drain: UpgradeDrain,
    /// True if the node's pods go elsewhere before.
    pub drains: bool,
    within_update: bool,
}

/// Point at which an upgrade failed.
enum UpgradeFailure {
    /// Nothing was replaced.
    Before(Error),
    /// The new k3s is, or may be, in its place.
    After(Error),
}

impl HostUpgrade {
    /// Decides whether this host may be upgraded to that version.
    ///
    /// # Errors
    /// Refused when the versions do not go together, or k3s here is not smartup's to replace;
    /// failed when that cannot be told.
    pub async fn of_this_host(host: &Host, request: UpgradeRequest) -> Result<Self> {
        if !host.facts.root {
            return Err(Error::failed("smartup must run as root").hint("run the command with sudo"));
        }
        let membership = Membership::require()?;
        membership.node_name(&host.facts)?;
        let k3s = k3s::K3sUpgrade {
            role: membership.role,
            node_ip: membership.node_ip,
            api: membership.cluster_api(),
            source: request.source,
            version: request.version,
        };
        k3s.check_allowed(host, request.ordered).await?;
        k3s.warn_of_removed_apis(host).await?;
        Ok(Self {
            drain: UpgradeDrain::new(host, &membership)?,
            drains: request.drain && k3s.changes_minor().await,
            within_update: request.within_update,
            membership,
            k3s,
        })
    }

    /// True if the new k3s is not at its place yet.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub async fn replaces_binary(&self, host: &Host) -> Result<bool> {
        self.k3s.replaces_binary(host).await
    }

    /// Has the new k3s on this host, as `file` where it has to be downloaded, and changes nothing
    /// else.
    ///
    /// # Errors
    /// When it cannot be had, or does not fit.
    pub async fn download(mut self, host: &Host, file: &Path) -> Result<()> {
        self.k3s.fetch_binary(host).await?;
        match &self.k3s.source {
            K3sSource::Sent { path, .. } => fs::rename(path, file).context(format!(
                "cannot move {} to {}",
                path.display(),
                file.display()
            )),
            K3sSource::Host | K3sSource::File(_) | K3sSource::Release { .. } => Ok(()),
        }
    }

    /// Numbers of steps that would change something.
    ///
    /// # Errors
    /// When a step cannot be compared.
    pub async fn survey_changes(&self, host: &Host) -> Result<RunSummary> {
        let plans = self.plans(host).await?;
        let mut run = StepRun::new(host, RunMode::DryRun, count_steps(&plans));
        for plan in &plans {
            run.run_part(plan).await?;
        }
        Ok(run.summary())
    }

    /// Makes it so, and waits `timeout` at most until k3s works in its new version. Where it does
    /// not, the one before is put back.
    ///
    /// # Errors
    /// Refused when etcd does not bear it or another operation is under way; failed with the cause,
    /// and how the host was left.
    pub async fn carry_out(mut self, host: &mut Host, timeout: Duration) -> Result<RunSummary> {
        let timeout = timeout + k3s::MIN_UPTIME;
        host.deadline = Instant::now() + timeout;
        let membership = self.membership.clone();
        let doing = format!("upgrading k3s to {}", self.k3s.version);
        let begun = if self.within_update {
            Disruption::begin_within_update(host, &membership, &doing).await
        } else {
            Disruption::begin(host, &membership, &doing).await
        };
        let mut disruption = match begun {
            Ok(disruption) => disruption,
            // where this server is broken half-way, the API may be away because of that: the repair
            // goes on
            Err(e) if e.is(ErrorReason::ApiUnavailable) && self.k3s.is_under_way() => {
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
        let done = match self.change_version(host, timeout, &mut disruption).await {
            Err(UpgradeFailure::After(e)) if !host.stop.is_cancelled() => {
                Err(self.put_back(host, timeout, e).await)
            }
            other => other.map_err(|failure| match failure {
                UpgradeFailure::Before(e) => self.unchanged(e),
                UpgradeFailure::After(e) => e,
            }),
        };
        let done = match done {
            Err(e) if self.drains => Err(self.drain.uncordon_after(e).await),
            done => done,
        };
        disruption.end(host, done).await
    }

    /// An error before anything was replaced.
    fn unchanged(&self, why: Error) -> Error {
        if self.k3s.is_under_way() {
            why
        } else {
            why.before_any_change()
        }
    }

    async fn change_version(
        &mut self,
        host: &mut Host,
        timeout: Duration,
        disruption: &mut Disruption<'_>,
    ) -> Result<RunSummary, UpgradeFailure> {
        self.prepare_change(host)
            .await
            .map_err(UpgradeFailure::Before)?;
        let plans = self.plans(host).await.map_err(UpgradeFailure::Before)?;
        let [before, others @ ..] = &plans;
        let total = count_steps(&plans);
        let mut run = StepRun::new(host, RunMode::Apply, total);
        run.run_part(before).await.map_err(UpgradeFailure::Before)?;
        let prepared = run.summary();
        // pods may have taken long to go
        host.deadline = Instant::now() + timeout;
        self.give_way(host, disruption)
            .await
            .map_err(UpgradeFailure::Before)?;
        let mut run = StepRun::resume_after(prepared, host, RunMode::Apply, total);
        let work = async {
            for plan in others {
                run.run_part(plan).await?;
            }
            Ok(run.summary())
        };
        self.unless_it_keeps_ending(host, work)
            .await
            .map_err(UpgradeFailure::After)
    }

    /// All that can be done, and go wrong, before anything is replaced.
    async fn prepare_change(&mut self, host: &Host) -> Result<()> {
        // the cluster may have changed while this host waited for its turn
        self.k3s.check_allowed(host, false).await?;
        host.report_waiting("k3s binary", format!("preparing k3s {}", self.k3s.version));
        self.k3s.fetch_binary(host).await
    }

    /// The VIP goes to another server, where k3s will be restarted here.
    async fn give_way(&self, host: &Host, disruption: &mut Disruption<'_>) -> Result<()> {
        if self.k3s.needs_restart(host).await? {
            disruption.give_way(host).await?;
        }
        Ok(())
    }

    /// All that is done here, in its order: k3s does not stop before the first one is through.
    async fn plans(&self, host: &Host) -> Result<[StepPlan; 5]> {
        let mut before = StepPlan::default();
        if self.membership.role == Role::Server && self.k3s.replaces_binary(host).await? {
            before.push(UpgradeSnapshotStep {
                version: self.k3s.version.clone(),
            });
        }
        let mut after = StepPlan::default();
        if self.drains {
            before.push(self.drain.drain_step());
        }
        // also where a run was killed after it had replaced k3s
        if self.drains || self.k3s.is_under_way() {
            after.push(self.drain.uncordon_step());
        }
        after.append(self.k3s.cleanup_plan());
        Ok([
            before,
            self.k3s.replace_plan(),
            self.k3s.wait_plan(),
            self.vip_plan(),
            after,
        ])
    }

    /// Puts the host back, and says what went wrong and how the host was left.
    async fn put_back(&self, host: &mut Host, timeout: Duration, why: Error) -> Error {
        if !self.k3s.is_under_way() {
            return why;
        }
        host.deadline = Instant::now() + timeout;
        // what was begun is not left half-way, whoever goes away
        host.stop = CancellationToken::new();
        if let Err(e) = self.k3s.prepare_rollback(host).await {
            host.reporter.warn(e.chain(), e.hint);
        }
        let plan = self.k3s.rollback_plan().await;
        let back = self
            .unless_it_keeps_ending(host, run_plans(host, &[&plan]))
            .await;
        let what = match back {
            Ok(()) => format!(
                "the upgrade failed, and k3s was rolled back to the previous version: {}",
                why.chain()
            ),
            Err(e) => format!(
                "the upgrade and the rollback both failed: {}\n  rollback error: {}",
                why.chain(),
                e.chain()
            ),
        };
        let mut error = Error::failed(what).with_reason(ErrorReason::UpgradeRolledBack);
        (error.kind, error.hint) = (why.kind, why.hint);
        error
    }

    async fn unless_it_keeps_ending<T>(
        &self,
        host: &Host,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            done = work => done,
            ended = self.k3s.keeps_ending(host) => Err(ended?),
        }
    }

    /// keepalived runs again, also where a run was killed after it had given the VIP away.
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
