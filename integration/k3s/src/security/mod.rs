//! Certificates, tokens and passwords.

pub(crate) mod identity;
pub(crate) mod kubeconfig;
pub(crate) mod node_password;
pub(crate) mod passwd;
pub(crate) mod pki;
pub(crate) mod serving;
pub(crate) mod token;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the crypto provider of all TLS connections.
#[expect(deprecated, reason = "the workspace builds no other provider")]
pub(crate) fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
