//! The process in a probe pod. The process reports through its termination message, which the
//! kubelet delivers even if the pod network is broken.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use crate::compare::{ProbeResult, ProbeResults};
use futures::future::{OptionFuture, select_ok};
use hickory_resolver::TokioResolver;
use serde::{Deserialize, Serialize};
use system::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use updates_api::api::Probe;

use updates_api::names::PROBE_PORT;
use updates_runtime::probe_server;

use crate::name_servers::{self, HostReport};
use crate::probe_responder::{NAME_SERVERS_PATH, PAYLOAD_BYTES};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time during which failures are retried. A CNI can need seconds to admit a new pod.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of consecutive attempts that must succeed. A Service balances the attempts, so a
/// single attempt could reach the only working endpoint.
const REQUIRED_SUCCESSES: u32 = 10;
/// The time in which the endpoint of a new Service must be published, and kube-proxy must write its rules.
const NEW_SERVICE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time in which the update agent must check the name servers of its host.
const HOST_REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after which an idle container exits if no controller has deleted its pod.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The work of a probe pod. The text form is JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeRequest {
    /// Probe Services, DNS and other nodes, from the updated node.
    Outbound {
        /// The update agents of other nodes.
        peers: Vec<IpAddr>,
        /// The cluster IP of a new Service that selects the probe pod itself.
        service: Option<IpAddr>,
        /// The update agent of the same node, which knows the name servers of the host.
        agent: Option<IpAddr>,
    },
    /// Keep running until the pod is deleted.
    Idle,
    /// Probe the update agent with this address, from another node.
    Inbound(IpAddr),
}

impl FromStr for ProbeRequest {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> serde_json::Result<Self> {
        serde_json::from_str(text)
    }
}

/// Runs the probes, and writes the results to the termination message of the container.
///
/// # Errors
/// Fails if the process does not run in a pod. A failed probe is not an error.
#[cfg_attr(
    not(test),
    expect(clippy::disallowed_methods, reason = "a probe pod has no host")
)]
pub async fn run_probe(request: &ProbeRequest) -> Result<()> {
    let mut results = ProbeResults::new();
    match request {
        ProbeRequest::Inbound(agent) => {
            let message = "a pod on another node cannot reach a pod on this node";
            results.insert(Probe::Inbound, reach_any(&[*agent], message).await);
        }
        ProbeRequest::Idle => {
            // PID 1 ignores a signal without a handler, and the kubelet sends SIGKILL only after 2 s.
            let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
            let _ = tokio::time::timeout(IDLE_TIMEOUT, terminate.recv()).await;
            return Ok(());
        }
        ProbeRequest::Outbound {
            peers,
            service,
            agent,
        } => {
            let api = api_service()?;
            let (new_service, name_servers, pods, service, dns) = tokio::join!(
                OptionFuture::from(service.map(reach_new_service)),
                OptionFuture::from(agent.map(check_name_servers)),
                reach_any(peers, "a new pod cannot reach pods on other nodes"),
                repeat(|| async { TcpStream::connect(api).await.map(drop) }),
                repeat(resolve_api_service),
            );

            let service = result_of(
                service,
                "a new pod cannot connect to the Service kubernetes",
            );
            let dns = result_of(dns, "a new pod cannot resolve kubernetes.default");
            results.insert(Probe::PodStart, ProbeResult::Passed);
            results.extend(new_service.map(|result| (Probe::NewService, result)));
            results.extend(name_servers.into_iter().flatten());
            results.extend([(Probe::Services, service), (Probe::Dns, dns)]);
            results.extend((!peers.is_empty()).then_some((Probe::Pods, pods)));
        }
    }

    let message = "cannot write the termination message of the probe pod";
    let report = serde_json::to_string(&results).context(message)?;
    std::fs::write("/dev/termination-log", report).context(message)
}

fn result_of(result: io::Result<()>, message: &str) -> ProbeResult {
    match result {
        Ok(()) => ProbeResult::Passed,
        Err(error) => ProbeResult::Failed(format!("{message}: {error}")),
    }
}

fn api_service() -> Result<SocketAddr> {
    let message = "cannot find the Service kubernetes (this command must run in a pod)";
    let host = std::env::var("KUBERNETES_SERVICE_HOST").context(message)?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").context(message)?;
    Ok(SocketAddr::new(
        host.parse().context(message)?,
        port.parse().context(message)?,
    ))
}

/// Connects to this pod through its own Service.
async fn reach_new_service(service: IpAddr) -> ProbeResult {
    let listener = match probe_server::listen(PROBE_PORT).await {
        Ok(listener) => listener,
        Err(error) => return ProbeResult::Unknown(error.chain()),
    };

    // A connection that starts before the rules exist never uses those rules.
    let connect = async {
        let mut attempts = tokio::time::interval(RETRY_DELAY);
        let started_at = Instant::now();
        while started_at.elapsed() < NEW_SERVICE_TIMEOUT {
            attempts.tick().await;
            let _ =
                tokio::time::timeout(RETRY_DELAY, TcpStream::connect((service, PROBE_PORT))).await;
        }
    };

    let message = "a new pod cannot connect to a new Service";
    tokio::select! {
        accepted = listener.accept() => result_of(accepted.map(drop), message),
        () = connect => ProbeResult::Failed(message.into()),
    }
}

