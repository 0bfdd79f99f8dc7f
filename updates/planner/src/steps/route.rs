//! Lists the steps that take a node to its goal. Every kind of transaction uses [`Route`].

use crate::due::undo::Undo;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Disruption, DrainMode, PlannedReboot, Reboots, Step, UpdateTransaction, Work,
};
use updates_api::upgrade_plan::PlanRun;
use updates_api::{NodeRequest, PackageId, PatchName, TransactionId};

use crate::due::eligibility::transaction_id;
use crate::due::trial::DueTrial;
use crate::input::NodeInput;

/// The steps after the node checks.
pub(super) const RETURN_TO_SERVICE: [Step; 3] = [Step::Confirming, Step::Recovering, Step::END];

/// What remains to be done on a node. The default only checks the node, and returns it to service.
#[derive(Default)]
pub(super) struct Route {
    /// The drain before the change.
    pub(super) drain: Option<DrainMode>,
    /// `Installing` or `RollingBack`.
    pub(super) change: Option<Step>,
    /// The drain before the reboot, if the host reboots.
    pub(super) reboot: Option<DrainMode>,
}

impl Route {
    pub(super) fn reboot(drain: DrainMode) -> Self {
        Self {
            reboot: Some(drain),
            ..Self::default()
        }
    }

    pub(super) fn steps(self) -> Vec<Step> {
        let mut steps = Vec::new();

        match (self.drain, &self.change) {
            (Some(mode), _) => steps.extend(drain(mode)),
            (None, Some(Step::Installing)) => steps.push(Step::ReleasingVip),
            (None, _) => {}
        }
        steps.extend(self.change);

        if let Some(mode) = self.reboot {
            steps.extend(drain(mode));
            steps.push(Step::Rebooting { keeps_pods: false });
        }

        steps.push(Step::Verifying);
        steps.extend(RETURN_TO_SERVICE);
        steps
    }
}

pub(super) fn drain(mode: DrainMode) -> Vec<Step> {
    use Step::{Draining, PreparingDrain, ReleasingVip};

    match mode {
        // The VIP can move to the server during its drain.
        DrainMode::Planned => [
            drain(DrainMode::Movable),
            vec![Draining { mode }, ReleasingVip],
        ]
        .concat(),
        DrainMode::NoEviction => vec![ReleasingVip, Draining { mode }, ReleasingVip],
        DrainMode::Movable | DrainMode::Isolation => {
            vec![ReleasingVip, PreparingDrain, Draining { mode }]
        }
        DrainMode::Rollback => [drain(DrainMode::Isolation), vec![Draining { mode }]].concat(),
    }
}

/// Creates the transactions of one node. Each starts with `Checking`.
pub(crate) struct TransactionBuilder<'a> {
    pub(crate) node: &'a NodeInput<'a>,
    pub(crate) reboot: Reboots,
    pub(crate) now: Timestamp,
}

