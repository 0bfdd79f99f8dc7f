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
        kernel_build: String::new(),
        distribution: None,
        storage_services: vec![],
        is_image_based: false,
        missing_fact: None,
        etcd: None,
        trial_boot: None,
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
        check: None,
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
        allows_rollback: false,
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
fn only_a_check_clears_the_start_of_a_required_reboot() {
    let mut object = object(None);
    for (minute, boot, needed, start) in [
        (1, 1, Some(Tristate::Yes), Some(1)),
        (2, 2, None, Some(1)),
        (3, 2, Some(Tristate::Yes), Some(1)),
        (4, 3, Some(Tristate::No), None),
        (5, 3, Some(Tristate::Yes), Some(5)),
        (6, 4, Some(Tristate::Unknown), None),
    ] {
        let host = HostObservation {
            reboot: needed.map(|needed| RebootNeed {
                needed,
                ..RebootNeed::default()
            }),
            ..observation("6.1", boot)
        };
        let status = status_due(&object, minimal_input(&host), at(minute)).unwrap();
        assert_eq!(status.reboot_required_since, start.map(|m| Time(at(m))));
        object.status = Some(status);
    }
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
    let left_out: Vec<PackageId> = vec!["vim=9".parse().unwrap()];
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
            check: None,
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
/// first was skipped, and the number of omitted names.
fn recorded_names(count: usize) -> (Vec<String>, Option<u32>) {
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
    let run = &after.history[0];
    (run.package_names.clone(), run.omitted_package_names)
}

#[test]
fn history_truncates_the_package_names() {
    let up_to = |last| (1..=last).map(|n| format!("lib{n}")).collect();
    assert_eq!(recorded_names(1), (Vec::new(), None));
    assert_eq!(recorded_names(3), (up_to(2), None));
    assert_eq!(recorded_names(2000), (up_to(36), Some(1963)));
}

#[test]
fn the_history_names_the_packages_that_lack_their_rollback() {
    let mut update = transaction(Phase::Installing);
    assert_eq!(without_rollback(&update, &[], &[]), None);

    update.rollback_optional.clone_from(&update.packages);
    assert_eq!(without_rollback(&update, &[], &[]).unwrap(), "bash");
    assert_eq!(without_rollback(&update, &update.packages, &[]), None);

    let record = serde_json::json!({ "transaction": update.id, "packages": ["bash=5"], "state": "Available" });
    let records = [serde_json::from_value(record).unwrap()];
    assert_eq!(without_rollback(&update, &[], &records), None);
}
