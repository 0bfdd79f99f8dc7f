use std::sync::Arc;

use super::*;

fn at(minutes: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
}

fn fingerprint(packages: u64, sentinels: bool) -> HostFingerprint {
    let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(packages);
    HostFingerprint {
        packages: vec![Some(time), None],
        sentinels: vec![sentinels.then_some(time)],
    }
}

/// unattended-upgrades changes the package database and creates the reboot sentinel.
#[test]
fn a_reboot_check_does_not_hide_an_installation_by_the_host() {
    let rules = HostRules::default();
    let mut history = CheckHistory::default();

    for (minute, written, sentinel, expected) in [
        (0, -60, false, Some(true)),
        (1, 1, true, Some(false)),
        (2, 1, true, Some(true)),
        (9, 1, true, None),
        // The package manager is still writing.
        (10, 10, true, None),
        (11, 10, true, Some(true)),
        (20, 10, true, None),
    ] {
        let fingerprint = HostFingerprint {
            packages: vec![Some(SystemTime::from(at(written)))],
            sentinels: vec![sentinel.then_some(SystemTime::UNIX_EPOCH)],
        };
        let request = CheckRequest {
            phase: None,
            check: "a",
            rules: &rules,
            fingerprint: &fingerprint,
            installed: None,
            now: at(minute),
        };
        assert_eq!(check_due(&history, request), expected, "minute {minute}");

        if let Some(listing) = expected {
            let started = StartedCheck {
                at: at(minute),
                check: "a".into(),
                rules: rules.clone(),
                fingerprint,
                listing,
                result_read: true,
            };
            history.record(started, None);
        }
    }
}

#[test]
fn checks_at_startup_daily_on_request_and_after_changes() {
    let rules = HostRules::default();
    let due = |history: &CheckHistory, check: &str, fingerprint: HostFingerprint, minutes| {
        let installed = Some(at(-100));
        super::check_due(
            history,
            CheckRequest {
                phase: None,
                check,
                rules: &rules,
                fingerprint: &fingerprint,
                installed,
                now: at(minutes),
            },
        )
    };
    assert_eq!(
        due(&CheckHistory::default(), "a", fingerprint(1, false), 0),
        Some(true)
    );
    let last = StartedCheck {
        at: at(0),
        check: "a".into(),
        rules: rules.clone(),
        fingerprint: fingerprint(1, false),
        listing: true,
        result_read: true,
    };
    let history = CheckHistory {
        last: Some(last),
        listed: Some((at(0), Some(at(-100)))),
        failing_since: None,
        expired_for: None,
        withheld: None,
        busy_since: None,
        is_postponed: false,
    };
    assert_eq!(due(&history, "a", fingerprint(1, false), 24 * 60 - 1), None);
    assert_eq!(
        due(&history, "a", fingerprint(1, false), 24 * 60),
        Some(true)
    );
    assert_eq!(
        due(&history, "a", fingerprint(1, false), -24 * 60),
        Some(true),
        "the clock was set back"
    );
    assert_eq!(due(&history, "b", fingerprint(1, false), 0), Some(true));
    assert_eq!(
        due(&history, "a", fingerprint(2, false), 1),
        None,
        "more manual installations may follow"
    );
    assert_eq!(due(&history, "a", fingerprint(2, false), 2), Some(true));
    assert_eq!(due(&history, "a", fingerprint(1, true), 0), Some(false));
    let mut reselected = history.clone();
    let selection = &mut reselected.last.as_mut().unwrap().rules.packages;
    selection.security_only = Some(true);
    assert_eq!(due(&reselected, "a", fingerprint(1, false), 0), Some(true));
    let installed = Some(at(1));
    let after = CheckRequest {
        phase: None,
        check: "a",
        rules: &rules,
        fingerprint: &fingerprint(1, false),
        installed,
        now: at(1),
    };
    assert_eq!(
        super::check_due(&history, after),
        Some(true),
        "a check is due immediately after an installation by the update agent"
    );
    let ahead = CheckHistory {
        listed: Some((at(0), Some(at(500)))),
        ..history.clone()
    };
    assert_eq!(
        super::check_due(
            &ahead,
            CheckRequest {
                installed: Some(at(500)),
                ..after
            }
        ),
        None,
        "only one check is due, even if the clock was set back"
    );
    for (start, retry) in [(1, 5), (-5, 5), (-20, 20), (-600, 60)] {
        let failed = CheckHistory {
            failing_since: Some(at(start)),
            ..history.clone()
        };
        assert_eq!(due(&failed, "a", fingerprint(1, false), retry - 1), None);
        assert_eq!(due(&failed, "a", fingerprint(1, false), retry), Some(true));
    }

    let mut busy = history.clone();
    assert!(busy.postpone_if_busy(true, at(0)));
    assert_eq!(due(&busy, "a", fingerprint(1, false), 1), None);
    assert_eq!(due(&busy, "a", fingerprint(1, false), 2), Some(true));
}

