//! Compares the verdicts with the truth, and with what happens later.
//!
//! The checks read every notification, and the status whenever the cluster is at rest.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;

use super::fixes::{LEAD_TIME, has_own_updater};
use crate::updates::calendar::{CHECK_INTERVAL, HOUR, MINUTE, WEEK};
use crate::updates::claim::{Advice, Claim, Concern, Forecast};
use crate::updates::cluster::Software;
use crate::updates::judge::{Invariant, Promise, Surprise};
use crate::updates::model::{Model, manager};
use crate::updates::truth::Build;
use crate::{HostId, NAMES, State};

/// The time that smartup has to notice a failure. The longest default is 40 minutes for a workload.
pub(in crate::updates) const NOTICE_DELAY: Duration = HOUR;
/// The time after the end of an outage in which a host boots and becomes ready.
const RECOVERY_DELAY: Duration = MINUTE.saturating_mul(5);

impl Model {
    /// Records an event that smartup could not foresee, and has `delay` to notice. The event releases
    /// smartup from its promises.
    pub(in crate::updates) fn record_news(&mut self, now: Timestamp, delay: Duration) {
        let claims = &mut self.judge.claims;
        claims.informed_at = claims.informed_at.max(now + delay);
        claims.promises.clear();
        claims.all_clear = None;
    }

    /// Records a new version. That version can need a person, but must not delay an older fix.
    pub(in crate::updates) fn record_publication(&mut self, now: Timestamp) {
        self.judge.claims.listed_at = now + CHECK_INTERVAL;
        self.judge.claims.all_clear = None;
    }

    /// Records each hidden fault as news when that fault shows.
    pub(super) fn track_surprises(&mut self, now: Timestamp) {
        let mut surprises = BTreeSet::new();
        for (id, host) in &self.hosts {
            for build in &host.harmed_by {
                let is_visible = self.judge.harm.contains_key(&(*build, *id));
                surprises.insert(Surprise::Harm(*id, *build, is_visible));
            }
            if host.own_effect.is_some() {
                surprises.insert(Surprise::HostFault(*id, host.phase.is_some()));
            }
            for (app, pod) in self.workloads.app_pods_on(*id) {
                if !pod.is_ready() && (app.has_defect() || host.own_effect.is_some()) {
                    surprises.insert(Surprise::FailingPod(*id, pod.name.clone()));
                }
            }
        }

        for surprise in &surprises - &self.judge.claims.surprises {
            let delay = match surprise {
                // smartup checks the node of an update at once.
                Surprise::Harm(id, ..) if self.hosts[&id].phase.is_some() => Duration::ZERO,
                _ => NOTICE_DELAY,
            };
            self.record_news(now, delay);
        }
        self.judge.claims.surprises = surprises;
    }

    pub(in crate::updates) fn judge_notification(&mut self, state: &State, verdict: &str) {
        let claim = Claim::parse(verdict, state.now);
        if !claim.has_every_fix {
            self.judge.notified = state.now;
        }
        if let Advice::Action(concern, _) = claim.advice
            && self.judge.claims.alarm.is_none()
        {
            let has_harm = self
                .judge
                .harm
                .keys()
                .any(|(_, id)| self.hosts[id].phase.is_none());
            let is_for_storage = self.is_storage_alarm(state.now, concern);
            let claims = &mut self.judge.claims;
            claims.alarm = Some(state.now);
            claims.is_alarm_required = has_harm || is_for_storage || concern == Concern::OverdueFix;
            claims.is_alarm_for_workload = concern == Concern::Workload;
        }
        self.judge_claim(state, &claim);
    }

    /// Checks the verdict in the status of a cluster at rest.
    pub(super) fn judge_status(&mut self, state: &State) {
        let now = state.now;
        self.judge_promises(now);

        // Without a controller, the commands replace the stored verdict with an alarm.
        let has_controller = self.workloads.pods_with(Software::Controller).any(|pod| {
            pod.is_running()
                && pod
                    .host()
                    .is_some_and(|id| self.workloads.nodes[&id].is_connected)
        });
        if !has_controller || !self.can_report(state) || now < self.judge.faults_until {
            return;
        }

        let verdict = manager(state)["status"]["overview"]["verdict"].as_str();
        let claim = Claim::parse(verdict.expect("the status has a verdict"), now);
        self.judge_claim(state, &claim);
        if matches!(claim.advice, Advice::Action(..)) {
            return;
        }

        for index in self.overdue_fixes(now, LEAD_TIME) {
            let text = format!(
                "the fix {} is overdue, but no action is requested",
                self.builds[index]
            );
            let class = if self.builds[index].is_bad() {
                "bad fix"
            } else {
                "good fix"
            };
            self.violate(now, Invariant::OverdueFixesNeedAction, class, text);
        }

        // The fault of a host can come and go, and still needs a person.
        let has_own_fault = self.hosts.values().any(|host| host.own_fault.is_some());
        // A workload also does, even if no update needs its node anymore.
        let has_cause = has_own_fault
            || self.judge.claims.is_alarm_for_workload && self.has_blocking_workload();
        if let Some(sent) = self.judge.claims.alarm.take()
            && self.judge.claims.last_command + RECOVERY_DELAY < sent
            && !has_cause
            && !self.judge.claims.is_alarm_required
        {
            let text = format!("the alarm of {} has ended without a person", day(sent));
            self.violate(now, Invariant::AlarmsHaveACause, "ends by itself", text);
        }
    }

