//! The simulated network, which carries requests to the models. No socket is opened.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::{Method, Request, Response, Uri};
use kube::client::Body;
use kubernetes::{ApiUsage, Connector, Destination, EtcdCredentials, EtcdEndpoint, ProbeClient};
use kubernetes_fake_api::ApiRequest;
use serde_json::Value;
use tower::BoxError;

use crate::faults::Layer;
use crate::k3s_model::AGENT_PROXY_PORT;
use crate::{API_PORT, HostId, State, World};

#[derive(Debug, Clone)]
struct Network {
    world: World,
    host: HostId,
}

impl World {
    pub fn connector(&self, host: HostId) -> Arc<dyn Connector> {
        Arc::new(Network {
            world: self.clone(),
            host,
        })
    }
}

#[async_trait]
impl Connector for Network {
    async fn kubernetes(
        &self,
        kubeconfig: &str,
        url: Option<&str>,
        _: ApiUsage,
    ) -> Result<kube::Client, BoxError> {
        let url = url.map_or_else(|| field(kubeconfig, "server"), Ok)?;
        let address = socket_address(&url.parse()?)?;
        let ca: Arc<str> = field(kubeconfig, "certificate-authority-data")?.into();

        let network = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let (network, ca) = (network.clone(), ca.clone());
            async move { network.send_to_api(address, &ca, &ApiRequest::read(request).await) }
        });
        Ok(kube::Client::new(service, "default"))
    }

    async fn api_probe(
        &self,
        kubeconfig: &str,
        _: Duration,
        _: usize,
    ) -> Result<Arc<dyn ProbeClient>, BoxError> {
        Ok(Arc::new(Probe {
            network: self.clone(),
            ca: field(kubeconfig, "certificate-authority-data")?.into(),
        }))
    }

    fn etcd(&self, url: &str, _: &EtcdCredentials, timeout: Duration) -> Box<dyn EtcdEndpoint> {
        self.world.etcd(self.host, url, timeout)
    }

    async fn http(
        &self,
        _: Destination,
        request: Request<Vec<u8>>,
    ) -> Result<reqwest::Response, BoxError> {
        let operation = format!("{} {}", request.method(), request.uri());
        self.announce(Layer::Http, request.method() != Method::GET, &operation)?;

        let mut state = self.world.state();
        let address = socket_address(request.uri()).map_err(|_| state.unmodeled(operation))?;
        if address.port() == config::HEALTH_PORT {
            let host = state.host_at(self.host, address.ip());
            let code = host
                .and_then(|host| state.health_status(host))
                .ok_or("connection refused")?;
            return Ok(Response::builder().status(code).body("")?.into());
        }

        let (server, cluster) = state.route(self.host, address)?;
        let mut response = state.serve_supervisor(server, cluster, &request);
        if request.uri().path() == "/ping" {
            let settings = &state.hosts[server].k3s.as_ref().unwrap().settings;
            let serving = rcgen::generate_simple_self_signed(settings.values("tls-san"))?;
            response
                .extensions_mut()
                .insert(kubernetes::PeerCertificate(serving.cert.der().to_vec()));
        }
        Ok(response.into())
    }
}

#[derive(Debug)]
struct Probe {
    network: Network,
    ca: String,
}

#[async_trait]
impl ProbeClient for Probe {
    async fn status(&self, request: Request<Vec<u8>>) -> Result<http::StatusCode, BoxError> {
        let address = socket_address(request.uri())?;
        let request = ApiRequest::read(request.map(Body::from)).await;
        Ok(self
            .network
            .send_to_api(address, &self.ca, &request)?
            .status())
    }
}

impl Network {
    fn announce(&self, layer: Layer, is_change: bool, operation: &str) -> io::Result<()> {
        if is_change {
            self.world.change(self.host, layer, operation)
        } else {
            self.world.query(self.host, layer, operation)
        }
    }

    fn send_to_api(
        &self,
        address: SocketAddr,
        ca: &str,
        request: &ApiRequest,
    ) -> io::Result<Response<Body>> {
        let is_dry_run = request.is_dry_run();
        let operation = format!("{} {} at {}", request.method, request.path, address.ip());
        self.announce(
            Layer::Api,
            request.method != "GET" && !is_dry_run,
            &operation,
        )?;

        let mut state = self.world.state();
        let (server, cluster) = state.route(self.host, address)?;
        if BASE64_STANDARD.encode(&state.clusters[cluster].ca) != ca {
            return Err(io::Error::other("invalid peer certificate: UnknownIssuer"));
        }

        let (code, body) = if is_dry_run {
            state.clone().serve_api(server, cluster, request)
        } else {
            state.serve_api(server, cluster, request)
        };
        let body = match body {
            Value::String(text) => text.into_bytes(),
            object => serde_json::to_vec(&object)?,
        };
        Ok(Response::builder().status(code).body(body.into()).unwrap())
    }
}

impl State {
    /// Returns the server that accepts a connection from the host `from`, and its cluster.
    fn route(&self, from: HostId, address: SocketAddr) -> io::Result<(HostId, usize)> {
        let host = self
            .host_at(from, address.ip())
            .ok_or(ErrorKind::HostUnreachable)?;
        let process = self.hosts[host]
            .k3s
            .as_ref()
            .ok_or(ErrorKind::ConnectionRefused)?;
        let server = match address.port() {
            API_PORT => process.member.map(|_| host),
            AGENT_PROXY_PORT if !self.hosts[host].is_isolated => {
                process.cluster.and_then(|cluster| self.api_server(cluster))
            }
            _ => None,
        };
        Ok(server
            .zip(process.cluster)
            .ok_or(ErrorKind::ConnectionRefused)?)
    }
}

fn socket_address(url: &Uri) -> Result<SocketAddr, BoxError> {
    Ok(url
        .authority()
        .ok_or("the URL has no host")?
        .as_str()
        .parse()?)
}

/// Returns a value of a kubeconfig with a single cluster. A YAML parser would dominate the run time.
fn field<'a>(kubeconfig: &'a str, key: &str) -> Result<&'a str, BoxError> {
    Ok(kubeconfig
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(key)?.strip_prefix(": "))
        .ok_or("the kubeconfig is incomplete")?
        .trim_matches(['"', '\'']))
}
