//! `smartup ui`: the controller's status page, brought to this machine by port-forwards.

use std::convert::Infallible;
use std::io::IsTerminal as _;
use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use engine::{Context as _, Error, Result};
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use operator::{LEASE, STATUS_PAGE_PORT};
use tokio::net::{TcpListener, TcpStream};
use updates::names::NAMESPACE;

use super::updates::client::{ApiReach, api_error};
use crate::signals::stop_on_signal;

/// Time limit of one request to the controller.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Largest answer of the controller, in bytes.
const MAX_ANSWER: usize = 16 << 20;
const SEE_PODS: &str = "check the operator with `kubectl -n vz-maintenance-operator get pods`. If \
    the operator is missing or outdated, run `smartup enable-updates`";

/// Open the status page in a browser (requires the operator)
///
/// The page comes from the smartup operator, which `smartup updates enable` installs. The read-only
/// page shows the nodes, updates, maintenance windows, missing security fixes, etcd, certificates
/// and snapshots. This command makes the page available on 127.0.0.1 under a random path until you
/// press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Open the status page
  smartup ui

  # Serve the page on a fixed port, and only print the URL
  smartup ui --context production --port 8081 --no-browser")]
pub struct UiCommand {
    /// Local port to listen on [default: a free port]
    #[arg(long)]
    port: Option<u16>,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    reach: ApiReach,
}

impl UiCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let port = self.port.unwrap_or(0);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .map_err(|e| {
                Error::failed(format!("cannot listen on port {port}"))
                    .because(e)
                    .hint("omit --port to use any free port")
            })?;
        let proxy = Arc::new(PageProxy::new(self.reach.open_client(TIMEOUT).await?)?);
        // what is wrong is said here, and not in a browser
        proxy.fetch(&http::Method::GET, "/page.css").await?;
        let stop = stop_on_signal()?;
        let address = listener
            .local_addr()
            .context("cannot get the listening address")?;
        let url = format!("http://{address}{}", proxy.prefix);
        anstream::println!("{url}");
        anstream::eprintln!("Serving the status page. Press Ctrl-C to stop.");
        if !self.no_browser {
            open_browser(&url);
        }
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            let (stream, _) = accepted.context("cannot accept a connection")?;
            tokio::spawn(Arc::clone(&proxy).serve_connection(stream));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Starts the desktop's browser, if somebody sits at one.
fn open_browser(url: &str) {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    if has_desktop && std::io::stdout().is_terminal() {
        // the address has been printed, so a failure costs nothing; Ctrl-C is not for the browser
        let _ = engine::child_command("xdg-open")
            .arg(url)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
    }
}

/// Proxy in front of whichever controller leads. Each request finds it anew, so the page outlives
/// the reboot of the controller's own server.
struct PageProxy {
    leases: Api<Lease>,
    pods: Api<Pod>,
    /// Random beginning of all paths, with a slash at both ends.
    prefix: String,
}

impl PageProxy {
    fn new(client: Client) -> Result<Self> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).context("cannot generate random bytes")?;
        Ok(Self {
            leases: Api::namespaced(client.clone(), NAMESPACE),
            pods: Api::namespaced(client, NAMESPACE),
            prefix: format!("/{}/", engine::encode_hex(&random)),
        })
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let service =
            service_fn(|request| async { Ok::<_, Infallible>(self.answer_request(request).await) });
        // a browser that hangs up asks again
        let _ = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    async fn answer_request(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let Some(file) = request.uri().path().strip_prefix(&self.prefix) else {
            return text_response(
                StatusCode::NOT_FOUND,
                "not found: open the complete URL that `smartup ui` printed".into(),
            );
        };
        let answer = self.fetch(request.method(), &format!("/{file}")).await;
        answer.unwrap_or_else(|e| text_response(StatusCode::BAD_GATEWAY, e.chain_with_hint()))
    }

    async fn fetch(&self, method: &http::Method, path: &str) -> Result<Response<Full<Bytes>>> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost");
        let request = request
            .body(String::new())
            .context("invalid HTTP request")?;
        let pod = self.leading_pod().await?;
        let what = format!("cannot get the status page from pod {pod}");
        let forward = self.pods.portforward(&pod, &[STATUS_PAGE_PORT]).await;
        let mut forward = forward.map_err(|e| api_error(&what, e))?;
        let stream = forward
            .take_stream(STATUS_PAGE_PORT)
            .ok_or_else(|| Error::failed(&what))?;
        let answer = tokio::time::timeout(TIMEOUT, send_request(stream, request)).await;
        forward.abort();
        let answer = answer.unwrap_or_else(|_| Err("the request timed out".into()));
        answer.map_err(|e| Error::failed(what).because(e).hint(SEE_PODS))
    }

    async fn leading_pod(&self) -> Result<String> {
        let lease = self.leases.get_opt(LEASE).await;
        let lease =
            lease.map_err(|e| api_error("cannot read the operator's leader election Lease", e))?;
        let holder = lease.and_then(|lease| lease.spec?.holder_identity);
        holder.filter(|pod| !pod.is_empty()).ok_or_else(|| {
            Error::failed("status page unavailable: the operator has no leader").hint(SEE_PODS)
        })
    }
}

/// Sends one request over a forwarded port, and reads all of the answer.
async fn send_request(
    stream: tokio::io::DuplexStream,
    request: Request<String>,
) -> Result<Response<Full<Bytes>>, tower::BoxError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_ANSWER).collect().await?.to_bytes();
    Ok(Response::from_parts(head, Full::new(body)))
}

fn text_response(status: StatusCode, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
