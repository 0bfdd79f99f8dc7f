//! Upgrades all hosts to one k3s version. Every host is checked before the first host is changed.

use std::cell::RefCell;
use std::collections::BTreeMap;

use config::Role;
use host::job::cluster::ListNodes;
use host::job::upgrade::{UpgradeK3s, UpgradePhase, UpgradeResult};
use k3s::EtcdSnapshot;
use remote::apply::HostActivity;
use remote::orchestrator::HostOutcome;
use remote::rolling::{Outcome, RollingHost as _, Rollout, Strategy};
use system::{Error, ErrorReason, EventReporter, Result, RunEvent};

use crate::console::HostProgress;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;
use crate::hosts::runner::JobRunner;
use crate::upgrade::upgrade_gate::{GatedNode, UpgradeGate};

/// A rolling upgrade of `hosts` to one k3s version. `job` returns the upgrade job for a host and a
/// phase.
pub struct RollingUpgrade<'a, F> {
    pub runner: &'a JobRunner,
    pub hosts: &'a [SurveyedHost<'a>],
    pub progress: RefCell<Option<Box<dyn HostProgress>>>,
    /// The result of the job that succeeded last.
    pub last_result: RefCell<Option<UpgradeResult>>,
    /// The newest snapshot that each upgraded server has saved for this upgrade, by host name.
    pub snapshots: RefCell<BTreeMap<String, EtcdSnapshot>>,
    pub job: F,
    /// The maximum number of agent nodes in a batch if the upgrade drains nodes.
    pub parallel_drains: usize,
    /// The cluster in which each node and its workloads must work as before. `None` disables the
    /// health checks.
    pub gated: Option<&'a RemoteHosts>,
}

/// The host that stops an upgrade before the rollout starts, and the cause.
type HostFailure<'a> = (&'a SurveyedHost<'a>, Error);

