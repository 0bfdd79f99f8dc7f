use super::*;
use crate::apt::Apt;
use crate::dnf::Dnf;
use crate::pacman::Pacman;
use crate::scripted::scripted;
use crate::zypper::Zypper;

fn yes() -> RebootStatus {
    RebootStatus::Yes("so".into())
}

fn unknown() -> RebootStatus {
    RebootStatus::Unknown("so".into())
}

#[test]
fn either_source_can_require_a_reboot_and_the_sentinel_resolves_unknown() {
    for (distribution, sentinel, expected) in [
        (yes(), RebootStatus::No, yes()),
        (RebootStatus::No, yes(), yes()),
        (yes(), unknown(), yes()),
        (unknown(), RebootStatus::No, RebootStatus::No),
        (RebootStatus::No, unknown(), unknown()),
        (unknown(), unknown(), unknown()),
        (RebootStatus::No, RebootStatus::No, RebootStatus::No),
    ] {
        assert_eq!(
            combine_statuses(distribution.clone(), sentinel.clone()),
            expected,
            "{distribution:?} {sentinel:?}"
        );
    }
}

#[test]
fn a_withheld_kernel_requires_no_reboot() {
    let root = tempfile::tempdir().unwrap();
    let host = Machine::at(root.path());
    let write = |path: &str, text: &str| {
        host.fs
            .create_dir_all(Path::new(path).parent().unwrap())
            .unwrap();
        host.fs.write(path, text).unwrap();
    };
    let running = RunningKernel {
        release: "6.1-amd64".into(),
        ..RunningKernel::detect(&host).unwrap()
    };
    write("/proc/sys/kernel/random/boot_id", "b");
    write("/proc/cmdline", "");
    write("/usr/lib/modules/6.1-amd64/kernel", "");
    write("/usr/lib/modules/6.2-amd64/kernel", "");
    host.fs.create_dir("/run").unwrap();
    request_reboot(&host, "linux-image-6.2-amd64").unwrap();

    for (withheld, is_required) in [("6.3-amd64", true), ("6.2-amd64", false)] {
        let record = serde_json::json!({
            "confirmed": "6.1-amd64", "confirmedIn": "b", "withheld": [withheld],
            "ownDefault": { "value": "", "overrides": [] }
        });
        write("/var/lib/smartup/boot/state.json", &record.to_string());

        assert_eq!(sentinel_file_reason(&host).unwrap().is_some(), is_required);
        assert_eq!(
            kernel_status(&host, &running).unwrap() != KernelStatus::Current,
            is_required
        );
    }

    request_reboot(&host, "dbus").unwrap();
    assert!(sentinel_file_reason(&host).unwrap().is_some());
}

#[tokio::test]
async fn supports_kured_style_sentinels() {
    let root = tempfile::tempdir().unwrap();
    let host = Machine::at(root.path());
    let path = root.path().join("reboot-required");
    let file = RebootSentinel::File(path.clone());
    assert_eq!(
        needs_reboot(&host, None, Some(&file)).await.unwrap(),
        RebootStatus::No
    );
    fs::write(path, "").unwrap();
    assert!(matches!(
        needs_reboot(&host, None, Some(&file)).await.unwrap(),
        RebootStatus::Yes(_)
    ));
    for (code, expected) in [(0, "Yes"), (1, "No"), (2, "Unknown"), (127, "Unknown")] {
        let command = RebootSentinel::Command(
            ["sh", "-c", &format!("exit {code}")]
                .map(str::to_owned)
                .into(),
        );
        let found = needs_reboot(&host, None, Some(&command)).await.unwrap();
        assert!(
            format!("{found:?}").starts_with(expected),
            "{code}: {found:?}"
        );
    }
    assert!(matches!(
        needs_reboot(&host, None, None).await.unwrap(),
        RebootStatus::Unknown(_)
    ));
}

#[tokio::test]
async fn staged_offline_updates_prevent_a_reboot() {
    let root = tempfile::tempdir().unwrap();
    let host = Machine::at(root.path());
    let yes = RebootSentinel::Command(vec!["true".into()]);
    let check = async || needs_reboot(&host, None, Some(&yes)).await.unwrap();
    assert!(matches!(check().await, RebootStatus::Yes(_)));
    std::os::unix::fs::symlink("/var/lib/updates", root.path().join("system-update")).unwrap();
    assert!(matches!(check().await, RebootStatus::Unknown(_)));
}