    fn judge_claim(&mut self, state: &State, claim: &Claim) {
        let now = state.now;
        let is_informed = self.judge.claims.informed_at <= now;

        if claim.has_every_fix {
            for (index, id) in self.missing_fixes(now - CHECK_INTERVAL - HOUR) {
                let text = format!(
                    "{} lacks {}, but has \"every security fix\"",
                    NAMES[id], self.builds[index]
                );
                self.violate(now, Invariant::GoodNewsIsTrue, "every fix", text);
            }
        }

        let is_troubled = self.has_blocking_workload()
            || self.has_blocking_storage(now)
            || self.hosts.keys().any(|id| self.waits_for_storage(now, *id))
            || !self.judge.rolled_back.is_empty()
            || !self.judge.harmful_builds.is_empty()
            || !self.judge.interruptions.is_empty()
            || self.hosts.keys().any(|id| self.needs_repair(now, *id));
        if claim.has_doubt
            && is_informed
            && !is_troubled
            && !matches!(claim.advice, Advice::Action(..))
        {
            let text = "the verdict promises no time, although nothing has failed".into();
            self.violate(now, Invariant::GoodNewsIsTrue, "needless doubt", text);
        }

        if let Some(forecast) = claim.forecast
            && is_informed
        {
            // The verdict may not know the later versions of a package yet.
            let (mut missing, mut seen) = (self.missing_fixes(now), BTreeSet::new());
            missing.retain(|(index, id)| seen.insert((&self.builds[*index].name, *id)));
            missing.retain(|(_, id)| !has_own_updater(state, *id));
            let older = missing.clone();
            missing.retain(|(index, _)| {
                let build = &self.builds[*index];
                build.published + CHECK_INTERVAL <= now
                    || !older
                        .iter()
                        .any(|(other, _)| other < index && self.builds[*other].name == build.name)
            });
            self.judge
                .claims
                .promises
                .push(Promise { forecast, missing });
        }

        if let Advice::Action(concern, hosts) = &claim.advice {
            return self.judge_alarm(state, *concern, hosts);
        }
        if claim.advice == Advice::NoAction && is_informed && self.judge.claims.listed_at <= now {
            self.judge.claims.all_clear = Some(now);
        }
        for ((index, id), since) in self.judge.harm.clone() {
            if since + NOTICE_DELAY <= now && self.hosts[&id].phase.is_none() {
                let text = format!(
                    "no action is requested while {} harms a node",
                    self.builds[index]
                );
                self.violate(now, Invariant::GoodNewsIsTrue, "unreported harm", text);
            }
        }
    }

    fn judge_alarm(&mut self, state: &State, concern: Concern, hosts: &[HostId]) {
        // The summaries announce the end of support in advance.
        if concern == Concern::Support {
            return;
        }

        let now = state.now;
        // Good news must expire as soon as a fix is overdue.
        let has_overdue_fix = !self.overdue_fixes(now, Duration::ZERO).is_empty();

        if let Some(claimed) = self.judge.claims.all_clear.take()
            && !has_overdue_fix
        {
            let text = format!(
                "nothing new has happened since the good news of {}, but a person is called",
                day(claimed)
            );
            self.violate(now, Invariant::GoodNewsIsTrue, "foreseeable alarm", text);
        }

        let has_sick_host = self.hosts.keys().any(|id| self.needs_repair(now, *id));
        let has_undecided_build = !self.undecided_builds().is_empty();
        let has_cause = match concern {
            Concern::Host => {
                !hosts.is_empty() && hosts.iter().all(|id| self.needs_repair(now, *id))
            }
            Concern::OverdueFix => has_overdue_fix,
            Concern::Workload => self.has_blocking_workload(),
            Concern::Version => has_undecided_build || self.has_unconfirmed_ban(),
            Concern::Support | Concern::Other => {
                let spec = &manager(state)["spec"];
                has_overdue_fix
                    || has_sick_host
                    || self.hosts.values().any(|host| host.is_suspended)
                    || spec["suspend"] == true
                    || spec["approval"] == "manual"
            }
        };
        let has_cause = has_cause || self.is_storage_alarm(now, concern);
        if !has_cause && self.judge.claims.last_command + RECOVERY_DELAY < now {
            let (class, subject) = match concern {
                Concern::Host => ("host", "a host that works"),
                Concern::OverdueFix => ("overdue", "a fix that is not overdue"),
                Concern::Workload => ("workload", "workloads that can be drained"),
                Concern::Version => ("version", "a version that needs no decision"),
                Concern::Support | Concern::Other => ("other", "a cluster that works"),
            };
            let text = format!("a person is called for {subject}");
            self.violate(now, Invariant::AlarmsHaveACause, class, text);
        }
    }

