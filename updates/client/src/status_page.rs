//! Serves the controller's status page on localhost through port forwarding.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use kubernetes::BoundedBody;
use system::{Context as _, Error, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use updates_api::names::NAMESPACE;
use updates_api::names::{CONTROLLER_LEASE, STATUS_PAGE_PORT};

use super::objects::api_error;

/// The timeout for a single request to the controller or to the Kubernetes API.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum size of a response body from the controller, in bytes.
const MAX_RESPONSE_SIZE: u64 = 16 << 20;
const CHECK_PODS_HINT: &str = "check the operator with `kubectl -n vz-maintenance-operator get pods`. If \
    the operator is missing or outdated, run `smartup enable-updates`";

/// Opens a TCP listener for the status page on `port` of 127.0.0.1. Port 0 selects a free port.
///
/// # Errors
/// Fails if the port is unavailable.
pub async fn listen(port: u16) -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(|e| {
            Error::failed(format!("cannot listen on port {port}"))
                .because(e)
                .hint("omit --port to use any free port")
        })
}

/// An HTTP proxy for the controller pod that is currently the leader. Each request looks up the
/// leader, so the status page remains available after the controller's node reboots.
pub struct PageProxy {
    leases: Api<Lease>,
    pods: Api<Pod>,
    /// The random prefix of all URL paths of the proxied status page, with a leading and a trailing
    /// slash.
    prefix: String,
}

impl PageProxy {
    /// Creates a proxy, and checks that the controller serves the status page.
    ///
    /// # Errors
    /// Fails if the operator has no leader, or if the leader does not respond.
    pub async fn connect(client: Client) -> Result<Self> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).context("cannot generate random bytes")?;
        let proxy = Self {
            leases: Api::namespaced(client.clone(), NAMESPACE),
            pods: Api::namespaced(client, NAMESPACE),
            prefix: format!("/{}/", system::encode_hex(&random)),
        };
        // Fetch a file now, so that errors appear in the terminal instead of the browser.
        proxy.fetch(&http::Method::GET, "/page.css").await?;
        Ok(proxy)
    }

    /// Returns the URL of the status page on `listener`.
    ///
    /// # Errors
    /// Fails if the address of `listener` is unavailable.
    pub fn url(&self, listener: &TcpListener) -> Result<String> {
        let address = listener
            .local_addr()
            .context("cannot get the listening address")?;
        Ok(format!("http://{address}{}", self.prefix))
    }

    /// Serves the status page on `listener` until `stop` is canceled.
    ///
    /// # Errors
    /// Fails if a connection cannot be accepted.
    pub async fn serve(self, listener: &TcpListener, stop: &CancellationToken) -> Result<()> {
        let proxy = Arc::new(self);
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            let (stream, _) = accepted.context("cannot accept a connection")?;
            tokio::spawn(Arc::clone(&proxy).serve_connection(stream));
        }
        Ok(())
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let service =
            service_fn(|request| async { Ok::<_, Infallible>(self.handle_request(request).await) });
        // Connection errors are ignored, because the browser opens a new connection when needed.
        let _ = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    async fn handle_request(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let Some(file) = request.uri().path().strip_prefix(&self.prefix) else {
            return text_response(
                StatusCode::NOT_FOUND,
                "not found: open the complete URL that `smartup ui` printed".into(),
            );
        };
        self.fetch(request.method(), &format!("/{file}"))
            .await
            .unwrap_or_else(|e| text_response(StatusCode::BAD_GATEWAY, e.chain_with_hint()))
    }

    async fn fetch(&self, method: &http::Method, path: &str) -> Result<Response<Full<Bytes>>> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost")
            .body(String::new())
            .context("invalid HTTP request")?;

        let pod = self.leader_pod().await?;
        let message = format!("cannot get the status page from pod {pod}");
        let mut forward = self
            .pods
            .portforward(&pod, &[STATUS_PAGE_PORT])
            .await
            .map_err(|e| api_error(&message, e))?;
        let stream = forward
            .take_stream(STATUS_PAGE_PORT)
            .ok_or_else(|| Error::failed(&message))?;

        let response = tokio::time::timeout(REQUEST_TIMEOUT, send_request(stream, request)).await;
        forward.abort();
        response
            .unwrap_or_else(|_| Err("the request timed out".into()))
            .map_err(|e| Error::failed(message).because(e).hint(CHECK_PODS_HINT))
    }

    async fn leader_pod(&self) -> Result<String> {
        let lease = self
            .leases
            .get_opt(CONTROLLER_LEASE)
            .await
            .map_err(|e| api_error("cannot read the operator's leader election Lease", e))?;
        lease
            .and_then(|lease| lease.spec?.holder_identity)
            .filter(|pod| !pod.is_empty())
            .ok_or_else(|| {
                Error::failed("status page unavailable: the operator has no leader")
                    .hint(CHECK_PODS_HINT)
            })
    }
}

/// Sends an HTTP request over a forwarded port, and reads the complete response.
async fn send_request(
    stream: tokio::io::DuplexStream,
    request: Request<String>,
) -> Result<Response<Full<Bytes>>, tower::BoxError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = BoundedBody::new(body, MAX_RESPONSE_SIZE).bytes().await?;
    Ok(Response::from_parts(head, Full::from(body)))
}

fn text_response(status: StatusCode, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
