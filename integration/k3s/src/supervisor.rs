//! The k3s supervisor endpoints, which share a port with the Kubernetes API.

use crate::datastore::bootstrap;
use crate::error;
use crate::proxy::{Body, Proxy, full, status};
use crate::security::identity::{Identity, Verifier};
use crate::security::node_password::{self, PasswordCheck};
use crate::security::pki::{Request as CertRequest, Sans, kubelet_bundle};
use crate::server_state::ServerState;
use crate::tokens;
use anyhow::Result;
use base64::Engine as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The k3s supervisor, an HTTPS server that serves the k3s endpoints and forwards Kubernetes API
/// requests to kube-apiserver.
pub struct Supervisor {
    /// The data directory, the credentials and the clients of this server.
    pub state: ServerState,
    /// The proxy that forwards requests to kube-apiserver if the supervisor does not serve the
    /// path.
    pub proxy: Proxy,
    /// The cluster configuration that `/v1-k3s/config` returns.
    pub config: serde_json::Value,
    /// True once the local kube-apiserver has responded to a liveness probe. The supervisor
    /// forwards no API requests before then.
    pub ready: AtomicBool,
    pub verifier: Arc<Verifier>,
}

/// The user groups that may request the certificates and configuration of a node from the
/// supervisor.
const NODE_GROUPS: &[&str] = &["k3s:agent", "system:nodes", "system:bootstrappers"];
/// The user groups that may use the server-only endpoints of the supervisor, which read and change
/// the cluster's keys.
const SERVER_GROUPS: &[&str] = &["k3s:server"];
const SERVER_ONLY_PATHS: &[&str] = &[
    "/v1-k3s/server-bootstrap",
    "/db/info",
    "/v1-k3s/token",
    "/v1-k3s/encrypt/config",
];

