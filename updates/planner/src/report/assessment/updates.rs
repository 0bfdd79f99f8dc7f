//! Reports what the earlier updates of a node show, and how they are connected to failing workloads.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use updates_api::RecoveryWait;
use updates_api::api::{
    Layer, PeriodResult, Reason, Rollbacks, Version, WatchSubject, describe_versions,
};
use updates_api::time_format::TIME_FORMAT;

use super::{Assessor, PackageBuilds};
use crate::due::undo;

use crate::node_status::Cause;
use crate::plan::{NextStep, PlanAction};

impl Assessor<'_> {
    /// Returns a failure after the last update, or the checks that do not pass during its watch.
    pub(super) fn watch_cause(&self) -> Option<Cause> {
        let name = self.node.name();
        if let Some(period) = undo::relapse(self.node, self.rules) {
            let version = period
                .versions
                .iter()
                .find(|version| self.rules.is_suspect(version))?;
            let message = format!(
                "the node also fails without the update: {}",
                period.failure.as_ref()?.message
            );
            return Some(Cause {
                remedy: Some(format!(
                    "Repair {name}. Then run `smartup updates unban {version}` to install the update again."
                )),
                ..Cause::new(Reason::Suspect, &message).needs_action(true)
            });
        }

        let watch = self.node.watch()?;
        if let Some(period) = undo::open_failure(self.node, self.rules)
            && period.result == PeriodResult::FailedInService
        {
            let message = format!(
                "the node fails with {}: {}",
                describe_versions(&period.versions),
                period.failure.as_ref()?.message
            );
            let starts_soon =
                undo::is_unfit(
                    self.node,
                    period,
                    &self.input.rollout_statuses.diagnosis.evidence,
                ) || !matches!(self.scope.group.gate, updates_api::WindowGate::Closed(_));
            return Some(Cause {
                remedy: Some(format!(
                    "To roll the update back now, run `smartup updates rollback {name}`."
                )),
                since: Some(period.since.0),
                grace_period: Some(if starts_soon {
                    super::causes::GRACE_PERIOD
                } else {
                    SignedDuration::ZERO
                }),
                ..Cause::new(Reason::HealthCheckFailed, &message)
            });
        }

        if let Some(outage) = &watch.outage_at
            && self.has_separate_outage(outage.0)
        {
            return Some(Cause {
                remedy: Some("Check the logs of the hosts. If the update is the cause, run `smartup updates rollback NODE`.".into()),
                ..Cause::new(Reason::HealthCheckFailed, "several nodes have gone down at different times since their update").needs_action(true)
            });
        }

        let checks = watch.message.as_ref()?;
        if watch.subject == WatchSubject::Rollback {
            return Some(Cause {
                remedy: Some(format!("Check {name}.")),
                ..Cause::new(
                    None,
                    &format!("A check does not pass on {name} after its rollback ({checks})"),
                )
            });
        }

        let update = self.describe_update(self.node.software().active().first()?);
        if let Some(since) = &watch.degraded_since {
            return Some(Cause {
                remedy: Some(format!(
                    "If the update is the cause, run `smartup updates rollback {name}`. Otherwise, repair what fails, or add it to `healthChecks.excluded`."
                )),
                since: Some(since.0),
                grace_period: Some(super::causes::GRACE_PERIOD),
                ..Cause::new(
                    Reason::Degraded,
                    &format!("the node got {update} ({checks})"),
                )
            });
        }

        Some(Cause {
            remedy: Some(format!(
                "If that update is the cause, run `smartup updates rollback {name}`."
            )),
            ..Cause::new(
                None,
                &format!("A check does not pass on {name}, which got {update} ({checks})"),
            )
        })
    }

    /// Returns true if another watched node has had an outage that shares no power cut with the one `at`.
    fn has_separate_outage(&self, at: Timestamp) -> bool {
        self.input
            .other_nodes(self.node)
            .filter_map(|other| other.watch()?.outage_at.as_ref())
            .any(|other| other.0.duration_since(at).abs() > super::causes::GRACE_PERIOD)
    }

    /// Returns the future time by which the timer of a trial boot and the host guard have undone the
    /// update of a host that is `Broken`.
    pub(super) fn recovery_time(&self) -> Option<Timestamp> {
        let (spec, t) = (self.node.spec()?, self.node.transaction()?);
        let has_returned = matches!(self.next, NextStep::Act(PlanAction::SetTransaction(_)));
        if self.node.ready && !self.node.may_reboot_by_itself() && !has_returned {
            return None;
        }

        let limits = t.limits?;
        let boot = SignedDuration::from_secs(limits.trial_boot_seconds.into());
        let rollback = boot + SignedDuration::from_secs(limits.guard_seconds.into());
        let has_fallback = self
            .node
            .status()?
            .boot
            .as_ref()
            .is_none_or(|boot| boot.no_fallback.is_none());

        // The host tries the previous kernel, the previous packages, and then those before its earlier updates.
        let mut time = SignedDuration::ZERO;
        if t.kernel.is_some() && has_fallback {
            time += boot;
        }
        if self.node.rollback_policy(self.input.spec) == Rollbacks::Automatic
            && t.last_rollback().is_none()
        {
            if t.packages
                .iter()
                .any(|package| !package.is_kernel() && !package.is_k3s_update())
            {
                time += rollback;
            }
            if !spec.earlier_candidates(t).is_empty() {
                time += rollback;
            }
        }

        let end = spec.broken_since.as_ref()?.0.checked_add(time).ok()?;
        (self.rules.now < end).then_some(end)
    }

    /// Makes `cause` need an administrator, but only after the time by which the host `recovers`.
    pub(super) fn await_recovery(&self, cause: Cause, recovers: Option<Timestamp>) -> Cause {
        let Some(end) = recovers else {
            return cause.needs_action(true);
        };

        let time = self.rules.spec.format_time(end, TIME_FORMAT);
        Cause {
            remedy: Some(format!(
                "The host should undo the update by itself, and return by {time}."
            )),
            ..cause
        }
    }

    fn describe_update(&self, update: &Layer<'_>) -> String {
        let versions: BTreeSet<_> = update.versions.iter().copied().cloned().collect();
        let time = self
            .rules
            .spec
            .format_time(update.period.since.0, TIME_FORMAT);
        format!("{} on {time}", describe_versions(&versions))
    }

    /// Returns the advice for a node that has gone down soon after an update.
    pub(super) fn outage_remedy(&self) -> Option<String> {
        let (_, update) = self.node.software().before_outage(self.rules.spec)?;
        Some(format!(
            "Check the host, which got {}. If that update is the cause, run `smartup updates rollback --offline` on the host. \
             To continue without the node, run `smartup updates suspend {}`.",
            self.describe_update(&update),
            self.node.name()
        ))
    }

    /// Returns a sentence that names the last update of a node on which the workload of `wait` fails.
    pub(super) fn connection(&self, wait: &RecoveryWait) -> Option<String> {
        let update = wait
            .failing
            .iter()
            .filter_map(|name| self.input.node(name))
            .filter_map(|node| node.software().active().into_iter().next())
            .max_by_key(|update| &update.period.since)?;

        let name = &update.period.node;
        Some(format!(
            "The workload fails on {name}, which got {}. If that update is the cause, run `smartup updates rollback {name}`. ",
            self.describe_update(&update)
        ))
    }

    /// Returns a missing security fix against which a workload is the only evidence. A tenant can fake a failure.
    pub(super) fn unconfirmed_ban(&self, packages: &[PackageBuilds<'_>]) -> Option<Cause> {
        packages
            .iter()
            .filter(|package| {
                package
                    .builds
                    .last()
                    .is_some_and(|build| self.rules.is_banned(&build.name))
            })
            .flat_map(|package| package.builds).filter(|build| build.security.is_some() && build.installed.is_some()).find_map(|build| {
            let package = &build.name;
            let ban = self.input.rollout_statuses.diagnosis.bans.iter().find(|ban| ban.versions.contains(&Version::Package(package.clone())))?;
            let workload = ban.workload.as_ref()?;

            let confirmed = self.rules.spec.blocked_packages(&[]);
            if ban.versions.iter().any(|version| matches!(version, Version::Package(other) if confirmed.includes(other))) {
                return None;
            }
            Some(Cause {
                remedy: Some(format!(
                    "To confirm the ban, run `smartup updates ban {package}`. To install the fix anyway, add {workload} to \
                     `healthChecks.excluded`, and run `smartup updates unban {package}`."
                )),
                is_of_cluster: true,
                ..Cause::new(Reason::Banned, &format!("{workload} is the only evidence against the security fix {package}")).needs_action(true)
            })
        })
    }
}
