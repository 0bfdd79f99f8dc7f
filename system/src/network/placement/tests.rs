use config::{ApiAddress, Role};

use super::*;
use crate::ErrorKind;
use crate::os::facts::tests::{facts, host_with};

const DEFAULT_ROUTE: &str = r#"[{"dst":"default","dev":"eth0"}]"#;

fn with_vip(role: Role, vip: &str) -> HostOptions {
    HostOptions::new(role, ApiAddress::Vip(vip.parse().unwrap()))
}

fn with_endpoint(endpoint: &str) -> HostOptions {
    let api = ApiAddress::Endpoint(endpoint.parse().unwrap());
    HostOptions::new(Role::Server, api)
}

fn placed(host: &HostFacts, options: &HostOptions, node_ip: Option<&str>) -> Result<String> {
    let (interface, own) = host.place_node(
        OptionSyntax::Flag,
        options,
        node_ip.map(|ip| ip.parse().unwrap()),
    )?;
    Ok(format!("{interface} {own}"))
}

fn place(vip: &str, interface: Option<&str>, node_ip: Option<&str>) -> Result<String, String> {
    let mut options = with_vip(Role::Server, vip);
    options.settings.interface = interface.map(|name| name.parse().unwrap());
    placed(&facts(), &options, node_ip).map_err(|e| e.message)
}

#[test]
fn finds_the_hosts_own_interface_and_address() {
    assert_eq!(place("10.0.0.50", None, None).unwrap(), "eth0 10.0.0.11/24");
    assert_eq!(place("fd00::50", None, None).unwrap(), "eth0 fd00::11/64");
}

#[test]
fn never_selects_the_vip_as_the_node_address() {
    assert_eq!(
        place("10.0.0.10", None, None).unwrap(),
        "eth0 10.0.0.11/24",
        "also on the second run, when the VIP is up"
    );
    assert!(
        place("10.0.0.10", None, Some("10.0.0.10"))
            .unwrap_err()
            .contains("is the VIP")
    );
}

#[test]
fn skips_container_and_tunnel_interfaces() {
    for vip in ["172.17.0.5", "10.8.0.9"] {
        assert!(
            place(vip, None, None)
                .unwrap_err()
                .contains("outside the subnets"),
            "{vip}"
        );
    }
    assert_eq!(
        place("10.8.0.9", Some("ovpn"), None).unwrap(),
        "ovpn 10.8.0.2/24",
        "an explicitly selected tunnel interface is accepted"
    );
}

#[test]
fn reports_why_the_placement_fails() {
    for (vip, interface, node_ip, expected) in [
        ("192.168.7.7", None, None, "outside the subnets"),
        ("10.0.0.50", Some("eth9"), None, "interface eth9 not found"),
        (
            "10.0.0.50",
            Some("docker0"),
            None,
            "outside the subnets of interface docker0",
        ),
        (
            "10.0.0.50",
            None,
            Some("10.0.0.99"),
            "not an IP address of this host",
        ),
        ("10.0.0.255", None, None, "broadcast"),
    ] {
        let e = place(vip, interface, node_ip).unwrap_err();
        assert!(e.contains(expected), "{vip}: {e}");
    }
}

#[test]
fn rejects_the_only_host_address_as_the_vip() {
    let mut f = facts();
    f.links[1].addrs = vec!["10.0.0.11/24".parse().unwrap()];
    let e = f
        .place_node(
            OptionSyntax::Flag,
            &with_vip(Role::Server, "10.0.0.11"),
            None,
        )
        .unwrap_err()
        .message;
    assert!(e.contains("own address"), "{e}");
}

#[test]
fn only_a_server_with_keepalived_needs_the_subnet_of_the_vip() {
    let host = host_with(&[("eth0", "10.80.0.13/24")], DEFAULT_ROUTE);
    let server = with_vip(Role::Server, "10.0.0.10");
    let witness = HostOptions {
        witness: true,
        ..server.clone()
    };
    let agent = with_vip(Role::Agent, "10.0.0.10");
    for options in [agent, witness, with_endpoint("10.0.0.10:6443")] {
        assert_eq!(placed(&host, &options, None).unwrap(), "eth0 10.80.0.13/24");
    }
    let error = placed(&host, &server, None).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.hint.unwrap().contains("endpoint"));
}

