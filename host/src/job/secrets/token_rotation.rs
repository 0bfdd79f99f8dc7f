//! The jobs that rotate the server token and the agent token of a running cluster.
//! `smartup token rotate` coordinates the jobs across the hosts.
//!
//! After k3s has accepted the new server token, no server can start with the old token. The server
//! that starts the rotation therefore saves the new tokens before passing them to k3s, and keeps
//! the file until all hosts have the tokens. Running the command again completes a rotation that
//! was interrupted at any point.

use config::{AgeRecipient, JoinCredentials, JoinToken, Role};
use k3s::{K3sHost, KeptSetting};
use remote::protocol::WireSecret;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Host, HostLock, Result, run_plans};

use crate::job::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::lock::lock_for_changes;
use crate::membership::Membership;
use crate::secrets::join_token::issue_join_token;
use crate::secrets::pending_tokens_path;
use crate::setup::generate_token;
use crate::snapshot::{own_token, parse_token, store_missing_snapshot_tokens};

/// The new tokens of a rotation. The server that starts the rotation stores the tokens until every
/// host has received them.
#[derive(Serialize, Deserialize)]
struct PendingTokens {
    server_token: String,
    agent_token: String,
    old_server_token: String,
    /// True after k3s has confirmed that the datastore uses the new tokens.
    accepted: bool,
}

impl PendingTokens {
    fn load(k3s: &K3sHost) -> Result<Option<Self>> {
        let path = pending_tokens_path();
        let Some(file) = k3s.fs.read_optional(&path)? else {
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
    fn begin(k3s: &K3sHost, current: &JoinToken, given: Option<&JoinToken>) -> Result<Self> {
        if let Some(pending) = Self::load(k3s)? {
            return Ok(pending);
        }

        let new = Self {
            old_server_token: current.password().to_owned(),
            accepted: false,
            server_token: match given {
                Some(token) => token.password().to_owned(),
                None => generate_token()?.password().to_owned(),
            },
            agent_token: generate_token()?.password().to_owned(),
        };
        new.save(k3s)?;
        Ok(new)
    }

    fn save(&self, k3s: &K3sHost) -> Result<()> {
        let text = serde_json::to_vec(self).context("cannot serialize the new tokens")?;
        k3s.fs.write_atomically(pending_tokens_path(), &text, 0o600)
    }
}

/// A job that returns true if a token rotation was started on the host and has not finished.
///
/// The job refuses if smartup has not set up the host, or cannot change the tokens of the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SurveyTokens;

impl Job for SurveyTokens {
    type Output = bool;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let k3s = &context.k3s;
        let membership = Membership::require(k3s)?;
        require_changeable_tokens(k3s, membership.role)?;
        // A host whose node name has changed could not restart with the new tokens.
        membership.node_name(k3s)?;

        Ok(PendingTokens::load(k3s)?.is_some())
    }
}

/// Refuses if the new tokens would have no effect on this host.
fn require_changeable_tokens(k3s: &K3sHost, role: Role) -> Result<()> {
    if role == Role::Server {
        KeptSetting::AgentToken.require_changeable(k3s, role)?;
    }
    KeptSetting::Token.require_changeable(k3s, role)
}

/// A job that starts a token rotation by giving the cluster new tokens. The job returns the join
/// token for the other servers.
///
/// The job does not restart k3s. The job refuses on an agent node, if `token` is the current token,
/// or if k3s is too old.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BeginRotation {
    /// The new server token for the rotation. `None` selects a random token.
    pub token: Option<WireSecret>,
    /// The age recipients of the tokens that are stored with snapshots. If the list is empty, the
    /// host's recorded recipients are used.
    pub recipients: Vec<AgeRecipient>,
}

impl Job for BeginRotation {
    /// The join token, or `None` in a dry run.
    type Output = Option<WireSecret>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let given = parse_token(self.token)?;
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let k3s = &context.k3s;

        let membership = rotating_server(k3s)?;
        let _lock = lock_for_changes(k3s, HostLock::PATH)?;
        let current = token_to_replace(k3s, &membership, given.as_ref()).await?;
        if k3s
            .dry_run
            .skips("replace the server token and the agent token")
        {
            return Ok(None);
        }

        let mut pending = PendingTokens::begin(k3s, &current, given.as_ref())?;
        // A restore since an interrupted run can have brought back an earlier token.
        if !pending.accepted || current.password() != pending.server_token {
            let recipients = &self.recipients;
            rotate_datastore(k3s, &host, &membership, &current, &mut pending, recipients).await?;
        }

        // A failed start of k3s can have written the old token to the token file again.
        let mut join_token = issue_join_token(k3s, &membership, Role::Server).await?;
        let prefix = current.expose().trim_end_matches(current.password());
        join_token.token = JoinToken::parse(&format!("{prefix}{}", pending.server_token))?;
        join_token.agent_token = Some(join_token.token.to_agent_token(&pending.agent_token)?);
        write_tokens(k3s, &host, &join_token).await?;
        Ok(Some(WireSecret(join_token.expose()?)))
    }
}

