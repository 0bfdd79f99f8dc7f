//! Tracks the builds whose `%post` or `%posttrans` script has failed.

use system::{CommandOutput, Machine, Result};
use updates_api::PackageId;

use super::with_epoch;
use crate::PackageTransaction;
use crate::failed_scripts;
use crate::output::{check_scriptlets, command_error};

/// Fails if `out` reports a failed script, and records the affected builds of `transaction`.
pub(crate) async fn check(
    host: &Machine,
    out: &CommandOutput,
    transaction: &PackageTransaction,
) -> Result<()> {
    let lines = out.stdout.lines().chain(out.stderr.lines());
    let failures: Vec<_> = lines.filter(|l| l.contains("scriptlet failed")).collect();

    // rpm prints `%post(BUILD) scriptlet failed`. The build has an epoch if its package declares one.
    let has_failed = |build: &&PackageId| {
        let names = [format!("({build})"), format!("({})", with_epoch(build))];
        failures
            .iter()
            .any(|line| names.iter().any(|name| line.contains(name)))
    };
    let builds: Vec<_> = transaction.packages().filter(has_failed).collect();
    failed_scripts::record(host, &builds, async |build| install_time(host, build).await).await;

    check_scriptlets(out)
}

pub(crate) async fn failed_builds(host: &Machine) -> Result<Vec<PackageId>> {
    failed_scripts::still_installed(host, async |build| install_time(host, build).await).await
}

async fn install_time(host: &Machine, build: &PackageId) -> Result<Option<String>> {
    let argv = ["rpm", "-q", "--qf", "%{INSTALLTIME}", &with_epoch(build)];
    let out = host.run_monitored(&argv).await?;

    if out.success() {
        Ok(Some(out.stdout))
    } else if out.stdout.contains("is not installed") {
        Ok(None)
    } else {
        Err(command_error(&format!("look up {build}"), &out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PackageChange;

    #[tokio::test]
    async fn a_failed_script_is_reported_until_its_build_is_reinstalled() {
        let root = tempfile::tempdir().unwrap();
        let host = crate::scripted::scripted(root.path(), &[("rpm", "cat time")]);
        host.fs.write("/time", "100").unwrap();

        let builds = ["bad-2-1.noarch", "good-2-1.noarch"].map(|b| b.parse::<PackageId>().unwrap());
        let changes = builds.clone().map(|to| PackageChange { from: None, to });
        let transaction = PackageTransaction {
            changes: changes.into(),
            ..PackageTransaction::default()
        };
        let out = CommandOutput {
            code: Some(0),
            stdout: String::new(),
            stderr: "warning: %post(bad-2-1.noarch) scriptlet failed, exit status 1".into(),
        };

        assert!(check(&host, &out, &transaction).await.is_err());
        assert_eq!(failed_builds(&host).await.unwrap(), builds[..1]);

        host.fs.write("/time", "200").unwrap();
        assert_eq!(failed_builds(&host).await.unwrap(), []);
    }
}
