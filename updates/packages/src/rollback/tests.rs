use super::rules::migrates_data;
use super::*;
use crate::scripted::scripted;
use crate::transaction::tests::format_transaction;

fn builds(text: &str) -> BTreeSet<PackageId> {
    text.split_whitespace()
        .map(|b| b.parse().unwrap())
        .collect()
}

/// Parses changes of the forms `OLD>NEW`, `>ADDED` and `REMOVED>`.
fn update(text: &str) -> PackageTransaction {
    let mut update = PackageTransaction::default();
    for (from, to) in text.split(' ').map(|c| c.split_once('>').unwrap()) {
        match to.parse() {
            Ok(to) => update.changes.insert(PackageChange {
                from: from.parse().ok(),
                to,
            }),
            Err(_) => update.removed.insert(from.parse().unwrap()),
        };
    }
    update
}

#[test]
fn leaves_packages_that_were_changed_since() {
    let update = update("aa=1>aa=2 bb=1>bb=2 cc=1>cc=2 dd=1>dd=2 >ee=1 >ff=1");
    let undo = rules::reverse(&update, &builds("aa=2 bb=1 cc=3 ee=1 ff=2"));
    assert_eq!(
        format_transaction(&undo),
        "aa=2 -> aa=1\nbb=1 -> bb=1\n- ee=1"
    );
}

#[test]
fn restores_an_obsoleted_package_but_not_the_oldest_kernel() {
    let update = update("old-1-1.noarch> kernel-1-1.x86_64> >kernel-3-1.x86_64");
    let undo = rules::reverse(&update, &builds("kernel-2-1.x86_64 kernel-3-1.x86_64"));
    assert_eq!(
        format_transaction(&undo),
        "+ old-1-1.noarch\n- kernel-3-1.x86_64"
    );
}

#[test]
fn only_an_additional_kernel_leaves_the_running_kernel_alone() {
    let debian = |changes: &str| only_adds_kernel(&update(changes), "6.1.0-1-amd64");
    let new = "linux-image-amd64=1>linux-image-amd64=2 >linux-image-6.1.0-2-amd64=2";
    assert!(debian(new));
    assert!(debian(&format!("{new} bash=1>bash=2")));
    for other in [
        "linux-image-6.1.0-1-amd64=1>linux-image-6.1.0-1-amd64=2",
        "linux-image-6.1.0-1-amd64=1>",
        ">linux-modules-extra-6.1.0-1-amd64=1",
        "raspberrypi-kernel=1>raspberrypi-kernel=2",
        "zfs-dkms=1>zfs-dkms=2",
        "runc=1>runc=2",
    ] {
        assert!(!debian(&format!("{new} {other}")), "{other}");
    }
    assert!(!debian("linux=1>linux=2"));
    assert!(!debian(
        "linux-image-current-arm=1>linux-image-current-arm=2"
    ));

    let rhel = update("kernel-core-5.14.0-1.el9.x86_64> >kernel-core-5.14.0-3.el9.x86_64");
    assert!(only_adds_kernel(&rhel, "5.14.0-2.el9.x86_64"));
    assert!(!only_adds_kernel(&rhel, "5.14.0-1.el9.x86_64"));
}

#[test]
fn recognizes_the_packages_of_a_kernel() {
    for (package, release) in [
        ("linux-image-6.1.0-N-amd64-unsigned=1", "6.1.0-N-amd64"),
        ("linux-modules-extra-6.8.0-N-generic=1", "6.8.0-N-generic"),
        ("kernel-core-5.14.0-N.el9.x86_64", "5.14.0-N.el9.x86_64"),
        (
            "kernel-default-6.4.0-150600.N.1.x86_64",
            "6.4.0-150600.N-default",
        ),
    ] {
        let package = package.replace('N', "2").parse().unwrap();
        assert!(is_part_of_kernel(&package, &release.replace('N', "2")));
        assert!(!is_part_of_kernel(&package, &release.replace('N', "21")));
    }
}

#[test]
fn distinguishes_database_servers_from_their_clients() {
    let servers = builds(
        "postgresql-17=1 postgresql16-server-1-1.x86_64 MariaDB-server-1-1.x86_64 mysql-server-8.0=1",
    );
    assert!(servers.iter().all(migrates_data));

    let variants = builds("percona-postgresql-17=1 redis7-1-1.x86_64 postgrespro-std-16-server=1");
    assert!(variants.iter().all(migrates_data));

    let others =
        builds("postgresql-client-17=1 libmariadb3=1 mysql-common=1 prometheus-node-exporter=1");
    assert!(!others.iter().any(migrates_data));
}

#[test]
fn a_resumed_installation_keeps_the_original_builds() {
    let mut record = Record::new("0".repeat(16).parse().unwrap(), String::new());
    record.extend(&update("aa=1>aa=2 bb=1>bb=2"));
    record.extend(&update("bb=2>bb=2"));
    assert_eq!(record.transaction, update("aa=1>aa=2 bb=1>bb=2"));
}

