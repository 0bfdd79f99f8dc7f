//! Builds the status that the update agent writes to the node's `NodeUpdate`.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use updates_api::api::{
    AgentProgress, BootStatus, DownloadProgress, FixLookup, MAX_HISTORY_LEN, NodeUpdate,
    NodeUpdateStatus, Outcome, Part, Phase, RebootNeed, RollbackRecord, StoredSnapshots, Trial,
    UpdateListing, UpdateRun, UpdateTransaction,
};
use updates_api::{BootId, Distribution, PackageName, PatchName, ServiceName};

use super::next_step::ProgressReport;
use super::task::{RecoveryOutlook, TaskOutput, shorten_text};

/// The maximum interval between reports of an unchanged status. The interval is long enough for
/// thousands of nodes. It still allows several reports within the day after which an update agent
/// counts as unresponsive.
const REPORT_INTERVAL: SignedDuration = SignedDuration::from_hours(4);
/// The minimum interval between progress reports in which only the timestamp changes.
const PROGRESS_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

/// The observed facts about a host that the `NodeUpdate` status contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostObservation {
    pub kernel: String,
    pub distribution: Option<Distribution>,
    pub storage_services: Vec<String>,
    pub is_image_based: bool,
    pub trial: Option<Trial>,
    pub rollbacks: Vec<RollbackRecord>,
    /// The reason why a required host guard is not running.
    pub guard_error: Option<String>,
    pub boot: BootId,
    pub has_vip: bool,
    pub api_endpoint: Option<String>,
    pub certificates_expire_at: Option<Timestamp>,
    pub snapshots: Option<StoredSnapshots>,
    pub failed_services: Vec<ServiceName>,
    /// The reboot requirement, or `None` if the update agent has no check result for the current
    /// boot.
    pub reboot: Option<RebootNeed>,
    pub reboot_inhibitor: Option<String>,
}

/// The available updates that checks have found since the update agent started.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FoundListings {
    /// The value of `spec.check` for which the listings were made.
    pub check: String,
    pub packages: Option<UpdateListing<PackageName>>,
    pub patches: Option<UpdateListing<PatchName>>,
    pub fix: Option<FixLookup>,
    pub recovery: Option<RecoveryOutlook>,
}

/// The new information to merge into the `NodeUpdate` status.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportInput<'a> {
    pub crashed_at: Option<Timestamp>,
    /// The version of the update agent.
    pub version: &'a str,
    pub observation: &'a HostObservation,
    /// The available updates, or `None` if no update check has finished yet.
    pub listings: Option<&'a FoundListings>,
    pub report: Option<&'a ProgressReport>,
    /// The output of the transaction's download task, or `None` unless that download is the last
    /// task and succeeded.
    pub downloaded: Option<&'a TaskOutput>,
    /// The part of the transaction (live patches, packages or k3s) whose installation was refused
    /// without changing the host, if any.
    pub refused: Option<Part>,
    /// The progress of the download that `spec.download` requests ahead of an update. `None`
    /// without a request, or during a transaction.
    pub download: Option<&'a DownloadProgress>,
}

/// Returns the interval at which a node reports an unchanged status. The interval is shortened by
/// up to an hour, depending on the node name. Update agents that report simultaneously after a
/// cluster-wide change therefore drift apart.
fn report_interval(node: &str) -> SignedDuration {
    let minutes = node.bytes().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    }) % 60;
    REPORT_INTERVAL - SignedDuration::from_mins(minutes.into())
}

