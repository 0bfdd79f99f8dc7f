//! Undoing what the journal has, for `smartup reset`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::checksum::sha256_hex;
use crate::files::temporary_path;
use crate::install::{copy_atomically, hash, kept_path};
use crate::kernel::sysctl_path;
use crate::symlink::undo_symlink;
use crate::{
    Context as _, FileState, Host, JournalEntry, Result, UndoRecord, audit_changes, read_optional,
    remove_file, run_command, selinux, write_atomically,
};

/// Way in which a change was taken back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UndoOutcome {
    /// The change was taken back.
    Reverted,
    /// The change had been taken back already, or never happened.
    Unchanged,
    /// The change was left as it is, for the reason given.
    Kept,
}

/// Result of taking back one change.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UndoneChange {
    /// Text for the user: `file /etc/keepalived/keepalived.conf removed`.
    pub description: String,
    /// Way in which it was taken back.
    pub outcome: UndoOutcome,
}

impl UndoneChange {
    /// A change that was taken back.
    pub fn reverted(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Reverted,
        }
    }

    /// There was nothing to take back.
    pub fn already_gone(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Unchanged,
        }
    }

    /// A change that was left.
    pub fn left_in_place(description: impl Into<String>) -> Self {
        Self {
            description: description.into(),
            outcome: UndoOutcome::Kept,
        }
    }
}

/// The options of [`undo_all`].
#[derive(Debug, Clone)]
pub struct UndoOptions {
    /// The installed files ([`UndoRecord::Installed`]) that keep their current content. The backups
    /// of these files are deleted.
    pub keep: Vec<PathBuf>,
    /// If true, the packages that smartup installed are removed.
    pub packages: bool,
    /// The unit that is neither stopped nor disabled, even if smartup started the unit.
    pub keep_unit: Option<String>,
}

impl UndoOptions {
    /// True if [`Self::keep`] or [`Self::keep_unit`] exempts this record from the undo.
    pub fn keeps(&self, record: &UndoRecord) -> bool {
        match record {
            UndoRecord::Installed { path, .. } => self.keep.contains(path),
            UndoRecord::Unit { unit, .. } => self.keep_unit.as_ref() == Some(unit),
            _ => false,
        }
    }
}

/// Takes back everything in the journal, newest first, and then forgets it. `other` takes back what
/// belongs to other crates ([`UndoRecord::Other`]). Can be run again after a crash. With
/// `packages`, installed packages are removed as well.
///
/// # Errors
/// When something cannot be taken back; the journal is then still there.
pub async fn undo_all<F>(
    host: &Host,
    options: UndoOptions,
    mut other: F,
) -> Result<Vec<UndoneChange>>
where
    F: AsyncFnMut(&Host, &str, &serde_json::Value) -> Result<UndoneChange>,
{
    audit_changes();
    let mut edited = BTreeSet::new();
    let mut done = Vec::new();
    let entries = host.journal.entries();
    for (n, entry) in entries.iter().enumerate().rev() {
        let one = match &entry.undo {
            UndoRecord::File {
                path,
                before,
                after,
            } => {
                if edited.contains(path) {
                    continue;
                }
                // what is gone is not brought back as an earlier run wrote it, not even for a
                // moment
                if before
                    .as_ref()
                    .is_some_and(|file| has_written(&entries[..n], path, file))
                    && read_optional(path)?.is_none()
                {
                    continue;
                }
                let one = undo_file(host, path, before.as_ref(), after).await?;
                if one.outcome == UndoOutcome::Kept {
                    edited.insert(path.clone());
                }
                one
            }
            UndoRecord::Installed { path, .. } if options.keeps(&entry.undo) => {
                // Each upgrade adds a record, but the file is reported only once.
                if !edited.insert(path.clone()) {
                    continue;
                }
                remove_file(&temporary_path(path))?;
                UndoneChange::left_in_place(format!("file {} (still in use)", path.display()))
            }
            UndoRecord::Installed { path, original, .. } => {
                undo_installed(host, path, original.as_deref(), |sum| {
                    has_installed(&entries, path, sum)
                })
                .await?
            }
            UndoRecord::Symlink { path, target } => undo_symlink(path, target)?,
            UndoRecord::Directory { path } => undo_folder(path)?,
            UndoRecord::Unit { .. } if options.keeps(&entry.undo) => continue,
            UndoRecord::Unit {
                unit,
                enabled,
                active,
            } => undo_unit(host, unit, *enabled, *active).await?,
            UndoRecord::Sysctl { key, before } => undo_sysctl(key, before)?,
            UndoRecord::Module { module } => undo_module(module).await?,
            UndoRecord::Package { package } if options.packages => match host.facts.manager {
                Some(manager) => {
                    manager.remove_package(package).await?;
                    UndoneChange::reverted(format!("package {package} removed"))
                }
                None => UndoneChange::left_in_place(format!(
                    "package {package} (no supported package manager found)"
                )),
            },
            UndoRecord::Package { package } => UndoneChange::left_in_place(format!(
                "package {package} (use --packages to remove packages)"
            )),
            UndoRecord::Other { component, data } => other(host, component, data).await?,
        };
        done.push(one);
    }
    host.systemd.daemon_reload().await?;
    remove_file(&Path::new(Host::STATE).join(Host::DOWNLOAD))?;
    for folder in [kept_path(""), Path::new(Host::STATE).join(Host::UPDATES)] {
        if folder.exists() {
            fs::remove_dir_all(&folder).context(format!("cannot remove {}", folder.display()))?;
        }
    }
    host.journal.clear()?;
    Ok(done)
}

