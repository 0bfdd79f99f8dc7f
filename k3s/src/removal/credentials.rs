//! Deletes the cluster's credentials from a removed host on which smartup did not install k3s.
//!
//! The journal does not cover the data and the configuration of such a host.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use config::{JoinToken, Role};
use system::{ActiveState, Context as _, FileSystem, Host, Result, UndoneChange, UnitFileState};

use crate::config::drop_in_directory;
use crate::removal::mounts::{MountTable, external_storage, link_destination};
use crate::removal::remove::{remove_mounts_and_network, report_kept, stop_pods};
use crate::{AGENT_TOKEN, DropIn, EnvFile, Installation, K3sHost, effective_settings, paths};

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

/// Returns the passwords of the tokens that this host uses or stores. Invalid settings are skipped,
/// so that a host with a broken configuration can still be removed.
///
/// # Errors
/// Fails if a token file of k3s or the environment file exists but is unreadable.
pub fn known_tokens(k3s: &K3sHost, role: Role) -> Result<BTreeSet<String>> {
    let mut found = vec![
        k3s.fs.read_text(paths::node_token(k3s))?,
        k3s.fs.read_text(paths::agent_token(k3s))?,
    ];

    // The environment file can contain a token that a config file overrides.
    let env = EnvFile::parse(&k3s.fs.read_text(paths::env(role))?.unwrap_or_default());
    found.extend(["K3S_TOKEN", AGENT_TOKEN].map(|name| env.get(name)));

    let configured = effective_settings(k3s, role).map_or_else(
        |e| vec![Err(e)],
        |all| vec![all.token(k3s), all.agent_token(k3s)],
    );
    for token in configured {
        match token {
            Ok(token) => found.push(token),
            Err(e) => tracing::warn!(
                "the k3s configuration may contain another token: {}",
                e.chain()
            ),
        }
    }

    Ok(found
        .into_iter()
        .flatten()
        .filter_map(|text| JoinToken::parse(&text).ok())
        .map(|token| token.password().to_owned())
        .collect())
}

/// Stops and disables every k3s unit on this host.
///
/// # Errors
/// Fails if systemd cannot stop or disable a unit.
pub async fn stop_all_units(k3s: &K3sHost, host: &Host) -> Result<()> {
    for unit in &paths::known_units(k3s) {
        let state = host.systemd.unit_state(unit).await?;
        if state.is_enabled() && state.file != UnitFileState::Static {
            host.systemd.disable_unit(unit).await?;
        }
        if state.exists() && state.active != ActiveState::Inactive {
            host.systemd.stop_unit(unit).await?;
        }
    }
    Ok(())
}

/// Stops the pods, deletes the keys and the datastore of k3s, and removes `tokens` from the
/// configuration. Local volumes, image archives and manifests are kept. k3s must be stopped.
///
/// The contents of mounted or linked storage are also kept, and the result lists that storage.
///
/// # Errors
/// Fails if a pod cannot be stopped or a file cannot be changed.
pub async fn erase_credentials(
    k3s: &K3sHost,
    host: &Host,
    tokens: &BTreeSet<String>,
) -> Result<UndoneChange> {
    let data_dir = paths::data(k3s);
    stop_pods(k3s).await?;
    remove_mounts_and_network(k3s, &data_dir).await?;
    let table = MountTable::read(&host.fs, &data_dir, false)?;
    let mut kept = external_storage(&host.fs, &table)?;

    let mut linked = Vec::new();
    if let Some(installation) = k3s.installation() {
        linked = erase_from_installation(host, &installation, tokens).await?;
    }

    let mut obsolete = vec![PathBuf::from(paths::KUBECONFIG), "/etc/rancher/node".into()];
    obsolete.extend(data_to_erase(&host.fs, &data_dir)?);
    for path in obsolete {
        table.remove_around_storage(&host.fs, &path)?;
        linked.retain(|target| !target.starts_with(&path));
    }

    for (directory, prefix) in CONFIG_LOCATIONS {
        for path in host.fs.entries(Path::new(directory))? {
            let name = path.file_name().unwrap_or_default();
            if name.to_string_lossy().starts_with(prefix) {
                linked.extend(redact_tree(&host.fs, &path, tokens)?);
            }
        }
    }

    kept.extend(linked);
    Ok(report_kept(&kept).unwrap_or_else(|| {
        UndoneChange::reverted("stopped and disabled k3s, and deleted its data, keys and tokens")
    }))
}

/// Returns the paths in `data_dir` to delete. A symlink is deleted without the contents of its
/// target, because other hosts or other software can share that storage.
fn data_to_erase(fs: &FileSystem, data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for directory in ["server", "agent"].map(|name| data_dir.join(name)) {
        if fs.link_target(&directory)?.is_some() {
            found.push(directory);
        } else {
            found.extend(
                fs.entries(&directory)?
                    .into_iter()
                    .filter(|path| !KEPT.iter().any(|name| path.ends_with(name))),
            );
        }
    }
    Ok(found)
}

