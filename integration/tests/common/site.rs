//! The network that the helpers assume. `variant_endpoint` selects its own site, and all other
//! tests use the default.

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use integration::Lab;

use super::VIP;

/// The `endpoint` of [`Site::Endpoint`], which consists of `ENDPOINT_HOST` and `ENDPOINT_PORT`.
const ENDPOINT: &str = "h5:6443";
const ENDPOINT_HOST: &str = "h5";
const ENDPOINT_PORT: u16 = 6443;
/// The default port of the Kubernetes API in a smartup cluster.
const SERVER_PORT: u16 = 9443;

static CURRENT: OnceLock<Site> = OnceLock::new();

/// The network and firewall setup of the lab in which a test cluster runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// The default test site, in which the cluster has a VIP and the hosts run firewalld.
    Vip,
    /// The test site in which a load balancer on h5 replaces the VIP. The hosts run firewalld and
    /// are in two subnets.
    Endpoint,
}

impl Site {
    /// Returns the [`Site`] that this test process has selected, or [`Site::Vip`] by default.
    pub fn current() -> Self {
        *CURRENT.get_or_init(|| Self::Vip)
    }

    /// Selects this [`Site`] for the whole test process. Fails if the process already uses another
    /// site.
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
            Self::Vip => format!("vip: {VIP}"),
            Self::Endpoint => format!("endpoint: {ENDPOINT}"),
        }
    }

    /// Returns the host part of the API address: the VIP, or the name of the load balancer if the
    /// site has no VIP.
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
