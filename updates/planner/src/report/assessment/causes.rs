//! Collects the findings of a node: those of its waits, and the problems that hold up none of its updates.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;
use updates_api::api::{BlockCause, Drain, Reason};

use super::{Assessor, PackageBuilds};
use crate::due::recall::Recall;
use crate::node_status::Cause;
use crate::report::stalled;
use crate::start::gates;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD, Wait};

/// The maximum number of packages or errors in one message.
const MAX_LISTED: usize = 3;
/// The maximum number of etcd members in one message.
const MAX_OUTSIDE: usize = 7;

impl Assessor<'_> {
    pub(super) fn causes(&self, packages: &[PackageBuilds<'_>]) -> Vec<Cause> {
        let (goal, node) = (self.goal, self.node);
        let mut causes: Vec<_> = self.waits.iter().filter_map(Wait::finding).collect();

        // These are also worth knowing while the node has nothing to do.
        causes.extend(gates::describe_suspension(goal));
        causes.extend(gates::describe_pauses(goal));
        causes.extend(gates::unready(goal).as_ref().and_then(Wait::finding));

        causes.extend(stalled::find(node, self.rules.now));
        if !node.is_broken() || gates::recovery_time(goal).is_some() {
            causes.extend(stalled::lasting_failure(node, self.rules.now));
            causes.extend(self.lasting_degradation());
        }
        causes.extend(self.overdue.cloned());
        if gates::recovery_time(goal).is_none() {
            causes.extend(self.overdue_recovery());
        }
        causes.extend(self.overdue_resources());
        causes.extend(self.unconfirmed_ban(packages));
        causes.extend(self.outdated_index());
        causes.extend(self.missing_fact());
        causes.extend(self.members_outside());

        let is_up = node.ready || node.other_tool(self.rules.now).is_some();
        if is_up && node.transaction().is_none() {
            causes.extend(self.watch_cause());
            causes.extend(self.check_cause());
            causes.extend(self.other_versions(packages));
            causes.extend(self.blocked_packages());
            causes.extend(self.kubernetes_updates());
            causes.extend(
                self.rules
                    .recalls(node)
                    .iter()
                    .map(|recall| self.recall_cause(recall)),
            );
        }
        if !node.is_broken() && (is_up || node.transaction().is_some()) {
            causes.extend(self.possible_blocker());
        }

        // A wait comes first, so its alarm remains. The current blockers of a reboot also come before those
        // that the last attempt has met.
        let mut known = BTreeSet::new();
        causes.retain(|cause| {
            let is_distinct = cause.reason != Some(Reason::RebootBlocked);
            known.insert((
                cause.reason.clone(),
                is_distinct.then(|| cause.message.clone()),
            ))
        });
        causes
    }

    /// Returns the findings of the versions that wait behind the next update, such as a missing approval.
    fn other_versions(&self, packages: &[PackageBuilds<'_>]) -> Vec<Cause> {
        if self.goal.hold.is_some() {
            return Vec::new();
        }

        let permissions: BTreeSet<_> = packages.iter().filter_map(|package| package.any).collect();
        permissions
            .into_iter()
            .filter_map(|permission| gates::versions::wait_for(permission, self.goal))
            // The search goes on while the node has a task.
            .filter(|wait| wait.reason != Reason::Suspect)
            .filter_map(|wait| wait.finding())
            .collect()
    }

    fn outdated_index(&self) -> Option<Cause> {
        // The index of a node without a recent check ages for another reason.
        if !self.has_recent_listing() {
            return None;
        }
        let problem = self.listing()?.index_problem()?;
        Some(Cause::new(Reason::OutdatedIndex, &problem).needs_action(true))
    }

    fn missing_fact(&self) -> Option<Cause> {
        let fact = self.node.node.missing_fact()?;
        let is_wanted = self.rules.spec.manages(self.node.name());
        Some(Cause {
            remedy: Some("Until then, smartup neither updates nor reboots the node.".into()),
            grace_period: is_wanted.then_some(GRACE_PERIOD),
            ..Cause::new(
                Reason::HostManaged,
                &format!("the node keeps its own updater: {fact}"),
            )
        })
    }

    /// Names the hosts of the control plane that smartup cannot patch.
    fn members_outside(&self) -> Option<Cause> {
        let names = &self.goal.survey.members_outside;
        if !self.node.server || names.is_empty() {
            return None;
        }

        let names = config::shorten_list(names, MAX_OUTSIDE, ", ");
        Some(Cause {
            remedy: Some("Update those hosts with their own tools, one at a time.".into()),
            is_of_cluster: true,
            ..Cause::new(
                Reason::HostManaged,
                &format!("smartup cannot patch the members of etcd that are no Nodes: {names}"),
            )
        })
    }

    /// Lists the newest build of each package that belongs to the tool that upgrades Kubernetes.
    fn kubernetes_updates(&self) -> Option<Cause> {
        let listing = self.listing().filter(|_| self.scope.is_managed)?;
        let blocked = listing.blocked.iter();
        let blocked = blocked.filter(|blocked| self.goal.is_left_to_cluster_tool(blocked));
        let mut newest = BTreeMap::new();
        for build in listing.available.iter().chain(blocked.map(|b| &b.update)) {
            if self.scope.is_cluster_managed(&build.name) {
                newest.insert(build.name.name(), build.name.to_string());
            }
        }
        if newest.is_empty() {
            return None;
        }

        let builds = Vec::from_iter(newest.into_values()).join(", ");
        Some(Cause {
            remedy: Some(
                "Upgrade the cluster with that tool. To install such a package with a drain, run \
                 `smartup updates run NODE --package NAME`."
                    .into(),
            ),
            ..Cause::new(
                Reason::HostManaged,
                &format!("left to the tool that upgrades Kubernetes: {builds}"),
            )
        })
    }

    fn possible_blocker(&self) -> Option<Cause> {
        let blocker = self.goal.drain_blocker()?;
        (self.goal.pending_drain() == Drain::IfNeeded).then(|| Cause {
            remedy: Some("This blocks a fix only if that fix needs a reboot.".into()),
            ..Cause::new(blocker.reason.clone(), &blocker.message)
        })
    }

    /// Names a banned version that the node still has.
    fn recall_cause(&self, recall: &Recall<'_>) -> Cause {
        let package = recall.package;
        let obstacle = recall.obstacle(self.node, self.input);

        let state = match (recall.has_symptom, &obstacle) {
            (false, _) => "and stays, because it has not failed there".to_owned(),
            (_, None) => "and will be rolled back".to_owned(),
            (_, Some(obstacle)) => format!("but {obstacle}"),
        };
        let reboots = if recall.prevents_reboot {
            " The version fails after a boot, so only `smartup reboot NODE` reboots these nodes."
        } else {
            ""
        };

        Cause {
            remedy: Some(format!(
                "To remove the version now, run `smartup updates rollback --package {package}`.{reboots}"
            )),
            ..Cause::new(
                Reason::Banned,
                &format!("{package} is still installed, {state}"),
            )
            .needs_action(recall.prevents_reboot || recall.has_symptom && obstacle.is_some())
        }
    }

    fn overdue_recovery(&self) -> Option<Cause> {
        let overdue: Vec<_> = self
            .node
            .spec()?
            .disrupted
            .workload_waits()
            .filter(|wait| wait.is_overdue(self.rules.now))
            .collect();
        if overdue.is_empty() {
            return None;
        }

        let has_failed = self.plan.is_calm
            && self.input.rollout_statuses.diagnosis.suspects.is_empty()
            && overdue.iter().any(|wait| !wait.failing.is_empty());
        let connection = overdue
            .iter()
            .find_map(|wait| self.connection(wait))
            .unwrap_or_default();
        let messages: Vec<_> = overdue.iter().map(|wait| wait.message.as_str()).collect();

        let message = format!(
            "not recovered from the drain, so drains that would cause more damage wait: {}",
            config::shorten_list(&messages, MAX_LISTED, "; ")
        );
        Some(Cause {
            remedy: Some(format!(
                "{connection}Repair the workload, which `kubectl get pods -A` shows. To stop waiting, add its \
                 name to `healthChecks.excluded`."
            )),
            // An application can also just be slow, or wait for the rollback of a node.
            grace_period: Some(if has_failed {
                SignedDuration::ZERO
            } else {
                GRACE_PERIOD
            }),
            ..Cause::new(Reason::PodDisruptionBudget, &message)
        })
    }

    /// Returns the volumes or checked resources that have postponed all drains for some time.
    fn overdue_resources(&self) -> Option<Cause> {
        let wait = self.node.spec()?.disrupted.resource_wait()?;
        if !wait.is_overdue(self.rules.now) {
            return None;
        }

        let timeout = self.rules.spec.timeouts.workloads.get();
        let message = format!("all drains wait for the recovery of {}", wait.message);
        Some(Cause {
            remedy: Some(
                "If this does not recover by itself, repair it. To stop waiting, add its name to \
                 `healthChecks.excluded`."
                    .into(),
            ),
            grace_period: Some((OPERATION_GRACE_PERIOD - timeout).max(SignedDuration::ZERO)),
            ..Cause::new(Reason::PodDisruptionBudget, &message)
        })
    }

    /// Returns the cause why the node may lack unknown fixes.
    fn check_cause(&self) -> Option<Cause> {
        if let Some(wait) = gates::unchecked(self.goal) {
            return wait.finding();
        }

        self.listing().is_none().then(|| Cause {
            remedy: Some("Update the host with its own tools.".into()),
            ..Cause::new(
                Reason::CheckFailed,
                "the host has no supported package manager",
            )
        })
    }

    /// Returns the packages that the host blocks. Only a security fix needs an administrator.
    fn blocked_packages(&self) -> Option<Cause> {
        let blocked = self.listing()?.blocked.iter().filter(|blocked| {
            blocked.is_missing()
                && self.block_status(blocked).reason() == Some(&Reason::BlockedOnHost)
        });
        let mut blocked: Vec<_> = blocked.collect();
        blocked.sort_by_key(|blocked| blocked.update.security.is_none());
        if blocked.is_empty() {
            return None;
        }
        // A phased rollout reaches the host by itself.
        let has_fix = blocked
            .iter()
            .any(|b| b.update.security.is_some() && b.cause != BlockCause::Phased);

        let describe = blocked
            .iter()
            .map(|b| format!("{}: {}", b.update.name, b.message));
        let message = config::shorten_list(&describe.collect::<Vec<_>>(), MAX_LISTED, "; ");

        // The update agent restarts outdated services by itself, and reports the result later.
        let may_end = blocked.iter().all(|b| b.cause == BlockCause::NotRunning);
        let grace_period = if may_end {
            GRACE_PERIOD
        } else {
            SignedDuration::ZERO
        };
        Some(Cause {
            grace_period: has_fix.then_some(grace_period),
            ..Cause::new(Reason::BlockedOnHost, &message)
        })
    }
}
