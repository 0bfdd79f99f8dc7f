//! New secrets for a running cluster, as far as one host is concerned: the servers' and the
//! agents'. Which host does what when is decided by `smartup token rotate`.
//!
//! From the moment at which k3s has the new secret, no server starts with the old one. So it is
//! written down on the server that begins before k3s gets it, and stays there until all hosts have
//! it: however a rotation was cut off, running it again ends it.

use std::fs;
use std::path::{Path, PathBuf};

use cluster::{AgeRecipient, JoinTicket, JoinToken, NodeName, Role};
use engine::{
    Context as _, Error, Host, HostLock, Result, read_optional, remove_file, run_plans,
    write_atomically,
};
use fleet::protocol::WireSecret;
use k3s::KeptSetting;
use serde::{Deserialize, Serialize};

use crate::disruption::admin_client;
use crate::membership::Membership;
use crate::setup::generate_token;
use crate::snapshot::{keep_token_of_snapshots, own_token};
use crate::ticket::issue_ticket;

/// A host's report before anything is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSurvey {
    /// Name of its node.
    pub node: NodeName,
    /// Server or agent.
    pub role: Role,
    /// True if a rotation was begun here and is not through.
    pub in_progress: bool,
    /// The cluster's servers, as the API has them; none from an agent, or where it does not answer.
    pub servers: Vec<String>,
}

/// The new secrets, on the server that begins, until every host has them.
#[derive(Serialize, Deserialize)]
pub(crate) struct NewSecrets {
    server_token: String,
    agent_token: String,
}

impl NewSecrets {
    /// Path of the file that they are kept in.
    pub(crate) fn path() -> PathBuf {
        Path::new(Host::STATE).join("token-rotation")
    }

    fn load() -> Result<Option<Self>> {
        let path = Self::path();
        let Some(file) = read_optional(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&file.content)
            .map(Some)
            .map_err(|_| {
                Error::failed(format!("cannot parse {}", path.display())).hint(
                    "this file holds the new tokens of an unfinished token rotation, and k3s may \
                     already use them. Before you restart any server, copy the file to a safe \
                     place and save an etcd snapshot",
                )
            })
    }

    /// Those of a rotation that was begun, or new ones.
    fn begin(given: Option<&JoinToken>) -> Result<Self> {
        if let Some(begun) = Self::load()? {
            return Ok(begun);
        }
        let new = Self {
            server_token: match given {
                Some(token) => token.password().to_owned(),
                None => generate_token()?.password().to_owned(),
            },
            agent_token: generate_token()?.password().to_owned(),
        };
        let text = serde_json::to_vec(&new).context("cannot serialize the new tokens")?;
        write_atomically(&Self::path(), &text, 0o600)?;
        Ok(new)
    }
}

/// Says what this host is to a rotation.
///
/// # Errors
/// Refuses if smartup has not set up this host, or cannot change the tokens of this host.
pub async fn survey_host(host: &Host) -> Result<TokenSurvey> {
    let membership = Membership::require()?;
    require_changeable_tokens(membership.role)?;
    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    let nodes = async { k3s::list_nodes(&k3s::api_client(kubeconfig, None).await?).await };
    let nodes = match membership.role {
        Role::Server => nodes.await.unwrap_or_default(),
        Role::Agent => Vec::new(),
    };
    Ok(TokenSurvey {
        node: membership.node_name(&host.facts)?,
        role: membership.role,
        in_progress: NewSecrets::load()?.is_some(),
        servers: nodes
            .into_iter()
            .filter(|node| node.role == Role::Server)
            .map(|node| node.name)
            .collect(),
    })
}

/// Refuses if the new tokens would have no effect on this host.
fn require_changeable_tokens(role: Role) -> Result<()> {
    if role == Role::Server {
        KeptSetting::AgentToken.require_changeable(role)?;
    }
    KeptSetting::Token.require_changeable(role)
}

/// Gives the cluster new secrets, on a server; `given` is the servers', or one is made. Answers the
/// ticket with which other servers take them over. k3s is not restarted. The old token is kept with
/// snapshots, for these `recipients` or those that the host was told.
///
/// # Errors
/// Refused on an agent, when `given` is the present secret, and when k3s is too old; failed when it
/// does not answer.
pub async fn begin_rotation(
    host: &Host,
    given: Option<&JoinToken>,
    recipients: &[AgeRecipient],
) -> Result<WireSecret> {
    let membership = rotating_server()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let present = token_to_replace(&membership, given).await?;
    let new = NewSecrets::begin(given)?;
    keep_token_of_snapshots(&present, recipients, &membership)?;
    k3s::rotate_token(
        membership.node_ip,
        membership.port,
        &JoinToken::parse(&new.server_token)?,
        &JoinToken::parse(&new.agent_token)?,
    )
    .await?;
    // k3s has written the new one down by now
    let mut ticket = issue_ticket(&membership, Role::Server).await?;
    ticket.agent_token = Some(ticket.token.with_agent_secret(&new.agent_token)?);
    write_tokens(host, &ticket).await?;
    k3s::revoke_bootstrap_tokens(&admin_client(None).await?).await?;
    Ok(WireSecret(ticket.expose()?))
}

