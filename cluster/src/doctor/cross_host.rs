//! Doctor checks that compare several hosts. This module performs no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use config::{ApiAddress, PortProtocol, Role, TcpPort};
use remote::protocol::{ClusterMember, HostExamination, HostPort, PortProbe, PortProbeResult};

use host::doctor::DoctorFinding;
use host::doctor::port_probe::{self, KUBELET, VXLAN};
use serde::Serialize;

use crate::hosts::clock::ClockOffset;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostFinding {
    pub host: String,
    #[serde(flatten)]
    pub finding: DoctorFinding,
}

const SAME_CLUSTER_CHECK: &str = "same-cluster";
const CLOCK_SKEW_CHECK: &str = "clock-skew";
/// The name of the doctor check that probes the ports between hosts.
pub const CONNECTIVITY_CHECK: &str = "connectivity";

/// A host from the cluster config, with the results of the doctor checks that ran on the host.
#[derive(Debug, Clone)]
pub struct HostFindings {
    pub name: String,
    /// The role of the host in the cluster config: server or agent. A witness counts as a server.
    pub role: Role,
    /// True if the host is an API server of a cluster with a VIP. All such hosts share a subnet.
    pub runs_keepalived: bool,
    /// The state and the findings that the host reported to `smartup doctor`.
    pub examination: HostExamination,
    /// The clock offset of the host in milliseconds, or `None` if the offset was not measured.
    pub clock: Option<ClockOffset>,
}

fn host_finding(host_findings: &HostFindings, finding: DoctorFinding) -> HostFinding {
    HostFinding {
        host: host_findings.name.clone(),
        finding,
    }
}

/// Runs the checks `same-cluster` and `clock-skew`, and checks that at most one server holds the
/// VIP.
pub fn compare_hosts(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<HostFinding> {
    let mut found = check_same_cluster(hosts, api, port);
    found.extend(check_clocks(hosts));

    let holders: Vec<&HostFindings> = hosts.iter().filter(|s| s.examination.holds_vip).collect();
    if holders.len() > 1 {
        let hint = "allow VRRP (IP protocol 112) between all servers. VRRP uses multicast unless \
             unicast is configured";
        let names: Vec<&str> = holders.iter().map(|s| s.name.as_str()).collect();
        let message = format!(
            "split brain: {} servers hold the VIP {} ({})",
            names.len(),
            api.host(),
            names.join(", ")
        );
        found.extend(
            holders
                .iter()
                .map(|s| host_finding(s, DoctorFinding::fail("vip", &message, hint))),
        );
    }
    found
}

/// Checks that all hosts are members of the cluster that the cluster config describes. The most
/// common CA and the most common VRRP settings count as correct.
fn check_same_cluster(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<HostFinding> {
    let ca = most_frequent(cluster_members(hosts).filter_map(|m| m.ca.as_ref()));
    let vrrp_settings: Vec<_> = cluster_members(hosts)
        .filter_map(|m| m.vrrp.as_ref())
        .collect();
    let vrrp = vrrp_settings
        .iter()
        .rev()
        .max_by_key(|v| vrrp_settings.iter().filter(|o| o.agrees_with(v)).count())
        .copied();

    let hint = "run `smartup plan` to compare the host with cluster.yaml. If the host joined the \
        wrong cluster, run `smartup reset --local` on the host";

    hosts
        .iter()
        .filter_map(|host_findings| {
            let Some(member) = &host_findings.examination.member else {
                let message = format!(
                    "the host has not joined the cluster as {} yet",
                    role_with_article(host_findings.role)
                );
                return cluster_members(hosts).next().map(|_| {
                    host_finding(
                        host_findings,
                        DoctorFinding::warn(
                            SAME_CLUSTER_CHECK,
                            message,
                            "run `smartup apply` to join the host",
                        ),
                    )
                });
            };

            let problem = membership_problem(host_findings, member, api, port);
            let finding = if let Some(problem) = problem {
                DoctorFinding::fail(SAME_CLUSTER_CHECK, problem, hint)
            } else if member.ca.is_some() && member.ca.as_ref() != ca {
                DoctorFinding::fail(
                    SAME_CLUSTER_CHECK,
                    "the host belongs to a different cluster: its CA differs from the CA of \
                     the other hosts",
                    hint,
                )
            } else if let (Some(own), Some(majority)) = (&member.vrrp, vrrp)
                && !own.agrees_with(majority)
            {
                DoctorFinding::fail(
                    SAME_CLUSTER_CHECK,
                    "the VRRP settings (version, router ID, interval or password) differ \
                     from those of the other servers, which can cause a split brain",
                    hint,
                )
            } else {
                DoctorFinding::ok(
                    SAME_CLUSTER_CHECK,
                    format!(
                        "the host is a member of the cluster with the {} {}",
                        api.kind(),
                        api.host()
                    ),
                )
            };
            Some(host_finding(host_findings, finding))
        })
        .collect()
}

fn cluster_members(hosts: &[HostFindings]) -> impl Iterator<Item = &ClusterMember> {
    hosts
        .iter()
        .filter_map(|host| host.examination.member.as_ref())
}

fn role_with_article(role: Role) -> &'static str {
    if role == Role::Server {
        "a server"
    } else {
        "an agent node"
    }
}

fn membership_problem(
    host_findings: &HostFindings,
    member: &ClusterMember,
    api: &ApiAddress,
    port: TcpPort,
) -> Option<String> {
    if member.role != host_findings.role {
        return Some(format!(
            "the host is {}, but cluster.yaml lists the host as {}",
            role_with_article(member.role),
            role_with_article(host_findings.role)
        ));
    }
    let (own_api, own_port) = host_findings.examination.cluster.as_ref()?;
    (*own_port != port || !own_api.is_same(api, port)).then(|| {
        format!(
            "the host uses {}, but cluster.yaml specifies {}",
            describe_api(own_api, *own_port),
            describe_api(api, port)
        )
    })
}

fn describe_api(api: &ApiAddress, port: TcpPort) -> String {
    format!("the {} {api} with the server port {port}", api.kind())
}

fn most_frequent<'a>(all: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    for value in all {
        *counts.entry(value).or_default() += 1;
    }
    counts
        .into_iter()
        .max_by_key(|(_, n)| *n)
        .map(|(value, _)| value)
}