/// Removes the credentials from the files that the unit and the settings of `k3s` name. These files
/// can be outside the standard locations. Returns the link targets that [`redact_tree`] skips.
async fn erase_from_installation(
    host: &Host,
    k3s: &Installation,
    tokens: &BTreeSet<String>,
) -> Result<Vec<PathBuf>> {
    // The drop-in can hide a token file of the administrator.
    host.fs.remove_file(k3s.drop_in(DropIn::Kept))?;
    let settings = k3s.settings(host).unwrap_or_default();
    let path_of = |key: &str| settings.value(key).map(|path| Path::new("/").join(path));
    if let Some(kubeconfig) = path_of("write-kubeconfig")
        && host.fs.is_file(&kubeconfig)?
    {
        host.fs.remove_file(&kubeconfig)?;
    }
    let unit = host.systemd.unit_state(&k3s.unit).await?;
    let mut files = vec![k3s.config_file.clone(), drop_in_directory(&k3s.config_file)];
    files.extend(k3s.command.environment_files.iter().cloned());
    files.extend(unit.fragment.into_iter().chain(unit.drop_ins));
    files.extend(path_of("token-file"));
    files.extend(path_of("agent-token-file"));

    let mut linked = Vec::new();
    for path in files {
        if host.fs.exists(&path)? {
            linked.extend(redact_tree(&host.fs, &path, tokens)?);
        }
    }
    Ok(linked)
}

/// Removes `tokens` from the files at or below `path`. Returns the targets of the symlinks, which
/// stay unchanged because other hosts can share them.
fn redact_tree(fs: &FileSystem, path: &Path, tokens: &BTreeSet<String>) -> Result<Vec<PathBuf>> {
    let mut linked = Vec::new();
    if let Some(target) = link_destination(fs, path)? {
        // A masked unit is a link to /dev/null.
        if target != Path::new("/dev/null") {
            linked.push(target);
        }
        return Ok(linked);
    }

    let context = || format!("cannot read {}", path.display());
    let metadata = fs.symlink_metadata(path).context(context())?;
    if metadata.is_dir() {
        for entry in fs.entries(path)? {
            linked.extend(redact_tree(fs, &entry, tokens)?);
        }
    } else if metadata.is_file()
        && let Ok(text) = String::from_utf8(fs.read(path).context(context())?)
        && let redacted = redact(&text, tokens)
        && redacted != text
    {
        let mode = metadata.permissions().mode() & 0o7777;
        fs.write_atomically(path, redacted.as_bytes(), mode)?;
    }
    Ok(linked)
}

fn redact(text: &str, tokens: &BTreeSet<String>) -> String {
    let redact_line = |line: &str| {
        let names_token = line.to_ascii_lowercase().contains("token");
        tokens
            .iter()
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
    fn mounted_and_linked_storage_is_kept_and_reported() {
        let root = tempfile::tempdir().unwrap();
        let (fs, data) = (&FileSystem::at(root.path()), Path::new("/data"));
        for directory in [
            "/proc/self",
            "/data/server/db",
            "/data/server/manifests",
            "/shared/other",
        ] {
            fs.create_dir_all(directory).unwrap();
        }
        fs.symlink("/shared", "/data/agent").unwrap();
        let table = "2 1 8:2 / /data/server/db rw - ext4 /dev/sdb rw";
        fs.write("/proc/self/mountinfo", table).unwrap();

        assert_eq!(
            data_to_erase(fs, data).unwrap(),
            [data.join("server/db"), data.join("agent")]
        );

        let kept = external_storage(fs, &MountTable::read(fs, data, false).unwrap()).unwrap();
        assert_eq!(
            kept,
            BTreeSet::from([data.join("server/db"), PathBuf::from("/shared")])
        );
        assert_eq!(
            report_kept(&kept).unwrap().outcome,
            system::UndoOutcome::Kept
        );
    }

    #[test]
    fn a_linked_config_file_is_unchanged_and_reported() {
        let root = tempfile::tempdir().unwrap();
        let (fs, config) = (&FileSystem::at(root.path()), Path::new("/config"));
        fs.create_dir_all(config).unwrap();
        for file in ["/config/local", "/shared"] {
            fs.write(file, "token: secret").unwrap();
        }
        fs.symlink("/shared", "/config/linked").unwrap();
        fs.symlink("/dev/null", "/config/masked").unwrap();

        let linked = redact_tree(fs, config, &BTreeSet::from(["secret".to_owned()])).unwrap();

        assert_eq!(linked, [PathBuf::from("/shared")]);
        assert_eq!(fs.read_to_string("/shared").unwrap(), "token: secret");
        assert_eq!(
            fs.read_to_string("/config/local").unwrap(),
            "token: REMOVED"
        );
    }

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
