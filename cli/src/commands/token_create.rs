//! `smartup token create`: creates a join token.

use std::net::IpAddr;
use std::process::ExitCode;

use clap::Args;
use cluster::console::ProgressOptions;
use cluster::secrets::join_tokens::create_join_token;
use config::{JoinCredentials, Role};
use system::platform::require_linux;
use system::{Error, Machine, Result};

use super::args::{DryRunArgs, RoleArg};
use crate::local::this_k3s_host;
use crate::output::{self, OutputFormat, print_dry_run};

/// Create a join token for a new node
///
/// A join token contains what `smartup join` needs: the virtual IP (VIP) or the endpoint, the API
/// port, a credential and the hash of the cluster CA. With a VIP, a join token for a server also
/// contains the VRRP settings. Keep join tokens secret. Run this command as root on a server.
///
/// A join token for an agent node expires after 24 hours. A join token for a server contains the
/// k3s server token, which does not expire. Delete your copy of the join token after the server has
/// joined.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Write a join token for a server to a file that only you can read
  (umask 077; smartup token create --role server > server.token)

  # Create a join token for a server in another subnet
  (umask 077; smartup token create --role server --node-ip 10.0.1.12 > server.token)

  # Join node4 as an agent node
  smartup token create --role agent | ssh node4 smartup join --role agent --join-token-file -")]
pub struct CreateTokenCommand {
    /// Role of the new node. A witness is a voting etcd member that runs no API server
    #[arg(long, value_enum)]
    role: RoleArg,
    /// IP address of the new server or witness, which can then reach etcd for 24 hours. Required
    /// unless all servers share one subnet (repeatable)
    #[arg(long, value_name = "ADDR")]
    node_ip: Vec<IpAddr>,
    #[command(flatten)]
    dry_run: DryRunArgs,
}

impl CreateTokenCommand {
    pub async fn run(self, machine: &Machine) -> Result<ExitCode> {
        require_linux("smartup token create")?;
        let role = Role::from(self.role);
        if role == Role::Agent && !self.node_ip.is_empty() {
            return Err(
                Error::invalid("--node-ip requires --role server or --role witness")
                    .hint("omit --node-ip, because agent nodes do not connect to etcd"),
            );
        }

        let host = this_k3s_host(machine, self.dry_run.enabled, ProgressOptions::default()).await?;
        let Some(join_token) = create_join_token(&host, role, &self.node_ip).await? else {
            return print_dry_run(host.planned(), OutputFormat::Table);
        };
        output::print_line(join_token.expose()?)?;
        anstream::eprintln!("{}", describe_join_token(&join_token));
        Ok(ExitCode::SUCCESS)
    }
}

/// Describes the access that the join token grants, and how to revoke the token.
fn describe_join_token(join_token: &JoinCredentials) -> String {
    match (join_token.role, join_token.token.bootstrap_id()) {
        (Role::Agent, Some(id)) => {
            format!("This join token expires in 24h. To revoke it, run `k3s token delete {id}`.")
        }
        (Role::Agent, None) => {
            "This join token does not expire, because this k3s version does not support bootstrap \
             tokens. Delete the join token after the node has joined."
                .to_owned()
        }
        (Role::Server, _) => {
            "This join token contains the server token, which grants full access to the cluster \
             and does not expire. Delete the join token after the server has joined."
                .to_owned()
        }
    }
}
