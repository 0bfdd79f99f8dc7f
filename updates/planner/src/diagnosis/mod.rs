//! Decides what is known about each version. See "Failures" in docs/concepts/updates.md.
//!
//! [`reading`] and [`blame`] have all rules of evidence, and read only periods. The other modules
//! apply their result to the nodes that the cluster has now.

mod blame;
mod evidence;
mod experiment;
mod reading;
mod successor;

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{Ban, Period, PeriodResult, Symptom, UpdateManagerSpec, Version};

pub(crate) use self::blame::{COMMON_CAUSE_WINDOW, Case, REPAIR_TIME, Ruling, StopReason};
pub(crate) use self::experiment::Experiment;
pub(crate) use self::reading::{Aftermath, time_to_fail};
use crate::input::{NodeInput, PlanInput};
use crate::node_status::whole_seconds;

/// The status of all versions, during one pass of the planner.
#[derive(Debug, Default)]
pub(crate) struct Diagnosis {
    /// Versions that one node has completed. Any other version runs on only one node at a time.
    pub(crate) proven: BTreeSet<Version>,
    /// The suspect versions, starting with the oldest failure.
    pub(crate) experiments: Vec<Experiment>,
    /// Suspect versions that a host could not install in a trial of their own.
    pub(crate) inseparable: BTreeSet<Version>,
    /// The automatic bans, including those that are not stored yet.
    pub(crate) bans: Vec<Ban>,
    pub(crate) failed_requests: BTreeSet<Version>,
    pub(crate) evidence: Vec<Period>,
}

impl Diagnosis {
    /// Returns the cases whose trials run on `node`, starting with the oldest failure.
    pub(crate) fn cases_of(&self, node: &NodeInput<'_>) -> Vec<&Case> {
        self.experiments
            .iter()
            .filter(|experiment| experiment.node() == Some(node.name()))
            .map(|experiment| &experiment.case)
            .collect()
    }

    pub(crate) fn suspect_versions(&self) -> impl Iterator<Item = &Version> {
        self.experiments
            .iter()
            .flat_map(|experiment| &experiment.case.versions)
    }
}

/// Returns the status of all versions. The transactions of the nodes in `ending` end in this pass.
pub(crate) fn diagnose(
    input: &PlanInput<'_>,
    ending: &BTreeSet<&str>,
    now: Timestamp,
) -> Diagnosis {
    let default = UpdateManagerSpec::default();
    let spec = input.spec.unwrap_or(&default);
    let mut periods = evidence::collect(input, ending, now);

    // A new ban explains the earlier failures that included its versions.
    let mut bans = input.rollout_statuses.diagnosis.bans.clone();
    let mut blame = blame::assign(&periods, banned_by(spec, &bans));
    let confirmed = blame.cases.iter().filter(|case| case.ruling == Ruling::Ban);
    bans.extend(confirmed.map(|case| new_ban(case, now)));
    if bans.len() > input.rollout_statuses.diagnosis.bans.len() {
        evidence::limit_bans(&mut bans, input);
        blame = blame::assign(&periods, banned_by(spec, &bans));
    }

    let inherited = successor::inherit_failures(&periods, &blame, &bans, input);
    if !inherited.is_empty() {
        periods.extend(inherited);
        blame = blame::assign(&periods, banned_by(spec, &bans));
    }

    let is_banned = banned_by(spec, &bans);
    // The successor of an automatically banned version inherits its failure.
    let mut versions: BTreeSet<_> = periods.iter().flat_map(|period| &period.versions).collect();
    versions.retain(|v| !is_banned(v) || bans.iter().any(|ban| ban.versions.contains(v)));
    let mut needed = evidence::outstanding(versions, input.nodes);
    let experiments: Vec<_> = blame
        .cases
        .into_iter()
        .filter_map(|case| Experiment::of(case, &needed, &is_banned, input, now))
        .collect();
    needed.extend(
        experiments
            .iter()
            .flat_map(|experiment| experiment.case.versions.clone()),
    );

    Diagnosis {
        proven: blame.proven,
        experiments,
        inseparable: blame.inseparable,
        bans: bans.clone(),
        failed_requests: failed_requests(input),
        evidence: evidence::retain(&periods, &needed, input, now),
    }
}

fn banned_by<'a>(spec: &'a UpdateManagerSpec, bans: &'a [Ban]) -> impl Fn(&Version) -> bool + 'a {
    let packages = spec.blocked_packages(bans);
    let others = spec.banned_versions(bans);
    move |version| match version {
        Version::Package(package) => packages.includes(package),
        _ => others.contains(version),
    }
}

fn new_ban(case: &Case, now: Timestamp) -> Ban {
    let failure = &case.failure;
    let evidence = match failure.aftermath {
        Aftermath::InstallFailed => "the installation failed on two hosts",
        _ if case.is_successor => {
            "the node failed with it as with its predecessor, and worked again after the rollback"
        }
        _ => "the node failed twice with it, and worked again after each rollback",
    };
    // The history has the remaining lines and checks.
    let summary = failure
        .cause
        .message
        .split(['\n', ';'])
        .next()
        .unwrap_or_default();

    Ban {
        versions: case
            .candidates
            .iter()
            .filter(|version| version.to_item().is_some())
            .cloned()
            .collect(),
        node: failure.period.node.clone(),
        transaction: failure.period.transaction.clone(),
        at: whole_seconds(now).unwrap_or(Time(now)),
        symptom: match failure.period.result {
            _ if failure.aftermath == Aftermath::InstallFailed => Symptom::Installation,
            PeriodResult::ApplicationFailed => Symptom::Workload,
            PeriodResult::FailedInService
                if case.time_to_fail.is_some() || failure.period.workload.is_some() =>
            {
                Symptom::Late
            }
            PeriodResult::DaemonSetFailed | PeriodResult::DriverFailed if failure.period.booted => {
                Symptom::Startup
            }
            _ if failure.period.booted => Symptom::Boot,
            _ => Symptom::Node,
        },
        after_boot: failure.period.booted,
        workload: if failure.period.result.is_workload_failure() {
            failure.cause.check.clone()
        } else {
            None
        },
        message: format!("{evidence} ({summary:.200})"),
    }
}

/// Returns the requests that have failed or were deferred on a node, and that a node still has.
fn failed_requests(input: &PlanInput<'_>) -> BTreeSet<Version> {
    let stored = &input.rollout_statuses.diagnosis.failed_requests;
    let mut requests = evidence::outstanding(stored.iter().collect(), input.nodes);

    let failed = input
        .nodes
        .iter()
        .filter_map(NodeInput::transaction)
        .filter(|t| t.failure.is_some());
    requests.extend(
        failed
            .filter_map(|t| t.initial_request())
            .map(Version::of_request),
    );
    requests
}
