//! Builds all Kubernetes clients of smartup. Every client logs its write requests.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::select_all;
use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::{Connection, HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::Config;
use kube::client::{Body, ClientBuilder, ConfigExt as _, DynBody};
use kube::config::{KubeConfigOptions, Kubeconfig};
use tower::util::BoxService;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt as _};

use crate::transport::resolver::NameResolver;
use crate::transport::write_log::log_writes;

/// The timeout for connecting to the API server through a tunnel, which can require an SSH login
/// first.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for connecting to the API server by DNS name, including the lookup and the TLS
/// handshake.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the TCP handshakes with a DNS name. The addresses of one IP family share this
/// time equally, so a failed server cannot use up [`NAME_TIMEOUT`].
const TCP_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a node to connect to the API server by IP address. TCP and TLS need one round
/// trip each.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between the starts of parallel TCP handshakes with the API server. A handshake that
/// starts just before a failover of the VIP gets no response, while the next handshake succeeds.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of parallel TCP handshakes that a node starts for one connection to the API
/// server. All handshakes start within [`NODE_TIMEOUT`].
const ATTEMPTS: usize = 4;

/// The idle time after which a watch connection sends TCP keepalive probes (tcp(7),
/// `TCP_KEEPIDLE`). Without probes, a server that lost power is indistinguishable from a watch
/// without events. The connection is closed after three failed probes at [`KEEPALIVE_INTERVAL`].
const KEEPALIVE_IDLE_PERIOD: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The HTTP service of a [`ClientBuilder`]. kube's default service has the same type.
pub type ApiService = BoxService<Request<Body>, Response<Box<DynBody>>, BoxError>;

/// Parses the text of a kubeconfig, and loads the certificate files that the kubeconfig names.
pub(crate) async fn parse_kubeconfig(text: &str) -> Result<Config, BoxError> {
    let file = Kubeconfig::from_yaml(text)?;
    Ok(Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?)
}

/// Returns the builder for a client that connects directly to the API server in `config`.
///
/// Use this function instead of `Client::try_from`, which cannot resolve a DNS name in a statically
/// linked binary. For a name, the client tries every address, does not retry requests, and has a
/// connect timeout of 10 s instead of the timeout in `config`. A client with a read timeout does not
/// retry requests either.
///
/// # Errors
/// Fails if the certificates or the credentials in `config` are invalid.
pub fn client_builder(config: Config) -> kube::Result<ClientBuilder<ApiService>> {
    // kube's own client counts the idle time of a pooled connection against the read timeout.
    let suits_kube = config.read_timeout.is_none() || config.proxy_url.is_some();
    if has_ip_address(&config) && suits_kube {
        return ClientBuilder::try_from(config).map(log_writes);
    }
    if has_ip_address(&config) {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        return build(&config, tcp, config.connect_timeout);
    }

    let resolver = NameResolver::default();
    let mut tcp = HttpConnector::new_with_resolver(tower::service_fn(move |name: Name| {
        let resolver = resolver.clone();
        async move { resolver.lookup(name.as_str()).await }
    }));
    tcp.enforce_http(false);
    tcp.set_connect_timeout(Some(TCP_TIMEOUT));
    build(&config, tcp, Some(NAME_TIMEOUT))
}

/// Like [`client_builder`], for the requests of a node to its own cluster. A connection to an IP
/// address follows a failover within 500 ms, and tolerates a round trip of almost 1 s.
pub(crate) fn node_client_builder(config: Config) -> kube::Result<ClientBuilder<ApiService>> {
    if !has_ip_address(&config) {
        return client_builder(config);
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let connector = tower::service_fn(move |uri: Uri| {
        first_outcome([(); ATTEMPTS].map(|()| tcp.clone().oneshot(uri.clone())))
    });
    build(&config, connector, Some(NODE_TIMEOUT))
}

/// Returns the builder for a client whose watches can be idle for minutes. The client has no read
/// timeout, and detects a failed server with TCP keepalive. The connect timeout in `config` applies
/// only to the TCP handshake.
///
/// # Errors
/// Fails if the certificates or the credentials in `config` are invalid.
pub fn keepalive_client_builder(mut config: Config) -> kube::Result<ClientBuilder<ApiService>> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(config.connect_timeout);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE_PERIOD));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(3));
    config.read_timeout = None;
    build(&config, tcp, None)
}

