//! Decides from the attempts of an experiment whether its versions are banned, released or tried
//! again. See "Failures" in docs/concepts/updates.md.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Attempt, AttemptResult, CanaryStatus, CheckGroup, NextTrial, NodeUpdateStatus, Phase, Reason,
    Reboots, Retrial, RetrialKind, RollbackOutcome, Rollbacks, Suspect, UpdateTransaction, Version,
    Work,
};
use updates_api::{PackageName, PatchName, UpdateItem};

use crate::context::PlanContext;
use crate::eligibility::{self, listed_updates};
use crate::filter::UpdateFilter;
use crate::input::{NodeInput, PlanInput};
use crate::node_status::hold_reasons;
use crate::plan::Ban;

/// Time within which crashes of two hosts can have a common cause, such as a power failure.
const COMMON_CAUSE_WINDOW: SignedDuration = SignedDuration::from_mins(15);
/// Time in which an administrator can repair a broken node before another node tries its versions.
pub(crate) const REPAIR_TIME: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Delay after an inconclusive attempt, so that one outage does not spoil several trials.
const INCONCLUSIVE_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// Number of inconclusive attempts after which an administrator must decide.
const MAX_INCONCLUSIVE: usize = 3;

/// The evidence for a ban.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BanCause {
    /// A node failed with the versions and passed without them, twice.
    Rollback,
    /// The installation failed on two hosts.
    Crash,
}

/// The consequence of the attempts so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ruling {
    Ban(BanCause),
    /// A trial follows after this delay, if possible on the same node.
    Repeat(SignedDuration),
    /// A trial follows after this delay, on a node that has not tried the versions.
    OtherNode(SignedDuration),
    NoTrial,
}

fn ruling(attempts: &[Attempt]) -> Ruling {
    let Some(last) = attempts.last() else {
        return Ruling::NoTrial;
    };
    let alike = || attempts.iter().filter(|a| a.result == last.result);
    let elsewhere = || alike().filter(|a| a.node != last.node);
    let is_repeated = alike().count() - elsewhere().count() > 1;
    let is_independent = |a: &Attempt| last.at.0.duration_since(a.at.0).abs() > COMMON_CAUSE_WINDOW;

    match last.result {
        AttemptResult::RollbackHelped if alike().count() > 1 => Ruling::Ban(BanCause::Rollback),
        AttemptResult::InstallFailed if elsewhere().any(is_independent) => {
            Ruling::Ban(BanCause::Crash)
        }
        AttemptResult::InstallFailed if is_repeated => Ruling::OtherNode(SignedDuration::ZERO),
        AttemptResult::NodeBroken if alike().count() == 1 => Ruling::OtherNode(REPAIR_TIME),
        AttemptResult::Inconclusive if alike().count() < MAX_INCONCLUSIVE => {
            Ruling::Repeat(INCONCLUSIVE_DELAY)
        }
        AttemptResult::ApplicationBroken if alike().count() == 1 => {
            Ruling::Repeat(SignedDuration::ZERO)
        }
        AttemptResult::Pending | AttemptResult::RollbackHelped | AttemptResult::InstallFailed => {
            Ruling::Repeat(SignedDuration::ZERO)
        }
        AttemptResult::Passed
        | AttemptResult::NodeBroken
        | AttemptResult::Inconclusive
        | AttemptResult::ApplicationBroken
        | AttemptResult::NotRolledBack => Ruling::NoTrial,
    }
}

/// Returns what a failed update has shown about its versions so far.
pub(super) fn result_of(t: &UpdateTransaction, policy: Rollbacks) -> AttemptResult {
    use RollbackOutcome::{Failed, Impossible, Ineffective, Pending, Restored, Succeeded};

    let reason = t.failure.as_ref().map(|failure| &failure.reason);
    let has_crashed = matches!(reason, Some(Reason::Crashed | Reason::Hung));
    let is_automatic = policy == Rollbacks::Automatic && t.rollback_request().is_none();

    match t.rollback_outcome() {
        _ if !matches!(t.work, Work::Install | Work::Reboot) => AttemptResult::NotRolledBack,
        Some(Failed | Impossible) => AttemptResult::NotRolledBack,
        None if t.phase != Phase::Broken
            && t.failed_checks.is_none()
            && (has_crashed || reason == Some(&Reason::InstallFailed)) =>
        {
            AttemptResult::InstallFailed
        }
        _ if !is_automatic => AttemptResult::NotRolledBack,
        _ if t.phase == Phase::Broken => AttemptResult::NodeBroken,
        None => AttemptResult::NotRolledBack,
        Some(Pending | Restored) => AttemptResult::Pending,
        Some(Succeeded) if has_crashed => AttemptResult::InstallFailed,
        Some(Succeeded) if t.failed_checks.is_some() => AttemptResult::RollbackHelped,
        Some(Ineffective) if t.failed_checks.is_some() => AttemptResult::ApplicationBroken,
        Some(Succeeded | Ineffective) => AttemptResult::Inconclusive,
    }
}

