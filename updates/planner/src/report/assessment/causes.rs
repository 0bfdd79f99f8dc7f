//! Finds what holds up the updates of a node, and decides whether an administrator must act.

use jiff::SignedDuration;
use updates_api::PatchStatus;
use updates_api::api::{
    BlockCause, Change, DrainBlocker, Outcome, PeriodResult, Reason, Tristate, UpdateFailure,
    UpdateListing,
};
use updates_api::names::POLICY_LABEL;
use updates_api::time_format::TIME_FORMAT;

use super::{Assessor, PackageBuilds};
use crate::due::permission::Permission;
use crate::due::recall::{Recall, Urgency};
use crate::node_status::{Cause, Hold, NodeAssessment, Outlook, PendingDrain, is_agent_silent};

/// The time after which a node that is not ready needs an administrator. A manual reboot takes less.
const UNREADY_GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(10);
/// The time for which a cause that often ends by itself must last. A reboot may take 20 minutes.
pub(super) const GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(30);
/// The time for which another cluster operation, such as an upgrade or the rollout of an
/// application, may hold up updates.
const OPERATION_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(3);
/// The number of attempts after which a deferral needs an administrator. With the delays of
/// `backoff`, five downloads take 75 minutes, and five other attempts take almost four hours.
const MAX_ATTEMPTS: u32 = 5;
/// The maximum number of packages or errors in one message.
const MAX_LISTED: usize = 3;

/// The failure of the last attempt of a node that still lacks the updates.
#[derive(Clone, Copy)]
pub(super) struct StandingFailure<'a> {
    pub(super) failure: &'a UpdateFailure,
    /// True if further attempts are unlikely to succeed without an administrator.
    pub(super) is_persistent: bool,
}