/// The result of checking all hosts before a k3s upgrade: the predicted outcomes and the rollout
/// order.
pub struct UpgradePlan<'a> {
    /// The predicted result of each host, in the order of cluster.yaml.
    outcomes: Vec<HostOutcome>,
    /// The hosts that would be changed, in the order of the rollout.
    pending: Vec<&'a SurveyedHost<'a>>,
    /// The agent nodes that the upgrade drains.
    drained_agents: Vec<&'a SurveyedHost<'a>>,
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

        if let Some(progress) = &mut *self.progress.borrow_mut() {
            progress.print_warnings();
        }

        let checked = || self.hosts.iter().zip(&results);
        let mut rollout = self.runner.rollout(Strategy::Canary);
        let drained_agents: Vec<_> = checked()
            .filter(|(host, r)| host.role() == Role::Agent && r.iter().any(|r| r.drains))
            .map(|(host, _)| host)
            .collect();
        if !drained_agents.is_empty() {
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
            drained_agents,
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
        if !changes.is_empty() && !confirm(&changes) {
            plan.skip_pending("the upgrade was not confirmed");
            return self.report(plan);
        }
        let has_failed = |outcome: &HostOutcome| matches!(outcome, HostOutcome::Failed { .. });
        if plan.outcomes.iter().any(has_failed) {
            return self.report(plan);
        }

        if let Err((host, error)) = Box::pin(self.roll_out(&mut plan)).await {
            self.set_outcome(&mut plan, host, Outcome::Failed(error));
            plan.skip_pending(&format!("{} failed, which stops the rollout", host.name()));
        }

        for (host, host_outcome) in self
            .hosts
            .iter()
            .zip(&plan.outcomes)
            .filter(|(_, host_outcome)| !matches!(host_outcome, HostOutcome::Changed))
        {
            self.show(host, &HostActivity::Ended(host_outcome));
        }
        plan.outcomes
    }

    /// Returns a line that names the snapshot for a downgrade, if an upgraded server has a snapshot.
    /// Only the oldest snapshot was saved before any server ran the new version.
    pub fn describe_snapshot(&self) -> Option<String> {
        let snapshots = self.snapshots.borrow();
        let (host, oldest) = snapshots.iter().min_by_key(|(_, saved)| saved.created)?;
        Some(format!(
            "Snapshot for a downgrade: {} on {host}",
            oldest.name
        ))
    }

    /// Verifies the nodes that an earlier run has upgraded, and then upgrades the pending hosts.
    async fn roll_out(&self, plan: &mut UpgradePlan<'a>) -> Result<(), HostFailure<'a>> {
        let gate = self.open_gate(plan).await?;
        let mut pending = std::mem::take(&mut plan.pending);

        if let Some(gate) = &gate {
            for host in self.hosts {
                if !pending.iter().any(|other| other.name() == host.name()) {
                    let resume = async { gate.resume(&self.gated_node(host)?).await };
                    resume.await.map_err(|error| (host, error))?;
                }
            }
            // Within the order of the rollout, repair a node before disrupting another node.
            pending
                .sort_by_key(|host| !host.node().is_some_and(|n| gate.is_unverified(n.as_str())));
        }

        let drained = std::mem::take(&mut plan.drained_agents);
        let upgrade = async |host: &SurveyedHost<'_>| {
            let drains_first = drained.iter().any(|agent| agent.name() == host.name());
            self.upgrade(host, gate.as_ref(), drains_first).await
        };
        for (host, outcome) in plan.rollout.run(pending, upgrade).await {
            self.set_outcome(plan, host, outcome);
        }
        Ok(())
    }

    /// Returns the health gate, or `None` if the checks are disabled. While the API is unavailable,
    /// upgrades pending servers without a baseline, because the upgrade may be the repair.
    async fn open_gate(
        &self,
        plan: &mut UpgradePlan<'a>,
    ) -> Result<Option<UpgradeGate>, HostFailure<'a>> {
        let Some((first, remote)) = self.hosts.first().zip(self.gated) else {
            return Ok(None);
        };

        loop {
            let error = match UpgradeGate::connect(remote, &self.runner.stop).await {
                Ok(gate) => return Ok(Some(gate)),
                Err(error) => error,
            };
            let Some(&host) = plan.pending.first() else {
                return Err((first, error));
            };

            let quiet = EventReporter::default();
            let is_api_up = remote.run_on_a_server(|_| ListNodes, &quiet).await.is_ok();
            if is_api_up || host.role() != Role::Server || self.runner.stop.is_cancelled() {
                return Err((host, error));
            }

            let message = "cannot record a health baseline, because the API is unavailable".into();
            self.show(
                host,
                &HostActivity::Event(&RunEvent::Warning {
                    message,
                    hint: None,
                }),
            );
            self.upgrade(host, None, false)
                .await
                .map_err(|error| (host, error))?;
            self.set_outcome(plan, host, Outcome::Done(()));
            plan.pending.remove(0);
        }
    }

    async fn upgrade(
        &self,
        host: &SurveyedHost<'_>,
        gate: Option<&UpgradeGate>,
        drains_first: bool,
    ) -> Result<()> {
        let upgrade = Box::pin(async { self.run(host, UpgradePhase::Apply).await.map(drop) });
        match gate {
            Some(gate) if drains_first => {
                let node = self.gated_node(host)?;
                gate.guard(&node, Box::pin(gate.drain_for(&node, upgrade)))
                    .await?;
            }
            Some(gate) => gate.guard(&self.gated_node(host)?, upgrade).await?,
            None => upgrade.await?,
        }

        self.show(host, &HostActivity::Ended(&HostOutcome::Changed));
        Ok(())
    }

    fn gated_node<'b>(&'b self, host: &'b SurveyedHost<'_>) -> Result<GatedNode<'b>> {
        let name = host
            .node()
            .ok_or_else(|| Error::failed("the host reported no node name"))?;
        Ok(GatedNode {
            name: name.as_str(),
            timeout: (self.job)(host, UpgradePhase::Apply).timeout,
            report: Box::new(move |event| self.show(host, &HostActivity::Event(&event))),
        })
    }

    fn set_outcome(
        &self,
        plan: &mut UpgradePlan<'_>,
        host: &SurveyedHost<'_>,
        outcome: Outcome<()>,
    ) {
        if let Some((_, slot)) = self
            .hosts
            .iter()
            .zip(&mut plan.outcomes)
            .find(|(other, _)| other.name() == host.name())
        {
            *slot = match outcome {
                Outcome::Done(()) => HostOutcome::Changed,
                Outcome::Skipped(reason) => HostOutcome::NotStarted(reason),
                Outcome::Failed(error) => HostOutcome::Failed {
                    unknown: error.is(ErrorReason::HostUnreachable),
                    error,
                },
            };
        }
    }

    async fn run(&self, host: &SurveyedHost<'_>, phase: UpgradePhase) -> Result<UpgradeResult> {
        host.reached()?;
        let job = (self.job)(host, phase);
        let result = if self.runner.is_local() {
            self.runner.perform(host.spec, &job).await?
        } else {
            self.runner
                .run_watched(host.spec, &job, |activity| self.show(host, activity))
                .await?
        };

        // A pending server can only have a snapshot from an earlier attempt, which can be weeks old.
        let is_upgraded = phase == UpgradePhase::Apply || result.summary.changed == 0;
        if is_upgraded && let Some(snapshot) = result.snapshot.clone() {
            let mut snapshots = self.snapshots.borrow_mut();
            snapshots.insert(host.name().to_owned(), snapshot);
        }
        self.last_result.replace(Some(result.clone()));
        Ok(result)
    }

    fn show(&self, host: &SurveyedHost<'_>, activity: &HostActivity<'_>) {
        if let Some(progress) = &mut *self.progress.borrow_mut() {
            progress.handle_activity_by_name(host.name(), activity);
        }
    }
}
