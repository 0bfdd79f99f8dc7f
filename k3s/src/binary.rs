//! The k3s binary: where it comes from, and the step that installs it.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use cluster::{K3sSource, K3sVersion};
use engine::{
    Context as _, Error, Host, Result, Step, StepState, has_content, install_file, run_command,
    same_content,
};
use sha2::{Digest as _, Sha256};

use crate::settings::paths;

/// URL of k3s's own releases.
const OWN_RELEASES: &str = "https://github.com/k3s-io/k3s/releases/download";

/// Path of the k3s that is on this host.
///
/// # Errors
/// When there is none.
pub fn host_binary() -> Result<PathBuf> {
    let usual = ["/usr/local/bin/k3s", "/usr/bin/k3s"];
    which::which("k3s")
        .ok()
        .or_else(|| usual.into_iter().map(PathBuf::from).find(|p| p.exists()))
        .ok_or_else(|| {
            Error::invalid("k3s is not on this host").hint(
                "give it with --k3s PATH, have it downloaded with --k3s-version VERSION, or \
                 install its package",
            )
        })
}

/// Path where the binary is, or will be.
///
/// # Errors
/// When it should be on the host and is not.
pub(crate) fn binary_path(source: &K3sSource) -> Result<PathBuf> {
    match source {
        K3sSource::Host => host_binary(),
        K3sSource::File(_) | K3sSource::Sent { .. } | K3sSource::Release { .. } => {
            Ok(paths::BINARY.into())
        }
    }
}

/// The same source with a release downloaded, if it is not the one at k3s's place already.
///
/// # Errors
/// When it cannot be downloaded.
pub async fn download_source(host: &Host, source: &K3sSource) -> Result<K3sSource> {
    let K3sSource::Release { version, mirror } = source else {
        return Ok(source.clone());
    };
    if is_installed(host, version).await {
        return Ok(source.clone());
    }
    let path = Path::new(Host::STATE).join(Host::DOWNLOAD);
    if let Err(error) = download_release(host, version, mirror.as_deref(), &path).await {
        forget_download()?;
        return Err(error);
    }
    let what = format!("cannot read {}", path.display());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).context(what)?;
    fetched_source(path)
}

/// A file that was fetched for this, and is removed when it has been installed.
///
/// # Errors
/// When it cannot be read.
pub fn fetched_source(path: PathBuf) -> Result<K3sSource> {
    let what = format!("cannot read {}", path.display());
    let (sha256, size) = (
        engine::hash(&path).context(&what)?,
        fs::metadata(&path).context(&what)?.len(),
    );
    Ok(K3sSource::Sent { path, sha256, size })
}

/// Removes what was downloaded and is not to be installed.
///
/// # Errors
/// When it cannot be removed.
pub fn forget_download() -> Result<()> {
    let folder = Path::new(Host::STATE);
    engine::remove_file(&folder.join(Host::DOWNLOAD))?;
    engine::remove_empty_folder(folder)
}

/// The version of the k3s that will run; None while it cannot be told.
pub async fn source_version(source: &K3sSource) -> Option<String> {
    match source {
        K3sSource::Release { version, .. } => Some(version.release().to_owned()),
        _ => version_of(&source_program(source).await?).await,
    }
}

/// The k3s that will run, where it is now; None while it is not on this host.
pub async fn source_program(source: &K3sSource) -> Option<PathBuf> {
    let installed = Path::new(paths::BINARY);
    match source {
        K3sSource::Host => host_binary().ok(),
        K3sSource::File(path) => Some(path.clone()),
        K3sSource::Sent { path, .. } if path.exists() => Some(path.clone()),
        K3sSource::Sent { sha256, size, .. } => has_content(installed, sha256, *size)
            .unwrap_or(false)
            .then(|| installed.to_owned()),
        K3sSource::Release { version, .. } => says_version(installed, version)
            .await
            .then(|| installed.to_owned()),
    }
}

/// True if the release is at k3s's place: by what the program there says, and by its content. That
/// is the pinned one, or else, where smartup has installed a k3s here, one that it has.
async fn is_installed(host: &Host, version: &K3sVersion) -> bool {
    let binary = Path::new(paths::BINARY);
    if !says_version(binary, version).await {
        return false;
    }
    let right = match version.sha256() {
        Some(pinned) => vec![pinned.to_owned()],
        None => host.journal.installed_as(binary),
    };
    right.is_empty() || engine::hash(binary).is_ok_and(|sum| right.contains(&sum))
}