impl Assessor<'_> {
    /// Returns the causes of a node whose fixes are already in `assessment`.
    pub(super) fn causes(
        &self,
        packages: &[PackageBuilds<'_>],
        assessment: &NodeAssessment,
    ) -> Vec<Cause> {
        let mut causes = Vec::from_iter(self.hold_cause(assessment));
        causes.extend(self.overdue.cloned());
        if assessment.recovers_by.is_none() {
            causes.extend(self.overdue_recovery());
        }
        causes.extend(self.overdue_resources());
        causes.extend(self.unconfirmed_ban(packages));

        match self.node.transaction() {
            Some(t) if self.node.is_broken() => {
                let failure = t.failure.as_ref().map(|failure| &failure.message);
                // A node that has broken again can be waiting for something other than its first failure.
                let has_broken_again = t
                    .periods
                    .iter()
                    .filter(|period| period.change == Change::Repair)
                    .count()
                    > 1;
                let message = if has_broken_again {
                    t.waiting_for.as_ref().or(failure)
                } else {
                    failure.or(t.waiting_for.as_ref())
                };
                let message = message.map_or("the health checks have no result", String::as_str);
                let is_ambiguous = self.input.nodes.len() == 2
                    && t.last_rollback()
                        .is_some_and(|period| period.result == PeriodResult::NetworkFailed);
                let note = if is_ambiguous {
                    " (the other node can also be the cause)"
                } else {
                    ""
                };
                let message = format!("{message}{note}");
                causes.push(match t.postponed_reboot() {
                    Some(reboot) if self.node.server => {
                        postponed_reboot_cause(self.node.name(), reboot, &message)
                    }
                    _ => {
                        let cause = Cause::new(Reason::Broken, &message);
                        self.await_recovery(cause, assessment.recovers_by)
                    }
                });
                return causes;
            }
            // The administrator knows about a suspended node that is down.
            None if !self.node.ready && self.hold == Some(Hold::NodeSuspended) => return causes,
            None if !self.node.ready && self.node.other_tool(self.rules.now).is_none() => {
                let since = self.node.unready_since;
                let since = since
                    .map(|at| format!(" since {}", self.rules.spec.format_time(at, TIME_FORMAT)));
                let message = format!(
                    "down{}, with no update in progress",
                    since.unwrap_or_default()
                );
                causes.push(Cause {
                    since: self.node.unready_since,
                    remedy: self.outage_remedy(),
                    grace_period: Some(UNREADY_GRACE_PERIOD),
                    ..Cause::new(Reason::NodeNotReady, &message)
                });
                return causes;
            }
            None => {
                causes.extend(self.watch_cause());
                causes.extend(self.check_cause(assessment));
                causes.extend(self.status_cause(packages, assessment));
                causes.extend(self.cluster_cause(assessment));
                causes.extend(self.blocked_packages());
                causes.extend(
                    self.rules
                        .recalls(self.node)
                        .iter()
                        .map(|recall| self.recall_cause(recall)),
                );
            }
            Some(_) => {}
        }

        let blocker = self.drain_blocker(assessment);
        causes.extend(blocker.map(|blocker| blocker_cause(blocker, assessment.drain)));

        if let Some(StandingFailure {
            failure,
            is_persistent,
        }) = self.standing_failure(assessment)
            && !(failure.reason.blocks_only_drains()
                && blocker.is_some_and(|blocker| blocker.lasting || !is_persistent))
        {
            let cause = Cause::new(failure.reason.clone(), &failure.message);
            causes.push(cause.needs_action(is_persistent));
        }
        causes
    }

    pub(super) fn drain_blocker(&self, assessment: &NodeAssessment) -> Option<&DrainBlocker> {
        if assessment.drain == PendingDrain::No {
            return None;
        }
        self.node.spec()?.drain_blocker.as_ref()
    }

    /// Returns the failure of the last attempt if the node still lacks the updates of that attempt.
    /// The failure still applies after its backoff has ended, for example while the window is closed.
    pub(super) fn standing_failure(
        &self,
        assessment: &NodeAssessment,
    ) -> Option<StandingFailure<'_>> {
        let (retry, report) = (self.node.spec()?.retry.as_ref()?, self.node.status()?);
        // The backoff keeps a harmful failure, so only the history shows a later deferral.
        let last = report.history.first().and_then(|run| run.failure.as_ref());
        let failure = last
            .filter(|last| last.at > retry.failure.at)
            .unwrap_or(&retry.failure);

        let has_work = |status: &PatchStatus| {
            status
                .reason()
                .is_some_and(|r| !r.is_withdrawal() || *r == Reason::WaitingForCanary)
        };
        let needs_reboot = report.reboot.needed == Tristate::Yes;
        let builds = self
            .listing()
            .into_iter()
            .flat_map(|listing| &listing.available)
            .map(|build| build.behind_since.as_ref().unwrap_or(&build.since));
        let patches = report.patches.iter().flat_map(|listing| &listing.available);
        let mut dates = builds.chain(patches.map(|patch| &patch.since));
        let is_unfinished = needs_reboot || dates.any(|since| *since <= failure.at);

        let has_downloaded = report.download.iter().any(|d| d.outcome == Outcome::Done);
        let attempts = match &failure.reason {
            _ if retry.failure_count == 0 => return None,
            Reason::DownloadFailed if has_downloaded => return None,
            reason
                if reason.blocks_only_drains()
                    && self.node.transaction().is_some()
                    && self.node.blocked_drain().is_none() =>
            {
                return None;
            }
            // The update of another node can block one drain. The check for blockers reports any other cause.
            reason if reason.blocks_only_drains() => 2,
            Reason::HostProblem | Reason::RebootBlocked | Reason::Broken => 1,
            // A host that refuses to reboot makes no version suspect.
            Reason::RebootFailed if needs_reboot && self.scope.reboot_hold.is_none() => 2,
            // Suspects and the current state of the cluster describe these failures better.
            Reason::NodeNotReady | Reason::ClusterUnhealthy => return None,
            reason if reason.is_harmful() || reason.is_withdrawal() => return None,
            _ => MAX_ATTEMPTS,
        };

        let lacks_updates = has_work(&assessment.packages)
            || has_work(&assessment.patches)
            || self.scope.is_drain_held();
        (lacks_updates && is_unfinished).then_some(StandingFailure {
            failure,
            is_persistent: retry.failure_count >= attempts,
        })
    }

    /// Returns the suspension of the node. An invalid spec is a cause of the whole cluster.
    fn hold_cause(&self, assessment: &NodeAssessment) -> Option<Cause> {
        let hold = self.hold?;
        let (message, remedy) = match hold {
            Hold::InvalidSpec => return None,
            Hold::InvalidStage => (
                format!("the label {POLICY_LABEL} is not fast, slow, stable or auto"),
                Some(format!(
                    "Run `kubectl label node {} {POLICY_LABEL}=auto --overwrite`.",
                    self.node.name()
                )),
            ),
            Hold::NodeSuspended => ("updates are suspended on the node".to_owned(), None),
            Hold::ClusterSuspended => (
                "updates are suspended for the cluster".to_owned(),
                Some("Run `smartup updates resume`.".to_owned()),
            ),
            Hold::StorageNode => (
                "updates are suspended on storage nodes".to_owned(),
                Some(
                    "Update the host by hand, or set `suspension.storageNodes` to false."
                        .to_owned(),
                ),
            ),
        };

        let end = self.suspension.as_ref().and_then(PatchStatus::until);
        let until =
            end.map(|at| format!(" until {}", self.rules.spec.format_time(at, TIME_FORMAT)));
        let has_due_fix = assessment
            .due_fixes
            .iter()
            .any(|source| assessment.fixes.get(source) != Some(&Outlook::Banned));
        let holds_fix = end.is_none() && (has_due_fix || assessment.has_unclassified);
        let cause = Cause {
            remedy,
            is_of_cluster: hold == Hold::ClusterSuspended,
            ..Cause::new(hold.reason(), &(message + &until.unwrap_or_default()))
        };
        Some(cause.needs_action(holds_fix || hold == Hold::InvalidStage))
    }

    /// Names a banned version that the node still has.
    fn recall_cause(&self, recall: &Recall<'_>) -> Cause {
        let package = recall.package;
        let obstacle = recall.obstacle(self.node, self.input);

        let state = match (recall.urgency, &obstacle) {
            (Urgency::Never, _) => "and stays, because it has not failed there".to_owned(),
            (_, None) => "and will be rolled back".to_owned(),
            (_, Some(obstacle)) => format!("but {obstacle}"),
        };
        let reboots = if recall.prevents_reboot() {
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
            .needs_action(recall.urgency != Urgency::Never && obstacle.is_some())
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
    fn check_cause(&self, assessment: &NodeAssessment) -> Option<Cause> {
        let reason = assessment.unchecked.clone()?;
        let report = self.node.status();

        if reason == Reason::NotReported {
            let is_silent = report.is_some_and(|report| is_agent_silent(report, self.rules.now));
            let (message, grace_period) = match self.listing().and_then(|l| l.checked_at.as_ref()) {
                _ if is_silent => ("no report for more than 25 hours", SignedDuration::ZERO),
                Some(_) => ("the last check is more than 25 hours old", GRACE_PERIOD),
                None => ("the first check has not finished", GRACE_PERIOD),
            };
            return Some(Cause {
                grace_period: Some(grace_period),
                ..Cause::new(reason, message)
            });
        }

        let patches = report.and_then(|report| report.patches.as_ref());
        let errors = self.listing().into_iter().flat_map(UpdateListing::errors);
        let errors: Vec<_> = errors
            .chain(patches.into_iter().flat_map(UpdateListing::errors))
            .collect();
        Some(if errors.is_empty() {
            Cause {
                remedy: Some("Update the host with its own tools.".into()),
                ..Cause::new(reason, "the host has no supported package manager")
            }
        } else {
            Cause::new(reason, &config::shorten_list(&errors, MAX_LISTED, "; ")).needs_action(true)
        })
    }

    /// Returns a missing approval, a blocked reboot or a missing window.
    fn status_cause(
        &self,
        packages: &[PackageBuilds<'_>],
        assessment: &NodeAssessment,
    ) -> Option<Cause> {
        let status = assessment.status();
        let lacks_approval = packages
            .iter()
            .any(|p| p.any == Some(Permission::NotApproved));

        let cause = match status.reason()? {
            Reason::ManuallySuspended | Reason::InvalidSpec => return None,
            reason if lacks_approval || *reason == Reason::NotApproved => {
                Cause::new(Reason::NotApproved, "`approval` is manual")
            }
            Reason::RebootBlocked => {
                let blocker = self.node.status()?.reboot.blocked_by.as_ref()?;
                Cause::new(Reason::RebootBlocked, blocker)
            }
            Reason::WindowClosed if status.until().is_none() => {
                Cause::new(Reason::WindowClosed, "no maintenance window opens again")
            }
            _ => return None,
        };
        Some(cause.needs_action(true))
    }

    /// Returns the cause on other nodes, in the cluster or upstream that holds up a due fix or update.
    fn cluster_cause(&self, assessment: &NodeAssessment) -> Option<Cause> {
        let reason = assessment.status().reason()?;
        let is_held = matches!(reason, Reason::ClusterUnhealthy | Reason::Deferred);
        let hold = if is_held || !assessment.due_fixes.is_empty() {
            self.plan.holds.get(self.node.name())
        } else {
            None
        };

        let (cause, grace_period) = match hold {
            // The unavailable nodes have their own causes, which ask for the administrator.
            Some((reason, message)) if self.plan.outages.is_some() => {
                let remedy = Some("These nodes get no updates until that changes.".into());
                (
                    Cause {
                        remedy,
                        ..Cause::new(reason.clone(), message)
                    },
                    None,
                )
            }
            Some((Reason::ClusterUnhealthy, message)) => (
                Cause {
                    lasts_until_attempt: true,
                    ..Cause::new(Reason::ClusterUnhealthy, message)
                },
                Some(GRACE_PERIOD),
            ),
            Some((reason, message)) => (
                Cause::new(reason.clone(), message),
                Some(OPERATION_GRACE_PERIOD),
            ),
            None if self.scope.group.is_upstream_unhealthy()
                && *reason == Reason::ClusterUnhealthy =>
            {
                (
                    Cause::new(reason.clone(), "an earlier group or cluster is unhealthy"),
                    None,
                )
            }
            None if assessment.fixes.values().any(|fix| *fix == Outlook::Later) => {
                let cause = Cause::new(
                    Reason::WaitingForCanary,
                    "an earlier group or cluster still lacks a fix",
                );
                let remedy = Some("Run `smartup updates status` for that group or cluster.".into());
                (Cause { remedy, ..cause }, None)
            }
            None => return None,
        };
        Some(Cause {
            grace_period,
            ..cause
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

/// Describes a `Broken` server whose rollback lacks only its `reboot`. That server needs no repair, and
/// the unavailable servers have their own causes, which ask for the administrator.
fn postponed_reboot_cause(node: &str, reboot: &UpdateFailure, failure: &str) -> Cause {
    let message = format!("{}; the update failed with: {failure}", reboot.message);
    Cause {
        remedy: Some(format!(
            "Make the other servers available, and {node} reboots by itself. If a server is gone \
             for good, reboot {node} by hand, which can stop the API until {node} returns."
        )),
        grace_period: Some(GRACE_PERIOD),
        ..Cause::new(reboot.reason.clone(), &message)
    }
}

fn blocker_cause(blocker: &DrainBlocker, drain: PendingDrain) -> Cause {
    let DrainBlocker {
        reason,
        message,
        lasting,
    } = blocker;
    if drain == PendingDrain::IfNeeded {
        return Cause {
            remedy: Some("This blocks a fix only if that fix needs a reboot.".into()),
            ..Cause::new(reason.clone(), message)
        };
    }

    Cause {
        grace_period: Some(if *lasting {
            SignedDuration::ZERO
        } else {
            OPERATION_GRACE_PERIOD
        }),
        ..Cause::new(reason.clone(), message)
    }
}
