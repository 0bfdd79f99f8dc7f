use super::*;

#[test]
fn delay_doubles_up_to_six_days() {
    let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
    let failure = |reason| UpdateFailure {
        reason,
        check: None,
        message: "it did".into(),
        at: Time(now),
    };
    let delays = |reason: Reason| {
        let mut retry = None;
        let mut next_delay = || {
            retry = backoff_after(
                &failure(reason.clone()),
                retry.as_ref(),
                &PhaseTimeouts::default(),
                now,
            );
            let retry = retry.as_ref().unwrap();
            format!(
                "{}: {:#}",
                retry.failure_count,
                retry.not_before.0.duration_since(now)
            )
        };
        [(); 8].map(|()| next_delay()).join(", ")
    };
    insta::assert_snapshot!(delays(Reason::InstallFailed), @"1: 4h, 2: 8h, 3: 16h, 4: 32h, 5: 64h, 6: 128h, 7: 144h, 8: 144h");
    insta::assert_snapshot!(delays(Reason::PodDisruptionBudget), @"1: 4h, 2: 8h, 3: 16h, 4: 32h, 5: 64h, 6: 128h, 7: 144h, 8: 144h");
    insta::assert_snapshot!(delays(Reason::NodeNotReady), @"1: 15m, 2: 30m, 3: 1h, 4: 2h, 5: 4h, 6: 8h, 7: 16h, 8: 32h");
}

#[test]
fn a_lock_conflict_is_retried_sooner_than_a_full_disk() {
    let now = Timestamp::UNIX_EPOCH;
    let minutes = [Reason::PackageManagerLocked, Reason::HostProblem].map(|reason| {
        let failure = UpdateFailure {
            reason,
            check: None,
            message: String::new(),
            at: Time(now),
        };
        let retry = next_backoff(&failure, None, &PhaseTimeouts::default(), now);
        retry.not_before.0.duration_since(now).as_mins()
    });
    assert_eq!(minutes, [15, 240]);
}

#[test]
fn a_download_is_retried_within_the_window() {
    let now = Timestamp::UNIX_EPOCH;
    let after = |minutes| now + SignedDuration::from_mins(minutes);
    for (gate, minutes) in [
        (WindowGate::Always, 240),
        (WindowGate::Open(after(60)), 30),
        (WindowGate::Open(after(6)), 5),
        (WindowGate::Closed(Some(after(120))), 120),
    ] {
        assert_eq!(next_download_time(20, gate, now), after(minutes));
    }
}

