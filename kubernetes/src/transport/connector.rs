//! The connections from a host to the Kubernetes API, etcd, k3s servers and release mirrors.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use reqwest::Response;
use reqwest::tls::TlsInfo;
use tower::BoxError;

use crate::transport::bounded_body::BoundedBody;
use crate::transport::etcd_endpoint::{EtcdCredentials, EtcdEndpoint};
use crate::transport::grpc::GrpcEndpoint;
use crate::transport::http_client;
pub use crate::transport::http_client::{Destination, ServerTrust};
use crate::transport::http_client::{HttpError, HttpRequest};
use crate::transport::kube_client::{client_builder, node_client_builder, parse_kubeconfig};

/// The time without data after which a request to the Kubernetes API fails.
const API_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The network, as seen from one host. A connector only carries requests. Its callers implement all
/// retries, fallbacks and decisions.
#[async_trait]
pub trait Connector: Debug + Send + Sync {
    /// Returns a client with the credentials in `kubeconfig`, which is the text of a kubeconfig
    /// file. `url` overrides the server in the kubeconfig. The client bypasses proxies.
    ///
    /// # Errors
    /// Fails if the kubeconfig or the URL is invalid.
    async fn kubernetes(
        &self,
        kubeconfig: &str,
        url: Option<&str>,
        usage: ApiUsage,
    ) -> Result<kube::Client, BoxError>;

    /// Returns a client for health checks with the credentials in `kubeconfig`. Each request fails
    /// after `timeout`. The client keeps at most `idle_connections` open.
    ///
    /// # Errors
    /// Fails if the kubeconfig is invalid.
    async fn api_probe(
        &self,
        kubeconfig: &str,
        timeout: Duration,
        idle_connections: usize,
    ) -> Result<Arc<dyn ProbeClient>, BoxError>;

    /// Returns the etcd member at the client URL `url`. Each request fails after `timeout`.
    fn etcd(
        &self,
        url: &str,
        credentials: &EtcdCredentials,
        timeout: Duration,
    ) -> Box<dyn EtcdEndpoint>;

    /// Sends an HTTP request, and returns the response without reading the body.
    ///
    /// # Errors
    /// Fails if the server is unreachable or untrusted. An error status is not a failure.
    async fn http(
        &self,
        destination: Destination,
        request: http::Request<Vec<u8>>,
    ) -> Result<Response, BoxError>;
}

/// The connections that check whether the Kubernetes API is available.
#[async_trait]
pub trait ProbeClient: Debug + Send + Sync {
    /// Sends a request to an absolute URL, and returns the status of the response.
    ///
    /// # Errors
    /// Fails unless a complete response arrives in time.
    async fn status(&self, request: http::Request<Vec<u8>>) -> Result<http::StatusCode, BoxError>;
}

#[async_trait]
impl ProbeClient for reqwest::Client {
    async fn status(&self, request: http::Request<Vec<u8>>) -> Result<http::StatusCode, BoxError> {
        let response = self.execute(request.try_into()?).await?;
        let status = response.status();

        // A connection is reused only after its body has been read.
        BoundedBody::of(response).bytes().await?;
        Ok(status)
    }
}

/// The purpose of a Kubernetes client, which determines its timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiUsage {
    /// Single requests, which fail after 5 s without data and are not retried.
    Requests,
    /// Watches, which can be idle for minutes.
    Watches,
}

/// The DER-encoded certificate of a server. A response has this extension if the request used
/// [`ServerTrust::Inspect`].
#[derive(Debug, Clone)]
pub struct PeerCertificate(pub Vec<u8>);

/// The [`Connector`] that uses the network of this process.
#[derive(Debug, Clone, Copy)]
pub struct NetworkConnector;

#[async_trait]
impl Connector for NetworkConnector {
    async fn kubernetes(
        &self,
        kubeconfig: &str,
        url: Option<&str>,
        usage: ApiUsage,
    ) -> Result<kube::Client, BoxError> {
        let mut config = parse_kubeconfig(kubeconfig).await?;
        config.proxy_url = None;
        if let Some(url) = url {
            config.cluster_url = url.parse()?;
        }

        let builder = match usage {
            ApiUsage::Requests => {
                config.read_timeout = Some(API_READ_TIMEOUT);
                config.default_retry = false;
                node_client_builder(config)?
            }
            ApiUsage::Watches => client_builder(config)?,
        };
        Ok(builder.build())
    }

    async fn api_probe(
        &self,
        kubeconfig: &str,
        timeout: Duration,
        idle_connections: usize,
    ) -> Result<Arc<dyn ProbeClient>, BoxError> {
        let config = parse_kubeconfig(kubeconfig).await?;
        Ok(Arc::new(http_client::for_api_probe(
            &config,
            timeout,
            idle_connections,
        )?))
    }

    fn etcd(
        &self,
        url: &str,
        credentials: &EtcdCredentials,
        timeout: Duration,
    ) -> Box<dyn EtcdEndpoint> {
        Box::new(GrpcEndpoint::new(url, credentials, timeout))
    }

    async fn http(
        &self,
        destination: Destination,
        request: http::Request<Vec<u8>>,
    ) -> Result<Response, BoxError> {
        let (head, body) = request.into_parts();
        let mut request = http_client::for_destination(destination)?
            .request(head.method, head.uri.to_string())
            .headers(head.headers);
        if !body.is_empty() {
            request = request.body(body);
        }

        let mut response = request.send().await?;
        let tls = response.extensions_mut().remove::<TlsInfo>();
        if let Some(der) = tls.as_ref().and_then(TlsInfo::peer_certificate) {
            response
                .extensions_mut()
                .insert(PeerCertificate(der.to_vec()));
        }
        Ok(response)
    }
}

impl HttpRequest {
    /// Sends the request, and returns the response without reading the body.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or if the server is unreachable or untrusted.
    pub async fn send(
        self,
        connector: &Arc<dyn Connector>,
        destination: Destination,
    ) -> Result<Response, HttpError> {
        Ok(connector.http(destination, self.build()?).await?)
    }
}
