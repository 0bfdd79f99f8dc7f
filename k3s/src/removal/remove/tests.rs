use super::*;
use crate::removal::mounts::tests::write_mounts;

fn kept_storage(record: &SetupRecord, fs: &FileSystem) -> BTreeSet<PathBuf> {
    record
        .kept_storage(fs, &record.mount_table(fs).unwrap())
        .unwrap()
}

#[test]
fn a_record_with_a_missing_or_invalid_field_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(directory.path());
    write_mounts(&k3s.fs, &[]);
    let record = SetupRecord::observe(&k3s, &[KUBELET]).unwrap();
    let complete = serde_json::to_value(record).unwrap();
    check_k3s_record(&complete).unwrap();

    for field in complete.as_object().unwrap().keys() {
        let mut damaged = complete.clone();
        damaged[field] = serde_json::json!([1]);
        assert!(check_k3s_record(&damaged).is_err(), "{field}");

        damaged.as_object_mut().unwrap().remove(field);
        assert!(check_k3s_record(&damaged).is_err(), "{field}");
    }
}

#[test]
fn finds_the_paths_added_to_an_existing_data_directory() {
    let directory = tempfile::tempdir().unwrap();
    let fs = &Machine::at(directory.path()).fs;
    let data = Path::new("/data");
    let write = |path: &str| {
        fs.create_dir_all(data.join(path).parent().unwrap())
            .unwrap();
        fs.write(data.join(path), path).unwrap();
    };
    write("agent/images/airgap.tar");
    fs.create_dir_all(data.join("empty")).unwrap();
    let leaves = |path: &Path| directory_leaves(fs, path, &BTreeSet::new()).unwrap();
    let present: BTreeSet<PathBuf> = leaves(data).into_iter().collect();
    assert_eq!(
        present,
        [data.join("agent/images/airgap.tar"), data.join("empty")].into()
    );

    for path in [
        "agent/images/other.tar",
        "agent/kubelet.kubeconfig",
        "server/tls/server-ca.key",
        "server/db/etcd/member/wal/0.wal",
    ] {
        write(path);
    }
    let mut added = added_since(fs, data, &present, &BTreeSet::new()).unwrap();
    added.sort();
    assert_eq!(
        added,
        [
            "agent/images/other.tar",
            "agent/kubelet.kubeconfig",
            "server"
        ]
        .map(|path| data.join(path))
    );
    assert!(leaves(&data.join("none")).is_empty());
}

#[test]
fn directories_that_were_empty_are_kept_without_their_contents() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    let empty = [
        data.join("agent/containerd/snapshots"),
        data.join("server"),
        Path::new(KUBELET).join("pods"),
        PathBuf::from("/var/lib/cni"),
    ];
    let (shared, used) = (Path::new("/shared"), Path::new("/opt/cni"));
    for directory in empty.iter().map(PathBuf::as_path).chain([shared, used]) {
        fs.create_dir_all(directory).unwrap();
    }
    fs.write(used.join("plugin"), "").unwrap();
    let link = root.path().join("var/lib/rancher/k3s/storage");
    std::os::unix::fs::symlink("../../../../shared", link).unwrap();

    let record = SetupRecord::observe(&k3s, &["/var/lib/cni", "/opt/cni"]).unwrap();
    for directory in empty.iter().map(PathBuf::as_path).chain([shared, used]) {
        fs.write(directory.join("new"), "").unwrap();
    }

    let added: BTreeSet<_> = record.added_paths(fs).unwrap().into_iter().collect();
    assert_eq!(
        added,
        BTreeSet::from(empty.map(|directory| directory.join("new")))
    );
}

#[test]
fn the_directories_of_other_software_in_the_data_directory_are_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    let directories = ["backups", "postgres", "server"].map(|name| data.join(name));
    for directory in &directories {
        fs.create_dir_all(directory).unwrap();
    }
    fs.write(data.join("postgres/old"), "").unwrap();

    let record = SetupRecord::observe(&k3s, &[]).unwrap();
    for directory in &directories {
        fs.write(directory.join("new"), "").unwrap();
    }

    assert_eq!(record.added_paths(fs).unwrap(), [data.join("server/new")]);
}

#[test]
fn entries_that_other_software_adds_to_an_existing_data_directory_are_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    fs.create_dir_all(&data).unwrap();

    let record = SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();
    for name in ["database", "server"] {
        fs.create_dir_all(data.join(name)).unwrap();
    }
    fs.write(data.join("notes.txt"), "").unwrap();

    assert_eq!(record.added_paths(fs).unwrap(), [data.join("server")]);
}

