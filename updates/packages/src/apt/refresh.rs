//! Refreshes the package indexes, and attributes each failure to a repository.

use std::collections::BTreeMap;

use system::{Machine, Result};

use crate::UnreachableRepository;
use crate::apt::{LISTS_LOCK, apt_command};
use crate::output::command_error;
use crate::prepare::locks::{LOCK_TIMEOUT, first_locked, wait_for_lock};

/// Refreshes the metadata of all repositories, and returns the unreachable or rejected
/// repositories. apt keeps the cached metadata of such a repository.
pub(crate) async fn refresh_repositories(host: &Machine) -> Result<Vec<UnreachableRepository>> {
    wait_for_lock(host, || first_locked(host, &[LISTS_LOCK]), LOCK_TIMEOUT).await?;
    // Without `Error-Mode=any`, apt reports only some failures as errors. Older apt versions do not
    // support the option.
    let update = apt_command(&["-o", "APT::Update::Error-Mode=any", "update"], []);
    let out = host.run_monitored(&update).await?;
    let mut unreachable = parse_unreachable(&out.stderr);
    let reached_any = reached_any_repository(&out.stdout);

    if !unreachable.is_empty() && !reached_any {
        return Err(UnreachableRepository::all(&unreachable));
    }
    if unreachable.is_empty() && !out.success() {
        let error = command_error("refresh the package repositories", &out);
        if !reached_any {
            return Err(error);
        }
        // An error such as a failed hook leaves the indexes usable.
        unreachable.push(UnreachableRepository {
            name: "apt-get update".to_owned(),
            reason: format!("{}; run `apt-get update` on the host", error.message),
        });
    }
    Ok(unreachable)
}

/// Returns the first error of each repository in the stderr of `apt-get update`. The list can
/// include a working repository, because apt also skips the other ports of an unreachable host
/// (`integration/findings/apt-dead-port-takes-host-along.sh`).
fn parse_unreachable(stderr: &str) -> Vec<UnreachableRepository> {
    let mut failures: Vec<_> = stderr.lines().filter_map(parse_failure).collect();
    failures.dedup_by(|a, b| a.name == b.name);
    failures
}

fn parse_failure(line: &str) -> Option<UnreachableRepository> {
    let (level, text) = line.split_once(": ")?;
    let (name, reason) = if let Some(rest) = text.strip_prefix("Failed to fetch ") {
        rest.split_once("  ")?
    } else if level != "E" {
        return None;
    } else if let Some(("The repository" | "Repository", rest)) = text.split_once(" '") {
        rest.split_once("' ")?
    } else {
        (text.split(' ').find(|word| word.contains(":/"))?, text)
    };
    Some(UnreachableRepository {
        name: name.to_owned(),
        reason: format!(
            "{}; {}",
            reason.trim_matches([' ', '.', ':']),
            remedy(reason)
        ),
    })
}

fn remedy(reason: &str) -> &'static str {
    let mentions = |words: &[&str]| words.iter().any(|word| reason.contains(word));
    if mentions(&["changed its 'Codename'"]) {
        "the suite now refers to another release, so name the host's release by its codename in /etc/apt"
    } else if mentions(&["changed its"]) {
        "if you trust the change, run `apt-get update --allow-releaseinfo-change` on the host"
    } else if mentions(&["signature", "signed", "sqv"]) {
        "verify the repository's signing key, and install the key on the host"
    } else if mentions(&["is expired", "not valid yet"]) {
        "check the host's clock and the mirror"
    } else if mentions(&["Proxy Authentication Required"]) {
        "correct the user name and password of the proxy in /etc/environment, /etc/profile.d or /etc/apt"
    } else if mentions(&["resolving", "Could not resolve"]) {
        "check DNS, set a required proxy in /etc/environment, or correct the repository in /etc/apt"
    } else {
        "check the connection, or correct the repository in /etc/apt"
    }
}

/// Returns true if `apt-get update` reached at least one repository. A download succeeded if the
/// last line with that item number is `Hit:3 …` or `Get:3 …`.
fn reached_any_repository(stdout: &str) -> bool {
    let mut last = BTreeMap::new();
    for line in stdout.lines() {
        let outcome = line
            .split_once(' ')
            .and_then(|(word, _)| word.split_once(':'));
        if let Some((outcome @ ("Hit" | "Get" | "Ign" | "Err"), number)) = outcome {
            last.insert(number, outcome);
        }
    }
    last.values()
        .any(|outcome| ["Hit", "Get"].contains(outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unreachable_repositories() {
        let stderr = "E: Failed to fetch http://127.0.0.1:9/dists/gone/InRelease  Unable to connect to 127.0.0.1:9:\n\
            E: The repository 'file:/srv/empty stable Release' does not have a Release file.\n\
            E: Repository 'http://vendor stable InRelease' changed its 'Origin' value from 'A' to 'B'\n\
            E: Repository 'http://vendor stable InRelease' changed its 'Label' value from 'A' to 'B'\n\
            N: Repository 'http://debian stable InRelease' changed its 'Suite' value from 'A' to 'B'\n\
            E: Release file for http://old/InRelease is expired (invalid since 1d).\n\
            E: Some index files failed to download. They have been ignored, or old ones used instead.\n";
        let found: Vec<_> = parse_unreachable(stderr)
            .into_iter()
            .map(|r| format!("{} | {}", r.name, r.reason))
            .collect();
        insta::assert_snapshot!(found.join("\n"), @r"
        http://127.0.0.1:9/dists/gone/InRelease | Unable to connect to 127.0.0.1:9; check the connection, or correct the repository in /etc/apt
        file:/srv/empty stable Release | does not have a Release file; check the connection, or correct the repository in /etc/apt
        http://vendor stable InRelease | changed its 'Origin' value from 'A' to 'B'; if you trust the change, run `apt-get update --allow-releaseinfo-change` on the host
        http://old/InRelease | Release file for http://old/InRelease is expired (invalid since 1d); check the host's clock and the mirror
        ");
        assert!(remedy("Temporary failure resolving 'mirror'").contains("proxy"));
        assert!(remedy("407  Proxy Authentication Required").contains("password"));
        assert!(parse_unreachable("E: Could not get lock /var/lib/apt/lists/lock\n").is_empty());

        let failed = "Ign:1 http://127.0.0.1:9 gone InRelease\nErr:1 http://127.0.0.1:9 gone InRelease\n  Could not connect\n";
        assert!(!reached_any_repository(failed));
        assert!(reached_any_repository(&format!(
            "{failed}Hit:2 http://mirror bookworm InRelease\nReading package lists...\n"
        )));
        // apt 2.6 prints `Get` for a local file before detecting that the file is missing.
        let local = "Get:2 file:/srv/repo ./ InRelease\nIgn:2 file:/srv/repo ./ InRelease\n";
        assert!(!reached_any_repository(&format!("{failed}{local}")));
    }
}