/// Makes the datastore use the `pending` tokens, and records the confirmation of k3s. `current` is
/// the token in the token file of k3s.
async fn rotate_datastore(
    k3s: &K3sHost,
    host: &Host,
    membership: &Membership,
    current: &JoinToken,
    pending: &mut PendingTokens,
    recipients: &[AgeRecipient],
) -> Result<()> {
    let is_written = current.password() == pending.server_token;
    if !is_written {
        current.password().clone_into(&mut pending.old_server_token);
    }
    let old = JoinToken::parse(&pending.old_server_token)?;

    // If k3s stopped after receiving the request, the datastore can use either token.
    let unit = k3s::paths::unit(k3s, Role::Server);
    let is_rotated = (is_written || pending.accepted)
        && !host.systemd.is_active(&unit).await?
        && !k3s::starts_with_token(k3s, host, &old).await?;

    if !is_rotated {
        pending.accepted = false;
        pending.save(k3s)?;
        let previous = if is_written { &old } else { current };
        store_missing_snapshot_tokens(k3s, previous, recipients, membership)?;

        let new = JoinToken::parse(&pending.server_token)?;
        let agent_token = JoinToken::parse(&pending.agent_token)?;
        let address = membership.node_ip;
        let port = membership.port;
        k3s::rotate_token(k3s, address, port, &old, &new, &agent_token).await?;
    }

    pending.accepted = true;
    pending.save(k3s)
}

/// Returns the membership of this host. Refuses on an agent node.
fn rotating_server(k3s: &K3sHost) -> Result<Membership> {
    let membership = Membership::require(k3s)?;
    if membership.role == Role::Agent {
        return Err(
            Error::refused("cannot start a token rotation on an agent node").hint(
                "run `smartup token rotate -f cluster.yaml`. To rotate manually: (1) rotate the \
                 tokens on the servers, (2) run `smartup token rotate --local --join-token-file \
                 FILE` on this host",
            ),
        );
    }
    require_changeable_tokens(k3s, Role::Server)?;
    Ok(membership)
}

/// Returns the current server token. Refuses if `given` is that token.
async fn token_to_replace(
    k3s: &K3sHost,
    membership: &Membership,
    given: Option<&JoinToken>,
) -> Result<JoinToken> {
    let current = issue_join_token(k3s, membership, Role::Server).await?.token;
    if given.is_some_and(|token| token.password() == current.password())
        && PendingTokens::load(k3s)?.is_none()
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

/// A job that writes the rotated tokens on the host for the next start of k3s.
///
/// The job returns `Invalid` if the join token is for another role or another cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AdoptTokens {
    /// The join token that contains the rotated tokens for the host's role.
    pub join_token: WireSecret,
    /// The age recipients of the tokens that are stored with snapshots. If the list is empty, the
    /// host's recorded recipients are used.
    pub recipients: Vec<AgeRecipient>,
}

impl Job for AdoptTokens {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let join_token = JoinCredentials::parse(&self.join_token.0)?;
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let k3s = &context.k3s;

        let membership = check_join_token(k3s, &join_token)?;
        let _lock = lock_for_changes(k3s, HostLock::PATH)?;
        if k3s.dry_run.skips("install the new tokens") {
            return Ok(());
        }

        if membership.role == Role::Server
            && let Some(current) = own_token(k3s)?
        {
            store_missing_snapshot_tokens(k3s, &current, &self.recipients, &membership)?;
        }
        write_tokens(k3s, &host, &join_token).await
    }
}

/// Checks that a join token matches the role and the cluster of this host. Returns the membership.
fn check_join_token(k3s: &K3sHost, join_token: &JoinCredentials) -> Result<Membership> {
    let membership = Membership::require(k3s)?;
    let name = k3s.node_name()?;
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

    let ca = k3s
        .fs
        .read(k3s::paths::ca(k3s, membership.role))
        .context("cannot read the cluster CA certificate")?;
    // The copy on an agent node can end with different trailing newlines.
    let as_served = [ca.trim_ascii_end(), b"\n"].concat();
    let same_ca = [ca, as_served]
        .iter()
        .any(|ca| join_token.token.pinned_ca(ca).is_some());
    if !join_token.api.is_same(&membership.api, membership.port) || !same_ca {
        return Err(Error::invalid(format!(
            "the join token does not belong to the cluster of {name}"
        ))
        .hint(
            "run `smartup token create --role ROLE` on a server that already has the new tokens. The server \
             must be in the same cluster as this host",
        ));
    }

    Ok(membership)
}

async fn write_tokens(k3s: &K3sHost, host: &Host, join_token: &JoinCredentials) -> Result<()> {
    let plan = k3s::token_step(
        k3s,
        join_token.role,
        join_token.token.clone(),
        join_token.agent_token.clone(),
    );
    run_plans(host, &[&plan]).await
}

/// A job that deletes the record of a token rotation after all servers have the new tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FinishRotation;

impl Job for FinishRotation {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        if context.k3s.dry_run.is_active() {
            return Ok(());
        }

        context.k3s.fs.remove_file(pending_tokens_path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_rotation_loads_whole() {
        for sample in integration_formats::samples("token-rotation") {
            let root = sample.on_host("/var/lib/smartup/token-rotation");
            sample.assert_whole(&PendingTokens::load(&K3sHost::at(root.path())).unwrap());
        }
    }
}
