use std::fs;
use std::path::PathBuf;

use ::config::{ApiAddress, JoinToken, NodeService};
use system::ErrorKind;

use super::*;
use crate::settings::desired::tests::{config, settings};
use crate::{ClusterNetwork, ClusterSettings};

fn managed(role: Role, flags: &str, config_file: &str) -> HostConfig {
    let installation = Installation::managed(role);
    let mut env_file = EnvFile::default();
    env_file.set_flags(&K3sFlags::parse(flags));
    HostConfig {
        sources: SettingSources {
            argv: installation.command.argv.clone(),
            env: vec![(Some(paths::env(role)), env_file.variables())],
            files: vec![(installation.config_file.clone(), config_file.to_owned())],
        },
        installation,
        drop_in: K3sConfig::default(),
        node_drop_in: K3sConfig::default(),
        env_file,
    }
}

/// Returns an adopted server with these flags in its unit and this config.yaml.
fn adopted(flags: &str, config_file: &str) -> HostConfig {
    let mut host = managed(Role::Server, flags, config_file);
    host.installation.origin = Origin::Adopted;
    host
}

fn server(flags: &str) -> K3sSettings {
    K3sSettings {
        config: config(flags),
        mode: SetupMode::Apply,
        ..settings(Role::Server, true)
    }
}

#[test]
fn the_settings_of_an_adopted_host_need_no_drop_in() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/configs");
    for name in [
        "01-unknown-key",
        "02-dual-stack",
        "07-drop-in-replaces-list",
        "08-unquoted-mode",
        "09-empty-key",
    ] {
        let case = cases.join(name);
        let mut host = adopted("", &fs::read_to_string(case.join("config.yaml")).unwrap());
        let directory = PathBuf::from(format!("{}.d", paths::DEFAULT_CONFIG));
        for entry in fs::read_dir(case.join("config.yaml.d"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let text = fs::read_to_string(entry.path()).unwrap();
            let path = directory.join(entry.file_name());
            host.sources = host.sources.with_file(&path, &text);
        }
        let settings = K3sSettings {
            config: host.sources.evaluate().unwrap().to_config(),
            ..server("")
        };
        assert!(host.plan(&settings).unwrap().drop_in.is_empty(), "{name}");
    }
}

#[test]
fn the_drop_in_adds_to_lists_and_replaces_other_values() {
    let host = adopted("-d /srv/k3s", "disable: [traefik]\nnode-name: a\n");
    let desired = "--disable=traefik,servicelb --node-name=b --data-dir=/srv/k3s --debug=false \
                  --tls-san-security=false --secrets-encryption";
    let plan = host.plan(&server(desired)).unwrap();
    assert_eq!(
        plan.drop_in,
        config("--disable=servicelb --node-name=b --tls-san-security=false")
    );
    assert_eq!(plan.effective.values("disable"), ["traefik", "servicelb"]);
    assert_eq!(plan.effective.values("tls-san"), ["10.0.0.10"]);
}

#[test]
fn a_setting_that_the_command_line_overrides_is_refused() {
    for (unit, desired) in [
        ("--node-name=a", "--node-name=b"),
        ("--node-ip=10.0.0.11", "--node-ip=10.0.0.12"),
        ("--kubelet-arg=max-pods=90", "--kubelet-arg=max-pods=91"),
    ] {
        let error = adopted(unit, "").plan(&server(desired)).err().unwrap();
        assert_eq!(error.kind, ErrorKind::Refused, "{desired}");
    }
    let host = adopted("--kubelet-arg=v=1", "kubelet-arg: [max-pods=90]");
    assert!(host.plan(&server("--kubelet-arg=max-pods=91")).is_ok());
}

