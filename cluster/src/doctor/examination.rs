//! Runs the doctor checks on this host, or on all hosts of a cluster config over SSH.

use std::sync::Arc;
use std::time::Duration;

use config::TcpPort;
use config::file::HostSpec;
use futures::future::join_all;
use host::doctor::{DoctorFinding, DoctorVerdict, ExaminedHost, examine_host, port_probe};
use k3s::K3sHost;
use remote::protocol::{self, FromNode, HostExamination, PortProbeResult, ToNode};
use remote::transport::SessionInput;
use system::{Error, Result};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::doctor::cross_host::{self, CONNECTIVITY_CHECK, HostFinding, HostFindings};
use crate::hosts::clock::ClockOffset;
use crate::hosts::remote::RemoteHosts;

/// Runs `checks` on this host, or all checks if the list is empty. A requested check that needs a
/// cluster config gets the verdict `unknown`.
///
/// # Errors
/// Fails if this host cannot be examined.
pub async fn examine_this_host(
    k3s: &K3sHost,
    checks: &[String],
    stop: CancellationToken,
) -> Result<Vec<DoctorFinding>> {
    let examined = ExaminedHost::this_host(k3s, None, stop).await;
    let examined = Arc::new(examined.map_err(suggest_file)?);
    let mut found = examine_host(&examined, checks).await;
    let skipped: Vec<DoctorFinding> = checks
        .iter()
        .filter(|check| !found.iter().any(|f| f.check == **check))
        .map(|check| DoctorFinding::unknown(check, "requires a cluster config (`-f FILE`)", None))
        .collect();
    found.extend(skipped);
    Ok(found)
}

/// Adds a hint about `-f` to the error, for users who intended to check the hosts of a cluster
/// instead of the local host.
fn suggest_file(mut error: Error) -> Error {
    let for_this_host = error
        .hint
        .take()
        .map(|hint| format!(". For this host, {hint}"));
    error.hint(format!(
        "to check the hosts of a cluster, run `smartup doctor -f cluster.yaml`{}",
        for_this_host.unwrap_or_default()
    ))
}

/// Checks all hosts in parallel, in three rounds: the checks on each host, the clock readings,
/// and the port probes between the hosts. Runs only `checks`, or all checks if the list is empty.
/// An unreachable host is reported as a failed `ssh` check.
pub async fn examine_cluster(remote: &RemoteHosts, checks: &[String]) -> Result<Vec<HostFinding>> {
    let wants_check = |check: &str| checks.is_empty() || checks.iter().any(|name| name == check);

    // The password only distinguishes smartup's temporary listeners from other services on the
    // same ports. The password protects no data.
    let password =
        getrandom::u64().map_err(|e| Error::failed("cannot generate random bytes").because(e))?;
    let password = wants_check(CONNECTIVITY_CHECK).then(|| format!("smartup-{password:016x}"));

    let mut sessions = JoinSet::new();
    let mut links: Vec<(&HostSpec, DoctorLink)> = Vec::new();
    for host in &remote.cluster.hosts {
        let (requests, receiver) = unbounded_channel();
        let (sender, input) = unbounded_channel();
        let job = remote.request(&protocol::DoctorJob {
            only: checks.to_vec(),
            options: remote.diagnostic_options(host),
            password: password.clone(),
        })?;
        sessions.spawn(remote.session(host, job, receiver, move |input| drop(sender.send(input))));
        links.push((host, DoctorLink { requests, input }));
    }

    let mut found = Vec::new();
    let responses = join_all(links.iter_mut().map(|(_, link)| link.receive_examination())).await;
    let mut hosts = Vec::new();
    let mut connected = Vec::new();
    for ((host, link), response) in links.into_iter().zip(responses) {
        let name = host.host.to_string();
        let on_host = |finding| HostFinding {
            host: name.clone(),
            finding,
        };
        let decoded = response.and_then(|examined| {
            let findings: Vec<DoctorFinding> = examined.findings.decode()?;
            Ok((examined, findings))
        });

        match decoded {
            Err(e) => {
                found.push(on_host(DoctorFinding {
                    check: "ssh".into(),
                    verdict: DoctorVerdict::Fail,
                    message: e.chain(),
                    hint: e.hint,
                }));
            }
            Ok((examined, findings)) => {
                if wants_check("ssh") {
                    found.push(on_host(DoctorFinding::ok(
                        "ssh",
                        "smartup can run on the host",
                    )));
                }
                found.extend(findings.into_iter().map(on_host));
                hosts.push(HostFindings {
                    name,
                    role: host.role,
                    runs_keepalived: host.runs_api() && remote.cluster.api.vip().is_some(),
                    examination: examined,
                    clock: None,
                });
                connected.push(link);
            }
        }
    }

    let clocks = join_all(connected.iter_mut().map(DoctorLink::read_clock)).await;
    for (host_findings, clock) in hosts.iter_mut().zip(clocks) {
        host_findings.clock = clock;
    }

    let api = &remote.cluster.api;
    let port = remote.cluster.port.unwrap_or(TcpPort::API);
    let compared = cross_host::compare_hosts(&hosts, api, port);
    found.extend(
        compared
            .into_iter()
            .filter(|f| wants_check(&f.finding.check)),
    );

    if wants_check(CONNECTIVITY_CHECK) && hosts.len() > 1 {
        let port_checks = cross_host::port_checks(&hosts, api, port);
        let probe_results = join_all(
            connected
                .iter_mut()
                .zip(&port_checks)
                .map(|(link, port_checks)| link.probe_ports(cross_host::port_probes(port_checks))),
        )
        .await;
        for (n, responses) in probe_results.iter().enumerate() {
            let responses = responses
                .as_ref()
                .map(Vec::as_slice)
                .map_err(String::as_str);
            found.extend(cross_host::check_connectivity(
                &hosts,
                n,
                &port_checks[n],
                responses,
            ));
        }
    }

    // Closing the request channels makes the hosts close their temporary listeners. The
    // sessions then remove the uploaded files.
    drop(connected);
    let _ = timeout(SHUTDOWN_TIMEOUT, async {
        while sessions.join_next().await.is_some() {}
    })
    .await;

    found.sort_by_key(|f| f.finding.rank());
    Ok(found)
}

