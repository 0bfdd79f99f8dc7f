//! Clients for a Kubernetes API server that is reachable only through a proxy.

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use kube::Config;
use kube::client::{ClientBuilder, ConfigExt as _};
use system::{Error, Result};

use crate::transport::kube_client::{ApiService, client_with_connector};

/// The proxy in the `proxy-url` field of a kubeconfig.
///
/// kube's own proxy features are disabled on purpose. With these features, kube rejects every
/// kubeconfig, also on the nodes, if `$HTTPS_PROXY` is set and `$NO_PROXY` has an empty entry.
pub(crate) struct ApiProxy(Intercept);

impl ApiProxy {
    /// Parses the URL of the proxy for the API server at `api`.
    ///
    /// # Errors
    /// Fails if the URL is invalid or has a scheme that kubectl does not support.
    pub(crate) fn parse(url: &str, api: &Uri) -> Result<Self> {
        let proxy = Matcher::builder().all(url).build_lossy().intercept(api);
        proxy
            .filter(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https" | "socks5")))
            .map(Self)
            // The message omits the URL, which can contain a password.
            .ok_or_else(|| {
                Error::invalid("proxy-url in the kubeconfig must be an http, https or socks5 URL")
            })
    }

    /// Creates a builder for a Kubernetes client that connects through this proxy.
    ///
    /// # Errors
    /// Fails if the credentials in `config` are invalid.
    pub(crate) fn client(&self, config: &Config) -> kube::Result<ClientBuilder<ApiService>> {
        let url = self.0.uri().clone();
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);

        if url.scheme_str() == Some("socks5") {
            let mut socks = SocksV5::new(url, tcp);
            if let Some((user, password)) = self.0.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            return client_with_connector(config, socks);
        }

        let mut tunnel = Tunnel::new(url, config.rustls_https_connector_with_connector(tcp)?);
        if let Some(header) = self.0.basic_auth() {
            tunnel = tunnel.with_auth(header.clone());
        }
        client_with_connector(config, tunnel)
    }
}
