//! `smartup join`: joins this host to an existing cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use cluster::config::input::read_secret;
use config::{ApiAddress, AuthPass, Endpoint, JoinCredentials, JoinToken, Role, TcpPort, Vip};
use host::setup::{SetupRequest, VrrpChoice, has_joined};
use k3s::K3sHost;
use system::{Error, Machine, Result};

use super::args::{HostArgs, RoleArg, api_address};
use super::local_run;

/// Join this host to a cluster as a server, agent node or witness
///
/// A witness is a voting etcd member that runs no API server.
///
/// Pass a join token from `smartup token create`. A join token contains the cluster's API address
/// and a k3s token. Without a join token, pass --token-file with --vip or --endpoint. smartup
/// verifies the cluster and the token before changing this host.
///
/// If the host has no k3s binary and you select none, smartup downloads the version that the
/// cluster ran when the join token was created.
///
/// With --vip, a server reads the VRRP router ID and interval from the advertisements of the
/// existing servers. You can therefore also join a cluster that was set up manually.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("api").args(["vip", "endpoint"]))]
#[command(after_help = "\
Examples:
  # Join as a server
  smartup join --role server --join-token-file server.token

  # Join as an agent node, with a join token from node1
  ssh node1 smartup token create --role agent | smartup join --role agent --join-token-file -

  # Join as a witness, with a join token for a server
  smartup join --role witness --join-token-file server.token

  # Join with the VIP and the k3s server token instead of a join token
  smartup join --role server --vip 10.0.0.10 --token-file k3s-token")]
pub struct JoinCommand {
    /// Role of this host
    #[arg(long, value_enum)]
    role: RoleArg,
    /// File that contains a join token from `smartup token create`, or '-' for stdin
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = [
            "vip", "endpoint", "port", "token_file", "auth_pass_file", "unicast_peer"
        ],
        required_unless_present_any = ["vip", "endpoint"]
    )]
    join_token_file: Option<PathBuf>,
    /// Virtual IP (VIP) of the cluster. Use with --token-file instead of a join token
    #[arg(long, value_name = "ADDR[/PREFIX]", requires = "token_file")]
    vip: Option<Vip>,
    /// Load balancer or DNS name of the cluster. Use with --token-file instead of a join token. The
    /// port defaults to --port
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        requires = "token_file",
        conflicts_with_all = ["auth_pass_file", "unicast_peer"]
    )]
    endpoint: Option<Endpoint>,
    /// Port on which the servers serve the Kubernetes API [default: 9443]
    #[arg(long, requires = "api")]
    port: Option<TcpPort>,
    /// File that contains the k3s server token or agent token, or '-' for stdin
    #[arg(long, value_name = "FILE", requires = "api")]
    token_file: Option<PathBuf>,
    /// Accept a k3s token that lacks the hash of the cluster CA. Insecure: smartup cannot verify
    /// the cluster without the hash, and sends the token to any host that responds on the API
    /// address
    #[arg(long, requires = "token_file", conflicts_with = "join_token_file")]
    unsafe_skip_ca_verification: bool,
    /// File that contains the servers' password for VRRP, the protocol that moves the VIP between
    /// servers. With a password, this host uses VRRP version 2
    #[arg(long, value_name = "FILE", requires = "vip")]
    auth_pass_file: Option<PathBuf>,
    /// IP addresses of all other servers. Enables unicast VRRP, for networks without multicast
    #[arg(long, value_name = "ADDR", num_args = 1.., requires = "vip")]
    unicast_peer: Vec<std::net::IpAddr>,
    #[command(flatten)]
    host: HostArgs,
}

impl JoinCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let k3s = &crate::local::undiscovered_host(machine)
            .rediscover()
            .await?;
        let join_token = self.join_token(k3s)?;

        let role = Role::from(self.role);
        let witness = matches!(self.role, RoleArg::Witness);
        if join_token.role != role {
            return Err(Error::invalid(format!(
                "the join token is for the role {}, not {role}",
                join_token.role
            ))
            .hint(format!(
                "run `smartup token create --role {role}` on a server"
            )));
        }

        let vrrp = match join_token.vrrp {
            Some(vrrp) => VrrpChoice::Cluster(vrrp),
            None => VrrpChoice::Own {
                auth: self.auth_pass()?,
                unicast: self.unicast_peer.clone(),
            },
        };

        let mut request = self.host.setup_request(
            role,
            false,
            join_token.api,
            Some(join_token.port),
            Some(join_token.token),
            vrrp,
        )?;
        request.options.witness = witness;
        request.options.dns_name = join_token.dns_name;
        request.options.cni = join_token.cni;
        let request = SetupRequest {
            etcd: join_token.etcd,
            cluster_k3s: join_token.k3s,
            agent_token: join_token.agent_token,
            ..request
        };

        Box::pin(local_run::run_setup(machine, request, &self.host, verbose)).await
    }

    /// Returns a `Refused` error if the k3s token lacks the hash of the cluster CA, because the
    /// token could then be sent to an unverified server. The check passes with
    /// `--unsafe-skip-ca-verification`, and on a host that has already joined and therefore has the
    /// CA.
    fn check_pinned(&self, k3s: &K3sHost, token: &JoinToken, api: &ApiAddress) -> Result<()> {
        if token.ca_hash().is_some()
            || self.unsafe_skip_ca_verification
            || has_joined(k3s, self.role.into())?
        {
            return Ok(());
        }
        let message = format!(
            "cannot verify the identity of the server at {}: the token does not contain the hash \
             of the cluster CA",
            api.host()
        );
        Err(Error::refused(message).hint(
            "use a join token from `smartup token create --role ROLE`, or the full token from \
             /var/lib/rancher/k3s/server/token on a server. To skip the verification, pass \
             --unsafe-skip-ca-verification, but only on a trusted network: any host that takes \
             over the API address could impersonate the server",
        ))
    }

    /// Reads the VRRP password, if --auth-pass-file is set.
    fn auth_pass(&self) -> Result<Option<AuthPass>> {
        match &self.auth_pass_file {
            Some(file) => Ok(Some(AuthPass::parse(&read_secret(file, "VRRP password")?)?)),
            None => Ok(None),
        }
    }

    /// Reads the join token from `--join-token-file`, or builds the join token from `--token-file`
    /// and the API address flags.
    fn join_token(&self, k3s: &K3sHost) -> Result<JoinCredentials> {
        if let Some(file) = &self.join_token_file {
            return Ok(JoinCredentials::parse(&read_secret(file, "join token")?)?);
        }

        let api = api_address(self.vip, self.endpoint.as_ref());
        let (Some(api), Some(token_file)) = (api, &self.token_file) else {
            return Err(Error::invalid(
                "a token is required: pass --join-token-file, or pass --token-file with --vip or \
                 --endpoint",
            ));
        };

        let token = JoinToken::parse(&read_secret(token_file, "token")?)?;
        self.check_pinned(k3s, &token, &api)?;

        Ok(JoinCredentials {
            role: self.role.into(),
            api,
            dns_name: None,
            cni: None,
            port: self.port.unwrap_or(TcpPort::API),
            token,
            agent_token: None,
            vrrp: None,
            etcd: None,
            k3s: None,
        })
    }
}
