//! Helpers that check the output of package managers and build errors from that output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use system::{CommandOutput, Context as _, Error, Machine, Result, if_found};
use updates_api::PackageId;

use crate::prepare::first_cause::{first_cause, script_failure};

/// Returns an error if the command failed. `action` completes the message "cannot …".
pub(crate) fn check_output(action: &str, out: &CommandOutput) -> Result<()> {
    if out.success() {
        Ok(())
    } else {
        Err(command_error(action, out))
    }
}

pub(crate) fn command_error(action: &str, out: &CommandOutput) -> Error {
    let failure = describe_failure(action, out);
    Error::failed(format!("{failure}: {}", first_cause(out)))
}

/// Describes a failed command without its cause, for example `cannot install (exit code 1)`.
pub(crate) fn describe_failure(action: &str, out: &CommandOutput) -> String {
    let status = out.code.map_or_else(
        || "killed by a signal".to_owned(),
        |code| format!("exit code {code}"),
    );

    format!("cannot {action} ({status})")
}

/// Returns the error for a line of package manager output that cannot be parsed.
pub(crate) fn unexpected_output(subject: &str, line: &str) -> Error {
    Error::failed(format!("cannot parse {subject}: '{line}'"))
}

pub(crate) fn by_name(installed: &BTreeSet<PackageId>) -> BTreeMap<&str, Vec<&PackageId>> {
    let mut names: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for package in installed {
        names.entry(package.name()).or_default().push(package);
    }
    names
}

/// Returns an error if the output reports a failed package scriptlet. rpm reports the failure
/// during the transaction, continues, and can still exit with 0.
pub(crate) fn check_scriptlets(out: &CommandOutput) -> Result<()> {
    let failures: BTreeSet<_> = out
        .stdout
        .lines()
        .chain(out.stderr.lines())
        .filter(|line| is_scriptlet_failure(line))
        .map(|line| {
            let line = line.split("</").next().unwrap_or_default();
            let prefixes = [
                "<message type=\"info\">",
                ">>> [RPM] ",
                "error: ",
                "warning: ",
            ];
            prefixes.iter().fold(line, |rest, prefix| {
                rest.strip_prefix(prefix).unwrap_or(rest)
            })
        })
        .collect();

    if failures.is_empty() {
        return Ok(());
    }
    Err(script_failure(out, &Vec::from_iter(failures).join("; ")))
}

fn is_scriptlet_failure(line: &str) -> bool {
    line.contains("scriptlet failed") || line.starts_with("Non-fatal POST")
}

/// Runs `command` with the `paths`, and returns the `installed` builds that the output names. An
/// owner is `NAME` or `NAME=END_OF_THE_BUILD`. Commas separate owners, and a colon ends an owner.
pub(crate) async fn query_owners(
    host: &Machine,
    command: &[&str],
    paths: &BTreeSet<&str>,
    installed: &BTreeSet<PackageId>,
) -> Result<Vec<PackageId>> {
    let argv: Vec<_> = command.iter().chain(paths).collect();
    // The tools fail if any path has no owner, but still print the other owners.
    let output = host.run_monitored(&argv).await?.stdout;

    let owners: BTreeSet<_> = output
        .lines()
        .flat_map(|line| line.split(", "))
        .filter_map(|owner| owner.split(':').next())
        .map(|owner| owner.split_once('=').unwrap_or((owner, "")))
        .collect();
    let is_owner = |build: &&PackageId| {
        owners
            .iter()
            .any(|(name, end)| build.name() == *name && build.to_string().ends_with(end))
    };
    Ok(installed.iter().filter(is_owner).cloned().collect())
}

/// Returns the text of a file, which is empty if the file does not exist.
pub(crate) fn read_lossy(host: &Machine, path: &Path) -> Result<String> {
    let bytes = if_found(host.fs.read(path)).context(format!("cannot read {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
}

/// Splits `NAME-VERSION-RELEASE` into the name and the rest.
pub(crate) fn split_build(build: &str) -> Option<(String, String)> {
    let (rest, release) = build.rsplit_once('-')?;
    let (name, version) = rest.rsplit_once('-')?;
    Some((name.to_owned(), format!("{version}-{release}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_failed_scriptlets() {
        let error_for = |stdout: &str| {
            let out = CommandOutput {
                code: Some(0),
                stdout: stdout.into(),
                stderr: String::new(),
            };
            check_scriptlets(&out).err().map(|e| e.message)
        };
        let expected =
            "a package script failed: %preun(lab-1-1.noarch) scriptlet failed, exit status 3";
        for line in [
            ">>> [RPM] %preun(lab-1-1.noarch) scriptlet failed, exit status 3",
            "<message type=\"info\">error: %preun(lab-1-1.noarch) scriptlet failed, exit status 3</message>",
            "warning: %preun(lab-1-1.noarch) scriptlet failed, exit status 3",
        ] {
            assert_eq!(error_for(line).as_deref(), Some(expected), "{line}");
        }
        assert_eq!(error_for("Complete!\n"), None);
    }
}
