//! Locates, downloads and installs the k3s binary.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use config::{K3sSource, K3sVersion, ReleaseReference};
use kubernetes::BoundedBody;
use kubernetes::http_client::{Destination, HttpError, HttpProxy, HttpRequest};
use reqwest::{Certificate, Response, Url};
use sha2::{Digest as _, Sha256};
use system::{
    Context as _, Error, ErrorKind, Host, HostOption, Machine, OptionSyntax, Result, Step,
    StepState, install_file,
};

use crate::{K3sHost, host_binary, paths};

const OFFICIAL_RELEASES: &str = "https://github.com/k3s-io/k3s/releases/download";
/// The maximum size of a downloaded k3s binary, in bytes. A release has less than 100 MiB.
const MAX_BINARY_SIZE: u64 = 512 << 20;

/// Returns the path of the k3s binary after the installation from `source`.
///
/// # Errors
/// Fails if the source is [`K3sSource::Host`] and k3s is not installed.
pub(crate) fn binary_path(k3s: &K3sHost, source: &K3sSource) -> Result<PathBuf> {
    match source {
        K3sSource::Host => host_binary(k3s),
        K3sSource::File(_) | K3sSource::Sent { .. } | K3sSource::Release { .. } => {
            Ok(paths::binary(k3s))
        }
    }
}

/// Downloads a k3s release, and returns a source that refers to the downloaded file. Returns
/// `source` unchanged if the source is not a release, or if the release is already installed.
///
/// # Errors
/// Fails if the release cannot be downloaded or verified.
pub async fn download_source(k3s: &K3sHost, host: &Host, source: &K3sSource) -> Result<K3sSource> {
    let K3sSource::Release { version, mirror } = source else {
        return Ok(source.clone());
    };
    if is_installed(k3s, host, version).await {
        return Ok(source.clone());
    }

    let path = Path::new(Host::STATE).join(Host::DOWNLOAD);
    if let Err(error) = download_release(k3s, host, version, mirror.as_deref(), &path).await {
        remove_download(k3s)?;
        return Err(error);
    }

    let context = format!("cannot read {}", path.display());
    k3s.fs
        .set_permissions(&path, fs::Permissions::from_mode(0o755))
        .context(context)?;
    fetched_source(k3s, path)
}

/// Returns a source for a downloaded k3s binary. The file is deleted after the installation.
///
/// # Errors
/// Fails if the file is unreadable.
pub fn fetched_source(machine: &Machine, path: PathBuf) -> Result<K3sSource> {
    let context = format!("cannot read {}", path.display());
    let sha256 = machine.fs.hash(&path).context(&context)?;
    let size = machine.fs.metadata(&path).context(&context)?.len();
    Ok(K3sSource::Sent { path, sha256, size })
}

/// Deletes a downloaded k3s binary that will not be installed.
///
/// # Errors
/// Fails if the file cannot be deleted.
pub fn remove_download(machine: &Machine) -> Result<()> {
    let directory = Path::new(Host::STATE);
    machine.fs.remove_file(directory.join(Host::DOWNLOAD))?;
    machine.fs.remove_empty_directory(directory)
}

/// Returns the k3s version that `source` provides, or `None` if the version cannot be determined
/// yet.
pub async fn source_version(k3s: &K3sHost, source: &K3sSource) -> Option<K3sVersion> {
    match source {
        K3sSource::Release { version, .. } => Some(version.version().clone()),
        _ => version_of(k3s, &source_binary(k3s, source).await.ok()??).await,
    }
}

/// Returns the current path of the k3s binary that `source` provides, or `None` if the binary is
/// not on this host yet.
///
/// # Errors
/// Fails if a file is unreadable.
pub async fn source_binary(k3s: &K3sHost, source: &K3sSource) -> Result<Option<PathBuf>> {
    let installed = paths::binary(k3s);
    Ok(match source {
        K3sSource::Host => match host_binary(k3s) {
            Err(e) if e.kind == ErrorKind::Invalid => None,
            found => Some(found?),
        },
        K3sSource::File(path) => Some(path.clone()),
        K3sSource::Sent { path, .. } if k3s.fs.exists(path)? => Some(path.clone()),
        K3sSource::Sent { sha256, size, .. } => k3s
            .fs
            .has_content(&installed, sha256, *size)?
            .then_some(installed),
        K3sSource::Release { version, .. } => reports_version(k3s, &installed, version.version())
            .await
            .then_some(installed),
    })
}

