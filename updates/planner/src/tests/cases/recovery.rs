//! Trial boots and rollbacks. Each test runs a bad update against a model of the host.

use updates_api::api::{
    NodeUpdateStatus, Phase, RecordState, RollbackOutcome, RollbackTrigger, Rollbacks, TrialState,
    UpdateTransaction,
};

use super::*;
use crate::tests::fleet::Dice;

/// The change that makes the node healthy again.
#[derive(Clone, Copy, PartialEq)]
enum Remedy {
    Unneeded,
    Packages,
    Reboot,
    Nothing,
}

struct Model {
    host: Host,
    peer: Option<Host>,
    spec: UpdateManagerSpec,
    stored: RolloutStatuses,
    alerts: AlertState,
    remedy: Remedy,
    blocker: Option<PodBlocker>,
    /// Phase in which the update agent reports a failure.
    failing_phase: Option<Phase>,
    phases: Vec<Phase>,
}

impl Model {
    /// Returns a node that has installed the packages `a` and `kernel` without a reboot.
    fn installed(phase: &str, remedy: Remedy) -> Self {
        let record = json!({ "transaction": "0123456789abcdef", "state": "Available", "packages": [package("a"), package("kernel")] });
        let fields = json!({ "hostModified": true, "recovering": phase == "Recovering", "deadline": now(), "baseline": Baseline::empty(now()) });
        Self {
            host: host("h1", &json!({ "rollbacks": [record] })).in_phase(
                phase,
                &["a", "kernel"],
                &fields,
            ),
            peer: None,
            spec: UpdateManagerSpec::default(),
            stored: RolloutStatuses::default(),
            alerts: AlertState::Quiet,
            remedy,
            blocker: None,
            failing_phase: None,
            phases: Vec::new(),
        }
    }

    /// Returns a drained node that was told to boot kernel 6.2.
    fn rebooting(remedy: Remedy) -> Self {
        let mut model = Self::installed("Rebooting", remedy);
        model.host.cordon = NodeCordon::Ours;
        model.transaction().rebooted = true;
        model.transaction().kernel = Some("6.2".into());
        model
    }

    /// Returns a server that holds the VIP and fails its checks. `peer_ready` is the readiness of
    /// the other server, if any.
    fn server(remedy: Remedy, peer_ready: Option<bool>) -> Self {
        let mut model = Self::installed("Verifying", remedy);
        model.host.server = true;
        model.status().has_vip = true;
        model.peer = peer_ready.map(|ready| Host {
            server: true,
            ready,
            ..host("h2", &lacks(&[]))
        });
        model
    }

    fn booted(mut self, state: TrialState) -> Self {
        self.boot(Some(state));
        self
    }

    fn boot(&mut self, state: Option<TrialState>) {
        let id = format!("00000000-0000-0000-0000-{:012}", self.phases.len());
        self.status().boot_id = Some(id.parse().unwrap());
        self.status().kernel = if state == Some(TrialState::Running) {
            "6.2"
        } else {
            "6.1"
        }
        .into();
        self.set_trial(state);
    }

    fn set_trial(&mut self, state: Option<TrialState>) {
        let trial = state.map(|state| json!({ "kernel": "6.2", "state": state }));
        self.status().boot = serde_json::from_value(json!({ "trial": trial })).unwrap();
    }

    fn restore(&mut self, trigger: RollbackTrigger) {
        let status = self.status();
        let record = &mut status.rollbacks[0];
        record.state = RecordState::Restored;
        record.trigger.get_or_insert(trigger);
        record.boot_id.clone_from(&status.boot_id);
        self.apply(Remedy::Packages);
    }

    fn apply(&mut self, remedy: Remedy) {
        if self.remedy == remedy {
            self.remedy = Remedy::Unneeded;
        }
    }

    fn request_rollback(&mut self) {
        let request = json!({ "at": now(), "rollback": { "transaction": "0123456789abcdef" } });
        self.host.request = serde_json::from_value(request).unwrap();
    }

    fn make_idle(&mut self) {
        self.host.update.spec.transaction = None;
        self.host.locked = false;
    }