impl Supervisor {
    /// Serves the supervisor endpoints and the proxied Kubernetes API over TLS until the process
    /// exits.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, tls: rustls::ServerConfig) {
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        loop {
            let (stream, peer) = match listener.accept().await {
                Ok(pair) => pair,
                Err(e) => {
                    error!("accept: {e}");
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    continue;
                }
            };
            // This connection is intended for kube-apiserver, which is not listening yet.
            if stream
                .local_addr()
                .is_ok_and(|a| a.ip().to_canonical() == crate::control_plane::LOOPBACK)
            {
                continue;
            }
            let (this, acceptor) = (self.clone(), acceptor.clone());
            tokio::spawn(async move {
                // Requests and responses are small and alternate, so Nagle's algorithm would delay
                // them.
                let _ = stream.set_nodelay(true);
                let Ok(stream) = acceptor.accept(stream).await else {
                    return;
                };
                let identity = stream
                    .get_ref()
                    .1
                    .peer_certificates()
                    .and_then(|c| this.verifier.identify(c))
                    .map(Arc::new);
                let service = hyper::service::service_fn(move |request| {
                    let (this, identity) = (this.clone(), identity.clone());
                    async move {
                        Ok::<_, Infallible>(this.handle(request, identity.as_deref(), peer).await)
                    }
                });
                // The peer can close the connection at any time.
                let _ = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new())
                    .serve_connection_with_upgrades(TokioIo::new(stream), service)
                    .await;
            });
        }
    }

    async fn handle(
        &self,
        request: Request<Incoming>,
        identity: Option<&Identity>,
        peer: SocketAddr,
    ) -> Response<Body> {
        let path = request.uri().path().to_owned();
        match path.as_str() {
            "/ping" => return text("pong"),
            "/cacerts" => return self.file(&["tls/server-ca.crt"]),
            _ => {}
        }
        if let Some(name) = path.strip_prefix("/static/") {
            return self.static_file(name);
        }
        let authorization = request
            .headers()
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok())
            .map(ToOwned::to_owned);
        let token_identity = self.authenticate(authorization.as_deref()).await;
        // An invalid token is ignored if the client has a valid certificate.
        let identity = token_identity.as_ref().or(identity);
        if !(path.starts_with("/v1-k3s/") || path == "/db/info") {
            return if self.ready.load(Ordering::Relaxed) {
                self.proxy.forward(request, identity).await
            } else {
                not_ready()
            };
        }
        let server_only = SERVER_ONLY_PATHS.contains(&path.as_str());
        if server_only
            && !self.ready.load(Ordering::Relaxed)
            && !peer.ip().to_canonical().is_loopback()
        {
            return not_ready();
        }
        let roles = if server_only {
            SERVER_GROUPS
        } else {
            NODE_GROUPS
        };
        let identity = match identity {
            Some(identity)
                if identity
                    .groups
                    .iter()
                    .any(|group| roles.contains(&group.as_str())) =>
            {
                identity
            }
            None if authorization.is_some() => {
                return status(StatusCode::UNAUTHORIZED, "Unauthorized", "not authorized");
            }
            _ => return status(StatusCode::FORBIDDEN, "Forbidden", "forbidden"),
        };
        match path.as_str() {
            "/v1-k3s/server-bootstrap" => self.bootstrap(),
            "/db/info" => match &self.state.etcd {
                Some(etcd) => json(&serde_json::to_value(etcd.info().await).unwrap_or_default()),
                None => not_found(),
            },
            "/v1-k3s/token" => match self.rotate_token(request).await {
                Ok(()) => text(""),
                Err(e) => {
                    error!("{e:#}");
                    status(StatusCode::BAD_REQUEST, "BadRequest", &format!("{e:#}"))
                }
            },
            "/v1-k3s/config" => json(&self.config),
            "/v1-k3s/client-ca.crt" => self.file(&["tls/client-ca.crt"]),
            "/v1-k3s/server-ca.crt" => self.file(&["tls/server-ca.crt"]),
            "/v1-k3s/client-kube-proxy.crt" => {
                self.file(&["tls/client-kube-proxy.crt", "tls/client-kube-proxy.key"])
            }
            "/v1-k3s/client-k3s-controller.crt" => self.file(&[
                "tls/client-k3s-controller.crt",
                "tls/client-k3s-controller.key",
            ]),
            "/v1-k3s/client-kubelet.crt" => self.kubelet(&request, identity, false).await,
            "/v1-k3s/serving-kubelet.crt" => self.kubelet(&request, identity, true).await,
            _ => not_found(),
        }
    }

    /// Returns the identity for the password or bootstrap token in an `Authorization` header, or
    /// `None` if the credentials are missing or invalid.
    async fn authenticate(&self, header: Option<&str>) -> Option<Identity> {
        let (kind, value) = header?.split_once(' ')?;
        if kind == "Bearer" {
            // kube-apiserver validates all other kinds of bearer token.
            return tokens::authenticate_bootstrap_token(&self.state.kube, value)
                .await
                .unwrap_or_else(|e| {
                    error!("unable to verify a bootstrap token: {e:#}");
                    None
                });
        }
        let decoded = String::from_utf8(
            base64::engine::general_purpose::STANDARD
                .decode(value)
                .ok()?,
        )
        .ok()?;
        let (user, password) = decoded.split_once(':')?;
        let (user, group) = self.state.passwords().check(user, password)?;
        Some(Identity {
            user: user.to_owned(),
            groups: vec![group.to_owned()],
        })
    }

    async fn rotate_token(&self, request: Request<Incoming>) -> Result<()> {
        let body: serde_json::Value =
            serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
        tokens::rotate(&self.state, body["newToken"].as_str().unwrap_or_default()).await
    }

    /// Serves a file that an administrator placed in `server/static`. Requires no authentication.
    fn static_file(&self, name: &str) -> Response<Body> {
        let name = name.replace("%2B", "+");
        if name.split('/').any(|part| part == "..") {
            return not_found();
        }
        match std::fs::read(self.state.layout.server("static").join(name)) {
            Ok(bytes) => text(bytes),
            Err(_) => not_found(),
        }
    }

    fn file(&self, paths: &[&str]) -> Response<Body> {
        let mut all = Vec::new();
        for path in paths {
            match std::fs::read(self.state.layout.server(path)) {
                Ok(bytes) => all.extend(bytes),
                Err(e) => {
                    error!("Failed to read {path}: {e}");
                    return internal(&e.to_string());
                }
            }
        }
        text(all)
    }

    fn bootstrap(&self) -> Response<Body> {
        match bootstrap::read(&self.state.layout).and_then(|files| Ok(serde_json::to_value(files)?))
        {
            Ok(value) => json(&value),
            Err(e) => internal(&format!("{e:#}")),
        }
    }

    async fn kubelet(
        &self,
        request: &Request<Incoming>,
        identity: &Identity,
        serving: bool,
    ) -> Response<Body> {
        let header = |name: &str| {
            request
                .headers()
                .get(name)
                .and_then(|v| v.to_str().ok())
                .unwrap_or_default()
        };
        let node = header("k3s-node-name").to_lowercase();
        let password = header("k3s-node-password");
        if node.is_empty() {
            return internal("node name not set");
        }
        if password.is_empty() {
            return internal("node password not set");
        }
        // The local node can request its certificates before the API is available, because its
        // password is stored on this host.
        let is_local_node = node == self.state.node
            && node_password::load_or_generate().is_ok_and(|p| p == password);
        if !is_local_node {
            if identity
                .user
                .strip_prefix("system:node:")
                .is_some_and(|authenticated| authenticated != node)
            {
                return status(
                    StatusCode::BAD_REQUEST,
                    "BadRequest",
                    "header node name does not match auth node name",
                );
            }
            match node_password::check(&self.state.kube, &node, password).await {
                Ok(PasswordCheck::Accepted) => {}
                Ok(PasswordCheck::Rejected) => {
                    let message = format!(
                        "Node password validation failed for '{node}', hash does not match"
                    );
                    error!("{message}");
                    return status(StatusCode::FORBIDDEN, "Forbidden", &message);
                }
                Err(e) => {
                    error!("unable to verify password for node {node}: {e:#}");
                    return not_ready();
                }
            }
        }
        let bundle = if serving {
            let addresses = header("k3s-node-ip")
                .split(',')
                .filter(|a| a.parse::<IpAddr>().is_ok());
            let sans = Sans::new(
                [node.as_str(), "localhost", "127.0.0.1"]
                    .into_iter()
                    .chain(addresses),
            );
            let cert_request = CertRequest {
                name: &node,
                organisation: "",
                sans,
                server: true,
                client: false,
            };
            kubelet_bundle(
                &self.state.layout,
                "serving-kubelet.key",
                "server-ca",
                &cert_request,
            )
        } else {
            let name = format!("system:node:{node}");
            let cert_request = CertRequest {
                name: &name,
                organisation: "system:nodes",
                sans: Sans::default(),
                server: false,
                client: true,
            };
            kubelet_bundle(
                &self.state.layout,
                "client-kubelet.key",
                "client-ca",
                &cert_request,
            )
        };
        match bundle {
            Ok(pem) => text(pem),
            Err(e) => internal(&format!("{e:#}")),
        }
    }
}