/// Sets the next trial of a suspect, or releases a suspect that has nothing left to try.
pub(super) fn schedule(suspect: &mut Suspect, input: &PlanInput<'_>, now: Timestamp) {
    let own = input.nodes.iter().find(|node| node.name() == suspect.node);
    let failed = own
        .and_then(NodeInput::transaction)
        .filter(|t| t.id == suspect.transaction);
    let ruling = ruling(&suspect.attempts);

    // The repair after a crash has completed the installation, and the node has passed its checks.
    suspect.released |= matches!(ruling, Ruling::Repeat(_))
        && last_result(suspect) == Some(AttemptResult::InstallFailed)
        && failed.is_none()
        && own.is_some_and(|node| has_listing(node) && !can_try(node, suspect));

    // The trial of a part of the versions would release the other versions untested.
    let (packages, _) = own.map(|node| lacking(node, suspect)).unwrap_or_default();
    let group_of = |node: &NodeInput<'_>| {
        input
            .spec
            .map(|spec| spec.groups.position_of(node.node.labels))
    };
    let is_able = |node: &NodeInput<'_>| {
        let (listed, _) = lacking(node, suspect);
        can_try(node, suspect)
            && packages.iter().all(|package| listed.contains(package))
            && own.is_none_or(|own| group_of(own) == group_of(node))
    };
    let best = |is_allowed: &dyn Fn(&NodeInput<'_>) -> bool| {
        let able = input
            .nodes
            .iter()
            .filter(|node| is_able(node) && is_allowed(node));
        let rank = |node: &&NodeInput<'_>| {
            let is_away = !node.ready || !hold_reasons(input.spec, &node.node, now).is_empty();
            (
                is_away,
                node.name() != suspect.node,
                node.update_stage(),
                node.server,
            )
        };
        able.min_by_key(rank).map(NodeInput::name)
    };
    let running = input.nodes.iter().find(|node| {
        let retrial = node.transaction().and_then(|t| t.retrial.as_ref());
        retrial.is_some_and(|retrial| retrial.of == suspect.transaction)
    });

    let (node, delay) = match ruling {
        _ if suspect.released => (None, SignedDuration::ZERO),
        Ruling::NoTrial => (None, SignedDuration::ZERO),
        Ruling::Ban(_) => {
            let is_possible = suspect.versions.iter().any(|v| v.to_item().is_some());
            (
                is_possible.then_some(suspect.node.as_str()),
                SignedDuration::ZERO,
            )
        }
        Ruling::Repeat(delay) | Ruling::OtherNode(delay) if running.is_some() => {
            (running.map(NodeInput::name), delay)
        }
        Ruling::Repeat(delay) => {
            let other = failed.is_none().then(|| best(&|_| true)).flatten();
            // A suspect package that no node lacks ends by itself, but a suspect kernel does not.
            let has_kernel = suspect
                .versions
                .iter()
                .any(|v| matches!(v, Version::Kernel(_)));
            let is_pending = failed.is_some() || !has_kernel;
            (other.or(is_pending.then_some(suspect.node.as_str())), delay)
        }
        Ruling::OtherNode(delay) => {
            // Pods on a broken node can still count as available in their PDBs.
            let has_pods = own.is_some_and(|node| node.ready)
                && failed.is_some_and(|t| t.remaining_pods.is_some());
            let is_safe = |node: &NodeInput<'_>| {
                last_result(suspect) != Some(AttemptResult::NodeBroken)
                    || !has_pods && can_roll_back(node, suspect)
            };
            let is_new =
                |node: &NodeInput<'_>| suspect.attempts.iter().all(|a| a.node != node.name());
            (best(&|node| is_new(node) && is_safe(node)), delay)
        }
    };

    let not_before = suspect
        .failure
        .at
        .0
        .saturating_add(delay)
        .unwrap_or(Timestamp::MAX);
    suspect.next_trial = node.map(|node| NextTrial {
        node: node.to_owned(),
        not_before: Time(not_before),
    });
}

