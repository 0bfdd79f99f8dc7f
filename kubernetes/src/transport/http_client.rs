//! Builds all HTTP clients of smartup, except the clients of the `kube` crate.
//!
//! A client uses the proxy in the environment, trusts the system's CAs and follows redirects, unless
//! the documentation of its function states otherwise.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::SecretText;
use http::header::AUTHORIZATION;
use kube::Config;
use kube::client::ConfigExt as _;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder, NoProxy, Proxy, Url};
use tower::BoxError;

use crate::transport::resolver::NameResolver;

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
/// The destinations that always bypass an [`HttpProxy`], as they do in k3s.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// The proxy variables of k3s, which also apply to smartup's downloads and S3 requests on the host.
/// Without a proxy URL, a client uses the proxy in the environment of this process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpProxy {
    http: Option<SecretText>,
    https: Option<SecretText>,
    no_proxy: Option<SecretText>,
}

impl HttpProxy {
    /// Reads `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` through `variable`. If a variable is unset
    /// or empty, its lowercase form applies.
    pub fn from_variables<'a>(variable: impl Fn(&str) -> Option<&'a str>) -> Self {
        let read = |name: &str| {
            [variable(name), variable(&name.to_ascii_lowercase())]
                .into_iter()
                .flatten()
                .find(|value| !value.is_empty())
                .map(|value| SecretText(value.to_owned()))
        };

        Self {
            http: read("HTTP_PROXY"),
            https: read("HTTPS_PROXY"),
            no_proxy: read("NO_PROXY"),
        }
    }

    pub fn has_url(&self) -> bool {
        self.http.is_some() || self.https.is_some()
    }

    fn configure(&self, mut builder: ClientBuilder) -> Result<ClientBuilder, HttpError> {
        let listed = self.no_proxy.as_ref().map_or("", |list| list.0.as_str());
        let entries: Vec<&str> = listed.split(',').map(no_proxy_entry).collect();
        let direct = NoProxy::from_string(&format!("{LOOPBACK},{}", entries.join(",")));

        let http = self.http.as_ref().map(|url| Proxy::http(url.0.as_str()));
        let https = self.https.as_ref().map(|url| Proxy::https(url.0.as_str()));
        for proxy in http.into_iter().chain(https) {
            // The original error can contain the URL with its password.
            let proxy = proxy
                .map_err(|_| HttpError("HTTP_PROXY or HTTPS_PROXY of k3s is not a URL".into()))?;
            builder = builder.proxy(proxy.no_proxy(direct.clone()));
        }
        Ok(builder)
    }
}

/// Translates a `NO_PROXY` entry from the syntax of Go, which k3s uses, to the syntax of reqwest.
/// reqwest cannot match a port, so an entry with a port applies to every port of its host.
fn no_proxy_entry(entry: &str) -> &str {
    let entry = entry.trim();
    if entry == "*" {
        // In reqwest, the wildcard matches no IP address.
        return "*,0.0.0.0/0,::/0";
    }

    // A colon in an IPv6 address without brackets is not a port separator.
    let host = match entry.rsplit_once(':') {
        Some((host, _)) if host.ends_with(']') || !host.contains(':') => host,
        _ => entry,
    };
    host.trim_matches(['[', ']']).trim_start_matches('*')
}

/// The way in which a client verifies the certificate of a k3s server.
#[derive(Debug, Clone)]
pub enum ServerTrust {
    /// The client accepts only a k3s server certificate that one of these CAs has issued.
    Only(Vec<Certificate>),
    /// The client accepts any certificate of the k3s server, without verification.
    Unverified,
    /// The client accepts any certificate of the k3s server, and adds the certificate to each
    /// response as a [`PeerCertificate`](crate::PeerCertificate).
    Inspect,
}

/// The kind of server that receives a request from a host. The destination determines the timeouts
/// and the proxy, TLS and redirect settings.
#[derive(Debug, Clone)]
pub enum Destination {
    /// A k3s server. The request bypasses proxies and has a timeout of 5 s.
    Server(ServerTrust),
    /// The k3s server on this host. The request bypasses proxies.
    LocalServer {
        /// The only trusted CAs.
        roots: Vec<Certificate>,
        timeout: Duration,
    },
    /// A public host with the files of a k3s release.
    Releases {
        /// If true, plain HTTP is refused, also after a redirect.
        https_only: bool,
        proxy: HttpProxy,
    },
    /// A mirror of the k3s releases. Redirects are followed only within the origin of the request.
    Mirror {
        https_only: bool,
        /// The CAs that are trusted in addition to the system's CAs.
        cluster_cas: Vec<Certificate>,
        proxy: HttpProxy,
    },
}

pub(crate) fn for_destination(destination: Destination) -> Result<Client, HttpError> {
    let server = || direct_builder(SERVER_TIMEOUT);
    let unverified_server = || server().tls_danger_accept_invalid_certs(true);

    let builder = match destination {
        Destination::Server(ServerTrust::Only(roots)) => server().tls_certs_only(roots),
        Destination::Server(ServerTrust::Unverified) => unverified_server(),
        Destination::Server(ServerTrust::Inspect) => unverified_server().tls_info(true),
        Destination::LocalServer { roots, timeout } => base_builder()
            .no_proxy()
            .timeout(timeout)
            .tls_certs_only(roots),
        Destination::Releases { https_only, proxy } => {
            proxy.configure(download_builder(https_only))?
        }
        Destination::Mirror {
            https_only,
            cluster_cas,
            proxy,
        } => proxy
            .configure(download_builder(https_only))?
            .tls_certs_merge(cluster_cas)
            .redirect(same_origin_redirects()),
    };
    Ok(builder.build()?)
}

