//! A Kubernetes API client with short timeouts. The client authenticates as an administrator, and
//! opens a new connection for each request.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Host;

/// The timeout for establishing the TCP connection to the Kubernetes API.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// The timeout from the established connection to the status line of the response. Only a hanging
/// request takes this long, and the downtime then counts from the start of that request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum duration of an API request, which is the sum of the connect timeout and the response
/// timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(1200);
/// The k3s file names of the CA certificate, and of the administrator's certificate and key.
const FILES: [&str; 3] = ["server-ca.crt", "client-admin.crt", "client-admin.key"];

/// Copies the administrator's credentials and the CA certificate from `server` to `directory`.
pub fn save_credentials(server: &Host, directory: &Path) -> Result<()> {
    for file in FILES {
        std::fs::write(
            directory.join(file),
            server.read(&format!("/var/lib/rancher/k3s/server/tls/{file}"))?,
        )?;
    }
    Ok(())
}

/// A client for the Kubernetes API at a single address.
#[derive(Clone)]
pub struct Api {
    address: SocketAddr,
    /// The name or IP address that the certificate of the API server must contain.
    server_name: ServerName<'static>,
    connector: TlsConnector,
}

impl Api {
    /// Creates a client with the credentials that [`save_credentials`] saved in `directory`.
    pub fn new(address: SocketAddr, directory: &Path) -> Result<Self> {
        Self::with_server_name(address, &address.ip().to_string(), directory)
    }

    /// Like [`Api::new`], but verifies the certificate for `server_name` instead of the IP address.
    pub fn with_server_name(
        address: SocketAddr,
        server_name: &str,
        directory: &Path,
    ) -> Result<Self> {
        let [ca, cert, key] = FILES.map(|file| directory.join(file));
        let mut roots = rustls::RootCertStore::empty();
        for cert in CertificateDer::pem_file_iter(&ca)? {
            roots.add(cert?)?;
        }
        let chain = CertificateDer::pem_file_iter(&cert)?.collect::<Result<Vec<_>, _>>()?;
        #[expect(deprecated, reason = "the workspace builds no other provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&key)?)?;
        Ok(Self {
            address,
            server_name: ServerName::try_from(server_name.to_owned())?,
            connector: TlsConnector::from(Arc::new(config)),
        })
    }

    /// Sends a request and waits for the status line of the response. Fails on a timeout, or if the
    /// status is not a success code such as 200 or 201.
    pub async fn send(&self, method: &str, path: &str, body: &str) -> Result<()> {
        let connect = TcpStream::connect(self.address);
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .context("no connection")??;
        let response = async {
            let mut stream = self
                .connector
                .connect(self.server_name.clone(), stream)
                .await?;
            let (address, length) = (self.address, body.len());
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
                 Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(request.as_bytes()).await?;
            stream.flush().await?;
            let mut status = [0; 12];
            stream.read_exact(&mut status).await?;
            ensure!(
                status.starts_with(b"HTTP/1.1 20"),
                "{}",
                status.escape_ascii()
            );
            Ok(())
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, response)
            .await
            .context("no response")?
    }
}
