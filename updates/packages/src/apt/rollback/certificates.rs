//! Restores the selection of trusted CAs after a rollback of ca-certificates.
//!
//! The package's script disables each certificate that a version lacks, and never enables that
//! certificate again. After a downgrade, the host would trust only the CAs that both versions have.

use std::collections::BTreeSet;

use system::{Machine, Result};

use crate::apt::query;

pub(super) const PACKAGE: &str = "ca-certificates";
/// One certificate per line, relative to [`CERTIFICATES`]. The prefix `!` disables a certificate.
const SELECTION: &str = "/etc/ca-certificates.conf";
const CERTIFICATES: &str = "/usr/share/ca-certificates";

/// Returns the current selection, or `None` if the host has none.
pub(super) fn selection(host: &Machine) -> Result<Option<String>> {
    host.fs.read_text(SELECTION)
}

/// Returns the installed certificates that are disabled. Only an administrator disables those.
pub(super) fn distrusted(host: &Machine) -> Result<BTreeSet<String>> {
    let selection = selection(host)?.unwrap_or_default();
    let disabled = selection.lines().filter_map(|line| line.strip_prefix('!'));
    installed(host, disabled)
}

/// Restores the selection from `before` the update, with the administrator's changes since then.
pub(super) async fn restore(
    host: &Machine,
    before: &str,
    distrusted: &BTreeSet<String>,
) -> Result<()> {
    let current = selection(host)?.unwrap_or_default();
    let enabled = current.lines().filter(|line| !line.starts_with(['!', '#']));
    let enabled = installed(host, enabled.filter(|line| !line.is_empty()))?;

    let text = merge(before, distrusted, &enabled);
    host.fs
        .write_atomically(SELECTION, text.as_bytes(), 0o644)?;

    let command = ["update-ca-certificates"];
    query(host, "restore the trusted CAs", &command, ["--fresh"])
        .await
        .map(drop)
}

fn installed<'a>(host: &Machine, names: impl Iterator<Item = &'a str>) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for name in names {
        if host.fs.exists(format!("{CERTIFICATES}/{name}"))? {
            found.insert(name.to_owned());
        }
    }
    Ok(found)
}

/// Returns `before` with the `distrusted` certificates disabled, and with the `enabled` certificates
/// that `before` does not mention.
fn merge(before: &str, distrusted: &BTreeSet<String>, enabled: &BTreeSet<String>) -> String {
    let known: BTreeSet<_> = before.lines().map(|l| l.trim_start_matches('!')).collect();
    let added = enabled.iter().map(String::as_str);

    let mut text = String::new();
    for line in before.lines().chain(added.filter(|a| !known.contains(a))) {
        text.extend([if distrusted.contains(line) { "!" } else { "" }, line, "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_changes_of_the_administrator() {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let before = "# Comment\nretired\ncompromised\n!unwanted\nshared\n";
        let (distrusted, enabled) = (set(&["compromised", "new"]), set(&["shared", "site"]));
        assert_eq!(
            merge(before, &distrusted, &enabled),
            "# Comment\nretired\n!compromised\n!unwanted\nshared\nsite\n"
        );
    }
}