    fn status(&mut self) -> &mut NodeUpdateStatus {
        self.host.update.status.as_mut().unwrap()
    }

    fn transaction(&mut self) -> &mut UpdateTransaction {
        self.host.update.spec.transaction.as_mut().unwrap()
    }

    /// Runs the planner once, and stores the stops and the bans.
    fn plan(&mut self) -> NextStep {
        let mut hosts = vec![self.host.clone()];
        hosts.extend(self.peer.clone());

        let state = (&self.alerts, &OperationState::Idle);
        let (next, attribution, stored) =
            with_stored_plan(state, &self.stored, &[], &self.spec, &hosts, |plan| {
                (plan.nodes[0].1.clone(), plan.attribution, plan.standings)
            });

        self.stored = stored;
        for ban in attribution.into_iter().flat_map(|a| a.bans) {
            self.spec
                .banned_packages
                .push(ban.to_string().parse().unwrap());
        }
        next
    }

    /// Does the work of the update agent in a new phase.
    fn enter(&mut self, phase: Phase) {
        self.phases.push(phase);
        self.host.drain_observation = None;
        match phase {
            _ if self.failing_phase == Some(phase) => {}
            Phase::ReleasingVip => self.status().has_vip = false,
            Phase::Confirming => self.set_trial(Some(TrialState::Disarmed)),
            Phase::RollingBack => self.restore(RollbackTrigger::Controller),
            Phase::Rebooting => {
                assert_eq!(self.host.cordon, NodeCordon::Ours, "{:?}", self.phases);
                self.boot(None);
                self.apply(Remedy::Reboot);
            }
            _ => {}
        }
    }

    fn report(&mut self) {
        self.host.health = Some(match self.remedy {
            Remedy::Unneeded if self.host.ready => Verdict::Passed,
            _ => Verdict::Failed(updates_api::Fault::Network, "dns".into()),
        });
        if let Some(t) = &self.host.update.spec.transaction {
            let outcome = if self.failing_phase == Some(t.phase) {
                "Failed"
            } else {
                "Done"
            };
            self.host = self
                .host
                .clone()
                .reports(outcome, &json!({ "transaction": t.id }));
        }
    }

    /// Runs until the update ends or makes no progress. Returns the phases, the outcome of the
    /// rollback and the banned packages.
    fn run(&mut self) -> String {
        for _ in 0..80 {
            self.report();
            match self.plan() {
                NextStep::Act(PlanAction::Finish { .. }) => break,
                NextStep::Act(action) => self.act(action),
                _ => self.time_out(),
            }
        }

        let outcome = self.transaction().rollback_outcome();
        let phases: Vec<_> = self.phases.iter().map(|phase| phase.as_str()).collect();
        let bans: Vec<_> = self
            .spec
            .banned_packages
            .iter()
            .map(updates_api::PackageName::name)
            .collect();
        format!("{}; {outcome:?}; [{}]", phases.join(" "), bans.join(" "))
    }

    fn time_out(&mut self) {
        if let Some(deadline) = &mut self.transaction().deadline {
            deadline.0 = now();
        }
    }

    fn act(&mut self, action: PlanAction) {
        match action {
            PlanAction::Start { transaction, .. } | PlanAction::SetTransaction(transaction) => {
                let phase = transaction.phase;
                self.host.locked = true;
                let before = self.host.update.spec.transaction.replace(*transaction);
                if before.is_none_or(|t| t.phase != phase) {
                    self.enter(phase);
                }
            }
            PlanAction::Cordon => self.host.cordon = NodeCordon::Ours,
            PlanAction::Uncordon => {
                let trial = self.status().boot.clone().and_then(|boot| boot.trial);
                assert_ne!(trial.map(|trial| trial.state), Some(TrialState::Running));
                self.host.cordon = NodeCordon::No;
            }
            PlanAction::ObservePods | PlanAction::Evict
                if self.host.drain_observation.is_none() =>
            {
                self.host.drain_observation = Some(DrainObservation {
                    at: now(),
                    blockers: self.blocker.iter().cloned().collect(),
                    left: self.blocker.iter().len(),
                    ready: self.blocker.iter().len(),
                });
            }
            _ => self.time_out(),
        }
    }
}

