//! Deploys test applications, and records which requests to an application failed. The client is
//! the probe or a pod.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::clock::now;
use crate::outage::Request;
use crate::{Host, Probe, until};

/// The default time between the starts of two HTTP requests from the probe to an application.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of an HTTP request to an application, for connecting and for each read. Linux
/// repeats a lost SYN after 1 s, so a request survives one lost packet.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The recorded HTTP requests, grouped by destination address.
pub type Requests = BTreeMap<SocketAddr, Vec<Request>>;

/// The file on each host to which the client pods (`kubernetes/coredns/client.go`) append their
/// results.
pub const POD_LOG: &str = "/var/log/lab-client.log";
/// The timeout of a request from a client pod, as set in `client.go`.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The period without failed requests after which the Services count as reachable.
const STABLE_PERIOD: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRequest {
    pub node: String,
    /// The name that the client's arguments give to the destination.
    pub check: String,
    /// The time at which the client sent the request, according to [`crate::clock`].
    pub sent_at: Duration,
    /// The reason why the request failed, or `None` if the request succeeded.
    pub error: Option<String>,
}

/// Returns the finished requests that client pods on `host` sent at or after `since`.
///
/// # Errors
/// Fails if [`POD_LOG`] is unreadable or contains an invalid line.
pub fn from_pods(host: &Host, since: Duration) -> Result<Vec<PodRequest>> {
    let (node, filter) = (host.name(), format!("$2 >= {}", since.as_millis()));
    let log = host.run(["awk", &filter, POD_LOG])?;
    log.lines()
        .map(|line| {
            parse_pod_request(node, line)
                .with_context(|| format!("{node}: invalid line in {POD_LOG}: {line}"))
        })
        .collect()
}

/// Returns the finished requests that the clients on `hosts` started at or after `since`.
///
/// # Errors
/// Fails if a client reported no request, because a stopped client would hide an outage.
pub fn from_clients(hosts: &[&Host], since: Duration) -> Result<Vec<PodRequest>> {
    let mut all = Vec::new();
    for host in hosts {
        let description = format!("the client on {} reports requests", host.name());
        all.extend(until(&description, Duration::from_secs(10), || {
            let requests = from_pods(host, since)?;
            Ok((!requests.is_empty()).then_some(requests))
        })?);
    }
    Ok(all)
}

/// Deploys `fixtures/web.yaml` and `fixtures/applications.yaml` through `server`: two applications,
/// and a client pod on every node.
///
/// # Errors
/// Fails if the API does not accept the objects within `timeout`.
pub fn deploy_applications(server: &Host, timeout: Duration) -> Result<()> {
    let manifests = concat!(
        include_str!("../fixtures/web.yaml"),
        "---\n",
        include_str!("../fixtures/applications.yaml")
    );
    until("the applications are deployed", timeout, || {
        let apply = ["k3s", "kubectl", "apply", "-f", "-"];
        server.exec_with(apply, manifests.as_bytes())?.checked()?;
        Ok(Some(()))
    })
}

/// Waits until the clients on all `hosts` have reached all Services for several seconds.
///
/// # Errors
/// Fails if requests still fail after `timeout`, or if a host has no running client.
pub fn wait_for_services(hosts: &[&Host], timeout: Duration) -> Result<()> {
    until("the clients reach all Services", timeout, || {
        std::thread::sleep(Duration::from_secs(1));
        let recent = from_clients(hosts, now().saturating_sub(STABLE_PERIOD))?;
        let failure = recent.iter().find(|request| request.error.is_some());
        ensure!(failure.is_none(), "a request failed: {failure:?}");

        for host in hosts {
            // A request can hang for the timeout before the client reports the failure.
            let is_old = |request: &PodRequest| {
                request.node == host.name() && request.sent_at + CLIENT_TIMEOUT * 2 < now()
            };
            let name = host.name();
            ensure!(recent.iter().any(is_old), "the client on {name} is new");
        }
        Ok(Some(()))
    })
}

fn parse_pod_request(node: &str, line: &str) -> Option<PodRequest> {
    let (check, time, error) = match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        [check, time, "true"] => (check, time, None),
        [check, time, "false", error] => (check, time, Some(error.to_owned())),
        _ => return None,
    };
    Some(PodRequest {
        node: node.to_owned(),
        check: check.to_owned(),
        sent_at: Duration::from_millis(time.parse().ok()?),
        error,
    })
}

