//! Findings that only show when several hosts are compared. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster::{ApiAddress, Role, TcpPort};
use fleet::protocol::{
    ClusterMember, HostExamination, HostPort, PortProbe, ProbeAnswer, Transport,
};

use lifecycle::doctor::DoctorFinding;
use lifecycle::doctor::port_probe::{self, KUBELET, VXLAN};
use serde::Serialize;

use crate::clock::ClockOffset;

/// A finding on one host of several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostFinding {
    /// The host, as the file names it.
    pub host: String,
    /// Finding on that host.
    #[serde(flatten)]
    pub finding: DoctorFinding,
}

const SAME: &str = "same-cluster";
const CLOCKS: &str = "clock-skew";
/// Name of the check that probes ports.
pub const REACH: &str = "connectivity";

/// A host of the file, and what it said.
#[derive(Debug, Clone)]
pub struct HostFindings {
    /// Name of the host in the file.
    pub name: String,
    /// Role of the host in the file.
    pub role: Role,
    /// True if the host is an API server of a cluster with a VIP. All such hosts share a subnet.
    pub runs_keepalived: bool,
    /// Examination that the host made of itself.
    pub said: HostExamination,
    /// Offset of its clock in milliseconds, if it was read.
    pub clock: Option<ClockOffset>,
}

fn host_finding(host_findings: &HostFindings, finding: DoctorFinding) -> HostFinding {
    HostFinding {
        host: host_findings.name.clone(),
        finding,
    }
}