/// Returns the status to write, or `None` if the current status is unchanged and was reported
/// recently.
pub(super) fn status_due(
    object: &NodeUpdate,
    input: ReportInput<'_>,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let interval = report_interval(&object.name_any());
    let before = object.status.as_ref();
    let mut status = before
        .cloned()
        .unwrap_or_else(|| NodeUpdateStatus::new(Time(now)));
    status.agent_version = input.version.into();

    if let Some(found) = input.listings {
        status.check.clone_from(&found.check);
        status.packages.clone_from(&found.packages);
        status.patches.clone_from(&found.patches);
        status.fix.clone_from(&found.fix);
    }

    let same_boot = status.boot_id.as_ref() == Some(&input.observation.boot);
    status.reboot = match &input.observation.reboot {
        Some(need) => need.clone(),
        None if same_boot => status.reboot,
        None => RebootNeed::default(),
    };

    status
        .reboot_inhibitor
        .clone_from(&input.observation.reboot_inhibitor);
    status.kernel.clone_from(&input.observation.kernel);
    status
        .distribution
        .clone_from(&input.observation.distribution);
    status
        .storage_services
        .clone_from(&input.observation.storage_services);
    status.reboot_only = input.observation.is_image_based;
    report_recovery(&mut status, input);
    status.boot_id = Some(input.observation.boot.clone());
    status.crashed_at = input.crashed_at.map(Time);
    status.has_vip = input.observation.has_vip;
    status
        .api_endpoint
        .clone_from(&input.observation.api_endpoint);
    status.certificates_expire_at = input.observation.certificates_expire_at.map(Time);
    status.snapshots.clone_from(&input.observation.snapshots);
    status
        .failed_services
        .clone_from(&input.observation.failed_services);

    status.download = input.download.cloned();
    let transaction = object.spec.transaction.as_ref();
    status.progress = transaction.and_then(|t| {
        transaction_progress(
            t,
            status.progress.as_ref(),
            input.report,
            input.downloaded,
            input.refused,
        )
    });
    if let Some(transaction) = transaction.filter(|t| t.phase() == Phase::Finalizing) {
        record_run(transaction, &mut status, now);
    }

    let is_current = before.is_some_and(|b| is_fresh(b, interval, now) && is_stored(&status, b));
    status.reported_at = Time(now);
    (!is_current).then_some(status)
}

/// Returns true if the API would store `status` as `stored`. The API drops fractions of a second.
fn is_stored(status: &NodeUpdateStatus, stored: &NodeUpdateStatus) -> bool {
    status == stored
        || matches!(
            (serde_json::to_vec(status), serde_json::to_vec(stored)),
            (Ok(status), Ok(stored)) if status == stored
        )
}

/// Adds the trial boot, the rollbacks and the state of the host guard to the status.
fn report_recovery(status: &mut NodeUpdateStatus, input: ReportInput<'_>) {
    if let Some(outlook) = input.listings.and_then(|found| found.recovery.as_ref()) {
        status.rollback_forecast.clone_from(&outlook.forecast);
        status.boot = Some(BootStatus {
            no_fallback: outlook.no_fallback.clone(),
            trial: None,
        });
    }

    let HostObservation {
        trial,
        rollbacks,
        guard_error,
        ..
    } = input.observation;
    if trial.is_some() || status.boot.is_some() {
        status.boot.get_or_insert_default().trial.clone_from(trial);
    }
    status.rollbacks.clone_from(rollbacks);
    status.guard_error.clone_from(guard_error);
}

/// Returns true if a status was reported less than `interval` ago.
fn is_fresh(status: &NodeUpdateStatus, interval: SignedDuration, now: Timestamp) -> bool {
    let age = now.duration_since(status.reported_at.0);
    // The timestamp is in the future if the clock was set back.
    age < interval && age > -interval
}

/// Returns the current status with only the transaction's progress updated. Returns `None` if the
/// progress is unchanged, or if there is no status or transaction.
pub(super) fn status_with_report(
    object: &NodeUpdate,
    report: &ProgressReport,
    now: Timestamp,
) -> Option<NodeUpdateStatus> {
    let before = object.status.as_ref()?;
    let transaction = object.spec.transaction.as_ref()?;
    let progress = transaction_progress(
        transaction,
        before.progress.as_ref(),
        Some(report),
        None,
        None,
    );
    (progress != before.progress).then(|| NodeUpdateStatus {
        progress,
        reported_at: Time(now),
        ..before.clone()
    })
}

