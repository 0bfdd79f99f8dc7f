use std::sync::Arc;

use tempfile::TempDir;

use super::*;
use crate::check::test_tools::{Property, Tools};

/// A path and the content of the file. The content `MASK` creates a link to `/dev/null`.
type File = (&'static str, &'static str);

const MASK: &str = "/dev/null";
const ENTRY: File = ("/etc/fstab", "/swap.img none swap sw 0 0");
const TARGET_MASK: File = ("/etc/systemd/system/swap.target", MASK);
const GENERATOR: File = (ZRAM_GENERATOR, "");
const VENDOR_ZRAM: File = (ZRAM_CONFIGS[0], "[zram0]\nzram-size = min(ram, 8192)\n");
const UNIT: &str = "swap.img.swap";

fn host(files: &[File], properties: Vec<Property>) -> (TempDir, Machine) {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::at(root.path()).with_commands(Arc::new(Tools(properties)));
    for &(path, content) in [(MASK, ""), ("/swap.img", "")].iter().chain(files) {
        let directory = Path::new(path).parent().unwrap();
        machine.fs.create_dir_all(directory).unwrap();
        if content == MASK {
            machine.fs.symlink(MASK, path).unwrap();
        } else {
            machine.fs.write(path, content).unwrap();
        }
    }
    (root, machine)
}

/// Returns the findings on a host on which no swap has been active since the boot.
async fn findings(files: &[File]) -> Vec<BootProblem> {
    let units = [UNIT, "dev-sda3.swap", "dev-zram0.swap", "dev-zram1.swap"];
    let never = units.map(|unit| (unit, "InactiveEnterTimestampMonotonic", "0"));
    let (_root, machine) = host(files, never.to_vec());
    swap_at_boot(&machine, "kubelet.service").await.unwrap()
}

#[tokio::test]
async fn an_entry_in_fstab_counts_if_systemd_would_activate_it() {
    for (files, expected) in [
        (vec![], 0),
        (vec![ENTRY], 1),
        (vec![("/etc/fstab", "/swap.img swap swap nofail")], 1),
        (vec![("/etc/fstab", "#/swap.img none swap sw")], 0),
        (vec![("/etc/fstab", "/swap.img none swap noauto")], 0),
        (vec![("/etc/fstab", "UUID=gone none swap sw")], 0),
        (vec![("/etc/fstab", "/swap.img /data ext4 loop")], 0),
        (vec![ENTRY, TARGET_MASK], 0),
        (vec![ENTRY, ("/etc/systemd/system/swap.img.swap", MASK)], 0),
        (vec![ENTRY, ("/proc/cmdline", "ro systemd.swap=0\n")], 0),
        (vec![ENTRY, ("/proc/cmdline", "ro systemd.swap=1\n")], 1),
        (vec![ENTRY, ("/run/systemd/container", "lxc")], 0),
    ] {
        assert_eq!(findings(&files).await.len(), expected, "{files:?}");
    }
}

#[tokio::test]
async fn a_finding_names_the_swap_and_the_command() {
    assert_eq!(
        findings(&[ENTRY]).await,
        [BootProblem {
            problem: "the next boot would activate the swap /swap.img in /etc/fstab, and the \
                      kubelet does not start with swap"
                .into(),
            remedy: "run `systemctl mask swap.target`, or set failSwapOn to false in the \
                     kubelet's configuration"
                .into(),
        }]
    );

    let link = "/etc/systemd/system/multi-user.target.wants/dev-sda3.swap";
    let found = findings(&[(link, ""), TARGET_MASK]).await;
    assert!(
        found[0]
            .remedy
            .contains("`systemctl disable 'dev-sda3.swap'`")
    );
}

