//! The current or planned configuration of the host that `smartup doctor` examines.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use config::{
    ApiAddress, HostOptions, HostSettings, InterfaceName, JoinToken, K3sConfig, Role, SetupMode,
    TcpPort, Vip, VrrpSettings,
};
use ipnet::IpNet;
use k3s::K3sHost;
use remote::protocol::{DoctorJob, VrrpWire};
use system::{Error, EventReporter, Host, Result};
use tokio_util::sync::CancellationToken;

use crate::membership::{Membership, add_interface_facts};
use crate::setup::{existing_vrrp_settings, generate_token};

/// The host that `smartup doctor` examines, with its current or planned configuration.
pub struct ExaminedHost {
    /// The facts, the journal and the systemd connection of the host.
    pub host: Host,
    pub k3s: K3sHost,
    /// The cluster membership that is recorded on the examined host, or `None` if smartup has not
    /// set up the host.
    pub membership: Option<Membership>,
    /// The configuration that cluster.yaml specifies for the host, or `None` without a
    /// cluster.yaml.
    pub job: Option<DoctorJob>,
    /// The network interface and the IP address of the node. The values come from the membership,
    /// or else from cluster.yaml, or else from the default route.
    pub place: Option<(InterfaceName, IpAddr)>,
    /// The keepalived settings of a current or planned server. `None` if the host does not run
    /// keepalived.
    pub keepalived: Option<keepalived::KeepalivedSettings>,
}

impl ExaminedHost {
    /// Collects the facts, the membership and the keepalived settings of this host for
    /// `smartup doctor`. Changes nothing.
    ///
    /// # Errors
    /// Fails if systemd does not respond, or if the state that smartup recorded on the host is
    /// corrupt.
    pub async fn this_host(
        k3s: &K3sHost,
        job: Option<DoctorJob>,
        stop: CancellationToken,
    ) -> Result<Self> {
        let membership = Membership::load(k3s)?;
        let host = Host::open(k3s, EventReporter::default(), stop, Duration::from_secs(60)).await?;

        let place = match (&membership, &job) {
            (Some(m), _) => Some((m.interface.clone(), m.node_ip)),
            (None, Some(planned)) => host
                .facts
                .place_node(k3s.syntax, &planned.options, planned.options.node_ip)
                .ok()
                .map(|(i, own)| (i, own.addr())),
            (None, None) => default_route_address(&host),
        };
        let options = job.as_ref().map(|job| &job.options);
        let keepalived = keepalived_settings(k3s, &host, membership.as_ref(), options)?;
        Ok(Self {
            host,
            k3s: k3s.clone(),
            membership,
            job,
            place,
            keepalived,
        })
    }

    /// Returns the options that cluster.yaml specifies for the examined host, or `None` without a
    /// cluster.yaml.
    pub fn options(&self) -> Option<&HostOptions> {
        self.job.as_ref().map(|job| &job.options)
    }

    /// Returns the recorded role of the examined host (server or agent), or otherwise the role in
    /// cluster.yaml. Returns `None` if neither exists.
    pub fn role(&self) -> Option<Role> {
        self.membership
            .as_ref()
            .map(|m| m.role)
            .or(self.options().map(|options| options.role))
    }