fn transaction_progress(
    transaction: &UpdateTransaction,
    before: Option<&AgentProgress>,
    report: Option<&ProgressReport>,
    downloaded: Option<&TaskOutput>,
    refused: Option<Part>,
) -> Option<AgentProgress> {
    let before = before.filter(|b| b.transaction == transaction.id);
    let Some(report) = report else {
        return before.cloned();
    };

    let (skipped, drain_first) = match downloaded {
        Some(TaskOutput::Downloaded {
            left_out: skipped,
            drain_first,
            ..
        }) => (skipped.clone(), *drain_first),
        _ => before
            .map(|b| (b.skipped_packages.clone(), b.drain_first))
            .unwrap_or_default(),
    };

    let (skipped, drain_first) = match refused {
        None | Some(Part::Patches) => (skipped, drain_first),
        // k3s and the packages are separate parts, so a refusal skips only one of the two.
        Some(part) => {
            let is_skipped = |package: &&PackageName| {
                (part == Part::K3s) == package.is_k3s_update() || skipped.contains(package)
            };
            let all = transaction.packages.iter().filter(is_skipped).cloned();
            (all.collect(), drain_first)
        }
    };

    let current = AgentProgress {
        transaction: transaction.id.clone(),
        phase: transaction.phase(),
        since: transaction.since.clone(),
        outcome: report.outcome,
        at: Time(report.at),
        message: report.message.as_deref().map(shorten_text),
        cause: report.cause,
        part: report.part,
        skipped_packages: skipped,
        // Keep the flag from earlier reports, because the packages are installed after the patches.
        patches_skipped: refused == Some(Part::Patches)
            || before.is_some_and(|b| b.patches_skipped),
        drain_first,
    };

    let reusable = before.filter(|b| {
        let is_unchanged = AgentProgress {
            at: b.at.clone(),
            ..current.clone()
        } == **b;
        let is_installing = matches!(transaction.phase(), Phase::Installing | Phase::RollingBack)
            && report.outcome == Outcome::Running;
        is_unchanged && (!is_installing || report.at.duration_since(b.at.0) < PROGRESS_INTERVAL)
    });
    Some(reusable.cloned().unwrap_or(current))
}

