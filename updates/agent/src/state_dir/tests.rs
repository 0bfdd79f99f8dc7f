use std::fs;

use std::collections::BTreeSet;

use jiff::Timestamp;
use updates_api::FoundUpdate;
use updates_api::api::{HostRules, Phase, RebootNeed, SecurityFix, Tristate};

use super::super::task::{BootTarget, CheckResult, InstallItems, TaskKind, TaskOutput, TaskResult};
use super::*;

fn task(action: TaskKind) -> HostTask {
    let boot = "00000000-0000-0000-0000-000000000001".parse().unwrap();
    let progress_timeout = Some(SignedDuration::from_mins(30));
    let (at, uptime, phase) = (
        Timestamp::UNIX_EPOCH,
        SignedDuration::new(5, 7),
        Some(Phase::Installing),
    );
    HostTask {
        at,
        boot,
        uptime,
        transaction: Some("0123456789abcdef".parse().unwrap()),
        phase,
        phase_since: Some(at),
        rollback_optional: BTreeSet::new(),
        rules: HostRules::default(),
        progress_timeout,
        action,
    }
}

#[test]
fn the_state_directory_may_be_a_symlink() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("var/lib")).unwrap();
    std::os::unix::fs::symlink("/disk/smartup", root.path().join("var/lib/smartup")).unwrap();
    StateDir::of(&Machine::at(root.path()))
        .write_json("file", &1)
        .unwrap();
    assert!(root.path().join("disk/smartup/updates/file").exists());
}

#[test]
fn tasks_and_logs_round_trip() {
    let root = tempfile::tempdir().unwrap();
    let state_dir = StateDir::of(&Machine::at(root.path()));
    assert_eq!(
        (
            state_dir.read_task(TaskUnit::Update).unwrap(),
            state_dir.read_log(TaskUnit::Check).unwrap()
        ),
        (None, None)
    );
    let packages: BTreeSet<updates_api::PackageId> = ["bash=5", "vim-2:9-1.noarch"]
        .map(|p| p.parse().unwrap())
        .into();
    let patches: BTreeSet<updates_api::PatchName> = ["1-2-r3".parse().unwrap()].into();
    let change = updates_packages::PackageChange {
        from: packages.first().cloned(),
        to: packages.last().cloned().unwrap(),
    };
    let transaction = updates_packages::PackageTransaction {
        wanted: packages.clone(),
        changes: [change].into(),
        removed: packages.clone(),
    };
    let command: updates_api::HostCommand = "gate".parse().unwrap();
    for action in [
        TaskKind::Check {
            withheld: None,
            listing: true,
            fix: None,
            lookup: None,
        },
        TaskKind::Gate {
            command: command.clone(),
        },
        TaskKind::Download {
            packages: packages.clone(),
        },
        TaskKind::Install {
            items: InstallItems::Patches(patches.clone()),
        },
        TaskKind::Install {
            items: InstallItems::Packages(packages.clone()),
        },
        TaskKind::Recover {
            interrupted: Some(transaction.clone()),
            k3s: Some(updates_api::K3sUpdate::Release(
                "v1.37.3+k3s1".parse().unwrap(),
            )),
        },
        TaskKind::Reboot {
            command: Some(command),
            target: BootTarget::Previous,
            keeps_pods: false,
        },
    ] {
        let task = task(action);
        state_dir.write_task(TaskUnit::Update, &task).unwrap();
        assert_eq!(state_dir.read_task(TaskUnit::Update).unwrap(), Some(task));
    }
    let reboot = RebootNeed {
        outdated_services: vec!["cron.service".parse().unwrap()],
        needed: Tristate::Yes,
        message: Some("a file".into()),
        kernel: None,
        blocked_by: Some("no initrd".into()),
        allows_rollback: false,
    };
    let found = vec![
        FoundUpdate {
            published: Some(Timestamp::UNIX_EPOCH),
            security: Some(SecurityFix::named(["CVE-2026-1".to_owned()])),
            ..FoundUpdate::from(packages.first().cloned().unwrap())
        },
        FoundUpdate::from(packages.last().cloned().unwrap()),
    ];
    for result in [
        None,
        Some(TaskResult::failed("why")),
        Some(TaskResult::Refused("why".into())),
        Some(TaskResult::Done(TaskOutput::Nothing {})),
        Some(TaskResult::Done(TaskOutput::RebootChecked {
            reboot: reboot.clone(),
        })),
        Some(TaskResult::Done(TaskOutput::Downloaded {
            left_out: packages.iter().cloned().collect(),
            message: None,
            drain_first: true,
            reboot: None,
        })),
        Some(TaskResult::Done(TaskOutput::Checked(Box::new(
            CheckResult {
                unreachable: Vec::new(),
                replaced_updater: None,
                unclassified: false,
                kubernetes_packages: Vec::new(),
                coverage: updates_api::api::Coverage::default(),
                refusal: None,
                is_busy: false,
                packages: Some(Ok(found)),
                patches: Some(Err("no".into())),
                certificates: None,
                recovery: None,
                fix: None,
                lookup: None,
                reboot: reboot.clone(),
            },
        )))),
        Some(TaskResult::Done(TaskOutput::Checked(Box::new(
            CheckResult {
                unreachable: Vec::new(),
                replaced_updater: None,
                unclassified: false,
                kubernetes_packages: Vec::new(),
                coverage: updates_api::api::Coverage::default(),
                refusal: None,
                is_busy: false,
                packages: None,
                patches: Some(Ok(patches)),
                certificates: None,
                recovery: None,
                fix: None,
                lookup: None,
                reboot,
            },
        )))),
    ] {
        let journal = TaskLog {
            task: Timestamp::UNIX_EPOCH,
            transaction: Some(transaction.clone()),
            result,
        };
        state_dir.write_log(TaskUnit::Check, &journal).unwrap();
        assert_eq!(state_dir.read_log(TaskUnit::Check).unwrap(), Some(journal));
    }
}

