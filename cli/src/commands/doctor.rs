//! `smartup doctor`: looks for what is wrong, here or on all hosts of a file.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use cluster::TcpPort;
use cluster::file::HostSpec;
use engine::{Error, Result};
use fleet::protocol::{self, FromNode, HostExamination, ProbeAnswer, ToNode};
use fleet::session::{SessionInput, run_session};
use futures::future::join_all;
use lifecycle::doctor::{
    CHECKS, DoctorFinding, DoctorVerdict, ExaminedHost, examine_host, port_probe,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::target::TargetArgs;
use crate::clock::ClockOffset;
use crate::doctor::cross_host::{self, HostFinding, HostFindings, REACH};
use crate::doctor::print;
use crate::exit::report_code;
use crate::output;
use crate::remote::RemoteHosts;
use crate::signals::stop_on_signal;

/// Diagnose problems with the hosts and the cluster
///
/// Checks the host configuration, the kernel and firewall state, the virtual IP (VIP) or the
/// endpoint, the certificates, the Kubernetes API, the nodes and etcd. With a cluster config,
/// smartup also checks that the hosts have matching settings and can reach each other on the
/// required ports.
///
/// The command changes nothing. The exit code is 1 if a check fails.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Check all hosts. Add -v to also list the checks that passed
  smartup doctor -f cluster.yaml

  # Run two checks on this host
  smartup doctor --local --checks vip,etcd-members

  # Print the problems as JSON
  smartup doctor -o json | jq '.[] | select(.verdict != \"ok\")'")]
pub struct DoctorCommand {
    #[command(flatten)]
    format: output::FormatArgs,
    /// Run only these checks (comma-separated). The output of `smartup doctor -v` shows the check
    /// names
    #[arg(
        long,
        value_name = "CHECK",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(CHECKS.iter().map(|check| check.name)),
        hide_possible_values = true
    )]
    checks: Vec<String>,
    #[command(flatten)]
    target: TargetArgs,
}

/// Adds a word for those who meant a cluster's hosts, and not the machine that they sit at.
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

impl DoctorCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let failed = match self.target.load_remote(false)? {
            None => {
                let examined = ExaminedHost::this_host(None, stop_on_signal()?).await;
                let examined = Arc::new(examined.map_err(suggest_file)?);
                let mut found = examine_host(&examined, &self.checks).await;
                let others = self
                    .checks
                    .iter()
                    .filter(|o| !found.iter().any(|f| f.check == **o));
                let others: Vec<DoctorFinding> = others
                    .map(|o| {
                        DoctorFinding::unknown(o, "requires a cluster config (`-f FILE`)", None)
                    })
                    .collect();
                found.extend(others);
                output::print_data(&found, self.format.output, |found| print::one_host(found))?;
                found.iter().any(|f| f.verdict == DoctorVerdict::Fail)
            }
            Some(remote) => {
                let found = self.examine_all(&remote).await?;
                output::print_data(&found, self.format.output, |found| {
                    print::many_hosts(found, verbose > 0)
                })?;
                found
                    .iter()
                    .any(|f| f.finding.verdict == DoctorVerdict::Fail)
            }
        };
        Ok(report_code(!failed))
    }

    fn wants_check(&self, check: &str) -> bool {
        self.checks.is_empty() || self.checks.iter().any(|o| o == check)
    }

    /// Three rounds with all hosts at once: what they find, what their clocks say, and what they
    /// reach of each other.
    async fn examine_all(&self, remote: &RemoteHosts) -> Result<Vec<HostFinding>> {
        // only to tell our doors from a stranger's: nothing is kept behind them
        let password = getrandom::u64()
            .map_err(|e| Error::failed("cannot generate random bytes").because(e))?;
        let password = self
            .wants_check(REACH)
            .then(|| format!("smartup-{password:016x}"));
        let mut talks = JoinSet::new();
        let mut lines: Vec<(&HostSpec, DoctorLink)> = Vec::new();
        for host in &remote.cluster.hosts {
            let (orders, heard) = unbounded_channel();
            let (said, input) = unbounded_channel();
            let (common, target, job) = (
                remote.common.clone(),
                remote.ssh_target(host),
                remote.request(&self.doctor_job(remote, host, password.clone()))?,
            );
            talks.spawn(async move {
                run_session(&common, &target, job, heard, |input| drop(said.send(input))).await;
            });
            lines.push((host, DoctorLink { orders, input }));
        }
        let mut found = Vec::new();
        let answers = join_all(lines.iter_mut().map(|(_, line)| line.receive_examination())).await;
        let mut hosts = Vec::new();
        let mut there = Vec::new();
        for ((host, line), answer) in lines.into_iter().zip(answers) {
            let name = host.host.to_string();
            let on = |finding| HostFinding {
                host: name.clone(),
                finding,
            };
            let understood = answer.and_then(|said| {
                let findings: Vec<DoctorFinding> = said.findings.decode()?;
                Ok((said, findings))
            });
            match understood {
                Err(e) => {
                    found.push(on(DoctorFinding {
                        check: "ssh".into(),
                        verdict: DoctorVerdict::Fail,
                        message: e.chain(),
                        hint: e.hint,
                    }));
                }
                Ok((said, findings)) => {
                    if self.wants_check("ssh") {
                        found.push(on(DoctorFinding::ok("ssh", "smartup can run on the host")));
                    }
                    found.extend(findings.into_iter().map(on));
                    hosts.push(HostFindings {
                        name,
                        role: host.role,
                        runs_keepalived: host.runs_api() && remote.cluster.api.vip().is_some(),
                        said,
                        clock: None,
                    });
                    there.push(line);
                }
            }
        }
        let clocks = join_all(there.iter_mut().map(DoctorLink::read_clock)).await;
        for (host_findings, clock) in hosts.iter_mut().zip(clocks) {
            host_findings.clock = clock;
        }
        let (api, port) = (
            &remote.cluster.api,
            remote.cluster.port.unwrap_or(TcpPort::API),
        );
        let judged = cross_host::compare_hosts(&hosts, api, port);
        found.extend(
            judged
                .into_iter()
                .filter(|f| self.wants_check(&f.finding.check)),
        );
        if self.wants_check(REACH) && hosts.len() > 1 {
            let port_checks = cross_host::port_checks(&hosts, api, port);
            let knocked = join_all(
                there
                    .iter_mut()
                    .zip(&port_checks)
                    .map(|(line, port_checks)| {
                        line.probe_ports(cross_host::port_probes(port_checks))
                    }),
            )
            .await;
            for (n, answers) in knocked.iter().enumerate() {
                let answers = answers.as_ref().map(Vec::as_slice).map_err(String::as_str);
                found.extend(cross_host::check_reach(&hosts, n, &port_checks[n], answers));
            }
        }
        // the end of the orders closes the doors; what was sent there is removed
        drop(there);
        let _ = timeout(FAREWELL, async {
            while talks.join_next().await.is_some() {}
        })
        .await;
        found.sort_by_key(|f| f.finding.rank());
        Ok(found)
    }

    fn doctor_job(
        &self,
        remote: &RemoteHosts,
        host: &HostSpec,
        password: Option<String>,
    ) -> protocol::DoctorJob {
        protocol::DoctorJob {
            only: self.checks.clone(),
            options: remote.host_options(host),
            password,
        }
    }
}

