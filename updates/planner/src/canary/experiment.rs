//! Decides from the attempts of an experiment whether its candidates are banned, released or tried
//! again. See "Failures" in docs/concepts/updates.md.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Attempt, AttemptResult, AvailableUpdate, CanaryStatus, CheckGroup, NextTrial, NodeUpdateStatus,
    Phase, Reason, Reboots, Retrial, RetrialKind, RollbackOutcome, Rollbacks, Suspect,
    UpdateTransaction, Version, Work,
};
use updates_api::{PackageName, PatchName, UpdateItem, WindowGate, window_gate};

use super::search;
use crate::context::PlanContext;
use crate::due::eligibility::{self, listed_updates};
use crate::due::filter::UpdateFilter;
use crate::input::outage::needs_remaining_servers;
use crate::input::{NodeInput, PlanInput};
use crate::node_status::hold_reasons;
use crate::plan::Ban;

/// Time within which crashes of two hosts can have a common cause, such as a power failure.
const COMMON_CAUSE_WINDOW: SignedDuration = SignedDuration::from_mins(15);
/// Time in which an administrator can repair a broken node before another node tries its versions.
pub(crate) const REPAIR_TIME: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Delay after an inconclusive attempt, so that one outage does not spoil several trials.
const INCONCLUSIVE_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// Time between two trials that are outages, if no maintenance windows limit those trials.
const OUTAGE_INTERVAL: SignedDuration = SignedDuration::from_hours(24);
/// Number of inconclusive attempts after which an administrator must decide on the last candidates.
const MAX_INCONCLUSIVE: usize = 3;
/// Number of trials after which an administrator must decide. Four bad packages among 100 need 40.
const MAX_TRIALS: u32 = 64;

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

/// Returns the latest attempts that have failed with the current candidates, newest first.
fn failures(suspect: &Suspect) -> impl Iterator<Item = &Attempt> {
    let attempts = suspect.attempts.iter().rev();
    let mut is_same = true;
    attempts
        .filter(|attempt| attempt.result != AttemptResult::Passed)
        .take_while(move |attempt| std::mem::replace(&mut is_same, attempt.repeats))
}

fn ruling(suspect: &Suspect) -> Ruling {
    let last = suspect.attempts.last();
    let Some(last) = last.filter(|_| !suspect.candidates.is_empty()) else {
        return Ruling::Repeat(SignedDuration::ZERO);
    };
    let alike = || failures(suspect).filter(|a| a.result == last.result);
    let results = suspect.attempts.iter().map(|attempt| attempt.result);
    let total = results.filter(|result| *result == last.result).count();
    let elsewhere = || alike().filter(|a| a.node != last.node);
    let is_independent = |a: &Attempt| last.at.0.duration_since(a.at.0).abs() > COMMON_CAUSE_WINDOW;

    match last.result {
        AttemptResult::RollbackHelped if alike().count() > 1 => Ruling::Ban(BanCause::Rollback),
        _ if suspect.trials >= MAX_TRIALS => Ruling::NoTrial,
        AttemptResult::InstallFailed if elsewhere().any(is_independent) => {
            Ruling::Ban(BanCause::Crash)
        }
        AttemptResult::InstallFailed if elsewhere().next().is_some() => {
            Ruling::Repeat(COMMON_CAUSE_WINDOW)
        }
        AttemptResult::InstallFailed if alike().count() > 1 => {
            Ruling::OtherNode(SignedDuration::ZERO)
        }
        AttemptResult::NodeBroken if total == 1 => Ruling::OtherNode(REPAIR_TIME),
        AttemptResult::Inconclusive if total > 1 && !last.repeats => {
            Ruling::Repeat(SignedDuration::ZERO)
        }
        AttemptResult::Inconclusive if total < MAX_INCONCLUSIVE => {
            Ruling::Repeat(INCONCLUSIVE_DELAY)
        }
        AttemptResult::ApplicationBroken if total == 1 => Ruling::Repeat(SignedDuration::ZERO),
        AttemptResult::Pending
        | AttemptResult::Passed
        | AttemptResult::RollbackHelped
        | AttemptResult::InstallFailed => Ruling::Repeat(SignedDuration::ZERO),
        AttemptResult::NodeBroken
        | AttemptResult::Inconclusive
        | AttemptResult::ApplicationBroken
        | AttemptResult::NotRolledBack => Ruling::NoTrial,
    }
}

