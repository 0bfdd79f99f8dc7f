//! `smartup init`: makes this host the first server of a new cluster.

use crate::input::read_secret;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::{AuthPass, JoinToken, Role, TcpPort, Vip};
use engine::Result;

use super::args::HostArgs;
use super::local_run;
use lifecycle::setup::VrrpChoice;

/// Set up this host as the first server of a new cluster
///
/// smartup installs missing packages, configures and starts k3s and keepalived, and waits until the
/// Kubernetes API responds on the virtual IP (VIP). If the host has no firewall, smartup installs
/// firewalld, which blocks incoming traffic except SSH and the traffic of the cluster.
///
/// The command is idempotent. To add nodes, use `smartup token create` and `smartup join`. To undo
/// the installation, run `smartup reset --local`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Download k3s and create a cluster
  smartup init --vip 10.0.0.10 --k3s-version v1.36.3+k3s1

  # Preview an air-gapped installation from a local k3s binary
  smartup init --vip 10.0.0.10 --k3s-binary ./k3s --dry-run

  # Use the installed k3s binary, a specific interface and a VRRP password
  smartup init --vip 10.0.0.10/24 --interface eth0 --auth-pass-file vrrp-password")]
pub struct InitCommand {
    /// Virtual IP (VIP) for the Kubernetes API: an unused address in a subnet of this host
    #[arg(long, value_name = "ADDR[/PREFIX]")]
    vip: Vip,
    /// Port of the Kubernetes API [default: 9443]
    #[arg(long)]
    port: Option<TcpPort>,
    /// File that contains the k3s server token, or '-' for stdin [default: a generated token]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File that contains a password of up to 8 characters for VRRP, the protocol that moves the
    /// VIP between servers. With a password, the servers use VRRP version 2
    #[arg(long, value_name = "FILE")]
    auth_pass_file: Option<PathBuf>,
    /// IP addresses of all other servers. Enables unicast VRRP, for networks without multicast
    #[arg(long, value_name = "ADDR", num_args = 1..)]
    unicast_peer: Vec<std::net::IpAddr>,
    /// Store Secrets unencrypted in etcd and in etcd snapshots
    #[arg(long)]
    no_secrets_encryption: bool,
    #[command(flatten)]
    host: HostArgs,
}

impl InitCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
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
        let mut wanted =
            self.host
                .setup_request(Role::Server, true, self.vip, self.port, token, vrrp)?;
        wanted.options.secrets_encryption = self.no_secrets_encryption.then_some(false);
        Box::pin(local_run::run_setup(wanted, &self.host, verbose)).await
    }
}
