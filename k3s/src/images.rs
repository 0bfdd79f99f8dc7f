//! Installs container image archives on air-gapped hosts.

use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use config::RegistriesConfig;
use system::{
    Context as _, Host, Machine, Result, StateChange, Step, StepState, UndoRecord, UndoneChange,
    mark_changed,
};

use crate::{K3sHost, paths};

/// The sources of container images for this host, as specified in cluster.yaml.
#[derive(Debug, Clone, Default)]
pub struct ImageSources {
    pub archives: Vec<ImageArchive>,
    /// The registry mirrors and their credentials. `None` restores the state from before smartup
    /// wrote `registries.yaml`.
    pub registries: Option<RegistriesConfig>,
}

/// An archive of container images that is uploaded to this host for k3s to import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageArchive {
    /// The temporary path of the uploaded archive. The file is deleted after the archive is
    /// installed.
    pub upload_path: PathBuf,
    /// The SHA-256 of the archive, in hexadecimal.
    pub sha256: String,
    /// The file name suffix from which k3s detects the compression, for example `.tar.zst`.
    pub suffix: String,
}

/// The file name prefix of smartup's archives in [`paths::images`].
const PREFIX: &str = "smartup-images-";

impl ImageArchive {
    /// Returns the path of the archive in the images directory of k3s. The file name contains the
    /// checksum, so an installed archive does not have to be read again.
    pub fn path(&self, k3s: &K3sHost) -> PathBuf {
        paths::images(k3s).join(format!("{PREFIX}{}{}", self.sha256, self.suffix))
    }
}

/// The step that installs the image archives from cluster.yaml in the directory from which k3s
/// imports images.
///
/// The step deletes smartup's archives that cluster.yaml no longer lists. The imported images
/// remain until the kubelet needs the disk space.
pub struct ImagesStep {
    /// The host whose data directory receives the archives.
    pub k3s: K3sHost,
    /// All image archives that cluster.yaml specifies for this host.
    pub archives: Vec<ImageArchive>,
    /// The name of the k3s systemd unit. The step marks the unit as changed after adding an image
    /// archive, because k3s imports the archives at startup.
    pub unit: String,
    /// If false, the archives that cluster.yaml no longer lists are kept.
    pub prune: bool,
}

impl ImagesStep {
    /// The component name of the journal entries that [`ImagesStep::remove_archives`] reverts.
    pub const COMPONENT: &str = "images";

    fn missing_archives(&self) -> Result<Vec<&ImageArchive>> {
        let installed = smartup_archives(&self.k3s, &paths::images(&self.k3s))?;
        let is_missing = |archive: &&ImageArchive| !installed.contains(&archive.path(&self.k3s));
        Ok(self.archives.iter().filter(is_missing).collect())
    }

    fn obsolete_archives(&self) -> Result<Vec<PathBuf>> {
        let desired: Vec<PathBuf> = self
            .archives
            .iter()
            .map(|archive| archive.path(&self.k3s))
            .collect();
        Ok(smartup_archives(&self.k3s, &paths::images(&self.k3s))?
            .into_iter()
            .filter(|path| self.prune && !desired.contains(path))
            .collect())
    }

    /// Deletes all image archives that smartup installed from cluster.yaml on this host.
    ///
    /// # Errors
    /// Fails if an archive cannot be deleted.
    pub fn remove_archives(k3s: &K3sHost) -> Result<UndoneChange> {
        let archives = smartup_archives(k3s, &paths::images(k3s))?;
        archives
            .iter()
            .try_for_each(|path| k3s.fs.remove_file(path))?;
        let description = "image archives";
        Ok(if archives.is_empty() {
            UndoneChange::already_gone(description)
        } else {
            UndoneChange::reverted(format!("removed {description}"))
        })
    }
}

/// Returns the image archives that smartup installed in `directory`. The list is empty if the
/// directory does not exist.
fn smartup_archives(machine: &Machine, directory: &Path) -> Result<Vec<PathBuf>> {
    Ok(machine
        .fs
        .entries(directory)?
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
        // Removing an archive needs no restart. `check` reports a failure to list the archives.
        let is_complete = self.missing_archives().is_ok_and(|all| all.is_empty());
        (!is_complete).then_some(self.unit.as_str())
    }

    fn name(&self) -> String {
        "image archives".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let import = self.missing_archives()?.into_iter().map(|archive| {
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
        let directory = paths::images(&self.k3s);
        host.fs.create_dir_all(&directory).context(format!(
            "cannot create the directory {}",
            directory.display()
        ))?;

        for archive in self.missing_archives()? {
            host.journal.record(UndoRecord::Other {
                component: Self::COMPONENT.into(),
                data: serde_json::Value::Null,
            })?;
            mark_changed(host, &self.unit)?;

            let copied = host.fs.open(&archive.upload_path).and_then(|mut source| {
                host.fs
                    .replace_file(archive.path(&self.k3s), 0o600, |file| {
                        io::copy(&mut source, file).map(drop)
                    })
            });
            copied.context(format!(
                "cannot copy {} to {}",
                archive.upload_path.display(),
                archive.path(&self.k3s).display()
            ))?;
            host.fs.remove_file(&archive.upload_path)?;
        }

        self.obsolete_archives()?
            .iter()
            .try_for_each(|path| host.fs.remove_file(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_archives_that_smartup_did_not_install() {
        let directory = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at("/");
        let archive = ImageArchive {
            upload_path: "/tmp/a".into(),
            sha256: "ab12".into(),
            suffix: ".tar.zst".into(),
        };
        let name = archive.path(&k3s).file_name().unwrap().to_owned();
        assert_eq!(name, "smartup-images-ab12.tar.zst");
        for name in [
            name.to_str().unwrap(),
            "k3s-airgap-images-amd64.tar.zst",
            "smartup-operator-1.tar",
            ".cache.json",
        ] {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        assert_eq!(
            smartup_archives(&k3s, directory.path()).unwrap(),
            [directory.path().join(name)]
        );
        assert!(
            smartup_archives(&k3s, &directory.path().join("none"))
                .unwrap()
                .is_empty()
        );
    }
}