/// Requests the result of the host from its update agent, and then queries the same servers.
async fn check_name_servers(agent: IpAddr) -> ProbeResults {
    let report = tokio::time::timeout(HOST_REPORT_TIMEOUT, async {
        repeat(|| async { TcpStream::connect((agent, PROBE_PORT)).await.map(drop) }).await?;
        host_report(agent).await
    });
    let HostReport { result, servers } = report
        .await
        .unwrap_or_else(|timeout| Err(timeout.into()))
        .unwrap_or_else(|error| {
            HostReport::without_servers(ProbeResult::Unknown(format!(
                "cannot query the update agent: {error}"
            )))
        });

    let mut results = ProbeResults::from([(Probe::HostDns, result)]);
    if !servers.is_empty() {
        let query = tokio::task::spawn_blocking(move || name_servers::query(&servers, "a new pod"));
        results.insert(
            Probe::UpstreamDns,
            query
                .await
                .unwrap_or_else(|error| ProbeResult::Unknown(error.to_string())),
        );
    }
    results
}

async fn host_report(agent: IpAddr) -> io::Result<HostReport> {
    let mut stream = TcpStream::connect((agent, PROBE_PORT)).await?;
    stream
        .write_all(format!("GET {NAME_SERVERS_PATH} HTTP/1.0\r\n\r\n").as_bytes())
        .await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok(serde_json::from_str(body)?)
}

/// Passes if any update agent responds, because a peer can have its own problems.
async fn reach_any(agents: &[IpAddr], message: &str) -> ProbeResult {
    if agents.is_empty() {
        return ProbeResult::Unknown("no other node is ready".into());
    }

    let reach = |agent: IpAddr| Box::pin(repeat(move || exchange((agent, PROBE_PORT).into())));
    let first = select_ok(agents.iter().copied().map(reach)).await;
    result_of(first.map(drop), message)
}

/// Sends and receives more than a full-size packet, so that a wrong MTU also fails.
async fn exchange(agent: SocketAddr) -> io::Result<()> {
    let padding = "x".repeat(PAYLOAD_BYTES);
    let request = format!("GET / HTTP/1.1\r\nhost: pod\r\npadding: {padding}\r\n\r\n");

    let mut stream = TcpStream::connect(agent).await?;
    stream.write_all(request.as_bytes()).await?;
    stream
        .read_exact(&mut vec![0; PAYLOAD_BYTES])
        .await
        .map(drop)
}

/// Resolves a name with the pod's own DNS settings. A new resolver has an empty cache.
async fn resolve_api_service() -> io::Result<()> {
    let builder = TokioResolver::builder_tokio().map_err(io::Error::other)?;
    let resolver = builder.build().map_err(io::Error::other)?;
    resolver
        .lookup_ip("kubernetes.default")
        .await
        .map(drop)
        .map_err(io::Error::other)
}

/// Repeats `attempt` until [`REQUIRED_SUCCESSES`] consecutive attempts succeed. Returns the first
/// repeated error after [`RETRY_TIMEOUT`]. On a busy host, the successes alone can take that long.
async fn repeat<F: Future<Output = io::Result<()>>>(attempt: impl Fn() -> F) -> io::Result<()> {
    let started_at = Instant::now();
    let mut successes = 0;
    let mut has_failed = false;
    while successes < REQUIRED_SUCCESSES {
        let result = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await;
        match result.unwrap_or_else(|timeout| Err(timeout.into())) {
            Ok(()) => successes += 1,
            Err(error) if has_failed && started_at.elapsed() >= RETRY_TIMEOUT => return Err(error),
            Err(_) => {
                successes = 0;
                has_failed = true;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    async fn passes(works: impl Fn(u32) -> bool) -> bool {
        let count = Cell::new(0);
        let attempt = || async {
            let works = works(count.replace(count.get() + 1));
            if works {
                Ok(())
            } else {
                Err(io::Error::other("refused"))
            }
        };
        repeat(attempt).await.is_ok()
    }

    #[tokio::test]
    async fn an_idle_container_exits_on_sigterm() {
        let idle = tokio::time::timeout(IDLE_TIMEOUT / 10, run_probe(&ProbeRequest::Idle));
        let terminate = async {
            tokio::task::yield_now().await;
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", "kill -TERM $PPID"]).status().unwrap()
        };

        let (result, status) = tokio::join!(idle, terminate);
        assert!(status.success());
        result.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn one_late_error_on_a_busy_host_passes() {
        let count = Cell::new(0);
        let attempt = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            match count.replace(count.get() + 1) {
                8 => Err(io::Error::other("lost")),
                _ => Ok(()),
            }
        };
        assert!(repeat(attempt).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_start_passes_but_a_partial_outage_fails() {
        assert!(passes(|attempt| attempt > 3).await);
        assert!(!passes(|attempt| attempt % 3 != 0).await);
    }
}
