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

/// Make this host the first server of a new cluster
///
/// Installs missing packages, configures and starts k3s and keepalived, and waits until the API
/// responds on the virtual IP. If the host has no firewall, installs firewalld, which blocks
/// services other than SSH and the cluster. A second run changes only what differs. To revert the
/// changes, run `smartup reset`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup init --vip 10.0.0.10 --dry-run\n  \
    smartup init --vip 10.0.0.10 --k3s ./k3s\n  \
    smartup init --vip 10.0.0.10 --k3s-version v1.31.2+k3s1\n  \
    smartup init --vip 10.0.0.10/24 --interface eth0 --auth-pass-file pass   (VRRP version 2, as \
    in the reference)")]
pub struct InitCommand {
    /// The floating address, free and in the subnet of one of this host's interfaces
    #[arg(long, value_name = "ADDR[/PREFIX]")]
    vip: Vip,
    /// Port of the API [default: 9443]
    #[arg(long)]
    port: Option<TcpPort>,
    /// File with the cluster's secret, '-' for stdin [default: one is made]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// File with a VRRP password of at most 8 characters: uses VRRP version 2
    #[arg(long, value_name = "FILE")]
    auth_pass_file: Option<PathBuf>,
    /// Address of another server, where the network has no multicast (several times: all other
    /// servers)
    #[arg(long, value_name = "ADDR", num_args = 1..)]
    unicast_peer: Vec<std::net::IpAddr>,
    /// Leave Secrets in the clear in etcd and in its snapshots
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
        local_run::run_setup(wanted, &self.host, verbose).await
    }
}