/// Returns true if the installed k3s binary is the given release.
///
/// The binary must report the version and have the pinned checksum. Without a pinned checksum, the
/// binary must match a checksum in the journal, if smartup has installed k3s on this host before.
async fn is_installed(k3s: &K3sHost, host: &Host, release: &ReleaseReference) -> bool {
    let binary = &paths::binary(k3s);
    if !reports_version(k3s, binary, release.version()).await {
        return false;
    }
    let checksums = match release.sha256() {
        Some(pinned) => vec![pinned.to_owned()],
        None => host.journal.installed_as(binary),
    };
    checksums.is_empty()
        || k3s
            .fs
            .hash(binary)
            .is_ok_and(|sum| checksums.contains(&sum))
}

async fn reports_version(machine: &Machine, binary: &Path, version: &K3sVersion) -> bool {
    version_of(machine, binary).await.as_ref() == Some(version)
}

/// Returns the version in the first line of `k3s --version`, for example `v1.31.2+k3s1`. Returns
/// `None` if the binary cannot be run or prints no valid version.
pub async fn version_of(machine: &Machine, binary: &Path) -> Option<K3sVersion> {
    let out = machine
        .run(binary.to_str()?, &["--version"], Duration::from_secs(20))
        .await
        .ok()?;
    out.stdout
        .lines()
        .next()?
        .split_whitespace()
        .find(|w| w.starts_with('v') && w[1..].starts_with(|c: char| c.is_ascii_digit()))?
        .parse()
        .ok()
}

