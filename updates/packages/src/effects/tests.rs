use super::*;

#[test]
fn scripts_and_files_show_what_a_package_writes_to_boot() {
    use BootFiles::{Entry, Initramfs, Kernel, Loader};

    for (paths, scripts, expected) in [
        ("", "activate-noawait update-initramfs", Some(Initramfs)),
        (
            "",
            "dpkg-trigger --no-await update-initramfs",
            Some(Initramfs),
        ),
        ("", "true && /usr/sbin/update-initramfs -u", Some(Initramfs)),
        ("", "dracut -f --kver \"$(uname -r)\"", Some(Initramfs)),
        ("", "touch /run/regenerate-initrd/all", Some(Initramfs)),
        ("", "Exec = /usr/bin/mkinitcpio-install", Some(Initramfs)),
        ("", "update-grub || true", Some(Entry)),
        ("/boot/efi/EFI/tool.efi", "", Some(Loader)),
        ("/boot/vmlinuz-7.1-custom", "", Some(Kernel)),
        ("/usr/lib/modules/7.1-custom/vmlinuz", "", Some(Kernel)),
        ("/boot\n/boot/\n/usr/share/doc/dracut", "", None),
        ("", "# update-initramfs -u\necho run dracut", None),
        ("", "rm -f /etc/dracut.conf.d/old.conf", None),
    ] {
        let found = PackageEffects::of(paths, scripts).boot_files;
        assert_eq!(found.last(), expected.as_ref(), "{paths}{scripts}");
    }
}

#[test]
fn scripts_show_the_services_that_a_package_interrupts() {
    let paths = "/usr/lib/systemd/system/\n/usr/lib/systemd/system/own.service\n\
                 /usr/lib/systemd/system/own@.service\n/usr/lib/systemd/system/own.timer";
    for (script, expected) in [
        (
            "deb-systemd-invoke $_dh_action 'a.service' 'b.timer' >/dev/null",
            "a.service",
        ),
        (
            "invoke-rc.d --skip-systemd-native a stop || exit 1",
            "a.service",
        ),
        (
            "if true; then /bin/systemctl try-restart a \\\n b; fi",
            "a.service b.service",
        ),
        (
            "/usr/lib/systemd/systemd-update-helper mark-restart-system-units a.service",
            "a.service",
        ),
        ("/etc/init.d/a condrestart", "a.service"),
        ("systemctl restart \"${UNIT}\"", "UNIT.service own.service"),
        ("systemctl restart $unit", "own.service"),
        ("deb-systemd-invoke start a.service; systemctl reload a", ""),
        (
            "# systemctl restart a\necho \"run systemctl restart a\"",
            "",
        ),
    ] {
        let found = PackageEffects::of(paths, script).restarted_services;
        let found: Vec<_> = found.iter().map(ServiceName::as_str).collect();
        assert_eq!(found.join(" "), expected, "{script}");
    }
}

#[test]
fn a_package_with_kernel_modules_is_disruptive() {
    for (path, expected) in [
        ("/lib/modules/7.1/extra/nic.ko", true),
        ("/usr/lib/modules/7.1/extra/nic.ko.zst", true),
        ("/usr/src/nic-2/dkms.conf", true),
        ("/usr/lib/modules/7.1/build", false),
        ("/usr/lib/modules-load.d/nic.conf", false),
    ] {
        assert_eq!(
            PackageEffects::of(path, "").is_disruptive,
            expected,
            "{path}"
        );
    }
}