#[test]
fn the_status_follows_the_store_and_later_updates() {
    use RecordState::{Available, ManualOnly, Unavailable};

    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let file = std::path::Path::new("/file");
    host.fs.write(file, "0123456789").unwrap();
    for build in builds("aa=2 bb=1 slapd=1") {
        store::add(&host, &build, file).unwrap();
    }

    let mut all = Records::default();
    for (id, text) in [
        ("1", "aa=1>aa=2 bb=1>bb=2"),
        ("2", "aa=2>aa=3"),
        ("3", "slapd=1>slapd=2"),
    ] {
        let mut record = Record::new(id.repeat(16).parse().unwrap(), String::new());
        record.extend(&update(text));
        all.save(&host, &record).unwrap();
    }
    let states = || {
        records(&host)
            .unwrap()
            .iter()
            .map(|r| r.state)
            .collect::<Vec<_>>()
    };
    assert_eq!(states(), [Available, Available, ManualOnly]);

    let needed: Vec<_> = all.needed_builds().collect();
    store::trim(&host, &builds("bb=1"), &needed, 20).unwrap();
    assert_eq!(states(), [Available, Available, ManualOnly]);

    store::trim(&host, &builds(""), &needed, 29).unwrap();
    assert_eq!(states(), [Unavailable, Available, ManualOnly]);
}

#[test]
fn a_rollback_that_crashes_the_host_is_not_resumed_forever() {
    let trigger = RollbackTrigger::ConnectionLost;
    let mut record = Record::new("0".repeat(16).parse().unwrap(), String::new());
    for _ in 0..4 {
        record.admit_attempt(trigger).unwrap();
        record.state = RecordState::Running;
    }

    let refusal = record.admit_attempt(trigger).unwrap_err();
    record.end(Some(&refusal));
    assert!(record.admit_attempt(RollbackTrigger::Controller).is_err());
    assert!(record.admit_attempt(RollbackTrigger::Local).is_ok());
}

#[test]
fn a_missing_file_and_a_database_affect_only_their_own_packages() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    host.fs.write("/file", "").unwrap();
    for build in builds("aa=1 slapd=1") {
        store::add(&host, &build, "/file".as_ref()).unwrap();
    }

    let update = update("aa=1>aa=2 bb=1>bb=2 slapd=1>slapd=2");
    let changes = rules::reverse(&update, &builds("aa=2 bb=2 slapd=2"));
    let record = Record::new("0".repeat(16).parse().unwrap(), "1.0".into());
    let obstacles = record.obstacles(&host, &changes).unwrap();
    let restored = |is_manual| obstacles.omit_from(&changes, is_manual).wanted;
    assert_eq!(restored(false), builds("aa=1"));
    assert_eq!(restored(true), builds("aa=1 slapd=1"));

    let reasons = obstacles.describe();
    assert_eq!(reasons[0], "the host has no package file for bb=1");
    assert!(reasons[1].starts_with("slapd may have migrated data"));
}

#[test]
fn failed_trials_do_not_displace_an_installed_update() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let id = |number: u8| number.to_string().repeat(16).parse().unwrap();

    let mut all = Records::default();
    for number in 0..9 {
        let mut record = Record::new(id(number), String::new());
        if number > 0 {
            record.state = RecordState::Restored;
        }
        all.save(&host, &record).unwrap();
    }
    assert!(all.find(&id(0)).is_ok() && all.find(&id(8)).is_ok() && all.find(&id(4)).is_err());
}

#[test]
fn the_files_since_the_last_boot_stay_as_far_as_the_space_allows() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let file = std::path::Path::new("/file");
    host.fs.write(file, "0123456789").unwrap();
    let boot: updates_api::BootId = "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab".parse().unwrap();

    let mut all = Records::default();
    for number in 0..8 {
        let mut record = Record::new(
            number.to_string().repeat(16).parse().unwrap(),
            String::new(),
        );
        record.installed_in = Some(boot.clone());
        record.extend(&update(&format!("p{number}=1>p{number}=2")));
        store::add(&host, &format!("p{number}=1").parse().unwrap(), file).unwrap();
        all.save(&host, &record).unwrap();
    }

    for (spare, lost) in [(160, 0), (100, 3)] {
        let (groups, extra) = rank_files(
            all.needed_builds().collect(),
            all.needed_since(&boot),
            80,
            spare,
        );
        store::trim(&host, &builds(""), &groups, extra).unwrap();

        let states: Vec<_> = records(&host).unwrap().iter().map(|r| r.state).collect();
        assert_eq!(states[..lost], vec![RecordState::Unavailable; lost]);
        assert_eq!(states[lost..], vec![RecordState::Available; 8 - lost]);
    }
}