/// The checks `same-cluster` and `clock-skew`, and whether several have the VIP.
pub fn compare_hosts(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<HostFinding> {
    let mut found = check_same_cluster(hosts, api, port);
    found.extend(check_clocks(hosts));
    let holders: Vec<&HostFindings> = hosts.iter().filter(|s| s.said.holds_vip).collect();
    if holders.len() > 1 {
        let hint = "allow VRRP (IP protocol 112) between all servers. VRRP uses multicast unless \
             unicast is configured";
        let names: Vec<&str> = holders.iter().map(|s| s.name.as_str()).collect();
        let what = format!(
            "split brain: {} servers hold the VIP {} ({})",
            names.len(),
            api.host(),
            names.join(", ")
        );
        found.extend(
            holders
                .iter()
                .map(|s| host_finding(s, DoctorFinding::fail("vip", &what, hint))),
        );
    }
    found
}

/// All are members of one cluster, and it is the file's. What most servers have counts as the
/// cluster's.
fn check_same_cluster(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<HostFinding> {
    let ca = most_frequent(cluster_members(hosts).filter_map(|m| m.ca.as_ref()));
    let spoken: Vec<_> = cluster_members(hosts)
        .filter_map(|m| m.vrrp.as_ref())
        .collect();
    let vrrp = spoken
        .iter()
        .rev()
        .max_by_key(|v| spoken.iter().filter(|o| o.agrees_with(v)).count())
        .copied();
    let again = "run `smartup plan` to compare the host with cluster.yaml. If the host joined the \
        wrong cluster, run `smartup reset --local` on the host";
    hosts
        .iter()
        .filter_map(|host_findings| {
            let Some(member) = &host_findings.said.member else {
                let what = format!(
                    "the host has not joined the cluster as {} yet",
                    role_with_article(host_findings.role)
                );
                return cluster_members(hosts).next().map(|_| {
                    host_finding(
                        host_findings,
                        DoctorFinding::warn(SAME, what, "run `smartup apply` to join the host"),
                    )
                });
            };
            let wrong = membership_problem(host_findings, member, api, port);
            let finding = if let Some(wrong) = wrong {
                DoctorFinding::fail(SAME, wrong, again)
            } else if member.ca.is_some() && member.ca.as_ref() != ca {
                DoctorFinding::fail(
                    SAME,
                    "the host belongs to a different cluster: its CA differs from the CA of \
                     the other hosts",
                    again,
                )
            } else if let (Some(own), Some(theirs)) = (&member.vrrp, vrrp)
                && !own.agrees_with(theirs)
            {
                DoctorFinding::fail(
                    SAME,
                    "the VRRP settings (version, router ID, interval or password) differ \
                     from those of the other servers, which can cause a split brain",
                    again,
                )
            } else {
                DoctorFinding::ok(
                    SAME,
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

/// Memberships of those hosts that are in a cluster.
fn cluster_members(hosts: &[HostFindings]) -> impl Iterator<Item = &ClusterMember> {
    hosts.iter().filter_map(|host| host.said.member.as_ref())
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
    let (own_api, own_port) = host_findings.said.cluster.as_ref()?;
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

/// The text that occurs most often.
fn most_frequent<'a>(all: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    for one in all {
        *counts.entry(one).or_default() += 1;
    }
    counts
        .into_iter()
        .max_by_key(|(_, n)| *n)
        .map(|(one, _)| one)
}

/// etcd warns of peers whose clocks are more than a second apart (its
/// `rafthttp/probing_status.go`); so much, in milliseconds, may a host be away from the middle one.
const APART: i64 = 1000;

/// The clocks agree. Judged is only what is beyond the measurement's own error.
fn check_clocks(hosts: &[HostFindings]) -> Vec<HostFinding> {
    let mut all: Vec<i64> = hosts
        .iter()
        .filter_map(|s| s.clock)
        .filter(|c| c.error <= APART)
        .map(|c| c.ahead)
        .collect();
    all.sort_unstable();
    let Some(middle) = all.get(all.len() / 2).copied().filter(|_| all.len() > 1) else {
        return Vec::new();
    };
    let judged = hosts.iter().filter_map(|host_findings| {
        let clock = host_findings.clock?;
        let away = clock.ahead - middle;
        let finding = if clock.error > APART {
            DoctorFinding::unknown(
                CLOCKS,
                format!(
                    "cannot measure the clock skew: the round-trip time of {}ms is too long",
                    2 * clock.error
                ),
                None,
            )
        } else if away.abs() - clock.error > APART {
            let way = if away > 0 { "ahead of" } else { "behind" };
            let tenths = away.unsigned_abs() / 100;
            let what = format!(
                "the clock is {}.{}s {way} the other hosts",
                tenths / 10,
                tenths % 10
            );
            DoctorFinding::warn(
                CLOCKS,
                what,
                "run chrony with the same NTP servers on all hosts",
            )
        } else {
            DoctorFinding::ok(CLOCKS, "the clock is within 1s of the other hosts")
        };
        Some(host_finding(host_findings, finding))
    });
    judged.collect()
}

/// A port that one host must reach on another, or at the VIP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortCheck {
    /// The other's place among the hosts; None = the VIP.
    to: Option<usize>,
    door: HostPort,
    how: ProbeMethod,
}

/// Way in which a port is tried.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ProbeMethod {
    /// At the port itself.
    Straight(PortProbe),
    /// At the other's kubelet, through the pod network, which needs the port in both directions.
    ThroughPods(PortProbe),
    /// Not at all, and why.
    Not(&'static str),
}

impl PortCheck {
    fn port_probe(&self) -> Option<&PortProbe> {
        match &self.how {
            ProbeMethod::Straight(knock) | ProbeMethod::ThroughPods(knock) => Some(knock),
            ProbeMethod::Not(_) => None,
        }
    }

    /// Returns the name of the tested path in a finding.
    fn subject(&self) -> String {
        match self.how {
            ProbeMethod::ThroughPods(_) => "pod network".to_owned(),
            ProbeMethod::Straight(_) | ProbeMethod::Not(_) => self.door.to_string(),
        }
    }
}

/// Ports that each host must reach (docs/reference/networking.md): no more than is needed.
pub fn port_checks(hosts: &[HostFindings], api: &ApiAddress, port: TcpPort) -> Vec<Vec<PortCheck>> {
    (0..hosts.len())
        .map(|n| port_checks_from(hosts, n, api, port))
        .collect()
}

/// Ports that the host at place `n` tries: those of the others, and the API at the VIP.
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
                .map(move |door| PortCheck {
                    to: Some(m),
                    door,
                    how: probe_method(from, to, door),
                })
        })
        .collect();
    // A load balancer accepts connections without a healthy server, so only the check `api` can
    // test an endpoint.
    if let Some(vip) = api.vip()
        && hosts.iter().any(|s| s.said.holds_vip)
    {
        let knock = probe_at(vip.addr(), port.get(), Transport::Tcp, false);
        all.push(PortCheck {
            to: None,
            door: port_probe::api_port(port),
            how: ProbeMethod::Straight(knock),
        });
    }
    all
}

/// Ports that a host must reach on another one.
fn required_ports(from: &HostFindings, to: &HostFindings, port: TcpPort) -> Vec<HostPort> {
    let external_cni = from.said.external_cni || to.said.external_cni;
    let mut all = port_probe::required_ports(to.role, port, external_cni);
    all.retain(|d| from.role == Role::Server || !port_probe::ETCD.contains(d));
    all
}

fn probe_method(from: &HostFindings, to: &HostFindings, door: HostPort) -> ProbeMethod {
    let Some(address) = to.said.address else {
        return ProbeMethod::Not("not tested: the destination host has no usable node IP address");
    };
    if to.said.listening_ports.contains(&door) {
        return ProbeMethod::Straight(probe_at(address, door.port, door.transport, true));
    }
    if to.said.runs && from.said.member.is_none() && door == KUBELET {
        return ProbeMethod::Not(
            "not tested: the destination host opens this port only to cluster nodes, and the \
             source host has not joined yet",
        );
    }
    match (door.transport, to.said.runs) {
        (_, false) => ProbeMethod::Not(
            "not tested: k3s is not running on the destination host, and smartup could not open a \
             test listener on the port",
        ),
        (Transport::Tcp, true) => {
            ProbeMethod::Straight(probe_at(address, door.port, Transport::Tcp, false))
        }
        (Transport::Udp, true) => match (from.said.pod_network, to.said.pod_network) {
            (Some(_), Some(there)) if door == VXLAN => {
                ProbeMethod::ThroughPods(probe_at(there, KUBELET.port, Transport::Tcp, false))
            }
            _ => ProbeMethod::Not(
                "not tested: k3s is using the port, and the alternative test through the pod \
                 network requires the interface flannel.1 on both hosts",
            ),
        },
    }
}

/// A probe of one port. `smartup`: smartup itself listens there.
fn probe_at(address: IpAddr, port: u16, transport: Transport, smartup: bool) -> PortProbe {
    PortProbe {
        at: (address, port).into(),
        transport,
        smartup,
    }
}

/// Probes that a host is told to make.
pub fn port_probes(port_checks: &[PortCheck]) -> Vec<PortProbe> {
    port_checks
        .iter()
        .filter_map(|e| e.port_probe().cloned())
        .collect()
}

/// The check `connectivity` of one host, from the answers to its knocks, or why there are none.
pub fn check_reach(
    hosts: &[HostFindings],
    from: usize,
    port_checks: &[PortCheck],
    answers: Result<&[ProbeAnswer], &str>,
) -> Vec<HostFinding> {
    let host_findings = &hosts[from];
    let answers = match answers {
        Ok(answers)
            if answers.len()
                == port_checks
                    .iter()
                    .filter(|e| e.port_probe().is_some())
                    .count() =>
        {
            answers
        }
        Ok(_) => {
            return vec![host_finding(
                host_findings,
                DoctorFinding::unknown(
                    REACH,
                    "internal error: the host returned an incomplete list of probe results",
                    None,
                ),
            )];
        }
        Err(why) => {
            return vec![host_finding(
                host_findings,
                DoctorFinding::unknown(REACH, why, None),
            )];
        }
    };
    let mut answers = answers.iter();
    // one line for each other host and each way in which it went wrong
    let mut wrong: BTreeMap<(Option<usize>, bool, String), Vec<String>> = BTreeMap::new();
    let mut good = 0;
    for port_check in port_checks {
        let answer = port_check.port_probe().and_then(|_| answers.next());
        match probe_outcome(hosts, host_findings, port_check, answer) {
            Ok(()) => good += 1,
            Err((fails, why)) => wrong
                .entry((port_check.to, fails, why))
                .or_default()
                .push(port_check.subject()),
        }
    }
    if wrong.is_empty() {
        return vec![host_finding(
            host_findings,
            DoctorFinding::ok(
                REACH,
                format!(
                    "all required ports on other hosts are reachable ({})",
                    cluster::pluralize(good, "port")
                ),
            ),
        )];
    }
    let each = wrong.into_iter().map(|((to, fails, why), ports)| {
        let other = to.and_then(|n| hosts.get(n));
        let name = other.map_or("the VIP", |o| &o.name);
        let address = other
            .and_then(|o| o.said.address)
            .map(|a| a.to_string())
            .filter(|a| a != name);
        let address = address.map(|a| format!(" ({a})")).unwrap_or_default();
        let what = format!("to {name}{address}, {}: {why}", ports.join(", "));
        host_finding(
            host_findings,
            if fails {
                let firewall_host = other.map_or("the server that holds the VIP", |o| &o.name);
                let hint = format!(
                    "allow this traffic in the network, and run `smartup doctor --local` on \
                     {firewall_host} to check the host firewall"
                );
                DoctorFinding::fail(REACH, what, hint)
            } else {
                DoctorFinding::unknown(REACH, what, None)
            },
        )
    });
    each.collect()
}

/// Outcome of a probe: let in; or whether that is a failure, and why.
fn probe_outcome(
    hosts: &[HostFindings],
    from: &HostFindings,
    port_check: &PortCheck,
    answer: Option<&ProbeAnswer>,
) -> Result<(), (bool, String)> {
    let to = port_check.to.and_then(|n| hosts.get(n));
    if let ProbeMethod::Not(why) = port_check.how {
        return Err((false, why.to_owned()));
    }
    let why = match answer {
        Some(ProbeAnswer::Open) => return Ok(()),
        None => return Err((false, "not tested".to_owned())),
        Some(ProbeAnswer::Failed(why)) => {
            return Err((false, format!("not tested: {why}")));
        }
        Some(_)
            if to.is_some_and(|t| {
                t.said.member.is_none() && t.said.blocked_ports.contains(&port_check.door)
            }) =>
        {
            return Err((
                false,
                "the destination's firewall blocks the port until `smartup apply` adds a rule"
                    .to_owned(),
            ));
        }
        Some(ProbeAnswer::TimedOut)
            if to.is_some_and(|to| may_await_admission(from, to, port_check.door)) =>
        {
            return Err((
                false,
                "timed out, which is expected between subnets until `smartup apply` admits the new \
                 server to etcd"
                    .to_owned(),
            ));
        }
        Some(ProbeAnswer::Refused) => {
            "connection refused (no process is listening, or a firewall rejects the connection)"
        }
        Some(ProbeAnswer::Unreachable) => {
            "host unreachable (a firewall rejects the traffic, or the host is down)"
        }
        Some(ProbeAnswer::TimedOut) => {
            "timed out (a firewall drops the traffic, or the host is down)"
        }
        Some(ProbeAnswer::UnexpectedPeer) => {
            "a different host or process responded at this address"
        }
    };
    let ProbeMethod::ThroughPods(probe) = &port_check.how else {
        return Err((true, why.to_owned()));
    };
    // The probe does not show whether the tunnel or the traffic inside the tunnel is blocked.
    let mut networks = from.said.networks.iter();
    let network = networks
        .find(|network| network.contains(&probe.at.ip()))
        .map_or_else(|| "the pod network".to_owned(), ToString::to_string);
    Err((
        true,
        format!("{why}. Both hosts must allow {VXLAN} and all traffic from {network}"),
    ))
}

/// True if the node filter of `to` can block the port until `from` joins. Without an admission, a
/// new server can reach etcd only from the same subnet.
fn may_await_admission(from: &HostFindings, to: &HostFindings, port: HostPort) -> bool {
    let share_a_subnet = from.runs_keepalived && to.runs_keepalived;
    port_probe::ETCD.contains(&port)
        && to.said.runs
        && from.said.member.is_none()
        && !share_a_subnet
}

#[cfg(test)]
mod tests {
    use cluster::{Vip, VrrpSettings};
    use fleet::protocol::VrrpWire;

    use super::*;
    use lifecycle::doctor::DoctorVerdict;

    fn vip() -> Vip {
        "10.0.0.10".parse().unwrap()
    }

    fn api() -> ApiAddress {
        ApiAddress::Vip(vip())
    }

    fn member(role: Role) -> ClusterMember {
        let vrrp = VrrpSettings::for_vip(vip().addr(), None, Vec::new()).unwrap();
        ClusterMember {
            role,
            first: false,
            ca: Some("ca".into()),
            vrrp: (role == Role::Server).then(|| VrrpWire::from_settings(&vrrp)),
            etcd: None,
            encrypts_secrets: true,
            lacks_vip_san: false,
        }
    }

    /// Host number `n`, a member where k3s runs, or one that is still to be one.
    fn host_findings(n: u8, role: Role, runs: bool) -> HostFindings {
        let said = HostExamination {
            findings: fleet::job::Payload::default(),
            member: runs.then(|| member(role)),
            cluster: runs.then(|| (api(), TcpPort::API)),
            networks: ["10.43.0.0/16", "10.42.0.0/16"]
                .map(|network| network.parse().unwrap())
                .into(),
            holds_vip: runs && n == 1,
            address: Some(IpAddr::from([10, 0, 0, n])),
            pod_network: runs.then(|| IpAddr::from([10, 42, n, 0])),
            external_cni: false,
            runs,
            listening_ports: if runs {
                Vec::new()
            } else {
                port_probe::required_ports(role, TcpPort::API, false)
            },
            blocked_ports: Vec::new(),
        };
        HostFindings {
            name: format!("h{n}"),
            role,
            runs_keepalived: role == Role::Server,
            said,
            clock: Some(ClockOffset { ahead: 0, error: 1 }),
        }
    }

    fn cluster(runs: bool) -> Vec<HostFindings> {
        vec![
            host_findings(1, Role::Server, runs),
            host_findings(2, Role::Server, runs),
            host_findings(3, Role::Agent, runs),
        ]
    }

    fn said(found: &[HostFinding]) -> Vec<String> {
        let wrong = found
            .iter()
            .filter(|f| f.finding.verdict != DoctorVerdict::Ok);
        wrong
            .map(|f| {
                format!(
                    "{} {:?} {}: {}",
                    f.host, f.finding.verdict, f.finding.check, f.finding.message
                )
            })
            .collect()
    }

    #[test]
    fn no_more_is_tried_than_is_needed() {
        let hosts = cluster(true);
        let all = port_checks(&hosts, &api(), TcpPort::API);
        let words = |n: usize| -> Vec<String> {
            let to = |e: &PortCheck| e.to.map_or("vip".to_owned(), |n| hosts[n].name.clone());
            all[n]
                .iter()
                .map(|e| format!("{} {}", to(e), e.door))
                .collect()
        };
        assert_eq!(
            words(0),
            [
                "h2 9443/tcp",
                "h2 2379/tcp",
                "h2 2380/tcp",
                "h2 10250/tcp",
                "h2 8472/udp",
                "h3 10250/tcp",
                "h3 8472/udp",
                "vip 9443/tcp"
            ]
        );
        assert_eq!(
            words(2),
            [
                "h1 9443/tcp",
                "h1 10250/tcp",
                "h1 8472/udp",
                "h2 9443/tcp",
                "h2 10250/tcp",
                "h2 8472/udp",
                "vip 9443/tcp"
            ]
        );
        // VXLAN is tried through the pods' network where k3s has the port, and straight where
        // smartup has
        let vxlan = |hosts: &[HostFindings]| {
            port_checks(hosts, &api(), TcpPort::API)[2][2]
                .port_probe()
                .cloned()
                .unwrap()
        };
        assert_eq!(
            (vxlan(&hosts).at.to_string(), vxlan(&hosts).transport),
            ("10.42.1.0:10250".to_owned(), Transport::Tcp)
        );
        let before = cluster(false);
        assert_eq!(
            (
                vxlan(&before).at.to_string(),
                vxlan(&before).transport,
                vxlan(&before).smartup
            ),
            ("10.0.0.1:8472".to_owned(), Transport::Udp, true)
        );
        assert!(
            port_checks(&before, &api(), TcpPort::API)[0]
                .iter()
                .all(|e| e.to.is_some()),
            "no server holds the VIP yet"
        );
    }

    fn reach(
        hosts: &[HostFindings],
        answer: impl Fn(&PortProbe) -> ProbeAnswer,
    ) -> Vec<HostFinding> {
        let all = port_checks(hosts, &api(), TcpPort::API);
        let answers = all
            .iter()
            .map(|e| port_probes(e).iter().map(&answer).collect::<Vec<_>>());
        answers
            .enumerate()
            .flat_map(|(n, answers)| check_reach(hosts, n, &all[n], Ok(&answers)))
            .collect()
    }

    #[test]
    fn a_port_that_is_blocked_is_named_with_both_ends() {
        let blocked = |k: &PortProbe| {
            if k.at.to_string() == "10.0.0.3:10250" {
                ProbeAnswer::Unreachable
            } else {
                ProbeAnswer::Open
            }
        };
        let found = said(&reach(&cluster(true), blocked));
        insta::assert_snapshot!(found.join("\n"), @"
        h1 Fail connectivity: to h3 (10.0.0.3), 10250/tcp: host unreachable (a firewall rejects the traffic, or the host is down)
        h2 Fail connectivity: to h3 (10.0.0.3), 10250/tcp: host unreachable (a firewall rejects the traffic, or the host is down)
        ");
        let blocked = |k: &PortProbe| {
            if k.at.ip().to_string() == "10.42.2.0" {
                ProbeAnswer::TimedOut
            } else {
                ProbeAnswer::Open
            }
        };
        insta::assert_snapshot!(said(&reach(&cluster(true), blocked))[0], @"h1 Fail connectivity: to h2 (10.0.0.2), pod network: timed out (a firewall drops the traffic, or the host is down). Both hosts must allow 8472/udp and all traffic from 10.42.0.0/16");
        assert!(said(&reach(&cluster(false), |_| ProbeAnswer::Open)).is_empty());
    }

    #[test]
    fn a_broken_pod_network_names_the_port_and_the_network() {
        let found = said(&reach(&cluster(true), |probe| {
            if probe.at.ip() == IpAddr::from([10, 42, 2, 0]) {
                ProbeAnswer::TimedOut
            } else {
                ProbeAnswer::Open
            }
        }));
        assert_eq!(found.len(), 2);
        for finding in found {
            assert!(finding.contains("8472/udp") && finding.contains("10.42.0.0/16"));
        }
    }

    #[test]
    fn a_new_server_from_another_subnet_cannot_test_etcd() {
        for (runs_keepalived, verdict) in
            [(true, DoctorVerdict::Fail), (false, DoctorVerdict::Unknown)]
        {
            let mut hosts = cluster(true);
            hosts[1] = HostFindings {
                runs_keepalived,
                ..host_findings(2, Role::Server, false)
            };
            let found = reach(&hosts, |probe| match probe.at.to_string().as_str() {
                "10.0.0.1:2379" => ProbeAnswer::TimedOut,
                _ => ProbeAnswer::Open,
            });
            let etcd = found.iter().find(|f| f.finding.message.contains("2379"));
            assert_eq!(etcd.unwrap().finding.verdict, verdict);
        }
    }

    #[test]
    fn an_endpoint_is_compared_but_not_probed() {
        let endpoint = |text: &str| ApiAddress::Endpoint(text.parse().unwrap());
        let mut hosts = cluster(true);
        for host in &mut hosts {
            host.said.cluster = Some((endpoint("lb:9443"), TcpPort::API));
            host.said.holds_vip = false;
        }
        let problems = |api: ApiAddress| said(&compare_hosts(&hosts, &api, TcpPort::API)).len();
        let apis = [endpoint("lb"), endpoint("lb:6443"), api()];
        assert_eq!(apis.map(problems), [0, 3, 3]);
        let checks = port_checks(&hosts, &endpoint("lb"), TcpPort::API);
        assert!(checks.iter().flatten().all(|check| check.to.is_some()));
    }

    #[test]
    fn vxlan_is_not_probed_without_flannel() {
        let mut hosts = cluster(true);
        for host in &mut hosts {
            host.said.external_cni = true;
            host.said.pod_network = None;
        }
        let checks = port_checks(&hosts, &api(), TcpPort::API);
        assert!(checks.iter().flatten().all(|check| check.door != VXLAN));
        assert!(said(&reach(&hosts, |_| ProbeAnswer::Open)).is_empty());
    }

    #[test]
    fn what_cannot_be_tried_is_unknown() {
        let mut hosts = cluster(true);
        hosts[1].said.pod_network = None;
        hosts[2].said.runs = false;
        let found = said(&reach(&hosts, |_| ProbeAnswer::Open));
        insta::assert_snapshot!(found[..2].join("\n"), @"
        h1 Unknown connectivity: to h2 (10.0.0.2), 8472/udp: not tested: k3s is using the port, and the alternative test through the pod network requires the interface flannel.1 on both hosts
        h1 Unknown connectivity: to h3 (10.0.0.3), 10250/tcp, 8472/udp: not tested: k3s is not running on the destination host, and smartup could not open a test listener on the port
        ");
        // a firewall that apply will open tells nothing of what lies between
        let mut before = cluster(false);
        before[2].said.blocked_ports = vec![KUBELET];
        let shut = |k: &PortProbe| {
            if k.at.port() == KUBELET.port && k.at.ip().to_string() == "10.0.0.3" {
                ProbeAnswer::Unreachable
            } else {
                ProbeAnswer::Open
            }
        };
        let found = said(&reach(&before, shut));
        assert!(
            found.len() == 2
                && found[0].starts_with("h1 Unknown")
                && found[0].contains("`smartup apply`"),
            "{found:?}"
        );
        let hosts = cluster(true);
        assert_eq!(
            said(&check_reach(&hosts, 0, &[], Err("it has gone"))),
            ["h1 Unknown connectivity: it has gone"]
        );
    }

    #[test]
    fn hosts_of_one_cluster_and_strangers() {
        assert!(said(&compare_hosts(&cluster(true), &api(), TcpPort::API)).is_empty());
        assert!(
            said(&compare_hosts(&cluster(false), &api(), TcpPort::API)).is_empty(),
            "none of them is a member yet"
        );
        let mut hosts = cluster(true);
        hosts.push(host_findings(4, Role::Server, true));
        hosts.push(host_findings(5, Role::Agent, false));
        hosts.push(host_findings(6, Role::Server, true));
        hosts[1].said.member.as_mut().unwrap().ca = Some("other".into());
        hosts[2].said.cluster = Some((ApiAddress::Vip("10.0.0.99".parse().unwrap()), TcpPort::API));
        let slow = VrrpSettings {
            advert: cluster::AdvertInterval::SECOND,
            ..VrrpSettings::for_vip(vip().addr(), None, Vec::new()).unwrap()
        };
        hosts[3].said.member.as_mut().unwrap().vrrp = Some(VrrpWire::from_settings(&slow));
        hosts[5].role = Role::Agent;
        insta::assert_snapshot!(said(&compare_hosts(&hosts, &api(), TcpPort::API)).join("\n"), @"
        h2 Fail same-cluster: the host belongs to a different cluster: its CA differs from the CA of the other hosts
        h3 Fail same-cluster: the host uses the VIP 10.0.0.99 with the server port 9443, but cluster.yaml specifies the VIP 10.0.0.10 with the server port 9443
        h4 Fail same-cluster: the VRRP settings (version, router ID, interval or password) differ from those of the other servers, which can cause a split brain
        h5 Warn same-cluster: the host has not joined the cluster as an agent node yet
        h6 Fail same-cluster: the host is a server, but cluster.yaml lists the host as an agent node
        ");
    }

    #[test]
    fn several_holders_are_named() {
        let mut hosts = cluster(true);
        hosts[1].said.holds_vip = true;
        let found = said(&compare_hosts(&hosts, &api(), TcpPort::API));
        insta::assert_snapshot!(found.join("\n"), @"
        h1 Fail vip: split brain: 2 servers hold the VIP 10.0.0.10 (h1, h2)
        h2 Fail vip: split brain: 2 servers hold the VIP 10.0.0.10 (h1, h2)
        ");
    }

    #[test]
    fn clocks_that_are_apart() {
        let mut hosts = cluster(true);
        for (host_findings, (ahead, error)) in
            hosts.iter_mut().zip([(40, 5), (1500, 20), (1100, 2000)])
        {
            host_findings.clock = Some(ClockOffset { ahead, error });
        }
        insta::assert_snapshot!(said(&check_clocks(&hosts)).join("\n"), @"
        h1 Warn clock-skew: the clock is 1.4s behind the other hosts
        h3 Unknown clock-skew: cannot measure the clock skew: the round-trip time of 4000ms is too long
        ");
        hosts.truncate(1);
        assert!(
            check_clocks(&hosts).is_empty(),
            "there is nothing to compare it with"
        );
    }
}