    /// Returns true if the host is set up as a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.membership
            .as_ref()
            .is_some_and(|m| m.role == Role::Server && !m.witness)
    }

    /// Returns the cluster membership of the host.
    ///
    /// # Errors
    /// Fails if smartup has not set up this host.
    pub fn member(&self) -> Result<&Membership> {
        self.membership
            .as_ref()
            .ok_or_else(|| Error::failed("smartup has not set up this host"))
    }

    /// Returns the node IP address, or `0.0.0.0` if the host has no usable address.
    pub fn own_address(&self) -> IpAddr {
        self.place
            .as_ref()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), |(_, address)| *address)
    }

    /// Returns the API port from the membership or from cluster.yaml, or otherwise the default
    /// port.
    pub fn port(&self) -> TcpPort {
        self.membership
            .as_ref()
            .map(|m| m.port)
            .or_else(|| self.options().and_then(|options| options.port))
            .unwrap_or(TcpPort::API)
    }

    /// Returns the pod and service networks. On a host that is not set up, the result is a
    /// prediction from cluster.yaml, the host's k3s config and the defaults.
    ///
    /// # Errors
    /// Fails if the host has no usable address, or if its k3s settings are invalid.
    pub fn networks(&self) -> Result<Vec<IpNet>> {
        if let Some(member) = &self.membership {
            return Ok(member.networks.clone());
        }
        let mut settings = self
            .k3s_settings(generate_token()?)
            .ok_or_else(|| Error::failed("this host has no usable node IP address"))?;
        if let Some(options) = self.options() {
            settings.config = options.k3s_config.clone();
            settings.mode = SetupMode::Apply;
        }
        settings.first = settings.role == Role::Server;
        settings.take_network_keys();
        Ok(settings
            .cluster_network(&settings.predict(&self.k3s)?)
            .cidrs)
    }

    /// Returns the k3s settings of the host, with `token` as a placeholder token. Returns `None` if
    /// the host has no usable address.
    pub fn k3s_settings(&self, token: JoinToken) -> Option<k3s::K3sSettings> {
        let mut settings = match &self.membership {
            Some(member) => member.k3s_settings(token, K3sConfig::default(), SetupMode::Merge),
            None => self.k3s_of_new_host(token)?,
        };
        add_interface_facts(&self.host.facts, &mut settings);
        Some(settings)
    }

    fn requested_settings(&self) -> HostSettings {
        self.options().map_or_default(|o| o.settings.clone())
    }

    fn k3s_of_new_host(&self, token: JoinToken) -> Option<k3s::K3sSettings> {
        let (interface, node_ip) = self.place.clone()?;
        Some(k3s::K3sSettings {
            role: self.role().unwrap_or(Role::Server),
            witness: false,
            first: true,
            api: self
                .api()
                .cloned()
                .or_else(|| node_ip.to_string().parse().ok().map(ApiAddress::Vip))?,
            port: self.port(),
            node_ip,
            interface,
            has_default_route: false,
            images: k3s::ImageSources::default(),
            token,
            agent_token: None,
            host: self.requested_settings(),
            etcd: None,
            cluster_flags: k3s::K3sFlags::default(),
            config: K3sConfig::default(),
            env: BTreeMap::new(),
            mode: SetupMode::Merge,
            addresses: Vec::new(),
            network: None,
            adds_vip_san: false,
            registered: false,
        })
    }

    /// Returns the firewall rules that the role of the host requires.
    ///
    /// # Errors
    /// Fails if the host has no usable node IP address.
    pub fn rules(&self) -> Result<firewall::FirewallRules> {
        if let Some(membership) = &self.membership {
            return Ok(membership.firewall_rules(&self.k3s));
        }

        let (interface, address) = self
            .place
            .clone()
            .ok_or_else(|| Error::failed("this host has no usable node IP address"))?;
        let role = self.role().unwrap_or(Role::Server);
        let options = self.options();
        Ok(firewall::FirewallRules {
            role,
            port: self.port(),
            interface,
            trusted: Vec::new(),
            services: std::collections::BTreeSet::new(),
            vrrp: options.is_none_or(HostOptions::runs_keepalived),
            vrrp_peers: Vec::new(),
            health: role == Role::Server
                && options.is_some_and(|o| !o.witness && o.api.vip().is_none()),
            ipv6: address.is_ipv6(),
            cni: options.and_then(|o| o.cni),
            settings: self.requested_settings().firewall,
            omits_node_ports: false,
            omits_api_port: false,
        })
    }

    /// Returns the path of the kubeconfig that k3s wrote for the role of the host.
    ///
    /// # Errors
    /// Fails if smartup has not set up this host.
    pub fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(k3s::paths::kubeconfig(&self.k3s, self.member()?.role))
    }

    /// Returns the URL of the API at the VIP or the endpoint.
    ///
    /// # Errors
    /// Fails if smartup has not set up this host.
    pub fn url(&self) -> Result<String> {
        Ok(self.member()?.api_url())
    }

    /// Returns the API address of the host's cluster, or otherwise the one in cluster.yaml.
    pub fn api(&self) -> Option<&ApiAddress> {
        let recorded = self.membership.as_ref().map(|member| &member.api);
        recorded.or(self.options().map(|options| &options.api))
    }

    /// Returns the VIP. The result is `None` if the cluster is unknown or has an endpoint.
    pub fn vip(&self) -> Option<Vip> {
        self.api().and_then(ApiAddress::vip)
    }
}

/// Returns the interface of the default route, and its first address in the address family of that
/// route.
fn default_route_address(host: &Host) -> Option<(InterfaceName, IpAddr)> {
    host.facts
        .default_routes
        .iter()
        .enumerate()
        .find_map(|(family, route)| {
            let link = host
                .facts
                .links
                .iter()
                .find(|l| Some(&l.name) == route.as_ref())?;
            let own = link
                .addrs
                .iter()
                .map(IpNet::addr)
                .find(|a| a.is_ipv6() == (family == 1))?;
            Some((link.name.clone(), own))
        })
}

fn keepalived_settings(
    k3s: &K3sHost,
    host: &Host,
    membership: Option<&Membership>,
    options: Option<&HostOptions>,
) -> Result<Option<keepalived::KeepalivedSettings>> {
    if let Some(m) = membership {
        let vrrp = m.vrrp.as_ref().map(VrrpWire::to_settings).transpose()?;
        let (Some(vrrp), Some(vip)) = (vrrp, m.vip()) else {
            return Ok(None);
        };
        let vip = vip
            .to_string()
            .parse()
            .map_err(|e| Error::failed(format!("the VIP {vip} has no prefix length")).because(e))?;
        return Ok(Some(keepalived::KeepalivedSettings {
            vip,
            interface: m.interface.clone(),
            node: m.node_ip,
            port: m.port,
            vrrp,
            k3s_unit: k3s::paths::unit(k3s, Role::Server),
            k3s_tls_dir: k3s::paths::server_certificates(k3s),
        }));
    }

    let Some(options) = options.filter(|options| options.runs_keepalived()) else {
        return Ok(None);
    };
    let place = host.facts.place_node(k3s.syntax, options, options.node_ip);
    let (Some(vip), Ok((interface, own))) = (options.api.vip(), place) else {
        return Ok(None);
    };

    let mut vrrp = match existing_vrrp_settings(host, None, &options.api)? {
        Some(vrrp) => vrrp,
        None => VrrpSettings::for_vip(vip.addr(), None, Vec::new())?,
    };
    vrrp.router_id = options.router_id.unwrap_or(vrrp.router_id);
    let port = options.port.unwrap_or(TcpPort::API);

    Ok(Some(keepalived::KeepalivedSettings {
        vip: vip.place_in_subnet(&own)?,
        interface,
        node: own.addr(),
        port,
        vrrp,
        k3s_unit: k3s::paths::unit(k3s, Role::Server),
        k3s_tls_dir: k3s::paths::server_certificates(k3s),
    }))
}
