use config::{Vip, VrrpSettings};
use remote::protocol::VrrpWire;

use super::*;
use host::doctor::DoctorVerdict;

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
        lacks_vip_san: false,
    }
}

/// Returns the test host with the number `n`. If `runs` is true, the host is a cluster member
/// that runs k3s. Otherwise, the host has not joined yet.
fn host_findings(n: u8, role: Role, runs: bool) -> HostFindings {
    let examination = HostExamination {
        findings: remote::job::Payload::default(),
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
        examination,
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

fn describe_problems(found: &[HostFinding]) -> Vec<String> {
    found
        .iter()
        .filter(|f| f.finding.verdict != DoctorVerdict::Ok)
        .map(|f| {
            format!(
                "{} {:?} {}: {}",
                f.host, f.finding.verdict, f.finding.check, f.finding.message
            )
        })
        .collect()
}

#[test]
fn probes_only_the_required_ports() {
    let hosts = cluster(true);
    let all = port_checks(&hosts, &api(), TcpPort::API);
    let checks_of = |n: usize| -> Vec<String> {
        let to = |e: &PortCheck| e.to.map_or("vip".to_owned(), |n| hosts[n].name.clone());
        all[n]
            .iter()
            .map(|e| format!("{} {}", to(e), e.host_port))
            .collect()
    };
    assert_eq!(
        checks_of(0),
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
        checks_of(2),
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
    // The VXLAN port is tested through the pod network if k3s uses the port, and directly if
    // smartup listens on the port.
    let vxlan = |hosts: &[HostFindings]| {
        port_checks(hosts, &api(), TcpPort::API)[2][2]
            .port_probe()
            .cloned()
            .unwrap()
    };
    assert_eq!(
        (vxlan(&hosts).at.to_string(), vxlan(&hosts).transport),
        ("10.42.1.0:10250".to_owned(), PortProtocol::Tcp)
    );
    let before = cluster(false);
    assert_eq!(
        (
            vxlan(&before).at.to_string(),
            vxlan(&before).transport,
            vxlan(&before).smartup
        ),
        ("10.0.0.1:8472".to_owned(), PortProtocol::Udp, true)
    );
    assert!(
        port_checks(&before, &api(), TcpPort::API)[0]
            .iter()
            .all(|e| e.to.is_some()),
        "no server holds the VIP yet"
    );
}

fn run_probes(
    hosts: &[HostFindings],
    respond: impl Fn(&PortProbe) -> PortProbeResult,
) -> Vec<HostFinding> {
    let all = port_checks(hosts, &api(), TcpPort::API);
    let results = all
        .iter()
        .map(|e| port_probes(e).iter().map(&respond).collect::<Vec<_>>());
    results
        .enumerate()
        .flat_map(|(n, results)| check_connectivity(hosts, n, &all[n], Ok(&results)))
        .collect()
}

#[test]
fn a_blocked_port_is_reported_with_source_and_destination() {
    let blocked = |k: &PortProbe| {
        if k.at.to_string() == "10.0.0.3:10250" {
            PortProbeResult::Unreachable
        } else {
            PortProbeResult::Open
        }
    };
    let found = describe_problems(&run_probes(&cluster(true), blocked));
    insta::assert_snapshot!(found.join("\n"), @"
        h1 Fail connectivity: to h3 (10.0.0.3), 10250/tcp: host unreachable (a firewall rejects the traffic, or the host is down)
        h2 Fail connectivity: to h3 (10.0.0.3), 10250/tcp: host unreachable (a firewall rejects the traffic, or the host is down)
        ");
    let blocked = |k: &PortProbe| {
        if k.at.ip().to_string() == "10.42.2.0" {
            PortProbeResult::TimedOut
        } else {
            PortProbeResult::Open
        }
    };
    insta::assert_snapshot!(describe_problems(&run_probes(&cluster(true), blocked))[0], @"h1 Fail connectivity: to h2 (10.0.0.2), pod network: timed out (a firewall drops the traffic, or the host is down). Both hosts must allow 8472/udp and all traffic from 10.42.0.0/16");
    assert!(describe_problems(&run_probes(&cluster(false), |_| PortProbeResult::Open)).is_empty());
}

#[test]
fn a_broken_pod_network_names_the_port_and_the_network() {
    let found = describe_problems(&run_probes(&cluster(true), |probe| {
        if probe.at.ip() == IpAddr::from([10, 42, 2, 0]) {
            PortProbeResult::TimedOut
        } else {
            PortProbeResult::Open
        }
    }));
    assert_eq!(found.len(), 2);
    for finding in found {
        assert!(finding.contains("8472/udp") && finding.contains("10.42.0.0/16"));
    }
}

#[test]
fn a_new_server_from_another_subnet_cannot_test_etcd() {
    for (runs_keepalived, verdict) in [(true, DoctorVerdict::Fail), (false, DoctorVerdict::Unknown)]
    {
        let mut hosts = cluster(true);
        hosts[1] = HostFindings {
            runs_keepalived,
            ..host_findings(2, Role::Server, false)
        };
        let found = run_probes(&hosts, |probe| match probe.at.to_string().as_str() {
            "10.0.0.1:2379" => PortProbeResult::TimedOut,
            _ => PortProbeResult::Open,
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
        host.examination.cluster = Some((endpoint("lb:9443"), TcpPort::API));
        host.examination.holds_vip = false;
    }
    let problems =
        |api: ApiAddress| describe_problems(&compare_hosts(&hosts, &api, TcpPort::API)).len();
    let apis = [endpoint("lb"), endpoint("lb:6443"), api()];
    assert_eq!(apis.map(problems), [0, 3, 3]);
    let checks = port_checks(&hosts, &endpoint("lb"), TcpPort::API);
    assert!(checks.iter().flatten().all(|check| check.to.is_some()));
}

#[test]
fn vxlan_is_not_probed_without_flannel() {
    let mut hosts = cluster(true);
    for host in &mut hosts {
        host.examination.external_cni = true;
        host.examination.pod_network = None;
    }
    let checks = port_checks(&hosts, &api(), TcpPort::API);
    assert!(
        checks
            .iter()
            .flatten()
            .all(|check| check.host_port != VXLAN)
    );
    assert!(describe_problems(&run_probes(&hosts, |_| PortProbeResult::Open)).is_empty());
}

#[test]
fn an_untestable_port_is_reported_as_unknown() {
    let mut hosts = cluster(true);
    hosts[1].examination.pod_network = None;
    hosts[2].examination.runs = false;
    let found = describe_problems(&run_probes(&hosts, |_| PortProbeResult::Open));
    insta::assert_snapshot!(found[..2].join("\n"), @"
        h1 Unknown connectivity: to h2 (10.0.0.2), 8472/udp: not tested: k3s is using the port, and the alternative test through the pod network requires the interface flannel.1 on both hosts
        h1 Unknown connectivity: to h3 (10.0.0.3), 10250/tcp, 8472/udp: not tested: k3s is not running on the destination host, and smartup could not open a test listener on the port
        ");
    // If the host firewall blocks a port until `apply` opens the port, the probe proves nothing
    // about the network between the hosts.
    let mut before = cluster(false);
    before[2].examination.blocked_ports = vec![KUBELET];
    let blocked = |k: &PortProbe| {
        if k.at.port() == KUBELET.port && k.at.ip().to_string() == "10.0.0.3" {
            PortProbeResult::Unreachable
        } else {
            PortProbeResult::Open
        }
    };
    let found = describe_problems(&run_probes(&before, blocked));
    assert!(
        found.len() == 2
            && found[0].starts_with("h1 Unknown")
            && found[0].contains("`smartup apply`"),
        "{found:?}"
    );
    let hosts = cluster(true);
    assert_eq!(
        describe_problems(&check_connectivity(&hosts, 0, &[], Err("it has gone"))),
        ["h1 Unknown connectivity: it has gone"]
    );
}

#[test]
fn detects_hosts_that_do_not_match_the_cluster() {
    assert!(describe_problems(&compare_hosts(&cluster(true), &api(), TcpPort::API)).is_empty());
    assert!(
        describe_problems(&compare_hosts(&cluster(false), &api(), TcpPort::API)).is_empty(),
        "no host is a member yet"
    );
    let mut hosts = cluster(true);
    hosts.push(host_findings(4, Role::Server, true));
    hosts.push(host_findings(5, Role::Agent, false));
    hosts.push(host_findings(6, Role::Server, true));
    hosts[1].examination.member.as_mut().unwrap().ca = Some("other".into());
    hosts[2].examination.cluster =
        Some((ApiAddress::Vip("10.0.0.99".parse().unwrap()), TcpPort::API));
    let slow = VrrpSettings {
        advert_interval: config::AdvertInterval::SECOND,
        ..VrrpSettings::for_vip(vip().addr(), None, Vec::new()).unwrap()
    };
    hosts[3].examination.member.as_mut().unwrap().vrrp = Some(VrrpWire::from_settings(&slow));
    hosts[5].role = Role::Agent;
    insta::assert_snapshot!(describe_problems(&compare_hosts(&hosts, &api(), TcpPort::API)).join("\n"), @"
        h2 Fail same-cluster: the host belongs to a different cluster: its CA differs from the CA of the other hosts
        h3 Fail same-cluster: the host uses the VIP 10.0.0.99 with the server port 9443, but cluster.yaml specifies the VIP 10.0.0.10 with the server port 9443
        h4 Fail same-cluster: the VRRP settings (version, router ID, interval or password) differ from those of the other servers, which can cause a split brain
        h5 Warn same-cluster: the host has not joined the cluster as an agent node yet
        h6 Fail same-cluster: the host is a server, but cluster.yaml lists the host as an agent node
        ");
}

#[test]
fn a_split_brain_names_all_servers_that_hold_the_vip() {
    let mut hosts = cluster(true);
    hosts[1].examination.holds_vip = true;
    let found = describe_problems(&compare_hosts(&hosts, &api(), TcpPort::API));
    insta::assert_snapshot!(found.join("\n"), @"
        h1 Fail vip: split brain: 2 servers hold the VIP 10.0.0.10 (h1, h2)
        h2 Fail vip: split brain: 2 servers hold the VIP 10.0.0.10 (h1, h2)
        ");
}

#[test]
fn detects_clock_skew_between_hosts() {
    let mut hosts = cluster(true);
    for (host_findings, (ahead, error)) in hosts.iter_mut().zip([(40, 5), (1500, 20), (1100, 2000)])
    {
        host_findings.clock = Some(ClockOffset { ahead, error });
    }
    insta::assert_snapshot!(describe_problems(&check_clocks(&hosts)).join("\n"), @"
        h1 Warn clock-skew: the clock is 1.4s behind the other hosts
        h3 Unknown clock-skew: cannot measure the clock skew: the round-trip time of 4000ms is too long
        ");
    hosts.truncate(1);
    assert!(
        check_clocks(&hosts).is_empty(),
        "a single clock cannot be compared"
    );
}