/// Runs the checks of [`begin_rotation`], and returns the changes that the rotation would make.
pub(crate) async fn preview_rotation(given: Option<&JoinToken>) -> Result<Vec<String>> {
    token_to_replace(&rotating_server()?, given).await?;
    Ok(vec![
        "replace the server token and the agent token".into(),
        "revoke all join tokens".into(),
    ])
}

/// Returns the membership of this host. Refuses on an agent node.
fn rotating_server() -> Result<Membership> {
    let membership = Membership::require()?;
    if membership.role == Role::Agent {
        return Err(
            Error::refused("cannot start a token rotation on an agent node").hint(
                "run `smartup token rotate -f cluster.yaml`. To rotate manually: (1) rotate the \
                 tokens on the servers, (2) run `smartup token rotate --local --join-token-file \
                 FILE` on this host",
            ),
        );
    }
    require_changeable_tokens(Role::Server)?;
    Ok(membership)
}

/// Returns the current server token. Refuses if `given` is that token.
async fn token_to_replace(membership: &Membership, given: Option<&JoinToken>) -> Result<JoinToken> {
    let present = issue_ticket(membership, Role::Server).await?.token;
    if given.is_some_and(|token| token.password() == present.password())
        && NewSecrets::load()?.is_none()
    {
        return Err(
            Error::refused("the new server token is the same as the current token").hint(
                "write a new token to the file that `tokenFile` specifies, or remove `tokenFile` \
                 from cluster.yaml to generate a random token",
            ),
        );
    }
    Ok(present)
}

/// Takes over new secrets from a ticket for this host's role. k3s is not restarted. `recipients`:
/// as with [`begin_rotation`].
///
/// # Errors
/// Invalid when the ticket is for another role or another cluster.
pub async fn adopt_ticket(
    host: &Host,
    ticket: &JoinTicket,
    recipients: &[AgeRecipient],
) -> Result<()> {
    let membership = check_join_token(host, ticket)?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    if membership.role == Role::Server
        && let Some(present) = own_token()?
    {
        keep_token_of_snapshots(&present, recipients, &membership)?;
    }
    write_tokens(host, ticket).await
}

/// Checks that a join token matches the role and the cluster of this host. Returns the membership.
pub(crate) fn check_join_token(host: &Host, ticket: &JoinTicket) -> Result<Membership> {
    let membership = Membership::require()?;
    let name = k3s::node_name(&host.facts)?;
    if ticket.role != membership.role {
        return Err(Error::invalid(format!(
            "{name} has the role {}, but the join token is for the role {}",
            membership.role, ticket.role
        ))
        .hint(format!(
            "run `smartup token create --role {}` on a server that already has the new tokens",
            membership.role
        )));
    }
    let ca = fs::read(k3s::paths::ca(membership.role))
        .context("cannot read the cluster CA certificate")?;
    // the agent's copy may end with another line break
    let as_served = [ca.trim_ascii_end(), b"\n"].concat();
    let same_ca = [ca, as_served]
        .iter()
        .any(|ca| ticket.token.matches_ca(ca) == Some(true));
    if !ticket.api.is_same(&membership.api, membership.port) || !same_ca {
        return Err(Error::invalid(format!(
            "the join token does not belong to the cluster of {name}"
        ))
        .hint(
            "run `smartup token create` on a server that already has the new tokens. The server \
             must be in the same cluster as this host",
        ));
    }
    Ok(membership)
}

async fn write_tokens(host: &Host, ticket: &JoinTicket) -> Result<()> {
    let plan = k3s::token_step(
        ticket.role,
        ticket.token.clone(),
        ticket.agent_token.clone(),
    );
    run_plans(host, &[&plan]).await
}

/// Forgets the new secrets here, once all hosts have them.
///
/// # Errors
/// When the file cannot be removed.
pub fn finish_rotation() -> Result<()> {
    remove_file(&NewSecrets::path())
}