#[test]
fn a_cloud_host_can_have_a_single_address_subnet() {
    let host = host_with(&[("eth0", "10.128.0.7/32")], DEFAULT_ROUTE);
    let options = with_endpoint("lb.example.org");
    assert_eq!(placed(&host, &options, None).unwrap(), "eth0 10.128.0.7/32");
}

#[test]
fn the_most_specific_route_to_the_api_selects_the_interface() {
    let host = host_with(
        &[
            ("eth0", "203.0.113.7/24"),
            ("eth1", "10.80.0.13/24"),
            ("eth0.100", "10.81.0.13/24"),
        ],
        r#"[{"dst":"default","dev":"eth0"},{"dst":"10.0.0.0/8","dev":"eth1"},
                {"dst":"10.1.0.0/16","dev":"eth1","metric":200},
                {"dst":"10.1.0.0/16","dev":"eth0.100","metric":100},
                {"dst":"10.2.0.0/16","dev":"unnumbered0"}]"#,
    );
    for (endpoint, expected) in [
        ("10.1.0.10", "eth0.100 10.81.0.13/24"),
        ("10.2.0.10", "eth1 10.80.0.13/24"),
        ("192.0.2.10", "eth0 203.0.113.7/24"),
        ("lb.example.org", "eth0 203.0.113.7/24"),
    ] {
        let found = placed(&host, &with_endpoint(endpoint), None);
        assert_eq!(found.unwrap(), expected);
    }
}

#[test]
fn an_agent_prefers_the_one_interface_in_the_subnet_of_the_vip() {
    let agent = with_vip(Role::Agent, "10.0.0.10");
    let one = [("eth0", "203.0.113.7/24"), ("eth1", "10.0.0.14/24")];
    let found = placed(&host_with(&one, DEFAULT_ROUTE), &agent, None);
    assert_eq!(found.unwrap(), "eth1 10.0.0.14/24");
    let two = [("eth0", "10.0.0.13/24"), ("eth1", "10.0.0.14/24")];
    assert!(placed(&host_with(&two, DEFAULT_ROUTE), &agent, None).is_err());
}

#[test]
fn the_node_ip_selects_any_interface_unless_another_interface_is_named() {
    let mut agent = with_vip(Role::Agent, "10.0.0.50");
    let found = placed(&facts(), &agent, Some("10.8.0.2"));
    assert_eq!(found.unwrap(), "ovpn 10.8.0.2/24");
    agent.settings.interface = Some("eth0".parse().unwrap());
    let error = placed(&facts(), &agent, Some("10.8.0.2")).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);
}

#[test]
fn the_address_follows_the_subnet_and_the_family_of_the_vip() {
    let mut host = facts();
    let addresses = ["fd00::11/64", "192.0.2.11/24", "10.0.0.11/24"];
    host.links[1].addrs = addresses.map(|own| own.parse().unwrap()).to_vec();
    for (mut options, expected) in [
        (with_vip(Role::Agent, "10.0.0.50"), "eth0 10.0.0.11/24"),
        (with_vip(Role::Agent, "10.1.0.50"), "eth0 192.0.2.11/24"),
        (with_vip(Role::Agent, "fd01::50"), "eth0 fd00::11/64"),
        (with_endpoint("lb.example.org"), "eth0 192.0.2.11/24"),
    ] {
        options.settings.interface = Some("eth0".parse().unwrap());
        assert_eq!(placed(&host, &options, None).unwrap(), expected);
    }
}

#[test]
fn an_agent_needs_a_route_and_an_address_other_than_the_vip() {
    let agent = with_vip(Role::Agent, "10.0.0.10");
    let only_vip = host_with(&[("eth0", "10.0.0.10/24")], DEFAULT_ROUTE);
    assert!(placed(&only_vip, &agent, None).is_err());
    assert!(placed(&only_vip, &agent, Some("10.0.0.10")).is_err());
    let no_route = host_with(&[("eth0", "10.80.0.13/24")], "[]");
    assert!(placed(&no_route, &agent, None).is_err());
}
