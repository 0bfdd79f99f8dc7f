//! Builds all HTTP clients of smartup, except the clients of the `kube` crate.
//!
//! A client uses the proxy in the environment, trusts the system's CAs and follows redirects, unless
//! the documentation of its function states otherwise.

use std::time::Duration;

use engine::{Error, Result};
use kube::Config;
use kube::client::ConfigExt as _;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder, Url};
use tower::BoxError;

use crate::kubernetes::resolver::NameResolver;

/// The timeout for a request to a k3s server. A slower server counts as unreachable.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for connecting to a release host or an S3 service.
const TRANSFER_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time without data after which the download of a k3s release fails.
const DOWNLOAD_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for downloading the list of k3s release channels.
const CHANNELS_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a request to a monitoring service or a webhook.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// The way in which a client verifies the certificate of a k3s server.
pub(crate) enum ServerTrust {
    /// The client accepts only a k3s server certificate that one of these CAs has issued.
    Only(Vec<Certificate>),
    /// The client accepts any certificate of the k3s server, without verification.
    Unverified,
    /// The client accepts any certificate of the k3s server, and adds the certificate to each
    /// response as `TlsInfo` so that the caller can inspect the certificate.
    Inspect,
}

/// Returns a client for a k3s server. The client bypasses proxies and has a timeout of 5 s.
pub(crate) fn for_server(trust: ServerTrust) -> Result<Client> {
    let builder = direct_builder(SERVER_TIMEOUT);
    let builder = match trust {
        ServerTrust::Only(roots) => builder.tls_certs_only(roots),
        ServerTrust::Unverified => builder.tls_danger_accept_invalid_certs(true),
        ServerTrust::Inspect => builder.tls_danger_accept_invalid_certs(true).tls_info(true),
    };
    builder
        .build()
        .map_err(|e| Error::failed("cannot create an HTTPS client").because(e))
}

/// Returns a client for the k3s server on this host. The client bypasses proxies and trusts only
/// `roots`.
pub(crate) fn for_local_server(
    roots: Vec<Certificate>,
    timeout: Duration,
) -> reqwest::Result<Client> {
    Client::builder()
        .no_proxy()
        .timeout(timeout)
        .tls_certs_only(roots)
        .build()
}

/// Returns an HTTP/1.1 client for health checks, with the CA and the client certificate in
/// `config`. The client bypasses proxies and keeps up to `idle_connections` connections open.
pub(crate) fn for_api_probe(
    config: &Config,
    timeout: Duration,
    idle_connections: usize,
) -> Result<Client, BoxError> {
    let builder = direct_builder(timeout)
        .tls_backend_preconfigured(config.rustls_client_config()?)
        .http1_only()
        .pool_max_idle_per_host(idle_connections);
    Ok(builder.build()?)
}

/// Returns a client for the files of a k3s release. If `https_only` is true, the client refuses
/// plain HTTP, also after a redirect.
pub(crate) fn for_releases(https_only: bool) -> reqwest::Result<Client> {
    download_builder(https_only).build()
}

/// Returns a client like [`for_releases`] that also trusts `cluster_cas`, and that follows
/// redirects only within the origin of the first request.
pub(crate) fn for_mirror(
    https_only: bool,
    cluster_cas: Vec<Certificate>,
) -> reqwest::Result<Client> {
    download_builder(https_only)
        .tls_certs_merge(cluster_cas)
        .redirect(same_origin_redirects())
        .build()
}

/// Returns a client for the list of k3s release channels, with a timeout of 20 s.
pub(crate) fn for_release_channels() -> reqwest::Result<Client> {
    Client::builder().timeout(CHANNELS_TIMEOUT).build()
}

/// Returns a client for an S3 service. `timeout` covers an entire request, because a read timeout
/// would also run during an upload.
///
/// # Errors
/// Fails if TLS cannot be initialized.
pub fn for_object_storage(timeout: Duration) -> reqwest::Result<Client> {
    Client::builder()
        .connect_timeout(TRANSFER_CONNECT_TIMEOUT)
        .timeout(timeout)
        .build()
}

/// Returns a client for a monitoring service or a webhook. The client trusts only `roots`, follows
/// no redirects and has a timeout of 5 s.
///
/// # Errors
/// Fails if `roots` contains an invalid certificate.
pub fn for_external_service(roots: Vec<Certificate>) -> reqwest::Result<Client> {
    Client::builder()
        .tls_certs_only(roots)
        .redirect(Policy::none())
        .timeout(SERVICE_TIMEOUT)
        .connect_timeout(SERVICE_TIMEOUT)
        .build()
}

/// Returns a builder for a client that bypasses proxies and resolves names with [`NameResolver`].
fn direct_builder(timeout: Duration) -> ClientBuilder {
    Client::builder()
        .no_proxy()
        .dns_resolver(NameResolver::default())
        // The addresses of a DNS name share this timeout, so that each address is tried.
        .connect_timeout(timeout)
        .timeout(timeout)
}

fn download_builder(https_only: bool) -> ClientBuilder {
    Client::builder()
        .connect_timeout(TRANSFER_CONNECT_TIMEOUT)
        .read_timeout(DOWNLOAD_READ_TIMEOUT)
        .https_only(https_only)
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
