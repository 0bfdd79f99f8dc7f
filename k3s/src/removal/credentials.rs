//! Deletes the cluster's credentials from a removed host on which smartup did not install k3s.
//!
//! The journal does not cover the data and the configuration of such a host.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cluster::{JoinToken, Role};
use engine::{
    Context as _, Host, Result, UndoneChange, remove_file, remove_tree, write_atomically,
};

use crate::config::drop_in_directory;
use crate::removal::remove::stop_workloads;
use crate::{AGENT_TOKEN, DropIn, EnvFile, Installation, effective_settings, paths};

/// The locations of config files that can contain a k3s token, as pairs of a directory and a name
/// prefix of its entries.
const CONFIG_LOCATIONS: [(&str, &str); 5] = [
    ("/etc/rancher", "k3s"),
    ("/etc", "k3s"),
    ("/etc/systemd/system", "k3s"),
    ("/etc/default", "k3s"),
    ("/etc/sysconfig", "k3s"),
];

/// The entries of the k3s data directories `server` and `agent` that the administrator provides.
/// These entries are kept when the credentials of a removed host are erased.
const KEPT: [&str; 3] = ["images", "manifests", "static"];

/// The minimum length, in bytes, of a token that is redacted wherever it appears in a config file.
/// A shorter token could be an ordinary word, so it is replaced only on a line that contains
/// `token`.
const MIN_UNIQUE_LENGTH: usize = 8;

/// Returns the passwords of the tokens that this host uses or stores. Unreadable sources are
/// skipped, so that a host with a broken configuration can still be removed.
pub fn known_tokens(role: Role) -> BTreeSet<String> {
    let read = |path: PathBuf| std::fs::read_to_string(path).ok();
    let mut found = Vec::from([paths::node_token(), paths::agent_token()].map(read));
    // The environment file can contain a token that a config file overrides.
    let env = EnvFile::parse(&read(paths::env(role)).unwrap_or_default());
    found.extend(["K3S_TOKEN", AGENT_TOKEN].map(|name| env.get(name)));
    if let Ok(settings) = effective_settings(role) {
        found.push(settings.token().ok().flatten());
        found.push(settings.agent_token().ok().flatten());
    }
    let tokens = found.into_iter().flatten();
    let tokens = tokens.filter_map(|text| JoinToken::parse(&text).ok());
    tokens.map(|token| token.password().to_owned()).collect()
}

/// Stops and disables every k3s unit on this host.
///
/// # Errors
/// Fails if systemd cannot stop or disable a unit.
pub async fn stop_all_units(host: &Host) -> Result<()> {
    for unit in &paths::known_units() {
        let state = host.systemd.unit_state(unit).await?;
        if state.is_enabled() && state.file != "static" {
            host.systemd.disable_unit(unit).await?;
        }
        if state.exists() && state.active != "inactive" {
            host.systemd.stop_unit(unit).await?;
        }
    }
    Ok(())
}

/// Stops the pods, deletes the keys and the datastore of k3s, and removes `tokens` from the
/// configuration. Local volumes, image archives and manifests are kept. k3s must be stopped.
///
/// # Errors
/// Fails if a pod cannot be stopped or a file cannot be changed.
pub async fn erase_credentials(host: &Host, tokens: &BTreeSet<String>) -> Result<UndoneChange> {
    stop_workloads().await?;
    if let Some(k3s) = Installation::current() {
        erase_from_installation(host, &k3s, tokens).await?;
    }
    let mut obsolete = vec![PathBuf::from(paths::KUBECONFIG), "/etc/rancher/node".into()];
    for directory in ["server", "agent"] {
        let entries = entries_of(&paths::data().join(directory))?.into_iter();
        obsolete.extend(entries.filter(|path| !KEPT.iter().any(|name| path.ends_with(name))));
    }
    for path in obsolete {
        remove_tree(&path)?;
    }
    for (directory, prefix) in CONFIG_LOCATIONS {
        for path in entries_of(Path::new(directory))? {
            let name = path.file_name().unwrap_or_default();
            if name.to_string_lossy().starts_with(prefix) {
                redact_tree(&path, tokens)?;
            }
        }
    }
    Ok(UndoneChange::reverted(
        "stopped and disabled k3s, and deleted its data, keys and tokens",
    ))
}

/// Removes the credentials from the files that the unit and the settings of `k3s` name. These files
/// can be outside the standard locations.
async fn erase_from_installation(
    host: &Host,
    k3s: &Installation,
    tokens: &BTreeSet<String>,
) -> Result<()> {
    // The drop-in can hide a token file of the administrator.
    remove_file(&k3s.drop_in(DropIn::Kept))?;
    let settings = k3s.settings().unwrap_or_default();
    let path_of = |key: &str| settings.value(key).map(|path| Path::new("/").join(path));
    if let Some(kubeconfig) = path_of("write-kubeconfig").filter(|path| path.is_file()) {
        remove_file(&kubeconfig)?;
    }
    let unit = host.systemd.unit_state(&k3s.unit).await?;
    let mut files = vec![k3s.config_file.clone(), drop_in_directory(&k3s.config_file)];
    files.extend(k3s.command.environment_files.iter().cloned());
    files.extend(unit.fragment.into_iter().chain(unit.drop_ins));
    files.extend(path_of("token-file"));
    files.extend(path_of("agent-token-file"));
    let mut existing = files.iter().filter(|path| path.exists());
    existing.try_for_each(|path| redact_tree(path, tokens))
}

/// Returns the entries of `directory`, or nothing if the directory does not exist.
fn entries_of(directory: &Path) -> Result<Vec<PathBuf>> {
    if !directory.is_dir() {
        return Ok(Vec::new());
    }
    let entries = std::fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    entries.context(format!("cannot read {}", directory.display()))
}

fn redact_tree(path: &Path, tokens: &BTreeSet<String>) -> Result<()> {
    let context = || format!("cannot read {}", path.display());
    let metadata = path.symlink_metadata().context(context())?;
    if metadata.is_dir() {
        let entries = entries_of(path)?;
        return entries
            .iter()
            .try_for_each(|entry| redact_tree(entry, tokens));
    }
    if metadata.is_file()
        && let Ok(text) = String::from_utf8(std::fs::read(path).context(context())?)
        && let redacted = redact(&text, tokens)
        && redacted != text
    {
        let mode = metadata.permissions().mode() & 0o7777;
        write_atomically(path, redacted.as_bytes(), mode)?;
    }
    Ok(())
}

fn redact(text: &str, tokens: &BTreeSet<String>) -> String {
    let redact_line = |line: &str| {
        let names_token = line.to_ascii_lowercase().contains("token");
        let secrets = tokens.iter();
        secrets
            .filter(|token| names_token || token.len() >= MIN_UNIQUE_LENGTH)
            .fold(line.to_owned(), |line, token| {
                line.replace(token, "REMOVED")
            })
    };
    text.split_inclusive('\n').map(redact_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tokens_are_replaced() {
        let tokens = ["a-long-secret".to_owned(), "k3s".to_owned()].into();
        let text = "ExecStart=k3s server \\\n  'a-long-secret'\nagent-token: k3s\n";
        assert_eq!(
            redact(text, &tokens),
            "ExecStart=k3s server \\\n  'REMOVED'\nagent-token: REMOVED\n"
        );
    }
}