/// The maximum difference between a host's clock and the median of all clocks, in milliseconds.
/// etcd warns about peers whose clocks differ by more than one second (`rafthttp/probing_status.go`
/// in etcd).
const MAX_CLOCK_SKEW_MS: i64 = 1000;

/// Checks the clock skew between the hosts. Only the skew beyond the measurement error counts.
fn check_clocks(hosts: &[HostFindings]) -> Vec<HostFinding> {
    let mut all: Vec<i64> = hosts
        .iter()
        .filter_map(|s| s.clock)
        .filter(|c| c.error <= MAX_CLOCK_SKEW_MS)
        .map(|c| c.ahead)
        .collect();
    all.sort_unstable();
    if all.len() < 2 {
        return Vec::new();
    }
    let median = all[all.len() / 2];

    let findings = hosts.iter().filter_map(|host_findings| {
        let clock = host_findings.clock?;
        let skew = clock.ahead - median;

        let finding = if clock.error > MAX_CLOCK_SKEW_MS {
            DoctorFinding::unknown(
                CLOCK_SKEW_CHECK,
                format!(
                    "cannot measure the clock skew: the round-trip time of {}ms is too long",
                    2 * clock.error
                ),
                None,
            )
        } else if skew.abs() - clock.error > MAX_CLOCK_SKEW_MS {
            let direction = if skew > 0 { "ahead of" } else { "behind" };
            let tenths = skew.unsigned_abs() / 100;
            let message = format!(
                "the clock is {}.{}s {direction} the other hosts",
                tenths / 10,
                tenths % 10
            );
            DoctorFinding::warn(
                CLOCK_SKEW_CHECK,
                message,
                "run chrony with the same NTP servers on all hosts",
            )
        } else {
            DoctorFinding::ok(
                CLOCK_SKEW_CHECK,
                "the clock is within 1s of the other hosts",
            )
        };
        Some(host_finding(host_findings, finding))
    });
    findings.collect()
}

/// A port that a host must be able to reach on another host or at the VIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortCheck {
    /// The index of the destination host of the port check in the list of examined hosts, or `None`
    /// for the VIP.
    to: Option<usize>,
    host_port: HostPort,
    method: ProbeMethod,
}

/// The method with which `smartup doctor` tests whether one host can reach a port of another host
/// or of the VIP.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ProbeMethod {
    Direct(PortProbe),
    /// The probe connects to the destination's kubelet through the pod network. The pod network
    /// requires the tested port in both directions.
    ViaPodNetwork(PortProbe),
    /// The port is not tested, for the given reason.
    Skipped(&'static str),
}

impl PortCheck {
    fn port_probe(&self) -> Option<&PortProbe> {
        match &self.method {
            ProbeMethod::Direct(probe) | ProbeMethod::ViaPodNetwork(probe) => Some(probe),
            ProbeMethod::Skipped(_) => None,
        }
    }

    /// Returns the name of the tested port for a doctor finding, or `pod network` if the probe goes
    /// through the pod network.
    fn subject(&self) -> String {
        match self.method {
            ProbeMethod::ViaPodNetwork(_) => "pod network".to_owned(),
            ProbeMethod::Direct(_) | ProbeMethod::Skipped(_) => self.host_port.to_string(),
        }
    }
}

