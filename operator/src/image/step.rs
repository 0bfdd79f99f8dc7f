//! The step that puts the operator's image on a host.

use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use cluster::ContainerRuntime;
use engine::{
    Context as _, Error, Host, Result, Step, StepState, UndoRecord, UndoneChange, replace_file,
    run_command,
};
use k3s::{host_binary, paths};
use serde::{Deserialize, Serialize};

use super::archive::archived_digest;
use super::containerd::{self, ContainerdImage};
use super::{ImageReference, OperatorImage};

/// Name under which [`undo_image`] finds its entries in the journal.
pub const BY: &str = "operator image";

/// Beginning and end of the names of smartup's archives there.
const FILE: (&str, &str) = ("smartup-operator-", ".tar");
/// An import writes the image to the disk twice.
const LIMIT: Duration = Duration::from_secs(120);

/// The operator's image on this host, so that no pod of it ever asks a registry.
pub struct ImageStep {
    /// The image.
    pub image: OperatorImage,
    /// Container runtime.
    pub runtime: ContainerRuntime,
}

/// Data of an image in the journal.
#[derive(Debug, Serialize, Deserialize)]
struct PutRecord {
    image: String,
    runtime: ContainerRuntime,
}

/// Path where k3s finds an image. The name says what is in it, so it need not be read again.
fn archive_path(tag: &str) -> PathBuf {
    paths::images().join(format!("{}{tag}{}", FILE.0, FILE.1))
}

#[async_trait(?Send)]
impl Step for ImageStep {
    fn name(&self) -> String {
        "operator image".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let reference = self.image.reference();
        if self.runtime == ContainerRuntime::Docker {
            let found = find_docker_image(reference).await;
            return self.compare(found.as_deref(), |digest| self.image.has_digest(digest));
        }
        let archive = archive_path(reference.tag());
        if !archive.exists() {
            return self.compare(None, |_| Ok(false));
        }
        let found = match containerd::find_image(&reference.to_string()).await? {
            // a k3s that does not run imports it when it starts
            ContainerdImage::NotRunning => return Ok(StepState::InSync),
            ContainerdImage::Nothing => None,
            ContainerdImage::Digest(digest) => Some(digest),
        };
        self.compare(found.as_deref(), |digest| {
            let ours = archived_digest(fs::File::open(&archive)?)?;
            Ok(ours.as_deref() == Some(digest))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let reference = self.image.reference();
        let put = PutRecord {
            image: reference.to_string(),
            runtime: self.runtime,
        };
        let data = serde_json::to_value(put).context("cannot serialize the journal entry")?;
        host.journal.record(UndoRecord::Other {
            component: BY.into(),
            data,
        })?;
        if self.runtime == ContainerRuntime::Docker {
            let file = Path::new(Host::STATE).join("operator.tar");
            self.write_archive(&file)?;
            let loaded = import_archive("docker", &["load", "--input"], &file).await;
            engine::remove_file(&file)?;
            return loaded;
        }
        let file = archive_path(reference.tag());
        let directory = paths::images();
        fs::create_dir_all(&directory)
            .context(format!("cannot create directory {}", directory.display()))?;
        self.write_archive(&file)?;
        forget_older(&file)?;
        match containerd::find_image(&reference.to_string()).await? {
            ContainerdImage::NotRunning => Ok(()),
            _ => import_into_containerd(&host_binary()?.to_string_lossy(), &file).await,
        }
    }
}

impl ImageStep {
    /// Compares what the container runtime has under the image's name, by its digest. The name
    /// alone says little: a pod that asks a registry for it, or a mirror, may have filled it.
    fn compare(
        &self,
        found: Option<&str>,
        is_ours: impl FnOnce(&str) -> io::Result<bool>,
    ) -> Result<StepState> {
        let reference = self.image.reference();
        let Some(digest) = found else {
            return Ok(StepState::drifted(format!("import image {reference}")));
        };
        let same = is_ours(digest).context(format!("cannot read image {reference}"))?;
        Ok(if same {
            StepState::InSync
        } else {
            StepState::drifted(format!(
                "replace image {reference} (unexpected digest {digest})"
            ))
        })
    }

    fn write_archive(&self, file: &Path) -> Result<()> {
        replace_file(file, 0o600, |to| self.write_buffered(to))
            .context(format!("cannot write {}", file.display()))
    }

    /// Writes the image into an open file.
    fn write_buffered(&self, to: &mut fs::File) -> io::Result<()> {
        let mut buffered = BufWriter::with_capacity(1 << 18, to);
        self.image.write_archive(&mut buffered)?;
        buffered.flush()
    }
}

/// Digest by which docker tells the image of this name.
async fn find_docker_image(reference: &ImageReference) -> Option<String> {
    let name = reference.to_string();
    let args = ["image", "inspect", "--format", "{{.Id}}", &name];
    let out = run_command("docker", &args, LIMIT).await.ok()?;
    out.success().then(|| out.stdout.trim().to_owned())
}

/// Imports an archive with k3s's `ctr`. With `--local`, as k3s itself does it, that takes a third
/// of the time that containerd 2's transfer service needs; before 1.7 there is no such flag.
async fn import_into_containerd(k3s: &str, file: &Path) -> Result<()> {
    match import_archive(k3s, &["ctr", "images", "import", "--local"], file).await {
        Err(e) if e.what.contains("flag provided but not defined: -local") => {
            import_archive(k3s, &["ctr", "images", "import"], file).await
        }
        imported => imported,
    }
}

async fn import_archive(binary: &str, args: &[&str], file: &Path) -> Result<()> {
    let path = file.to_string_lossy();
    let args = [args, &[path.as_ref()]].concat();
    let out = run_command(binary, &args, LIMIT).await?;
    if out.success() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "{binary} {} failed: {}",
        args.join(" "),
        out.last_lines(3)
    ))
    .hint("check that the disk has free space and that the container runtime is running"))
}

