//! Reverts the changes that the journal records, for `smartup reset`.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::fs::checksum::sha256_hex;
use crate::fs::files::temporary_path;
use crate::steps::install::backup_path;
use crate::steps::kernel::sysctl_path;
use crate::steps::restore_file::restore_file_state;
use crate::steps::symlink::undo_symlink;
use crate::{
    ActiveState, Context as _, FileState, Host, JournalEntry, Result, UndoOutcome, UndoRecord,
    UndoneChange, UnitFileState, audit_changes, selinux,
};

/// The options of [`undo_all`], which select the host changes that a reset leaves in place.
#[derive(Debug, Clone)]
pub struct UndoOptions {
    /// The files that smartup wrote or installed, and that a reset leaves in place. The backups of
    /// these files are deleted.
    pub keep: Vec<PathBuf>,
    /// If true, a reset removes the packages that smartup installed.
    pub packages: bool,
    /// The systemd unit that a reset neither stops nor disables, even if smartup started the unit.
    /// `None` exempts no unit.
    pub keep_unit: Option<String>,
}

impl UndoOptions {
    pub fn keeps(&self, record: &UndoRecord) -> bool {
        match record {
            UndoRecord::File { path, .. } | UndoRecord::Installed { path, .. } => {
                self.keep.contains(path)
            }
            UndoRecord::Unit { unit, .. } => self.keep_unit.as_ref() == Some(unit),
            _ => false,
        }
    }
}

/// Reverts all changes in the journal, newest first, and then clears the journal. The callback
/// `undo_other` reverts the changes of other crates ([`UndoRecord::Other`]). Installed packages are
/// removed only if [`UndoOptions::packages`] is true. This function is safe to run again after a
/// crash.
///
/// # Errors
/// Fails if a change cannot be reverted. The journal is then kept.
pub async fn undo_all<F>(
    host: &Host,
    options: UndoOptions,
    mut undo_other: F,
) -> Result<Vec<UndoneChange>>
where
    F: AsyncFnMut(&Host, &str, &serde_json::Value) -> Result<UndoneChange>,
{
    host.journal.check_revertible()?;
    audit_changes(host);

    let mut edited = BTreeSet::new();
    let mut changes = Vec::new();
    let entries = host.journal.entries();

    for (n, entry) in entries.iter().enumerate().rev() {
        let change = match &entry.undo {
            UndoRecord::File { path, .. } | UndoRecord::Installed { path, .. }
                if options.keeps(&entry.undo) =>
            {
                // Each upgrade adds a record, but the file is reported only once.
                if !edited.insert(path.clone()) {
                    continue;
                }
                host.fs.remove_file(temporary_path(path))?;
                UndoneChange::left_in_place(format!("file {} (still in use)", path.display()))
            }
            UndoRecord::File {
                path,
                before,
                after,
            } => {
                if edited.contains(path) {
                    continue;
                }
                // Do not recreate a deleted file with the content of an earlier run, not even
                // temporarily.
                if before
                    .as_ref()
                    .is_some_and(|file| has_written(&entries[..n], path, file))
                    && host.fs.read_optional(path)?.is_none()
                {
                    continue;
                }
                let change = undo_file(host, path, before.as_ref(), after).await?;
                if change.outcome == UndoOutcome::Kept {
                    edited.insert(path.clone());
                }
                change
            }
            UndoRecord::Installed { path, original, .. } => {
                undo_installed(host, path, original.as_deref(), |sum| {
                    has_installed(&entries, path, sum)
                })
                .await?
            }
            UndoRecord::Symlink { path, target } => undo_symlink(&host.fs, path, target)?,
            UndoRecord::Directory { path } => undo_directory(host, path)?,
            UndoRecord::Unit { .. } if options.keeps(&entry.undo) => continue,
            UndoRecord::Unit {
                unit,
                enabled,
                active,
            } => undo_unit(host, unit, *enabled, *active).await?,
            UndoRecord::Sysctl { key, before } => undo_sysctl(host, key, before)?,
            UndoRecord::Module { module } => undo_module(host, module).await?,
            UndoRecord::Package { package } if options.packages => match host.facts.manager {
                Some(manager) => {
                    manager.remove_package(host, package).await?;
                    UndoneChange::reverted(format!("package {package} removed"))
                }
                None => UndoneChange::left_in_place(format!(
                    "package {package} (no supported package manager found)"
                )),
            },
            UndoRecord::Package { package } => UndoneChange::left_in_place(format!(
                "package {package} (use --packages to remove packages)"
            )),
            UndoRecord::Other { component, data } => undo_other(host, component, data).await?,
            UndoRecord::Unknown => continue,
        };

        changes.push(change);
    }

    host.systemd.daemon_reload().await?;
    host.fs
        .remove_file(Path::new(Host::STATE).join(Host::DOWNLOAD))?;
    for directory in [backup_path(""), Path::new(Host::STATE).join(Host::UPDATES)] {
        if host.fs.exists(&directory)? {
            host.fs
                .remove_dir_all(&directory)
                .context(format!("cannot remove {}", directory.display()))?;
        }
    }
    host.checkpoint.discard()?;
    host.journal.clear()?;

    Ok(changes)
}