/// Returns the port checks of each host, in the order of `hosts`. Only the required ports are
/// checked (docs/reference/networking.md).
pub fn port_checks(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<Vec<PortCheck>> {
    (0..hosts.len())
        .map(|n| port_checks_from(hosts, n, api, port))
        .collect()
}

/// Returns the port checks that the host with index `n` performs: the ports of the other hosts, and
/// the API port at the VIP.
fn port_checks_from(
    hosts: &[HostFindings],
    n: usize,
    api: &ApiAddress,
    port: TcpPort,
) -> Vec<PortCheck> {
    let from = &hosts[n];
    let others = hosts.iter().enumerate().filter(|(m, _)| *m != n);
    let mut all: Vec<PortCheck> = others
        .flat_map(|(m, to)| {
            required_ports(from, to, port)
                .into_iter()
                .map(move |host_port| PortCheck {
                    to: Some(m),
                    host_port,
                    method: probe_method(from, to, host_port),
                })
        })
        .collect();

    // A load balancer accepts connections without a healthy server, so only the check `api` can
    // test an endpoint.
    if let Some(vip) = api.vip()
        && hosts.iter().any(|s| s.examination.holds_vip)
    {
        let probe = probe_at(vip.addr(), port.get(), PortProtocol::Tcp, false);
        all.push(PortCheck {
            to: None,
            host_port: port_probe::api_port(port),
            method: ProbeMethod::Direct(probe),
        });
    }

    all
}

fn required_ports(from: &HostFindings, to: &HostFindings, port: TcpPort) -> Vec<HostPort> {
    let external_cni = from.examination.external_cni || to.examination.external_cni;
    let mut all = port_probe::required_ports(to.role, port, external_cni);
    all.retain(|d| from.role == Role::Server || !port_probe::ETCD.contains(d));
    all
}

fn probe_method(from: &HostFindings, to: &HostFindings, host_port: HostPort) -> ProbeMethod {
    let Some(address) = to.examination.address else {
        return ProbeMethod::Skipped(
            "not tested: the destination host has no usable node IP address",
        );
    };

    if to.examination.listening_ports.contains(&host_port) {
        return ProbeMethod::Direct(probe_at(address, host_port.port, host_port.transport, true));
    }
    if to.examination.runs && from.examination.member.is_none() && host_port == KUBELET {
        return ProbeMethod::Skipped(
            "not tested: the destination host opens this port only to cluster nodes, and the \
             source host has not joined yet",
        );
    }

    match (host_port.transport, to.examination.runs) {
        (_, false) => ProbeMethod::Skipped(
            "not tested: k3s is not running on the destination host, and smartup could not open a \
             test listener on the port",
        ),
        (PortProtocol::Tcp, true) => {
            ProbeMethod::Direct(probe_at(address, host_port.port, PortProtocol::Tcp, false))
        }
        (PortProtocol::Udp, true) => {
            match (from.examination.pod_network, to.examination.pod_network) {
                (Some(_), Some(pod_address)) if host_port == VXLAN => ProbeMethod::ViaPodNetwork(
                    probe_at(pod_address, KUBELET.port, PortProtocol::Tcp, false),
                ),
                _ => ProbeMethod::Skipped(
                    "not tested: k3s is using the port, and the alternative test through the pod \
                 network requires the interface flannel.1 on both hosts",
                ),
            }
        }
    }
}

/// Creates a probe for a port. `smartup` is true if a temporary smartup listener is bound to the
/// port.
fn probe_at(address: IpAddr, port: u16, transport: PortProtocol, smartup: bool) -> PortProbe {
    PortProbe {
        at: (address, port).into(),
        transport,
        smartup,
    }
}

pub fn port_probes(port_checks: &[PortCheck]) -> Vec<PortProbe> {
    port_checks
        .iter()
        .filter_map(|e| e.port_probe().cloned())
        .collect()
}

/// Returns the findings of the check `connectivity` for the host with index `from`. `results`
/// contains the host's probe results, or the reason why the host returned no results.
pub fn check_connectivity(
    hosts: &[HostFindings],
    from: usize,
    port_checks: &[PortCheck],
    results: Result<&[PortProbeResult], &str>,
) -> Vec<HostFinding> {
    let host_findings = &hosts[from];
    let results = match results {
        Ok(results)
            if results.len()
                == port_checks
                    .iter()
                    .filter(|e| e.port_probe().is_some())
                    .count() =>
        {
            results
        }
        Ok(_) => {
            return vec![host_finding(
                host_findings,
                DoctorFinding::unknown(
                    CONNECTIVITY_CHECK,
                    "internal error: the host returned an incomplete list of probe results",
                    None,
                ),
            )];
        }
        Err(reason) => {
            return vec![host_finding(
                host_findings,
                DoctorFinding::unknown(CONNECTIVITY_CHECK, reason, None),
            )];
        }
    };

    let mut results = results.iter();
    // Group the ports into one finding per destination host and reason.
    let mut problems: BTreeMap<(Option<usize>, bool, String), Vec<String>> = BTreeMap::new();
    let mut reachable = 0;
    for port_check in port_checks {
        let result = port_check.port_probe().and_then(|_| results.next());
        match probe_outcome(hosts, host_findings, port_check, result) {
            Ok(()) => reachable += 1,
            Err((fails, reason)) => problems
                .entry((port_check.to, fails, reason))
                .or_default()
                .push(port_check.subject()),
        }
    }

    if problems.is_empty() {
        return vec![host_finding(
            host_findings,
            DoctorFinding::ok(
                CONNECTIVITY_CHECK,
                format!(
                    "all required ports on other hosts are reachable ({})",
                    config::pluralize(reachable, "port")
                ),
            ),
        )];
    }

    let findings = problems.into_iter().map(|((to, fails, reason), ports)| {
        let other = to.and_then(|n| hosts.get(n));
        let name = other.map_or("the VIP", |o| &o.name);
        let address = other
            .and_then(|o| o.examination.address)
            .map(|a| a.to_string())
            .filter(|a| a != name)
            .map_or_default(|a| format!(" ({a})"));
        let message = format!("to {name}{address}, {}: {reason}", ports.join(", "));

        host_finding(
            host_findings,
            if fails {
                let firewall_host = other.map_or("the server that holds the VIP", |o| &o.name);
                let hint = format!(
                    "allow this traffic in the network, and run `smartup doctor --local` on \
                     {firewall_host} to check the host firewall"
                );
                DoctorFinding::fail(CONNECTIVITY_CHECK, message, hint)
            } else {
                DoctorFinding::unknown(CONNECTIVITY_CHECK, message, None)
            },
        )
    });
    findings.collect()
}

/// Evaluates the result of a port probe. Returns `Ok` if the port is reachable. The error contains
/// a flag and the reason. The flag is true for a failure and false for an inconclusive result.
fn probe_outcome(
    hosts: &[HostFindings],
    from: &HostFindings,
    port_check: &PortCheck,
    result: Option<&PortProbeResult>,
) -> Result<(), (bool, String)> {
    let to = port_check.to.and_then(|n| hosts.get(n));
    if let ProbeMethod::Skipped(reason) = port_check.method {
        return Err((false, reason.to_owned()));
    }

    let reason = match result {
        Some(PortProbeResult::Open) => return Ok(()),
        None => return Err((false, "not tested".to_owned())),
        Some(PortProbeResult::Failed(reason)) => {
            return Err((false, format!("not tested: {reason}")));
        }
        Some(_)
            if to.is_some_and(|t| {
                t.examination.member.is_none()
                    && t.examination.blocked_ports.contains(&port_check.host_port)
            }) =>
        {
            return Err((
                false,
                "the destination's firewall blocks the port until `smartup apply` adds a rule"
                    .to_owned(),
            ));
        }
        Some(PortProbeResult::TimedOut)
            if to.is_some_and(|to| may_await_admission(from, to, port_check.host_port)) =>
        {
            return Err((
                false,
                "timed out, which is expected between subnets until `smartup apply` admits the new \
                 server to etcd"
                    .to_owned(),
            ));
        }
        Some(PortProbeResult::Refused) => {
            "connection refused (no process is listening, or a firewall rejects the connection)"
        }
        Some(PortProbeResult::Unreachable) => {
            "host unreachable (a firewall rejects the traffic, or the host is down)"
        }
        Some(PortProbeResult::TimedOut) => {
            "timed out (a firewall drops the traffic, or the host is down)"
        }
        Some(PortProbeResult::UnexpectedPeer) => {
            "a different host or process responded at this address"
        }
    };

    let ProbeMethod::ViaPodNetwork(probe) = &port_check.method else {
        return Err((true, reason.to_owned()));
    };

    // The probe does not show whether the tunnel or the traffic inside the tunnel is blocked.
    let network = from
        .examination
        .networks
        .iter()
        .find(|network| network.contains(&probe.at.ip()))
        .map_or_else(|| "the pod network".to_owned(), ToString::to_string);
    Err((
        true,
        format!("{reason}. Both hosts must allow {VXLAN} and all traffic from {network}"),
    ))
}

/// Returns true if the node filter of `to` can block the etcd port `port` until `from` joins.
/// Without an admission, a new server can reach etcd only from the same subnet.
fn may_await_admission(from: &HostFindings, to: &HostFindings, port: HostPort) -> bool {
    let share_a_subnet = from.runs_keepalived && to.runs_keepalived;
    port_probe::ETCD.contains(&port)
        && to.examination.runs
        && from.examination.member.is_none()
        && !share_a_subnet
}

#[cfg(test)]
mod tests;
