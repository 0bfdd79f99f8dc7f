//! Keeps checking the nodes that serve again after an update. A watch only adds periods to the evidence.
//!
//! Whatever a watch concludes, it records the checks that fail. It ends a day after the last change of its node, as soon
//! as all checks pass.

mod outages;
mod start;

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Change, DrainMode, Layer, Period, PeriodResult, Reason, UpdateFailure, Version, Watch,
    WatchSubject,
};
use updates_api::{ArrivalState, FailedChecks, NodeCordon, Sample, SampleResult};

pub(crate) use self::start::after_transaction;
use crate::context::PlanContext;
use crate::due::eligibility::transaction_id;
use crate::due::filter::UpdateFilter;
use crate::due::filter::canary_wait::SHORT_WAIT;
use crate::due::undo;
use crate::input::NodeInput;
use crate::plan::WatchStep;

/// The interval between two samples is a tenth of the age of the watch, within these limits. A watch that only reports
/// uses the longest interval.
const MIN_SAMPLE_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
const MAX_SAMPLE_INTERVAL: SignedDuration = SignedDuration::from_mins(5);
/// The time for which a probe must fail while it passes on another node. A service restarts within 90 s.
const FAILURE_TIME: SignedDuration = SignedDuration::from_mins(2);
/// The time for which a probe must fail after a boot, or without a comparison if the versions are suspect.
pub(crate) const LONG_FAILURE_TIME: SignedDuration = SignedDuration::from_mins(5);
/// The time for which an experiment or a canary waits for a sample with a result.
const RESULT_TIMEOUT: SignedDuration = SignedDuration::from_hours(24);
/// The time that a person has if a probe fails on all nodes, before the first node rolls back. A fault that
/// began everywhere at once usually has another cause.
pub(crate) const PERSON_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// The time after the start of a change in which a failure is reported: a day, and an hour for the change itself.
const REPORT_TIME: SignedDuration = SignedDuration::from_hours(25);
/// The number of nodes without the update that a sample can compare with.
const MAX_REFERENCES: usize = 3;

pub(crate) fn next_step(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> Option<WatchStep> {
    let watch = node.any_watch()?;
    if node.transaction().is_some() || ctx.input.spec.is_none() {
        return None;
    }

    let watched = Watched { node, watch, ctx };
    if let Some(step) = watched.record_degradation() {
        return Some(step);
    }
    if watch.only_reports() {
        return if watched.has_reported() {
            Some(watched.end(None))
        } else {
            watched.request_sample()
        };
    }

    // A delayed rollback is urgent only while the node still fails.
    if undo::open_failure(node, ctx.rules).is_some() {
        return watched.request_sample();
    }
    if watched.is_obsolete() {
        return Some(watched.on_release().unwrap_or_else(|| watched.end(None)));
    }
    if !node.ready {
        return watched.on_unready();
    }
    watched
        .on_boot()
        .or_else(|| watched.on_sample())
        .or_else(|| watched.request_sample())
}

/// Returns the expected end of a watch that must decide before the next update or trial of `node`.
pub(crate) fn pending_decision(node: &NodeInput<'_>, now: Timestamp) -> Option<Timestamp> {
    let watch = node.watch().filter(|watch| !watch.has_failed)?;
    if watch.subject.is_experiment() {
        return Some(watch.until.0);
    }

    let hold_end = watch
        .hold
        .as_ref()
        .map(|hold| &hold.until)
        .filter(|until| until.0 <= now);
    watch.failing_since.as_ref().or(hold_end).map(|time| time.0)
}

/// Returns the time since which a probe has failed on `node`, until that failure counts against the update.
pub(crate) fn failing_since(node: &NodeInput<'_>) -> Option<Timestamp> {
    let watch = node.watch().filter(|watch| !watch.has_failed)?;
    Some(watch.failing_since.as_ref()?.0)
}

/// Returns true if the last sample of a probed node has failed or is old, as after an outage of the controller.
pub(crate) fn lacks_good_sample(node: &NodeInput<'_>, rules: &UpdateFilter<'_>) -> bool {
    let Some(watch) = node.watch().filter(|watch| watch.baseline.is_some()) else {
        return false;
    };

    let last = node
        .sample
        .map_or(watch.since.0, |sample| sample.finished_at);
    let is_old = rules.now.duration_since(last) > MAX_SAMPLE_INTERVAL * 2;
    (is_old || node.sample.is_some_and(Sample::has_failed))
        && undo::open_failure(node, rules).is_none()
}

/// A watched node during one pass of the planner.
struct Watched<'w> {
    node: &'w NodeInput<'w>,
    watch: &'w Watch,
    ctx: &'w PlanContext<'w, 'w>,
}

