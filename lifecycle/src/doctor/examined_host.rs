//! The host that is looked at: what it is, or is to be.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use cluster::{InterfaceName, JoinToken, K3sConfig, Role, TcpPort, Vip, VrrpSettings};
use engine::{Error, EventReporter, Host, Result};
use fleet::protocol::{DoctorJob, VrrpWire};
use ipnet::IpNet;
use tokio_util::sync::CancellationToken;

use crate::membership::{Membership, node_addresses};
use crate::setup::existing_vrrp_settings;

/// The host that is looked at.
pub struct ExaminedHost {
    /// The host.
    pub host: Host,
    /// Membership in a cluster, if smartup gave it one.
    pub membership: Option<Membership>,
    /// Part that it is to play, where a cluster's file says it.
    pub job: Option<DoctorJob>,
    /// Place on the network: as it was set up, as the file has it, or the default route's.
    pub place: Option<(InterfaceName, IpAddr)>,
    /// Of a server, or of a host that is to be one.
    pub keepalived: Option<keepalived::KeepalivedSettings>,
}

impl ExaminedHost {
    /// Looks at this host. Changes nothing.
    ///
    /// # Errors
    /// When systemd does not answer, or what smartup wrote down about the host is damaged.
    pub async fn this_host(job: Option<DoctorJob>, stop: CancellationToken) -> Result<Self> {
        let membership = Membership::load()?;
        let host = Host::open(EventReporter::default(), stop, Duration::from_secs(60)).await?;
        let place = match (&membership, &job) {
            (Some(m), _) => Some((m.interface.clone(), m.node_ip)),
            (None, Some(w)) => host
                .facts
                .place_vip(w.vip, w.interface.as_ref(), w.node_ip)
                .ok()
                .map(|(i, own)| (i, own.addr())),
            (None, None) => default_place(&host),
        };
        let keepalived = keepalived_settings(&host, membership.as_ref(), job.as_ref())?;
        Ok(Self {
            host,
            membership,
            job,
            place,
            keepalived,
        })
    }

    /// The part that it plays, or is to play.
    pub fn role(&self) -> Option<Role> {
        self.membership
            .as_ref()
            .map(|m| m.role)
            .or(self.job.as_ref().map(|w| w.role))
    }

    /// Returns true if the host is set up as a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        let membership = self.membership.as_ref();
        membership.is_some_and(|m| m.role == Role::Server && !m.witness)
    }

    /// The membership.
    ///
    /// # Errors
    /// When there is none.
    pub fn member(&self) -> Result<&Membership> {
        self.membership
            .as_ref()
            .ok_or_else(|| Error::failed("smartup has not set up this host"))
    }

    /// An address of the family that the cluster uses.
    pub fn own_address(&self) -> IpAddr {
        self.place
            .as_ref()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), |(_, address)| *address)
    }

    /// The API's port.
    pub fn port(&self) -> TcpPort {
        self.membership
            .as_ref()
            .map(|m| m.port)
            .or_else(|| self.job.as_ref().and_then(|w| w.port))
            .unwrap_or(TcpPort::API)
    }

    /// True if the firewall is smartup's.
    pub fn firewall(&self) -> bool {
        self.membership.as_ref().is_none_or(|m| m.firewall)
    }

    /// k3s's settings, with a token that is nowhere valid; None without an address.
    pub fn k3s(&self, token: JoinToken) -> Option<k3s::K3sSettings> {
        let mut settings = match &self.membership {
            Some(member) => member.k3s_settings(token, K3sConfig::default(), false),
            None => self.k3s_of_new_host(token)?,
        };
        settings.addresses = node_addresses(&self.host.facts, &settings);
        Some(settings)
    }

    fn k3s_of_new_host(&self, token: JoinToken) -> Option<k3s::K3sSettings> {
        let (interface, node_ip) = self.place.clone()?;
        Some(k3s::K3sSettings {
            role: self.role().unwrap_or(Role::Server),
            witness: false,
            first: true,
            vip: self
                .job
                .as_ref()
                .map(|w| w.vip)
                .or_else(|| node_ip.to_string().parse().ok())?,
            port: self.port(),
            node_ip,
            interface,
            images: k3s::ImageSources::default(),
            token,
            agent_token: None,
            runtime: cluster::ContainerRuntime::default(),
            etcd: None,
            secrets_encryption: None,
            config: K3sConfig::default(),
            env: BTreeMap::new(),
            declarative: false,
            addresses: Vec::new(),
            network: None,
            adopts: false,
            adds_vip_san: false,
            registered: false,
        })
    }

    /// Firewall rules that the role needs.
    ///
    /// # Errors
    /// When the host has no place on the network.
    pub fn rules(&self) -> Result<firewall::FirewallRules> {
        if let Some(membership) = &self.membership {
            return Ok(membership.firewall_rules());
        }
        let (interface, _) = self
            .place
            .clone()
            .ok_or_else(|| Error::failed("this host has no usable node IP address"))?;
        Ok(firewall::FirewallRules {
            role: self.role().unwrap_or(Role::Server),
            port: self.port(),
            interface,
            trusted: Vec::new(),
            services: std::collections::BTreeSet::new(),
        })
    }

    /// The kubeconfig that k3s wrote for this role.
    ///
    /// # Errors
    /// When this host is no member.
    pub fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(k3s::paths::kubeconfig(self.member()?.role))
    }

    /// The API through the VIP.
    ///
    /// # Errors
    /// When this host is no member.
    pub fn url(&self) -> Result<String> {
        let m = self.member()?;
        Ok(m.api_url())
    }

    /// The floating address, as far as it is known.
    pub fn vip(&self) -> Option<Vip> {
        self.membership
            .as_ref()
            .map(|m| m.vip)
            .or(self.job.as_ref().map(|w| w.vip))
    }
}

/// The interface of the default route, and its first address.
fn default_place(host: &Host) -> Option<(InterfaceName, IpAddr)> {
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
    host: &Host,
    membership: Option<&Membership>,
    job: Option<&DoctorJob>,
) -> Result<Option<keepalived::KeepalivedSettings>> {
    if let Some(m) = membership {
        let Some(vrrp) = m.vrrp.as_ref().map(VrrpWire::to_settings).transpose()? else {
            return Ok(None);
        };
        let vip = m.vip.to_string().parse().map_err(|e| {
            Error::failed(format!("the VIP {} has no prefix length", m.vip)).because(e)
        })?;
        return Ok(Some(keepalived::KeepalivedSettings {
            vip,
            interface: m.interface.clone(),
            node: m.node_ip,
            port: m.port,
            vrrp,
            k3s_unit: k3s::paths::unit(Role::Server),
            k3s_tls_dir: k3s::paths::server_certificates(),
        }));
    }
    let Some(job) = job.filter(|w| w.role == Role::Server) else {
        return Ok(None);
    };
    let Ok((interface, own)) = host
        .facts
        .place_vip(job.vip, job.interface.as_ref(), job.node_ip)
    else {
        return Ok(None);
    };
    let vrrp = match existing_vrrp_settings(host, None, job.vip)? {
        Some(vrrp) => vrrp,
        None => VrrpSettings::for_vip(job.vip.addr(), None, Vec::new())?,
    };
    let port = job.port.unwrap_or(TcpPort::API);
    Ok(Some(keepalived::KeepalivedSettings {
        vip: job.vip.place_in_subnet(&own)?,
        interface,
        node: own.addr(),
        port,
        vrrp,
        k3s_unit: k3s::paths::unit(Role::Server),
        k3s_tls_dir: k3s::paths::server_certificates(),
    }))
}
