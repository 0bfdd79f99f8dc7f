//! Remembers the state in which firewalld last had all required rules.
//!
//! firewalld runs a polkit check for each D-Bus call, which is a large part of the cost of an
//! unchanged `apply`. The runtime configuration is visible in the kernel, and the permanent
//! configuration is stored in files. If neither has changed, the calls have the same result.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use sha2::{Digest as _, Sha256};
use system::{Machine, encode_hex};

use crate::FirewallRules;

/// The path of the file with the fingerprint of the last state in which firewalld had all required
/// rules. A dry run also writes this file, so the file must be in `/run`.
pub const VERIFIED_RECORD: &str = "/run/smartup-firewalld.verified";
/// The directories that define the permanent zones and services (firewalld(1)).
const CONFIG_DIRECTORIES: [&str; 3] = [
    "/etc/firewalld",
    "/usr/lib/firewalld/zones",
    "/usr/lib/firewalld/services",
];
/// The number of directory levels that are scanned for firewalld's configuration files. The deepest
/// file that firewalld reads is `zones/ZONE/FILE.xml`.
const MAX_DEPTH: usize = 3;
/// The minimum time since the last change of a firewalld configuration file before a fingerprint is
/// recorded. firewalld reads an edited file only after 5 s. Until then, its replies describe the
/// old file.
const REREAD_DELAY: Duration = Duration::from_secs(10);

/// The path, size and ctime that identify one version of a firewalld configuration file. Unlike the
/// mtime, no process can set the ctime.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FileStamp {
    path: PathBuf,
    size: u64,
    /// The time of the file's last status change (ctime), as the time since the Unix epoch.
    changed: Duration,
}

/// A digest of everything that decides whether firewalld lacks a required rule.
#[derive(Debug)]
pub(crate) struct Fingerprint {
    digest: String,
    /// True if no configuration file changed within the last 10 s, so firewalld has read the latest
    /// version of each file.
    is_settled: bool,
}

impl Fingerprint {
    /// Returns the fingerprint of this host's firewalld state. `subnets` are the subnets of the
    /// node's interface, and `kernel_rules` is the listing of firewalld's nftables table. Call this
    /// function before querying firewalld over D-Bus.
    pub(crate) fn of_host(
        machine: &Machine,
        rules: &FirewallRules,
        subnets: &[IpNet],
        kernel_rules: &str,
    ) -> Self {
        let files = file_stamps(machine, &CONFIG_DIRECTORIES.map(Path::new));
        let now = machine.now().as_duration().unsigned_abs();
        Self::new(rules, subnets, kernel_rules, &files, now)
    }

    fn new(
        rules: &FirewallRules,
        subnets: &[IpNet],
        kernel_rules: &str,
        files: &[FileStamp],
        now: Duration,
    ) -> Self {
        let required = [rules.required_rules(), rules.implicit_public_rules()];
        let interface = rules.interface.as_str();
        // If the debug format changes, the only effect is one more round of queries.
        let inputs = format!("{required:?} {interface} {subnets:?} {files:?}\n{kernel_rules}");
        Self {
            digest: encode_hex(&Sha256::digest(inputs)),
            is_settled: files
                .iter()
                .all(|file| now.abs_diff(file.changed) >= REREAD_DELAY),
        }
    }

    /// Returns true if an earlier check recorded this fingerprint, which means that firewalld had
    /// all required rules in the same state.
    pub(crate) fn is_verified(&self, machine: &Machine) -> bool {
        machine
            .fs
            .read_to_string(VERIFIED_RECORD)
            .is_ok_and(|digest| digest == self.digest)
    }

    /// Records that firewalld has all required rules in this state. Records nothing within 10 s
    /// after a change of a file. Ignores errors, because the record only saves time.
    pub(crate) fn mark_verified(&self, machine: &Machine) {
        if self.is_settled {
            _ = machine.fs.write(VERIFIED_RECORD, &self.digest);
        }
    }
}

/// Returns the path, size and ctime of each file and subdirectory below `directories`, sorted by
/// path. Follows symbolic links, like firewalld.
fn file_stamps(machine: &Machine, directories: &[&Path]) -> Vec<FileStamp> {
    let mut stamps = Vec::new();
    for directory in directories {
        collect_stamps(machine, directory, MAX_DEPTH, &mut stamps);
    }
    stamps.sort();
    stamps
}