/// Returns the next ban that an experiment has confirmed and that the spec lacks.
pub(crate) fn due_ban(ctx: &PlanContext<'_, '_>) -> Option<Ban> {
    // Without a valid spec, the existing bans are unknown.
    ctx.input.spec?;

    ctx.canary.active_suspects().find_map(|suspect| {
        let Ruling::Ban(cause) = ruling(&suspect.attempts) else {
            return None;
        };
        let bans: Vec<UpdateItem> = suspect
            .versions
            .iter()
            .filter_map(Version::to_item)
            .collect();
        let evidence = match cause {
            BanCause::Rollback => "failed twice, and a rollback helped twice",
            BanCause::Crash => "the installation failed on two hosts",
        };

        // The history has the remaining lines and checks.
        let failure = suspect.failure.message.split(['\n', ';']).next()?;
        (!bans.is_empty()).then(|| Ban {
            bans,
            node: suspect.node.clone(),
            message: format!("{evidence}: {failure:.200}"),
        })
    })
}

/// Returns true if `t` is the second failed installation of the same versions on `node`.
pub(crate) fn blames_host(t: &UpdateTransaction, ctx: &PlanContext<'_, '_>) -> bool {
    let mut own = ctx.canary.suspects.iter().filter(|s| s.transaction == t.id);
    own.any(|s| {
        last_result(s) == Some(AttemptResult::InstallFailed)
            && matches!(ruling(&s.attempts), Ruling::OtherNode(_))
    })
}

/// Returns true if `t` is a trial that repeats an inconclusive attempt.
pub(crate) fn follows_inconclusive_attempt(
    t: &UpdateTransaction,
    ctx: &PlanContext<'_, '_>,
) -> bool {
    let mut attempts = ctx.canary.suspects.iter().flat_map(|s| &s.attempts);
    t.retrial.as_ref().is_some_and(|retrial| {
        attempts.any(|a| a.transaction == retrial.of && a.result == AttemptResult::Inconclusive)
    })
}

/// Returns the suspect whose trial may start on `node` now, regardless of maintenance windows.
pub(crate) fn due_trial<'i>(
    node: &NodeInput<'_>,
    ctx: &PlanContext<'_, 'i>,
) -> Option<&'i Suspect> {
    ctx.canary.active_suspects().find(|suspect| {
        let next = suspect.next_trial.as_ref();
        next.is_some_and(|next| next.node == node.name() && next.not_before.0 <= ctx.now)
            && matches!(
                ruling(&suspect.attempts),
                Ruling::Repeat(_) | Ruling::OtherNode(_)
            )
            && can_try(node, suspect)
            && (node.name() == suspect.node || would_be_due(node, suspect, ctx))
    })
}

/// Returns true if the stage delays and the approvals allow `node` to install the suspect packages.
fn would_be_due(node: &NodeInput<'_>, suspect: &Suspect, ctx: &PlanContext<'_, '_>) -> bool {
    let no_results = CanaryStatus::default();
    let rules = UpdateFilter::new(ctx.spec, ctx.input, &no_results, ctx.now);
    let (packages, _) = lacking(node, suspect);

    node.status().is_some_and(|status| {
        let due: Vec<_> =
            eligibility::due_packages(status, rules.node_scope(node), &rules).collect();
        packages.iter().all(|package| due.contains(&package))
    })
}

/// Returns a transaction in the `Checking` phase that repeats the last attempt of `suspect`.
pub(crate) fn trial_transaction(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    suspect: &Suspect,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    let (packages, patches) = lacking(node, suspect);
    let last = suspect.attempts.last();
    let kind = match last.map(|last| (last.result, last.failed_checks)) {
        Some((AttemptResult::ApplicationBroken, _)) => RetrialKind::Reinstallation,
        Some((AttemptResult::NodeBroken, _)) => RetrialKind::Drained,
        Some((AttemptResult::InstallFailed, _) | (_, Some(CheckGroup::Workloads))) => {
            RetrialKind::Serving
        }
        _ if ctx.has_other_schedulable_node(node) => RetrialKind::Drained,
        _ => RetrialKind::Serving,
    };

    let reboot = ctx.rules.node_scope(node).group.reboot;
    let repeats_boot = last.is_some_and(|last| last.after_boot)
        && reboot != Reboots::Never
        && kind != RetrialKind::Reinstallation;
    let t = eligibility::update_transaction(node, status, packages, patches, ctx.now);
    UpdateTransaction {
        drain_first: t.drain_first || kind == RetrialKind::Drained,
        reboot: if repeats_boot {
            Reboots::Always
        } else {
            reboot
        },
        kernel: suspect.kernel.clone().filter(|_| t.work == Work::Reboot),
        unproven: kind == RetrialKind::Reinstallation,
        retrial: Some(Retrial {
            of: suspect.transaction.clone(),
            kind,
        }),
        ..t
    }
}

