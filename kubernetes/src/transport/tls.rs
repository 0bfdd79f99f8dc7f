//! Selects the crypto provider of all TLS connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the crypto provider for a rustls configuration.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative is a large C library"
)]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Makes [`tls_provider`] the default of this process, which the clients of reqwest and kube
/// require. Has no effect after the first call.
pub fn install_tls_provider() {
    // The call fails only if a provider is already set.
    let _ = Arc::unwrap_or_clone(tls_provider()).install_default();
}