/// Only the newest is imported at the next start; what runs from older ones goes on.
fn forget_older(newest: &Path) -> Result<()> {
    let directory = paths::images();
    let what = format!("cannot list {}", directory.display());
    for entry in fs::read_dir(&directory).context(&what)? {
        let path = entry.context(&what)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path != newest && name.starts_with(FILE.0) && name.ends_with(FILE.1) {
            engine::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Takes an image from this host again.
///
/// # Errors
/// When its file or the image cannot be removed.
pub async fn undo_image(_host: &Host, data: &serde_json::Value) -> Result<UndoneChange> {
    let put: PutRecord = serde_json::from_value(data.clone())
        .context("cannot parse the entry for the operator image in smartup's change record")?;
    let what = format!("image {}", put.image);
    let there = match put.runtime {
        ContainerRuntime::Docker => run_command("docker", &["image", "rm", &put.image], LIMIT)
            .await
            .is_ok_and(|out| out.success()),
        ContainerRuntime::Containerd => {
            let reference: ImageReference = put.image.parse()?;
            let file = archive_path(reference.tag());
            let there = file.exists();
            engine::remove_file(&file)?;
            // not empty: somebody else's images; not there: k3s's folder is gone already
            engine::remove_empty_folder(&paths::images())?;
            containerd::remove_image(&put.image).await? || there
        }
    };
    Ok(if there {
        UndoneChange::reverted(format!("{what} removed"))
    } else {
        UndoneChange::already_gone(what)
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::image::archive::tests::image;

    #[test]
    fn an_image_that_only_has_the_name_is_replaced() {
        let (_file, image) = image(b"x");
        let digest = image.write_archive(std::io::sink()).unwrap();
        let step = ImageStep {
            image,
            runtime: ContainerRuntime::Containerd,
        };
        let compare = |found| step.compare(found, |d| Ok(d == digest)).unwrap();
        assert_eq!(compare(Some(&digest)), StepState::InSync);
        let drift = |found| match compare(found) {
            StepState::Drifted(changes) => changes[0].description.clone(),
            StepState::InSync => panic!("{found:?} is taken for ours"),
        };
        assert!(drift(None).starts_with("import image smartup.local/operator:1.2.3-"));
        let foreign = drift(Some("sha256:00ff"));
        assert!(foreign.starts_with("replace image smartup.local/operator:1.2.3-"));
        assert!(foreign.contains("sha256:00ff"));
    }

    #[tokio::test]
    async fn an_import_is_tried_again_only_where_the_flag_is_unknown() {
        for (complaint, is_imported) in [
            ("flag provided but not defined: -local", true),
            ("no space left on device", false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let k3s = folder.path().join("k3s");
            let refusal = format!("echo 'ctr: {complaint}' >&2; exit 1");
            let script = format!("#!/bin/sh\n[ $4 = --local ] || exit 0\n{refusal}\n");
            fs::write(&k3s, script).unwrap();
            fs::set_permissions(&k3s, fs::Permissions::from_mode(0o755)).unwrap();
            let result = import_into_containerd(k3s.to_str().unwrap(), Path::new("a.tar")).await;
            assert_eq!(result.is_ok(), is_imported, "{result:?}");
        }
    }
}