#[test]
fn mounted_and_linked_storage_is_reported_as_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    for directory in ["/volumes", "/binaries"] {
        fs.create_dir_all(directory).unwrap();
    }
    fs.create_dir_all(data.join("agent/images")).unwrap();
    fs.create_dir_all(data.join("storage")).unwrap();
    fs.symlink("/volumes", data.join("storage/shared")).unwrap();

    let record = SetupRecord::observe(&k3s, &[]).unwrap();
    fs.symlink("/binaries", data.join("data")).unwrap();
    let table = ["", "/server", "/agent/containerd/tmpmounts/1"]
        .map(|path| format!("2 1 8:2 / {}{path} rw - ext4 /dev/sdb rw", data.display()));
    fs.write("/proc/self/mountinfo", table.join("\n")).unwrap();

    assert_eq!(
        kept_storage(&record, fs),
        BTreeSet::from([
            PathBuf::from("/binaries"),
            data.join("server"),
            PathBuf::from("/volumes")
        ])
    );
}

#[test]
fn a_symlink_that_replaced_an_existing_directory_is_not_followed() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    fs.create_dir_all(data.join("server/db")).unwrap();
    fs.create_dir_all(data.join("storage")).unwrap();
    fs.write(data.join("storage/old"), "").unwrap();

    let record = SetupRecord::observe(&k3s, &[]).unwrap();
    for (name, target) in [("server", "/fast"), ("storage", "/shared")] {
        fs.rename(data.join(name), target).unwrap();
        fs.symlink(target, data.join(name)).unwrap();
    }
    fs.write("/fast/db/new", "").unwrap();
    fs.write("/shared/new", "").unwrap();
    fs.create_dir_all(data.join("agent")).unwrap();

    assert_eq!(record.added_paths(fs).unwrap(), [data.join("agent")]);
}

#[test]
fn the_files_that_a_bind_mount_hid_are_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    let mounts = ["/disk/server", "/disk/storage", "/var/lib/kubelet/pods"].map(PathBuf::from);
    for mount in &mounts {
        fs.create_dir_all(mount).unwrap();
    }
    fs.create_dir_all(data.parent().unwrap()).unwrap();
    fs.symlink("/disk", &data).unwrap();
    fs.write("/disk/storage/visible", "").unwrap();
    write_mounts(fs, &mounts);

    let record = SetupRecord::observe(&k3s, &[]).unwrap();
    fs.create_dir_all(data.join("agent")).unwrap();
    // These files appear when the storage is unmounted.
    write_mounts(fs, &[]);
    for mount in &mounts {
        fs.write(mount.join("hidden"), "").unwrap();
    }

    assert_eq!(record.added_paths(fs).unwrap(), [data.join("agent")]);
}

#[test]
fn a_directory_whose_storage_was_unmounted_is_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &["/", "/var/lib/rancher", KUBELET].map(PathBuf::from));
    let observe = || SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();
    let (mounted, unmounted) = (observe(), observe());
    fs.create_dir_all(data.join("server")).unwrap();
    fs.create_dir_all(Path::new(KUBELET).join("pods")).unwrap();
    assert!(mounted.added_paths(fs).unwrap().contains(&data));

    write_mounts(fs, &[]);

    assert_eq!(
        kept_storage(&unmounted, fs),
        BTreeSet::from([data, PathBuf::from(KUBELET)])
    );
    assert!(unmounted.added_paths(fs).unwrap().is_empty());
}

#[test]
fn the_pod_directory_of_an_earlier_kubelet_is_reported_as_kept() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, pods) = (&k3s.fs, Path::new(KUBELET).join("pods"));
    write_mounts(fs, &[]);
    fs.create_dir_all(&pods).unwrap();
    let unused = SetupRecord::observe(&k3s, &[]).unwrap();
    fs.create_dir_all(pods.join("old")).unwrap();
    let used = SetupRecord::observe(&k3s, &[]).unwrap();

    assert!(kept_storage(&unused, fs).is_empty());
    assert_eq!(kept_storage(&used, fs), BTreeSet::from([pods]));
}

#[test]
fn nested_links_are_reported_as_kept() {
    for name in [
        "agent/containerd",
        "server/cred",
        "server/db",
        "server/db/etcd",
        "server/db/snapshots",
        "server/tls",
    ] {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let (fs, data) = (&k3s.fs, paths::data(&k3s));
        write_mounts(fs, &[]);
        let record = SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();

        let link = data.join(name);
        fs.create_dir_all(link.parent().unwrap()).unwrap();
        fs.create_dir_all("/fast").unwrap();
        fs.symlink("/fast", &link).unwrap();
        write_mounts(fs, &[]);

        assert_eq!(
            kept_storage(&record, fs),
            BTreeSet::from([PathBuf::from("/fast")]),
            "{name}"
        );
    }
}

#[test]
fn unreachable_storage_is_reported_without_an_access() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    fs.create_dir_all(data.join("storage")).unwrap();
    fs.write(data.join("storage/old"), "").unwrap();

    let record = SetupRecord::observe(&k3s, &[]).unwrap();
    fs.symlink("/unreachable", data.join("server")).unwrap();
    write_mounts(fs, &[data.join("storage")]);

    let (mount, link) = (data.join("storage"), data.join("server"));
    let failing = fs.clone().with_interceptor(std::sync::Arc::new(
        move |_: system::Access, path: &Path| {
            if path.starts_with(&mount) || (path.starts_with(&link) && path != link.as_path()) {
                return Err(std::io::Error::other("stale file handle"));
            }
            Ok(())
        },
    ));

    assert_eq!(
        kept_storage(&record, &failing),
        BTreeSet::from([PathBuf::from("/unreachable"), data.join("storage")])
    );
    assert_eq!(record.added_paths(&failing).unwrap(), [data.join("server")]);
}