const RESTORED: &str = "RollingBack Verifying Recovering Finalizing; Some(Succeeded)";

#[test]
fn a_good_kernel_is_confirmed_before_the_uncordon() {
    let mut model = Model::rebooting(Remedy::Unneeded).booted(TrialState::Running);
    assert_eq!(
        model.run(),
        "Verifying Confirming Recovering Finalizing; None; []"
    );
}

#[test]
fn a_failed_check_rolls_back_and_bans_despite_a_blocked_drain() {
    let blockers = [
        None,
        Some(PodBlocker::Budget("web".into())),
        Some(PodBlocker::Pod("db".into())),
    ];
    for phase in ["Verifying", "Recovering"] {
        for blocker in blockers.clone() {
            let mut model = Model::installed(phase, Remedy::Packages);
            model.blocker = blocker;
            assert_eq!(model.run(), format!("Draining {RESTORED}; [a kernel]"));
            assert!(model.stored.canary.stopped.is_empty());
        }
    }
}

#[test]
fn a_rollback_that_does_not_help_reboots_once_and_bans_nothing() {
    let mut model = Model::installed("Verifying", Remedy::Nothing);
    assert_eq!(
        model.run(),
        "Draining RollingBack Verifying Draining Rebooting Verifying Broken; Some(Ineffective); []"
    );

    model.remedy = Remedy::Unneeded;
    assert!(model.run().ends_with("Finalizing; Some(Ineffective); []"));
}

#[test]
fn a_host_that_does_not_return_from_the_reboot_of_a_rollback_bans_nothing() {
    let mut model = Model::rebooting(Remedy::Unneeded);
    model.restore(RollbackTrigger::Controller);
    model.transaction().fault_observed = true;
    model.transaction().rollback =
        serde_json::from_value(json!({ "outcome": "Restored", "rebooted": true })).unwrap();
    model.host.ready = false;
    assert_eq!(model.run(), "Broken; Some(Ineffective); []");

    // An administrator repairs the host.
    model.host.ready = true;
    model.boot(None);
    assert!(model.run().ends_with("Finalizing; Some(Ineffective); []"));
}

#[test]
fn a_rollback_attempts_to_move_the_vip_once() {
    for failing_phase in [None, Some(Phase::ReleasingVip)] {
        let mut model = Model::server(Remedy::Packages, Some(true));
        model.failing_phase = failing_phase;
        assert_eq!(
            model.run(),
            format!("ReleasingVip Draining {RESTORED}; [a kernel]")
        );
    }
}

#[test]
fn a_server_is_restored_but_not_rebooted_while_another_server_is_down() {
    assert_eq!(
        Model::server(Remedy::Reboot, Some(false)).run(),
        "Draining RollingBack Verifying Draining Verifying Broken; Some(Failed); []"
    );
}

#[test]
fn the_only_server_keeps_the_vip_and_reboots() {
    assert_eq!(
        Model::server(Remedy::Reboot, None).run(),
        "Draining RollingBack Verifying Draining Rebooting Verifying Recovering Finalizing; \
         Some(Succeeded); [a kernel]"
    );
}

#[test]
fn the_optional_reboot_respects_budgets_and_the_reboot_policy() {
    let mut budget = Model::installed("Verifying", Remedy::Reboot);
    budget.blocker = Some(PodBlocker::Budget("web".into()));
    let mut never = Model::installed("Verifying", Remedy::Reboot);
    never.transaction().reboot = updates_api::api::Reboots::Never;

    for model in [&mut budget, &mut never] {
        assert!(!model.run().contains("Rebooting"));
        assert_eq!(model.transaction().phase, Phase::Broken);
    }
}

#[test]
fn a_fallback_bans_only_the_kernel_and_only_on_evidence() {
    for (state, bans) in [
        (TrialState::BootFailed, "kernel"),
        (TrialState::Unconfirmed, ""),
    ] {
        let mut model = Model::rebooting(Remedy::Unneeded).booted(state);
        assert_eq!(model.run(), format!("Draining {RESTORED}; [{bans}]"));
        assert_eq!(model.stored.canary.stopped.len(), 1);
    }

    for (watched, bans) in [(20, "kernel"), (1, "")] {
        let mut model = Model::rebooting(Remedy::Unneeded);
        model.host.watched = watched;
        model.host.ready = false;
        assert_eq!(model.run(), "Broken; None; []");

        model.host.ready = true;
        let end = model.booted(TrialState::Unconfirmed).run();
        assert_eq!(end, format!("Broken Draining {RESTORED}; [{bans}]"));
    }
}