#[test]
fn a_busy_package_manager_is_reported_only_after_an_hour() {
    let mut history = CheckHistory::default();
    for (minute, is_busy, is_postponed) in [
        (0, true, true),
        (59, true, true),
        (60, true, false),
        (120, true, false),
        (180, false, false),
        (240, true, true),
    ] {
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
        assert_eq!(
            history.postpone_if_busy(is_busy, now),
            is_postponed,
            "{minute}"
        );
    }
}

#[test]
fn the_end_of_an_update_expires_the_listing_once() {
    let mut history = CheckHistory::default();
    for is_stale in [true, false] {
        history.listed = Some((Timestamp::UNIX_EPOCH, None));
        history.expire_listing(
            &"0123456789abcdef".parse().unwrap(),
            at(0),
            HostFingerprint::default,
        );
        assert_eq!(history.may_lag(None), is_stale);
    }
}

#[test]
fn the_end_of_an_update_keeps_its_own_listing_of_an_unchanged_host() {
    for (listed, written, failing_since, is_stale) in [
        (1, 1, None, false),
        (-1, 1, None, true),
        (1, 2, None, true),
        (1, 1, Some(at(1)), true),
    ] {
        let mut history = CheckHistory {
            failing_since,
            ..CheckHistory::default()
        };
        let check = StartedCheck {
            at: at(listed),
            check: "a".into(),
            rules: HostRules::default(),
            fingerprint: fingerprint(1, false),
            listing: true,
            result_read: true,
        };
        history.record(check, None);

        let id = "0123456789abcdef".parse().unwrap();
        history.expire_listing(&id, at(0), || fingerprint(written, false));
        assert_eq!(history.may_lag(None), is_stale, "{listed} {written}");
    }
}

#[test]
fn the_listing_is_stale_until_the_check_after_an_installation_is_read() {
    assert!(
        CheckHistory::default().may_lag(None),
        "a restarted update agent has no check history"
    );
    let last = StartedCheck {
        at: at(0),
        check: "a".into(),
        rules: HostRules::default(),
        fingerprint: fingerprint(1, false),
        listing: true,
        result_read: true,
    };
    let history = CheckHistory {
        last: Some(last.clone()),
        listed: Some((at(0), None)),
        failing_since: None,
        expired_for: None,
        withheld: None,
        busy_since: None,
        is_postponed: false,
    };
    assert!(!history.may_lag(None), "nothing was installed");
    assert!(
        history.may_lag(Some(at(-5))),
        "the clock was set back since"
    );
    let started = CheckHistory {
        last: Some(StartedCheck {
            result_read: false,
            ..last.clone()
        }),
        listed: Some((at(1), Some(at(-5)))),
        ..history.clone()
    };
    assert!(started.may_lag(Some(at(-5))));
    assert!(
        started.may_lag(None),
        "the reboot task was created after the installation"
    );
    assert!(
        !CheckHistory {
            last: Some(last.clone()),
            failing_since: Some(at(0)),
            ..started.clone()
        }
        .may_lag(Some(at(-5))),
        "a failed check counts as finished"
    );
    let only_reboot = StartedCheck {
        listing: false,
        result_read: false,
        ..last
    };
    assert!(
        !CheckHistory {
            last: Some(only_reboot),
            ..started
        }
        .may_lag(Some(at(-5)))
    );
}

