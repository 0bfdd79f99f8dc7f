//! Puts a test node in the middle of a transaction.

use kubernetes_fake_api::apply_merge_patch;
use updates_api::api::DrainMode;
use updates_api::api::{Phase, Reboots, Step};

use super::*;
use crate::due::trial::DueTrial;
use crate::input::versions;
use crate::steps::TransactionBuilder;

#[derive(Clone, Copy)]
pub(super) enum Drain {
    /// Only the listed packages can require a drain.
    AsListed,
    BeforeInstallation,
    /// The installation has finished, and requires a reboot.
    BeforeReboot,
}

impl Host {
    pub(super) fn in_phase(self, phase: &str, packages: &[&str], more: &Value) -> Self {
        self.in_phase_with(Drain::AsListed, phase, packages, more)
    }

    /// Gives the node an update slot and a transaction that has passed all steps before `phase`. `more`
    /// replaces fields of the transaction.
    pub(super) fn in_phase_with(
        mut self,
        drain: Drain,
        phase: &str,
        packages: &[&str],
        more: &Value,
    ) -> Self {
        self.update.spec.transaction = Some(self.new_transaction(drain, packages, more));
        self.locked = true;

        if matches!(drain, Drain::BeforeReboot) {
            self = self.skip_to("Installing");
            let reboot = self.new_transaction(Drain::AsListed, &[], &json!({}));
            self.transaction().next = reboot.next;
        }
        self.skip_to(phase)
    }

    fn new_transaction(&self, drain: Drain, packages: &[&str], more: &Value) -> UpdateTransaction {
        let packages: Vec<_> = packages.iter().map(|name| package(name)).collect();
        let start = now() - SignedDuration::from_hours(1);
        let mut fields = json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "startedAt": start, "phase": "Checking", "since": start, "packages": packages,
        });
        apply_merge_patch(&mut fields, more);
        let t: UpdateTransaction = serde_json::from_value(fields).unwrap();

        let builder = TransactionBuilder {
            node: &self.input(),
            reboot: Reboots::WhenNeeded,
            now: start,
        };
        let (packages, patches) = (t.packages.clone(), t.patches.clone());
        let built = match (&t.plan, &t.request, drain) {
            (Some(run), ..) => builder.plan(run),
            (_, Some(request), _) => builder.request(request),
            (.., Drain::BeforeInstallation) => UpdateTransaction {
                work: t.work,
                ..builder.trial(DueTrial {
                    has_workload: false,
                    packages,
                    patches,
                    kernel: None,
                    is_drained: true,
                    boots: false,
                })
            },
            _ => builder.update(packages, patches),
        };
        UpdateTransaction {
            work: built.work,
            next: built.next,
            ..t
        }
    }

    /// Completes the steps before `phase`, and records their periods.
    pub(super) fn skip_to(mut self, phase: &str) -> Self {
        // The planner skips this drain while no other node has the update.
        self.transaction()
            .next
            .retain(|step| step.drain_mode() != Some(DrainMode::Movable));

        while self.transaction().phase().as_str() != phase {
            let t = self.transaction();
            match t.step {
                Step::Draining { .. } if t.step.evicts() => t.remaining_pods = Some(Vec::new()),
                Step::Verifying => t.periods[0].result = PeriodResult::NodePassed,
                Step::Recovering => t.periods[0].result = PeriodResult::Passed,
                _ => {}
            }

            t.step = t.next.remove(0);
            match t.phase() {
                Phase::Installing => self = self.with_period(Change::Install),
                Phase::Rebooting if t.periods.is_empty() => {
                    self = self.with_period(Change::Reboot).booted(true);
                }
                Phase::Rebooting => self = self.booted(true),
                _ => {}
            }
        }
        self
    }

    pub(super) fn transaction(&mut self) -> &mut UpdateTransaction {
        self.update.spec.transaction.as_mut().unwrap()
    }

    /// Starts a period with the versions of the transaction. The first period also has its failure.
    pub(super) fn with_period(mut self, change: Change) -> Self {
        let (name, boot_id) = (
            self.name,
            self.update.status.as_ref().unwrap().boot_id.clone(),
        );
        let t = self.transaction();
        t.periods.push(Period {
            versions: if change == Change::Repair {
                [].into()
            } else {
                versions::of_transaction(t).collect()
            },
            boot_id,
            failure: if t.periods.is_empty() {
                t.failure.clone()
            } else {
                None
            },
            ..Period::new(name, &t.id, change, t.since.0)
        });
        self
    }

    pub(super) fn with_result(mut self, result: PeriodResult) -> Self {
        self.transaction().periods.last_mut().unwrap().result = result;
        self
    }

    /// Records that a check has failed at once, as the planner does with the first such result.
    pub(super) fn with_onset(mut self) -> Self {
        self.transaction().periods[0].seconds_until_failure = Some(0);
        self
    }

    pub(super) fn booted(mut self, booted: bool) -> Self {
        self.transaction().periods.last_mut().unwrap().booted = booted;
        self
    }

    pub(super) fn with_evidence(mut self, evidence: &[Period]) -> Self {
        self.update.spec.evidence = evidence.to_vec();
        self
    }

    /// Replaces the transaction with the one that the planner writes next.
    pub(super) fn advanced(mut self) -> Self {
        *self.transaction() = next_transaction(self.clone());
        self
    }
}