#[test]
fn only_a_declarative_run_removes_settings() {
    let mut host = managed(Role::Server, "--debug", "");
    host.drop_in = config("--disable=traefik");
    let mut settings = server("--kubelet-arg=v=1");
    let plan = host.plan(&settings).unwrap();
    assert_eq!(plan.drop_in, config("--kubelet-arg=v=1"));
    assert!(plan.flags.has("--debug"));
    settings.mode = SetupMode::Merge;
    assert_eq!(
        host.plan(&settings).unwrap().drop_in,
        config("--disable=traefik --kubelet-arg=v=1")
    );
}

#[test]
fn the_vip_is_in_the_certificate_and_is_not_the_node_address() {
    let flags = |role, first| {
        managed(role, "", "")
            .plan(&settings(role, first))
            .unwrap()
            .flags
            .to_string()
    };
    assert_eq!(
        flags(Role::Server, true),
        "--cluster-init --tls-san=10.0.0.10 --https-listen-port=9443 --node-ip=10.0.0.11 --flannel-iface=eth0"
    );
    assert_eq!(
        flags(Role::Agent, false),
        "--node-ip=10.0.0.11 --flannel-iface=eth0"
    );
}

/// k3s 1.36.3 exits if `flannel-iface` names a missing interface, and otherwise follows the default
/// route (`LookupExtInterface` in `pkg/agent/flannel/flannel.go`).
#[test]
fn the_interface_of_the_default_route_is_not_named() {
    let settings = K3sSettings {
        has_default_route: true,
        ..settings(Role::Agent, false)
    };
    let plan = managed(Role::Agent, "--flannel-iface=old0", "").plan(&settings);
    assert_eq!(plan.unwrap().flags.to_string(), "--node-ip=10.0.0.11");
}

#[test]
fn the_config_replaces_the_flags_of_smartup() {
    let present = "--node-ip=10.0.0.11 --flannel-iface=eth0 --etcd-arg=election-timeout=1000";
    let host = managed(Role::Server, present, "flannel-iface: eth1");
    let settings = K3sSettings {
        etcd: Some(EtcdTiming::K3S),
        ..server("--node-ip=10.0.0.11 --etcd-arg=election-timeout=9000")
    };
    let plan = host.plan(&settings).unwrap();
    assert!(!plan.flags.has("--node-ip") && !plan.flags.has("--flannel-iface"));
    assert_eq!(plan.effective.values("node-ip"), ["10.0.0.11"]);
    assert_eq!(
        plan.effective.values("etcd-arg"),
        ["election-timeout=9000", "heartbeat-interval=500"]
    );
}

#[test]
fn an_ipv6_server_gets_ipv6_networks_unless_they_are_configured() {
    let settings = K3sSettings {
        node_ip: "fd00::11".parse().unwrap(),
        ..server("--cluster-cidr=fd00:99::/56")
    };
    let host = managed(Role::Server, "--cluster-cidr=fd00:42::/56", "");
    let effective = host.plan(&settings).unwrap().effective;
    assert_eq!(effective.values("cluster-cidr"), ["fd00:99::/56"]);
    assert_eq!(effective.values("service-cidr"), ["fd00:43::/112"]);
}

#[test]
fn a_dual_stack_node_gets_one_address_of_each_family() {
    let mut settings = server("--cluster-cidr=10.42.0.0/16,fd00:42::/56");
    let node_ip = |present: &str, settings: &K3sSettings| {
        let plan = managed(settings.role, present, "").plan(settings);
        plan.map(|plan| plan.effective.values("node-ip").join(","))
    };
    assert_eq!(node_ip("", &settings).unwrap_err().kind, ErrorKind::Invalid);
    settings.addresses = ["10.0.0.11", "fd00::11", "fd00::12"]
        .map(|address| address.parse().unwrap())
        .into();
    assert_eq!(node_ip("", &settings).unwrap(), "10.0.0.11,fd00::11");
    assert_eq!(
        node_ip("--node-ip=10.0.0.11,fd00::12", &settings).unwrap(),
        "10.0.0.11,fd00::12"
    );

    settings.role = Role::Agent;
    settings.config = config("--cluster-cidr=fd00:42::/56,10.42.0.0/16");
    settings.take_network_keys();
    assert_eq!(node_ip("", &settings).unwrap(), "fd00::11,10.0.0.11");
}

