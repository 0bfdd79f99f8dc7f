//! Kubernetes API clients with the in-cluster configuration.

use std::sync::Arc;
use std::time::Duration;

use kube::{Client, Config};
use system::{Clock, Context as _, Error, Result};

/// The timeout for connecting to the API. The timeout is short because a failed server remains an
/// endpoint of the `kubernetes` Service for several seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a client for the API server at a URL.
type ServerConnector = dyn Fn(http::Uri) -> Result<Client> + Send + Sync;

/// The Kubernetes API clients for the cluster in which this pod runs, and the pod's clock.
#[derive(Clone)]
pub struct ClusterClients {
    /// The Kubernetes API client for requests other than watches, with a read timeout of 5 seconds.
    pub request_client: Client,
    /// The Kubernetes API client for watches, which can be idle for minutes.
    pub watch_client: Client,
    /// The wall clock of the pod.
    pub clock: Clock,
    connect_to_server: Arc<ServerConnector>,
}

impl ClusterClients {
    /// Creates clients that authenticate with the pod's service account.
    ///
    /// # Errors
    /// Fails if the process does not run in a pod.
    pub fn in_cluster() -> Result<Self> {
        let message = "cannot load the in-cluster configuration (this command must run in a pod)";
        let mut config = Config::incluster().context(message)?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.default_retry = false;

        let mut request_config = config.clone();
        request_config.read_timeout = Some(Duration::from_secs(5));

        let server_config = request_config.clone();
        let connect_to_server = move |url: http::Uri| {
            let message = format!("cannot create a client for the API server at {url}");
            let mut config = server_config.clone();
            config.cluster_url = url;
            config.tls_server_name = Some("kubernetes.default.svc".into());
            Ok(k3s::client_builder(config).context(message)?.build())
        };

        Ok(Self {
            request_client: k3s::client_builder(request_config)
                .context(message)?
                .build(),
            watch_client: k3s::keepalive_client_builder(config)
                .context(message)?
                .build(),
            clock: Clock::default(),
            connect_to_server: Arc::new(connect_to_server),
        })
    }

    /// Returns a client for the API server on a specific server node. The client verifies the
    /// certificate against `kubernetes.default.svc`, because the certificate may not include
    /// `address`.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn for_server(&self, address: &str, port: u16) -> Result<Client> {
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address.to_owned()
        };
        let url = format!("https://{host}:{port}").parse();
        (self.connect_to_server)(url.context(format!("{host} is not a valid address"))?)
    }

    /// Creates the clients for another transport than the network. `client` also carries the
    /// watches, and `connect_to_server` implements [`Self::for_server`].
    pub fn new(
        client: Client,
        clock: Clock,
        connect_to_server: impl Fn(http::Uri) -> Result<Client> + Send + Sync + 'static,
    ) -> Self {
        Self {
            request_client: client.clone(),
            watch_client: client,
            clock,
            connect_to_server: Arc::new(connect_to_server),
        }
    }

    /// Creates the clients for a test from the client of a mock API. Individual servers are
    /// unreachable.
    pub fn for_test(client: Client) -> Self {
        let refuse = |url| Err(Error::failed(format!("cannot connect to {url}")));
        Self::new(client, Clock::default(), refuse)
    }
}
