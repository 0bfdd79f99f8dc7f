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
    Context as _, Error, Host, HostLock, Result, StepPlan, read_optional, remove_file, run_plans,
    write_atomically,
};
use fleet::protocol::WireSecret;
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
    pub begun: bool,
    /// The cluster's servers, as the API has them; none from an agent, or where it does not answer.
    pub servers: Vec<String>,
}

/// The new secrets, on the server that begins, until every host has them.
#[derive(Serialize, Deserialize)]
pub(crate) struct NewSecrets {
    server: String,
    agents: String,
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
                Error::failed(format!("{} is damaged", path.display())).hint(
                    "it has the new secrets of a rotation that was begun, which k3s may use \
                     already: keep a copy, and take a snapshot before any server is \
                     restarted",
                )
            })
    }

    /// Those of a rotation that was begun, or new ones.
    fn begin(given: Option<&JoinToken>) -> Result<Self> {
        if let Some(begun) = Self::load()? {
            return Ok(begun);
        }
        let new = Self {
            server: match given {
                Some(token) => token.password().to_owned(),
                None => generate_token()?.password().to_owned(),
            },
            agents: generate_token()?.password().to_owned(),
        };
        let text = serde_json::to_vec(&new).context("cannot write JSON")?;
        write_atomically(&Self::path(), &text, 0o600)?;
        Ok(new)
    }
}

/// Says what this host is to a rotation.
///
/// # Errors
/// Refused on a host that smartup has not set up.
pub async fn survey_host(host: &Host) -> Result<TokenSurvey> {
    let membership = Membership::require()?;
    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    let nodes = async { k3s::list_nodes(&k3s::api_client(kubeconfig, None).await?).await };
    let nodes = match membership.role {
        Role::Server => nodes.await.unwrap_or_default(),
        Role::Agent => Vec::new(),
    };
    Ok(TokenSurvey {
        node: membership.node_name(&host.facts)?,
        role: membership.role,
        begun: NewSecrets::load()?.is_some(),
        servers: nodes
            .into_iter()
            .filter(|node| node.role == Role::Server)
            .map(|node| node.name)
            .collect(),
    })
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
    let membership = Membership::require()?;
    if membership.role == Role::Agent {
        return Err(Error::refused(
            "this host is an agent: the cluster's secrets are changed on a server",
        )
        .hint(
            "for all hosts: smartup token rotate -f FILE; by hand, an agent comes after the \
             servers, with --ticket FILE",
        ));
    }
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let present = issue_ticket(&membership, Role::Server).await?.token;
    if given.is_some_and(|token| token.password() == present.password())
        && NewSecrets::load()?.is_none()
    {
        return Err(
            Error::refused("the token that was given is the present one").hint(
                "put another one into the file that `tokenFile` names, or take that line out",
            ),
        );
    }
    let new = NewSecrets::begin(given)?;
    keep_token_of_snapshots(&present, recipients, &membership)?;
    k3s::rotate_token(
        membership.node_ip,
        membership.port,
        &JoinToken::parse(&new.server)?,
        &JoinToken::parse(&new.agents)?,
    )
    .await?;
    // k3s has written the new one down by now
    let mut ticket = issue_ticket(&membership, Role::Server).await?;
    ticket.agent_token = Some(ticket.token.with_agent_secret(&new.agents)?);
    write_tokens(host, &ticket).await?;
    k3s::revoke_bootstrap_tokens(&admin_client(None).await?).await?;
    Ok(WireSecret(ticket.expose()?))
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
    let membership = Membership::require()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let name = host.facts.node_name()?;
    if ticket.role() != membership.role {
        return Err(Error::invalid(format!(
            "{name} is {}, and this ticket is for the role {}",
            membership.role,
            ticket.role()
        ))
        .hint(format!(
            "on a server that has the new secrets: smartup ticket --role {}",
            membership.role
        )));
    }
    let ca = fs::read(k3s::paths::ca(membership.role)).context("cannot read the cluster's CA")?;
    // the agent's copy may end with another line break
    let as_served = [ca.trim_ascii_end(), b"\n"].concat();
    let same_ca = [ca, as_served]
        .iter()
        .any(|ca| ticket.token.matches_ca(ca) == Some(true));
    if ticket.vip.addr() != membership.vip.addr() || !same_ca {
        return Err(
            Error::invalid(format!("this ticket is for another cluster than {name}'s")).hint(
                "print one with smartup ticket on a server of this host's cluster that has \
                 the new secrets",
            ),
        );
    }
    if membership.role == Role::Server
        && let Some(present) = own_token()?
    {
        keep_token_of_snapshots(&present, recipients, &membership)?;
    }
    write_tokens(host, ticket).await
}

async fn write_tokens(host: &Host, ticket: &JoinTicket) -> Result<()> {
    let mut plan = StepPlan::default();
    plan.push(k3s::token_step(
        ticket.role(),
        ticket.token.clone(),
        ticket.agent_token.clone(),
    ));
    run_plans(host, &[&plan]).await
}

/// Forgets the new secrets here, once all hosts have them.
///
/// # Errors
/// When the file cannot be removed.
pub fn finish_rotation() -> Result<()> {
    remove_file(&NewSecrets::path())
}
