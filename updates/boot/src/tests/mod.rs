//! Runs sequences of operations and reboots with each boot loader.

mod host;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use system::{Access, Machine};

use crate::record::STARTED;
use crate::*;
use host::{CONFIG, CUSTOM, LATER, NEW, OLD, TestHost};

const LOADERS: [Loader; 3] = [Loader::Grub, Loader::GrubBls, Loader::SystemdBoot];
const LIMIT: Duration = Duration::from_secs(600);
const EXTEND: &str = "/bin/false";
const TIMER: &str = "/etc/systemd/system/sysinit.target.wants/smartup-trial-boot.timer";

async fn updated(loader: Loader) -> (Arc<TestHost>, Machine) {
    let (host, machine) = TestHost::start(loader);
    protect(&machine).await.unwrap();
    host.install(&[NEW, OLD]);
    (host, machine)
}

async fn in_trial_boot(loader: Loader) -> (Arc<TestHost>, Machine) {
    let (host, machine) = updated(loader).await;
    arm(&machine, NEW, LIMIT, EXTEND).await.unwrap();
    assert_eq!(stage(&machine), Some(Stage::Armed));
    assert_eq!(host.reboot(), NEW);
    (host, machine)
}

fn stage(machine: &Machine) -> Option<Stage> {
    match state(machine).unwrap() {
        State::TrialBoot { stage, .. } => Some(stage),
        _ => None,
    }
}

fn withheld(machine: &Machine) -> Vec<String> {
    kernels(machine).unwrap().withheld.into_iter().collect()
}

/// Returns a machine that can make only `limit` changes to files.
fn interrupted(machine: &Machine, limit: usize) -> Machine {
    let (mut machine, count) = (machine.clone(), AtomicUsize::new(0));
    machine.fs = machine.fs.with_interceptor(Arc::new(move |access, _| {
        if access == Access::Change && count.fetch_add(1, Ordering::Relaxed) >= limit {
            return Err(std::io::Error::other("power cut"));
        }
        Ok(())
    }));
    machine
}