#[tokio::test]
async fn sentinel_files_apply_to_every_package_manager() {
    let managers = crate::supported_managers();
    for manager in managers.iter().map(|m| Some(m.as_ref())).chain([None]) {
        for (name, packages, reason) in [
            (
                "reboot-required",
                "linux-image\nlibc6\nlibc6\n",
                "/run/reboot-required exists (requested by libc6, linux-image)",
            ),
            ("reboot-needed", "", "/run/reboot-needed exists"),
        ] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir(root.path().join("run")).unwrap();
            fs::write(root.path().join("run").join(name), "").unwrap();
            fs::write(
                root.path().join("run").join(format!("{name}.pkgs")),
                packages,
            )
            .unwrap();
            let host = Machine::at(root.path());
            let no = RebootSentinel::Command(vec!["false".into()]);
            assert_eq!(
                needs_reboot(&host, manager, Some(&no)).await.unwrap(),
                RebootStatus::Yes(reason.into()),
                "{:?}",
                manager.map(PackageManager::name)
            );
        }
    }
}

#[test]
fn a_reboot_request_keeps_earlier_requests() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("run")).unwrap();
    let host = Machine::at(root.path());
    request_reboot(&host, "nftables").unwrap();
    request_reboot(&host, "firewalld").unwrap();
    assert!(
        sentinel_file_reason(&host)
            .unwrap()
            .unwrap()
            .contains("firewalld, nftables")
    );
}

fn kind(reboot: &RebootStatus) -> &'static str {
    match reboot {
        RebootStatus::Yes(_) => "yes",
        RebootStatus::No => "no",
        RebootStatus::Unknown(_) => "unknown",
    }
}

#[tokio::test]
async fn maps_zypper_exit_codes_to_a_reboot_status() {
    for (code, expected) in [
        (0, "no"),
        (102, "yes"),
        (1, "unknown"),
        (103, "unknown"),
        (127, "unknown"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let script =
            format!("[ \"$*\" = '--non-interactive needs-rebooting' ] || exit 0; exit {code}");
        let host = scripted(root.path(), &[("zypper", &script)]);
        assert_eq!(
            kind(&needs_reboot(&host, Some(&Zypper), None).await.unwrap()),
            expected,
            "{code}"
        );
    }
}

#[tokio::test]
async fn falls_back_to_the_kernel_check_without_a_distribution_tool() {
    let root = tempfile::tempdir().unwrap();
    let (rpm, apt) = (
        Some(&Dnf::Yum as &dyn PackageManager),
        Some(&Apt as &dyn PackageManager),
    );
    let kernel = RunningKernel {
        release: "6.1.0-9".into(),
        build: String::new(),
        booted: jiff::Timestamp::UNIX_EPOCH,
    };
    let install = |release: &str| {
        fs::create_dir_all(root.path().join("lib/modules").join(release).join("kernel")).unwrap();
    };
    let check = async |manager| {
        // `env` exits with 127, because `needs-restarting` is not installed.
        let host = Machine::at(root.path());
        by_distribution(&host, manager, &kernel).await.unwrap()
    };
    let mut seen = vec![check(apt).await];
    install("6.1.0-9");
    seen.extend([check(apt).await, check(rpm).await]);
    install("6.1.0-10");
    seen.extend([check(apt).await, check(rpm).await]);
    fs::remove_dir_all(root.path().join("lib/modules/6.1.0-9")).unwrap();
    seen.extend([check(apt).await, check(Some(&Pacman)).await]);
    insta::assert_debug_snapshot!(seen, @r#"
        [
            Unknown(
                "no kernel is installed on the host",
            ),
            No,
            No,
            Yes(
                "kernel 6.1.0-10 is installed, but 6.1.0-9 is still running",
            ),
            Yes(
                "kernel 6.1.0-10 is installed, but 6.1.0-9 is still running",
            ),
            Unknown(
                "the running kernel 6.1.0-9 does not match any installed kernel",
            ),
            Yes(
                "the running kernel 6.1.0-9 is no longer installed",
            ),
        ]
        "#);
}

#[test]
fn a_failed_read_hides_no_kernel_and_no_marker_file() {
    let root = tempfile::tempdir().unwrap();
    let mut host = Machine::at(root.path());
    host.fs = host.fs.with_interceptor(std::sync::Arc::new(|_, _| {
        Err(std::io::Error::other("EIO"))
    }));

    assert!(kernel::installed_kernels(&host).is_err());
    assert!(sentinel_file_reason(&host).is_err());
    assert!(has_offline_updates(&host).is_err());
}
