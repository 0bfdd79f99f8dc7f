//! The steps on a single host that rotate the server token and the agent token of a running
//! cluster. `smartup token rotate` coordinates the steps across the hosts.
//!
//! After k3s has accepted the new server token, no server can start with the old token. The server
//! that starts the rotation therefore saves the new tokens before passing them to k3s, and keeps
//! the file until all hosts have the tokens. Running the command again completes a rotation that
//! was interrupted at any point.

use std::fs;
use std::path::{Path, PathBuf};

use cluster::{AgeRecipient, JoinCredentials, JoinToken, NodeName, Role};
use engine::{
    Context as _, Error, Host, HostLock, Result, read_optional, remove_file, run_plans,
    write_atomically,
};
use fleet::protocol::WireSecret;
use k3s::KeptSetting;
use serde::{Deserialize, Serialize};

use crate::disruption::admin_client;
use crate::membership::Membership;
use crate::secrets::join_token::issue_join_token;
use crate::setup::generate_token;
use crate::snapshot::{own_token, store_missing_snapshot_tokens};

/// The state that a host reports before a token rotation changes anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSurvey {
    /// The name of the host's node.
    pub node: NodeName,
    /// The role of the host: server or agent node.
    pub role: Role,
    /// True if a token rotation was started on this host and has not finished.
    pub in_progress: bool,
    /// The names of the server nodes according to the API. Empty on an agent node, or if the API is
    /// unavailable.
    pub servers: Vec<String>,
}

/// The new tokens of a rotation. The server that starts the rotation stores the tokens until every
/// host has received them.
#[derive(Serialize, Deserialize)]
pub(crate) struct PendingTokens {
    server_token: String,
    agent_token: String,
}

impl PendingTokens {
    /// Returns the path of the file that stores the new tokens.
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

    /// Returns the tokens of an unfinished rotation, or otherwise generates and saves new tokens.
    /// `given` replaces the generated server token.
    fn begin(given: Option<&JoinToken>) -> Result<Self> {
        if let Some(pending) = Self::load()? {
            return Ok(pending);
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

/// Returns the state of this host that a token rotation needs.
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
        in_progress: PendingTokens::load()?.is_some(),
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

/// Starts a token rotation on this server, without restarting k3s. `given` is the new server token.
/// If `given` is `None`, a random token is generated. Returns the join token that passes the new
/// tokens to the other servers.
///
/// The old token is stored with the snapshots, encrypted for `recipients` or for the recipients
/// that are configured on the host.
///
/// # Errors
/// Refuses on an agent node, if `given` is the current token, or if k3s is too old. Fails if k3s
/// does not respond.
pub async fn begin_rotation(
    host: &Host,
    given: Option<&JoinToken>,
    recipients: &[AgeRecipient],
) -> Result<WireSecret> {
    let membership = rotating_server()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let current = token_to_replace(&membership, given).await?;
    let new = PendingTokens::begin(given)?;
    store_missing_snapshot_tokens(&current, recipients, &membership)?;
    k3s::rotate_token(
        membership.node_ip,
        membership.port,
        &JoinToken::parse(&new.server_token)?,
        &JoinToken::parse(&new.agent_token)?,
    )
    .await?;
    // At this point, k3s has written the new token to disk.
    let mut join_token = issue_join_token(&membership, Role::Server).await?;
    join_token.agent_token = Some(join_token.token.to_agent_token(&new.agent_token)?);
    write_tokens(host, &join_token).await?;
    k3s::revoke_bootstrap_tokens(&admin_client(None).await?).await?;
    Ok(WireSecret(join_token.expose()?))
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
    let current = issue_join_token(membership, Role::Server).await?.token;
    if given.is_some_and(|token| token.password() == current.password())
        && PendingTokens::load()?.is_none()
    {
        return Err(
            Error::refused("the new server token is the same as the current token").hint(
                "write a new token to the file that `tokenFile` specifies, or remove `tokenFile` \
                 from cluster.yaml to generate a random token",
            ),
        );
    }
    Ok(current)
}

/// Writes the new tokens from a join token to this host, without restarting k3s. See
/// [`begin_rotation`] for `recipients`.
///
/// # Errors
/// Returns `Invalid` if the join token is for another role or another cluster.
pub async fn adopt_join_token(
    host: &Host,
    join_token: &JoinCredentials,
    recipients: &[AgeRecipient],
) -> Result<()> {
    let membership = check_join_token(host, join_token)?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    if membership.role == Role::Server
        && let Some(current) = own_token()?
    {
        store_missing_snapshot_tokens(&current, recipients, &membership)?;
    }
    write_tokens(host, join_token).await
}

/// Checks that a join token matches the role and the cluster of this host. Returns the membership.
pub(crate) fn check_join_token(host: &Host, join_token: &JoinCredentials) -> Result<Membership> {
    let membership = Membership::require()?;
    let name = k3s::node_name(&host.facts)?;
    if join_token.role != membership.role {
        return Err(Error::invalid(format!(
            "{name} has the role {}, but the join token is for the role {}",
            membership.role, join_token.role
        ))
        .hint(format!(
            "run `smartup token create --role {}` on a server that already has the new tokens",
            membership.role
        )));
    }
    let ca = fs::read(k3s::paths::ca(membership.role))
        .context("cannot read the cluster CA certificate")?;
    // The copy on an agent node can end with different trailing newlines.
    let as_served = [ca.trim_ascii_end(), b"\n"].concat();
    let same_ca = [ca, as_served]
        .iter()
        .any(|ca| join_token.token.matches_ca(ca) == Some(true));
    if !join_token.api.is_same(&membership.api, membership.port) || !same_ca {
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

async fn write_tokens(host: &Host, join_token: &JoinCredentials) -> Result<()> {
    let plan = k3s::token_step(
        join_token.role,
        join_token.token.clone(),
        join_token.agent_token.clone(),
    );
    run_plans(host, &[&plan]).await
}

/// Deletes the file with the new tokens from this host. Call this function after all hosts have
/// received the tokens.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn finish_rotation() -> Result<()> {
    remove_file(&PendingTokens::path())
}