/// Starts the connection attempts [`ATTEMPT_DELAY`] apart, and returns the result of the attempt
/// that finishes first, even if that attempt failed. A new attempt does not cancel the earlier
/// attempts.
async fn first_outcome<F: Future>(attempts: [F; ATTEMPTS]) -> F::Output {
    let mut delayed = Vec::new();
    for (index, attempt) in (0_u32..).zip(attempts) {
        delayed.push(Box::pin(async move {
            if index > 0 {
                tokio::time::sleep(ATTEMPT_DELAY * index).await;
            }
            attempt.await
        }));
    }
    select_all(delayed).await.0
}

fn has_ip_address(config: &Config) -> bool {
    let host = config.cluster_url.host().unwrap_or_default();
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Returns the builder for a client whose connections come from `connector`, such as an SSH tunnel
/// or a proxy. TLS ends at the API server. The connect timeout is 30 s.
///
/// # Errors
/// Fails if the certificates or the credentials in `config` are invalid.
pub fn client_with_connector<C>(
    config: &Config,
    connector: C,
) -> kube::Result<ClientBuilder<ApiService>>
where
    C: Service<Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    build(config, connector, Some(TUNNEL_TIMEOUT))
}

fn build<C>(
    config: &Config,
    connector: C,
    connect_timeout: Option<Duration>,
) -> kube::Result<ClientBuilder<ApiService>>
where
    C: Service<Uri> + Clone + Send + Sync + 'static,
    C::Response: Connection + hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
    C::Future: Send + 'static,
    C::Error: Into<BoxError>,
{
    let mut connector =
        TimeoutConnector::new(config.rustls_https_connector_with_connector(connector)?);
    connector.set_connect_timeout(connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_reset_reader_on_write(true);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(HttpClient::builder(TokioExecutor::new()).build(connector))
        .map_response(|response: Response<_>| {
            response.map(|body| Box::new(body.map_err(BoxError::from)) as Box<DynBody>)
        });
    Ok(log_writes(ClientBuilder::new(
        service.boxed(),
        config.default_namespace.clone(),
    )))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the time until the first outcome, if each attempt takes the given milliseconds.
    async fn connect_time(attempts: [u64; ATTEMPTS]) -> Duration {
        let started = tokio::time::Instant::now();
        first_outcome(attempts.map(|millis| async move {
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }))
        .await;
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_round_trip_leaves_time_for_the_tls_handshake() {
        let elapsed = connect_time([700; ATTEMPTS]).await;
        assert!(elapsed * 2 < NODE_TIMEOUT, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_handshake_delays_the_connection_only_briefly() {
        let elapsed = connect_time([60_000, 1, 1, 1]).await;
        assert!((500..510).contains(&elapsed.as_millis()), "{elapsed:?}");
    }

    #[tokio::test]
    async fn the_idle_time_of_a_connection_does_not_shorten_the_read_timeout() {
        const PAUSE: Duration = Duration::from_secs(2);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (reader, mut writer) = stream.split();
            let mut lines = BufReader::new(reader).lines();
            for delay in [Duration::ZERO, PAUSE] {
                while !lines.next_line().await.unwrap().unwrap().is_empty() {}
                tokio::time::sleep(delay).await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
                writer.write_all(response).await.unwrap();
            }
        });
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(Vec::new());
        config.read_timeout = Some(PAUSE * 19 / 10);
        let client = client_builder(config).unwrap().build();

        for idle in [Duration::ZERO, PAUSE] {
            tokio::time::sleep(idle).await;
            let request = Request::get("/readyz").body(Vec::new()).unwrap();
            assert_eq!(client.request_text(request).await.unwrap(), "ok");
        }
    }

    #[tokio::test]
    async fn a_client_reaches_the_api_by_name() {
        // `localhost` usually also has the address ::1, on which nothing listens.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (reader, mut writer) = stream.split();
            let mut lines = BufReader::new(reader).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
            writer.write_all(response).await.unwrap();
        });
        let mut config = Config::new(format!("http://localhost:{port}").parse().unwrap());
        config.root_cert = Some(Vec::new());
        let client = client_builder(config).unwrap().build();
        let request = Request::get("/readyz").body(Vec::new()).unwrap();
        assert_eq!(client.request_text(request).await.unwrap(), "ok");
    }
}