fn text(bytes: impl Into<bytes::Bytes>) -> Response<Body> {
    let mut response = Response::new(full(bytes));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

fn json(value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(full(value.to_string()));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

fn internal(message: &str) -> Response<Body> {
    status(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
}

fn not_found() -> Response<Body> {
    status(StatusCode::NOT_FOUND, "NotFound", "404 page not found")
}

fn not_ready() -> Response<Body> {
    status(
        StatusCode::SERVICE_UNAVAILABLE,
        "ServiceUnavailable",
        "apiserver not ready",
    )
}

/// Listens on the API port of the address `bind`, or of all addresses if `bind` is `None`.
/// kube-apiserver uses the same port on a separate loopback address, so that the `kubernetes`
/// endpoints show the port that other nodes can reach.
///
/// # Errors
/// Fails if the port cannot be bound, for example with
/// `listen tcp :6443: bind: address already in use`.
pub fn listen(bind: Option<IpAddr>, port: u16) -> Result<TcpListener> {
    use socket2::{Domain, Socket, Type};
    let host = bind.map_or_default(|a| a.to_string());
    let open = |address: IpAddr| -> std::io::Result<TcpListener> {
        let address = SocketAddr::new(address, port);
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(1024)?;
        TcpListener::from_std(socket.into())
    };
    let listener = match bind {
        Some(address) => open(address),
        None => open(std::net::Ipv6Addr::UNSPECIFIED.into()).or_else(|e| match e.kind() {
            std::io::ErrorKind::AddrInUse => Err(e),
            // Fall back to IPv4 on a kernel without IPv6.
            _ => open(std::net::Ipv4Addr::UNSPECIFIED.into()),
        }),
    };
    listener.map_err(|e| match e.kind() {
        std::io::ErrorKind::AddrInUse => {
            anyhow::anyhow!("listen tcp {host}:{port}: bind: address already in use")
        }
        _ => anyhow::anyhow!("listen tcp {host}:{port}: {e}"),
    })
}
