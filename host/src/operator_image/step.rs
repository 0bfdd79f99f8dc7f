//! The step that imports the operator image on a k3s host, and the commands of the container runtimes.

use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use config::ContainerRuntime;
use k3s::{K3sHost, host_binary, paths};
use serde::{Deserialize, Serialize};
use system::{
    CommandOutput, Context as _, Error, Host, Machine, Result, RetryPolicy, Step, StepState,
    UndoRecord, UndoneChange,
};
use updates_api::names::AGENT_VERSION_FILE;
use updates_installer::image::{ImageReference, OperatorImage, archived_digest};

use super::containerd::{self, ContainerdImage};

/// The component name of the journal entries that [`undo_image`] reverts.
pub const JOURNAL_COMPONENT: &str = "operator image";

/// The prefix and the suffix of the file names of operator image archives in the k3s images
/// directory.
const ARCHIVE_AFFIXES: (&str, &str) = ("smartup-operator-", ".tar");
/// The timeout for a Docker or `ctr` command. An import writes the image to disk twice.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of attempts to import an image into containerd. A restart of k3s also restarts
/// containerd, and aborts the import.
const IMPORT_ATTEMPTS: u32 = 3;
/// The delay between two attempts to import an image.
const IMPORT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The labels that k3s sets on the images that k3s imports. The first label exempts an image from
/// the kubelet's garbage collection. The second label makes k3s remove both labels at the first
/// start after the archive is deleted.
const PIN_LABELS: [&str; 2] = [PIN_LABEL, "io.cattle.k3s.pinned=pinned"];
pub(super) const PIN_LABEL: &str = "io.cri-containerd.pinned=pinned";

/// A step that imports the operator image on this host, so that the operator pods never pull from a
/// registry.
pub struct ImageStep {
    pub k3s: K3sHost,
    pub image: OperatorImage,
    /// The container runtime into which the operator image is imported: containerd or Docker.
    pub runtime: ContainerRuntime,
}

/// The journal entry that records the import of the operator image, so that the import can be
/// undone.
#[derive(Debug, Serialize, Deserialize)]
struct ImportRecord {
    image: String,
    runtime: ContainerRuntime,
}

/// Returns the path of the archive in the directory from which k3s imports images. The file name
/// contains the tag, so the content can be identified without reading the file.
fn archive_path(k3s: &K3sHost, tag: &str) -> PathBuf {
    paths::images(k3s).join(format!("{}{tag}{}", ARCHIVE_AFFIXES.0, ARCHIVE_AFFIXES.1))
}