#[test]
fn an_endpoint_is_in_the_certificate_and_keeps_its_own_port() {
    let settings = K3sSettings {
        api: ApiAddress::Endpoint("lb.example.org:6443".parse().unwrap()),
        first: false,
        ..server("")
    };
    for host in [managed(Role::Server, "", ""), adopted("", "")] {
        let effective = host.plan(&settings).unwrap().effective;
        assert_eq!(effective.values("tls-san"), ["lb.example.org"]);
    }
    let plan = managed(Role::Server, "", "").plan(&settings).unwrap();
    assert_eq!(plan.effective.value("https-listen-port"), Some("9443"));
    assert_eq!(settings.join_url(), "https://lb.example.org:6443");
}

#[test]
fn the_primary_family_of_a_server_is_the_family_of_the_vip() {
    for desired in [
        "--cluster-cidr=fd00:42::/56,10.42.0.0/16",
        "--node-ip=fd00::11,10.0.0.11",
    ] {
        let mut settings = server(desired);
        settings.addresses = vec![settings.node_ip, "fd00::11".parse().unwrap()];
        for host in [managed(Role::Server, "", ""), adopted("", "")] {
            let error = host.plan(&settings).err().unwrap();
            assert_eq!(error.kind, ErrorKind::Invalid, "{desired}");
        }
        settings.addresses.reverse();
        settings.node_ip = settings.addresses[0];
        assert!(managed(Role::Server, "", "").plan(&settings).is_ok());
    }
}

#[test]
fn a_new_server_without_flannel_disables_network_policies() {
    let mut host = managed(Role::Server, "--flannel-iface=eth0", "");
    let mut desired = server("--flannel-backend=none");
    let plan = host.plan(&desired).unwrap();
    assert!(plan.effective.is_true(NETWORK_POLICY) && !plan.flags.has("--flannel-iface"));

    let explicit = server("--flannel-backend=none --disable-network-policy=false");
    let effective = host.plan(&explicit).unwrap().effective;
    assert!(!effective.is_true(NETWORK_POLICY));

    desired.registered = true;
    let effective = host.plan(&desired).unwrap().effective;
    assert!(!effective.is_true(NETWORK_POLICY));
    host.drop_in = plan.drop_in;
    assert_eq!(host.plan(&desired).unwrap().drop_in, host.drop_in);

    let agent = K3sSettings {
        network: Some(ClusterNetwork {
            cidrs: Vec::new(),
            services: [NodeService::ExternalCni].into(),
        }),
        ..settings(Role::Agent, false)
    };
    let plan = managed(Role::Agent, "", "").plan(&agent).unwrap();
    assert!(plan.drop_in.is_empty() && !plan.flags.has("--flannel-iface"));
}

#[test]
fn the_etcd_timing_of_the_administrator_takes_precedence() {
    let settings = K3sSettings {
        etcd: Some(EtcdTiming::K3S),
        ..server("")
    };
    let timing = |host: HostConfig| host.plan(&settings).unwrap().node_timing;
    assert_eq!(timing(adopted("", "")), Some(EtcdTiming::K3S));
    assert_eq!(
        timing(adopted("", "etcd-arg: [election-timeout=9000]")),
        None
    );
}

#[test]
fn a_requested_encryption_does_not_change_a_member() {
    let encrypts = |present: &str, desired: &str| {
        let plan = managed(Role::Server, present, "").plan(&server(desired));
        plan.unwrap().effective.is_true(ENCRYPTION)
    };
    assert!(encrypts("--secrets-encryption", ""));
    assert!(!encrypts("", "--secrets-encryption"));
}

