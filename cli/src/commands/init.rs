//! `smartup init`: sets up this host as the first server of a new cluster.
//!
//! This module builds the request. `SetUpHost::run` in the `host` crate performs the setup.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use cluster::config::input::read_secret;
use config::{
    AuthPass, AvailabilityOptions, DnsName, Endpoint, JoinToken, Role, RouterId, TcpPort, Vip,
};
use host::setup::{VrrpChoice, default_api_address};
use system::{Machine, Result};

use super::args::{HostArgs, api_address};
use super::local_run;

/// Set up this host as the first server of a new cluster
///
/// smartup installs missing packages, configures and starts k3s, and waits until the Kubernetes API
/// responds on the API address. If the host has no k3s binary and you select none, smartup
/// downloads a default release.
///
/// By default, the API address is the address of this host, which is enough for a single node. With
/// --vip, smartup runs keepalived, which moves that virtual IP (VIP) between the servers. With
/// --endpoint, configure your load balancer or DNS name first.
///
/// If firewalld or ufw is active, smartup opens the ports of the cluster. By default, smartup
/// installs no firewall.
///
/// The command is idempotent, and keeps the settings of earlier runs unless a flag changes them. To
/// add nodes, use `smartup token create` and `smartup join`. To undo the installation, run
/// `smartup reset --local`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("api").args(["vip", "endpoint"]))]
#[command(after_help = "\
Examples:
  # Create a cluster with a single node
  smartup init

  # Create a cluster with a VIP and a specific k3s release
  smartup init --vip 10.0.0.10 --k3s-version v1.36.3+k3s1

  # Create a cluster behind a load balancer
  smartup init --endpoint lb.example.org:6443 --k3s-version v1.36.3+k3s1

  # Preview an air-gapped installation from a local k3s binary
  smartup init --vip 10.0.0.10 --k3s-binary ./k3s --dry-run

  # Use the installed k3s binary, a specific interface and a VRRP password
  smartup init --vip 10.0.0.10/24 --interface eth0 --auth-pass-file vrrp-password")]
pub struct InitCommand {
    /// Virtual IP (VIP) for the Kubernetes API: an unused address in a subnet of this host
    #[arg(long, value_name = "ADDR[/PREFIX]")]
    vip: Option<Vip>,
    /// Load balancer or DNS name in front of the servers, instead of a VIP. The port defaults to
    /// --port
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        conflicts_with_all = ["dns_name", "auth_pass_file", "router_id", "unicast_peer"]
    )]
    endpoint: Option<Endpoint>,
    /// DNS name of the VIP, for the API certificate and for `smartup kubeconfig`
    #[arg(long, value_name = "NAME", requires = "vip")]
    dns_name: Option<DnsName>,
    /// Port on which the servers serve the Kubernetes API [default: 9443]
    #[arg(long)]
    port: Option<TcpPort>,
    /// File that contains the k3s server token, or '-' for stdin [default: a generated token]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File that contains a password of up to 8 characters for VRRP, the protocol that moves the
    /// VIP between servers. With a password, the servers use VRRP version 2
    #[arg(long, value_name = "FILE", requires = "vip")]
    auth_pass_file: Option<PathBuf>,
    /// VRRP router ID, from 1 to 255. Must be unique on the network, and cannot be changed later
    /// [default: derived from the VIP]
    #[arg(long, value_name = "ID", requires = "vip")]
    router_id: Option<RouterId>,
    /// IP addresses of all other servers. Enables unicast VRRP, for networks without multicast
    #[arg(long, value_name = "ADDR", num_args = 1.., requires = "vip")]
    unicast_peer: Vec<std::net::IpAddr>,
    #[command(flatten)]
    availability: AvailabilityOptions,
    #[command(flatten)]
    host: HostArgs,
}

impl InitCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let api = if let Some(api) = api_address(self.vip, self.endpoint.as_ref()) {
            api
        } else {
            let k3s = crate::local::undiscovered_host(machine);
            let interface = self.host.settings.interface.as_ref();
            default_api_address(&k3s, interface, self.host.node_ip).await?
        };

        let token = match &self.token_file {
            Some(file) => Some(JoinToken::parse(&read_secret(file, "token")?)?),
            None => None,
        };
        let auth = match &self.auth_pass_file {
            Some(file) => Some(AuthPass::parse(&read_secret(file, "VRRP password")?)?),
            None => None,
        };
        let vrrp = VrrpChoice::Own {
            auth,
            unicast: self.unicast_peer,
        };

        let mut request =
            self.host
                .setup_request(Role::Server, true, api, self.port, token, vrrp)?;
        request.options.dns_name = self.dns_name;
        request.options.router_id = self.router_id;
        request.options.availability = self.availability;

        Box::pin(local_run::run_setup(machine, request, &self.host, verbose)).await
    }
}
