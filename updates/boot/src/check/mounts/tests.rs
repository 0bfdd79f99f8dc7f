use std::sync::Arc;

use super::*;
use crate::check::test_tools::{Property, Tools};

const DATA: &str = "/var/lib/rancher/k3s";
const DISK: &str = "/mnt/disk ext4 /dev/vdb";
const UNIT_FILE: Property = (
    "/mnt/disk",
    "FragmentPath",
    "/etc/systemd/system/mnt-disk.mount",
);

/// Returns the number of findings for `/etc/kubernetes`, and for a data directory that links to
/// `/mnt/disk/k3s`. Each of `mounts` is a mount point, a type and a source. A bind mount starts with
/// `DIRECTORY=`.
async fn count(mounts: &[&str], fstab: &str, properties: &[Property]) -> Result<usize> {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::at(root.path()).with_commands(Arc::new(Tools(properties.to_vec())));
    let files = &machine.fs;
    for directory in [
        "/dev",
        "/etc/kubernetes",
        "/proc/self",
        "/var/lib/rancher",
        "/mnt/disk/k3s",
        "/srv/pool/k3s",
    ] {
        files.create_dir_all(directory).unwrap();
    }
    files.symlink("/mnt/disk/k3s", DATA).unwrap();
    files.symlink("/mnt/disk", "/link").unwrap();
    files.write("/dev/vdb", "").unwrap();
    files.write("/etc/fstab", fstab).unwrap();

    let mut table = vec!["1 0 8:1 / / rw - ext4 /dev/vda rw".to_owned()];
    for mount in mounts {
        let (point, file_system) = mount.split_once(' ').unwrap();
        let (directory, point) = point.split_once('=').unwrap_or(("/", point));
        table.push(format!("2 1 8:2 {directory} {point} rw - {file_system} rw"));
    }
    files
        .write("/proc/self/mountinfo", table.join("\n"))
        .unwrap();

    let directories = [DATA, "/etc/kubernetes"].map(PathBuf::from);
    let findings = temporary_mounts(&machine, &directories).await?;
    Ok(findings.len())
}

#[tokio::test]
async fn only_a_manual_mount_with_data_is_a_finding() {
    for (mount, expected) in [
        (DISK, 1),
        ("/var/lib/rancher ext4 /dev/vdb", 1),
        ("/mnt/disk/k3s tmpfs tmpfs", 1),
        ("/mnt/disk/k3s/storage/pvc-1 xfs /dev/vdb", 1),
        ("/mnt/disk/k3s/agent/containerd xfs /dev/vdb", 1),
        ("/mnt/disk/k3s-old ext4 /dev/vdb", 0),
        ("/mnt/disk zfs tank/k3s", 0),
        (
            "/mnt/disk/k3s/agent/containerd/tmpmounts/1 ext4 /dev/vda",
            0,
        ),
        (
            "/mnt/disk/k3s/agent/kubelet/pods/1/volumes/a ext4 /dev/vdc",
            0,
        ),
        ("/mnt/disk/k3s/docker/1/merged overlay overlay", 0),
    ] {
        assert_eq!(count(&[mount], "", &[]).await.unwrap(), expected, "{mount}");
    }

    let automounted = ["/mnt autofs /etc/auto.mnt", DISK];
    assert_eq!(count(&automounted, "", &[]).await.unwrap(), 0);
}

#[tokio::test]
async fn the_overlay_of_flatcar_on_etc_needs_no_entry() {
    for (mount, expected) in [
        ("/etc overlay overlay", 0),
        ("/etc ext4 /dev/vdb", 1),
        ("/etc/kubernetes overlay overlay", 1),
    ] {
        assert_eq!(count(&[mount], "", &[]).await.unwrap(), expected, "{mount}");
    }
}

#[tokio::test]
async fn a_directory_that_is_bound_to_itself_needs_no_entry() {
    let entry = "/dev/vdb /mnt/disk ext4";
    for (mounts, expected) in [
        (vec!["/mnt/disk/k3s=/mnt/disk/k3s ext4 /dev/vda"], 0),
        (
            vec![DISK, "/k3s/overlay=/mnt/disk/k3s/overlay ext4 /dev/vdb"],
            0,
        ),
        (vec![DISK, "/other=/mnt/disk/k3s/overlay ext4 /dev/vdb"], 1),
        (
            vec![DISK, "/k3s/overlay=/mnt/disk/k3s/overlay ext4 /dev/vdc"],
            1,
        ),
        (vec![DISK, "/mnt/disk/k3s=/mnt/disk/k3s ext4 /dev/vda"], 1),
    ] {
        let found = count(&mounts, entry, &[]).await;
        assert_eq!(found.unwrap(), expected, "{mounts:?}");
    }
}

#[tokio::test]
async fn an_entry_in_fstab_counts_if_the_boot_activates_the_entry() {
    for (entry, expected) in [
        ("/dev/vdb /mnt/disk ext4 defaults", 0),
        ("/dev/vdb /mnt/disk/ btrfs subvol=k3s,nofail", 0),
        ("/dev/vdb /link ext4", 0),
        ("/dev/vdb /mnt/disk ext4 noauto,x-systemd.automount", 0),
        ("/dev/vdb /mnt/disk ext4 noauto", 1),
        ("/srv/pool/k3s /mnt/disk none bind", 1),
    ] {
        let found = count(&[DISK, "/srv/pool xfs /dev/vdc"], entry, &[]).await;
        assert_eq!(found.unwrap(), expected, "{entry}");
    }
}

