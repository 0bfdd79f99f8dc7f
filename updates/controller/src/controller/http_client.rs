//! The controller's HTTP client for services outside Kubernetes: Prometheus, Alertmanager,
//! notification webhooks and the k3s release channels.

use http::{HeaderMap, HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kubernetes::BoundedBody;
use reqwest::{Certificate, Client, Response};
use system::{Context as _, Result, user_input};
use updates_api::CaBundle;
use updates_api::names::{MONITORING_SECRET, NAMESPACE};

/// Builds an HTTP client that trusts Mozilla's root CAs and the CAs in `ca_bundle`. The roots are
/// compiled in, because the container image contains no CA certificates. The client does not follow
/// redirects.
///
/// # Errors
/// Fails if `ca_bundle` contains an invalid certificate.
pub(super) fn http_client(ca_bundle: Option<&CaBundle>) -> Result<Client> {
    let error_context = "cannot create an HTTP client with spec.caBundle";
    let mut roots: Vec<_> = webpki_root_certs::TLS_SERVER_ROOT_CERTS
        .iter()
        .filter_map(|der| Certificate::from_der(der).ok())
        .collect();
    if let Some(pem) = ca_bundle {
        roots.extend(Certificate::from_pem_bundle(pem.as_str().as_bytes()).context(error_context)?);
    }
    kubernetes::http_client::for_external_service(roots).context(error_context)
}

/// Reads one key of a Secret in the operator's namespace. Returns `None` if the Secret or the key does
/// not exist.
pub(super) async fn read_secret_key(
    client: &kube::Client,
    name: &str,
    key: &str,
) -> Result<Option<Vec<u8>>, String> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let secret = secrets.get_opt(name).await.map_err(|e| {
        let reason = kubernetes::describe_api_error(&e);
        format!("cannot read Secret {name}: {reason}")
    })?;
    Ok(secret.and_then(|secret| Some(secret.data?.remove(key)?.0)))
}

/// Reads the HTTP headers for a monitoring service from `key` of the Secret `smartup-monitoring`, which
/// has one header per line. The errors omit the content of the Secret.
pub(super) async fn monitoring_headers(
    client: &kube::Client,
    key: &str,
) -> Result<HeaderMap, String> {
    let text = read_secret_key(client, MONITORING_SECRET, key).await?;
    let text = user_input::decode(&text.unwrap_or_default())
        .map_err(|e| format!("cannot read the key {key} of Secret {MONITORING_SECRET}: {e}"))?;

    let mut headers = HeaderMap::new();
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let invalid = || {
            format!(
                "each line in the key {key} of Secret {MONITORING_SECRET} must be an HTTP header, \
                 such as `Authorization: Bearer TOKEN`"
            )
        };
        let (name, value) = line.split_once(':').ok_or_else(invalid)?;
        let name = HeaderName::try_from(name.trim()).map_err(|_| invalid())?;
        let mut value = HeaderValue::from_str(value.trim()).map_err(|_| invalid())?;
        value.set_sensitive(true);
        headers.try_append(name, value).map_err(|_| invalid())?;
    }
    Ok(headers)
}

/// Describes an unsuccessful status of the monitoring service whose headers are in `key`.
pub(super) fn describe_monitoring_status(status: http::StatusCode, key: &str) -> String {
    match status.as_u16() {
        300..=399 => format!("HTTP {status} (redirects are not followed)"),
        401 | 403 => format!(
            "HTTP {status} (put a valid Authorization header in the key {key} of Secret \
             {MONITORING_SECRET})"
        ),
        _ => format!("HTTP {status}"),
    }
}

/// Reads the body of a response from `service`, up to the default limit.
pub(super) async fn read_response(service: &str, response: Response) -> Result<Vec<u8>, String> {
    let body = BoundedBody::of(response).bytes().await;
    body.context(format!("cannot read the response of {service}"))
        .map_err(|e| e.chain())
}

