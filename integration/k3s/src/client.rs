//! A client for a k3s server. The client fetches the CA certificates, verifies the certificates
//! against the token, and authenticates later requests with the token. Error messages imitate the
//! Go errors of k3s.

use crate::layout::Layout;
use crate::security::token::{Credentials, Token, hash};
use anyhow::{Result, anyhow, bail};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use std::time::Duration;

/// Returns a TLS configuration that trusts `ca` and presents `identity` (certificate, key). All
/// inputs are PEM.
///
/// # Errors
/// Fails if an input is not valid PEM, or if the key does not match the certificate.
pub fn tls(ca: &[u8], identity: Option<(&[u8], &[u8])>) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for cert in CertificateDer::pem_slice_iter(ca) {
        roots.add(cert?)?;
    }
    let builder = ClientConfig::builder_with_provider(crate::security::tls_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    Ok(match identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let chain = CertificateDer::pem_slice_iter(cert).collect::<Result<Vec<_>, _>>()?;
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key)?)?
        }
    })
}

/// Returns an HTTP client that uses the given TLS configuration.
///
/// # Errors
/// Fails if the client cannot be built.
pub fn http(tls: ClientConfig) -> Result<reqwest::Client> {
    Ok(reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(tls)
        .connect_timeout(Duration::from_secs(5))
        .timeout(Duration::from_secs(20))
        .build()?)
}

/// A verifier that accepts any server certificate. Used only to fetch the CA bundle, which is then
/// verified against the hash in the token.
#[derive(Debug)]
struct AnyServer(Arc<rustls::crypto::CryptoProvider>);

impl rustls::client::danger::ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

fn insecure() -> Result<ClientConfig> {
    let provider = crate::security::tls_provider();
    Ok(ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer(provider)))
        .with_no_client_auth())
}

/// Returns a client for the k3s server at `url`, for use by a k3s subcommand on this host. If
/// `token` is `None`, uses the server token in the data directory.
///
/// # Errors
/// Fails if the token file cannot be read, or if [`Remote::connect`] fails.
pub async fn server(layout: &Layout, url: &str, token: Option<&str>) -> Result<Remote> {
    let token = match token {
        Some(token) => token.to_owned(),
        None => std::fs::read_to_string(layout.server("token"))
            .map_err(|e| anyhow!("open {}: {e}", layout.server("token").display()))?,
    };
    Remote::connect(url, token.trim(), "server", None).await
}

/// A client for a k3s server whose CA certificates have been fetched.
#[derive(Clone)]
pub struct Remote {
    url: String,
    client: reqwest::Client,
    token: Token,
}

impl Remote {
    /// Connects to a k3s server: fetches the CA bundle, and verifies the bundle if the token
    /// contains a CA hash. Later requests authenticate with the token and, if given, the client
    /// `certificate` (certificate, key).
    ///
    /// # Errors
    /// Fails if the URL is not an HTTPS URL, with `failed to get CA certs: …` if the download
    /// fails, and with `token CA hash does not match …` if the verification fails.
    pub async fn connect(
        url: &str,
        token: &str,
        user: &str,
        certificate: Option<(&[u8], &[u8])>,
    ) -> Result<Self> {
        let url = url.trim_end_matches('/').to_owned();
        if !url.starts_with("https://") {
            bail!("only https:// URLs are supported, invalid scheme: {url}");
        }
        let token = Token::parse(token, user)?;
        let cacerts = format!("{url}/cacerts");
        let ca = get(&http(insecure()?)?, &cacerts, None, &[])
            .await
            .map_err(|e| anyhow!("failed to get CA certs: {e}"))?;
        if let Some(expected) = &token.ca_hash {
            let found = hash(&ca);
            if *expected != found {
                bail!(
                    "token CA hash does not match the Cluster CA certificate hash: {expected} != {found}"
                );
            }
        } else {
            crate::warning!(
                "Cluster CA certificate is not trusted by the host CA bundle, but the token does not include a CA hash. Use the full token from the server's node-token file to enable Cluster CA validation."
            );
        }
        let client = http(tls(&ca, certificate)?)?;
        get(&client, &cacerts, None, &[])
            .await
            .map_err(|e| anyhow!("server {cacerts} is not trusted: {e}"))?;
        Ok(Self { url, client, token })
    }

    /// Sends a GET request with the credentials of the token, and returns the response body.
    ///
    /// # Errors
    /// Fails on a connection error or a status other than 200, for example with
    /// `https://…: 401 Unauthorized`.
    pub async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<Vec<u8>> {
        let url = format!("{}{path}", self.url);
        get(&self.client, &url, Some(&self.token), headers).await
    }