#[test]
fn a_kernel_that_was_rolled_back_does_not_stop_the_next_kernel() {
    let mut model = Model::rebooting(Remedy::Unneeded).booted(TrialState::Unconfirmed);
    model.run();
    model.make_idle();

    let reboot = json!({ "needed": "yes", "kernel": "6.3" });
    model.status().reboot = serde_json::from_value(reboot).unwrap();
    let next = model.plan();
    assert!(matches!(next, NextStep::Act(PlanAction::Start { .. })));
}

#[test]
fn the_previous_kernel_returns_without_the_previous_packages() {
    for (state, remedy, first) in [
        (TrialState::BootFailed, Remedy::Unneeded, ""),
        (
            TrialState::Running,
            Remedy::Reboot,
            "Verifying Draining Rebooting ",
        ),
    ] {
        let mut model = Model::rebooting(remedy).booted(state);
        model.status().rollbacks.clear();
        assert_eq!(
            model.run(),
            format!("{first}Verifying Recovering Finalizing; Some(Succeeded); [kernel]")
        );
    }
}

#[test]
fn a_returning_controller_gives_the_node_time() {
    let mut model = Model::installed("Verifying", Remedy::Packages);
    model.host.watched = 1;
    assert_eq!(model.run(), "Broken; None; []");

    model.host.quiet = Some(10);
    assert_eq!(
        model.run(),
        format!("Broken Draining {RESTORED}; [a kernel]")
    );
}

#[test]
fn unknown_health_starts_no_rollback() {
    let mut model = Model::installed("Verifying", Remedy::Unneeded);
    model.report();
    model.host.health = Some(Verdict::Unknown("dns".into()));
    assert_eq!(decided(&json!({}), &[model.host]), "h1 goes to Broken None");
}

#[test]
fn a_rollback_by_the_host_is_never_a_success() {
    for (trigger, watched, bans) in [
        (RollbackTrigger::ConnectionLost, 25, "a kernel"),
        (RollbackTrigger::ConnectionLost, 5, ""),
        (RollbackTrigger::ApiFailed, 0, "a kernel"),
        (RollbackTrigger::Local, 25, ""),
    ] {
        let mut model = Model::installed("Installing", Remedy::Packages);
        model.host.watched = watched;
        model.restore(trigger);
        assert_eq!(model.run(), format!("{RESTORED}; [{bans}]"));
        assert!(model.stored.canary.proven.is_empty());
    }
}

#[test]
fn a_failed_installation_is_rolled_back_only_if_it_left_damage() {
    for damage in [None, Some("half-configured".to_owned())] {
        let mut model = Model::installed("Installing", Remedy::Unneeded);
        model.failing_phase = Some(Phase::Installing);
        model.status().reboot.blocked_by.clone_from(&damage);
        assert_eq!(model.run().contains(RESTORED), damage.is_some());
    }
}

#[test]
fn a_request_rolls_back_a_broken_node() {
    let mut manual = Model::installed("Verifying", Remedy::Packages);
    manual.spec.host.rollback = Rollbacks::Manual;
    let mut database = Model::installed("Verifying", Remedy::Packages);
    database.status().rollbacks[0].state = RecordState::ManualOnly;

    for (model, outcome) in [(&mut manual, "None"), (&mut database, "Some(Impossible)")] {
        assert_eq!(model.run(), format!("Broken; {outcome}; []"));
        model.request_rollback();
        assert_eq!(model.run(), format!("Broken Draining {RESTORED}; []"));
    }
}