#[tokio::test]
async fn an_enabled_unit_or_a_discovered_partition_counts() {
    for link in [
        "/etc/systemd/system/swap.target.wants/dev-sda3.swap",
        "/etc/systemd/system/swap.target.requires/dev-sda3.swap",
        "/run/systemd/generator.late/swap.target.wants/dev-sda3.swap",
    ] {
        assert_eq!(findings(&[(link, "")]).await.len(), 1, "{link}");
        assert_eq!(findings(&[(link, ""), TARGET_MASK]).await, [], "{link}");
    }

    let not_enabled = ("/etc/systemd/system/dev-sda3.swap", "[Swap]");
    assert_eq!(findings(&[not_enabled]).await, []);
}

#[tokio::test]
async fn zram_counts_if_the_generator_would_create_swap() {
    let own = ZRAM_CONFIGS[2];
    let drop_in = "/etc/systemd/zram-generator.conf.d/more.conf";
    for (file, expected) in [
        (("/etc/hostname", "h1"), 1),
        ((own, ""), 0),
        ((own, MASK), 0),
        ((own, "# [zram0]"), 0),
        ((own, "[zram0]\nmount-point = /tmp"), 0),
        ((own, "[zram0]\nfs-type = ext4"), 0),
        ((own, "[zram0]\n#fs-type = ext4"), 1),
        ((drop_in, "[zram0]\nzram-size = 0"), 0),
        ((drop_in, "[zram1]"), 2),
        ((ZRAM_GENERATOR_MASK, MASK), 0),
        (("/proc/cmdline", "systemd.zram=0"), 0),
        (TARGET_MASK, 0),
    ] {
        let found = findings(&[GENERATOR, VENDOR_ZRAM, file]).await;
        assert_eq!(found.len(), expected, "{file:?}");
    }

    assert_eq!(findings(&[GENERATOR]).await, []);
    assert_eq!(findings(&[VENDOR_ZRAM]).await, []);
}

#[tokio::test]
async fn only_swap_that_the_boot_itself_turns_off_stays_off() {
    let booted = ("multi-user.target", "ActiveEnterTimestampMonotonic", "100");
    let by_script = (UNIT, "InactiveEnterTimestampMonotonic", "90");
    let by_hand = (UNIT, "InactiveEnterTimestampMonotonic", "110");
    let before_kubelet = (
        "kubelet.service",
        "ExecStartPre",
        "{ path=/sbin/swapoff ; argv[]=/sbin/swapoff -a }",
    );

    for (properties, expected) in [
        (vec![booted, by_script], 0),
        (vec![booted, by_hand], 1),
        (vec![booted, by_hand, before_kubelet], 0),
        (vec![booted, by_script, (UNIT, "ActiveState", "active")], 1),
    ] {
        let (_root, machine) = host(&[ENTRY], properties.clone());
        let found = swap_at_boot(&machine, "kubelet.service").await.unwrap();
        assert_eq!(found.len(), expected, "{properties:?}");
    }
}

#[tokio::test]
async fn a_failed_query_is_an_error_only_on_a_host_with_swap() {
    for (files, fails) in [(vec![ENTRY], true), (vec![], false)] {
        let (_root, machine) = host(&files, vec![("", "Error", "")]);
        let found = swap_at_boot(&machine, "kubelet.service").await;
        assert_eq!(found.is_err(), fails);
    }
}

#[test]
fn a_unit_has_the_escaped_name_of_its_device() {
    for (path, unit) in [
        ("/swap.img", UNIT),
        ("/.swap", r"\x2eswap.swap"),
        ("/dev/mapper/vg-swap_1", r"dev-mapper-vg\x2dswap_1.swap"),
    ] {
        assert_eq!(unit_name(path), unit);
    }
}

#[test]
fn the_settings_include_the_masks_but_no_other_units() {
    let mask = "/etc/systemd/system/dev-sda3.swap";
    let service = "/etc/systemd/system/cron.service";
    let (_root, machine) = host(&[(mask, MASK), (service, "")], Vec::new());

    let paths = swap_settings(&machine);
    assert!(paths.contains(&mask.into()) && !paths.contains(&service.into()));
}