#[test]
fn deferrals_and_failures_are_counted_separately() {
    let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
    let backoff = |reason, before: Option<&UpdateBackoff>| {
        backoff_after(
            &UpdateFailure {
                reason,
                check: None,
                message: String::new(),
                at: Time(now),
            },
            before,
            &PhaseTimeouts::default(),
            now,
        )
    };
    let failed = backoff(Reason::Crashed, None).unwrap();
    let deferred = backoff(Reason::DrainFailed, None).unwrap();
    assert_eq!(
        backoff(Reason::DownloadFailed, Some(&deferred))
            .unwrap()
            .failure_count,
        1
    );
    assert_eq!(
        backoff(Reason::Banned, Some(&failed)),
        Some(failed.clone()),
        "the previous backoff still applies"
    );
    assert_eq!(backoff(Reason::Banned, None), None);
    let short = PhaseTimeouts {
        retry: "1h".parse().unwrap(),
        ..PhaseTimeouts::default()
    };
    let retry = backoff_after(&failed.failure, None, &short, now).unwrap();
    assert_eq!(
        retry.not_before.0.duration_since(now),
        MIN_RETRY_DELAY,
        "minimum from section 7.4 of Virtuozzo's manual"
    );
}
#[test]
fn a_harmful_failure_stays_on_record_across_deferrals() {
    use Reason::{
        BlockedOnHost, ClusterUnhealthy, Crashed, DownloadFailed, InstallFailed,
        PodDisruptionBudget,
    };
    let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
    let mut retry = None;
    let mut fail_with = |reason: Reason| {
        let failure = UpdateFailure {
            reason,
            check: None,
            message: String::new(),
            at: Time(now),
        };
        retry = backoff_after(&failure, retry.as_ref(), &PhaseTimeouts::default(), now);
        let retry = retry.as_ref().unwrap();
        format!(
            "{} {} {:#}",
            retry.failure.reason,
            retry.failure_count,
            retry.not_before.0.duration_since(now)
        )
    };
    let all = [
        ClusterUnhealthy,
        InstallFailed,
        Crashed,
        ClusterUnhealthy,
        DownloadFailed,
        InstallFailed,
        BlockedOnHost,
        Crashed,
        PodDisruptionBudget,
    ];
    insta::assert_snapshot!(all.map(&mut fail_with).join("\n"), @r"
        ClusterUnhealthy 1 15m
        InstallFailed 1 4h
        Crashed 2 8h
        Crashed 2 15m
        Crashed 3 1h
        InstallFailed 4 32h
        BlockedOnHost 5 4h
        Crashed 1 4h
        PodDisruptionBudget 1 4h
        ");
}

#[test]
fn ineffective_reboots_are_retried_with_a_growing_delay() {
    let at = |hours: i64| {
        "2026-11-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_hours(hours)
    };
    // Each run is (number of packages, rebooted, failed). The newest run comes first.
    let delay_hours = |runs: &[(u32, bool, bool)]| {
        let run = |(age, (packages, rebooted, failed)): (usize, &(u32, bool, bool))| UpdateRun {
            skipped_checks: None,
            reboot_reason: None,
            interruptions: None,
            activated: false,
            rollback: None,
            transaction: "0123456789abcdef".parse().unwrap(),
            started_at: Time(at(100 - i64::try_from(age).unwrap())),
            finished_at: Time(at(0)),
            packages: *packages,
            package_names: Vec::new(),
            omitted_package_names: None,
            without_rollback: None,
            changes: Vec::new(),
            changes_omitted: false,
            output: None,
            patches: 0,
            operation: None,
            requested_at: None,
            rebooted: *rebooted,
            failure: failed.then(|| UpdateFailure {
                reason: Reason::DrainFailed,
                check: None,
                message: String::new(),
                at: Time(at(0)),
            }),
        };
        let history: Vec<_> = runs.iter().enumerate().map(run).collect();
        next_reboot_time(&history, &PhaseTimeouts::default())
            .map(|until| until.duration_since(at(100)).as_hours())
    };
    let (installed, updated, rebooted, deferred) = (
        (3, false, false),
        (3, true, false),
        (0, true, false),
        (0, false, true),
    );
    assert_eq!(
        [delay_hours(&[]), delay_hours(&[installed, rebooted])],
        [None, None]
    );
    assert_eq!(delay_hours(&[updated]), Some(4));
    assert_eq!(delay_hours(&[rebooted, installed]), Some(4));
    assert_eq!(delay_hours(&[rebooted, rebooted, updated]), Some(8));
    assert_eq!(
        delay_hours(&[deferred, rebooted, deferred, rebooted, rebooted]),
        Some(15),
        "after the last reboot"
    );
    assert_eq!(delay_hours(&[rebooted; 10]), Some(6 * 24));
}

#[test]
fn failed_downloads_do_not_lengthen_the_delay_after_another_failure() {
    let (now, timeouts) = (Timestamp::UNIX_EPOCH, PhaseTimeouts::default());
    let mut backoff = None;
    for reason in std::iter::repeat_n(Reason::DownloadFailed, 6).chain([Reason::HostProblem]) {
        let failure = UpdateFailure {
            reason,
            check: None,
            message: String::new(),
            at: Time(now),
        };
        backoff = Some(next_backoff(&failure, backoff.as_ref(), &timeouts, now));
    }
    assert_eq!(backoff.unwrap().not_before.0, now + MIN_RETRY_DELAY);
}