/// Returns what a failed update has shown about its versions so far.
pub(super) fn result_of(t: &UpdateTransaction, policy: Rollbacks) -> AttemptResult {
    use RollbackOutcome::{Failed, Impossible, Ineffective, Pending, Restored, Succeeded};

    let reason = t.failure.as_ref().map(|failure| &failure.reason);
    let has_crashed = reason == Some(&Reason::Crashed);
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
    let ruling = ruling(suspect);
    let running = input.nodes.iter().find(|node| {
        let retrial = node.transaction().and_then(|t| t.retrial.as_ref());
        retrial.is_some_and(|retrial| retrial.of == suspect.transaction)
    });

    // A repair has completed the installation, or only versions that need a banned version remain.
    let has_no_fault = suspect.last_result() == Some(AttemptResult::InstallFailed)
        || suspect.candidates.is_empty();
    suspect.released |= matches!(ruling, Ruling::Repeat(_))
        && has_no_fault
        && failed.is_none()
        && running.is_none()
        && own.is_some_and(|node| has_listing(node) && !can_try(node, suspect));

    // The other versions do not wait for an administrator or for another node. A trial that has only
    // missed its reboot says nothing about those versions.
    let is_untested =
        |a: &Attempt| a.result == AttemptResult::NotRolledBack && a.failed_checks.is_none();
    if matches!(ruling, Ruling::NoTrial | Ruling::OtherNode(_))
        && !suspect.attempts.last().is_some_and(is_untested)
        && failed.is_none_or(|t| {
            t.rollback.is_some() || matches!(t.phase, Phase::Broken | Phase::Finalizing)
        })
    {
        suspect.versions.clone_from(&suspect.candidates);
    }

    // A node that lacks only some of the versions would release the other versions untested.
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
    let are_servers_needed = needs_remaining_servers(input, now);
    let best = |is_allowed: &dyn Fn(&NodeInput<'_>) -> bool| {
        let able = input
            .nodes
            .iter()
            .filter(|node| is_able(node) && is_allowed(node));
        let rank = |node: &&NodeInput<'_>| {
            let is_away = !node.ready || !hold_reasons(input.spec, &node.node, now).is_empty();
            (
                is_away,
                node.server && are_servers_needed,
                node.blocked_drain().map(|retry| retry.not_before.0),
                node.name() != suspect.node,
                node.update_stage(),
                node.server,
            )
        };
        able.min_by_key(rank).map(NodeInput::name)
    };

    let (node, delay) = match ruling {
        _ if suspect.released => (None, SignedDuration::ZERO),
        Ruling::NoTrial => (None, SignedDuration::ZERO),
        Ruling::Ban(_) => {
            let is_possible = suspect.candidates.iter().any(|v| v.to_item().is_some());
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
            let is_pending = failed.is_some() || !suspect.has_kernel_release();
            (other.or(is_pending.then_some(suspect.node.as_str())), delay)
        }
        Ruling::OtherNode(delay) => {
            // Pods on a broken node can still count as available in their PDBs.
            let has_pods = own.is_some_and(|node| node.ready)
                && failed.is_some_and(|t| t.remaining_pods.is_some());
            let is_safe = |node: &NodeInput<'_>| {
                suspect.last_result() != Some(AttemptResult::NodeBroken)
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
        let Ruling::Ban(cause) = ruling(suspect) else {
            return None;
        };
        let bans: Vec<UpdateItem> = suspect
            .candidates
            .iter()
            .filter_map(Version::to_item)
            .collect();
        let evidence = match cause {
            BanCause::Rollback => {
                "the node failed twice with it, and worked again after each rollback"
            }
            BanCause::Crash => "the installation failed on two hosts",
        };

        // The history has the remaining lines and checks.
        let failure = suspect.failure.message.split(['\n', ';']).next()?;
        (!bans.is_empty()).then(|| Ban {
            bans,
            node: suspect.node.clone(),
            message: format!("{evidence} ({failure:.200})"),
        })
    })
}

/// Returns true if `t` is the second failed installation of the same versions on `node`.
pub(crate) fn blames_host(t: &UpdateTransaction, ctx: &PlanContext<'_, '_>) -> bool {
    let mut own = ctx.canary.suspects.iter().filter(|s| s.transaction == t.id);
    own.any(|s| {
        s.last_result() == Some(AttemptResult::InstallFailed)
            && matches!(ruling(s), Ruling::OtherNode(_))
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
            && matches!(ruling(suspect), Ruling::Repeat(_) | Ruling::OtherNode(_))
            && can_try(node, suspect)
            && !has_had_outage(node, suspect, ctx)
            && (node.name() == suspect.node || would_be_due(node, suspect, ctx))
    })
}

