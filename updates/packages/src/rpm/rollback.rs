//! Installs stored packages with rpm(8), which needs no repository and accepts the duplicates that
//! an interruption leaves. dnf and zypper keep their install reasons by package name.
//!
//! rpm cannot install and erase in one command. [`check`] therefore tests both halves, and ignores
//! the problems that the other half solves.

use std::collections::BTreeSet;

use system::{CommandOutput, Error, Result};
use updates_api::PackageName;

use super::rules::outgoing_builds;
use crate::output::{check_output, check_scriptlets, command_error};
use crate::prepare::store;
use crate::rpm::{installed_packages, remove_recovery_files, with_epoch};
use crate::{HostAccess, PackageTransaction, zypper};

const ACTION: &str = "roll back the packages";
/// The stored files were compared with the installed packages, and their key may have expired.
const DOWNGRADE: &str = "-U --oldpackage --replacepkgs --nosignature";

async fn rpm(
    host: &HostAccess,
    options: &str,
    arguments: impl Iterator<Item = String>,
) -> Result<CommandOutput> {
    let command = std::iter::once("rpm").chain(options.split(' '));
    let argv: Vec<_> = command.map(str::to_owned).chain(arguments).collect();
    host.run_command(&argv).await
}

/// Refuses `changes` if they would break a package that remains installed.
pub(super) async fn check(host: &HostAccess, changes: &PackageTransaction) -> Result<()> {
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
    outgoing: &BTreeSet<PackageName>,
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
pub(super) async fn apply(host: &HostAccess, changes: &PackageTransaction) -> Result<()> {
    zypper::restore_marks(host).await?;

    if !changes.changes.is_empty() {
        let options = format!("{DOWNGRADE} -v --nodeps --replacefiles");
        let out = rpm(host, &options, changes.packages().map(store::path)).await?;
        // A failed script of a bad version must not fail the rollback.
        if !changes.wanted.is_subset(&installed_packages(host).await?) {
            check_output(ACTION, &out)?;
        }
        if let Err(e) = check_scriptlets(&out) {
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