/// The firmware of a Raspberry Pi boots the kernel that was last copied to `/boot/firmware`
/// (flash-kernel(8) in Debian 13), and has no menu.
#[tokio::test]
async fn without_a_boot_loader_only_an_added_kernel_is_irreversible() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let changes = update("linux-image-board=1>linux-image-board=2 >linux-image-6.2-rpi=2 >bb=1");
    let upgrade = |change: PackageChange| crate::PackageUpgrade {
        package: change.to,
        installed: change.from,
        published: None,
        download: None,
        security: None,
        requires: Vec::new(),
    };
    let upgrades: Vec<_> = changes.changes.into_iter().map(upgrade).collect();
    assert!(kernel::irreversible(&host, &upgrades).unwrap().is_empty());

    host.fs
        .create_dir_all(format!("/lib/modules/{}/kernel", host.kernel_release()))
        .unwrap();
    assert_eq!(
        kernel::irreversible(&host, &upgrades).unwrap(),
        ["linux-image-6.2-rpi"]
    );
    updates_boot::revert(&host, "6.1-rpi").await.unwrap_err();
}

#[test]
fn without_a_boot_loader_a_kernel_has_a_rollback_only_until_it_runs() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let status = |release: &str| {
        let mut record = Record::new("0".repeat(16).parse().unwrap(), "1.0-rpi".into());
        // Only rpm allows every character of a release in a package name.
        record.extend(&update(&format!(">linux-image-{release}-1-1.noarch")));
        Records::default().save(&host, &record).unwrap();
        records(&host).unwrap().remove(0)
    };
    assert_eq!(status("2.0-rpi").state, RecordState::Available);

    let booted = status(&host.kernel_release());
    assert_eq!(booted.state, RecordState::Unavailable);
    assert!(booted.message.unwrap().contains("boot kernel 1.0-rpi"));
}

#[test]
fn the_other_packages_next_to_an_irreversible_kernel_roll_back() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    let kernel = format!("linux-image-{}-1-1.noarch", host.kernel_release());
    let rollback = PackageTransaction {
        removed: [kernel.as_str(), "tool=1"]
            .map(|name| name.parse().unwrap())
            .into(),
        ..PackageTransaction::default()
    };

    let record = Record::new("0".repeat(16).parse().unwrap(), "1.0-rpi".into());
    let obstacles = record.obstacles(&host, &rollback).unwrap();
    assert_eq!(
        rules::names(&obstacles.omit_from(&rollback, true).removed),
        ["tool"]
    );
}

#[test]
fn secure_boot_keeps_a_boot_loader_that_has_booted() {
    let root = tempfile::tempdir().unwrap();
    let host = scripted(root.path(), &[]);
    host.fs.write("/file", "").unwrap();
    for build in builds("aa=1 loader=1 loki=1 shim-signed=1") {
        store::add(&host, &build, "/file".as_ref()).unwrap();
    }

    let boot = |number: u8| format!("00000000-0000-0000-0000-00000000000{number}");
    let mut record = Record::new("0".repeat(16).parse().unwrap(), String::new());
    record.extend(&update(
        "aa=1>aa=2 loader=1>loader=2 loki=1>loki=2 shim-signed=1>shim-signed=2",
    ));
    record.installed_in = Some(boot(1).parse().unwrap());
    record.roles.boot_loaders.insert("loader".into());
    record.roles.vendor_services.insert("loki".into());

    host.fs.create_dir_all("/proc/sys/kernel/random").unwrap();
    let present = record.transaction.packages().cloned().collect();
    let changes = rules::reverse(&record.transaction, &present);
    let restored = |number, is_manual| {
        let path = "/proc/sys/kernel/random/boot_id";
        host.fs.write(path, boot(number)).unwrap();
        let obstacles = record.obstacles(&host, &changes).unwrap();
        obstacles.omit_from(&changes, is_manual).wanted
    };
    assert_eq!(restored(2, false), builds("aa=1 loader=1 shim-signed=1"));

    let variables = "/sys/firmware/efi/efivars";
    let secure_boot = format!("{variables}/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c");
    host.fs.create_dir_all(variables).unwrap();
    host.fs.write(secure_boot, [6_u8, 0, 0, 0, 1]).unwrap();
    assert_eq!(restored(1, false), builds("aa=1 loader=1 shim-signed=1"));
    assert_eq!(restored(2, false), builds("aa=1"));
    assert_eq!(restored(2, true), builds("aa=1 loki=1"));
}

#[test]
fn a_failed_preparation_affects_the_builds_that_need_it() {
    let update = update("aa=1>aa=2 bb=1>bb=2 >cc=1 dd=1>");
    let affected = |failed: Result<&str>| {
        let failed = failed.map(|build| [(build.parse().unwrap(), String::new())].into());
        let builds = ready::affected_builds(&update, &failed).into_keys();
        builds.collect::<BTreeSet<_>>()
    };

    let all = builds("aa=2 bb=2 cc=1");
    assert_eq!(affected(Ok("bb=1")), builds("bb=2"));
    assert_eq!(affected(Ok("dd=1")), all);
    assert_eq!(affected(Err(Error::failed("the disk is full"))), all);
}