#[test]
fn linked_manifests_are_reported_without_an_access() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, link) = (&k3s.fs, paths::data(&k3s).join("server/manifests"));
    write_mounts(fs, &[]);
    fs.create_dir_all(link.parent().unwrap()).unwrap();
    fs.symlink("/unreachable", &link).unwrap();
    let record = SetupRecord::observe(&k3s, &[]).unwrap();

    // The target is now a symlink loop, so every access through the link fails.
    fs.symlink("unreachable", "/unreachable").unwrap();
    assert!(fs.is_dir(&link).is_err());

    assert_eq!(
        kept_storage(&record, fs),
        BTreeSet::from([PathBuf::from("/unreachable")])
    );
    assert!(record.added_paths(fs).unwrap().is_empty());
}

#[test]
fn no_recorded_link_is_followed() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    for (name, target) in [
        ("agent/etc", "/etcetera"),
        ("agent/images", "/images"),
        ("server/manifests/app.yaml", "/app"),
    ] {
        let link = data.join(name);
        fs.create_dir_all(link.parent().unwrap()).unwrap();
        fs.symlink(target, &link).unwrap();
        // The target is a symlink loop, so every access through the link fails.
        fs.symlink(target.trim_start_matches('/'), target).unwrap();
    }

    let record = SetupRecord::observe(&k3s, &[]).unwrap();

    assert_eq!(
        kept_storage(&record, fs),
        BTreeSet::from(["/etcetera", "/images"].map(PathBuf::from))
    );
}

#[test]
fn the_list_of_imported_images_is_kept_only_with_the_images() {
    for (name, expected) in [("agent", "{}"), ("agent/images", "")] {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let (fs, link) = (&k3s.fs, paths::data(&k3s).join(name));
        fs.create_dir_all(link.parent().unwrap()).unwrap();
        fs.create_dir_all("/shared/images").unwrap();
        fs.symlink("/shared", &link).unwrap();
        fs.write(paths::imported(&k3s), "{}").unwrap();

        clear_imported_images(&k3s).unwrap();

        let list = fs.read_to_string(paths::imported(&k3s)).unwrap();
        assert_eq!(list, expected, "{name}");
    }
}

#[test]
fn the_mounts_of_other_software_in_a_shared_data_directory_are_ignored() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    let exclusive = SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();
    fs.create_dir_all(&data).unwrap();
    let shared = SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();
    write_mounts(
        fs,
        &[data.clone(), data.join("postgres"), data.join("storage")],
    );

    for (record, names) in [
        (shared, vec!["storage"]),
        (exclusive, vec!["postgres", "storage"]),
    ] {
        let expected: BTreeSet<PathBuf> = names.into_iter().map(|name| data.join(name)).collect();
        assert_eq!(kept_storage(&record, fs), expected);
    }
}

#[test]
fn a_link_that_replaced_the_data_directory_does_not_expose_other_mounts() {
    let root = tempfile::tempdir().unwrap();
    let k3s = K3sHost::at(root.path());
    let (fs, data) = (&k3s.fs, paths::data(&k3s));
    write_mounts(fs, &[]);
    let record = SetupRecord::observe(&k3s, &[paths::DEFAULT_DATA]).unwrap();

    fs.create_dir_all(data.parent().unwrap()).unwrap();
    fs.create_dir_all("/disk").unwrap();
    fs.symlink("/disk", &data).unwrap();
    write_mounts(fs, &["/disk/postgres".into(), "/disk/storage".into()]);

    assert_eq!(
        kept_storage(&record, fs),
        BTreeSet::from([PathBuf::from("/disk/storage")])
    );
}

#[test]
fn finds_only_the_pod_processes_of_k3s() {
    let p = |pid, parent, command: &str| ProcessInfo {
        pid,
        parent,
        command: command.into(),
    };
    let all = [
        p(1, 0, "/sbin/init"),
        p(
            10,
            1,
            "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -address /run/k3s/containerd/containerd.sock",
        ),
        p(11, 10, "/pause"),
        p(12, 10, "nginx"),
        p(13, 12, "nginx: worker"),
        p(
            20,
            1,
            "/usr/bin/containerd-shim-runc-v2 -namespace moby -address /run/containerd/containerd.sock",
        ),
        p(21, 20, "postgres"),
    ];
    let mut found = pod_processes(&all);
    found.sort_unstable();
    assert_eq!(found, [10, 11, 12, 13]);
}

#[test]
fn each_stored_journal_entry_loads_whole() {
    for (sample, data) in integration_formats::journal_data("k3s") {
        sample.assert_part_whole(&data, &SetupRecord::parse(&data).unwrap());
    }
}