    /// Sends a PUT request with the credentials of the token, and waits up to `timeout` for the
    /// response.
    ///
    /// # Errors
    /// Fails on a connection error, or with the message of the server if the status is not 200.
    pub async fn put(&self, path: &str, body: &serde_json::Value, timeout: Duration) -> Result<()> {
        let url = format!("{}{path}", self.url);
        let request = authorized(self.client.put(&url), &self.token)
            .json(body)
            .timeout(timeout);
        let response = request
            .send()
            .await
            .map_err(|e| anyhow!("Put \"{url}\": {}", go_error(&e)))?;
        if response.status() == reqwest::StatusCode::OK {
            return Ok(());
        }
        let status = response.status();
        let details: serde_json::Value = response.json().await.unwrap_or_default();
        bail!(
            "{url}: {status}: {}",
            details["message"].as_str().unwrap_or_default()
        )
    }
}

fn authorized(request: reqwest::RequestBuilder, token: &Token) -> reqwest::RequestBuilder {
    match &token.credentials {
        Credentials::Password { user, password } => request.basic_auth(user, Some(password)),
        Credentials::Bootstrap(token) => request.bearer_auth(token),
    }
}

async fn get(
    client: &reqwest::Client,
    url: &str,
    token: Option<&Token>,
    headers: &[(&str, &str)],
) -> Result<Vec<u8>> {
    let mut request = client.get(url);
    if let Some(token) = token {
        request = authorized(request, token);
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = request
        .send()
        .await
        .map_err(|e| anyhow!("Get \"{url}\": {}", go_error(&e)))?;
    let status = response.status();
    if status != reqwest::StatusCode::OK {
        bail!("{url}: {status}");
    }
    Ok(response.bytes().await?.to_vec())
}

/// Formats a request error like Go, because users and tools search the k3s log for the Go messages.
pub fn go_error(error: &reqwest::Error) -> String {
    let host = error
        .url()
        .and_then(|u| Some(format!("{}:{}", u.host_str()?, u.port_or_known_default()?)))
        .unwrap_or_default();
    let mut source: Option<&(dyn std::error::Error + 'static)> = Some(error);
    let mut last = error.to_string();
    while let Some(e) = source {
        if let Some(e) = e.downcast_ref::<rustls::Error>() {
            return tls_error(e);
        }
        if let Some(io) = e.downcast_ref::<std::io::Error>() {
            // I/O errors can be nested, and `source()` does not return the wrapped error.
            let mut inner = io.get_ref();
            while let Some(e) = inner {
                if let Some(e) = e.downcast_ref::<rustls::Error>() {
                    return tls_error(e);
                }
                inner = e
                    .downcast_ref::<std::io::Error>()
                    .and_then(std::io::Error::get_ref);
            }
            match io.kind() {
                std::io::ErrorKind::ConnectionRefused => {
                    return format!("dial tcp {host}: connect: connection refused");
                }
                std::io::ErrorKind::HostUnreachable => {
                    return format!("dial tcp {host}: connect: no route to host");
                }
                std::io::ErrorKind::NetworkUnreachable => {
                    return format!("dial tcp {host}: connect: network is unreachable");
                }
                std::io::ErrorKind::ConnectionReset => {
                    return format!("read tcp {host}: connection reset by peer");
                }
                std::io::ErrorKind::UnexpectedEof => return "EOF".to_owned(),
                _ => {}
            }
        }
        last = e.to_string();
        source = e.source();
    }
    if error.is_timeout() {
        format!("dial tcp {host}: i/o timeout")
    } else {
        last
    }
}

fn tls_error(error: &rustls::Error) -> String {
    use rustls::{CertificateError as C, Error as E};
    match error {
        E::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => {
            "x509: certificate signed by unknown authority".to_owned()
        }
        E::InvalidCertificate(
            C::Expired | C::ExpiredContext { .. } | C::NotValidYet | C::NotValidYetContext { .. },
        ) => {
            format!("x509: certificate has expired or is not yet valid: {error}")
        }
        E::InvalidCertificate(C::NotValidForName) => {
            "x509: certificate is not valid for that name".to_owned()
        }
        E::InvalidCertificate(C::NotValidForNameContext {
            expected,
            presented,
        }) => {
            let expected_name = match expected {
                ServerName::DnsName(name) => name.as_ref().to_owned(),
                ServerName::IpAddress(a) => std::net::IpAddr::from(*a).to_string(),
                _ => String::new(),
            };
            format!(
                "x509: certificate is valid for {}, not {expected_name}",
                presented.join(", ")
            )
        }
        other => format!("remote error: tls: {other}"),
    }
}