fn last_result(suspect: &Suspect) -> Option<AttemptResult> {
    suspect.attempts.last().map(|attempt| attempt.result)
}

/// Returns true if the last check for updates of a node has succeeded.
pub(super) fn has_listing(node: &NodeInput<'_>) -> bool {
    let listing = node.status().and_then(|status| status.packages.as_ref());
    listing.is_none_or(|listing| listing.error.is_none() && listing.checked_at.is_some())
}

/// Returns the suspect packages and live patches that are available on `node`.
fn lacking(node: &NodeInput<'_>, suspect: &Suspect) -> (Vec<PackageName>, Vec<PatchName>) {
    let status = node.status();
    let packages = listed_updates(status.and_then(|s| s.packages.as_ref())).iter();
    let packages = packages.map(|item| item.name.clone());
    let patches = listed_updates(status.and_then(|s| s.patches.as_ref())).iter();
    let patches = patches.map(|item| item.name);

    (
        packages
            .filter(|p| suspect.versions.contains(&Version::Package(p.clone())))
            .collect(),
        patches
            .filter(|p| suspect.versions.contains(&Version::Patch(*p)))
            .collect(),
    )
}

fn can_try(node: &NodeInput<'_>, suspect: &Suspect) -> bool {
    let (packages, patches) = lacking(node, suspect);
    !packages.is_empty()
        || !patches.is_empty()
        || suspect.kernel.is_some() && suspect.node == node.name()
}

/// Returns true if `node` expects to undo its installation of the suspect versions automatically.
fn can_roll_back(node: &NodeInput<'_>, suspect: &Suspect) -> bool {
    let (packages, patches) = lacking(node, suspect);
    let forecast = node
        .status()
        .and_then(|status| status.rollback_forecast.as_ref());

    forecast.is_some_and(|forecast| {
        let is_final = |package: &PackageName| {
            let mut names = forecast.missing.iter().chain(&forecast.manual);
            package.is_k3s_update() || names.any(|name| name == package.name())
        };
        forecast.unsupported.is_none() && patches.is_empty() && !packages.iter().any(is_final)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ruling on attempts of the form `NODE:MINUTE:RESULT`.
    fn ruling_on(attempts: &str) -> Ruling {
        let attempt = |text: &str| {
            let fields: Vec<_> = text.split(':').collect();
            Attempt {
                node: fields[0].into(),
                transaction: "0123456789abcdef".parse().unwrap(),
                at: Time(
                    Timestamp::UNIX_EPOCH + SignedDuration::from_mins(fields[1].parse().unwrap()),
                ),
                result: fields[2].parse().unwrap(),
                failed_checks: None,
                after_boot: false,
            }
        };
        ruling(&attempts.split(' ').map(attempt).collect::<Vec<_>>())
    }

    #[test]
    fn only_a_repeated_result_is_a_ban() {
        let (now, rollback) = (SignedDuration::ZERO, Ruling::Ban(BanCause::Rollback));
        for (attempts, expected) in [
            ("a:0:RollbackHelped", Ruling::Repeat(now)),
            ("a:0:RollbackHelped a:5:RollbackHelped", rollback),
            ("a:0:RollbackHelped a:5:Passed b:9:RollbackHelped", rollback),
            ("a:0:Inconclusive a:70:RollbackHelped", Ruling::Repeat(now)),
            (
                "a:0:Inconclusive a:70:Inconclusive",
                Ruling::Repeat(INCONCLUSIVE_DELAY),
            ),
            (
                "a:0:Inconclusive a:70:Inconclusive a:140:Inconclusive",
                Ruling::NoTrial,
            ),
            ("a:0:InstallFailed", Ruling::Repeat(now)),
            (
                "a:0:InstallFailed a:30:InstallFailed",
                Ruling::OtherNode(now),
            ),
            ("a:0:InstallFailed b:15:InstallFailed", Ruling::Repeat(now)),
            (
                "a:0:InstallFailed b:16:InstallFailed",
                Ruling::Ban(BanCause::Crash),
            ),
            ("a:0:NodeBroken", Ruling::OtherNode(REPAIR_TIME)),
            ("a:0:NodeBroken b:20000:NodeBroken", Ruling::NoTrial),
            ("a:0:ApplicationBroken", Ruling::Repeat(now)),
            (
                "a:0:ApplicationBroken a:40:Passed b:90:ApplicationBroken",
                Ruling::NoTrial,
            ),
            ("a:0:RollbackHelped a:5:NotRolledBack", Ruling::NoTrial),
        ] {
            assert_eq!(ruling_on(attempts), expected, "{attempts}");
        }
    }
}