#[tokio::test]
async fn a_new_kernel_never_boots_without_its_timer_after_an_interruption() {
    for loader in LOADERS {
        for limit in 0.. {
            let (host, machine) = updated(loader).await;
            let cut = interrupted(&machine, limit);
            let is_done =
                arm(&cut, NEW, LIMIT, EXTEND).await.is_ok() && release(&cut).await.is_ok();

            if host.reboot() == NEW {
                assert_eq!(stage(&machine), Some(Stage::Running));
                assert!(host.read(TIMER).contains("OnBootSec=600"));
                assert_eq!(host.reboot(), OLD);
            } else {
                assert_eq!(state(&machine).unwrap(), State::Protected);
            }
            if is_done {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_confirmation_leaves_nothing_behind_also_if_it_is_repeated() {
    for loader in LOADERS {
        for limit in 0.. {
            let (host, machine) = in_trial_boot(loader).await;
            let is_done = confirm(&interrupted(&machine, limit)).await.is_ok();
            confirm(&machine).await.unwrap();

            assert_eq!(state(&machine).unwrap(), State::Unprotected);
            assert_eq!(host.read(TIMER) + &host.read(CUSTOM), "");
            host.install(&[LATER, NEW, OLD]);
            assert_eq!(host.reboot(), LATER);
            if is_done {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_failed_kernel_is_held_back_until_it_is_removed() {
    for loader in LOADERS {
        let (host, machine) = in_trial_boot(loader).await;
        assert_eq!(host.reboot(), OLD);
        release(&machine).await.unwrap();
        assert_eq!(stage(&machine), Some(Stage::BootFailed));

        protect(&machine).await.unwrap();
        assert!(restore(&machine).await.unwrap().is_some());
        assert_eq!(withheld(&machine), [NEW]);
        assert_eq!(host.reboot(), OLD);

        host.install(&[OLD]);
        release(&machine).await.unwrap();
        assert_eq!(state(&machine).unwrap(), State::Unprotected);
        assert_eq!(host.read("/etc/kernel/postinst.d/zzz-smartup"), "");
    }
}

#[tokio::test]
async fn a_verdict_replaces_the_mark_of_a_fallback_and_keeps_the_default() {
    for loader in LOADERS {
        let (host, machine) = in_trial_boot(loader).await;
        assert_eq!(host.reboot(), OLD);
        assert_eq!(withheld(&machine), [NEW]);

        for verdict in [vec![], vec![NEW.to_owned()], vec![]] {
            withhold(&machine, verdict.iter().cloned().collect())
                .await
                .unwrap();
            release(&machine).await.unwrap();
            assert_eq!(host.reboot(), OLD);
            assert_eq!((withheld(&machine), stage(&machine)), (verdict, None));
        }
    }
}

#[tokio::test]
async fn a_withheld_kernel_can_pass_a_second_trial_boot() {
    for loader in LOADERS {
        for has_verdict in [false, true] {
            let (host, machine) = in_trial_boot(loader).await;
            host.write(STARTED, "");
            assert_eq!(host.reboot(), OLD);
            if has_verdict {
                withhold(&machine, [NEW.to_owned()].into()).await.unwrap();
            }

            arm(&machine, NEW, LIMIT, EXTEND).await.unwrap();
            assert_eq!(stage(&machine), Some(Stage::Armed));
            assert_eq!(host.reboot(), NEW);
            assert_eq!(stage(&machine), Some(Stage::Running));

            withhold(&machine, [NEW.to_owned()].into()).await.unwrap();
            confirm(&machine).await.unwrap();
            assert_eq!(state(&machine).unwrap(), State::Unprotected);
            assert_eq!(host.reboot(), NEW);
        }
    }
}

#[tokio::test]
async fn a_kernel_that_is_installed_again_after_its_rollback_awaits_a_trial_boot() {
    for loader in LOADERS {
        let (host, machine) = in_trial_boot(loader).await;
        revert(&machine, OLD).await.unwrap();
        assert_eq!(host.reboot(), OLD);

        protect(&machine).await.unwrap();
        readmit(&machine, |kernel| kernel == LATER).await.unwrap();
        assert_eq!(withheld(&machine), [NEW]);
        readmit(&machine, |kernel| kernel == NEW).await.unwrap();

        assert_eq!(host.reboot(), OLD);
        assert_eq!(state(&machine).unwrap(), State::Protected);
        assert!(withheld(&machine).is_empty());
    }
}

#[tokio::test]
async fn an_unconfirmed_kernel_is_accepted_after_a_manual_boot() {
    for loader in LOADERS {
        let (host, machine) = in_trial_boot(loader).await;
        host.write(STARTED, "");
        disarm(&machine).await.unwrap();
        release(&machine).await.unwrap();
        assert_eq!(stage(&machine), Some(Stage::Disarmed));
        assert_eq!(kept_kernels(&machine).unwrap(), [OLD]);

        assert_eq!(host.reboot(), OLD);
        assert_eq!(stage(&machine), Some(Stage::Unconfirmed));

        host.boot(NEW, "");
        release(&machine).await.unwrap();
        assert_eq!(host.reboot(), NEW);
    }
}

#[tokio::test]
async fn a_reverted_kernel_is_not_confirmed() {
    for loader in LOADERS {
        let (host, machine) = in_trial_boot(loader).await;
        revert(&machine, OLD).await.unwrap();
        confirm(&machine).await.unwrap();
        assert_eq!(host.reboot(), OLD);
    }
}

#[tokio::test]
async fn an_entry_without_an_initramfs_blocks_the_reboot_and_the_trial_boot() {
    let (host, machine) = updated(Loader::Grub).await;
    assert!(!lacks_initramfs(&machine, NEW).unwrap());

    let complete = format!("{NEW}\ninitrd /initrd");
    host.write(CONFIG, &host.read(CONFIG).replace(&complete, NEW));
    assert!(lacks_initramfs(&machine, NEW).unwrap());
    let error = arm(&machine, NEW, LIMIT, EXTEND).await.unwrap_err();
    assert!(error.chain().contains("an initramfs"), "{error}");
}

#[tokio::test]
async fn a_remaining_mark_of_ubuntu_does_not_hide_the_trial_boot() {
    let (host, machine) = updated(Loader::Grub).await;
    host.set("initrdfail", "1");
    arm(&machine, NEW, LIMIT, EXTEND).await.unwrap();
    assert_eq!(host.get("initrdfail"), "");
}

#[tokio::test]
async fn a_rollback_lasts_if_the_default_entry_is_unknown() {
    for loader in [Loader::Grub, Loader::GrubBls] {
        let (host, machine) = TestHost::start(loader);
        host.install(&[NEW, OLD]);
        host.boot(NEW, "");
        host.write(CUSTOM, "if cpuid -l; then set default=1; fi\n");
        assert_eq!(default_kernel(&machine).unwrap(), None);

        revert(&machine, OLD).await.unwrap();
        release(&machine).await.unwrap();
        assert_eq!(host.reboot(), OLD);
    }
}

#[tokio::test]
async fn a_restored_host_boots_an_untried_kernel_only_if_it_is_complete() {
    for loader in LOADERS {
        let (host, machine) = updated(loader).await;
        host.write(&format!("/boot/vmlinuz-{LATER}"), "");
        assert!(arm(&machine, LATER, LIMIT, EXTEND).await.is_err());
        assert!(restore(&machine).await.unwrap().is_some());
        assert_eq!(host.reboot(), OLD);

        host.install(&[LATER, NEW, OLD]);
        assert_eq!(restore(&machine).await.unwrap(), None);
        assert_eq!(host.reboot(), LATER);
    }
}

#[tokio::test]
async fn a_restored_host_does_not_accept_a_kernel_in_its_trial_boot() {
    for loader in LOADERS {
        for limit in 0.. {
            let (host, machine) = in_trial_boot(loader).await;
            let is_done = restore(&interrupted(&machine, limit)).await.is_ok();
            let notice = restore(&machine).await.unwrap();

            assert!(notice.is_some());
            assert_eq!(host.read(TIMER), "");
            assert_eq!(host.reboot(), OLD);
            if is_done {
                break;
            }
        }

        let (host, machine) = updated(loader).await;
        arm(&machine, NEW, LIMIT, EXTEND).await.unwrap();
        assert!(restore(&machine).await.unwrap().is_some());
        assert_eq!(host.reboot(), OLD);
    }
}

#[tokio::test]
async fn the_settings_of_the_administrator_survive() {
    for (loader, name, value, pinned) in [
        (Loader::Grub, "saved_entry", "1>1", Some(OLD)),
        (Loader::Grub, "saved_entry", "1>0", None),
        (Loader::Grub, "saved_entry", "removed", None),
        (
            Loader::Grub,
            "saved_entry",
            "Advanced>Linux 6.1.0-9-amd64",
            Some(OLD),
        ),
        (
            Loader::Grub,
            "saved_entry",
            "more>gnulinux-6.1.0-9-amd64-advanced",
            Some(OLD),
        ),
        (
            Loader::GrubBls,
            "saved_entry",
            "os-6.1.0-9-amd64",
            Some(OLD),
        ),
        (Loader::GrubBls, "saved_entry", "os-6.1.0-10-amd64", None),
        (
            Loader::SystemdBoot,
            "LoaderEntryDefault",
            "os-6.1.0-9-amd64.conf",
            Some(OLD),
        ),
        (
            Loader::SystemdBoot,
            "LoaderEntryDefault",
            "*-9-*",
            Some(OLD),
        ),
        (Loader::SystemdBoot, "LoaderEntryDefault", "os-*", None),
    ] {
        let (host, machine) = TestHost::start(loader);
        host.set(name, value);
        host.write(CUSTOM, "set timeout=3\n");
        protect(&machine).await.unwrap();
        host.install(&[NEW, OLD]);
        assert_eq!(
            kernels(&machine).unwrap().pinned.as_deref(),
            pinned,
            "{value}"
        );

        restore(&machine).await.unwrap();
        assert_eq!(host.get(name), value);
        assert_eq!(host.read(CUSTOM), "set timeout=3\n");
    }
}

#[tokio::test]
async fn unsafe_and_untested_setups_have_no_fallback() {
    for (path, old, new, reason) in [
        ("/probe/--target=abstraction", "", "lvm", "LVM"),
        (
            "/probe/--target=abstraction",
            "",
            "diskfilter mdraid1x",
            "RAID",
        ),
        ("/probe/--target=fs", "ext2", "btrfs", "btrfs"),
        ("/proc/cmdline", "BOOT_IMAGE", "", "not started by GRUB"),
        (CONFIG, "source", "#", "custom.cfg"),
        (CONFIG, "source", "set superusers=root\nsource", "password"),
        (CONFIG, "source", "blscfg; source", "not tested"),
        (CONFIG, "else", "fi; if [ 1 ]; then", "one-time boot"),
        (CONFIG, "source", "eval a; source", "cannot determine"),
        (CONFIG, OLD, "linux", "no separate entry"),
    ] {
        let (host, machine) = TestHost::start(Loader::Grub);
        assert_eq!(inspect(&machine).await.unwrap().no_fallback(true), None);

        host.write(path, &host.read(path).replace(old, new));
        let setup = inspect(&machine).await.unwrap();
        assert!(
            setup.no_fallback(false).unwrap().contains(reason),
            "{setup:?}"
        );
        assert_eq!(setup.no_fallback(true).is_none(), reason == "not tested");
    }
}

#[tokio::test]
async fn the_efi_partition_of_rhel_can_replace_the_configuration() {
    const VENDOR: &str = "/boot/efi/EFI/os";
    let (host, machine) = TestHost::start(Loader::GrubBls);
    let reason = async || inspect(&machine).await.unwrap().no_fallback(true);

    let config = format!("{VENDOR}/grub.cfg");
    host.write(&config, "configfile $prefix/grub.cfg");
    assert_eq!(reason().await, None);
    host.write(&config, &host.read(CONFIG));
    assert!(reason().await.unwrap().contains(&config));

    // RHEL 8 has a link to the environment block.
    host.write(&format!("{VENDOR}/grubenv"), "");
    host.fs.remove_file("/boot/grub/grubenv").unwrap();
    host.fs
        .symlink("../efi/EFI/os/grubenv", "/boot/grub/grubenv")
        .unwrap();
    assert_eq!(reason().await, None);
    protect(&machine).await.unwrap();
    assert!(host.read(&format!("{VENDOR}/custom.cfg")).contains(OLD));

    host.fs.remove_dir_all("/sys/firmware/efi").unwrap();
    assert!(reason().await.unwrap().contains("cannot follow"));
}

#[tokio::test]
async fn a_trial_entry_has_no_empty_line() {
    let (host, machine) = updated(Loader::GrubBls).await;
    let file = format!("/boot/loader/entries/os-{NEW}.conf");
    host.write(&file, &(host.read(&file) + "options ro\n\n"));

    arm(&machine, NEW, LIMIT, EXTEND).await.unwrap();
    let trial = host.read("/boot/loader/entries/smartup-trial-boot.conf");
    assert!(trial.contains("initrd /initrd\noptions ro "), "{trial}");
}

#[tokio::test]
async fn an_entry_that_grub_cannot_select_is_no_fallback() {
    let (host, machine) = TestHost::start(Loader::GrubBls);
    assert_eq!(inspect(&machine).await.unwrap().no_fallback(true), None);

    let file = |token: &str| format!("/boot/loader/entries/{token}-{OLD}.conf");
    host.write(&file("38a0"), &host.read(&file("os")));
    machine.fs.remove_file(file("os")).unwrap();

    let setup = inspect(&machine).await.unwrap();
    assert!(setup.no_fallback(true).unwrap().contains("digit"));
}

#[tokio::test]
async fn a_kernel_with_an_unrecognized_entry_gets_no_trial_boot() {
    for loader in [Loader::GrubBls, Loader::SystemdBoot] {
        let (host, machine) = updated(loader).await;
        let file = format!("/boot/loader/entries/os-{NEW}.conf");
        host.write(&file, &format!("image = /vmlinuz-{NEW}\n"));

        let error = arm(&machine, NEW, LIMIT, EXTEND).await.unwrap_err();
        assert!(error.chain().contains("no separate entry"), "{error}");
        assert_eq!(host.reboot(), OLD);
    }
}
