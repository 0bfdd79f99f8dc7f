//! The k3s binary: where it comes from, and the step that installs it.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use cluster::{K3sSource, K3sVersion};
use engine::{
    Context as _, Error, Host, HostOption, Result, Step, StepState, has_content, install_file,
    run_command, same_content,
};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder, Response, Url};
use sha2::{Digest as _, Sha256};

use crate::{Installation, paths};

/// URL of k3s's own releases.
const OWN_RELEASES: &str = "https://github.com/k3s-io/k3s/releases/download";

/// Returns the k3s binary on this host. The binary of the k3s unit takes precedence over `PATH`.
///
/// # Errors
/// When there is none.
pub fn host_binary() -> Result<PathBuf> {
    let usual = [paths::DEFAULT_BINARY, "/usr/bin/k3s"];
    Installation::current()
        .map(|k3s| k3s.binary.clone())
        .filter(|binary| binary.exists())
        .or_else(|| which::which("k3s").ok())
        .or_else(|| usual.into_iter().map(PathBuf::from).find(|p| p.exists()))
        .ok_or_else(|| {
            Error::invalid("k3s is not installed on this host").hint(format!(
                "provide a binary with {}, select a release with {}, or install the k3s package",
                HostOption::K3sPath,
                HostOption::K3sVersion
            ))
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
            Ok(paths::binary())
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
    let installed = paths::binary();
    match source {
        K3sSource::Host => host_binary().ok(),
        K3sSource::File(path) => Some(path.clone()),
        K3sSource::Sent { path, .. } if path.exists() => Some(path.clone()),
        K3sSource::Sent { sha256, size, .. } => has_content(&installed, sha256, *size)
            .unwrap_or(false)
            .then_some(installed),
        K3sSource::Release { version, .. } => {
            says_version(&installed, version).await.then_some(installed)
        }
    }
}

/// True if the release is at k3s's place: by what the program there says, and by its content. That
/// is the pinned one, or else, where smartup has installed a k3s here, one that it has.
async fn is_installed(host: &Host, version: &K3sVersion) -> bool {
    let binary = &paths::binary();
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
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.unit)
    }

    fn name(&self) -> String {
        "k3s binary".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let target = &paths::binary();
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
                "download k3s {} from {} and install the binary",
                version.release(),
                mirror.as_deref().unwrap_or(OWN_RELEASES)
            )),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let target = &paths::binary();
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

/// Returns the checksum of `name` from a list in the output format of `sha256sum`.
pub fn checksum_of(list: &str, name: &str) -> Option<String> {
    list.lines().find_map(|l| {
        let (sum, file) = l.split_once(char::is_whitespace)?;
        (file.trim().trim_start_matches('*') == name && sum.len() == 64)
            .then(|| sum.to_ascii_lowercase())
    })
}

/// Returns the CA certificates of this host's cluster.
fn cluster_cas() -> Vec<Certificate> {
    let found = [paths::server_ca(), paths::agent_ca()].map(fs::read);
    let bundles = found.iter().flatten();
    let certificates = bundles.filter_map(|pem| Certificate::from_pem_bundle(pem).ok());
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
            "cannot download k3s {version} from {mirror}: plain HTTP requires a pinned checksum"
        ))
        .hint(format!(
            "use an HTTPS mirror, or set the version to {version}@sha256:CHECKSUM. CHECKSUM is \
             the SHA-256 of the binary in the official k3s release"
        )));
    }
    let (name, list_name) = release_files(std::env::consts::ARCH).ok_or_else(|| {
        Error::failed(format!(
            "k3s has no release for the CPU architecture {}",
            std::env::consts::ARCH
        ))
        .hint(format!("provide a binary with {}", HostOption::K3sPath))
    })?;
    let base = format!(
        "{}/{}",
        mirror.trim_end_matches('/'),
        version.replace('+', "%2B")
    );
    let client = ReleaseClient {
        base: &base,
        cluster_cas: cluster_cas(),
        default_base: OWN_RELEASES,
        https_only: pinned.sha256().is_none(),
    };
    let (wanted, said_by) = if let Some(sum) = pinned.sha256() {
        (sum.to_owned(), "the pinned checksum is")
    } else {
        let list = client
            .request(list_name)
            .await?
            .text()
            .await
            .context(format!("cannot download {list_name}"))?;
        let sum = checksum_of(&list, name).ok_or_else(|| {
            Error::failed(format!(
                "the checksum file {list_name} of k3s {version} has no entry for {name}"
            ))
            .hint(download_hint())
        })?;
        (sum, "the published checksum is")
    };
    let mut body = client.request(name).await?;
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
        .context(format!("the download of {name} was interrupted"))?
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
            "checksum mismatch for k3s {version}: the download has the SHA-256 {sum}, but \
             {said_by} {wanted}"
        ))
        .hint("run the command again. If the mismatch persists, do not trust the mirror"));
    }
    let mut magic = [0_u8; 4];
    File::open(target)
        .and_then(|mut f| f.read_exact(&mut magic))
        .context("cannot read the downloaded k3s binary")?;
    if magic != *b"\x7fELF" {
        return Err(
            Error::failed(format!("{base}/{name} is not an ELF binary")).hint(download_hint())
        );
    }
    Ok(())
}

