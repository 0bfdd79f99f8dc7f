//! `smartup join`: makes this host a member of a cluster.

use crate::input::read_secret;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use cluster::{AuthPass, JoinTicket, JoinToken, Role, TcpPort, Vip, VrrpSettings};
use engine::{Error, Result};

use super::args::HostArgs;
use super::local_run;
use lifecycle::setup::{SetupRequest, VrrpChoice, has_joined};

/// Make this host a server or an agent of a cluster
///
/// Takes what it must know from a ticket, which `smartup ticket` prints on a server, or piece by
/// piece. The cluster and the token are checked before anything on this host is touched.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup join --role server --ticket server.ticket\n  \
    ssh node1 smartup ticket --role agent | smartup join --role agent --ticket -\n  \
    smartup join --role witness --ticket server.ticket\n  \
    smartup join --role server --vip 10.0.0.10 --token-file long-token --auth-pass-file pass")]
pub struct JoinCommand {
    /// What this host shall be
    #[arg(long, value_enum)]
    role: RoleArg,
    /// File with the ticket, '-' for stdin
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["vip", "port", "token_file", "auth_pass_file", "unicast_peer"],
        required_unless_present = "vip"
    )]
    ticket: Option<PathBuf>,
    /// The cluster's floating address
    #[arg(long, value_name = "ADDR[/PREFIX]", requires = "token_file")]
    vip: Option<Vip>,
    /// Port of the API [default: 9443]
    #[arg(long, requires = "vip")]
    port: Option<TcpPort>,
    /// File with the cluster's token, '-' for stdin
    #[arg(long, value_name = "FILE", requires = "vip")]
    token_file: Option<PathBuf>,
    /// Send a token that does not pin the cluster's CA to whoever answers at the VIP
    #[arg(long, requires = "token_file")]
    unsafe_skip_ca_verification: bool,
    /// File with the servers' VRRP password (VRRP version 2)
    #[arg(long, value_name = "FILE", requires = "vip")]
    auth_pass_file: Option<PathBuf>,
    /// Address of another server, where the network has no multicast (several times: all other
    /// servers)
    #[arg(long, value_name = "ADDR", num_args = 1.., requires = "vip")]
    unicast_peer: Vec<std::net::IpAddr>,
    #[command(flatten)]
    host: HostArgs,
}

/// A host's role.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum RoleArg {
    /// Control plane and etcd; may hold the VIP
    Server,
    /// Runs pods only
    Agent,
    /// Runs etcd only, as the third beside two servers
    Witness,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Server | RoleArg::Witness => Role::Server,
            RoleArg::Agent => Role::Agent,
        }
    }
}

impl JoinCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let ticket = self.ticket()?;
        let role = Role::from(self.role);
        let witness = matches!(self.role, RoleArg::Witness);
        if self.ticket.is_some() && ticket.role() != role {
            return Err(Error::invalid(format!(
                "this is a ticket for the role {}, not {role}",
                ticket.role()
            ))
            .hint(format!(
                "print one on a server: smartup ticket --role {role}"
            )));
        }
        let vrrp = match ticket.vrrp {
            Some(vrrp) => VrrpChoice::Cluster(vrrp),
            None => VrrpChoice::Own {
                auth: None,
                unicast: Vec::new(),
            },
        };
        let mut wanted = self.host.setup_request(
            role,
            false,
            ticket.vip,
            Some(ticket.port),
            Some(ticket.token),
            vrrp,
        )?;
        wanted.options.witness = witness;
        let wanted = SetupRequest {
            etcd: ticket.etcd,
            cluster_k3s: ticket.k3s,
            agent_token: ticket.agent_token,
            ..wanted
        };
        local_run::run_setup(wanted, &self.host, verbose).await
    }

    /// Checks that the secret is sent to nobody but the cluster, whose CA the long form of a token
    /// names. A host that has joined knows that CA.
    fn check_pinned(&self, token: &JoinToken, vip: Vip) -> Result<()> {
        if token.ca_hash().is_some()
            || self.unsafe_skip_ca_verification
            || has_joined(self.role.into())
        {
            return Ok(());
        }
        let what = format!(
            "this token does not pin the cluster's CA: it would be sent to whoever answers at {}",
            vip.addr()
        );
        Err(Error::refused(what).hint(
            "take a ticket (smartup ticket), or the long token on a server: \
             /var/lib/rancher/k3s/server/token; where nobody else can have the VIP: \
             --unsafe-skip-ca-verification",
        ))
    }

    /// The ticket, from its file or put together from the pieces.
    fn ticket(&self) -> Result<JoinTicket> {
        if let Some(file) = &self.ticket {
            return Ok(JoinTicket::parse(&read_secret(file, "ticket")?)?);
        }
        let (Some(vip), Some(token_file)) = (self.vip, &self.token_file) else {
            return Err(Error::invalid(
                "neither a ticket nor --vip with --token-file was given",
            ));
        };
        let token = JoinToken::parse(&read_secret(token_file, "token")?)?;
        self.check_pinned(&token, vip)?;
        let auth = match &self.auth_pass_file {
            Some(file) => Some(AuthPass::parse(&read_secret(file, "VRRP password")?)?),
            None => None,
        };
        let vrrp = match self.role {
            RoleArg::Server => Some(VrrpSettings::for_vip(
                vip.addr(),
                auth,
                self.unicast_peer.clone(),
            )?),
            RoleArg::Agent | RoleArg::Witness => None,
        };
        Ok(JoinTicket {
            vip,
            port: self.port.unwrap_or(TcpPort::API),
            token,
            agent_token: None,
            vrrp,
            etcd: None,
            k3s: None,
        })
    }
}
