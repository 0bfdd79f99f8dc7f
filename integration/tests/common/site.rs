//! The network and the firewall that the helpers assume. The variants of the core suite select a
//! site, and all other tests use the default.

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use integration::Lab;

use super::VIP;

/// The `dnsName` of [`Site::NoFirewall`].
pub const DNS_NAME: &str = "k8s.lab.test";
/// The `endpoint` of [`Site::Endpoint`], which consists of the next two constants.
const ENDPOINT: &str = "h5:6443";
const ENDPOINT_HOST: &str = "h5";
const ENDPOINT_PORT: u16 = 6443;
/// The default API port of smartup.
const SERVER_PORT: u16 = 9443;

static CURRENT: OnceLock<Site> = OnceLock::new();

/// An environment in which a cluster runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// A VIP, and hosts with firewalld. This site is the default.
    Vip,
    /// A load balancer on h5, and hosts with firewalld in two subnets.
    Endpoint,
    /// A VIP, and hosts with ufw.
    Ufw,
    /// A VIP with a DNS name, hosts without a firewall, and an agent node in another subnet.
    NoFirewall,
}

impl Site {
    /// Returns the site of this process.
    pub fn current() -> Self {
        *CURRENT.get_or_init(|| Self::Vip)
    }

    /// Selects the site for the whole process. Fails if the process already uses another site.
    pub fn select(self) -> Result<()> {
        let current = *CURRENT.get_or_init(|| self);
        ensure!(
            current == self,
            "cannot select the site {self:?}: this process uses {current:?}; run the test with `make e2e`"
        );
        Ok(())
    }

    pub fn has_vip(self) -> bool {
        self != Self::Endpoint
    }

    /// Returns the flag and the value that specify the API address for `smartup init`.
    pub fn api_args(self) -> [&'static str; 2] {
        if self.has_vip() {
            ["--vip", VIP]
        } else {
            ["--endpoint", ENDPOINT]
        }
    }

    /// Returns the lines of cluster.yaml that specify the API address.
    pub fn api_keys(self) -> String {
        match self {
            Self::Vip | Self::Ufw => format!("vip: {VIP}"),
            Self::NoFirewall => format!("vip: {VIP}\ndnsName: {DNS_NAME}"),
            Self::Endpoint => format!("endpoint: {ENDPOINT}"),
        }
    }

    /// Returns the VIP or the name of the load balancer.
    pub fn api_host(self) -> &'static str {
        if self.has_vip() { VIP } else { ENDPOINT_HOST }
    }

    /// Returns the URL of the API for clients on lab hosts.
    pub fn api_url(self) -> String {
        format!("https://{}:{}", self.api_host(), self.api_port())
    }

    /// Returns the address of the API for the probe, which cannot resolve the names of lab hosts.
    pub fn api_address(self, lab: &Lab) -> Result<SocketAddr> {
        let ip: IpAddr = if self.has_vip() {
            VIP.parse()?
        } else {
            lab.host(ENDPOINT_HOST)?.ipv4().into()
        };
        Ok(SocketAddr::new(ip, self.api_port()))
    }

    fn api_port(self) -> u16 {
        if self.has_vip() {
            SERVER_PORT
        } else {
            ENDPOINT_PORT
        }
    }
}