#[async_trait(?Send)]
impl Step for ImageStep {
    fn name(&self) -> String {
        "operator image".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let reference = self.image.reference();
        if self.runtime == ContainerRuntime::Docker {
            return check_engine(host, "docker", &self.image).await;
        }

        let archive = archive_path(&self.k3s, reference.tag());
        if !host.fs.exists(&archive)? {
            return compare(reference, None, |_| Ok(false));
        }

        let found = match containerd::find_image(host, &reference.to_string()).await? {
            // k3s imports the archive at the next start.
            ContainerdImage::NotRunning => return Ok(StepState::InSync),
            ContainerdImage::Missing => None,
            ContainerdImage::Digest(digest) => Some(digest),
        };
        compare(reference, found.as_deref(), |digest| {
            let archived = archived_digest(host.fs.open(&archive)?)?;
            Ok(archived.as_deref() == Some(digest))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let reference = self.image.reference();
        let record = ImportRecord {
            image: reference.to_string(),
            runtime: self.runtime,
        };
        let data = serde_json::to_value(record).context("cannot serialize the journal entry")?;
        host.journal.record(UndoRecord::Other {
            component: JOURNAL_COMPONENT.into(),
            data,
        })?;

        if self.runtime == ContainerRuntime::Docker {
            return load_into_engine(host, "docker", &self.image).await;
        }

        let file = archive_path(&self.k3s, reference.tag());
        let directory = paths::images(&self.k3s);
        host.fs
            .create_dir_all(&directory)
            .context(format!("cannot create directory {}", directory.display()))?;
        write_archive(host, &self.image, &file)?;
        remove_older_archives(&self.k3s, &file)?;

        let name = reference.to_string();
        let running_k3s = async || {
            Ok(match containerd::find_image(host, &name).await? {
                ContainerdImage::NotRunning => None,
                _ => Some(host_binary(&self.k3s)?.to_string_lossy().into_owned()),
            })
        };
        import_and_pin(host, running_k3s, &file, &name).await
    }
}

/// Compares the digest that the container runtime reports for the image name with the desired
/// image. The name alone is not sufficient, because a pod may have pulled another image with
/// that name from a registry or a mirror.
pub(super) fn compare(
    reference: &ImageReference,
    found: Option<&str>,
    is_desired: impl FnOnce(&str) -> io::Result<bool>,
) -> Result<StepState> {
    let Some(digest) = found else {
        return Ok(StepState::drifted(format!("import image {reference}")));
    };
    let is_same = is_desired(digest).context(format!("cannot read image {reference}"))?;
    Ok(if is_same {
        StepState::InSync
    } else {
        StepState::drifted(format!(
            "replace image {reference} (unexpected digest {digest})"
        ))
    })
}

fn write_archive(machine: &Machine, image: &OperatorImage, file: &Path) -> Result<()> {
    machine
        .fs
        .replace_file(file, 0o600, |to| write_buffered(image, to))
        .context(format!("cannot write {}", file.display()))
}

fn write_buffered(image: &OperatorImage, file: &mut fs::File) -> io::Result<()> {
    let mut buffered = BufWriter::with_capacity(1 << 18, file);
    image.write_archive(&mut buffered)?;
    buffered.flush()
}

/// Writes an archive that the caller deletes after the import, and returns its path.
pub(super) fn write_temporary_archive(machine: &Machine, image: &OperatorImage) -> Result<PathBuf> {
    machine
        .fs
        .create_private_dir_all(Host::STATE)
        .context(format!("cannot create directory {}", Host::STATE))?;
    let file = Path::new(Host::STATE).join("operator.tar");
    write_archive(machine, image, &file)?;
    Ok(file)
}

/// Compares the image in `engine`, which is `docker` or `podman`. A failed lookup causes an import,
/// which reports the error.
pub(super) async fn check_engine(
    machine: &Machine,
    engine: &str,
    image: &OperatorImage,
) -> Result<StepState> {
    let name = image.reference().to_string();
    let args = ["image", "inspect", "--format", "{{.Id}}", &name];
    let found = match machine.run(engine, &args, COMMAND_TIMEOUT).await {
        Ok(output) if output.success() => {
            // Podman omits the algorithm.
            let hash = output.stdout.trim().trim_start_matches("sha256:");
            Some(format!("sha256:{hash}"))
        }
        _ => None,
    };
    compare(image.reference(), found.as_deref(), |digest| {
        image.has_digest(digest)
    })
}

pub(super) async fn load_into_engine(
    machine: &Machine,
    engine: &str,
    image: &OperatorImage,
) -> Result<()> {
    let file = write_temporary_archive(machine, image)?;
    let loaded = import_archive(machine, engine, &["load", "--input"], &file).await;
    machine.fs.remove_file(&file)?;
    loaded
}

/// Imports an archive into containerd, and pins the image `name`. A failed import is retried.
///
/// `running_k3s` returns the path of the k3s binary, or `None` if containerd is not running. In
/// that case, the function does nothing, because k3s imports the archive at the next start.
async fn import_and_pin(
    machine: &Machine,
    running_k3s: impl AsyncFn() -> Result<Option<String>>,
    file: &Path,
    name: &str,
) -> Result<()> {
    let attempt = || async {
        let Some(k3s) = running_k3s().await? else {
            return Ok(());
        };
        import_into_containerd(machine, &k3s, &["ctr"], file).await?;
        let pin = [["ctr", "images", "label", name].as_slice(), &PIN_LABELS].concat();
        run_runtime_command(machine, &k3s, &pin).await.map(drop)
    };
    RetryPolicy::attempts(IMPORT_ATTEMPTS, IMPORT_RETRY_DELAY)
        .run(attempt, |_| true)
        .await
}

/// Imports an archive with `ctr`, which `binary` and the leading arguments `ctr_args` select. Like
/// k3s, this function uses `--local`, which takes a third of the time of the transfer service in
/// containerd 2. Versions before containerd 1.7 lack the flag, so the import is then repeated
/// without the flag.
pub(super) async fn import_into_containerd(
    machine: &Machine,
    binary: &str,
    ctr_args: &[&str],
    file: &Path,
) -> Result<()> {
    let import = [ctr_args, &["images", "import"]].concat();
    let local = [import.as_slice(), &["--local"]].concat();
    match import_archive(machine, binary, &local, file).await {
        Err(e) if e.message.contains("flag provided but not defined: -local") => {
            import_archive(machine, binary, &import, file).await
        }
        imported => imported,
    }
}

async fn import_archive(machine: &Machine, binary: &str, args: &[&str], file: &Path) -> Result<()> {
    let path = file.to_string_lossy();
    run_runtime_command(machine, binary, &[args, &[path.as_ref()]].concat()).await?;
    Ok(())
}

/// Runs a command of a container runtime, and returns stdout. Fails on a non-zero exit code.
pub(super) async fn run_runtime_command(
    machine: &Machine,
    binary: &str,
    args: &[&str],
) -> Result<String> {
    let output = machine.run(binary, args, COMMAND_TIMEOUT).await?;
    if output.success() {
        return Ok(output.stdout);
    }
    Err(Error::failed(format!(
        "{binary} {} failed: {}",
        args.join(" "),
        output.last_lines(3)
    ))
    .hint("check that the disk has free space and that the container runtime is running"))
}

/// Returns the tag of the image that the update agent on this host runs, or `None` if the host has no
/// update agent.
pub(super) fn tag_in_use(machine: &Machine) -> Result<Option<String>> {
    let record = Path::new(Host::STATE)
        .join(Host::UPDATES)
        .join(AGENT_VERSION_FILE);
    let Some(text) = machine.fs.read_text(&record)? else {
        return Ok(None);
    };

    let tag: String =
        serde_json::from_str(&text).context(format!("cannot parse {}", record.display()))?;
    Ok(Some(tag))
}

fn archive_in_use(k3s: &K3sHost) -> Result<Option<PathBuf>> {
    Ok(tag_in_use(k3s)?.map(|tag| archive_path(k3s, &tag)))
}

/// Deletes all operator image archives except `newest` and the archive that the operator uses. The
/// kubelet can delete an image without an archive, and the operator's pods never pull.
fn remove_older_archives(k3s: &K3sHost, newest: &Path) -> Result<()> {
    let in_use = archive_in_use(k3s)?;
    for path in k3s.fs.entries(paths::images(k3s))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path != newest
            && in_use.as_ref() != Some(&path)
            && name.starts_with(ARCHIVE_AFFIXES.0)
            && name.ends_with(ARCHIVE_AFFIXES.1)
        {
            k3s.fs.remove_file(&path)?;
        }
    }
    Ok(())
}

/// Removes the operator image that a journal entry describes from this host.
///
/// # Errors
/// Fails if the entry is invalid, or if the archive or the containerd image cannot be removed.
pub async fn undo_image(k3s: &K3sHost, data: &serde_json::Value) -> Result<UndoneChange> {
    let record: ImportRecord = serde_json::from_value(data.clone())
        .context("cannot parse the entry for the operator image in smartup's change record")?;
    let description = format!("image {}", record.image);

    let existed = match record.runtime {
        ContainerRuntime::Docker => {
            let args = ["image", "rm", &record.image];
            let output = match k3s.which("docker") {
                Some(_) => Some(k3s.run("docker", &args, COMMAND_TIMEOUT).await?),
                None => None,
            };

            if let Some(reason) = output.as_ref().and_then(docker_removal_error) {
                let description = format!("{description} (cannot be removed: {reason})");
                return Ok(UndoneChange::left_in_place(description));
            }
            output.is_some_and(|output| output.success())
        }
        ContainerRuntime::Containerd => {
            let reference: ImageReference = record.image.parse()?;
            let file = archive_path(k3s, reference.tag());
            let existed = k3s.fs.exists(&file)?;
            k3s.fs.remove_file(&file)?;

            // The directory may contain other images, or may have been deleted with the k3s
            // directory.
            k3s.fs.remove_empty_directory(paths::images(k3s))?;
            containerd::remove_image(k3s, &record.image).await? || existed
        }
    };

    Ok(if existed {
        UndoneChange::reverted(format!("{description} removed"))
    } else {
        UndoneChange::already_gone(description)
    })
}

/// Returns the error message of `docker image rm`, or `None` if the command removed the image or
/// the image did not exist.
fn docker_removal_error(output: &CommandOutput) -> Option<String> {
    let is_gone = output.success() || output.stderr.contains("No such image");
    (!is_gone).then(|| output.last_lines(1))
}

#[cfg(test)]
pub(super) mod tests {
    use updates_installer::image::StaticBinary;

