//! Decides which watch follows a transaction, and how long the other nodes wait for that watch.

use std::collections::HashSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    AvailableUpdate, Baseline, CanaryHold, Change, Period, PeriodResult, Probe, RollbackOutcome,
    SecurityDelays, UpdateTransaction, Version, Watch, WatchSubject, Work,
};
use updates_api::{PackageId, WindowGate};

use super::REPORT_TIME;
use crate::context::PlanContext;
use crate::diagnosis::time_to_fail;
use crate::due::filter::DEFAULT_FIX_DELAY;
use crate::due::filter::canary_wait::{SHORT_WAIT, canary_versions, retain_untried};
use crate::input::{NodeInput, software};

/// The number of probed nodes from which only a canary is probed in addition.
const MAX_PROBED_NODES: usize = 5;

/// Returns the value of `spec.watch` after the end of `t`.
pub(crate) fn after_transaction(
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    ctx: &PlanContext<'_, '_>,
) -> Option<Watch> {
    let boot_id = node.status().and_then(|status| status.boot_id.clone());
    let previous = node.any_watch().map(|watch| Watch {
        boot_id: boot_id.clone(),
        down_since: None,
        ..watch.clone()
    });
    let Some((first, subject, length)) = subject_of(node, t, ctx) else {
        return previous.map(|mut watch| {
            if t.late_failure().is_some() {
                watch.hold = None;
            }
            watch
        });
    };
    let continues = |watch: &Watch| watch.subject.is_experiment() || watch.has_failed;
    if !subject.is_experiment() && previous.as_ref().is_some_and(continues) {
        return previous;
    }

    // The versions of the previous update still run, so a further update must not excuse their first outage.
    let previous = previous.as_ref();
    let (hold, outage_at) = match subject {
        WatchSubject::Update => (
            canary_hold(node, t, previous.and_then(|watch| watch.hold.clone()), ctx),
            previous.and_then(|watch| watch.outage_at.clone()),
        ),
        _ => (None, None),
    };

    let is_probed = subject.is_experiment()
        || previous.is_some_and(|watch| watch.baseline.is_some())
        || ctx
            .input
            .other_nodes(node)
            .filter_map(|other| other.any_watch()?.baseline.as_ref())
            .count()
            < MAX_PROBED_NODES
        || !ctx
            .input
            .other_nodes(node)
            .any(|other| other.software().runs_any(&first.versions))
        || hold.is_some();

    let baseline = t
        .baseline
        .clone()
        .filter(|_| is_probed)
        .map(|mut baseline| {
            // Unlike an update, a boot has its baseline afterwards.
            let installed = node.software().installed();
            if t.work == Work::Check && installed.first().is_some_and(|u| u.is_verified) {
                baseline.probes.append(&mut baseline.failed_probes);
            }
            node_part(baseline, previous, ctx.now)
        });

    // A successful rollback has ended the failure of the probes. Only a sample can end any other failure.
    let is_cured =
        |watch: &&Watch| subject == WatchSubject::Rollback && watch.failing_since.is_some();
    let degraded = previous.filter(|watch| !is_cured(watch));

    Some(Watch {
        transaction: first.transaction.clone(),
        subject,
        since: Time(ctx.now),
        until: end(length, hold.as_ref(), ctx.now)?,
        hold,
        baseline,
        boot_id,
        down_since: None,
        outage_at,
        failing_since: None,
        degraded_since: degraded.and_then(|watch| watch.degraded_since.clone()),
        message: degraded.and_then(|watch| watch.message.clone()),
        has_failed: false,
    })
}

/// Returns the end of a watch that starts `now`. A canary gets its load from the drains that follow its `hold`.
fn end(length: SignedDuration, hold: Option<&CanaryHold>, now: Timestamp) -> Option<Time> {
    let released = hold.map_or(now, |hold| hold.until.0);
    let drained = released.checked_add(length.min(SHORT_WAIT)).ok()?;
    Some(Time(now.checked_add(length).ok()?.max(drained)))
}