impl TransactionBuilder<'_> {
    /// Installs the given versions, or only reboots the host if there are none.
    pub(crate) fn update(
        &self,
        packages: Vec<PackageId>,
        patches: Vec<PatchName>,
    ) -> UpdateTransaction {
        self.installation(packages, patches, false)
    }

    pub(crate) fn trial(mut self, trial: DueTrial) -> UpdateTransaction {
        if trial.boots && self.reboot != Reboots::Never {
            self.reboot = Reboots::Always;
        }

        UpdateTransaction {
            work: Work::Trial,
            kernel: trial.kernel,
            ..self.installation(
                trial.packages,
                trial.patches,
                trial.is_drained || trial.has_workload,
            )
        }
    }

    /// Runs the probes. Further steps follow only if a probe fails.
    pub(crate) fn check(&self) -> UpdateTransaction {
        UpdateTransaction {
            next: vec![Step::END],
            ..self.transaction(Work::Check, Route::default())
        }
    }

    pub(crate) fn rollback(&self, update: &TransactionId, drains: bool) -> UpdateTransaction {
        let route = Route {
            drain: Some(if drains {
                DrainMode::Planned
            } else {
                DrainMode::NoEviction
            }),
            change: Some(Step::RollingBack {
                updates: vec![update.clone()],
            }),
            reboot: None,
        };
        self.transaction(Work::Rollback, route)
    }

    /// Responds to a failure after an earlier update.
    pub(crate) fn undo(&self, undo: &Undo) -> UpdateTransaction {
        if undo.updates.is_empty() {
            return self.check();
        }

        let route = Route {
            drain: Some(if undo.is_unfit {
                DrainMode::Isolation
            } else {
                DrainMode::Planned
            }),
            change: Some(Step::RollingBack {
                updates: undo.updates.clone(),
            }),
            reboot: None,
        };
        self.transaction(Work::Rollback, route)
    }

    /// Runs an upgrade Plan. A reboot that is required afterwards is a transaction of its own.
    pub(crate) fn plan(&self, run: &PlanRun) -> UpdateTransaction {
        let mut t = self.transaction(Work::Plan, command(run.drain.is_some(), false));
        if run.has_prepare {
            t.next.insert(0, Step::Downloading);
        }
        UpdateTransaction {
            plan: Some(run.clone()),
            reboot: Reboots::Never,
            ..t
        }
    }

    pub(crate) fn request(mut self, request: &NodeRequest) -> UpdateTransaction {
        if request.rollback.is_none() {
            self.reboot = Reboots::Never;
        }

        let t = match (&request.rollback, &request.command) {
            (Some(target), _) => self.rollback(&target.transaction, true),
            (None, Some(_)) => {
                self.transaction(Work::Command, command(request.drains(), request.reboot))
            }
            (None, None) => self.update(Vec::new(), Vec::new()),
        };
        UpdateTransaction {
            request: Some(request.clone()),
            ..t
        }
    }

    /// The download can add a drain, and the installation can add or remove the reboot.
    fn installation(
        &self,
        packages: Vec<PackageId>,
        patches: Vec<PatchName>,
        is_drained: bool,
    ) -> UpdateTransaction {
        if packages.is_empty() && patches.is_empty() {
            return self.transaction(Work::Reboot, Route::reboot(DrainMode::Planned));
        }

        let builds = self.node.builds_of(&packages);
        let Disruption {
            drains_first,
            reboot,
        } = Disruption::of(builds, self.reboot, false);
        let drains = is_drained || drains_first;

        let route = Route {
            drain: drains.then_some(DrainMode::Planned),
            change: Some(Step::Installing),
            reboot: (reboot == PlannedReboot::Yes).then_some(DrainMode::Planned),
        };
        let mut t = self.transaction(Work::Install, route);
        t.next.insert(0, Step::Downloading);
        UpdateTransaction {
            id: transaction_id(self.node, &packages, &patches, self.now),
            packages,
            patches,
            ..t
        }
    }

    fn transaction(&self, work: Work, route: Route) -> UpdateTransaction {
        UpdateTransaction {
            id: transaction_id(self.node, &[], &[], self.now),
            work,
            packages: Vec::new(),
            rollback_optional: Vec::new(),
            patches: Vec::new(),
            plan: None,
            request: None,
            reboot: self.reboot,
            started_at: Time(self.now),
            step: Step::Checking,
            next: route.steps(),
            since: Time(self.now),
            deadline: None,
            kernel: None,
            limits: None,
            periods: Vec::new(),
            baseline: None,
            waiting_for: None,
            overwritten_metadata: Vec::new(),
            remaining_pods: None,
            awaited_jobs_at: None,
            reboot_reason: None,
            interruptions: None,
            moves: None,
            failure: None,
        }
    }
}

fn command(drains: bool, reboots: bool) -> Route {
    Route {
        drain: Some(if drains {
            DrainMode::Planned
        } else {
            DrainMode::NoEviction
        }),
        change: Some(Step::Installing),
        reboot: reboots.then_some(DrainMode::Planned),
    }
}