/// Time that the hosts have to take their leave.
const FAREWELL: Duration = Duration::from_secs(15);
/// Time that an answer may take that needs no look at anything.
const PROMPT: Duration = Duration::from_secs(10);
/// A clock is read so often, and the quickest answer counts: its error is the least.
const READINGS: u32 = 4;

/// The conversation with one host.
struct DoctorLink {
    orders: UnboundedSender<ToNode>,
    input: UnboundedReceiver<SessionInput>,
}

impl DoctorLink {
    /// The next thing that is of interest.
    async fn receive_reply<T>(&mut self, mut pick: impl FnMut(FromNode) -> Option<T>) -> Result<T> {
        while let Some(input) = self.input.recv().await {
            match input {
                SessionInput::Lost(e) => return Err(e),
                SessionInput::Said(FromNode::Failed(failure)) => return Err(failure.into()),
                SessionInput::Said(said) => {
                    if let Some(picked) = pick(said) {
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

    /// Every look on the host has its own time-out; how long it takes to get there is for SSH to
    /// judge.
    async fn receive_examination(&mut self) -> Result<HostExamination> {
        self.receive_reply(|said| match said {
            FromNode::Examined(examined) => Some(*examined),
            _ => None,
        })
        .await
    }

    async fn read_clock(&mut self) -> Option<ClockOffset> {
        let mut best: Option<ClockOffset> = None;
        for _ in 0..READINGS {
            let asked = jiff::Timestamp::now().as_millisecond();
            self.orders.send(ToNode::Clock).ok()?;
            let read = self.receive_reply(|said| match said {
                FromNode::Clock { unix_ms } => Some(unix_ms),
                _ => None,
            });
            let read = timeout(PROMPT, read).await.ok()?.ok()?;
            let clock =
                ClockOffset::from_reading(asked, read, jiff::Timestamp::now().as_millisecond());
            if best.is_none_or(|b| clock.error < b.error) {
                best = Some(clock);
            }
        }
        best
    }

    async fn probe_ports(
        &mut self,
        at: Vec<protocol::PortProbe>,
    ) -> Result<Vec<ProbeAnswer>, String> {
        // where it has gone, it is noticed below
        let _ = self.orders.send(ToNode::ProbePorts { at });
        let answers = self.receive_reply(|said| match said {
            FromNode::PortsProbed { answers } => Some(answers),
            _ => None,
        });
        match timeout(port_probe::LIMIT + PROMPT, answers).await {
            Ok(answers) => answers.map_err(|e| e.chain()),
            Err(_) => Err(format!(
                "the host did not respond within {}s",
                (port_probe::LIMIT + PROMPT).as_secs()
            )),
        }
    }
}