async fn says_version(binary: &Path, version: &K3sVersion) -> bool {
    version_of(binary).await.as_deref() == Some(version.release())
}

/// `k3s --version`'s second to last word of the first line: `v1.31.2+k3s1`. None when it cannot be
/// run.
pub async fn version_of(binary: &Path) -> Option<String> {
    let out = run_command(binary.to_str()?, &["--version"], Duration::from_secs(20))
        .await
        .ok()?;
    out.stdout
        .lines()
        .next()?
        .split_whitespace()
        .find(|w| w.starts_with('v') && w[1..].starts_with(|c: char| c.is_ascii_digit()))
        .map(str::to_owned)
}

/// The binary at its place.
pub struct BinaryStep {
    /// Source of the binary.
    pub source: K3sSource,
    /// The unit that runs it.
    pub unit: String,
}

#[async_trait(?Send)]
impl Step for BinaryStep {
    fn name(&self) -> String {
        "k3s binary".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let target = Path::new(paths::BINARY);
        Ok(match &self.source {
            K3sSource::Host => {
                host_binary()?;
                StepState::InSync
            }
            K3sSource::File(file) if same_content(file, target)? => StepState::InSync,
            K3sSource::File(file) => StepState::drifted(format!(
                "install {} as {}",
                file.display(),
                target.display()
            )),
            K3sSource::Sent { sha256, size, .. } if has_content(target, sha256, *size)? => {
                StepState::InSync
            }
            K3sSource::Sent { sha256, .. } => StepState::drifted(format!(
                "install k3s with SHA-256 {sha256} as {}",
                target.display()
            )),
            K3sSource::Release { version, .. } if is_installed(host, version).await => {
                StepState::InSync
            }
            K3sSource::Release { version, mirror } => StepState::drifted(format!(
                "download k3s {} from {}, and install it",
                version.release(),
                mirror.as_deref().unwrap_or(OWN_RELEASES)
            )),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let target = Path::new(paths::BINARY);
        match &self.source {
            K3sSource::Host => Ok(()),
            K3sSource::File(file) => install_file(host, file, target, 0o755, &self.unit).await,
            K3sSource::Sent { path, .. } => {
                install_file(host, path, target, 0o755, &self.unit).await?;
                engine::remove_file(path)
            }
            K3sSource::Release { version, mirror } => {
                let file = Path::new(Host::STATE).join(Host::DOWNLOAD);
                if let Err(error) = download_release(host, version, mirror.as_deref(), &file).await
                {
                    forget_download()?;
                    return Err(error);
                }
                install_file(host, &file, target, 0o755, &self.unit).await?;
                engine::remove_file(&file)
            }
        }
    }
}

/// The names of a release's files for this machine, as k3s's releases have them: the binary, its
/// checksum file, and the name that stands in that file.
fn release_files(arch: &str) -> Option<(&'static str, &'static str)> {
    match arch {
        "x86_64" => Some(("k3s", "sha256sum-amd64.txt")),
        "aarch64" => Some(("k3s-arm64", "sha256sum-arm64.txt")),
        "arm" => Some(("k3s-armhf", "sha256sum-arm.txt")),
        "s390x" => Some(("k3s-s390x", "sha256sum-s390x.txt")),
        _ => None,
    }
}

/// The checksum of a file in a list as `sha256sum` writes it.
pub(crate) fn checksum_of(list: &str, name: &str) -> Option<String> {
    list.lines().find_map(|l| {
        let (sum, file) = l.split_once(char::is_whitespace)?;
        (file.trim().trim_start_matches('*') == name && sum.len() == 64)
            .then(|| sum.to_ascii_lowercase())
    })
}

/// Certificate authorities that this host's cluster trusts: its servers may have releases for the
/// others (`/static/`), and could do anything here anyway.
fn cluster_authorities() -> Vec<reqwest::Certificate> {
    let found = [paths::SERVER_CA, paths::AGENT_CA].map(fs::read);
    let bundles = found.iter().flatten();
    let certificates = bundles.filter_map(|pem| reqwest::Certificate::from_pem_bundle(pem).ok());
    certificates.flatten().collect()
}

/// Downloads a release to `target`, where only root may read, and compares its checksum: with the
/// one that is pinned, or with the list that lies beside it.
async fn download_release(
    host: &Host,
    pinned: &K3sVersion,
    mirror: Option<&str>,
    target: &Path,
) -> Result<()> {
    let version = pinned.release();
    let mirror = mirror.unwrap_or(OWN_RELEASES);
    if pinned.sha256().is_none() && mirror.starts_with("http://") {
        return Err(Error::refused(format!(
            "k3s {version} would come from {mirror} without encryption, and nothing says which \
             program it has to be"
        ))
        .hint(format!(
            "pin it: {version}@sha256:… with the SHA-256 of the binary, from k3s's own release; or \
             use https"
        )));
    }
    let (name, list_name) = release_files(std::env::consts::ARCH).ok_or_else(|| {
        Error::failed(format!("k3s has no release for {}", std::env::consts::ARCH))
            .hint("give a binary with --k3s PATH")
    })?;
    let base = format!(
        "{}/{}",
        mirror.trim_end_matches('/'),
        version.replace('+', "%2B")
    );
    let client = reqwest::Client::builder()
        .connect_timeout(Duration::from_secs(10))
        .read_timeout(Duration::from_secs(30))
        .tls_certs_merge(cluster_authorities())
        .build()
        .context("cannot make an HTTPS client")?;
    let (wanted, said_by) = if let Some(sum) = pinned.sha256() {
        (sum.to_owned(), "the pinned one is")
    } else {
        let list = request_download(&client, &base, list_name)
            .await?
            .text()
            .await
            .context(format!("cannot download {list_name}"))?;
        let sum = checksum_of(&list, name).ok_or_else(|| {
            Error::failed(format!("{list_name} of {version} does not name {name}")).hint(
                "check the version and the mirror (--k3s-mirror), or give a binary with --k3s PATH",
            )
        })?;
        (sum, "the release's list says")
    };
    let mut body = request_download(&client, &base, name).await?;
    let total = body.content_length();
    let what = format!("cannot write {}", target.display());
    if let Some(folder) = target.parent() {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .context(&what)?;
    }
    let mut file = File::create(target).context(&what)?;
    let (mut sum, mut got) = (Sha256::new(), 0_u64);
    while let Some(chunk) = body
        .chunk()
        .await
        .context(format!("the download of {name} broke off"))?
    {
        sum.update(&chunk);
        file.write_all(&chunk).context(&what)?;
        let before = got >> 22;
        got += chunk.len() as u64;
        if got >> 22 != before {
            let of = total.map_or_else(String::new, |t| format!(" of {} MiB", t >> 20));
            host.report_waiting(
                "k3s binary",
                format!("downloading k3s {version}: {} MiB{of}", got >> 20),
            );
        }
    }
    let sum = engine::encode_hex(&sum.finalize());
    if sum != wanted {
        return Err(Error::failed(format!(
            "the download of k3s {version} is not what it should be: its SHA-256 is {sum}, \
             {said_by} {wanted}"
        ))
        .hint("run again; if it stays so, do not trust the mirror"));
    }
    let mut magic = [0_u8; 4];
    File::open(target)
        .and_then(|mut f| f.read_exact(&mut magic))
        .context("cannot read the download")?;
    if magic != *b"\x7fELF" {
        return Err(
            Error::failed(format!("what {base}/{name} gives is not a program"))
                .hint("check the mirror (--k3s-mirror), or give a binary with --k3s PATH"),
        );
    }
    Ok(())
}

/// Asks for one file of the release at `base`; its content is still to be read.
async fn request_download(
    client: &reqwest::Client,
    base: &str,
    file: &str,
) -> Result<reqwest::Response> {
    let url = format!("{base}/{file}");
    let answer = client.get(&url).send().await;
    answer
        .and_then(reqwest::Response::error_for_status)
        .map_err(|e| {
            Error::failed(format!("cannot download {url}"))
                .because(e)
                .hint("is the version right? is there a mirror (--k3s-mirror)?")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_checksum_of_the_very_file() {
        let sum = "a".repeat(64);
        let list = format!(
            "{}  k3s-airgap-images-amd64.tar\n{sum}  k3s\n",
            "b".repeat(64)
        );
        assert_eq!(checksum_of(&list, "k3s"), Some(sum));
        assert_eq!(checksum_of(&list, "k3s-arm64"), None);
        assert_eq!(checksum_of("short  k3s\n", "k3s"), None);
    }
}