/// A failure to send an HTTP request or to receive its response.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct HttpError(#[from] BoxError);

impl HttpError {
    /// Returns true if the host has refused the connection, as it does if no process listens on the port.
    pub fn is_connection_refused(&self) -> bool {
        crate::io_error_kinds(&*self.0).any(|kind| kind == std::io::ErrorKind::ConnectionRefused)
    }
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        Self(error.into())
    }
}

#[must_use]
pub struct HttpRequest {
    head: http::request::Builder,
    body: Vec<u8>,
}

impl HttpRequest {
    /// Returns a GET request. An invalid `url` causes an error when the request is sent.
    pub fn get(url: impl AsRef<str>) -> Self {
        Self {
            head: http::Request::get(url.as_ref()),
            body: Vec::new(),
        }
    }

    /// Returns a PUT request. An invalid `url` causes an error when the request is sent.
    pub fn put(url: impl AsRef<str>, body: impl Into<Vec<u8>>) -> Self {
        Self {
            head: http::Request::put(url.as_ref()),
            body: body.into(),
        }
    }

    /// Adds a user name and a password (RFC 7617).
    pub fn basic_auth(self, user: &str, password: &str) -> Self {
        self.authorize("Basic", &STANDARD.encode(format!("{user}:{password}")))
    }

    /// Adds a bearer token (RFC 6750).
    pub fn bearer_auth(self, token: &str) -> Self {
        self.authorize("Bearer", token)
    }

    fn authorize(mut self, scheme: &str, credentials: &str) -> Self {
        self.head = self
            .head
            .header(AUTHORIZATION, format!("{scheme} {credentials}"));
        self
    }

    pub(crate) fn build(self) -> Result<http::Request<Vec<u8>>, BoxError> {
        let mut request = self.head.body(self.body)?;
        if let Some(credentials) = request.headers_mut().get_mut(AUTHORIZATION) {
            credentials.set_sensitive(true);
        }
        Ok(request)
    }
}

/// Returns an HTTP/1.1 client for health checks, with the CA and the client certificate in
/// `config`. The client bypasses proxies and keeps up to `idle_connections` connections open.
pub fn for_api_probe(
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

/// Returns a client for the list of k3s release channels, with a timeout of 20 s.
pub fn for_release_channels() -> reqwest::Result<Client> {
    base_builder().timeout(CHANNELS_TIMEOUT).build()
}

/// Returns a client for an S3 service. `timeout` covers an entire request, because a read timeout
/// would also run during an upload.
///
/// # Errors
/// Fails if TLS cannot be initialized, or if a proxy URL is invalid.
pub fn for_object_storage(timeout: Duration, proxy: &HttpProxy) -> Result<Client, HttpError> {
    let builder = base_builder()
        .connect_timeout(TRANSFER_CONNECT_TIMEOUT)
        .timeout(timeout);
    Ok(proxy.configure(builder)?.build()?)
}

/// Returns a client for a monitoring service or a webhook. The client trusts only `roots`, follows
/// no redirects and has a timeout of 5 s. The proxy variables of this process apply.
///
/// # Errors
/// Fails if `roots` contains an invalid certificate.
pub fn for_external_service(roots: Vec<Certificate>) -> reqwest::Result<Client> {
    base_builder()
        .tls_certs_only(roots)
        .redirect(Policy::none())
        .timeout(SERVICE_TIMEOUT)
        .connect_timeout(SERVICE_TIMEOUT)
        .build()
}

/// Some services, such as Discord, may block a request without a user agent.
fn base_builder() -> ClientBuilder {
    Client::builder().user_agent(concat!("smartup/", env!("CARGO_PKG_VERSION")))
}

/// Returns a builder for a client that bypasses proxies and resolves names with [`NameResolver`].
fn direct_builder(timeout: Duration) -> ClientBuilder {
    base_builder()
        .no_proxy()
        .dns_resolver(NameResolver::default())
        // The addresses of a DNS name share this timeout, so that each address is tried.
        .connect_timeout(timeout)
        .timeout(timeout)
}

fn download_builder(https_only: bool) -> ClientBuilder {
    base_builder()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_no_proxy_entries_of_k3s_are_translated_for_reqwest() {
        for (entry, expected) in [
            (" *.example.org", ".example.org"),
            ("minio.example.org:9000", "minio.example.org"),
            ("10.0.0.5:9000", "10.0.0.5"),
            ("[fd00::5]:9000", "fd00::5"),
            ("fd00::5", "fd00::5"),
            ("fd00::/64", "fd00::/64"),
            ("*", "*,0.0.0.0/0,::/0"),
        ] {
            assert_eq!(no_proxy_entry(entry), expected);
        }
    }
}
