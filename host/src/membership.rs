//! The cluster membership of this host, which smartup stores between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use config::{
    AgeRecipient, ApiAddress, ApiHost, Cni, DnsName, HostSettings, InterfaceName, K3sConfig,
    NodeName, NodeService, Role, SetupMode, TcpPort, Vip,
};
use firewall::FirewallRules;
use ipnet::IpNet;
use k3s::{ClusterApi, ClusterNetwork, ClusterSettings, K3sHost};
use k3s_safety::identity::check_node_name;
use remote::protocol::VrrpWire;
use serde::{Deserialize, Serialize};
use system::{Error, FileStep, Host, HostFacts, Machine, Result};

/// The settings with which this host was set up as a cluster member. The file is stored in
/// smartup's state directory with mode 0600, because the settings can include the VRRP password.
///
/// Join tokens are created from these settings, and `status` compares the host with these settings.
/// The settings are also the defaults for later runs. For example, running `init` again without
/// `--auth-pass-file` must not change the VRRP version of a running cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Membership {
    /// The k3s role of this host (server or agent).
    pub role: Role,
    /// True if this host is a witness, which is a server that runs only etcd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// True if this host initialized the cluster.
    pub first: bool,
    /// The VIP or the endpoint. A VIP has a prefix length only on a host that runs keepalived. An
    /// endpoint always has a port.
    pub api: ApiAddress,
    /// The DNS name of the VIP, for the API certificate and for kubeconfigs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_name: Option<DnsName>,
    /// The TCP port on which the servers serve the Kubernetes API.
    pub port: TcpPort,
    /// The network interface that has the node's IP address and carries the pod traffic.
    pub interface: InterfaceName,
    /// The name under which the node joined. `None` if the hostname was not a valid node name.
    #[serde(deserialize_with = "Option::deserialize")]
    pub node_name: Option<NodeName>,
    /// The recorded k3s settings that must be the same on all servers. `None` on an agent node.
    #[serde(deserialize_with = "Option::deserialize")]
    pub cluster_settings: Option<ClusterSettings>,
    pub node_ip: IpAddr,
    /// The settings of this host. The interface is recorded only in [`Self::interface`].
    pub settings: HostSettings,
    /// The CNI plugin that replaces flannel, if smartup knows its ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cni: Option<Cni>,
    /// The CIDRs of the pod and service networks.
    pub networks: Vec<IpNet>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub services: BTreeSet<NodeService>,
    /// The VRRP settings. `None` on a host that does not run keepalived.
    #[serde(deserialize_with = "Option::deserialize")]
    pub vrrp: Option<VrrpWire>,
    /// The age recipients for which a server encrypts the tokens that are stored with snapshots. If
    /// the list is empty, the server does not encrypt the tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshot_recipients: Vec<AgeRecipient>,
}

impl Membership {
    pub(crate) fn path() -> PathBuf {
        Path::new(Host::STATE).join("membership.json")
    }

