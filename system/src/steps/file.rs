//! The step that writes a file.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use similar::TextDiff;

use crate::fs::checksum::sha256_hex;
use crate::steps::directories::make_directories;
use crate::{Error, FileState, Host, Result, StateChange, Step, StepState, selinux};

/// A function that computes the desired content of a file from the current content. The argument is
/// `None` if the file does not exist.
pub type Edit = Box<dyn Fn(Option<&str>) -> Result<String>>;

pub enum FileContent {
    /// The file must contain exactly these bytes.
    Exactly(Vec<u8>),
    /// The desired content is the result of applying this function to the current content of the
    /// file, so that lines that smartup does not manage are preserved.
    Edited(Edit),
}

/// A step that ensures the content, the mode and the owner of a file.
pub struct FileStep {
    pub path: PathBuf,
    pub content: FileContent,
    pub mode: u32,
    /// The desired user ID and group ID of the file. `None` requires the user root and accepts any
    /// group.
    pub owner: Option<(u32, u32)>,
    /// A function that masks the secrets in each line of a diff. `None` suppresses the diff.
    pub mask: Option<fn(&str) -> String>,
    /// The systemd unit to restart or reload when the file changes.
    pub read_by: Option<String>,
}

impl FileStep {
    /// Creates a step for a file with mode 0644, without secrets and without an affected unit.
    pub fn new(path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) -> Self {
        Self {
            path: path.into(),
            content: FileContent::Exactly(content.into()),
            mode: 0o644,
            owner: None,
            mask: Some(str::to_owned),
            read_by: None,
        }
    }

    /// Sets the permission bits. The default is 0644.
    #[must_use]
    pub fn with_mode(mut self, mode: u32) -> Self {
        self.mode = mode;
        self
    }

    /// Sets the user ID and the group ID of the file. The default owner is root.
    #[must_use]
    pub fn with_owner(mut self, uid: u32, gid: u32) -> Self {
        self.owner = Some((uid, gid));
        self
    }

    /// Sets the systemd unit to restart or reload when the file changes.
    #[must_use]
    pub fn read_by(mut self, unit: impl Into<String>) -> Self {
        self.read_by = Some(unit.into());
        self
    }

    /// Sets the function that masks the secrets in each line of a diff.
    #[must_use]
    pub fn with_mask(mut self, mask: fn(&str) -> String) -> Self {
        self.mask = Some(mask);
        self
    }

    /// Suppresses the diff, for a file that can contain secrets anywhere.
    #[must_use]
    pub fn with_hidden_diff(mut self) -> Self {
        self.mask = None;
        self
    }

    fn desired_content(&self, current: Option<&FileState>) -> Result<Vec<u8>> {
        match &self.content {
            FileContent::Exactly(bytes) => Ok(bytes.clone()),
            FileContent::Edited(edit) => {
                let text = match current {
                    None => None,
                    Some(f) => Some(std::str::from_utf8(&f.content).map_err(|_| {
                        Error::refused(format!(
                            "cannot edit {}: the file is not valid UTF-8",
                            self.path.display()
                        ))
                        .hint("move or delete the file, then run the command again")
                    })?),
                };
                Ok(edit(text)?.into_bytes())
            }
        }
    }

    fn find_drift(&self, current: Option<&FileState>, desired: &[u8]) -> Option<StateChange> {
        let path = self.path.display();
        match current {
            None => Some(
                StateChange::new(format!("write {path}")).with_diff(self.render_diff(b"", desired)),
            ),
            Some(f) if f.content != desired => Some(
                StateChange::new(format!("update {path}"))
                    .with_diff(self.render_diff(&f.content, desired)),
            ),
            Some(f) if f.mode != self.mode => Some(StateChange::new(format!(
                "set the mode of {path} to {:04o}",
                self.mode
            ))),
            // The owner can read and modify the file regardless of the mode.
            Some(f) => match self.owner {
                None if f.uid != 0 => Some(StateChange::new(format!(
                    "change the owner of {path} to root"
                ))),
                Some((uid, gid)) if (f.uid, f.gid) != (uid, gid) => Some(StateChange::new(
                    format!("change the owner of {path} to {uid}:{gid}"),
                )),
                _ => None,
            },
        }
    }