/// Returns true if the next trial on `node` is an outage, and this window has already had a trial.
fn has_had_outage(node: &NodeInput<'_>, suspect: &Suspect, ctx: &PlanContext<'_, '_>) -> bool {
    let is_outage =
        trial_kind(node, suspect, ctx) == RetrialKind::Serving && last_fault(suspect).is_some();
    let last = suspect.attempts.last();
    let Some(last) = last.filter(|_| is_outage && suspect.trials > 0) else {
        return false;
    };

    let windows = ctx.rules.node_scope(node).group.windows;
    match window_gate(windows, &[], last.at.0) {
        WindowGate::Always => ctx.now.duration_since(last.at.0) < OUTAGE_INTERVAL,
        WindowGate::Open(end) => ctx.now < end,
        WindowGate::Closed(_) => false,
    }
}

/// Returns the latest attempt in which the versions may have harmed a running node. A crash during a
/// search does not make the remaining trials harmless.
fn last_fault(suspect: &Suspect) -> Option<&Attempt> {
    let mut attempts = suspect.attempts.iter();
    attempts.rfind(|a| {
        !matches!(
            a.result,
            AttemptResult::Passed | AttemptResult::InstallFailed
        )
    })
}

/// Returns the conditions under which the last failure can show again on `node`.
pub(crate) fn trial_kind(
    node: &NodeInput<'_>,
    suspect: &Suspect,
    ctx: &PlanContext<'_, '_>,
) -> RetrialKind {
    match last_fault(suspect).map(|last| (last.result, last.failed_checks)) {
        Some((AttemptResult::ApplicationBroken, _)) => RetrialKind::Reinstallation,
        Some((AttemptResult::NodeBroken, _)) => RetrialKind::Drained,
        None | Some((_, Some(CheckGroup::Workloads))) => RetrialKind::Serving,
        _ if ctx.has_other_schedulable_node(node) => RetrialKind::Drained,
        _ => RetrialKind::Serving,
    }
}

/// Returns true if the stage delays and the approvals allow `node` to install the next part.
fn would_be_due(node: &NodeInput<'_>, suspect: &Suspect, ctx: &PlanContext<'_, '_>) -> bool {
    let no_results = CanaryStatus::default();
    let rules = UpdateFilter::new(ctx.spec, ctx.input, &no_results, ctx.now);
    let packages = search::next_part(suspect, &lacking_builds(node, suspect), false).packages;

    node.status().is_some_and(|status| {
        let due: Vec<_> =
            eligibility::due_packages(status, rules.node_scope(node), &rules).collect();
        packages.iter().all(|package| due.contains(&package))
    })
}

/// Returns a transaction in the `Checking` phase for the next trial of `suspect`.
pub(crate) fn trial_transaction(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    suspect: &Suspect,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    let has_kernel = suspect.kernel.is_some() && suspect.node == node.name();
    let part = search::next_part(suspect, &lacking_builds(node, suspect), has_kernel);
    let (_, patches) = lacking(node, suspect);
    let kind = trial_kind(node, suspect, ctx);

    let reboot = ctx.rules.node_scope(node).group.reboot;
    let repeats_boot = suspect.attempts.iter().any(|attempt| attempt.after_boot)
        && reboot != Reboots::Never
        && kind != RetrialKind::Reinstallation;
    let t = eligibility::update_transaction(node, status, part.packages, patches, ctx.now);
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
            repeats: part.repeats,
            partial: part.partial,
        }),
        ..t
    }
}

/// Returns true if the last check for updates of a node has succeeded.
pub(super) fn has_listing(node: &NodeInput<'_>) -> bool {
    node.status().is_some_and(|status| {
        let listing = status.packages.as_ref();
        listing.is_none_or(|listing| listing.error.is_none() && listing.checked_at.is_some())
    })
}

/// Returns the suspect packages that are available on `node`.
fn lacking_builds<'a>(
    node: &NodeInput<'a>,
    suspect: &Suspect,
) -> Vec<&'a AvailableUpdate<PackageName>> {
    let listed = listed_updates(node.status().and_then(|s| s.packages.as_ref())).iter();
    listed
        .filter(|item| {
            suspect
                .versions
                .contains(&Version::Package(item.name.clone()))
        })
        .collect()
}