#[tokio::test]
async fn a_mount_unit_counts_if_the_boot_starts_the_unit() {
    let enabled = ("/mnt/disk", "WantedBy", "multi-user.target");
    let transient = (
        "/mnt/disk",
        "FragmentPath",
        "/run/systemd/transient/mnt-disk.mount",
    );
    let triggered = ("/mnt/disk", "TriggeredBy", r#""a\\x2db.automount""#);
    let automount = (r"a\x2db.automount", "WantedBy", "local-fs.target");
    let generated = ("/mnt/disk", "SourcePath", "/etc/fstab");
    let outdated = ("/mnt/disk", "NeedDaemonReload", "yes");
    let required = ("/mnt/disk", "RequiredBy", "a.service");
    let graphical = ("/mnt/disk", "WantedBy", "graphical.target");
    let default = ("default.target", "Id", "graphical.target");
    let cycle = ("a.service", "WantedBy", "a.service");

    for (properties, expected) in [
        (vec![UNIT_FILE], 1),
        (vec![UNIT_FILE, enabled], 0),
        (vec![UNIT_FILE, graphical, default], 0),
        (vec![UNIT_FILE, graphical], 1),
        (
            vec![UNIT_FILE, ("/mnt/disk", "WantedBy", "default.target")],
            0,
        ),
        (vec![transient, enabled], 1),
        (vec![UNIT_FILE, triggered], 1),
        (vec![UNIT_FILE, triggered, automount], 0),
        (vec![UNIT_FILE, enabled, generated, outdated], 1),
        (vec![UNIT_FILE, required, cycle], 1),
    ] {
        let found = count(&["/mnt/disk autofs systemd-1", DISK], "", &properties).await;
        assert_eq!(found.unwrap(), expected, "{properties:?}");
    }
}

#[tokio::test]
async fn neither_an_entry_without_its_device_nor_its_unit_counts() {
    let generated = [
        (
            "/mnt/disk",
            "FragmentPath",
            "/run/systemd/generator/mnt-disk.mount",
        ),
        ("/mnt/disk", "SourcePath", "/etc/fstab"),
        ("/mnt/disk", "WantedBy", "local-fs.target"),
    ];

    for (device, expected) in [("/dev/vdb", 0), ("/dev/vdz", 1), ("UUID=gone", 1)] {
        let entry = format!("{device} /mnt/disk ext4 nofail");
        let found = count(&[DISK], &entry, &generated).await;
        assert_eq!(found.unwrap(), expected, "{device}");
    }
}

#[tokio::test]
async fn a_propagated_copy_returns_with_its_original() {
    let mounts = [
        "/mnt/disk ext4 /dev/vda",
        "/mnt/disk/k3s/storage ext4 /dev/vdb",
        "/srv/pool/k3s/storage ext4 /dev/vdb",
        "/srv/pool/unrelated ext4 /dev/vdc",
    ];

    for bind in ["bind", "rbind"] {
        for (point, expected) in [
            ("/mnt/disk/k3s/storage", 0),
            ("/srv/pool/k3s/storage", 0),
            ("/elsewhere", 1),
        ] {
            let fstab = format!("/srv/pool /mnt/disk none {bind}\n/dev/vdb {point} ext4");
            let found = count(&mounts, &fstab, &[]).await;
            assert_eq!(found.unwrap(), expected, "{fstab}");
        }
    }
}

#[tokio::test]
async fn a_nested_export_returns_with_its_share() {
    for (kind, share) in [("nfs4", "nas:/"), ("nfs", "nas:/a/"), ("cifs", "//nas/a/")] {
        let entry = format!("{share} /mnt/disk {kind}");
        for (fstab, export, expected) in [
            (entry.as_str(), "k3s/storage", 0),
            (entry.as_str(), "other", 1),
            ("", "k3s/storage", 2),
        ] {
            let outer = format!("/mnt/disk {kind} {share}");
            let inner = format!("/mnt/disk/k3s/storage {kind} {share}{export}");
            let found = count(&[&outer, &inner], fstab, &[]).await;
            assert_eq!(found.unwrap(), expected, "{inner}");
        }
    }
}

#[tokio::test]
async fn a_blocked_file_system_is_an_error() {
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();
    let block = move || Ok(receiver.recv().is_ok());

    run_detached(Duration::from_millis(10), block)
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_container_keeps_the_mounts_with_which_it_started() {
    for (mounted_at, expected) in [("0", 0), ("90", 0), ("110", 1)] {
        let properties = [
            ("", "Container", ""),
            ("sysinit.target", "ActiveEnterTimestampMonotonic", "100"),
            ("/mnt/disk", "ActiveEnterTimestampMonotonic", mounted_at),
        ];

        assert_eq!(count(&[DISK], "", &properties).await.unwrap(), expected);
        assert_eq!(count(&[DISK], "", &properties[1..]).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn a_failed_query_is_an_error() {
    count(&[DISK], "", &[("", "Error", "")]).await.unwrap_err();

    let root = tempfile::tempdir().unwrap();
    temporary_mounts(&Machine::at(root.path()), &[PathBuf::from(DATA)])
        .await
        .unwrap_err();
}