/// Formats an error with all underlying causes, which reqwest's message omits. Removes the URL,
/// which may contain a token.
pub(super) fn error_causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut text = error.to_string();
    let mut next = std::error::Error::source(&error);
    while let Some(cause) = next {
        text = format!("{text}: {cause}");
        next = cause.source();
    }
    text
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use kubernetes_fake_api::FakeApi;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Starts an HTTP server that sends the given responses in order and then stops. Returns the
    /// server's URL and the recorded requests. Every response has a `Location` header for testing
    /// redirects.
    pub(in super::super) async fn serve_responses(
        responses: Vec<(u16, String)>,
    ) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (recorded, mut responses) = (Arc::clone(&requests), VecDeque::from(responses));
        tokio::spawn(async move {
            while let Some((code, body)) = responses.pop_front() {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !is_complete(&request) {
                    let mut chunk = [0; 4096];
                    let read = stream.read(&mut chunk).await.unwrap();
                    request.extend_from_slice(&chunk[..read]);
                    if read == 0 {
                        break;
                    }
                }
                recorded
                    .lock()
                    .unwrap()
                    .push(String::from_utf8(request).unwrap());
                let response = format!(
                    "HTTP/1.1 {code} x\r\nlocation: /elsewhere\r\ncontent-length: {}\r\n\
                     connection: close\r\n\r\n{body}",
                    body.len()
                );
                // A client may refuse a response before its end.
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        (url, requests)
    }

    /// Stores a Secret with a single key in the operator's namespace.
    pub(in super::super) fn put_secret(api: &FakeApi, name: &str, key: &str, text: &str) {
        let value = k8s_openapi::ByteString(text.as_bytes().to_vec());
        api.put(
            &format!("/api/v1/namespaces/{NAMESPACE}/secrets/{name}"),
            serde_json::json!({ "data": { key: value } }),
        );
    }

    fn is_complete(request: &[u8]) -> bool {
        let text = String::from_utf8_lossy(request);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            return false;
        };
        let length = head.lines().find_map(|l| {
            l.to_lowercase()
                .strip_prefix("content-length: ")?
                .parse::<usize>()
                .ok()
        });
        body.len() >= length.unwrap_or(0)
    }

    #[test]
    fn loads_all_root_certificates() {
        let all = webpki_root_certs::TLS_SERVER_ROOT_CERTS;
        assert!(all.len() > 50 && all.iter().all(|der| Certificate::from_der(der).is_ok()));
        kubernetes::install_tls_provider();
        http_client(None).unwrap();
    }

    #[tokio::test]
    async fn requests_name_smartup_as_the_user_agent() {
        kubernetes::install_tls_provider();
        let (url, requests) = serve_responses(vec![(200, String::new())]).await;
        http_client(None).unwrap().get(url).send().await.unwrap();
        let request = requests.lock().unwrap()[0].clone();
        assert!(request.contains("user-agent: smartup/"), "{request}");
    }

    #[tokio::test]
    async fn trusts_a_private_ca_only_if_configured() {
        kubernetes::install_tls_provider();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let ca: CaBundle = params.self_signed(&key).unwrap().pem().parse().unwrap();
        let server_key = KeyPair::generate().unwrap();
        let names = vec!["127.0.0.1".to_owned()];
        let certificate = CertificateParams::new(names)
            .unwrap()
            .signed_by(&server_key, &Issuer::new(params, key))
            .unwrap();
        let config = rustls::ServerConfig::builder_with_provider(kubernetes::tls_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                server_key.serialize_der().try_into().unwrap(),
            )
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                if let Ok(mut stream) = acceptor.accept(stream).await {
                    // The request is short enough for a single read.
                    assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                    let response = b"HTTP/1.1 204 x\r\nconnection: close\r\n\r\n";
                    stream.write_all(response).await.unwrap();
                    stream.shutdown().await.unwrap();
                }
            }
        });
        let send = async |ca_bundle: Option<&CaBundle>| {
            let client = http_client(ca_bundle).unwrap();
            client
                .get(&url)
                .send()
                .await
                .map(|response| response.status())
        };
        assert_eq!(send(Some(&ca)).await.unwrap(), 204);
        assert!(send(None).await.unwrap_err().is_connect());

        let invalid = "-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----";
        let error = http_client(Some(&invalid.parse().unwrap())).unwrap_err();
        assert!(error.message.contains("spec.caBundle"), "{error}");
    }
}