/// Adds the transaction to the update history. If the history already contains the transaction,
/// records only a failure that the controller detected afterwards.
fn record_run(transaction: &UpdateTransaction, status: &mut NodeUpdateStatus, now: Timestamp) {
    let mut runs = status.history.iter_mut();
    if let Some(run) = runs.find(|run| run.transaction == transaction.id) {
        run.rollback = transaction.rollback();
        if run.failure.is_none() && transaction.failure.is_some() {
            run.failure.clone_from(&transaction.failure);
            let succeeded = runs.find(|run| run.failure.is_none());
            status.last_update = succeeded.map(|run| run.finished_at.clone());
        }
        return;
    }

    let skipped = status
        .progress
        .as_ref()
        .filter(|progress| progress.transaction == transaction.id)
        .map(|progress| progress.skipped_packages.as_slice())
        .unwrap_or_default();
    let mut run = UpdateRun::of_transaction(transaction, now);
    run.set_package_names(transaction.packages.iter().filter(|p| !skipped.contains(p)));
    if run.failure.is_none() {
        status.last_update = Some(Time(now));
    }
    status.history.insert(0, run);
    status.history.truncate(MAX_HISTORY_LEN);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use updates_api::api::{NodeUpdateSpec, Reboots, Tristate};
    use updates_api::{NodePolicy, UpdateStage};

    use super::*;

    fn at(minutes: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
    }

    fn observation(kernel: &str, boot: u8) -> HostObservation {
        HostObservation {
            kernel: kernel.into(),
            distribution: None,
            storage_services: vec![],
            is_image_based: false,
            trial: None,
            rollbacks: Vec::new(),
            guard_error: None,
            certificates_expire_at: None,
            snapshots: None,
            boot: format!("00000000-0000-0000-0000-0000000000{boot:02}")
                .parse()
                .unwrap(),
            has_vip: false,
            api_endpoint: None,
            failed_services: vec![],
            reboot: None,
            reboot_inhibitor: None,
        }
    }

    fn minimal_input(observation: &HostObservation) -> ReportInput<'_> {
        ReportInput {
            crashed_at: None,
            version: "1",
            observation,
            listings: None,
            report: None,
            downloaded: None,
            refused: None,
            download: None,
        }
    }

    fn transaction(phase: Phase) -> UpdateTransaction {
        let id = "0123456789abcdef";
        serde_json::from_value(serde_json::json!({
            "id": id, "packages": ["bash=5"], "reboot": Reboots::Never, "startedAt": at(0), "phase": phase, "since": at(0),
            "periods": [{ "node": "h1", "transaction": id, "since": at(0), "change": "Install" }],
        })).unwrap()
    }

    fn object(phase: Option<Phase>) -> NodeUpdate {
        let mut object = NodeUpdate::new(
            "n",
            NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "a"),
        );
        object.spec.transaction = phase.map(transaction);
        object
    }

    #[test]
    fn reports_changes_immediately_and_an_unchanged_status_periodically() {
        let mut object = object(None);
        let host = observation("6.1", 1);
        object.status = status_due(&object, minimal_input(&host), at(0));
        let status = object.status.clone().unwrap();
        assert_eq!(
            (
                status.kernel.as_str(),
                status.check.as_str(),
                status.agent_version.as_str()
            ),
            ("6.1", "", "1")
        );
        assert_eq!(status_due(&object, minimal_input(&host), at(180)), None);
        assert!(status_due(&object, minimal_input(&host), at(240)).is_some());
        assert!(
            status_due(&object, minimal_input(&host), at(-240)).is_some(),
            "a report is also due if the clock was set back"
        );
        assert!(status_due(&object, minimal_input(&observation("6.2", 1)), at(0)).is_some());
        assert!(
            status_due(
                &object,
                minimal_input(&HostObservation {
                    storage_services: vec!["vstorage-mdsd.service".into()],
                    ..host.clone()
                }),
                at(0)
            )
            .is_some()
        );
        let found = FoundListings {
            check: "a".into(),
            ..FoundListings::default()
        };
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    listings: Some(&found),
                    ..minimal_input(&host)
                },
                at(0)
            )
            .unwrap()
            .check,
            "a"
        );
    }

    #[test]
    fn a_time_that_the_api_has_truncated_is_not_a_change() {
        let (mut object, host) = (object(None), observation("6.1", 1));
        let listing = r#"{"checkedAt": "2026-01-02T03:04:05.678Z", "available": []}"#;
        let found = FoundListings {
            packages: serde_json::from_str(listing).unwrap(),
            ..FoundListings::default()
        };
        let input = ReportInput {
            listings: Some(&found),
            ..minimal_input(&host)
        };

        let stored = serde_json::to_vec(&status_due(&object, input, at(0))).unwrap();
        object.status = serde_json::from_slice(&stored).unwrap();
        assert_eq!(status_due(&object, input, at(1)), None);
    }

    #[test]
    fn download_progress_is_reported_once_and_removed_with_its_request() {
        let mut object = object(None);
        let host = observation("6.1", 1);
        let progress = DownloadProgress {
            id: "0123456789abcdef".parse().unwrap(),
            outcome: Outcome::Done,
            message: None,
            skipped_packages: Vec::new(),
        };
        let input = ReportInput {
            download: Some(&progress),
            ..minimal_input(&host)
        };
        object.status = status_due(&object, input, at(0));
        assert_eq!(
            object.status.as_ref().unwrap().download.as_ref(),
            Some(&progress)
        );
        assert_eq!(status_due(&object, input, at(1)), None);
        let after = status_due(&object, minimal_input(&host), at(1)).unwrap();
        assert_eq!(after.download, None);
    }

    #[test]
    fn report_intervals_differ_between_nodes() {
        let paces: BTreeSet<_> = (0..5000)
            .map(|n| report_interval(&format!("node{n}.example.local")))
            .collect();
        assert_eq!(
            (paces.len(), paces.first(), paces.last()),
            (
                60,
                Some(&SignedDuration::from_mins(181)),
                Some(&REPORT_INTERVAL)
            )
        );
    }

    #[test]
    fn a_late_failure_replaces_the_success_in_the_history() {
        let at = Timestamp::UNIX_EPOCH;
        let mut status = NodeUpdateStatus::new(Time(at));
        let mut transaction = transaction(Phase::Finalizing);
        record_run(&transaction, &mut status, at);

        transaction.failure = Some(updates_api::api::UpdateFailure {
            reason: updates_api::api::Reason::RebootFailed,
            message: "old kernel".into(),
            at: Time(at),
        });
        record_run(&transaction, &mut status, at);

        assert_eq!(status.history[0].failure, transaction.failure);
        assert_eq!((status.history.len(), status.last_update), (1, None));
    }

    #[test]
    fn a_new_boot_resets_the_reboot_status() {
        let mut object = object(None);
        let needed = RebootNeed {
            outdated_services: Vec::new(),
            needed: Tristate::Yes,
            message: Some("a kernel".into()),
            kernel: None,
            blocked_by: None,
        };
        object.status = status_due(
            &object,
            minimal_input(&HostObservation {
                reboot: Some(needed.clone()),
                ..observation("6.1", 1)
            }),
            at(0),
        );
        assert_eq!(object.status.as_ref().unwrap().reboot, needed);
        assert_eq!(
            status_due(&object, minimal_input(&observation("6.1", 1)), at(1)),
            None,
            "a restarted update agent keeps the previous reboot status"
        );
        assert_eq!(
            status_due(&object, minimal_input(&observation("6.1", 2)), at(1))
                .unwrap()
                .reboot,
            RebootNeed::default()
        );
    }

    #[test]
    fn progress_is_reported_every_minute_and_keeps_the_download_result() {
        let mut object = object(Some(Phase::Downloading));
        let host = observation("6.1", 1);
        let report_at = |outcome, minutes| ProgressReport {
            outcome,
            message: None,
            cause: None,
            part: None,
            at: at(minutes),
        };
        let left_out: Vec<PackageName> = vec!["vim=9".parse().unwrap()];
        let found = TaskOutput::Downloaded {
            reboot: None,
            left_out: left_out.clone(),
            message: None,
            drain_first: true,
        };
        let done = report_at(Outcome::Done, 0);
        object.status = status_due(
            &object,
            ReportInput {
                report: Some(&done),
                downloaded: Some(&found),
                ..minimal_input(&host)
            },
            at(0),
        );
        object.spec.transaction = Some(transaction(Phase::Installing));
        let running = report_at(Outcome::Running, 1);
        object.status = status_due(
            &object,
            ReportInput {
                report: Some(&running),
                ..minimal_input(&host)
            },
            at(1),
        );
        let progress = object.status.clone().unwrap().progress.unwrap();
        assert_eq!(
            (
                progress.phase,
                progress.skipped_packages,
                progress.drain_first
            ),
            (Phase::Installing, left_out.clone(), true)
        );
        let soon = ProgressReport {
            at: at(1) + SignedDuration::from_secs(59),
            ..running
        };
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    report: Some(&soon),
                    ..minimal_input(&host)
                },
                at(2)
            ),
            None
        );
        let refused = report_at(Outcome::Done, 1);
        let all = status_due(
            &object,
            ReportInput {
                report: Some(&refused),
                refused: Some(Part::Packages),
                ..minimal_input(&host)
            },
            at(2),
        )
        .unwrap();
        assert_eq!(
            all.progress.unwrap().skipped_packages,
            object.spec.transaction.as_ref().unwrap().packages
        );
        object.status = status_due(
            &object,
            ReportInput {
                report: Some(&refused),
                refused: Some(Part::Patches),
                ..minimal_input(&host)
            },
            at(2),
        );
        object.spec.transaction = Some(transaction(Phase::Verifying));
        let after = status_due(
            &object,
            ReportInput {
                report: Some(&refused),
                ..minimal_input(&host)
            },
            at(2),
        )
        .unwrap()
        .progress
        .unwrap();
        assert!(
            after.patches_skipped && after.skipped_packages == left_out,
            "{after:?}"
        );
        object.spec.transaction = Some(transaction(Phase::Installing));
        let later = report_at(Outcome::Running, 2);
        assert_eq!(
            status_due(
                &object,
                ReportInput {
                    report: Some(&later),
                    ..minimal_input(&host)
                },
                at(2)
            )
            .unwrap()
            .progress
            .unwrap()
            .at
            .0,
            at(2)
        );
        object.spec.transaction = None;
        assert_eq!(
            status_due(&object, minimal_input(&host), at(3))
                .unwrap()
                .progress,
            None
        );
    }

    #[test]
    fn a_guard_that_cannot_start_is_reported_until_it_runs() {
        let mut object = object(Some(Phase::Installing));
        for guard_error in [None, Some("the unit is masked".to_owned()), None] {
            let host = HostObservation {
                guard_error: guard_error.clone(),
                ..observation("6.1", 1)
            };
            object.status = status_due(&object, minimal_input(&host), at(0));
            assert_eq!(object.status.as_ref().unwrap().guard_error, guard_error);
        }
    }

    #[test]
    fn an_unreachable_host_is_reported_once() {
        let mut object = object(Some(Phase::Downloading));
        let failure = ProgressReport {
            outcome: Outcome::Failed,
            message: Some("no bus".into()),
            cause: None,
            part: None,
            at: at(1),
        };
        assert_eq!(
            status_with_report(&object, &failure, at(1)),
            None,
            "there is no status to update yet"
        );
        object.status = status_due(&object, minimal_input(&observation("6.1", 1)), at(0));
        object.status = status_with_report(&object, &failure, at(1));
        let status = object.status.as_ref().unwrap();
        assert_eq!(
            (
                status.kernel.as_str(),
                status.progress.as_ref().map(|p| p.outcome)
            ),
            ("6.1", Some(Outcome::Failed))
        );
        assert_eq!(
            status_with_report(
                &object,
                &ProgressReport {
                    at: at(2),
                    ..failure
                },
                at(2)
            ),
            None
        );
    }

    #[test]
    fn history_records_each_run_once_and_drops_the_oldest() {
        let mut object = object(Some(Phase::Finalizing));
        let host = observation("6.1", 1);
        object.status = status_due(&object, minimal_input(&host), at(5));
        let status = object.status.clone().unwrap();
        assert_eq!(
            (status.history.len(), status.last_update),
            (1, Some(Time(at(5))))
        );
        assert_eq!(status_due(&object, minimal_input(&host), at(6)), None);
        for number in 0..20_u8 {
            let mut next = transaction(Phase::Finalizing);
            next.id = format!("{number:016x}").parse().unwrap();
            let failure = updates_api::api::UpdateFailure {
                reason: updates_api::api::Reason::CheckFailed,
                message: "no".into(),
                at: Time(at(6)),
            };
            next.failure = Some(failure);
            object.spec.transaction = Some(next);
            object.status = status_due(&object, minimal_input(&host), at(7));
        }
        let status = object.status.unwrap();
        assert_eq!(status.history.len(), MAX_HISTORY_LEN);
        assert_eq!(status.history[0].transaction.as_str(), "0000000000000013");
        assert_eq!(
            status.last_update,
            Some(Time(at(5))),
            "failed runs do not change lastUpdate"
        );
    }

    /// Returns the package names in the history after an update of `count` packages, of which the
    /// first was skipped.
    fn recorded_names(count: usize) -> Option<String> {
        let mut ended = transaction(Phase::Finalizing);
        ended.packages = (0..count)
            .map(|n| format!("lib{n}=1").parse().unwrap())
            .collect();
        let mut object = object(None);
        let host = observation("6.1", 1);
        let mut status = status_due(&object, minimal_input(&host), at(4)).unwrap();
        status.progress = Some(AgentProgress {
            transaction: ended.id.clone(),
            since: Time(at(0)),
            phase: Phase::Verifying,
            outcome: Outcome::Done,
            at: Time(at(4)),
            message: None,
            cause: None,
            part: None,
            skipped_packages: ended.packages[..1].to_vec(),
            patches_skipped: false,
            drain_first: false,
        });
        object.status = Some(status);
        object.spec.transaction = Some(ended);
        let after = status_due(&object, minimal_input(&host), at(5)).unwrap();
        after.history[0].package_names.clone()
    }

    #[test]
    fn history_truncates_the_package_names() {
        assert_eq!(recorded_names(1), None);
        assert_eq!(recorded_names(3).unwrap(), "lib1, lib2");
        let many = recorded_names(2000).unwrap();
        assert!(many.len() <= 256, "{many}");
        assert!(many.ends_with("lib36 and 1963 more"), "{many}");
    }
}
