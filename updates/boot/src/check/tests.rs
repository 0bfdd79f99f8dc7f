use std::collections::BTreeSet;
use std::fs;

use system::Machine;
use tempfile::TempDir;

use super::*;

fn host(files: &[(&str, &str)]) -> (TempDir, Machine) {
    let root = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    let machine = Machine::at(root.path());
    (root, machine)
}

#[test]
fn only_a_required_device_in_fstab_must_exist() {
    for (entry, blocks) in [
        ("/dev/vdz /data ext4 defaults 0 2", true),
        ("UUID=0000 /data", true),
        ("PARTLABEL=gone /data xfs noauto,auto", true),
        ("/srv/disk.img /data ext4 loop", true),
        (r#"LABEL="my\040data" /data ext4 defaults"#, false),
        ("  # /dev/vdz /data ext4 defaults", false),
        ("UUID=0000 /data ext4 defaults,nofail", false),
        ("/dev/sr0 /media/cdrom0 udf,iso9660 user,noauto", false),
        ("/dev/vdz /data ext4 _netdev", false),
        ("/dev/vdz /data ext4 x-systemd.automount", false),
        ("/dev/vdz none swap sw", false),
        ("/dev/root / ext4 defaults", false),
        ("//nas/share /data cifs guest", false),
        ("tmpfs /tmp tmpfs size=1G", false),
    ] {
        let (_root, machine) = host(&[("etc/fstab", entry), (r"dev/disk/by-label/my\x20data", "")]);

        assert_eq!(
            missing_devices(&machine).unwrap().len(),
            usize::from(blocks),
            "{entry}"
        );
    }
}

#[test]
fn the_escapes_of_fstab_are_decoded_once() {
    let (escaped, decoded) = (r"a\040b\011c\012d\134040", "a b\tc\nd\\040");
    let (_root, machine) = host(&[
        ("etc/fstab", &format!("/dev/{escaped} /{escaped} ext4")),
        (&format!("dev/{decoded}"), ""),
    ]);

    assert!(missing_devices(&machine).unwrap().is_empty());
    assert_eq!(
        boot_mount_points(&machine).unwrap(),
        [std::path::Path::new("/").join(decoded)]
    );
}

#[test]
fn the_last_of_auto_and_noauto_decides_about_a_mount_at_boot() {
    for (options, count) in [
        ("noauto,auto", 1),
        ("auto,noauto", 0),
        ("noauto,x-systemd.automount", 1),
    ] {
        let (_root, machine) = host(&[("etc/fstab", &format!("/dev/vdz /data ext4 {options}"))]);

        assert_eq!(
            boot_mount_points(&machine).unwrap().len(),
            count,
            "{options}"
        );
    }
}

#[test]
fn an_unreadable_fstab_is_an_error() {
    let (_root, machine) = host(&[("etc/fstab/file", "")]);

    missing_devices(&machine).unwrap_err();
}

#[tokio::test]
async fn a_required_volume_needs_a_device_and_a_key() {
    // The device is a regular file that also exists for cryptsetup, if cryptsetup is installed.
    for (entry, problem) in [
        ("data /bin/sh none luks", Some("passphrase")),
        ("data /bin/sh", Some("passphrase")),
        ("data /bin/sh /etc/lost.key", Some("passphrase")),
        (
            "data /bin/sh all keyscript=decrypt_keyctl",
            Some("passphrase"),
        ),
        ("mounted /bin/sh none noauto", Some("passphrase")),
        ("data UUID=0000 /etc/data.key", Some("missing device")),
        ("data /bin/sh /etc/data.key", None),
        ("data /bin/sh /key:LABEL=stick", None),
        ("keyed /bin/sh -", None),
        ("data /bin/sh none keyscript=/usr/local/bin/key", None),
        ("data UUID=0000 none luks,nofail", None),
    ] {
        let (_root, machine) = host(&[
            ("etc/crypttab", entry),
            ("etc/fstab", "/dev/mapper/mounted /data ext4 defaults"),
            ("bin/sh", ""),
            ("etc/data.key", ""),
            ("etc/cryptsetup-keys.d/keyed.key", ""),
            ("dev/disk/by-label/stick", ""),
        ]);

        match (&locked_volumes(&machine).await.unwrap()[..], problem) {
            ([], None) => {}
            ([finding], Some(text)) if finding.problem.contains(text) => {}
            (findings, _) => panic!("{entry}: {findings:?}"),
        }
    }
}

#[tokio::test]
async fn a_comment_in_another_encoding_is_no_finding() {
    let (root, machine) = host(&[("etc/fstab", "")]);
    for table in ["etc/fstab", "etc/crypttab"] {
        fs::write(root.path().join(table), b"# Ger\xe4t\n").unwrap();
    }

    assert_eq!(missing_devices(&machine).unwrap(), []);
    assert_eq!(locked_volumes(&machine).await.unwrap(), []);
}

#[tokio::test]
async fn a_key_file_does_not_answer_the_prompt_of_grub() {
    for (script, settings, count) in [
        ("cryptomount -u 12ab", "", 1),
        ("cryptomount -u 12-ab", "GRUB_TPM2_SEALED_KEY=", 1),
        ("cryptomount -u 12ab", "GRUB_TPM2_SEALED_KEY=sealed.tpm", 0),
        ("cryptomount -u 12ab -k /key", "", 0),
        ("cryptomount -u 34cd", "", 0),
    ] {
        let (_root, machine) = host(&[
            ("etc/crypttab", "root UUID=12-ab /key"),
            ("key", ""),
            ("dev/disk/by-uuid/12-ab", ""),
            ("proc/cmdline", "BOOT_IMAGE=/vmlinuz"),
            ("boot/grub/grub.cfg", script),
            ("etc/default/grub", settings),
        ]);

        let findings = locked_volumes(&machine).await.unwrap();
        assert_eq!(findings.len(), count, "{script} {settings}");
    }
}

#[test]
fn a_token_with_a_pin_needs_a_person() {
    let unlocks =
        |tokens| crypttab::unlocks_unattended(&format!("Label: clevis\nTokens:\n{tokens}"));

    assert!(unlocks("  0: clevis\n"));
    assert!(unlocks("  0: systemd-tpm2\n\ttpm2-pin:  false\n"));
    assert!(!unlocks("  0: systemd-tpm2\n\ttpm2-pin:  true\n"));
    assert!(!unlocks("  0: systemd-fido2\n"));
}

#[test]
fn a_dkms_module_counts_only_if_it_is_installed_for_the_kernel() {
    let status = "zfs/2.3.2, 6.1.0-9, x86_64: installed (Original modules exist)\n\
                  drbd, 9.2, 6.1.0-9, x86_64: installed-weak from 6.1.0-8\n\
                  built/1, 6.1.0-9, x86_64: built\n\
                  other/1, 6.1.0-90, x86_64: installed\n\
                  added/1: added\n";

    assert_eq!(
        dkms::installed_modules(status, "6.1.0-9").unwrap(),
        ["drbd", "zfs"].into()
    );
}

#[test]
fn a_missing_grub_device_matters_only_with_grub_for_bios() {
    let database = "Name: grub-pc/install_devices\nValue: /dev/vda, /dev/sdz\n\n\
                    Name: grub-pc/install_devices_disks_changed\nValue: /dev/sdy\n";
    let files = [
        ("boot/grub/i386-pc/core.img", ""),
        ("var/lib/dpkg/info/grub-pc.postinst", ""),
        ("var/cache/debconf/config.dat", database),
        ("dev/vda", ""),
    ];

    let findings = missing_grub_devices(&host(&files).1).unwrap();
    assert!(matches!(&findings[..], [only] if only.problem.contains("/dev/sdz")));
    assert_eq!(missing_grub_devices(&host(&files[1..]).1).unwrap(), []);
}

#[test]
fn the_partition_with_the_kernels_needs_space() {
    for partition in ["boot", "efi"] {
        let (root, machine) = host(&[]);
        // The sparse files are larger than any disk, but use no disk space.
        for release in [&machine.kernel_release(), "old-1", "old-2"] {
            let directory = root.path().join(format!("{partition}/id/{release}"));
            fs::create_dir_all(&directory).unwrap();
            fs::File::create(directory.join("initrd"))
                .unwrap()
                .set_len(1 << 43)
                .unwrap();
        }
        let check = |files, removable: &[&str]| {
            let removable: BTreeSet<_> = removable.iter().map(ToString::to_string).collect();
            missing_space(&machine, files, &removable).unwrap()
        };

        assert!(
            check(BootFiles::Kernel, &["old-1"])[0]
                .problem
                .contains("16777216 MiB required")
        );
        assert_eq!(check(BootFiles::Kernel, &["old-1", "old-2"]), []);
        assert_ne!(check(BootFiles::Kernel, &["old", "old-1"]), []);
        assert!(
            check(BootFiles::Initramfs, &[])[0]
                .problem
                .contains(partition)
        );
        assert_eq!(check(BootFiles::Initramfs, &["old-1"]), []);
        assert_eq!(check(BootFiles::Entry, &[]), []);
    }
}

/// RHEL 10 has `br_netfilter` in kernel-modules-extra, which the kernel does not require
/// (kubernetes/kops, pull request 18724).
#[test]
fn a_module_that_k3s_uses_must_be_loadable_or_built_in() {
    for (built_in, loadable, findings) in [
        ("", "kernel/bridge.ko.xz:", 1),
        ("", "kernel/br_netfilter.ko.xz: kernel/bridge.ko.xz", 0),
        ("kernel/br_netfilter.ko", "", 0),
    ] {
        let (_root, machine) = host(&[
            ("sys/module/br_netfilter/refcnt", "0"),
            ("lib/modules/6.12/modules.builtin", built_in),
            ("lib/modules/6.12/modules.dep", loadable),
        ]);

        assert_eq!(missing_modules(&machine, "6.12").unwrap().len(), findings);
        assert!(
            missing_modules(&machine, "6.12-provider")
                .unwrap()
                .is_empty()
        );
    }
}

#[test]
fn an_unknown_state_of_a_dkms_module_is_an_error() {
    let status = "zfs/2.3, 6.1.0-9, x86_64: Active\n";
    assert!(dkms::installed_modules(status, "6.1.0-9").is_err());
}