    /// Loads the stored membership. Returns `None` if smartup has not set up this host.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn load(machine: &Machine) -> Result<Option<Self>> {
        let path = Self::path();
        let Some(file) = machine.fs.read_optional(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&file.content)
            .map(Some)
            .map_err(|e| {
                Error::failed(format!("cannot parse {}", path.display()))
                    .because(e)
                    .hint(
                        "move the file to another directory, then recreate the file with `smartup \
                         apply`. Without cluster.yaml, run the `smartup init` or `smartup join` command with \
                         all original flags instead",
                    )
            })
    }

    /// Loads the stored membership of a host that must be a cluster member.
    ///
    /// # Errors
    /// Returns `Refused` if smartup has not set up this host. Fails if the file is unreadable or
    /// corrupt.
    pub fn require(machine: &Machine) -> Result<Self> {
        Self::load(machine)?.ok_or_else(|| {
            Error::refused("smartup has not set up this host").hint(
                "to manage a cluster from another machine, pass `-f cluster.yaml`. If smartup did \
                 not create the cluster, first run `smartup adopt` (for a cluster from the k3s \
                 installer) or `smartup apply` (for a manually installed cluster)",
            )
        })
    }

    /// Deletes the stored membership after this host has left the cluster.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn forget(machine: &Machine) -> Result<()> {
        machine.fs.remove_file(Self::path())
    }

    /// Returns the current name of this host's Node, after checking that the name is the one under
    /// which the host joined.
    ///
    /// # Errors
    /// Refuses if the hostname or the k3s setting `node-name` has changed the name since the node
    /// joined.
    pub fn node_name(&self, k3s: &K3sHost) -> Result<NodeName> {
        let current = k3s.node_name()?;
        check_node_name(self.node_name.as_ref(), &current).map(|()| current)
    }

    /// Checks that `address` is the IP address with which this server joined, because etcd
    /// identifies a member by its address. The check always passes on an agent node.
    ///
    /// # Errors
    /// Refuses if this host is a server that joined with another address.
    pub fn check_address(&self, address: Option<IpAddr>) -> Result<()> {
        k3s_safety::identity::check_address(self.role, self.node_ip, address)
    }

    /// Returns true if this host runs the Kubernetes API server, which means that the host is a
    /// server and not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }

    /// Returns the VIP, or `None` if the cluster has an endpoint.
    pub fn vip(&self) -> Option<Vip> {
        self.api.vip()
    }

    /// Returns true if `api` is not the recorded API address.
    pub(crate) fn moves_to(&self, api: &ApiAddress) -> bool {
        !self.api.is_same(api, self.port)
    }

    /// Returns true if the API address is the address of this server, as `smartup init` selects by
    /// default.
    pub(crate) fn is_api_address(&self) -> bool {
        self.api_url() == ApiHost::Ip(self.node_ip).url(self.port)
    }

    pub fn holds_vip(&self, facts: &HostFacts) -> bool {
        self.vip().is_some_and(|vip| facts.has_address(vip.addr()))
    }

    /// Returns true if this host serves the health checks of a load balancer.
    pub fn serves_health(&self) -> bool {
        self.runs_api() && self.vip().is_none()
    }

    /// Returns the unit that directs API clients to this server: keepalived, or the node daemon,
    /// which serves the health endpoint. Returns `None` on an agent node and on a witness.
    pub fn api_unit(&self) -> Option<&'static str> {
        if self.vrrp.is_some() {
            Some(keepalived::paths::UNIT)
        } else {
            self.serves_health().then_some(templates::daemon::UNIT)
        }
    }

    /// Returns the URL of the API through the VIP or the endpoint. The URL never contains
    /// [`Self::dns_name`], so that a cluster with a VIP does not depend on DNS.
    pub fn api_url(&self) -> String {
        self.api.url(self.port)
    }

    /// Returns the URL for the kubeconfig of a user, which prefers [`Self::dns_name`].
    pub fn kubeconfig_url(&self) -> String {
        match &self.dns_name {
            Some(name) => ApiHost::Name(name.clone()).url(self.port),
            None => self.api_url(),
        }
    }

    pub(crate) fn cluster_api(&self) -> ClusterApi {
        ClusterApi {
            address: self.api.clone(),
            server_port: self.port,
        }
    }

    /// Returns the step that writes the membership to `membership.json`.
    ///
    /// # Errors
    /// Fails if the membership cannot be serialized.
    pub fn write_step(&self) -> Result<FileStep> {
        let mut text = serde_json::to_string_pretty(self)
            .map_err(|e| Error::failed("cannot serialize membership.json").because(e))?;
        text.push('\n');
        Ok(FileStep::new(Self::path(), text)
            .with_mode(0o600)
            .with_mask(mask_password))
    }

    /// Sets the CIDRs and the node-to-node services of the cluster network in this membership. Does
    /// not write `membership.json`.
    pub fn set_network(&mut self, network: ClusterNetwork) {
        self.networks = network.cidrs;
        self.services = network.services;
    }

    /// Returns true if another CNI plugin replaces flannel.
    pub(crate) fn has_external_cni(&self) -> bool {
        self.services.contains(&NodeService::ExternalCni)
    }

    pub fn network(&self) -> ClusterNetwork {
        ClusterNetwork {
            cidrs: self.networks.clone(),
            services: self.services.clone(),
        }
    }

    /// Returns the inputs for the firewall rules of this host. A CNI plugin that is installed on
    /// the host takes precedence over the recorded plugin.
    pub fn firewall_rules(&self, machine: &Machine) -> FirewallRules {
        let cni = if self.has_external_cni() {
            k3s::installed_cni(machine).or(self.cni)
        } else {
            None
        };
        FirewallRules {
            role: self.role,
            port: self.port,
            interface: self.interface.clone(),
            trusted: self.networks.clone(),
            services: self.services.clone(),
            vrrp: self.vrrp.is_some(),
            vrrp_peers: self
                .vrrp
                .iter()
                .flat_map(|vrrp| vrrp.peers_of(self.node_ip))
                .collect(),
            health: self.serves_health(),
            ipv6: self.node_ip.is_ipv6(),
            cni,
            settings: self.settings.firewall.clone(),
            omits_node_ports: false,
            omits_api_port: false,
        }
    }

    /// Returns the k3s settings for this membership. The caller passes the token, which is stored
    /// in the k3s environment file and not in the membership. On a server, [`Self::dns_name`] is
    /// added to `tls-san` in `config`.
    pub fn k3s_settings(
        &self,
        token: config::JoinToken,
        mut config: K3sConfig,
        mode: SetupMode,
    ) -> k3s::K3sSettings {
        if self.role == Role::Server
            && let Some(name) = &self.dns_name
        {
            config.append("tls-san", &[name.to_string()]);
        }
        k3s::K3sSettings {
            role: self.role,
            witness: self.witness,
            first: self.first,
            api: self.api.clone(),
            port: self.port,
            node_ip: self.node_ip,
            interface: self.interface.clone(),
            has_default_route: false,
            images: k3s::ImageSources::default(),
            token,
            agent_token: None,
            host: self.settings.clone(),
            etcd: None,
            cluster_flags: k3s::K3sFlags::default(),
            config,
            env: BTreeMap::new(),
            mode,
            addresses: Vec::new(),
            network: (!self.networks.is_empty()).then(|| self.network()),
            adds_vip_san: false,
            registered: false,
        }
    }
}