/// Returns a server with the settings `desired` and `config_file` that has inherited from a cluster
/// with the flags `cluster`, and the keys that still differ.
fn inherit(cluster: &str, desired: &str, config_file: &str) -> (K3sSettings, Vec<String>) {
    let mut settings = K3sSettings {
        first: false,
        addresses: vec!["10.0.0.11".parse().unwrap(), "fd00::11".parse().unwrap()],
        ..server(desired)
    };
    let cluster = ClusterSettings::from_flags(&K3sFlags::parse(cluster));
    let remaining = managed(Role::Server, "", config_file).inherit(&mut settings, &cluster);

    let keys = remaining.unwrap().iter().map(|d| d.key().into()).collect();
    (settings, keys)
}

/// k3s 1.36.3 exits with "critical configuration value mismatch between servers" otherwise.
#[test]
fn a_joining_server_inherits_only_the_settings_that_it_lacks() {
    let no_flannel = "--flannel-backend=none";
    let no_policies = "--flannel-backend=none --disable-network-policy";
    let policies = "--flannel-backend=none --disable-network-policy=false";
    let registry = "--embedded-registry --secrets-encryption";
    let services = "--service-cidr=10.98.0.0/16";

    for (cluster, desired, inherited) in [
        ("", "", ""),
        (registry, "", registry),
        (registry, "--embedded-registry", "--secrets-encryption"),
        (services, "", services),
        (no_policies, "", no_flannel),
        (no_policies, no_flannel, ""),
        (no_flannel, "", policies),
    ] {
        let (settings, remaining) = inherit(cluster, desired, "");
        assert_eq!(settings.cluster_flags.to_string(), inherited, "{cluster}");
        assert_eq!(remaining, [""; 0], "{cluster}");
    }
}

#[test]
fn a_joining_server_keeps_the_values_that_the_user_has_chosen() {
    let cluster = "--flannel-backend=host-gw --embedded-registry";
    let (settings, remaining) = inherit(
        cluster,
        "--flannel-backend=vxlan",
        "embedded-registry: false",
    );
    assert_eq!(remaining, ["flannel-backend", "embedded-registry"]);
    assert!(settings.cluster_flags.is_empty());
}

#[test]
fn inherited_networks_select_the_node_addresses_and_outlive_the_join() {
    let cluster =
        "--cluster-cidr=10.42.0.0/16,fd00:42::/56 --service-cidr=10.43.0.0/16,fd00:43::/112";
    let (mut settings, _) = inherit(cluster, "", "");
    let joined = managed(Role::Server, "", "").plan(&settings).unwrap();
    assert_eq!(
        joined.effective.values("node-ip"),
        ["10.0.0.11", "fd00::11"]
    );

    settings.cluster_flags = K3sFlags::default();
    settings.registered = true;
    let member = managed(Role::Server, &joined.flags.to_string(), "");
    assert_eq!(member.plan(&settings).unwrap().flags, joined.flags);
}

#[test]
fn the_environment_file_keeps_hand_written_lines_and_the_agent_token() {
    let render = |text: &str, settings: &K3sSettings| {
        let mut host = managed(Role::Server, "", "");
        host.env_file = EnvFile::parse(text);
        let flags = host.plan(settings).unwrap().flags;
        render_environment(host.env_file, settings, &flags).text()
    };
    let lines = "# proxy\nHTTPS_PROXY=http://p:3128\nK3S_TOKEN=s3cret\n";
    let hand_written = format!("{lines}K3S_EXTRA_FLAGS=\"--cluster-init --disable traefik\"\n");
    let first_server = K3sSettings {
        agent_token: Some(JoinToken::parse("agents").unwrap()),
        ..server("")
    };
    let once = render(&hand_written, &first_server);
    assert!(once.starts_with(lines), "{once}");
    assert!(once.contains("--disable=traefik"), "{once}");
    assert!(once.contains("\nK3S_AGENT_TOKEN=agents\n"), "{once}");
    assert!(!once.contains("K3S_URL"), "{once}");
    assert_eq!(render(&once, &server("")), once);

    let joining_node = EnvFile::parse(&render("", &settings(Role::Server, false)));
    assert_eq!(
        joining_node.get("K3S_URL").unwrap(),
        "https://10.0.0.10:9443"
    );
}