/// Returns true if smartup installed a file with this checksum at the path.
fn has_installed(entries: &[JournalEntry], path: &Path, sum: &str) -> bool {
    entries.iter().any(|e| match &e.undo {
        UndoRecord::Installed { path: p, after, .. } => p == path && after == sum,
        _ => false,
    })
}

fn has_written(entries: &[JournalEntry], path: &Path, file: &FileState) -> bool {
    let sum = sha256_hex(&file.content);
    entries.iter().any(|e| match &e.undo {
        UndoRecord::File { path: p, after, .. } => p == path && *after == sum,
        _ => false,
    })
}

async fn undo_file(
    host: &Host,
    path: &Path,
    before: Option<&FileState>,
    after: &str,
) -> Result<UndoneChange> {
    let display_path = path.display();
    host.fs.remove_file(temporary_path(path))?;

    let current = host.fs.read_with_link(path)?;
    if current.as_ref() == before {
        return Ok(UndoneChange::already_gone(format!("file {display_path}")));
    }
    if current
        .as_ref()
        .is_some_and(|f| sha256_hex(&f.content) != after)
    {
        return Ok(UndoneChange::left_in_place(format!(
            "file {display_path} (modified after smartup wrote it)"
        )));
    }

    restore_file_state(host, path, before).await?;
    Ok(UndoneChange::reverted(format!(
        "file {display_path} {}",
        if before.is_none() {
            "removed"
        } else {
            "restored"
        }
    )))
}

/// Removes an installed file, or restores the original file from `backup`. `is_ours` returns true
/// if smartup installed a file with the given SHA-256 checksum at `path`.
async fn undo_installed(
    host: &Host,
    path: &Path,
    backup: Option<&Path>,
    is_ours: impl Fn(&str) -> bool,
) -> Result<UndoneChange> {
    let display_path = path.display();
    host.fs.remove_file(temporary_path(path))?;

    let original = match backup {
        Some(backup) if host.fs.exists(backup)? => Some(backup),
        _ => None,
    };

    match host.fs.hash(path) {
        Ok(current) if is_ours(&current) => {}
        Ok(_) => return keep_replaced_file(host, path, original),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            if original.is_none() {
                return Ok(UndoneChange::already_gone(format!("file {display_path}")));
            }
        }
        Err(e) => return Err(e).context(format!("cannot read {display_path}")),
    }

    let Some(backup) = backup else {
        host.fs.remove_file(path)?;
        return Ok(UndoneChange::reverted(format!(
            "file {display_path} removed"
        )));
    };

    let mode = host
        .fs
        .metadata(backup)
        .context(format!("cannot read {}", backup.display()))?
        .permissions()
        .mode();
    host.fs
        .copy_atomically(backup, path, mode & 0o7777)
        .context(format!("cannot restore {display_path}"))?;
    selinux::restore_context(host, path).await?;
    Ok(UndoneChange::reverted(format!(
        "file {display_path} restored"
    )))
}