/// Appends the stamps of the entries in `directory`, down to `depth` levels. Subdirectories are
/// included, because the ctime of a directory shows when a file was deleted.
fn collect_stamps(machine: &Machine, directory: &Path, depth: usize, stamps: &mut Vec<FileStamp>) {
    for path in machine.fs.entries(directory).unwrap_or_default() {
        let Ok(metadata) = machine.fs.metadata(&path) else {
            continue;
        };
        if metadata.is_dir() && depth > 1 {
            collect_stamps(machine, &path, depth - 1, stamps);
        }
        let seconds = u64::try_from(metadata.ctime()).unwrap_or_default();
        let nanoseconds = u32::try_from(metadata.ctime_nsec()).unwrap_or_default();
        stamps.push(FileStamp {
            path,
            size: metadata.len(),
            changed: Duration::new(seconds, nanoseconds),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use config::Role;

    use super::*;
    use crate::requirements::tests::allowing;

    struct Inputs {
        rules: FirewallRules,
        subnets: Vec<IpNet>,
        kernel_rules: &'static str,
        files: Vec<FileStamp>,
    }

    impl Inputs {
        fn example() -> Self {
            Self {
                rules: allowing(Role::Agent, &[], &[]),
                subnets: vec!["10.0.0.0/24".parse().unwrap()],
                kernel_rules: "tcp dport 10250 accept",
                files: vec![FileStamp {
                    path: "/etc/firewalld/zones/public.xml".into(),
                    size: 300,
                    changed: Duration::from_secs(100),
                }],
            }
        }

        fn at(&self, second: u64) -> Fingerprint {
            let now = Duration::from_secs(second);
            let (rules, files) = (&self.rules, &self.files);
            Fingerprint::new(rules, &self.subnets, self.kernel_rules, files, now)
        }
    }

    #[test]
    fn a_change_of_any_input_invalidates_the_record() {
        let directory = tempfile::tempdir().unwrap();
        let machine = Machine::at(directory.path());
        machine.fs.create_dir_all("/run").unwrap();
        assert!(!Inputs::example().at(200).is_verified(&machine));
        Inputs::example().at(200).mark_verified(&machine);
        assert!(Inputs::example().at(300).is_verified(&machine));

        let changes: [fn(&mut Inputs); 8] = [
            |inputs| inputs.rules = allowing(Role::Agent, &["9100/tcp"], &[]),
            |inputs| inputs.rules.interface = "bond7".parse().unwrap(),
            |inputs| inputs.subnets.clear(),
            |inputs| inputs.kernel_rules = "",
            |inputs| inputs.files.clear(),
            |inputs| inputs.files[0].path.set_file_name("work.xml"),
            |inputs| inputs.files[0].size += 1,
            |inputs| inputs.files[0].changed += Duration::from_nanos(1),
        ];
        for (index, change) in changes.iter().enumerate() {
            let mut inputs = Inputs::example();
            change(&mut inputs);
            assert!(!inputs.at(300).is_verified(&machine), "change {index}");
        }
    }

    #[test]
    fn nothing_is_recorded_until_firewalld_has_read_a_changed_file() {
        let directory = tempfile::tempdir().unwrap();
        let machine = Machine::at(directory.path());
        machine.fs.create_dir_all("/run").unwrap();
        Inputs::example().at(109).mark_verified(&machine);
        assert!(!machine.fs.exists(VERIFIED_RECORD).unwrap());
        Inputs::example().at(110).mark_verified(&machine);
        assert!(machine.fs.exists(VERIFIED_RECORD).unwrap());
    }

    #[test]
    fn the_stamps_cover_nested_and_linked_files() {
        let directory = tempfile::tempdir().unwrap();
        let [config, target, missing] =
            ["config", "target", "missing"].map(|name| directory.path().join(name));
        fs::create_dir(&config).unwrap();
        fs::create_dir_all(target.join("public")).unwrap();
        fs::write(target.join("public/ports.xml"), "<zone/>").unwrap();
        std::os::unix::fs::symlink(&target, config.join("zones")).unwrap();

        let stamps = file_stamps(&Machine::local(), &[config.as_path(), missing.as_path()]);
        let paths: Vec<_> = stamps.iter().map(|stamp| stamp.path.clone()).collect();
        let expected = ["zones", "zones/public", "zones/public/ports.xml"];
        assert_eq!(paths, expected.map(|name| config.join(name)));
        assert_eq!(stamps[2].size, 7);
        assert!(!stamps[2].changed.is_zero());
    }
}