/// Sends `GET /` to `address` over a new connection from the calling thread's network.
///
/// # Errors
/// Fails unless the response has status 200 and arrives within the timeout.
fn get(address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.split(' ').nth(1) == Some("200"), "{response}");
    Ok(())
}

/// Runs `work` while sending a request from the probe to `address` every [`INTERVAL`]. A slow
/// request does not delay the next request. Returns the result of `work` and all requests.
///
/// # Errors
/// Fails if `work` fails or if the probe's network cannot be entered.
pub fn during<T>(
    probe: &Probe,
    address: SocketAddr,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Vec<Request>)> {
    let (result, requests) = to_each_during(probe, &[address], INTERVAL, work)?;
    Ok((result, requests.into_values().flatten().collect()))
}

/// Like [`during`], but sends a request to each of `addresses` every `interval`.
///
/// # Errors
/// Fails if `work` fails or if the probe's network cannot be entered.
pub fn to_each_during<T>(
    probe: &Probe,
    addresses: &[SocketAddr],
    interval: Duration,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Requests)> {
    std::thread::scope(|scope| {
        // Dropping `running` stops the client, even if `work` panics.
        let (running, stopped) = mpsc::channel::<()>();
        let client = scope.spawn(move || -> Result<Requests> {
            // New threads inherit the network namespace.
            probe.enter_network()?;
            let (sender, results) = mpsc::channel();
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                for &address in addresses {
                    let sender = sender.clone();
                    scope.spawn(move || {
                        let sent_at = now();
                        let succeeded = get(address).is_ok();
                        sender.send((address, Request { sent_at, succeeded }))
                    });
                }
            }
            drop(sender);
            let mut requests = Requests::new();
            for (address, request) in results {
                requests.entry(address).or_default().push(request);
            }
            Ok(requests)
        });
        let result = work();
        drop(running);
        let requests = client
            .join()
            .map_err(|_| anyhow!("the HTTP client panicked"))??;
        Ok((result?, requests))
    })
}

/// Returns the period in which a load balancer sends no requests to a node. The period starts when
/// the `cordon` starts. The period ends with the first successful request after the cordon ends,
/// but at most `grace` after the end of the cordon.
pub fn out_of_service(
    requests: &[Request],
    cordon: &Range<Duration>,
    grace: Duration,
) -> Range<Duration> {
    let recovered = requests
        .iter()
        .filter(|request| request.succeeded && request.sent_at >= cordon.end)
        .map(|request| request.sent_at)
        .fold(cordon.end + grace, Duration::min);
    cordon.start..recovered
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds out of service for a cordon from second 2 to second 4. `results` has one
    /// character per second, and `x` is a failure.
    fn seconds_out_of_service(results: &str) -> Range<u64> {
        let request = |(second, result): (u64, char)| Request {
            sent_at: Duration::from_secs(second),
            succeeded: result != 'x',
        };
        let requests: Vec<_> = (0..).zip(results.chars()).map(request).collect();
        let cordon = Duration::from_secs(2)..Duration::from_secs(4);
        let period = out_of_service(&requests, &cordon, Duration::from_secs(3));
        period.start.as_secs()..period.end.as_secs()
    }

    #[test]
    fn a_line_of_a_client_pod_must_be_complete() {
        let error = |line| parse_pod_request("h1", line).map(|request| request.error);
        assert_eq!(error("dns 5 true"), Some(None));
        assert_eq!(error("dns 5 false no route"), Some(Some("no route".into())));
        assert_eq!(error("dns 5 tr"), None);
    }

    #[test]
    fn a_node_returns_to_service_with_its_first_success_after_the_cordon() {
        assert_eq!(seconds_out_of_service("..x......"), 2..4);
        assert_eq!(seconds_out_of_service("..x.x.x.."), 2..5);
    }

    #[test]
    fn a_node_that_does_not_recover_returns_to_service_after_the_grace_period() {
        assert_eq!(seconds_out_of_service("..xxxxxx."), 2..7);
    }
}
