//! Identifies the client of a TLS connection by its certificate.

use anyhow::Result;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use rustls::{
    DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use std::sync::Arc;

/// A user and its groups, as Kubernetes reads them from a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The user name, which is the common name of the certificate.
    pub user: String,
    /// The Kubernetes groups of the user, which are the organizations of the client certificate.
    pub groups: Vec<String>,
}

/// A verifier that accepts any client certificate during the handshake, because Kubernetes rejects
/// an untrusted certificate with status 401 instead of closing the connection.
/// [`Verifier::identify`] verifies the certificate afterwards.
#[derive(Debug)]
pub struct Verifier(Arc<dyn ClientCertVerifier>);

impl Verifier {
    /// Creates a verifier for client certificates that the given CA (PEM) signed.
    ///
    /// # Errors
    /// Fails if `ca` contains no valid certificate.
    pub fn new(ca: &[u8]) -> Result<Arc<Self>> {
        let mut roots = RootCertStore::empty();
        for cert in CertificateDer::pem_slice_iter(ca) {
            roots.add(cert?)?;
        }
        let provider = crate::security::tls_provider();
        Ok(Arc::new(Self(
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .allow_unauthenticated()
                .build()?,
        )))
    }

    /// Returns the identity in a client certificate, or `None` if the certificate is missing or
    /// invalid.
    pub fn identify(&self, chain: &[CertificateDer<'_>]) -> Option<Identity> {
        let (leaf, rest) = chain.split_first()?;
        self.0
            .verify_client_cert(leaf, rest, UnixTime::now())
            .ok()?;
        let (_, cert) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let user = cert
            .subject()
            .iter_common_name()
            .next()?
            .as_str()
            .ok()?
            .to_owned();
        let groups = cert
            .subject()
            .iter_organization()
            .filter_map(|o| Some(o.as_str().ok()?.to_owned()))
            .collect();
        Some(Identity { user, groups })
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }
    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Returns the TLS configuration of the k3s server's listener, which offers HTTP/2 and HTTP/1.1.
///
/// # Errors
/// Fails if the crypto provider supports none of the default TLS versions.
pub fn server_tls(
    verifier: Arc<Verifier>,
    certificate: Arc<dyn ResolvesServerCert>,
) -> Result<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(crate::security::tls_provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}
