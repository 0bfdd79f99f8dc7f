//! Restores earlier states of the files that smartup wrote.

use std::path::{Path, PathBuf};

use async_trait::async_trait;

use crate::history::checkpoint::checksum;
use crate::selinux;
use crate::{FileState, Host, JournalEntry, Result, Step, StepState, UndoRecord};

/// A step that restores the original state of a file that smartup no longer manages. The step does
/// not change a file that was edited after smartup wrote it.
pub struct RestoreFileStep {
    pub path: PathBuf,
    /// The systemd unit to restart or reload when the file changes.
    pub read_by: String,
}

#[async_trait(?Send)]
impl Step for RestoreFileStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.read_by)
    }

    fn name(&self) -> String {
        format!("file {}", self.path.display())
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let current = host.fs.read_with_link(&self.path)?;
        let path = self.path.display();
        Ok(
            match original_state(&host.journal.entries(), &self.path, current.clone()) {
                before if before == current => StepState::InSync,
                None => StepState::drifted(format!("remove {path}")),
                Some(_) => StepState::drifted(format!("restore the original {path}")),
            },
        )
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let current = host.fs.read_with_link(&self.path)?;
        let before = original_state(&host.journal.entries(), &self.path, current.clone());
        restore(
            host,
            &self.path,
            current.as_ref(),
            before.as_ref(),
            Some(&self.read_by),
        )
        .await
    }
}

/// Restores the files in [`Host::checkpoint`], and marks their units for a restart or reload. Keeps
/// the checkpoint. Returns the process that ran with those files, or `None` without a checkpoint.
///
/// # Errors
/// Fails if the checkpoint is corrupt, or if a file cannot be read or written.
pub async fn restore_checkpoint(host: &Host) -> Result<Option<u32>> {
    host.checkpoint.stop_recording();
    let Some(saved) = host.checkpoint.load()? else {
        return Ok(None);
    };

    crate::audit_changes(host);
    host.report_waiting("rollback", "restoring the previous files");
    for (path, file) in &saved.files {
        let current = host.fs.read_with_link(path)?;
        if current == file.before {
            continue;
        }

        if file.has_written(current.as_ref()) {
            restore(
                host,
                path,
                current.as_ref(),
                file.before.as_ref(),
                file.read_by.as_deref(),
            )
            .await?;
        } else {
            let path = path.display();
            host.reporter.warn(
                format!("{path} was not restored, because the file has a newer change"),
                None,
            );
        }
    }

    Ok(Some(saved.pid))
}

async fn restore(
    host: &Host,
    path: &Path,
    current: Option<&FileState>,
    earlier: Option<&FileState>,
    read_by: Option<&str>,
) -> Result<()> {
    host.record_file_change(path, current, &checksum(earlier), read_by)?;
    restore_file_state(host, path, earlier).await
}

/// Returns the state of a file before smartup first wrote the file. Walks the journal backwards
/// from `current`, and reverts only the entries whose checksum matches. `None` means that the file
/// does not exist.
fn original_state(
    journal: &[JournalEntry],
    path: &Path,
    current: Option<FileState>,
) -> Option<FileState> {
    journal
        .iter()
        .rev()
        .fold(current, |current, entry| match &entry.undo {
            UndoRecord::File {
                path: p,
                before,
                after,
            } if p == path && checksum(current.as_ref()) == *after => before.clone(),
            _ => current,
        })
}

/// Restores the content, mode and owner of a file from `before`. Removes the file if `before` is
/// `None`.
pub(crate) async fn restore_file_state(
    host: &Host,
    path: &Path,
    before: Option<&FileState>,
) -> Result<()> {
    let Some(f) = before else {
        return host.fs.remove_file(path);
    };

    match &f.link {
        Some(target) => host.fs.replace_with_link(path, target)?,
        None => host
            .fs
            .write_with_owner(path, &f.content, f.mode, Some((f.uid, f.gid)))?,
    }
    selinux::restore_context(host, path).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::checksum::sha256_hex;

    #[test]
    fn reverts_only_content_that_smartup_wrote() {
        let path = Path::new("/etc/rancher/k3s/registries.yaml");
        let file = |content: &str| {
            Some(FileState {
                content: content.into(),
                mode: 0o600,
                uid: 0,
                gid: 0,
                link: None,
            })
        };
        let wrote = |before: Option<FileState>, after: &str| JournalEntry {
            time: jiff::Timestamp::UNIX_EPOCH,
            undo: UndoRecord::File {
                path: path.to_owned(),
                before,
                after: if after.is_empty() {
                    String::new()
                } else {
                    sha256_hex(after.as_bytes())
                },
            },
        };
        let twice = [wrote(None, "one"), wrote(file("one"), "two")];
        assert_eq!(original_state(&twice, path, file("two")), None);
        assert_eq!(
            original_state(&twice, path, file("one")),
            None,
            "interrupted before the second write"
        );
        assert_eq!(original_state(&twice, path, file("edited")), file("edited"));
        assert_eq!(original_state(&twice, path, None), None);
        assert_eq!(
            original_state(&twice, Path::new("/other"), file("two")),
            file("two")
        );
        let overwritten = [wrote(file("theirs"), "one")];
        assert_eq!(
            original_state(&overwritten, path, file("one")),
            file("theirs")
        );
        let reverted = [wrote(None, "one"), wrote(file("one"), "")];
        assert_eq!(original_state(&reverted, path, None), None);
        assert_eq!(
            original_state(&reverted, path, file("one")),
            None,
            "interrupted before the removal"
        );
        assert_eq!(
            original_state(&reverted, path, file("theirs, since")),
            file("theirs, since")
        );
    }
}
