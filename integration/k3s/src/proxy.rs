//! A reverse proxy for kube-apiserver. The proxy sends the client's identity in front-proxy
//! headers, streams bodies, and tunnels upgraded connections (exec, port-forward).

use crate::info;
use crate::layout::Layout;
use crate::security::identity::Identity;
use anyhow::Result;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri, Version};
use hyper_util::client::legacy::{Builder, Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::time::Duration;

/// The time after which the proxy discards an idle connection. kube-apiserver closes a connection
/// that has carried no request after 32 s (`ReadHeaderTimeout`), and a request that races with the
/// close fails. A burst of requests leaves such unused connections in the pool.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

pub type Body = BoxBody<Bytes, hyper::Error>;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed()
}

/// Returns an error response whose body is a Kubernetes `Status` object.
pub fn status(code: StatusCode, reason: &str, message: &str) -> Response<Body> {
    let text = serde_json::json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message, "reason": reason, "code": code.as_u16(),
    })
    .to_string();
    let mut response = Response::new(full(text));
    *response.status_mut() = code;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    response
}

/// A reverse proxy for a single kube-apiserver.
#[derive(Clone)]
pub struct Proxy {
    authority: String,
    client: Client<hyper_rustls::HttpsConnector<HttpConnector>, Incoming>,
}

impl Proxy {
    /// Creates a proxy for the API server at `authority` (`address:port`). The proxy authenticates
    /// with the front-proxy client certificate.
    ///
    /// # Errors
    /// Fails if the certificates in `server/tls` are missing or invalid.
    pub fn new(layout: &Layout, authority: String) -> Result<Self> {
        let read = |f: &str| std::fs::read(layout.tls(f));
        let (ca, crt, key) = (
            read("server-ca.crt")?,
            read("client-auth-proxy.crt")?,
            read("client-auth-proxy.key")?,
        );
        let connector = hyper_rustls::HttpsConnectorBuilder::new()
            .with_tls_config(crate::client::tls(&ca, Some((&crt, &key)))?)
            .https_only()
            .enable_http1()
            .build();
        Ok(Self {
            authority,
            client: client_builder().build(connector),
        })
    }

    /// Forwards a request to kube-apiserver on behalf of `identity`. Responds with status 503 if
    /// forwarding fails.
    pub async fn forward(
        &self,
        request: Request<Incoming>,
        identity: Option<&Identity>,
    ) -> Response<Body> {
        match self.try_forward(request, identity).await {
            Ok(response) => response,
            Err(error) => {
                info!("Cannot forward a request to kube-apiserver: {error:#}");
                status(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "ServiceUnavailable",
                    "apiserver not ready",
                )
            }
        }
    }

    async fn try_forward(
        &self,
        mut request: Request<Incoming>,
        identity: Option<&Identity>,
    ) -> Result<Response<Body>> {
        let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
        let uri: Uri = format!("https://{}{path}", self.authority).parse()?;
        let upgrade = request.headers().get(header::UPGRADE).cloned();
        let downstream = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut parts, body) = request.into_parts();
        parts.uri = uri;
        parts.version = Version::HTTP_11;
        parts.extensions.clear();
        remove_hop_by_hop_headers(&mut parts.headers);
        parts.headers.remove(header::HOST);
        forward_identity(&mut parts.headers, identity)?;
        if let Some(protocol) = upgrade {
            parts.headers.insert(header::UPGRADE, protocol);
            parts
                .headers
                .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        }
        let mut response = self
            .client
            .request(Request::from_parts(parts, body))
            .await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(downstream) = downstream
        {
            let upstream = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                if let (Ok(upstream), Ok(downstream)) = (upstream.await, downstream.await) {
                    // Either side can close the connection at any time.
                    let _ = tokio::io::copy_bidirectional(
                        &mut TokioIo::new(upstream),
                        &mut TokioIo::new(downstream),
                    )
                    .await;
                }
            });
            return Ok(response.map(BodyExt::boxed));
        }
        remove_hop_by_hop_headers(response.headers_mut());
        Ok(response.map(BodyExt::boxed))
    }
}

fn client_builder() -> Builder {
    let mut builder = Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(POOL_IDLE_TIMEOUT);
    builder
}

/// Removes the hop-by-hop headers, which apply only to a single connection.
fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in [
        header::CONNECTION,
        header::UPGRADE,
        header::TRANSFER_ENCODING,
        header::TE,
    ] {
        headers.remove(name);
    }
    headers.remove("keep-alive");
}

/// Sets the front-proxy headers for `identity`. Always removes the `X-Remote-*` headers of the
/// client, so that a client cannot impersonate another user.
fn forward_identity(headers: &mut HeaderMap, identity: Option<&Identity>) -> Result<()> {
    let claimed: Vec<HeaderName> = headers
        .keys()
        .filter(|n| n.as_str().starts_with("x-remote-"))
        .cloned()
        .collect();
    for name in claimed {
        headers.remove(name);
    }
    let Some(identity) = identity else {
        return Ok(());
    };
    headers.remove(header::AUTHORIZATION);
    headers.insert("x-remote-user", HeaderValue::from_str(&identity.user)?);
    for group in identity
        .groups
        .iter()
        .map(String::as_str)
        .chain(["system:authenticated"])
    {
        headers.append("x-remote-group", HeaderValue::from_str(group)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn discards_an_idle_connection_before_the_api_server_does() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        // The server responds with the number of the connection.
        tokio::spawn(async move {
            for number in 1..=2 {
                let (stream, _) = listener.accept().await.unwrap();
                let service = hyper::service::service_fn(move |_: Request<Incoming>| {
                    std::future::ready(
                        Response::builder().body(Full::new(Bytes::from(number.to_string()))),
                    )
                });
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
            }
        });
        let client = client_builder().build_http::<Full<Bytes>>();
        let connection_number = async || {
            let response = client.get(url.parse().unwrap()).await.unwrap();
            response.into_body().collect().await.unwrap().to_bytes()
        };

        assert_eq!(connection_number().await, "1");
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(31)).await;
        tokio::time::resume();
        assert_eq!(connection_number().await, "2");
    }

    #[test]
    fn removes_client_supplied_identity_headers() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-user", HeaderValue::from_static("root"));
        headers.insert("x-remote-group", HeaderValue::from_static("system:masters"));
        headers.insert("authorization", HeaderValue::from_static("Bearer t"));
        forward_identity(&mut headers, None).unwrap();
        assert_eq!(
            headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(),
            ["authorization"]
        );
        let id = Identity {
            user: "u".into(),
            groups: vec!["g".into()],
        };
        forward_identity(&mut headers, Some(&id)).unwrap();
        assert_eq!(headers["x-remote-user"], "u");
        assert_eq!(headers.get_all("x-remote-group").iter().count(), 2);
        assert!(!headers.contains_key("authorization"));
    }
}
