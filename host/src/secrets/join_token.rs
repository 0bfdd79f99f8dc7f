//! Creates the join tokens with which new hosts join the cluster of this server.

use std::net::IpAddr;
use std::path::Path;

use config::{JoinToken, K3sSource, Role};
use k3s::K3sHost;
use remote::protocol::JoinTokens;
use system::{Context as _, Error, Result};

use crate::disruption::admin_client;
use crate::membership::Membership;

pub const HINT: &str = "run this command as root on a server that smartup manages. If the cluster \
was set up with the k3s installer, first run `smartup adopt`. If the cluster was set up manually \
with keepalived, first run `smartup init --vip VIP` on its first server, which keeps the token and \
the VRRP settings";

/// Returns the membership of this host. Refuses unless this host is a server.
pub(crate) fn issuing_server(k3s: &K3sHost) -> Result<Membership> {
    Membership::load(k3s)?
        .filter(|membership| membership.role == Role::Server)
        .ok_or_else(|| {
            Error::refused("this host is not a server of a cluster that smartup manages").hint(HINT)
        })
}

fn read_token(k3s: &K3sHost, path: &Path) -> Result<JoinToken> {
    let text = k3s
        .fs
        .read_to_string(path)
        .context(format!("cannot read {}", path.display()))
        .map_err(|e| {
            e.hint("wait until k3s is ready (see `smartup status --local`), and try again")
        })?;
    Ok(JoinToken::parse(&text)?)
}

/// Creates the join token with which a host joins this server's cluster in the given role. Each
/// join token for an agent node contains a new bootstrap token. A join token for a server contains
/// the server token of the cluster.
///
/// # Errors
/// Fails if k3s is not ready on this server, or if the cluster has a VIP and the VRRP settings are
/// unknown. Refuses to create a join token for a server on a witness.
pub async fn issue_join_token(
    k3s: &K3sHost,
    membership: &Membership,
    role: Role,
) -> Result<config::JoinCredentials> {
    let token = match role {
        Role::Server => read_token(k3s, &k3s::paths::node_token(k3s))?,
        Role::Agent => k3s::create_bootstrap_token(k3s).await?,
    };

    let settings = k3s::effective_settings(k3s, Role::Server)?;
    let agent_token = match settings.agent_token(k3s)? {
        Some(secret) if role == Role::Server => {
            Some(token.to_agent_token(JoinToken::parse(&secret)?.password())?)
        }
        _ => None,
    };

    let vrrp = match (role, &membership.vrrp) {
        (Role::Agent, _) => None,
        (Role::Server, Some(saved)) => {
            let mut vrrp = saved.to_settings()?;
            if !vrrp.unicast.is_empty() && !vrrp.unicast.contains(&membership.node_ip) {
                vrrp.unicast.push(membership.node_ip);
            }
            Some(vrrp)
        }
        (Role::Server, None) if membership.witness => {
            return Err(Error::refused(
                "a witness (etcd-only server) cannot create join tokens for servers",
            )
            .hint("run the command on a server that also runs the Kubernetes API"));
        }
        (Role::Server, None) if membership.vip().is_none() => None,
        (Role::Server, None) => {
            return Err(Error::failed(
                "cannot create a join token: the VRRP settings of this server are unknown",
            )
            .hint(HINT));
        }
    };

    let etcd = if role == Role::Server {
        settings.flags().etcd_timing()
    } else {
        None
    };

    Ok(config::JoinCredentials {
        role,
        api: membership.api.clone(),
        dns_name: membership.dns_name.clone(),
        cni: membership.firewall_rules(k3s).cni,
        port: membership.port,
        token,
        agent_token,
        vrrp,
        etcd,
        k3s: k3s::source_version(k3s, &K3sSource::Host).await,
    })
}

/// Allows the new servers at `addresses` to reach etcd for 24 hours. Without an admission, the node
/// filter blocks a server in another subnet. An address of an existing Node needs no admission.
///
/// # Errors
/// Refuses if this host is not a server. Fails if the API is unavailable or rejects the request.
pub async fn admit(k3s: &K3sHost, addresses: &[IpAddr]) -> Result<()> {
    k3s.dry_run.record(
        addresses
            .iter()
            .map(|address| format!("allow {address} to reach etcd for 24h")),
    );
    if addresses.is_empty() || k3s.dry_run.is_active() {
        return Ok(());
    }
    k3s::admit_servers(&admin_client(k3s, None).await?, addresses, k3s.now()).await
}

/// Admits `servers` with [`admit`], and returns the join tokens for both roles as text.
///
/// # Errors
/// Returns the errors of [`admit`] and [`issue_join_token`].
pub async fn issue_tokens_for_all_roles(
    k3s: &K3sHost,
    membership: &Membership,
    servers: &[IpAddr],
) -> Result<JoinTokens> {
    admit(k3s, servers).await?;
    Ok(JoinTokens::from_tokens(
        &issue_join_token(k3s, membership, Role::Server).await?,
        &issue_join_token(k3s, membership, Role::Agent).await?,
    )?)
}