/// Adds the addresses and the routes of the node's interface to `settings`.
pub(crate) fn add_interface_facts(facts: &HostFacts, settings: &mut k3s::K3sSettings) {
    let api = settings.api.host().ip();
    settings.addresses = facts
        .links
        .iter()
        .filter(|link| link.name == settings.interface)
        .flat_map(|link| link.addrs.iter().map(IpNet::addr))
        .filter(|address| *address == settings.node_ip || Some(*address) != api)
        .collect();

    // flannel follows the IPv4 default route, unless the cluster has only IPv6.
    let ipv4 = settings.addresses.iter().copied().find(IpAddr::is_ipv4);
    settings.has_default_route = ipv4
        .into_iter()
        .chain([settings.node_ip])
        .all(|address| facts.is_only_default_interface(&settings.interface, address));
}

/// Returns the SHA-256 of the CA certificate that k3s uses on this host in either role, even if
/// smartup did not set up k3s. Returns `None` if the host has no such certificate.
pub(crate) fn host_ca(k3s: &K3sHost) -> Result<Option<String>> {
    Ok(ca_hash(k3s, Role::Server)?.or(ca_hash(k3s, Role::Agent)?))
}

/// Returns the hex-encoded SHA-256 of the CA certificate that k3s uses in `role`, or `None` if the
/// file does not exist or was emptied by a power cut.
pub(crate) fn ca_hash(k3s: &K3sHost, role: Role) -> Result<Option<String>> {
    // The copy on an agent node can have an additional line break.
    Ok(k3s
        .fs
        .read_optional(k3s::paths::ca(k3s, role))?
        .filter(|file| !file.content.is_empty())
        .map(|file| system::sha256_hex(file.content.trim_ascii())))
}