#[test]
fn a_request_ignores_a_halt_and_alerts_but_not_a_budget() {
    let spec = json!({ "suspend": true, "abortOnSuspend": true, "blockingAlerts": { "prometheusUrl": "http://p:9090" } });
    for (blocker, end) in [
        (None, RESTORED),
        (
            Some(PodBlocker::Budget("web".into())),
            "Recovering Finalizing; Some(Failed)",
        ),
    ] {
        let mut model = Model::installed("Verifying", Remedy::Unneeded);
        model.make_idle();
        model.spec = serde_json::from_value(spec.clone()).unwrap();
        model.alerts = AlertState::Firing(vec!["Smoke".into()]);
        model.blocker = blocker;

        model.request_rollback();
        assert_eq!(model.run(), format!("Checking Draining {end}; []"));
    }
}

#[test]
fn a_local_rollback_stops_its_versions_until_a_retry() {
    let mut model = Model::installed("Verifying", Remedy::Unneeded);
    model.make_idle();
    model.restore(RollbackTrigger::Local);
    model.status().packages = serde_json::from_value(lacks(&["a"])["packages"].clone()).unwrap();
    assert!(
        matches!(model.plan(), NextStep::Wait(wait) if wait.reason == updates_api::api::Reason::VersionStopped)
    );

    let retry = model.stored.canary.retry_annotation();
    model.stored.canary.apply_retry(&retry);
    for _ in 0..2 {
        assert!(matches!(
            model.plan(),
            NextStep::Act(PlanAction::SetDownload(Some(_)))
        ));
    }
}

#[test]
fn a_host_that_cannot_reboot_is_not_drained_for_a_kernel() {
    for (other, phase) in [("a", "Installing"), ("runc", "Draining")] {
        let mut status = lacks(&["kernel", other]);
        status["reboot"] = json!({ "needed": "no", "blockedBy": "fstab" });
        let h1 = host("h1", &status)
            .in_phase(
                "Downloading",
                &["kernel", other],
                &json!({ "drainFirst": true }),
            )
            .reports("Done", &json!({ "drainFirst": true }));
        assert_eq!(
            decided(&json!({}), &[h1]),
            format!("h1 goes to {phase} None")
        );
    }
}

#[test]
fn every_recovery_ends_after_one_rollback_and_one_reboot() {
    let mut dice = Dice(7);
    for _ in 0..1000 {
        let remedy = dice
            .pick(&[
                Remedy::Unneeded,
                Remedy::Packages,
                Remedy::Reboot,
                Remedy::Nothing,
            ])
            .unwrap();
        let mut model = match dice.roll(5) {
            0 => Model::installed("Verifying", remedy),
            1 => Model::installed("Recovering", remedy),
            2 => Model::rebooting(remedy).booted(TrialState::Running),
            3 => Model::rebooting(remedy).booted(TrialState::BootFailed),
            _ => Model::rebooting(remedy).booted(TrialState::Unconfirmed),
        };
        model.host.quiet = Some(60);
        model.host.ready = !dice.one_in(8);
        model.host.watched = dice.pick(&[0, 60]).unwrap();
        model.spec.host.pre_drain_command = dice.one_in(2).then(|| "hook".parse().unwrap());
        model.blocker = dice.one_in(3).then(|| PodBlocker::Budget("web".into()));
        model.failing_phase = dice
            .pick(&[Phase::PreparingDrain, Phase::RollingBack, Phase::Rebooting])
            .filter(|_| dice.one_in(2));
        model.status().reboot_inhibitor = dice.one_in(5).then(|| "backup".into());
        if dice.one_in(4) {
            model.status().rollbacks[0].state = RecordState::Unavailable;
        }

        let end = model.run();
        assert!(model.phases.len() < 16, "{end}");
        assert!(end.matches("RollingBack").count() <= 1, "{end}");
        assert!(end.matches("Rebooting").count() <= 1, "{end}");

        let is_healthy = model.host.ready && model.remedy == Remedy::Unneeded;
        let expected = if is_healthy {
            Phase::Finalizing
        } else {
            Phase::Broken
        };
        assert_eq!(model.transaction().phase, expected, "{end}");
        let has_helped = model.transaction().rollback_outcome() == Some(RollbackOutcome::Succeeded);
        assert!(has_helped || model.spec.banned_packages.is_empty(), "{end}");
    }
}