    fn is_storage_alarm(&self, now: Timestamp, concern: Concern) -> bool {
        matches!(concern, Concern::Workload | Concern::Other) && self.has_blocking_storage(now)
    }

    /// Returns true if a security fix is banned whose fault only a workload can show.
    fn has_unconfirmed_ban(&self) -> bool {
        self.builds.iter().any(|build| {
            build.is_security_fix
                && build.is_bad()
                && build.bad().effect.needs_application()
                && self.bans.contains(&build.to_string())
                && !self.is_acknowledged(build)
        })
    }

    /// Returns true if a person would find a fault on a host, or the traces of its outages.
    fn needs_repair(&self, now: Timestamp, id: HostId) -> bool {
        let host = &self.hosts[&id];
        let was_out = self
            .judge
            .last_out
            .get(&id)
            .is_some_and(|at| now <= *at + RECOVERY_DELAY);
        let keeps_crashing = self
            .judge
            .interruptions
            .get(&id)
            .is_some_and(|count| *count > 1);

        host.is_out()
            || was_out
            || keeps_crashing
            || host.own_fault.is_some()
            || !host.harmed_by.is_empty()
    }

    /// Returns true if a workload lacks a pod, or cannot replace or spare a pod.
    pub(super) fn has_blocking_workload(&self) -> bool {
        let usable_hosts = self
            .hosts
            .values()
            .filter(|host| !host.is_out() && host.broken_since.is_none())
            .count();

        self.workloads.apps.iter().enumerate().any(|(index, app)| {
            let cannot_move = usable_hosts < 2 || app.pinned.is_some();
            let is_protected = app.required_pods().is_some_and(|required| {
                (required >= app.replicas && !app.can_surge()) || (required > 0 && cannot_move)
            });
            is_protected
                || self.workloads.admission_error(&app.namespace).is_some()
                || self.workloads.is_degraded(index)
        })
    }

    /// Checks the promises whose window has closed.
    fn judge_promises(&mut self, now: Timestamp) {
        let missing_now = self.missing_fixes(now);
        for promise in std::mem::take(&mut self.judge.claims.promises) {
            let (Forecast::Starts(date) | Forecast::Completes(date, _)) = promise.forecast;
            if now < date.max(self.windows.last_opening(date) + self.windows.duration) {
                self.judge.claims.promises.push(promise);
                continue;
            }

            // The verdict reports the status of a host that is down as unknown.
            let mut before = promise.missing;
            before.retain(|(_, id)| !self.hosts[id].is_out());
            let after = &before & &missing_now;
            let packages = |fixes: &BTreeSet<(usize, HostId)>| {
                fixes
                    .iter()
                    .map(|(index, _)| &self.builds[*index].name)
                    .collect::<BTreeSet<_>>()
                    .len()
            };
            let (class, is_kept) = match promise.forecast {
                Forecast::Starts(_) => ("promised start", after.len() < before.len()),
                Forecast::Completes(_, count) => (
                    "promised date",
                    packages(&after) + count <= packages(&before),
                ),
            };

            if !is_kept && !after.is_empty() {
                let text = format!("a fix that was promised for {} is missing", day(date));
                self.violate(now, Invariant::GoodNewsIsTrue, class, text);
            }
        }
    }

    /// Returns each security fix that was published until `until`, with each host that lacks the fix.
    pub(super) fn missing_fixes(&self, until: Timestamp) -> BTreeSet<(usize, HostId)> {
        let mut missing = BTreeSet::new();
        for (index, build) in self.builds.iter().enumerate() {
            for (id, host) in &self.hosts {
                if build.is_security_fix && build.published <= until && !host.has(build) {
                    missing.insert((index, *id));
                }
            }
        }
        missing
    }

    /// Returns the fixes that have missed two windows and at least 7 days, and that the administrator
    /// has not acknowledged. A fix is due `delay` after its publication.
    fn overdue_fixes(&self, now: Timestamp, delay: Duration) -> BTreeSet<usize> {
        let is_overdue = |build: &Build| {
            let (due, windows) = (build.published + delay, self.windows);
            let second_closing = windows.next_opening(due) + windows.period + windows.duration;
            second_closing.max(due + WEEK) <= now && !self.is_acknowledged(build)
        };

        self.missing_fixes(now)
            .into_iter()
            .map(|(index, _)| index)
            .filter(|index| is_overdue(&self.builds[*index]))
            .collect()
    }
}

fn day(time: Timestamp) -> String {
    time.strftime("%a %d %b").to_string()
}