/// True if smartup installed a file with this checksum at the path.
fn has_installed(entries: &[JournalEntry], path: &Path, sum: &str) -> bool {
    entries.iter().any(|e| match &e.undo {
        UndoRecord::Installed { path: p, after, .. } => p == path && after == sum,
        _ => false,
    })
}

/// True if smartup wrote this content to the file.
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
    let shown = path.display();
    remove_file(&temporary_path(path))?;
    let now = read_optional(path)?;
    if now.as_ref() == before {
        return Ok(UndoneChange::already_gone(format!("file {shown}")));
    }
    if now
        .as_ref()
        .is_some_and(|f| sha256_hex(&f.content) != after)
    {
        return Ok(UndoneChange::left_in_place(format!(
            "file {shown} (modified after smartup wrote it)"
        )));
    }
    put_back(host, path, before).await?;
    Ok(UndoneChange::reverted(format!(
        "file {shown} {}",
        if before.is_none() {
            "removed"
        } else {
            "restored"
        }
    )))
}

/// Makes a file what it was; None = there was none.
pub(crate) async fn put_back(host: &Host, path: &Path, before: Option<&FileState>) -> Result<()> {
    let Some(f) = before else {
        return remove_file(path);
    };
    write_atomically(path, &f.content, f.mode)?;
    chown(path, Some(f.uid), Some(f.gid))
        .context(format!("cannot restore the owner of {}", path.display()))?;
    selinux::restore_context(host.selinux(), path).await
}

/// `ours`: whether smartup installed a file with this SHA-256 there.
async fn undo_installed(
    host: &Host,
    path: &Path,
    kept: Option<&Path>,
    ours: impl Fn(&str) -> bool,
) -> Result<UndoneChange> {
    let shown = path.display();
    remove_file(&temporary_path(path))?;
    match hash(path) {
        Ok(now) if ours(&now) => {}
        Ok(_) if kept.is_none_or(|k| !k.exists()) => {
            return Ok(UndoneChange::left_in_place(format!(
                "file {shown} (replaced after smartup installed it)"
            )));
        }
        Ok(_) => return Ok(UndoneChange::already_gone(format!("file {shown}"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Ok(UndoneChange::already_gone(format!("file {shown}")));
        }
        Err(e) => return Err(e).context(format!("cannot read {shown}")),
    }
    let Some(kept) = kept else {
        remove_file(path)?;
        return Ok(UndoneChange::reverted(format!("file {shown} removed")));
    };
    let mode = fs::metadata(kept)
        .context(format!("cannot read {}", kept.display()))?
        .permissions()
        .mode();
    copy_atomically(kept, path, mode & 0o7777).context(format!("cannot restore {shown}"))?;
    selinux::restore_context(host.selinux(), path).await?;
    Ok(UndoneChange::reverted(format!("file {shown} restored")))
}

fn undo_folder(path: &PathBuf) -> Result<UndoneChange> {
    let shown = path.display();
    match fs::remove_dir(path) {
        Ok(()) => Ok(UndoneChange::reverted(format!("directory {shown} removed"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            Ok(UndoneChange::already_gone(format!("directory {shown}")))
        }
        Err(e) if e.kind() == std::io::ErrorKind::DirectoryNotEmpty => Ok(
            UndoneChange::left_in_place(format!("directory {shown} (not empty)")),
        ),
        Err(e) => Err(e).context(format!("cannot remove directory {shown}")),
    }
}

async fn undo_unit(host: &Host, unit: &str, enabled: bool, active: bool) -> Result<UndoneChange> {
    let state = host.systemd.unit_state(unit).await?;
    if !state.exists() {
        return Ok(UndoneChange::already_gone(format!("unit {unit}")));
    }
    let mut did = Vec::new();
    if state.is_enabled() && !enabled && state.file != "static" {
        host.systemd.disable_unit(unit).await?;
        did.push("disabled");
    }
    if state.active != "inactive" && !active {
        host.report_waiting("undo", format!("{unit} to stop"));
        host.systemd.stop_unit(unit).await?;
        did.push("stopped");
    }
    Ok(if did.is_empty() {
        UndoneChange::already_gone(format!("unit {unit}"))
    } else {
        UndoneChange::reverted(format!("unit {unit} {}", did.join(" and ")))
    })
}

fn undo_sysctl(key: &str, before: &str) -> Result<UndoneChange> {
    let path = sysctl_path(key);
    // gone with its module, or was not there before it
    if before.is_empty() || !path.exists() {
        return Ok(UndoneChange::already_gone(format!("sysctl {key}")));
    }
    fs::write(&path, before).context(format!("cannot restore sysctl {key} to {before}"))?;
    Ok(UndoneChange::reverted(format!(
        "sysctl {key} restored to {before}"
    )))
}

/// A module that somebody else uses by now stays.
async fn undo_module(module: &str) -> Result<UndoneChange> {
    let out = run_command("modprobe", &["-r", module], Duration::from_secs(30)).await?;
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
    fn what_was_found_is_told_from_what_was_written() {
        let file = |text: &str| FileState {
            content: text.into(),
            mode: 0o600,
            uid: 0,
            gid: 0,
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