fn sentinels(root: &Path, rules: &HostRules) -> Vec<Option<SystemTime>> {
    HostFingerprint::of_host(&Machine::at(root), rules, &NodeRuntime::default()).sentinels
}

#[test]
fn resolves_symlinks_to_a_sentinel_file_within_the_host_root() {
    let root = tempfile::tempdir().unwrap();
    for directory in ["run", "var", "srv"] {
        std::fs::create_dir(root.path().join(directory)).unwrap();
    }
    std::os::unix::fs::symlink("/run", root.path().join("var/run")).unwrap();
    for path in ["/var/run/reboot-please", "/run/reboot-me", "/srv/reboot"] {
        let rules = HostRules {
            sentinel_file: Some(path.parse().unwrap()),
            ..HostRules::default()
        };
        let before = sentinels(root.path(), &rules);
        std::fs::write(
            root.path()
                .join(path.replace("/var/run", "/run").trim_start_matches('/')),
            "",
        )
        .unwrap();
        assert_ne!(sentinels(root.path(), &rules), before, "{path}");
    }
}

#[test]
fn a_change_in_boot_changes_the_fingerprint() {
    let root = tempfile::tempdir().unwrap();
    let rules = HostRules::default();
    let boot = root.path().join("boot");
    std::fs::create_dir(&boot).unwrap();
    let directory = std::fs::File::open(&boot).unwrap();
    directory.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let before = sentinels(root.path(), &rules);
    std::fs::write(boot.join("initrd.img-6.2"), "x").unwrap();
    assert_ne!(sentinels(root.path(), &rules), before);
}

#[test]
fn runs_the_sentinel_command_hourly_but_not_during_an_update() {
    let rules = HostRules {
        sentinel_command: Some("sentinel".parse().unwrap()),
        ..HostRules::default()
    };
    let last = StartedCheck {
        at: at(0),
        check: "a".into(),
        rules: rules.clone(),
        fingerprint: fingerprint(1, false),
        listing: true,
        result_read: true,
    };
    let history = CheckHistory {
        last: Some(last),
        listed: Some((at(0), None)),
        failing_since: None,
        expired_for: None,
        withheld: None,
        busy_since: None,
        is_postponed: false,
    };
    let in_phase = |history: &CheckHistory, phase, minutes| {
        check_due(
            history,
            CheckRequest {
                phase,
                check: "a",
                rules: &rules,
                fingerprint: &fingerprint(1, false),
                installed: None,
                now: at(minutes),
            },
        )
    };
    assert_eq!(in_phase(&history, None, 59), None);
    assert_eq!(in_phase(&history, None, 60), Some(false));
    assert_eq!(in_phase(&history, Some(Phase::Verifying), 60), Some(false));
    for phase in [
        Phase::Checking,
        Phase::Downloading,
        Phase::ReleasingVip,
        Phase::PreparingDrain,
        Phase::Draining,
        Phase::Installing,
        Phase::Rebooting,
    ] {
        assert_eq!(
            in_phase(&CheckHistory::default(), Some(phase), 60),
            None,
            "{phase}"
        );
    }
}

#[test]
fn a_check_after_a_reboot_waits_unless_the_update_is_late_or_has_failed() {
    let waits = |phase: &str, reason: Option<&str>, minutes| {
        let failure =
            reason.map(|r| serde_json::json!({ "reason": r, "message": "m", "at": at(0) }));
        let transaction = serde_json::json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "startedAt": at(0),
            "periods": [{ "node": "h1", "transaction": "0123456789abcdef", "since": at(0), "change": "Install", "booted": true }],
            "phase": phase, "since": at(0), "deadline": at(20), "failure": failure,
        });
        let transaction: UpdateTransaction = serde_json::from_value(transaction).unwrap();
        delays_uncordon(&transaction, SignedDuration::from_mins(minutes))
    };

    assert!(waits("Verifying", None, 9));
    assert!(!waits("Verifying", None, 10));
    assert!(!waits("Verifying", Some("RebootFailed"), 1));
    assert!(!waits("Recovering", None, 1));
}

