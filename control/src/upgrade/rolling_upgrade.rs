//! Upgrades all hosts to one k3s version. Every host is checked before the first host is changed.

use std::cell::RefCell;

use cluster::Role;
use engine::{ErrorReason, Result};
use fleet::apply::HostActivity;
use fleet::orchestrator::HostOutcome;
use fleet::rolling::{Outcome, RollingHost as _, Rollout, Strategy};
use lifecycle::job::upgrade::{UpgradeK3s, UpgradePhase, UpgradeResult};

use crate::console::HostProgress;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;

/// A rolling upgrade of `hosts` to one k3s version. `job` returns the upgrade job for a host and a
/// phase.
pub struct RollingUpgrade<'a, F> {
    pub remote: &'a RemoteHosts,
    pub hosts: &'a [SurveyedHost<'a>],
    pub progress: &'a RefCell<Box<dyn HostProgress>>,
    pub job: F,
    /// The maximum number of agent nodes in a batch if the upgrade drains nodes.
    pub parallel_drains: usize,
}

/// The result of checking all hosts before a k3s upgrade: the predicted outcomes and the rollout
/// order.
pub struct UpgradePlan<'a> {
    /// The predicted result of each host, in the order of cluster.yaml.
    outcomes: Vec<HostOutcome>,
    /// The hosts that would be changed, in the order of the rollout.
    pending: Vec<&'a SurveyedHost<'a>>,
    rollout: Rollout,
}

impl UpgradePlan<'_> {
    /// Returns a line that lists the pending hosts in the order of the upgrade.
    pub fn describe_order(&self) -> String {
        let describe = |host: &&SurveyedHost<'_>| {
            let note = if host.holds_vip() {
                " (releases the VIP first)"
            } else {
                ""
            };
            format!("{}{note}", host.name())
        };
        match self
            .pending
            .iter()
            .map(describe)
            .collect::<Vec<_>>()
            .as_slice()
        {
            [] => "No hosts need an upgrade.".into(),
            hosts => format!("Upgrade order: {}", hosts.join(", ")),
        }
    }

    fn skip_pending(&mut self, reason: &str) {
        self.pending.clear();
        for outcome in self
            .outcomes
            .iter_mut()
            .filter(|outcome| matches!(outcome, HostOutcome::WouldChange))
        {
            *outcome = HostOutcome::NotStarted(reason.to_owned());
        }
    }
}

impl<'a, F: Fn(&SurveyedHost<'_>, UpgradePhase) -> UpgradeK3s> RollingUpgrade<'a, F> {
    /// Runs the preflight checks of the upgrade on all hosts concurrently. If any host fails, the
    /// returned plan upgrades no host.
    pub async fn check(&self, phase: UpgradePhase) -> UpgradePlan<'a> {
        let checks = self
            .hosts
            .iter()
            .map(async |host| -> Result<UpgradeResult> {
                let result = self.run(host, phase).await?;
                let pending = result.summary.changed;
                self.show(host, &HostActivity::Checked { pending });
                Ok(result)
            });
        let results = futures::future::join_all(checks).await;
        self.progress.borrow_mut().print_warnings();
        let checked = || self.hosts.iter().zip(&results);
        let mut rollout = self.remote.rollout(Strategy::Canary);
        if checked().any(|(host, r)| host.role() == Role::Agent && r.iter().any(|r| r.drains)) {
            rollout.parallel = self.parallel_drains;
        }
        let predict = |result: &Result<UpgradeResult>| match result {
            Ok(result) if result.summary.changed == 0 => HostOutcome::Unchanged,
            Ok(_) => HostOutcome::WouldChange,
            Err(error) => HostOutcome::from_error(error),
        };
        let pending = checked().filter(|(_, r)| matches!(predict(r), HostOutcome::WouldChange));
        let mut plan = UpgradePlan {
            outcomes: results.iter().map(predict).collect(),
            pending: rollout.batches(pending.map(|(host, _)| host)).concat(),
            rollout,
        };
        if let Some((host, _)) = checked().find(|(_, result)| result.is_err()) {
            let name = host.name();
            plan.skip_pending(&format!(
                "{name} failed its preflight checks, so no host was upgraded"
            ));
        }
        plan
    }

    /// Shows and returns the predicted result of each host, without changing any host.
    pub fn report(&self, plan: UpgradePlan<'_>) -> Vec<HostOutcome> {
        for (host, outcome) in self.hosts.iter().zip(&plan.outcomes) {
            self.show(host, &HostActivity::Ended(outcome));
        }
        plan.outcomes
    }

    /// Upgrades the pending hosts if `confirm` accepts the list of changes. Returns the result of
    /// each host.
    pub async fn apply(
        &self,
        mut plan: UpgradePlan<'a>,
        confirm: impl FnOnce(&[String]) -> bool,
    ) -> Vec<HostOutcome> {
        let describe = |host: &&SurveyedHost<'_>| format!("  {} ({})", host.name(), host.role());
        let changes: Vec<String> = plan.pending.iter().map(describe).collect();
        if changes.is_empty() || !confirm(&changes) {
            plan.skip_pending("the upgrade was not confirmed");
            return self.report(plan);
        }
        let upgrade = async |host: &SurveyedHost<'_>| {
            self.run(host, UpgradePhase::Apply).await?;
            self.show(host, &HostActivity::Ended(&HostOutcome::Changed));
            Ok(())
        };
        for (host, outcome) in plan.rollout.run(plan.pending, upgrade).await {
            let host_outcome = match outcome {
                Outcome::Done(()) => HostOutcome::Changed,
                Outcome::Skipped(reason) => HostOutcome::NotStarted(reason),
                Outcome::Failed(error) => HostOutcome::Failed {
                    unknown: error.is(ErrorReason::HostUnreachable),
                    error,
                },
            };
            let mut outcomes = self.hosts.iter().zip(&mut plan.outcomes);
            if let Some((_, slot)) = outcomes.find(|(other, _)| other.name() == host.name()) {
                *slot = host_outcome;
            }
        }
        let outcomes = self.hosts.iter().zip(&plan.outcomes);
        for (host, host_outcome) in
            outcomes.filter(|(_, host_outcome)| !matches!(host_outcome, HostOutcome::Changed))
        {
            self.show(host, &HostActivity::Ended(host_outcome));
        }
        plan.outcomes
    }

    async fn run(&self, host: &SurveyedHost<'_>, phase: UpgradePhase) -> Result<UpgradeResult> {
        host.reached()?;
        let job = (self.job)(host, phase);
        self.remote
            .run_watched(host.spec, &job, |activity| self.show(host, activity))
            .await
    }

    fn show(&self, host: &SurveyedHost<'_>, activity: &HostActivity<'_>) {
        self.progress
            .borrow_mut()
            .handle_activity_by_name(host.name(), activity);
    }
}