fn download_hint() -> String {
    format!(
        "check the k3s version and the mirror ({}), or provide a binary with {}",
        HostOption::K3sMirror,
        HostOption::K3sPath
    )
}

/// Requests the files of one release.
///
/// The servers can act as a mirror (`/static/`), which requires trust in the cluster CA. That CA
/// also signs certificates for agent nodes, so it is trusted only for a configured mirror: never
/// for the default release host, and never after a redirect away from the mirror.
struct ReleaseClient<'a> {
    /// URL of the release's directory.
    base: &'a str,
    cluster_cas: Vec<Certificate>,
    /// URL of the releases if no mirror is configured.
    default_base: &'a str,
    /// Refuses redirects to plain HTTP.
    https_only: bool,
}

impl ReleaseClient<'_> {
    /// Sends the request for `file`. The caller reads the body.
    async fn request(&self, file: &str) -> Result<Response> {
        let url = format!("{}/{file}", self.base);
        let response = self.send(&url).await;
        response.and_then(Response::error_for_status).map_err(|e| {
            Error::failed(format!("cannot download {url}"))
                .because(e)
                .hint(download_hint())
        })
    }

    async fn send(&self, url: &str) -> reqwest::Result<Response> {
        if url.starts_with(self.default_base) {
            return self.builder().build()?.get(url).send().await;
        }
        let mirror_client = self
            .builder()
            .tls_certs_merge(self.cluster_cas.clone())
            .redirect(same_origin_redirects())
            .build()?;
        let response = mirror_client.get(url).send().await?;
        match redirect_target(&response) {
            Some(target) => self.builder().build()?.get(target).send().await,
            None => Ok(response),
        }
    }

    /// Returns a builder for a client that trusts only the system's CAs.
    fn builder(&self) -> ClientBuilder {
        Client::builder()
            .connect_timeout(Duration::from_secs(10))
            .read_timeout(Duration::from_secs(30))
            .https_only(self.https_only)
    }
}

/// Returns a policy that follows redirects only within the origin of the first request.
fn same_origin_redirects() -> Policy {
    Policy::custom(|attempt| {
        let first_origin = attempt.previous().first().map(Url::origin);
        if first_origin == Some(attempt.url().origin()) {
            Policy::default().redirect(attempt)
        } else {
            attempt.stop()
        }
    })
}

/// Returns the URL that `response` redirects to, if any.
fn redirect_target(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(reqwest::header::LOCATION)?;
    response.url().join(location.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, rustls};

    use super::*;

    const FOUND: &str = "200 OK";

    /// Returns a CA, and a TLS acceptor with a certificate that the CA has signed.
    fn test_ca() -> (Certificate, TlsAcceptor) {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_key = KeyPair::generate().unwrap();
        let ca = params.self_signed(&ca_key).unwrap().pem();
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()])
            .unwrap()
            .signed_by(&key, &Issuer::new(params, ca_key))
            .unwrap();
        let config = rustls::ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                key.serialize_der().try_into().unwrap(),
            )
            .unwrap();
        let ca = Certificate::from_pem(ca.as_bytes()).unwrap();
        (ca, TlsAcceptor::from(Arc::new(config)))
    }

    async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, head: &str) {
        assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
        let response = format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
        stream.write_all(response.as_bytes()).await.unwrap();
        let _ = stream.shutdown().await;
    }

    /// Starts a server that sends the status and headers in `head` for every request, and returns
    /// the server's URL.
    async fn serve(tls: Option<TlsAcceptor>, head: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                if let Some(tls) = &tls {
                    if let Ok(stream) = tls.accept(stream).await {
                        respond(stream, &head).await;
                    }
                } else {
                    respond(stream, &head).await;
                }
            }
        });
        url
    }

    fn redirect_to(url: &str) -> String {
        format!("302 Found\r\nlocation: {url}/k3s")
    }

    fn client_for<'a>(base: &'a str, ca: &Certificate) -> ReleaseClient<'a> {
        ReleaseClient {
            base,
            cluster_cas: vec![ca.clone()],
            default_base: OWN_RELEASES,
            https_only: true,
        }
    }

    #[tokio::test]
    async fn the_cluster_ca_is_trusted_only_for_the_mirror() {
        let (ca, tls) = test_ca();
        let server = serve(Some(tls.clone()), FOUND.to_owned()).await;
        let mut client = client_for(&server, &ca);
        assert_eq!(client.request("k3s").await.unwrap().status(), 200);

        client.default_base = &server;
        let error = client.request("k3s").await.unwrap_err().chain();
        assert!(error.contains("certificate"), "{error}");

        let mirror = serve(Some(tls), redirect_to(&server)).await;
        let client = client_for(&mirror, &ca);
        let error = client.request("k3s").await.unwrap_err().chain();
        assert!(error.contains("certificate"), "{error}");
    }

    #[tokio::test]
    async fn a_redirect_to_plain_http_requires_a_pinned_release() {
        let (ca, tls) = test_ca();
        let server = serve(None, FOUND.to_owned()).await;
        let mirror = serve(Some(tls), redirect_to(&server)).await;
        let mut client = client_for(&mirror, &ca);
        assert!(client.request("k3s").await.is_err());
        client.https_only = false;
        assert_eq!(client.request("k3s").await.unwrap().status(), 200);
    }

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