/// Returns the ordinary watch that replaces a trial or a failed `watch` of `period`, after a release of its
/// versions. The release proves nothing, so the node is a canary again.
pub(super) fn after_release(
    node: &NodeInput<'_>,
    watch: &Watch,
    period: &Period,
    ctx: &PlanContext<'_, '_>,
) -> Option<Watch> {
    let mut versions = period.versions.clone();
    retain_untried(&mut versions, node, ctx.input);
    let until = hold_end(node, SignedDuration::ZERO, ctx);
    let holds = software::needs_drain(period) && !versions.is_empty() && until > ctx.now;
    let hold = holds.then_some(CanaryHold {
        versions,
        until: Time(until),
    });

    Some(Watch {
        subject: WatchSubject::Update,
        since: Time(ctx.now),
        until: end(length(node, ctx), hold.as_ref(), ctx.now)?,
        hold,
        boot_id: node.status()?.boot_id.clone(),
        down_since: None,
        outage_at: None,
        failing_since: None,
        has_failed: false,
        ..watch.clone()
    })
}

/// Returns the watched period, and the subject and the length of the watch. Returns `None` if `t` starts no watch.
fn subject_of<'a>(
    node: &NodeInput<'a>,
    t: &'a UpdateTransaction,
    ctx: &PlanContext<'_, '_>,
) -> Option<(&'a Period, WatchSubject, SignedDuration)> {
    let length = length(node, ctx);
    let ordinary = if length.is_zero() {
        WatchSubject::Report
    } else {
        WatchSubject::Update
    };

    match t.periods.as_slice() {
        [failure, ..]
            if failure.change.is_late()
                && t.rollback_outcome() == Some(RollbackOutcome::Succeeded) =>
        {
            Some((failure, WatchSubject::Rollback, time_to_fail(failure)? * 2))
        }
        [period] if period.result == PeriodResult::Watched => {
            let case = ctx
                .diagnosis
                .cases_of(node)
                .into_iter()
                .rfind(|case| case.is_tried_by(t))?;
            Some((period, WatchSubject::Trial, case.time_to_fail? * 2))
        }
        [check] if check.change == Change::Check && check.failure.is_none() => {
            Some((node.software().first_boot()?, ordinary, length))
        }
        periods => match node.software().activated_by(t).first() {
            Some(period) => Some((period, ordinary, length)),
            None if t.failure.is_some() && node.watch().is_none() => {
                Some((periods.first()?, WatchSubject::Report, SignedDuration::ZERO))
            }
            None => None,
        },
    }
}