/// Keeps a file that smartup did not install. If the backup of the `original` file differs, saves
/// the backup next to the file, because a reset deletes the backup directory.
fn keep_replaced_file(host: &Host, path: &Path, original: Option<&Path>) -> Result<UndoneChange> {
    let file = format!("file {}", path.display());
    let kept = format!("{file} (replaced after smartup installed it)");

    Ok(match original {
        None => UndoneChange::left_in_place(kept),
        Some(original) if host.fs.same_content(original, path)? => UndoneChange::already_gone(file),
        Some(original) => {
            let saved = format!("{}.before-smartup", path.display());
            host.fs
                .copy(original, &saved)
                .context(format!("cannot write {saved}"))?;
            UndoneChange::left_in_place(format!("{kept}, and the original file as {saved}"))
        }
    })
}

fn undo_directory(host: &Host, path: &Path) -> Result<UndoneChange> {
    let display_path = path.display();
    match host.fs.remove_dir(path) {
        Ok(()) => Ok(UndoneChange::reverted(format!(
            "directory {display_path} removed"
        ))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(UndoneChange::already_gone(
            format!("directory {display_path}"),
        )),
        Err(e) if e.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(
            UndoneChange::left_in_place(format!("directory {display_path} (not empty)")),
        ),
        Err(e) => Err(e).context(format!("cannot remove directory {display_path}")),
    }
}

async fn undo_unit(host: &Host, unit: &str, enabled: bool, active: bool) -> Result<UndoneChange> {
    let state = host.systemd.unit_state(unit).await?;
    if !state.exists() {
        return Ok(UndoneChange::already_gone(format!("unit {unit}")));
    }

    let mut actions = Vec::new();
    if state.is_enabled() && !enabled && state.file != UnitFileState::Static {
        host.systemd.disable_unit(unit).await?;
        actions.push("disabled");
    }

    if state.active != ActiveState::Inactive && !active {
        host.report_waiting("undo", format!("{unit} to stop"));
        host.systemd.stop_unit(unit).await?;
        actions.push("stopped");
    }

    Ok(if actions.is_empty() {
        UndoneChange::already_gone(format!("unit {unit}"))
    } else {
        UndoneChange::reverted(format!("unit {unit} {}", actions.join(" and ")))
    })
}

fn undo_sysctl(host: &Host, key: &str, before: &str) -> Result<UndoneChange> {
    let path = sysctl_path(key);
    // The key disappears with its kernel module. An empty value means that the key did not exist
    // before the module was loaded.
    if before.is_empty() || !host.fs.exists(&path)? {
        return Ok(UndoneChange::already_gone(format!("sysctl {key}")));
    }
    host.fs
        .write(&path, before)
        .context(format!("cannot restore sysctl {key} to {before}"))?;
    Ok(UndoneChange::reverted(format!(
        "sysctl {key} restored to {before}"
    )))
}

/// Unloads a kernel module. A module that is still in use remains loaded.
async fn undo_module(host: &Host, module: &str) -> Result<UndoneChange> {
    let out = host
        .run("modprobe", &["-r", module], Duration::from_secs(30))
        .await?;
    Ok(if out.success() {
        UndoneChange::reverted(format!("kernel module {module} unloaded"))
    } else {
        UndoneChange::left_in_place(format!(
            "kernel module {module} (remains loaded until the next reboot: {})",
            out.last_lines(1)
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_original_content_from_written_content() {
        let file = |text: &str| FileState {
            content: text.into(),
            mode: 0o600,
            uid: 0,
            gid: 0,
            link: None,
        };
        let path = Path::new("/etc/x");
        let written = |before: &str, after: &str| JournalEntry {
            time: jiff::Timestamp::UNIX_EPOCH,
            undo: UndoRecord::File {
                path: path.into(),
                before: Some(file(before)),
                after: sha256_hex(after.as_bytes()),
            },
        };
        let entries = [written("found", "first"), written("first", "second")];
        assert!(has_written(&entries, path, &file("first")));
        assert!(!has_written(&entries, path, &file("found")));
        assert!(!has_written(&entries, Path::new("/etc/y"), &file("first")));
    }
}
