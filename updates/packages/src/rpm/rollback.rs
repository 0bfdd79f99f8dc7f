//! Installs stored packages with rpm(8), which needs no repository and accepts the duplicates that
//! an interruption leaves. dnf and zypper keep their install reasons by package name.
//!
//! rpm cannot install and erase in one command. [`check`] therefore tests both halves, and ignores
//! the problems that the other half solves.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use system::{CommandOutput, Error, Machine, Result};
use updates_api::PackageId;

use super::frontend::Frontend;
use super::vendors::vendor_packages;
use super::{effects, listing};
use crate::output::{check_output, command_error};
use crate::prepare::store;
use crate::rollback::rules::{is_rpm_kernel, outgoing_builds};
use crate::rpm::{installed_packages, remove_recovery_files, with_epoch};
use crate::{Downgrade, Downgrader, PackageFiles, PackageTransaction};

const ACTION: &str = "roll back the packages";
/// The stored files were compared with the installed packages, and their key may have expired.
const DOWNGRADE: &str = "-U --oldpackage --replacepkgs --nosignature";
/// A script that succeeds if the rpm file `$1` is intact and is the origin of the installed build
/// `$2`. Not every download command checks signatures, and the header covers the payload's digest.
const VERIFY_RPM: &str = r#"
installed=$(rpm -q --qf '%{SHA256HEADER}%{SHA1HEADER}' "$2") &&
[ "$installed" = "$(rpm -qp --nosignature --qf '%{SHA256HEADER}%{SHA1HEADER}' "$1")" ] &&
rpm -K --nosignature "$1""#;

#[async_trait(?Send)]
impl<F: Frontend> Downgrader for F {
    async fn offered_sizes(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, u64>> {
        listing::offered_sizes(self, host, builds).await
    }

    async fn download_installed(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<()> {
        let argv = self.redownload_command(host, builds, directory)?;
        check_output(
            "download the installed packages",
            &host.run_monitored(&argv).await?,
        )
    }

    async fn match_files(
        &self,
        _host: &Machine,
        files: Vec<PathBuf>,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, PathBuf>> {
        let identify = |file: PathBuf| {
            let name = file.file_name()?.to_str()?;
            let build = builds
                .iter()
                .find(|build| store::rpm_file_name(build) == name)?;
            Some((build.clone(), file))
        };
        Ok(files.into_iter().filter_map(identify).collect())
    }

    async fn is_original(&self, host: &Machine, build: &PackageId, file: &Path) -> Result<bool> {
        let argv = [
            "sh",
            "-c",
            VERIFY_RPM,
            "sh",
            &file.to_string_lossy(),
            &with_epoch(build),
        ];
        Ok(host.run_monitored(&argv).await?.success())
    }

    async fn present_builds(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        installed_packages(host).await
    }

    async fn check(&self, host: &Machine, changes: &PackageTransaction) -> Result<()> {
        check(host, changes).await
    }

    async fn apply(&self, host: &Machine, downgrade: Downgrade<'_>) -> Result<()> {
        self.restore_marks(host).await?;
        apply(host, downgrade.changes).await
    }

    async fn installed_files(
        &self,
        host: &Machine,
        names: &BTreeSet<&str>,
    ) -> Result<PackageFiles> {
        effects::installed_files(host, names).await
    }

    async fn vendor_builds(
        &self,
        host: &Machine,
        updates: &BTreeSet<PackageId>,
    ) -> Result<BTreeSet<PackageId>> {
        let query = ["rpm", "-qa", "--qf", "%{NAME} %{VENDOR}\\n"];
        let out = host.run_monitored(&query).await?;
        check_output("list installed packages", &out)?;

        let installed: Vec<_> = out
            .stdout
            .lines()
            .filter_map(|line| line.split_once(' '))
            .collect();
        let names = vendor_packages(&installed);
        let builds = updates.iter().filter(|b| names.contains(b.name()));
        Ok(builds.cloned().collect())
    }

    fn keeps_installed(&self, build: &PackageId) -> bool {
        is_rpm_kernel(build)
    }
}

async fn rpm(
    host: &Machine,
    options: &str,
    arguments: impl Iterator<Item = String>,
) -> Result<CommandOutput> {
    let command = std::iter::once("rpm").chain(options.split(' '));
    let argv: Vec<_> = command.map(str::to_owned).chain(arguments).collect();
    host.run_monitored(&argv).await
}

/// Refuses `changes` if they would break a package that remains installed.
async fn check(host: &Machine, changes: &PackageTransaction) -> Result<()> {
    let outgoing = outgoing_builds(changes);
    let files = || changes.packages().map(store::path);

    let mut provided = String::new();
    if !changes.changes.is_empty() {
        let out = rpm(host, &format!("{DOWNGRADE} --test"), files()).await?;
        check_problems(&out, &outgoing, "")?;

        let out = rpm(host, "-qp --nosignature --qf [%{PROVIDENAME}\\n]", files()).await?;
        check_output("read the previous packages", &out)?;
        provided = out.stdout;
    }

    if !changes.removed.is_empty() {
        let out = rpm(host, "-e --test", changes.removed.iter().map(with_epoch)).await?;
        check_problems(&out, &outgoing, &provided)?;
    }
    Ok(())
}

/// Refuses unless each problem concerns an `outgoing` build or a capability in the lines of
/// `provided`. A problem is an indented line such as `lib = 2 is needed by (installed) BUILD`.
fn check_problems(
    out: &CommandOutput,
    outgoing: &BTreeSet<PackageId>,
    provided: &str,
) -> Result<()> {
    let mut problems: Vec<_> = out
        .stderr
        .lines()
        .filter_map(|line| line.strip_prefix('\t'))
        .collect();
    if problems.is_empty() && !out.success() {
        return Err(command_error("test the rollback", out));
    }

    let outgoing: BTreeSet<_> = outgoing
        .iter()
        .flat_map(|p| [p.to_string(), with_epoch(p)])
        .collect();
    problems.retain(|problem| {
        let build = problem.rsplit(' ').next().unwrap_or_default();
        let capability = problem.split(" is needed by ").next().unwrap_or_default();
        !outgoing.contains(build) && !provided.lines().any(|name| name == capability)
    });

    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "rpm rejects the rollback: {}",
        problems.join("; ")
    )))
}

/// Makes changes that have passed [`check`].
async fn apply(host: &Machine, changes: &PackageTransaction) -> Result<()> {
    if !changes.changes.is_empty() {
        let options = format!("{DOWNGRADE} -v --nodeps --replacefiles");
        let out = rpm(host, &options, changes.packages().map(store::path)).await?;
        // A failed script of a bad version must not fail the rollback.
        if !changes.wanted.is_subset(&installed_packages(host).await?) {
            check_output(ACTION, &out)?;
        }
        if let Err(e) = super::scripts::check(host, &out, changes).await {
            tracing::warn!("{}", e.chain());
        }
    }

    // A build whose `%preun` script fails remains installed.
    for options in ["-e -v --nodeps", "-e -v --nodeps --nopreun"] {
        let remaining = &outgoing_builds(changes) & &installed_packages(host).await?;
        if remaining.is_empty() {
            break;
        }
        let out = rpm(host, options, remaining.iter().map(with_epoch)).await?;
        if let Err(e) = check_output(ACTION, &out) {
            tracing::warn!("{}", e.chain());
        }
    }
    remove_recovery_files(host).await
}