#[test]
fn a_failed_check_keeps_the_known_updates() {
    let found = vec!["bash=2".parse::<PackageId>().unwrap().into()];
    let before = updates_api::SeenUpdates::default().list_packages(found, at(0));

    let mut failed = failed_listing(Some(&before), "no network".into());
    assert_eq!(failed.error.take().as_deref(), Some("no network"));
    assert_eq!(failed, before);
}

#[test]
fn failures_count_from_the_first_until_a_complete_check() {
    let complete = UpdateListing::<PackageId>::default();
    let partial = UpdateListing {
        unreachable: vec!["vendor: 404".into()],
        ..complete.clone()
    };
    let failed = failed_listing(Some(&complete), "no network".into());

    let mut before = None;
    for (minute, listing, start) in [
        (0, &complete, None),
        (1, &partial, Some(1)),
        (2, &failed, Some(1)),
        (3, &complete, None),
        (9, &failed, Some(9)),
        // The clock was set back.
        (5, &failed, Some(5)),
    ] {
        let listing = with_failure_start(listing.clone(), before.as_ref(), at(minute));
        let found = listing.failing_since.as_ref().map(|time| time.0);
        assert_eq!(found, start.map(at), "minute {minute}");
        before = Some(listing);
    }
}

#[test]
fn all_pacman_builds_form_one_cycle() {
    let names = ["a", "b", "c"].map(|n| format!("{n}-1-1.any").parse::<PackageId>().unwrap());
    let mut found = names.clone().map(FoundUpdate::from);
    require_each_other(&mut found);

    let [a, b, c] = names;
    assert_eq!(found.map(|update| update.requires), [[c], [a], [b]]);
}

/// In Debian 12, linux-libc-dev contains the whole changelog of the kernel.
#[test]
fn headers_have_the_ids_of_the_kernel_only_next_to_a_kernel() {
    let mut found = ["linux-libc-dev=2", "linux-image-amd64=2"].map(|name| FoundUpdate {
        source: Some("linux".to_owned()),
        security: Some(updates_api::api::SecurityFix::named([
            "CVE-2026-1000".to_owned()
        ])),
        ..name.parse::<PackageId>().unwrap().into()
    });

    for (length, count) in [(2, 1), (1, 0)] {
        omit_unrelated_kernel_ids(&mut found[..length]);
        assert_eq!(found[0].security.as_ref().unwrap().count, Some(count));
    }
}

#[tokio::test]
async fn a_damaged_package_database_leaves_the_listing_incomplete() {
    const DATABASE: &str = "/var/lib/pacman/local";
    let root = tempfile::tempdir().unwrap();
    let host = K3sHost::at(root.path());
    let mut managers = updates_packages::supported_managers().into_iter();
    let pacman = managers.find(|m| m.name() == "pacman").unwrap();
    let first_gap = async |host: &K3sHost| {
        let mut gaps = Vec::new();
        find_packages(host, &*pacman, AvailableUpgrades::default(), &mut gaps)
            .await
            .unwrap();
        gaps.remove(0)
    };

    let entry = format!("{DATABASE}/bash-5.2-1");
    host.fs.create_dir_all(entry).unwrap();
    assert_eq!(first_gap(&host).await, "partially installed packages: bash");

    let mut machine = Machine::at(root.path());
    machine.fs = machine.fs.with_interceptor(Arc::new(|_, path| {
        if path.starts_with(DATABASE) {
            return Err(std::io::ErrorKind::PermissionDenied.into());
        }
        Ok(())
    }));
    let gap = first_gap(&K3sHost::new(machine, Arc::clone(host.connector()))).await;
    assert!(gap.starts_with("cannot check for partially"), "{gap}");
}