    use super::*;

    /// Creates an image from a fake binary, which consists of the ELF headers of a static x86-64
    /// binary followed by `payload`.
    pub(crate) fn image(payload: &[u8]) -> (tempfile::NamedTempFile, OperatorImage) {
        let mut headers = [0; 120];
        headers[..6].copy_from_slice(b"\x7fELF\x02\x01");
        // The machine, the offset, size and number of the segments, and the type of the only segment.
        for (offset, value) in [(18, 62), (32, 64), (54, 56), (56, 1), (64, 1)] {
            headers[offset] = value;
        }

        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), [headers.as_slice(), payload].concat()).unwrap();
        let binary = StaticBinary::read(file.path()).unwrap();
        (
            file,
            OperatorImage::of_binary(binary, "1.2.3", "0123456789ab"),
        )
    }

    #[test]
    fn a_failed_docker_removal_is_distinguished_from_a_missing_image() {
        let error = |code, stderr: &str| {
            docker_removal_error(&CommandOutput {
                code: Some(code),
                stdout: String::new(),
                stderr: stderr.to_owned(),
            })
        };
        assert_eq!(error(0, ""), None);
        let missing = "Error response from daemon: No such image: operator:1";
        assert_eq!(error(1, missing), None);
        let in_use = "Error response from daemon: conflict: unable to remove repository reference";
        assert_eq!(error(1, in_use).as_deref(), Some(in_use));
    }

    #[test]
    fn the_archive_that_the_operator_uses_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let write = |path: &Path, content: &str| {
            let path = root.path().join(path.strip_prefix("/").unwrap());
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        };
        let archives = ["1", "2", "3"].map(|tag| archive_path(&k3s, tag));
        for archive in &archives {
            write(archive, "");
        }
        let state = Path::new(Host::STATE).join(Host::UPDATES);
        write(&state.join(AGENT_VERSION_FILE), r#""1""#);

        remove_older_archives(&k3s, &archives[2]).unwrap();

        let kept = archives.map(|archive| k3s.fs.exists(archive).unwrap());
        assert_eq!(kept, [true, false, true]);
    }

    #[test]
    fn an_image_with_the_same_name_and_another_digest_is_replaced() {
        let (_file, image) = image(b"x");
        let digest = image.write_archive(std::io::sink()).unwrap();
        let state = |found| compare(image.reference(), found, |d| Ok(d == digest)).unwrap();
        assert_eq!(state(Some(&digest)), StepState::InSync);
        let drift = |found| match state(found) {
            StepState::Drifted(changes) => changes[0].description.clone(),
            StepState::InSync => panic!("{found:?} was accepted as the desired image"),
        };
        assert!(drift(None).starts_with("import image smartup.local/operator:1.2.3-"));
        let foreign = drift(Some("sha256:00ff"));
        assert!(foreign.starts_with("replace image smartup.local/operator:1.2.3-"));
        assert!(foreign.contains("sha256:00ff"));
    }

    #[tokio::test]
    async fn an_import_survives_a_restart_of_containerd() {
        // The first call fails. Each call is logged.
        let script = r#"#!/bin/sh
            echo "$3" >> "$0.log"
            [ "$(wc -l < "$0.log")" -gt 1 ] || { echo 'ctr: EOF' >&2; exit 1; }
        "#;
        for (is_running_again, expected) in [(true, "import\nimport\nlabel\n"), (false, "import\n")]
        {
            let directory = tempfile::tempdir().unwrap();
            let (k3s, log) = (
                directory.path().join("k3s"),
                directory.path().join("k3s.log"),
            );
            system::FileSystem::local()
                .write_atomically(&k3s, script.as_bytes(), 0o755)
                .unwrap();
            let running_k3s = async || {
                let is_running = is_running_again || !log.exists();
                Ok(is_running.then(|| k3s.to_string_lossy().into_owned()))
            };
            import_and_pin(
                &Machine::local(),
                running_k3s,
                Path::new("a.tar"),
                "operator:1",
            )
            .await
            .unwrap();
            assert_eq!(fs::read_to_string(&log).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn the_local_flag_is_dropped_only_if_the_flag_is_unknown() {
        for (message, is_imported) in [
            ("flag provided but not defined: -local", true),
            ("no space left on device", false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let k3s = directory.path().join("k3s");
            let failure = format!("echo 'ctr: {message}' >&2; exit 1");
            let script = format!("#!/bin/sh\n[ $4 = --local ] || exit 0\n{failure}\n");
            system::FileSystem::local()
                .write_atomically(&k3s, script.as_bytes(), 0o755)
                .unwrap();
            let result = import_into_containerd(
                &Machine::local(),
                k3s.to_str().unwrap(),
                &["ctr"],
                Path::new("a.tar"),
            )
            .await;
            assert_eq!(result.is_ok(), is_imported, "{result:?}");
        }
    }

    #[test]
    fn each_stored_journal_entry_loads_whole() {
        for (sample, data) in integration_formats::journal_data(JOURNAL_COMPONENT) {
            let loaded: ImportRecord = serde_json::from_value(data.clone()).unwrap();
            loaded.image.parse::<ImageReference>().unwrap();
            sample.assert_part_whole(&data, &loaded);
        }
    }

    #[test]
    fn each_stored_agent_version_names_its_archive() {
        for sample in integration_formats::samples("agent-version") {
            let root = sample.on_host("/var/lib/smartup/updates/agent-version.json");
            let k3s = K3sHost::at(root.path());
            let expected = archive_path(&k3s, sample.json().as_str().unwrap());
            assert_eq!(archive_in_use(&k3s).unwrap(), Some(expected));
        }
    }
}