pub struct BinaryStep {
    pub k3s: K3sHost,
    pub source: K3sSource,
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
        let k3s = &self.k3s;
        let target = &paths::binary(k3s);
        Ok(match &self.source {
            K3sSource::Host => {
                host_binary(k3s)?;
                StepState::InSync
            }
            K3sSource::File(file) if k3s.fs.same_content(file, target)? => StepState::InSync,
            K3sSource::File(file) => StepState::drifted(format!(
                "install {} as {}",
                file.display(),
                target.display()
            )),
            K3sSource::Sent { sha256, size, .. }
                if k3s.fs.has_content(target, sha256, *size)? =>
            {
                StepState::InSync
            }
            K3sSource::Sent { sha256, .. } => StepState::drifted(format!(
                "install k3s with SHA-256 {sha256} as {}",
                target.display()
            )),
            K3sSource::Release { version, .. } if is_installed(k3s, host, version).await => {
                StepState::InSync
            }
            K3sSource::Release { version, mirror } => StepState::drifted(format!(
                "download k3s {} from {} and install the binary",
                version.version(),
                mirror.as_deref().unwrap_or(OFFICIAL_RELEASES)
            )),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let k3s = &self.k3s;
        let target = &paths::binary(k3s);
        match &self.source {
            K3sSource::Host => Ok(()),
            K3sSource::File(file) => install_file(host, file, target, 0o755, &self.unit).await,
            K3sSource::Sent { path, .. } => {
                install_file(host, path, target, 0o755, &self.unit).await?;
                k3s.fs.remove_file(path)
            }
            K3sSource::Release { version, mirror } => {
                let file = Path::new(Host::STATE).join(Host::DOWNLOAD);
                if let Err(error) =
                    download_release(k3s, host, version, mirror.as_deref(), &file).await
                {
                    remove_download(k3s)?;
                    return Err(error);
                }

                install_file(host, &file, target, 0o755, &self.unit).await?;
                k3s.fs.remove_file(&file)
            }
        }
    }
}

/// Returns the names of the binary and of the checksum file in a k3s release for a CPU
/// architecture. Returns `None` if k3s has no release for the architecture.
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

/// Returns the CAs of the cluster that a mirror of `release` may use. A node could impersonate such a
/// mirror, so the release must have a pinned checksum.
fn cluster_cas(k3s: &K3sHost, release: &ReleaseReference) -> Vec<Certificate> {
    if release.sha256().is_none() {
        return Vec::new();
    }

    let found = [paths::server_ca(k3s), paths::agent_ca(k3s)].map(|path| k3s.fs.read(path));
    found
        .iter()
        .flatten()
        .filter_map(|pem| Certificate::from_pem_bundle(pem).ok())
        .flatten()
        .collect()
}

/// Returns the proxy of k3s, or else the proxy of a login session, which the update agent's unit lacks.
/// A mirror does not get the login proxy, because the mirror can be inside the cluster.
async fn download_proxy(k3s: &K3sHost, mirror: &str) -> Result<HttpProxy> {
    let own = k3s.http_proxy()?;
    if own.has_url() || mirror != OFFICIAL_RELEASES {
        return Ok(own);
    }

    let login = k3s.login_proxy().await;
    Ok(HttpProxy::from_variables(|name| login.get(name)))
}

/// Downloads the binary of a k3s release to `target`, in a directory that only root can read.
/// Verifies the binary against the pinned checksum, or else against the checksum file of the
/// release.
async fn download_release(
    k3s: &K3sHost,
    host: &Host,
    pinned: &ReleaseReference,
    mirror: Option<&str>,
    target: &Path,
) -> Result<()> {
    let version = pinned.version().as_str();
    let mirror = mirror.unwrap_or(OFFICIAL_RELEASES);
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
        .hint(format!(
            "provide a binary with {}",
            HostOption::K3sPath.name(k3s.syntax)
        ))
    })?;
    let base = format!(
        "{}/{}",
        mirror.trim_end_matches('/'),
        version.replace('+', "%2B")
    );
    let client = ReleaseClient {
        k3s: k3s.clone(),
        base: &base,
        cluster_cas: cluster_cas(k3s, pinned),
        default_base: OFFICIAL_RELEASES,
        https_only: pinned.sha256().is_none(),
        proxy: download_proxy(k3s, mirror).await?,
    };

    let (expected, checksum_origin) = if let Some(sum) = pinned.sha256() {
        (sum.to_owned(), "the pinned checksum is")
    } else {
        let response = client.request(list_name).await.map_err(|e| {
            if mirror == OFFICIAL_RELEASES {
                return e;
            }
            e.hint(format!(
                "{}. If the servers of the cluster are the mirror, pin the release as \
                     {version}@sha256:CHECKSUM, or for the operator in /etc/smartup/k3s-checksums",
                download_hint(k3s.syntax)
            ))
        })?;
        let list = BoundedBody::of(response)
            .text()
            .await
            .context(format!("cannot download {list_name}"))?;
        let sum = checksum_of(&list, name).ok_or_else(|| {
            Error::failed(format!(
                "the checksum file {list_name} of k3s {version} has no entry for {name}"
            ))
            .hint(download_hint(k3s.syntax))
        })?;
        (sum, "the published checksum is")
    };

    let response = client.request(name).await?;
    let total = response.content_length();
    let mut body = BoundedBody::new(reqwest::Body::from(response), MAX_BINARY_SIZE);
    let description = format!("cannot write {}", target.display());
    if let Some(directory) = target.parent() {
        k3s.fs
            .create_private_dir_all(directory)
            .context(&description)?;
    }
    let mut file = k3s
        .fs
        .open_with(
            target,
            File::options().write(true).create(true).truncate(true),
        )
        .context(&description)?;

    let mut sum = Sha256::new();
    let mut received = 0_u64;
    while let Some(chunk) = body
        .chunk()
        .await
        .context(format!("the download of {name} was interrupted"))?
    {
        sum.update(&chunk);
        file.write_all(&chunk).context(&description)?;
        let before = received >> 22;
        received += chunk.len() as u64;

        if received >> 22 != before {
            let of_total = total.map_or_else(String::new, |t| format!(" of {} MiB", t >> 20));
            host.report_waiting(
                "k3s binary",
                format!(
                    "downloading k3s {version}: {} MiB{of_total}",
                    received >> 20
                ),
            );
        }
    }

    let sum = system::encode_hex(&sum.finalize());
    if sum != expected {
        return Err(Error::failed(format!(
            "checksum mismatch for k3s {version}: the download has the SHA-256 {sum}, but \
             {checksum_origin} {expected}"
        ))
        .hint("run the command again. If the mismatch persists, do not trust the mirror"));
    }

    let mut magic = [0_u8; 4];
    k3s.fs
        .reopen_read_only(target, file)
        .and_then(|mut f| f.read_exact(&mut magic))
        .context("cannot read the downloaded k3s binary")?;
    if magic != *b"\x7fELF" {
        return Err(Error::failed(format!("{base}/{name} is not an ELF binary"))
            .hint(download_hint(k3s.syntax)));
    }
    Ok(())
}

fn download_hint(syntax: OptionSyntax) -> String {
    format!(
        "check the k3s version and the mirror ({}), or provide a binary with {}",
        HostOption::K3sMirror.name(syntax),
        HostOption::K3sPath.name(syntax)
    )
}

/// An HTTP client that downloads the files of one k3s release.
///
/// The servers can act as a mirror (`/static/`), which requires trust in the cluster CA. That CA
/// also signs certificates for agent nodes, so it is trusted only for a pinned release on a
/// configured mirror: never for the default release host, and never after a redirect away from the mirror.
struct ReleaseClient<'a> {
    k3s: K3sHost,
    /// The URL of the directory that contains the files of the k3s release.
    base: &'a str,
    cluster_cas: Vec<Certificate>,
    /// The base URL of the official k3s releases, for which the cluster CA is never trusted.
    default_base: &'a str,
    /// True if the download refuses redirects to plain HTTP.
    https_only: bool,
    proxy: HttpProxy,
}