/// Returns the names of the suspect packages and live patches that are available on `node`.
fn lacking(node: &NodeInput<'_>, suspect: &Suspect) -> (Vec<PackageName>, Vec<PatchName>) {
    let packages = lacking_builds(node, suspect).into_iter();
    let patches = listed_updates(node.status().and_then(|s| s.patches.as_ref())).iter();
    let patches = patches.map(|item| item.name);

    (
        packages.map(|item| item.name.clone()).collect(),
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
        let is_final = |p: &PackageName| p.is_k3s_update() || forecast.excludes(p.name());
        forecast.unsupported.is_none() && patches.is_empty() && !packages.iter().any(is_final)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;
    use updates_api::api::SecurityFix;

    use super::*;

    const ID: &str = "0123456789abcdef";

    /// Returns a suspect with attempts of the form `NODE:MINUTE:RESULT`. The suffix `:part` marks an
    /// attempt with other candidates than the previous failure.
    fn suspect(attempts: &str, versions: &[String]) -> Suspect {
        let attempt = |text: &str| {
            let fields: Vec<_> = text.split(':').collect();
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(fields[1].parse().unwrap());
            json!({
                "node": fields[0], "transaction": ID, "at": at, "result": fields[2],
                "repeats": fields.len() == 3,
            })
        };
        serde_json::from_value(json!({
            "node": "a", "transaction": ID, "versions": versions, "candidates": versions,
            "failure": { "reason": "HealthCheckFailed", "message": "", "at": Timestamp::UNIX_EPOCH },
            "attempts": attempts.split(' ').map(attempt).collect::<Vec<_>>(),
        }))
        .unwrap()
    }

    fn ruling_on(attempts: &str) -> Ruling {
        ruling(&suspect(attempts, &["aa=2".into()]))
    }

    /// Returns the bans and the number of trials for `count` groups. The first `fixes` groups are
    /// security fixes, and the group at the position `bad` fails.
    fn search(count: usize, fixes: usize, bad: usize) -> (Vec<String>, u32) {
        let names: Vec<_> = (0..count).map(|at| format!("p{at:02}=2")).collect();
        let mut builds: Vec<AvailableUpdate<PackageName>> = Vec::new();
        for (at, name) in names.iter().enumerate() {
            builds.push(AvailableUpdate {
                security: (at < fixes).then(SecurityFix::default),
                ..AvailableUpdate::new(name.parse().unwrap(), Time(Timestamp::UNIX_EPOCH))
            });
        }

        let (mut suspect, mut bans) = (suspect("a:0:RollbackHelped", &names), Vec::new());
        while !builds.is_empty() {
            let part = search::next_part(&suspect, &Vec::from_iter(&builds), false);
            let tried: BTreeSet<_> = part.packages.into_iter().map(Version::Package).collect();
            let fails = tried.contains(&names[bad].parse().unwrap());

            suspect.trials += 1;
            suspect.attempts.push(Attempt {
                result: [AttemptResult::Passed, AttemptResult::RollbackHelped][usize::from(fails)],
                repeats: part.repeats,
                ..suspect.attempts[0].clone()
            });
            if fails {
                suspect.candidates.clone_from(&tried);
            }

            let is_ban = ruling(&suspect) == Ruling::Ban(BanCause::Rollback);
            bans.extend(tried.iter().filter(|_| is_ban).map(ToString::to_string));
            if is_ban || !fails {
                suspect.candidates = &suspect.candidates - &tried;
                builds.retain(|build| !tried.contains(&Version::Package(build.name.clone())));
            }
        }
        (bans, suspect.trials)
    }

    #[test]
    fn a_search_bans_only_the_bad_group_within_its_bound() {
        for count in 1..=20_usize {
            let bound = count.next_power_of_two().ilog2() + 3;
            for (fixes, bad) in (0..=count).flat_map(|f| (0..count).map(move |bad| (f, bad))) {
                let (bans, trials) = search(count, fixes, bad);
                assert_eq!(bans, [format!("p{bad:02}=2")]);
                assert!(trials <= bound, "{count} {fixes} {bad}: {trials}");
            }
        }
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
            (
                "a:0:InstallFailed b:15:InstallFailed",
                Ruling::Repeat(COMMON_CAUSE_WINDOW),
            ),
            (
                "a:0:RollbackHelped a:5:RollbackHelped:part",
                Ruling::Repeat(now),
            ),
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
