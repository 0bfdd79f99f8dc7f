//! Serves the status page, which shows the cluster state that the leader has observed.
//!
//! The page reveals which nodes lack which security fixes, so the server listens only on the
//! loopback address of the pod. Access requires a port-forward, which the API server authenticates.

mod cards;
mod tables;
#[cfg(test)]
mod tests;
mod timeline;

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::Abortable;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use system::{Context as _, Error, Result};
use templates::status_page::{SCRIPT, STYLE, StatusPage};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use updates_api::names::STATUS_PAGE_PORT;
use updates_planner::EtcdState;
use updates_runtime::{ClusterClients, Connections};

use super::executor::etcd_state;
use super::observed::ObservedCluster;

/// The maximum number of pages that the server builds concurrently.
const MAX_RENDERED_PAGES: usize = 16;
/// The maximum lifetime of a connection to the status page. The value includes the time spent
/// probing the etcd health of unresponsive servers.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(25);
/// The Content Security Policy of the status page. The policy forbids resources from other origins,
/// inline scripts and framing.
const SECURITY_POLICY: &str = "default-src 'self'; img-src data:; frame-ancestors 'none'";
const TEXT: &str = "text/plain; charset=utf-8";

/// Serves the status page for the cluster state that `observe` returns. If the port cannot be
/// bound, this function logs an error and updates continue.
pub(super) async fn serve_page(
    clients: &ClusterClients,
    observe: impl Fn() -> Option<ObservedCluster>,
) -> Infallible {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, STATUS_PAGE_PORT)).await {
        Ok(listener) => serve_connections(listener, clients, &observe).await,
        Err(e) => {
            tracing::error!(
                "status page unavailable: cannot listen on port {STATUS_PAGE_PORT}: {e}"
            );
            std::future::pending().await
        }
    }
}

async fn serve_connections(
    listener: TcpListener,
    clients: &ClusterClients,
    observe: &impl Fn() -> Option<ObservedCluster>,
) -> Infallible {
    let mut connections = Connections::new(listener);
    let pages = Semaphore::new(MAX_RENDERED_PAGES);
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = open.next() => {}
            (stream, registration) = connections.accept() => {
                let connection = serve_connection(stream, clients, observe, &pages);
                open.push(Abortable::new(connection, registration));
            }
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    clients: &ClusterClients,
    observe: &impl Fn() -> Option<ObservedCluster>,
    pages: &Semaphore,
) {
    let service = service_fn(|request| async move {
        let page = async {
            let _permit = pages.acquire().await;
            render_page(clients, observe()).await
        };
        Ok::<_, Infallible>(handle_request(&request, page).await)
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    // Errors are ignored, because a browser that disconnects repeats the request.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
}

/// Returns the response to an HTTP request to the status page server. `page` is awaited only if the
/// request is for the page itself.
async fn handle_request<B>(
    request: &Request<B>,
    page: impl Future<Output = Result<String>>,
) -> Response<String> {
    if !is_for_localhost(request) {
        return response(
            StatusCode::FORBIDDEN,
            TEXT,
            "forbidden: open the status page at localhost, 127.0.0.1 or [::1]",
        );
    }
    if request.method() != Method::GET {
        return response(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT,
            "method not allowed: the status page is read-only",
        );
    }
    match request.uri().path() {
        "/" => match page.await {
            Ok(html) => response(StatusCode::OK, "text/html; charset=utf-8", html),
            Err(e) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, e.chain()),
        },
        "/page.css" => response(StatusCode::OK, "text/css", STYLE),
        "/page.js" => response(StatusCode::OK, "text/javascript", SCRIPT),
        _ => response(
            StatusCode::NOT_FOUND,
            TEXT,
            "page not found: open the URL that `smartup ui` printed",
        ),
    }
}

/// Returns true if the `Host` header is a loopback name or address. With any other name, a website
/// could use DNS rebinding to read the page through a user's `kubectl port-forward`.
fn is_for_localhost<B>(request: &Request<B>) -> bool {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
    host.is_some_and(|host| matches!(host.host(), "localhost" | "127.0.0.1" | "[::1]"))
}

fn response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<String>,
) -> Response<String> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn render_page(clients: &ClusterClients, cluster: Option<ObservedCluster>) -> Result<String> {
    let cluster = cluster.ok_or_else(|| {
        Error::failed(
            "the controller is still loading the cluster state, try again in a few seconds",
        )
    })?;
    let etcd = etcd_state(
        clients,
        cluster
            .nodes
            .iter()
            .map(|(name, node)| (name.as_str(), &**node)),
    )
    .await;
    let now = clients.clock.now();

    // Rendering thousands of rows must not block the reconcile loop, which shares this task.
    let rendered = tokio::task::spawn_blocking(move || build_page(&cluster, &etcd, now).render());
    Ok(rendered.await.context("cannot render the status page")??)
}

/// Builds the content of the status page without I/O.
fn build_page(cluster: &ObservedCluster, etcd: &EtcdState, now: Timestamp) -> StatusPage {
    let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
    StatusPage {
        generated_at: cluster.format_time(now, "%Y-%m-%d %H:%M:%S %Z"),
        cluster: cluster.name(),
        verdict: cards::verdict(cluster),
        cards: cards::health_cards(cluster, etcd, now),
        activity: tables::activity_tables(cluster, now),
        timeline: timeline::window_timeline(spec, now),
        inventory: tables::inventory_tables(cluster),
    }
}
