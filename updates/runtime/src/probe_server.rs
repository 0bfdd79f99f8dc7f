//! A small HTTP server for health checks and metrics. Its clients are not authenticated, so the
//! server limits the number and the duration of connections.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures::future::Abortable;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use system::{Context as _, Result};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::connections::Connections;

/// The timeout for receiving a request and sending the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the kernel's queue of connections that the probe server has not accepted yet.
const BACKLOG: u32 = 1024;

/// The HTTP response to a health check or metrics request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResponse {
    pub status: StatusCode,
    pub content_type: &'static str,
    pub body: String,
}

impl ProbeResponse {
    pub fn text(status: StatusCode, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }
}

/// Returns a TCP listener on `port` for all addresses of both IP families, or only for IPv4 if the
/// host lacks IPv6.
///
/// # Errors
/// Fails if the port is in use.
pub async fn listen(port: u16) -> Result<TcpListener> {
    match listen_dual_stack(port) {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
            .await
            .context(format!("cannot listen on port {port}")),
    }
}

fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    // The default depends on the sysctl `net.ipv6.bindv6only`.
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// Serves one HTTP request per connection, and never returns. `respond` receives the request's
/// path.
///
/// A connection is closed once 64 newer connections have been accepted. Idle connections therefore
/// cannot block a health check.
pub async fn serve<F>(listener: TcpListener, respond: F)
where
    F: Fn(&str) -> ProbeResponse + Clone + Send + Sync + 'static,
{
    serve_async(listener, move |path: &str| {
        std::future::ready(respond(path))
    })
    .await;
}

/// Works like [`serve`], for responses that take time.
pub async fn serve_async<F, R>(listener: TcpListener, respond: F)
where
    F: Fn(&str) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ProbeResponse> + Send + 'static,
{
    let mut connections = Connections::new(listener);
    loop {
        let (stream, registration) = connections.accept().await;
        let connection = serve_connection(stream, respond.clone());
        tokio::spawn(Abortable::new(connection, registration));
    }
}

async fn serve_connection<F, R>(stream: TcpStream, respond: F)
where
    F: Fn(&str) -> R + Send + Sync + 'static,
    R: Future<Output = ProbeResponse> + Send + 'static,
{
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let reply = respond(request.uri().path());
        async move {
            let reply = reply.await;
            let mut response = Response::new(Full::new(bytes::Bytes::from(reply.body)));
            *response.status_mut() = reply.status;
            response.headers_mut().insert(
                http::header::CONTENT_TYPE,
                HeaderValue::from_static(reply.content_type),
            );
            Ok::<_, Infallible>(response)
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        // The timeout below covers the whole connection.
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    // A client that disconnects or is too slow is not an error of the server.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::connections::MAX_CONNECTIONS;

    #[tokio::test]
    async fn idle_connections_do_not_block_a_request() {
        let listener = listen(0).await.unwrap();
        let address = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port());
        tokio::spawn(serve(listener, |path: &str| {
            ProbeResponse::text(StatusCode::OK, path)
        }));
        let mut idle = Vec::new();
        for _ in 0..=MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let mut probe = TcpStream::connect(address).await.unwrap();
        let request = b"GET /healthz HTTP/1.1\r\nhost: pod\r\n\r\n";
        probe.write_all(request).await.unwrap();
        let mut response = String::new();
        // The server closes the connection after one request.
        probe.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("/healthz"),
            "{response}"
        );
        assert_eq!(
            idle[0].read(&mut [0]).await.unwrap_or_default(),
            0,
            "the oldest connection is closed"
        );
        let newest = idle[MAX_CONNECTIONS].read_u8();
        let pending = tokio::time::timeout(Duration::from_millis(50), newest).await;
        assert!(pending.is_err(), "the newest connection stays open");
    }
}