/// The maximum time that `smartup doctor` waits for the sessions on the hosts to finish after the
/// last check.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum time that `smartup doctor` waits for a response that a host can send without running
/// a check, such as a clock reading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of times that the clock of each host is read. The reading with the shortest round
/// trip is used, because that reading has the smallest error.
const CLOCK_READINGS: u32 = 4;

/// The request and response channels of the `smartup doctor` session with a host.
struct DoctorLink {
    requests: UnboundedSender<ToNode>,
    input: UnboundedReceiver<SessionInput>,
}

impl DoctorLink {
    /// Waits for the next message for which `pick` returns a value, and discards other messages.
    /// Fails if the job fails or the session closes first.
    async fn receive_reply<T>(&mut self, mut pick: impl FnMut(FromNode) -> Option<T>) -> Result<T> {
        while let Some(input) = self.input.recv().await {
            match input {
                SessionInput::Lost(e) => return Err(e),
                SessionInput::Message(FromNode::Failed(failure)) => return Err(failure.into()),
                SessionInput::Message(message) => {
                    if let Some(picked) = pick(message) {
                        return Ok(picked);
                    }
                }
                SessionInput::Sending { .. } => {}
            }
        }
        Err(Error::failed(
            "smartup exited on the host without reporting any check results",
        ))
    }

    /// Waits for the results of the doctor checks on the host. This wait has no timeout, because
    /// each check has its own timeout and SSH handles connection timeouts.
    async fn receive_examination(&mut self) -> Result<HostExamination> {
        self.receive_reply(|message| match message {
            FromNode::Examined(examined) => Some(*examined),
            _ => None,
        })
        .await
    }

    async fn read_clock(&mut self) -> Option<ClockOffset> {
        let mut best: Option<ClockOffset> = None;
        for _ in 0..CLOCK_READINGS {
            let sent = jiff::Timestamp::now().as_millisecond();
            self.requests.send(ToNode::Clock).ok()?;
            let read = self.receive_reply(|message| match message {
                FromNode::Clock { unix_ms } => Some(unix_ms),
                _ => None,
            });
            let read = timeout(RESPONSE_TIMEOUT, read).await.ok()?.ok()?;

            let clock =
                ClockOffset::from_reading(sent, read, jiff::Timestamp::now().as_millisecond());
            if best.is_none_or(|b| clock.error < b.error) {
                best = Some(clock);
            }
        }
        best
    }

    async fn probe_ports(
        &mut self,
        probes: Vec<protocol::PortProbe>,
    ) -> Result<Vec<PortProbeResult>, String> {
        // If the session has closed, `receive_reply` returns the error.
        let _ = self.requests.send(ToNode::ProbePorts { at: probes });
        let results = self.receive_reply(|message| match message {
            FromNode::PortsProbed { answers: results } => Some(results),
            _ => None,
        });
        match timeout(port_probe::PROBE_TIMEOUT + RESPONSE_TIMEOUT, results).await {
            Ok(results) => results.map_err(|e| e.chain()),
            Err(_) => Err(format!(
                "the host did not respond within {}s",
                (port_probe::PROBE_TIMEOUT + RESPONSE_TIMEOUT).as_secs()
            )),
        }
    }
}
