//! Container images for hosts that reach no registry.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use cluster::RegistriesConfig;
use engine::{
    Context as _, Host, Result, StateChange, Step, StepState, UndoRecord, UndoneChange,
    mark_changed, replace_file,
};

use crate::paths;

/// Sources of this host's images, as a cluster's file says it.
#[derive(Debug, Clone, Default)]
pub struct ImageSources {
    /// Archives on its own disk.
    pub archives: Vec<ImageArchive>,
    /// Mirrors, and how to log in there; None = as it was before smartup wrote a registries.yaml.
    pub registries: Option<RegistriesConfig>,
}

/// An archive of container images that was, or will be, sent to this host for k3s to import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageArchive {
    /// Path that it is sent to. It is gone from there when it is in its place.
    pub sent: PathBuf,
    /// SHA-256 in hexadecimal.
    pub sha256: String,
    /// End of the file's name, by which k3s knows its compression: `.tar.zst`.
    pub suffix: String,
}

/// Prefix of smartup's archives in [`paths::images`].
const PREFIX: &str = "smartup-images-";

impl ImageArchive {
    /// Path in k3s's folder. The name says what is in it, so it need not be read again.
    pub fn path(&self) -> PathBuf {
        paths::images().join(format!("{PREFIX}{}{}", self.sha256, self.suffix))
    }
}

/// The archives of a cluster's file in the folder that k3s imports from. What smartup put there and
/// the file no longer has goes away; the images themselves stay until the kubelet needs their room.
pub struct ImagesStep {
    /// All that the file has for this host.
    pub archives: Vec<ImageArchive>,
    /// The unit that imports them when it starts.
    pub unit: String,
}

impl ImagesStep {
    /// Name under which [`ImagesStep::remove_archives`] finds its entries in the journal.
    pub const BY: &str = "images";

    fn missing_archives(&self) -> impl Iterator<Item = &ImageArchive> {
        self.archives
            .iter()
            .filter(|archive| !archive.path().exists())
    }

    fn obsolete_archives(&self) -> Result<Vec<PathBuf>> {
        let wanted: Vec<PathBuf> = self.archives.iter().map(ImageArchive::path).collect();
        Ok(of_smartup(&paths::images())?
            .into_iter()
            .filter(|path| !wanted.contains(path))
            .collect())
    }

    /// Takes all archives from this host that came with a cluster's file.
    ///
    /// # Errors
    /// When one cannot be removed.
    pub fn remove_archives() -> Result<UndoneChange> {
        let archives = of_smartup(&paths::images())?;
        archives
            .iter()
            .try_for_each(|path| engine::remove_file(path))?;
        let what = "image archives";
        Ok(if archives.is_empty() {
            UndoneChange::already_gone(what)
        } else {
            UndoneChange::reverted(format!("removed {what}"))
        })
    }
}

/// Smartup's archives in a folder, which need not be there.
fn of_smartup(folder: &Path) -> Result<Vec<PathBuf>> {
    let what = format!("cannot list {}", folder.display());
    let entries = match fs::read_dir(folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.context(&what)?,
    };
    let paths: Vec<PathBuf> = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<_>>()
        .context(&what)?;
    Ok(paths
        .into_iter()
        .filter(|path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
        })
        .collect())
}

#[async_trait(?Send)]
impl Step for ImagesStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.unit)
    }

    fn name(&self) -> String {
        "image archives".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let import = self.missing_archives().map(|archive| {
            StateChange::new(format!(
                "import the image archive with SHA-256 {}",
                archive.sha256
            ))
        });
        let remove = self
            .obsolete_archives()?
            .into_iter()
            .map(|path| StateChange::new(format!("remove {}", path.display())));
        Ok(StepState::from_changes(import.chain(remove).collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let directory = paths::images();
        fs::create_dir_all(&directory).context(format!(
            "cannot create the directory {}",
            directory.display()
        ))?;
        for archive in self.missing_archives() {
            host.journal.record(UndoRecord::Other {
                component: Self::BY.into(),
                data: serde_json::Value::Null,
            })?;
            mark_changed(&self.unit)?;
            let copied = File::open(&archive.sent).and_then(|mut sent| {
                replace_file(&archive.path(), 0o600, |file| {
                    io::copy(&mut sent, file).map(drop)
                })
            });
            copied.context(format!(
                "cannot copy {} to {}",
                archive.sent.display(),
                archive.path().display()
            ))?;
            engine::remove_file(&archive.sent)?;
        }
        self.obsolete_archives()?
            .iter()
            .try_for_each(|path| engine::remove_file(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_archives_are_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let archive = ImageArchive {
            sent: "/tmp/a".into(),
            sha256: "ab12".into(),
            suffix: ".tar.zst".into(),
        };
        let name = archive.path().file_name().unwrap().to_owned();
        assert_eq!(name, "smartup-images-ab12.tar.zst");
        for name in [
            name.to_str().unwrap(),
            "k3s-airgap-images-amd64.tar.zst",
            "smartup-operator-1.tar",
            ".cache.json",
        ] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert_eq!(
            of_smartup(folder.path()).unwrap(),
            [folder.path().join(name)]
        );
        assert!(of_smartup(&folder.path().join("none")).unwrap().is_empty());
    }
}