impl ReleaseClient<'_> {
    /// Requests `file` from the directory of the k3s release, and returns the response without
    /// reading the body.
    async fn request(&self, file: &str) -> Result<Response> {
        let url = format!("{}/{file}", self.base);
        let response = self.send(&url).await;
        response
            .and_then(|response| Ok(response.error_for_status()?))
            .map_err(|e| {
                Error::failed(format!("cannot download {url}"))
                    .because(e)
                    .hint(download_hint(self.k3s.syntax))
            })
    }

    async fn send(&self, url: &str) -> Result<Response, HttpError> {
        let https_only = self.https_only;
        let get =
            |url: &str, destination| HttpRequest::get(url).send(self.k3s.connector(), destination);
        let public = Destination::Releases {
            https_only,
            proxy: self.proxy.clone(),
        };
        if url.starts_with(self.default_base) {
            return get(url, public).await;
        }

        let cluster_cas = self.cluster_cas.clone();
        let response = get(
            url,
            Destination::Mirror {
                https_only,
                cluster_cas,
                proxy: self.proxy.clone(),
            },
        )
        .await?;
        match redirect_target(&response) {
            Some(target) => get(target.as_str(), public).await,
            None => Ok(response),
        }
    }
}

fn redirect_target(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(reqwest::header::LOCATION)?;
    response.url().join(location.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::sync::Arc;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, rustls};

    use super::*;

    const FOUND: &str = "200 OK";

    fn test_ca() -> (Certificate, TlsAcceptor) {
        kubernetes::install_tls_provider();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_key = KeyPair::generate().unwrap();
        let ca = params.self_signed(&ca_key).unwrap().pem();
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()])
            .unwrap()
            .signed_by(&key, &Issuer::new(params, ca_key))
            .unwrap();
        let config = rustls::ServerConfig::builder_with_provider(kubernetes::tls_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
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
            k3s: K3sHost::at("/"),
            base,
            cluster_cas: vec![ca.clone()],
            default_base: OFFICIAL_RELEASES,
            https_only: true,
            proxy: HttpProxy::default(),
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

    #[test]
    fn the_cluster_ca_is_trusted_only_for_a_pinned_release() {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let (path, key) = (paths::server_ca(&k3s), KeyPair::generate().unwrap());
        let ca = CertificateParams::default().self_signed(&key).unwrap();
        k3s.fs.create_dir_all(path.parent().unwrap()).unwrap();
        k3s.fs.write(&path, ca.pem()).unwrap();

        let sum = "a".repeat(64);
        for (pin, expected) in [(None, 0), (Some(sum.as_str()), 1)] {
            let release = ReleaseReference::new("v1.36.3+k3s1".parse().unwrap(), pin).unwrap();
            assert_eq!(cluster_cas(&k3s, &release).len(), expected);
        }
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

    #[tokio::test]
    async fn a_download_uses_the_proxy_of_k3s_except_for_loopback() {
        let (ca, _) = test_ca();
        let proxy = serve(None, "202 Accepted".to_owned()).await;
        let local = serve(None, FOUND.to_owned()).await;

        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("etc/k3s");
        fs::create_dir_all(&directory).unwrap();
        let variables = format!("HTTP_PROXY=\nhttp_proxy={proxy}\n");
        fs::write(directory.join("k3s-agent.env"), variables).unwrap();
        let installation = crate::Installation::managed(config::Role::Agent);
        let k3s = K3sHost::at(root.path()).with_installation(installation);

        for (base, status) in [("http://mirror.invalid", 202), (local.as_str(), 200)] {
            let client = ReleaseClient {
                https_only: false,
                proxy: k3s.http_proxy().unwrap(),
                ..client_for(base, &ca)
            };
            assert_eq!(client.request("k3s").await.unwrap().status(), status);
        }
    }

    struct BehindProxy;

    #[async_trait]
    impl system::Commands for BehindProxy {
        async fn run(&self, _: &str, _: &[&OsStr], _: Duration) -> Result<system::CommandOutput> {
            Err(Error::failed("the host has no commands"))
        }

        async fn login_proxy(&self) -> system::LoginProxy {
            system::LoginProxy::parse("https_proxy=http://127.0.0.1:9")
        }

        fn which(&self, _: &OsStr) -> Option<PathBuf> {
            None
        }
    }

    #[tokio::test]
    async fn only_the_official_releases_use_the_login_proxy() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::at(root.path()).with_commands(Arc::new(BehindProxy));
        let k3s = K3sHost::new(machine, Arc::new(kubernetes::NetworkConnector));

        for (mirror, expected) in [(OFFICIAL_RELEASES, true), ("https://mirror.invalid", false)] {
            assert_eq!(
                download_proxy(&k3s, mirror).await.unwrap().has_url(),
                expected
            );
        }
    }

    #[test]
    fn finds_the_checksum_by_exact_file_name() {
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
