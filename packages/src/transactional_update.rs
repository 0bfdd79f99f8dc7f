//! Package operations with transactional-update(8), which runs zypper on a host with a read-only
//! root file system. Packages are installed into a new snapshot, which the next boot activates. If
//! any step fails, the snapshot is discarded.

use std::collections::BTreeSet;

use engine::{Error, Result};
use updates::PackageName;

use crate::output::{check_output, check_scriptlets};
use crate::{HostAccess, PackageTransaction, rpm, zypper};

/// The command line prefix that runs a command in a new Btrfs snapshot. `--continue` bases the
/// snapshot on the snapshot for the next boot, which preserves pending changes by other tools or
/// users. transactional-update treats any non-zero exit code as a failure, so the wrapper maps
/// informational zypper codes, such as "reboot needed", to 0 (zypper(8), EXIT CODES).
const SNAPSHOT_PREFIX: [&str; 9] = [
    "transactional-update",
    "--quiet",
    "--non-interactive",
    "--continue",
    "run",
    "sh",
    "-c",
    r#""$@"; code=$?; case $code in 102|103|106) exit 0 ;; esac; exit $code"#,
    "sh",
];

/// Downloads packages with `zypper download`, because `zypper install` refuses to run on a
/// transactional host.
pub(crate) async fn download_packages(
    host: &HostAccess,
    requested: &BTreeSet<PackageName>,
) -> Result<()> {
    let out = host
        .run_command(&zypper::download_command(requested))
        .await?;
    check_output("download packages", &out)
}

/// Installs a package transaction into a new Btrfs snapshot, which the next boot activates.
pub(crate) async fn install_transaction(
    host: &HostAccess,
    transaction: &PackageTransaction,
) -> Result<()> {
    let install = zypper::install_command(&transaction.wanted);
    let argv: Vec<_> = SNAPSHOT_PREFIX
        .map(str::to_owned)
        .into_iter()
        .chain(install)
        .collect();
    let out = host.run_command(&argv).await?;
    check_output("install packages into a new Btrfs snapshot", &out)?;
    check_scriptlets(&out)
}

/// Returns all packages that are installed in the snapshot for the next boot.
pub(crate) async fn installed_packages(host: &HostAccess) -> Result<BTreeSet<PackageName>> {
    let next = ["btrfs", "subvolume", "get-default", "/"];
    let out = host.run_command(&next).await?;
    check_output("read the default Btrfs snapshot", &out)?;
    let snapshot = snapshot_of(&out.stdout).ok_or_else(|| {
        Error::failed(format!(
            "cannot parse the output of `btrfs subvolume get-default`: '{}'",
            out.stdout.trim()
        ))
    })?;
    rpm::packages_in_root(host, &format!("/.snapshots/{snapshot}/snapshot")).await
}

/// Parses the snapshot number from a line such as `ID 268 gen 99 top level 266 path
/// @/.snapshots/3/snapshot`.
fn snapshot_of(default: &str) -> Option<u32> {
    let (_, rest) = default.trim().rsplit_once(".snapshots/")?;
    rest.strip_suffix("/snapshot")?.parse().ok()
}

/// Runs `transactional-update rollback last`, so that the next boot starts the previous Btrfs
/// snapshot.
pub(crate) async fn roll_back(host: &HostAccess) -> Result<()> {
    let argv = [
        "transactional-update",
        "--non-interactive",
        "rollback",
        "last",
    ];
    let out = host.run_command(&argv).await?;
    check_output("roll back to the previous Btrfs snapshot", &out)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::PackageChange;
    use crate::host_access::tests::scripted;

    #[test]
    fn parses_the_default_snapshot_number() {
        let stdout = "ID 268 gen 99 top level 266 path @/.snapshots/3/snapshot\n";
        assert_eq!(snapshot_of(stdout), Some(3));
        assert_eq!(snapshot_of("ID 5 (FS_TREE)\n"), None);
    }

    /// A script simulates transactional-update. The script runs the command, and creates a snapshot
    /// only if the command succeeds.
    #[tokio::test]
    async fn keeps_the_snapshot_only_if_zypper_succeeds() {
        let root = tempfile::tempdir().unwrap();
        let tool = r#"while [ "$1" != run ]; do shift; done; shift
if PATH=.:$PATH "$@" >> calls; then touch snapshot; else exit $?; fi"#;
        let zypper = r#"echo "zypper $*"; exit "$(cat code)""#;
        let host = scripted(
            root.path(),
            &[("transactional-update", tool), ("zypper", zypper)],
        );
        let package: PackageName = "lab-good-2-1.noarch".parse().unwrap();
        let transaction = PackageTransaction {
            wanted: [package.clone()].into(),
            changes: [PackageChange {
                from: None,
                to: package,
            }]
            .into(),
            removed: BTreeSet::new(),
        };
        for (code, installs) in [("0", true), ("102", true), ("4", false), ("8", false)] {
            fs::write(root.path().join("code"), code).unwrap();
            let result = install_transaction(&host, &transaction).await;
            let snapshot = fs::remove_file(root.path().join("snapshot")).is_ok();
            assert_eq!((result.is_ok(), snapshot), (installs, installs), "{code}");
        }
        let calls = fs::read_to_string(root.path().join("calls")).unwrap();
        assert!(calls.contains("install --no-recommends"), "{calls}");
        assert!(calls.contains("lab-good.noarch=2-1"), "{calls}");
    }
}
