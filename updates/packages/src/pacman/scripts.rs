//! Finds the failed scripts in the output of pacman, which exits with 0 after such a failure.

use std::path::Path;

use system::{CommandOutput, Machine, Result};
use updates_api::PackageId;

use super::LOCAL;
use super::sources::field;
use crate::failed_scripts;
use crate::prepare::first_cause::script_failure;

/// Fails if `out` reports a failed script or hook, and records the affected `builds`.
pub(super) async fn check(
    host: &Machine,
    out: &CommandOutput,
    builds: &[&PackageId],
) -> Result<()> {
    let failures = script_failures(&out.stdout);
    if failures.is_empty() {
        return Ok(());
    }

    let has_failed = |build: &&PackageId| {
        let step = format!("ing {}: ", build.name());
        failures.iter().any(|failure| failure.contains(&step))
    };
    let failed: Vec<_> = builds.iter().copied().filter(has_failed).collect();
    failed_scripts::record(host, &failed, async |build| install_time(host, build)).await;

    Err(script_failure(out, &failures.join("; ")))
}

pub(super) async fn failed_builds(host: &Machine) -> Result<Vec<PackageId>> {
    failed_scripts::still_installed(host, async |build| install_time(host, build)).await
}

fn install_time(host: &Machine, build: &PackageId) -> Result<Option<String>> {
    let text = build.to_string();
    let entry = text.rsplit_once('.').map_or(&*text, |(entry, _arch)| entry);

    let description = host
        .fs
        .read_text(Path::new(LOCAL).join(entry).join("desc"))?;
    Ok(description.map(|text| field(&text, "%INSTALLDATE%").unwrap_or_default()))
}

/// Returns the script failures in the output of pacman. Each entry starts with the package step or
/// hook that was running.
pub(super) fn script_failures(output: &str) -> Vec<String> {
    let mut step = "pacman";
    let mut failures = Vec::new();
    for line in output.lines() {
        if is_script_failure(line) {
            failures.push(format!("{step}: {}", line.trim_start_matches("error: ")));
        } else if let Some(next) = parse_step(line) {
            step = next;
        }
    }
    failures
}

/// Parses the name of the step that a line of pacman output starts, for example `upgrading bash...`
/// or the hook `( 1/12) Reloading units...`.
fn parse_step(line: &str) -> Option<&str> {
    if let Some(hook) = line.strip_prefix('(') {
        let (count, name) = hook.split_once(") ")?;
        return count.contains('/').then(|| name.trim_end_matches('.'));
    }
    let step = line.strip_suffix("...")?;
    let (verb, name) = step.split_once(' ')?;
    let verbs = [
        "installing",
        "upgrading",
        "reinstalling",
        "downgrading",
        "removing",
    ];
    (verbs.contains(&verb) && !name.contains(' ')).then_some(step)
}

/// Returns true if the line contains the alpm message for a failed script. alpm continues after
/// such a failure.
fn is_script_failure(line: &str) -> bool {
    line.contains("command failed to execute correctly") || line.contains("scriptlet failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_script_is_reported_until_its_build_is_reinstalled() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let install = |name: &str, date: u8| {
            let entry = format!("{LOCAL}/{name}-2-1");
            host.fs.create_dir_all(&entry).unwrap();
            let description = format!("%INSTALLDATE%\n{date}\n");
            host.fs.write(format!("{entry}/desc"), description).unwrap();
            format!("{name}-2-1.any").parse::<PackageId>().unwrap()
        };
        let (bad, good) = (install("bad", 1), install("good", 1));
        let out = CommandOutput {
            code: Some(0),
            stdout: "upgrading good...\nupgrading bad...\n\
                     error: command failed to execute correctly\n"
                .into(),
            stderr: String::new(),
        };

        assert!(check(&host, &out, &[&bad, &good]).await.is_err());
        assert_eq!(failed_builds(&host).await.unwrap(), [bad]);

        install("bad", 2);
        assert_eq!(failed_builds(&host).await.unwrap(), []);
    }
}