    fn render_diff(&self, before: &[u8], after: &[u8]) -> Option<String> {
        let mask = self.mask?;
        let before = masked_text(before, mask)?;
        let after = masked_text(after, mask)?;
        let path = self.path.display().to_string();
        let diff = TextDiff::from_lines(before.as_str(), after.as_str());
        let unified = diff
            .unified_diff()
            .context_radius(2)
            .header(&path, &path)
            .to_string();
        (!unified.is_empty()).then_some(unified)
    }
}

/// Returns the content with each line masked, or `None` if the content is not valid UTF-8.
fn masked_text(content: &[u8], mask: impl Fn(&str) -> String) -> Option<String> {
    let text = std::str::from_utf8(content).ok()?;
    Some(text.lines().fold(String::new(), |s, l| s + &mask(l) + "\n"))
}

#[async_trait(?Send)]
impl Step for FileStep {
    fn affected_unit(&self) -> Option<&str> {
        self.read_by.as_deref()
    }

    fn name(&self) -> String {
        format!("file {}", self.path.display())
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let current = host.fs.read_optional(&self.path)?;
        let desired = self.desired_content(current.as_ref())?;
        let drift = self.find_drift(current.as_ref(), &desired);
        Ok(StepState::from_changes(drift.into_iter().collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let current = host.fs.read_with_link(&self.path)?;
        let desired = self.desired_content(current.as_ref())?;
        make_directories(
            &host.fs,
            self.path.parent().unwrap_or(Path::new("/")),
            &host.journal,
        )?;
        host.record_file_change(
            &self.path,
            current.as_ref(),
            &sha256_hex(&desired),
            self.read_by.as_deref(),
        )?;

        host.fs
            .write_with_owner(&self.path, &desired, self.mode, self.owner)?;
        selinux::restore_context(host, &self.path).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_drift_in_content_mode_and_owner() {
        let step = FileStep::new("/f", "").with_mode(0o600);
        let drift = |content: &str, mode, uid| {
            let content = content.into();
            let current = FileState {
                content,
                mode,
                uid,
                gid: 7,
                link: None,
            };
            Some(step.find_drift(Some(&current), b"x")?.description)
        };
        assert_eq!(drift("x", 0o600, 0), None);
        assert_eq!(drift("y", 0o600, 0).unwrap(), "update /f");
        assert_eq!(drift("x", 0o640, 0).unwrap(), "set the mode of /f to 0600");
        assert_eq!(
            drift("x", 0o600, 1000).unwrap(),
            "change the owner of /f to root"
        );
        assert_eq!(step.find_drift(None, b"x").unwrap().description, "write /f");
    }

    #[test]
    fn an_explicit_owner_includes_the_group() {
        let step = FileStep::new("/f", "x").with_owner(1000, 50);
        let drifts = |uid, gid| {
            let current = FileState {
                content: b"x".to_vec(),
                mode: 0o644,
                uid,
                gid,
                link: None,
            };
            step.find_drift(Some(&current), b"x").is_some()
        };
        assert!(!drifts(1000, 50));
        assert!(drifts(0, 50));
        assert!(drifts(1000, 0));
    }

    #[test]
    fn diffs_hide_secrets() {
        let step = FileStep::new("/etc/k3s/k3s-server.env", "").with_mask(|l| {
            if l.starts_with("K3S_TOKEN=") {
                "K3S_TOKEN=…".into()
            } else {
                l.into()
            }
        });
        let diff = step
            .render_diff(b"K3S_TOKEN=old\nA=1\n", b"K3S_TOKEN=new\nA=2\n")
            .unwrap();
        assert!(
            !diff.contains("old") && !diff.contains("new") && diff.contains("+A=2"),
            "{diff}"
        );
        assert_eq!(step.with_hidden_diff().render_diff(b"", b"A=1"), None);
    }
}