#[test]
fn corrupt_files_are_reported_and_do_not_block_the_next_task() {
    let root = tempfile::tempdir().unwrap();
    let state_dir = StateDir::of(&Machine::at(root.path()));
    state_dir.create_directories().unwrap();
    for name in [
        "update-task.json",
        "update-status.json",
        "services.json",
        "first-seen.json",
    ] {
        fs::write(
            state_dir
                .files
                .path_for_read(persistent_directory())
                .unwrap()
                .join(name),
            r#"{"at":"#,
        )
        .unwrap();
    }
    let kind = |e: system::Error| e.kind;
    assert_eq!(
        state_dir.read_task(TaskUnit::Update).map_err(kind),
        Err(ErrorKind::Invalid)
    );
    assert_eq!(
        state_dir.read_log(TaskUnit::Update).map_err(kind),
        Err(ErrorKind::Invalid)
    );
    assert!(
        state_dir.services_before().unwrap().is_none()
            && state_dir.first_seen().unwrap() == SeenUpdates::default()
    );
    assert!(
        state_dir
            .files
            .path_for_read(persistent_directory())
            .unwrap()
            .join("services.corrupt")
            .exists(),
        "the corrupt file is kept for inspection"
    );
    // The corrupt files do not block the next task.
    let task = task(TaskKind::Reboot {
        command: None,
        target: BootTarget::Default,
        keeps_pods: false,
    });
    state_dir.write_task(TaskUnit::Update, &task).unwrap();
    assert_eq!(
        (
            state_dir.read_task(TaskUnit::Update).unwrap(),
            state_dir.read_log(TaskUnit::Update).unwrap()
        ),
        (Some(task), None)
    );
}

#[test]
fn a_task_result_is_kept_if_the_disk_is_full() {
    let root = tempfile::tempdir().unwrap();
    let state_dir = StateDir::of(&Machine::at(root.path()));
    let journal = |seconds, result| TaskLog {
        task: Timestamp::from_second(seconds).unwrap(),
        transaction: None,
        result,
    };
    let done = || Some(TaskResult::Done(TaskOutput::Nothing {}));
    state_dir
        .write_log(TaskUnit::Update, &journal(1, None))
        .unwrap();
    // File permissions do not stop root, so block the write by occupying the temporary file
    // name.
    let taken = state_dir
        .files
        .path_for_read(persistent_directory())
        .unwrap()
        .join(".smartup-update-status.json.tmp");
    fs::create_dir(&taken).unwrap();
    assert!(
        state_dir
            .write_log(TaskUnit::Update, &journal(1, done()))
            .is_err()
    );
    state_dir
        .record_result(TaskUnit::Update, &journal(1, done()))
        .unwrap();
    assert_eq!(
        state_dir.read_log(TaskUnit::Update).unwrap(),
        Some(journal(1, done()))
    );
    // The volatile log does not apply to the next task.
    fs::remove_dir(&taken).unwrap();
    state_dir
        .write_log(TaskUnit::Update, &journal(2, None))
        .unwrap();
    assert_eq!(
        state_dir.read_log(TaskUnit::Update).unwrap(),
        Some(journal(2, None))
    );
}

#[test]
fn progress_and_vip_markers_round_trip() {
    let root = tempfile::tempdir().unwrap();
    let state_dir = StateDir::of(&Machine::at(root.path()));
    assert!(state_dir.last_progress(TaskUnit::Update).is_none() && !state_dir.is_vip_released());
    state_dir.set_vip_released(true).unwrap();
    state_dir
        .record_progress(TaskUnit::Update, SignedDuration::new(90_061, 7))
        .unwrap();
    assert!(
        state_dir.last_progress(TaskUnit::Update) == Some(SignedDuration::new(90_061, 7))
            && state_dir.last_progress(TaskUnit::Check).is_none()
            && state_dir.is_vip_released()
    );
    state_dir.set_vip_released(false).unwrap();
    assert!(!state_dir.is_vip_released());
    state_dir.clear().unwrap();
    state_dir.clear().unwrap();
    assert!(
        !state_dir
            .files
            .path_for_read(persistent_directory())
            .unwrap()
            .exists()
    );
}