fn store(watch: Watch) -> WatchStep {
    WatchStep::Store {
        watch: Some(Box::new(watch)),
        period: None,
    }
}

impl Watched<'_> {
    fn period(&self) -> Option<&Period> {
        self.node
            .evidence()
            .iter()
            .find(|period| period.transaction == self.watch.transaction)
    }

    /// Returns the time of the outage that has started the watch again, unless that longer watch has ended,
    /// or its versions were replaced.
    fn first_outage(&self) -> Option<Timestamp> {
        let at = self.watch.outage_at.as_ref()?.0;
        let counts = self.watch.subject.is_experiment()
            || at >= self.watch.since.0
            || self.ctx.now.duration_since(at) < start::length(self.node, self.ctx)
                && self
                    .node
                    .software()
                    .active()
                    .iter()
                    .any(|update| update.period.since.0 <= at);
        counts.then_some(at)
    }

    /// Returns the updates whose watch has not ended, newest first.
    fn activations(&self) -> Vec<Layer<'_>> {
        let length = start::length(self.node, self.ctx);
        let watched_at = self.first_outage().unwrap_or(self.ctx.now);
        let unbooted = self
            .boot()
            .and_then(|boot| self.node.software().first_before(boot));

        let mut activations = self.node.software().active();
        activations.retain(|Layer { period, .. }| {
            period.transaction == self.watch.transaction
                || self.watch.subject == WatchSubject::Update
                    && watched_at.duration_since(period.since.0) < length
                || unbooted.is_some_and(|first| period.since >= first.since)
        });
        activations
    }

    /// Returns the period that has started the watch, if that is a boot without an update.
    fn boot(&self) -> Option<&Period> {
        self.period()
            .filter(|period| period.change == Change::UnplannedBoot)
    }

    fn versions(&self) -> BTreeSet<Version> {
        match self.watch.subject {
            WatchSubject::Rollback => self
                .period()
                .map_or_default(|period| period.versions.clone()),
            _ => self
                .activations()
                .into_iter()
                .flat_map(|activation| activation.versions)
                .cloned()
                .collect(),
        }
    }

    /// Returns the other nodes that run none of the watched versions.
    fn nodes_without_update(&self) -> impl Iterator<Item = &NodeInput<'_>> {
        let versions = self.versions();
        self.ctx
            .input
            .other_nodes(self.node)
            .filter(move |other| !other.software().runs_any(&versions))
    }

    fn is_obsolete(&self) -> bool {
        let (watch, ctx) = (self.watch, self.ctx);
        if watch.has_failed {
            return true;
        }
        if watch.subject.is_experiment() {
            let versions = self.versions();
            return !ctx.diagnosis.experiments.iter().any(|experiment| {
                experiment.node().is_some()
                    && experiment.case.is_open()
                    && !experiment.case.versions.is_disjoint(&versions)
            });
        }

        // The setting can have changed since the start.
        let (length, start) = (
            start::length(self.node, ctx),
            watch.outage_at.iter().fold(&watch.since, Ord::max),
        );
        let limit = length + length.min(SHORT_WAIT);
        let is_over = watch.until.0 <= ctx.now || ctx.now.duration_since(start.0) >= limit;
        let awaits_sample = if self.node.ready {
            pending_decision(self.node, ctx.now).is_some()
                || !length.is_zero()
                    && lacks_good_sample(self.node, ctx.rules)
                    && (self.node.sample.is_none()
                        || ctx.now.duration_since(watch.until.0) < RESULT_TIMEOUT)
        } else {
            // The outage of a canary counts even if the canary returns after a short watch.
            watch.hold.is_some()
                && !length.is_zero()
                && ctx.now.duration_since(start.0) < RESULT_TIMEOUT
        };
        is_over && !awaits_sample
    }

    /// Stores the checks that have failed in the latest sample. Returns `None` if they are stored.
    fn record_degradation(&self) -> Option<WatchStep> {
        let (watch, sample) = (self.watch, self.sample()?);
        let message = sample.message().cloned();
        if message == watch.message {
            return None;
        }

        let since = watch.degraded_since.clone();
        Some(store(Watch {
            degraded_since: message
                .is_some()
                .then(|| since.unwrap_or(Time(sample.started_at))),
            message,
            ..watch.clone()
        }))
    }

    /// Ends the watch with a result, if there is any. The rest of the watch only reports.
    fn end(&self, period: Option<Period>) -> WatchStep {
        let rest = Watch {
            subject: WatchSubject::Report,
            hold: None,
            down_since: None,
            outage_at: None,
            failing_since: None,
            has_failed: false,
            ..self.watch.clone()
        };
        WatchStep::Store {
            watch: (!self.has_reported()).then(|| Box::new(rest)),
            period: period.map(Box::new),
        }
    }

    /// Returns true if the node is not probed, or has passed a sample a day after its last change.
    fn has_reported(&self) -> bool {
        let has_passed = |sample: &Sample| {
            let mut changes = self.node.evidence().iter();
            sample.message().is_none()
                && changes
                    .all(|change| sample.started_at.duration_since(change.since.0) >= REPORT_TIME)
        };
        self.watch.baseline.is_none() || self.sample().is_some_and(has_passed)
    }

    /// Starts an ordinary watch if the node still runs versions that are no longer suspect.
    fn on_release(&self) -> Option<WatchStep> {
        let (watch, versions) = (self.watch, self.versions());
        let was_suspect = match watch.subject {
            WatchSubject::Update => watch.has_failed,
            WatchSubject::Trial => true,
            WatchSubject::Rollback | WatchSubject::Report => false,
        };
        if !was_suspect
            || versions.is_empty()
            || versions
                .iter()
                .any(|version| self.ctx.rules.is_withheld(version))
        {
            return None;
        }

        start::after_release(self.node, watch, self.period()?, self.ctx).map(store)
    }

    /// Returns the latest sample, unless the node has changed since its start.
    fn sample(&self) -> Option<&Sample> {
        let changed_at = self.watch.down_since.as_ref().unwrap_or(&self.watch.since);
        self.node
            .sample
            .filter(|sample| sample.started_at >= changed_at.0)
    }

    fn request_sample(&self) -> Option<WatchStep> {
        let (watch, now) = (self.watch, self.ctx.now);
        if watch.baseline.is_none() || !self.node.ready {
            return None;
        }

        let interval = if watch.only_reports() {
            MAX_SAMPLE_INTERVAL
        } else {
            (now.duration_since(watch.since.0) / 10).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL)
        };
        let last = self
            .sample()
            .map_or(watch.since.0, |sample| sample.started_at);

        // A fault can need the pods that another drain has just moved here.
        let arrivals = self
            .ctx
            .input
            .nodes
            .iter()
            .filter_map(|other| other.drain_observation)
            .flat_map(|drain| &drain.arrivals)
            .filter_map(|arrival| match arrival.state {
                ArrivalState::Ready(at) if arrival.node.as_deref() == Some(self.node.name()) => {
                    Some(at)
                }
                _ => None,
            });
        let lacks_sample = |at: &Timestamp| last < *at && *at <= now;
        let arrival = arrivals.filter(lacks_sample).max();
        let is_awaited = arrival.is_some()
            || pending_decision(self.node, now).is_some_and(|at| lacks_sample(&at));

        // A further update can have ended the degradation.
        let is_outdated = watch.degraded_since.is_some() && self.sample().is_none();

        let is_disturbed = watch.is_disturbed() && !watch.has_failed;
        (is_awaited || is_outdated || is_disturbed || now.duration_since(last) >= interval).then(
            || {
                let references = self
                    .nodes_without_update()
                    .filter(|other| other.ready && !may_be_faulty(other));
                WatchStep::Sample {
                    references: references
                        .take(MAX_REFERENCES)
                        .map(|other| other.name().to_owned())
                        .collect(),
                    arrival,
                }
            },
        )
    }

    fn on_sample(&self) -> Option<WatchStep> {
        let mut watch = self.watch.clone();
        if watch.baseline.is_none() {
            return self.on_return();
        }

        let sample = self.sample()?;
        let failure = match &sample.result {
            SampleResult::Failed(checks) => Some(checks),
            SampleResult::Uncompared(checks) if !self.has_faulty_peer() => Some(checks),
            SampleResult::Uncompared(_) | SampleResult::Passed(_) | SampleResult::Unknown(_) => {
                None
            }
        };
        if let Some(checks) = failure
            && !self.versions().is_empty()
        {
            let since = watch.failing_since.get_or_insert(Time(sample.started_at)).0;
            let is_compared = matches!(sample.result, SampleResult::Failed(_));
            if sample.finished_at.duration_since(since) >= self.patience(is_compared, since)
                && (is_compared || self.has_failed_first(since))
            {
                return self.fail(PeriodResult::FailedInService, checks, since);
            }
        } else if self.hides_failure(sample) {
            return None;
        } else if watch.down_since.is_some() {
            return self.on_return();
        } else if let Some(end) = self.end_experiment(sample) {
            return Some(end);
        } else {
            watch.failing_since = None;
            watch.hold.take_if(|hold| hold.until.0 <= sample.started_at);
        }
        (watch != *self.watch).then(|| store(watch))
    }

    /// Returns true if another node can be the cause of a failure that no comparison has confirmed.
    fn has_faulty_peer(&self) -> bool {
        let removed = match self.watch.subject {
            WatchSubject::Rollback => self.versions(),
            _ => BTreeSet::new(),
        };
        self.ctx
            .input
            .other_nodes(self.node)
            .any(|other| may_be_faulty(other) || other.software().runs_any(&removed))
    }

    /// Returns true if a sample without a result would clear a recent failure, or end the wait of other nodes.
    fn hides_failure(&self, sample: &Sample) -> bool {
        let hold_end = self.watch.hold.as_ref().map(|hold| &hold.until);
        let since = match sample.result {
            SampleResult::Passed(_) => None,
            SampleResult::Unknown(_) => self.watch.failing_since.as_ref().or(hold_end),
            // The fault of another node explains this failure and the earlier ones.
            SampleResult::Failed(_) | SampleResult::Uncompared(_) => hold_end,
        };

        since.is_some_and(|since| {
            (SignedDuration::ZERO..LONG_FAILURE_TIME * 2)
                .contains(&self.ctx.now.duration_since(since.0))
        })
    }

    /// Returns true if no other node has been failing for longer. Without a comparison, only one node at a time
    /// rolls back. The samples of the other nodes then show whether that has helped.
    fn has_failed_first(&self, since: Timestamp) -> bool {
        self.ctx.input.other_nodes(self.node).all(|other| {
            let theirs =
                failing_since(other).filter(|_| other.ready && other.transaction().is_none());
            theirs.is_none_or(|theirs| (since, self.node.name()) < (theirs, other.name()))
        })
    }

    fn patience(&self, is_compared: bool, since: Timestamp) -> SignedDuration {
        if !is_compared
            && !self
                .versions()
                .iter()
                .any(|v| self.ctx.rules.is_withheld(v))
        {
            return PERSON_DELAY;
        }

        let is_starting = self.boot().is_some()
            && since.duration_since(self.watch.since.0) < LONG_FAILURE_TIME
            || self.node.evidence().last().is_some_and(|period| {
                period.change == Change::UnplannedBoot
                    && since.duration_since(period.since.0) < LONG_FAILURE_TIME
            });
        if !is_compared || is_starting {
            LONG_FAILURE_TIME
        } else {
            FAILURE_TIME
        }
    }

    /// Ends the watch of a trial or a rollback with a `sample` in which no probe has failed.
    fn end_experiment(&self, sample: &Sample) -> Option<WatchStep> {
        let overtime = sample.started_at.duration_since(self.watch.until.0);
        match (self.watch.subject, &sample.result) {
            (WatchSubject::Update, _) => None,
            _ if overtime.is_negative() => None,
            (WatchSubject::Trial, SampleResult::Passed(_)) => Some(self.end(Some(Period {
                result: PeriodResult::Passed,
                ..self.new_period(Change::TrialEnd, self.period()?.versions.clone())
            }))),
            (WatchSubject::Rollback, SampleResult::Passed(_)) => Some(self.end(None)),
            _ if overtime < RESULT_TIMEOUT => None,
            // The failure would roll back the last node that can run pods.
            _ if !self.ctx.input.has_other_schedulable_node(self.node) => None,
            _ => self.fail(
                PeriodResult::Unsteady,
                &FailedChecks::unnamed("the checks had no result for a day"),
                self.watch.since.0,
            ),
        }
    }

    /// Ends the watch with a failure that has started at `since`.
    fn fail(
        &self,
        result: PeriodResult,
        checks: &FailedChecks,
        since: Timestamp,
    ) -> Option<WatchStep> {
        let (own, activations) = (self.period()?, self.activations());
        let (change, versions) = match self.watch.subject {
            WatchSubject::Update | WatchSubject::Report => (Change::LateFailure, self.versions()),
            WatchSubject::Trial => (Change::TrialEnd, self.versions()),
            WatchSubject::Rollback => self.remaining_candidates(),
        };

        // The oldest of several updates can have needed all the time since its installation.
        let oldest = activations
            .last()
            .map_or(own, |activation| activation.period);
        let age = self.watch.since.0.duration_since(oldest.since.0);
        let start = if oldest == own
            || self.boot().is_some() && age >= start::length(self.node, self.ctx)
        {
            &self.watch.since
        } else {
            &oldest.since
        };
        let start = self.loaded_at(since).map_or(start.0, |at| at.max(start.0));

        let period = Period {
            result,
            booted: self.node.software().has_booted_with(oldest),
            indivisible: change == Change::TrialEnd && own.indivisible,
            workload: self
                .node
                .sample
                .and_then(|sample| sample.load.clone())
                .map(Box::new),
            seconds_until_failure: Some(since.duration_since(start).max(FAILURE_TIME).as_secs()),
            failure: Some(UpdateFailure {
                reason: Reason::HealthCheckFailed,
                check: checks.check.clone(),
                message: checks.message.clone(),
                at: Time(self.ctx.now),
            }),
            ..self.new_period(change, versions)
        };

        let watch = Watch {
            has_failed: true,
            hold: None,
            ..self.watch.clone()
        };
        Some(WatchStep::Store {
            watch: Some(Box::new(watch)),
            period: Some(Box::new(period)),
        })
    }

    /// Returns the start of a drain during which a probe began to fail at `since`. Such a fault has needed the
    /// evicted pods, and not the hours before their arrival.
    fn loaded_at(&self, since: Timestamp) -> Option<Timestamp> {
        self.watch.failing_since.as_ref()?;
        self.node.sample?.load.as_ref()?;

        self.ctx.input.other_nodes(self.node).find_map(|other| {
            let t = other.transaction()?;
            let evicts = other.cordon == NodeCordon::Ours || t.moves.is_some();
            (evicts && !t.is_broken() && t.started_at.0 <= since).then_some(t.started_at.0)
        })
    }

    /// Returns what a failure after a rollback counts against: the earlier updates of the same boot, or else
    /// all versions that the node has rolled back without success.
    fn remaining_candidates(&self) -> (Change, BTreeSet<Version>) {
        let mut versions = self.versions();
        let earlier = self.node.software().first_booted_with(&versions);
        if !earlier.is_empty() {
            return (Change::LateFailure, earlier);
        }

        for experiment in &self.ctx.diagnosis.experiments {
            if experiment.case.failure.period.node == self.node.name() {
                versions.extend(experiment.case.versions.iter().cloned());
            }
        }
        (Change::Relapse, versions)
    }

    fn new_period(&self, change: Change, versions: BTreeSet<Version>) -> Period {
        let now = self.ctx.now;
        let packages: Vec<_> = self
            .period()
            .into_iter()
            .flat_map(Period::packages)
            .cloned()
            .collect();
        Period {
            versions,
            boot_id: self.node.software().known_boot().cloned(),
            ..Period::new(
                self.node.name(),
                &transaction_id(self.node, &packages, &[], now),
                change,
                now,
            )
        }
    }
}

/// Returns true if a fault or an update of `node` can make the probes of other nodes fail.
fn may_be_faulty(node: &NodeInput<'_>) -> bool {
    node.watch().is_some_and(|watch| watch.has_failed)
        || node.transaction().is_some_and(|t| {
            !t.periods.is_empty() && t.step.drain_mode() != Some(DrainMode::Movable)
        })
}