/// Returns the length of the watch after an ordinary update. The soak time of a group is part of its watch.
pub(super) fn length(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> SignedDuration {
    let soak_time = ctx
        .spec
        .groups
        .group_of(node.node.labels)
        .map(|group| crate::due::group_rules::soak_time(group.soak_time));
    ctx.spec
        .health_checks
        .watch_time
        .get()
        .max(soak_time.unwrap_or_default())
}

/// Returns `baseline` with only the names of the applications, and with the checks of the `previous` watch.
fn node_part(mut baseline: Baseline, previous: Option<&Watch>, now: Timestamp) -> Baseline {
    let working = baseline
        .workloads
        .extract_if(.., |workload| !workload.owner.is_daemon_set());
    baseline.applications = working.map(|workload| workload.owner).collect();

    let Some((watch, before)) = previous.and_then(|watch| Some((watch, watch.baseline.as_ref()?)))
    else {
        return baseline;
    };

    // After the end of a watch, its probes no longer count against an update.
    let (mut probes, mut failed) = (baseline.probes, baseline.failed_probes);
    if !watch.only_reports() {
        probes.extend(&before.probes);
    }
    failed.extend(before.probes.iter().chain(&before.failed_probes));
    let select = |is_selected: &dyn Fn(&Probe) -> bool| {
        Probe::ALL.iter().copied().filter(is_selected).collect()
    };
    baseline.probes = select(&|probe| probes.contains(probe));
    baseline.failed_probes = select(&|probe| failed.contains(probe) && !probes.contains(probe));

    // What has failed since the previous baseline does not become the normal state. Nightly updates must not make
    // the lists grow, so they start again after a day.
    let is_recent = now.duration_since(before.at.0) < REPORT_TIME;
    if !is_recent && watch.degraded_since.is_none() {
        return baseline;
    }

    if !is_recent {
        baseline.applications.clear();
    }
    baseline.applications.extend(before.applications.clone());
    for old in &before.workloads {
        if baseline.workloads.iter().all(|new| new.owner != old.owner) {
            baseline.workloads.push(old.clone());
        }
    }
    baseline
        .faults
        .retain(|fault| before.faults.contains(fault));
    baseline.capacities.extend(before.capacities.clone());
    baseline.at = before.at.clone();
    baseline
}

fn canary_hold(
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    previous: Option<CanaryHold>,
    ctx: &PlanContext<'_, '_>,
) -> Option<CanaryHold> {
    let mut versions = canary_versions(node, t, ctx.input);
    if let Some(mut hold) = previous {
        hold.versions.extend(versions);
        return Some(hold);
    }

    let duration = ctx.now.duration_since(t.started_at.0);
    let mut until = short_hold_end(node, duration, ctx);

    // A canary starts a day early only for a fix that predictably drains. The other fixes have had their delay,
    // and must not also wait for the next window.
    let scope = ctx.rules.node_scope(node);
    let fixes = fixes_with_default_delay(node, t, ctx);
    if let Some(opens) = ctx.rules.awaited_window(scope.group, ctx.now)
        && (fixes.is_empty() || fixes.iter().any(|fix| scope.drains_for(fix)))
    {
        until = opens;
        for fix in fixes.iter().filter(|fix| !scope.drains_for(fix)) {
            if fix
                .fix_since()
                .is_some_and(|since| t.started_at.0.duration_since(since) > DEFAULT_FIX_DELAY)
            {
                versions.remove(&Version::Package(fix.name.clone()));
            }
        }
    }

    (!versions.is_empty() && until > ctx.now).then_some(CanaryHold {
        versions,
        until: Time(until),
    })
}

/// Returns the security fixes of an update as the other nodes list them, unless `securityDelays` is set.
fn fixes_with_default_delay<'a>(
    canary: &NodeInput<'_>,
    t: &UpdateTransaction,
    ctx: &PlanContext<'a, '_>,
) -> Vec<&'a AvailableUpdate<PackageId>> {
    if t.work != Work::Install || ctx.spec.security_delays != SecurityDelays::default() {
        return Vec::new();
    }

    let packages: HashSet<_> = t.packages.iter().collect();
    let others = ctx
        .input
        .nodes
        .iter()
        .filter(|node| node.name() != canary.name());
    others
        .flat_map(NodeInput::listed_packages)
        .filter(|build| build.has_security_delay() && packages.contains(&build.name))
        .collect()
}

/// Returns the end of a wait that starts now. `duration` is the time that the canary's update has taken.
pub(super) fn hold_end(
    canary: &NodeInput<'_>,
    duration: SignedDuration,
    ctx: &PlanContext<'_, '_>,
) -> Timestamp {
    let group = ctx.rules.node_scope(canary).group;
    let opens = ctx.rules.awaited_window(group, ctx.now);
    opens.unwrap_or_else(|| short_hold_end(canary, duration, ctx))
}

/// Returns the end of a wait that leaves the other nodes enough of the current window.
fn short_hold_end(
    canary: &NodeInput<'_>,
    duration: SignedDuration,
    ctx: &PlanContext<'_, '_>,
) -> Timestamp {
    let group = ctx.rules.node_scope(canary).group;

    let mut wait = SHORT_WAIT.min(ctx.spec.health_checks.watch_time.get());
    if let WindowGate::Open(closes) = group.gate {
        let servers = ctx
            .input
            .other_nodes(canary)
            .filter(|node| node.server)
            .count();
        let parallel = ctx.spec.max_unavailable.count_of(ctx.nodes.len()).max(1);
        let turns = i32::try_from(servers.max((ctx.nodes.len() - 1).div_ceil(parallel)))
            .unwrap_or(i32::MAX);

        // The other nodes also wait for their evicted pods, so each gets twice the time of the canary.
        let pause = ctx
            .spec
            .health_checks
            .settle_time
            .map_or_default(updates_api::WindowDuration::get);
        let turn = (duration * 2).max(ctx.spec.timeouts.workloads.get()) + pause;
        wait = wait.min(
            closes
                .duration_since(ctx.now)
                .saturating_sub(turn.saturating_mul(turns)),
        );
    }
    ctx.now.checked_add(wait).unwrap_or(ctx.now)
}
