//! Kubernetes API clients with the in-cluster configuration.

use std::sync::Arc;
use std::time::Duration;

use kube::{Client, Config};
use system::{Clock, Context as _, Error, Result};

/// The timeout for connecting to the API. The timeout is short because a failed server remains an
/// endpoint of the `kubernetes` Service for several seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a client for the API server that a configuration names.
type Connector = dyn Fn(Config) -> Result<Client> + Send + Sync;

/// The Kubernetes API clients for the cluster in which this pod runs, and the pod's clock.
#[derive(Clone)]
pub struct ClusterClients {
    /// The Kubernetes API client for requests other than watches, with a read timeout of 5 seconds.
    pub request_client: Client,
    /// The Kubernetes API client for watches, which can be idle for minutes.
    pub watch_client: Client,
    /// The wall clock of the pod.
    pub clock: Clock,
    request_config: Arc<Config>,
    connect: Arc<Connector>,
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

        let connect = |config: Config| -> Result<Client> {
            let url = &config.cluster_url;
            let message = format!("cannot create a client for the API server at {url}");
            Ok(kubernetes::client_builder(config).context(message)?.build())
        };

        Ok(Self {
            request_client: connect(request_config.clone())?,
            watch_client: kubernetes::keepalive_client_builder(config)
                .context(message)?
                .build(),
            clock: Clock::default(),
            request_config: Arc::new(request_config),
            connect: Arc::new(connect),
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

        let mut config = Config::clone(&self.request_config);
        config.cluster_url = url.context(format!("{host} is not a valid address"))?;
        config.tls_server_name = Some("kubernetes.default.svc".into());
        self.for_config(config)
    }

    /// Returns a client for any API server, such as the server of another cluster.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn for_config(&self, config: Config) -> Result<Client> {
        (self.connect)(config)
    }

    /// Creates the clients for another transport than the network. `client` also carries the
    /// watches, and `connect` implements [`Self::for_config`].
    pub fn new(
        client: Client,
        clock: Clock,
        connect: impl Fn(Config) -> Result<Client> + Send + Sync + 'static,
    ) -> Self {
        Self {
            request_client: client.clone(),
            watch_client: client,
            clock,
            request_config: Arc::new(Config::new(http::Uri::default())),
            connect: Arc::new(connect),
        }
    }

    /// Creates the clients for a test from the client of a mock API. Individual servers are
    /// unreachable.
    pub fn for_test(client: Client) -> Self {
        let refuse = |config: Config| {
            Err(Error::failed(format!(
                "cannot connect to {}",
                config.cluster_url
            )))
        };
        Self::new(client, Clock::default(), refuse)
    }
}