fn mask_password(line: &str) -> String {
    match line.split_once("\"auth_pass\": ") {
        Some((indent, value)) if value.starts_with('"') => {
            format!("{indent}\"auth_pass\": (redacted)")
        }
        _ => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use config::{AuthPass, HostOptions, JoinToken, VrrpSettings};

    use super::*;
    use crate::setup::planned_membership::tests::{endpoint, planned, vip};

    #[test]
    fn a_membership_round_trips_and_masks_the_password() {
        let vrrp = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            Some(AuthPass::parse("mypasswd").unwrap()),
            vec![],
        )
        .unwrap();
        let membership = Membership {
            role: Role::Server,
            witness: false,
            first: true,
            api: vip("10.0.0.10/24"),
            dns_name: None,
            port: TcpPort::API,
            interface: "eth0".parse().unwrap(),
            node_name: "h1".parse().ok(),
            cluster_settings: None,
            node_ip: "10.0.0.11".parse().unwrap(),
            settings: HostSettings::default(),
            cni: None,
            networks: vec!["10.42.0.0/16".parse().unwrap()],
            services: BTreeSet::new(),
            vrrp: Some(VrrpWire::from_settings(&vrrp)),
            snapshot_recipients: vec![AgeRecipient::Classic([9; 32])],
        };
        assert_eq!(membership.api_unit(), Some(keepalived::paths::UNIT));
        membership.check_address(Some(membership.node_ip)).unwrap();
        assert!(membership.check_address("10.0.0.12".parse().ok()).is_err());
        let text = serde_json::to_string_pretty(&membership).unwrap();
        let fields: serde_json::Map<_, _> = serde_json::from_str(&text).unwrap();
        for key in ["node_name", "cluster_settings", "settings", "vrrp"] {
            let mut damaged = fields.clone();
            damaged.remove(key);
            assert!(
                serde_json::from_value::<Membership>(damaged.into()).is_err(),
                "{key}"
            );
        }

        let restored: Membership = serde_json::from_str(&text).unwrap();
        assert_eq!(restored.snapshot_recipients, membership.snapshot_recipients);
        assert_eq!(
            restored
                .vrrp
                .unwrap()
                .to_settings()
                .unwrap()
                .version
                .number(),
            2
        );
        assert!(
            !text
                .lines()
                .map(mask_password)
                .any(|l| l.contains("mypasswd"))
        );
    }

    #[test]
    fn an_endpoint_replaces_keepalived_with_the_node_daemon() {
        let mut options = HostOptions::new(Role::Server, endpoint("lb:6443"));
        let server = planned(&options).decide().unwrap();
        assert_eq!(server.api_unit(), Some(templates::daemon::UNIT));
        assert_eq!(server.kubeconfig_url(), "https://lb:6443");
        let rules = server.firewall_rules(&Machine::local());
        assert!(rules.health && !rules.vrrp);
        options.witness = true;
        assert_eq!(planned(&options).decide().unwrap().api_unit(), None);
    }

    #[test]
    fn the_dns_name_is_only_for_the_certificate_and_the_kubeconfig() {
        let mut options = HostOptions::new(Role::Server, vip("10.0.1.10"));
        options.dns_name = "k8s.example.org".parse().ok();
        let mut member = planned(&options).decide().unwrap();
        assert_eq!(member.api_url(), "https://10.0.1.10:9443");
        assert_eq!(member.kubeconfig_url(), "https://k8s.example.org:9443");
        let names = |member: &Membership| {
            let token = JoinToken::parse("s3cret").unwrap();
            let settings = member.k3s_settings(token, K3sConfig::default(), SetupMode::Apply);
            settings.config.values("tls-san")
        };
        assert_eq!(names(&member), ["k8s.example.org"]);
        member.role = Role::Agent;
        assert!(names(&member).is_empty());
    }
}
