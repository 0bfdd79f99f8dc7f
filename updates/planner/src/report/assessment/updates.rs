//! Reports what the earlier updates of a node show, and how they are connected to failing workloads.

use jiff::SignedDuration;
use updates_api::api::{PeriodResult, Reason, Version, WatchSubject, describe_versions};
use updates_api::{RecoveryWait, Sample, SampleResult};

use super::{Assessor, PackageBuilds};
use crate::due::undo;
use crate::input::software;
use crate::node_status::{Cause, is_agent_silent};
use crate::report::stalled::HARM_TIMEOUT;
use crate::wait::GRACE_PERIOD;
use crate::watch::{LONG_FAILURE_TIME, failing_since};

/// The time after which a failing check needs a person: an hour, of which a sample needs ten minutes to report a pod.
const DEGRADATION_TIMEOUT: SignedDuration = SignedDuration::from_mins(50);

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

        if let Some(period) = undo::open_failure(self.node, self.rules)
            && period.result == PeriodResult::FailedInService
        {
            let message = format!(
                "the node fails with {}: {}",
                describe_versions(&period.versions),
                period.failure.as_ref()?.message
            );
            return Some(Cause {
                remedy: Some(format!(
                    "To roll the update back now, run `smartup updates rollback {name}`."
                )),
                since: Some(period.since.0),
                grace_period: Some(GRACE_PERIOD),
                ..Cause::new(Reason::HealthCheckFailed, &message)
            });
        }

        self.degradation()
    }

    /// Returns the checks that have failed for so long that they can have called a person. No update, rollback or
    /// outage ends that alarm.
    pub(super) fn lasting_degradation(&self) -> Option<Cause> {
        let cause = self.degradation()?;
        (self.rules.now.duration_since(cause.since?) >= DEGRADATION_TIMEOUT).then_some(cause)
    }

    /// Returns the checks that have been failing since the node's watch.
    fn degradation(&self) -> Option<Cause> {
        let (name, watch) = (self.node.name(), self.node.any_watch()?);
        let (checks, since) = (watch.message.as_ref()?, watch.degraded_since.as_ref()?.0);
        let result = self.node.sample.map(|sample| &sample.result);
        let is_unknown = matches!(result, Some(SampleResult::Unknown(_)));
        let active = self.node.software().active();
        let update = match watch.subject {
            WatchSubject::Rollback => None,
            _ => active.first(),
        };
        let message = match update {
            _ if is_unknown => format!("the checks have no result ({checks})"),
            Some(update) => format!(
                "the node got {} ({checks})",
                software::describe(update, self.rules.spec)
            ),
            None => format!("the node has rolled back ({checks})"),
        };

        // Only a failure that no other node explains is a reason for a rollback.
        let is_compared = matches!(result, Some(SampleResult::Failed(_)));
        let has_failed = !is_unknown && (result.is_some() || watch.failing_since.is_some());
        let explanation = self.input.other_nodes(self.node).find(|other| {
            !is_compared && !other.ready && (is_unknown || other.transaction().is_some())
        });
        // A silent update agent cannot roll back.
        let status = self.node.status();
        let command = if status.is_some_and(|status| is_agent_silent(status, self.rules.now)) {
            "`smartup updates rollback --offline` on the host".to_owned()
        } else {
            format!("`smartup updates rollback {name}`")
        };
        let remedy = match explanation {
            Some(other) => format!("First check {}, which is not ready.", other.name()),
            None if has_failed && update.is_some() => format!(
                "If the update is the cause, run {command}. Otherwise, repair what fails, or add it to `healthChecks.excluded`."
            ),
            None => "Repair what fails, or add it to `healthChecks.excluded`.".to_owned(),
        };

        // A comparison with another node ends a failure of the probes earlier, with a rollback.
        let (grace_period, next) = match failing_since(self.node) {
            Some(_) if self.input.is_stopped || is_unknown => (LONG_FAILURE_TIME * 2, ""),
            Some(_) => (
                LONG_FAILURE_TIME * 2,
                " If the probes fail for an hour, one node rolls back by itself.",
            ),
            // A node has no sample while it changes, which can end the failure.
            None if self.node.sample.and_then(Sample::message).is_none() => (HARM_TIMEOUT, ""),
            None => (DEGRADATION_TIMEOUT, ""),
        };
        Some(Cause {
            remedy: Some(remedy + next),
            since: Some(since),
            grace_period: Some(grace_period),
            ..Cause::new(Reason::Degraded, &message)
        })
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
            software::describe(&update, self.rules.spec)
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
