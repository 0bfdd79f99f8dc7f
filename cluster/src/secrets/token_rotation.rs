//! Rotates the server token and the agent token.

use config::{AgeRecipient, HostSpec, JoinCredentials, Role};
use host::job::secrets::{
    AdoptTokens, BeginRotation, CreateJoinToken, FinishRotation, RevokeJoinTokens, SurveyTokens,
};
use host::restart::RestartK3s;
use remote::protocol::WireSecret;
use remote::rolling::{Outcome, RollingHost as _, Strategy};
use serde::Serialize;
use system::{Error, ErrorKind, Result};
use tokio::sync::OnceCell;

use crate::hosts::rollout::{
    HostResult, RESUME_HINT, SurveyedHost, other_servers, reachable_servers, require_all_servers,
};
use crate::hosts::set::HostSet;

const CONSEQUENCE: &str = "a server without the new tokens cannot restart";

/// The result of a successful token rotation on one host.
#[derive(Debug, Serialize)]
pub struct Rotated {
    /// The role of the host whose tokens were rotated: server or agent.
    pub role: Role,
}

/// The result of a token rotation on each host.
#[derive(Debug, Serialize)]
pub struct RotationReport {
    /// The outcome on each host that took part in the rotation.
    pub hosts: Vec<HostResult<Rotated>>,
    /// The servers on which the user must still run the token rotation command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_servers: Vec<String>,
}

impl RotationReport {
    /// Returns true if every host of the run uses the new tokens.
    pub fn succeeded(&self) -> bool {
        HostResult::all_succeeded(&self.hosts)
    }
}

/// Rotates the tokens and restarts k3s on every host. With `join_token`, the hosts receive the
/// tokens of a rotation that another server has started.
///
/// A rotation stays open until every server has succeeded, so that the next run resumes with the
/// same tokens.
///
/// # Errors
/// Fails if a server is unreachable or does not accept the new tokens, or if the servers of the
/// cluster are unknown. Refuses if cluster.yaml does not list a server.
pub async fn rotate_tokens(
    hosts: &dyn HostSet,
    join_token: Option<JoinCredentials>,
) -> Result<RotationReport> {
    let surveyed = hosts.survey(hosts.all()).await?;
    let servers = reachable_servers(hosts, &surveyed, CONSEQUENCE)?;
    let interrupted = find_interrupted(hosts, &surveyed, &servers).await?;

    let leader = if let Some(join_token) = join_token {
        let job = adopt(WireSecret(join_token.expose()?), &[]);
        hosts.change_all(hosts.all(), &job).await?;
        None
    } else {
        Some(start_rotation(hosts, &surveyed, &servers, interrupted).await?)
    };

    let outcomes = restart_hosts(hosts, &surveyed, leader).await;
    let servers_succeeded = outcomes
        .iter()
        .all(|(host, outcome)| host.role() == Role::Agent || matches!(outcome, Outcome::Done(_)));
    let mut report = RotationReport {
        hosts: hosts.results(outcomes)?,
        pending_servers: Vec::new(),
    };

    if servers_succeeded && let Some(leader) = leader {
        // A server can have joined in the meantime, and a resumed run can start without the list.
        report.pending_servers = pending_servers(hosts, &surveyed).await?;
        hosts.change_all([leader], &FinishRotation).await?;
    }
    Ok(report)
}

/// Checks that smartup can change the tokens of the hosts. Returns the server that has an
/// unfinished rotation, if any.
async fn find_interrupted<'a>(
    hosts: &dyn HostSet,
    surveyed: &[SurveyedHost<'a>],
    servers: &[&'a HostSpec],
) -> Result<Option<&'a HostSpec>> {
    // The survey refuses if smartup cannot change the token of an adopted agent node.
    let adopted_agents = surveyed.iter().filter(|host| {
        let info = host.info.as_ref();
        host.role() == Role::Agent && info.is_ok_and(|info| info.adopted && info.member.is_some())
    });
    let checked = servers
        .iter()
        .copied()
        .chain(adopted_agents.map(|host| host.spec));
    let surveys = hosts.require_all(checked, &SurveyTokens).await?;

    Ok(servers
        .iter()
        .zip(surveys)
        .find_map(|(server, in_progress)| in_progress.then_some(*server)))
}

/// Returns the servers to which the user must pass the new tokens after a local run. Refuses if
/// cluster.yaml does not list a server.
async fn pending_servers(
    hosts: &dyn HostSet,
    surveyed: &[SurveyedHost<'_>],
) -> Result<Vec<String>> {
    if hosts.is_local() {
        return other_servers(hosts, surveyed).await;
    }
    require_all_servers(hosts, surveyed, CONSEQUENCE).await?;
    Ok(Vec::new())
}

/// Gives the cluster and all `servers` the new tokens. Returns the server that generated the tokens.
async fn start_rotation<'a>(
    hosts: &'a dyn HostSet,
    surveyed: &[SurveyedHost<'_>],
    servers: &[&HostSpec],
    interrupted: Option<&'a HostSpec>,
) -> Result<&'a HostSpec> {
    let leader = interrupted
        .or(hosts.api_servers().first().copied())
        .ok_or_else(|| Error::invalid("cluster.yaml lists no server"))?;

    let config = hosts.config();
    let begin = BeginRotation {
        token: config.and_then(|config| config.token.clone()),
        recipients: config.map_or_else(Vec::new, |config| {
            config.cluster.snapshot_recipients.clone()
        }),
    };

    hosts
        .dry_run(leader, &begin)
        .await
        .map_err(|e| hosts.on_host(leader, e))?;
    match pending_servers(hosts, surveyed).await {
        // The API can be unavailable until the servers have the tokens of the interrupted run.
        Err(error) if interrupted.is_some() && error.kind == ErrorKind::Failed => {}
        Err(error) => return Err(error),
        // If the restart were refused later, the other servers would be left with the old tokens.
        Ok(pending) if interrupted.is_none() && !pending.is_empty() => {
            hosts.dry_run(leader, &RestartK3s::IfChanged).await?;
        }
        Ok(_) => {}
    }

    hosts.announce(leader, "generating new tokens");
    let join_token = hosts.change(leader, &begin).await;
    if let Some(join_token) = join_token.map_err(|e| hosts.on_host(leader, e))?.flatten() {
        // A server cannot start with the old token, so this step comes first and needs no API.
        let others = servers.iter().copied().filter(|s| s.host != leader.host);
        hosts
            .change_all(others, &adopt(join_token, &begin.recipients))
            .await
            .map_err(|e| e.hint(RESUME_HINT))?;
    }

    hosts.change_all([leader], &RevokeJoinTokens).await?;
    Ok(leader)
}

/// Restarts k3s on the hosts. Each agent node first receives a join token from `leader`.
async fn restart_hosts<'a, 'b>(
    hosts: &dyn HostSet,
    surveyed: &'a [SurveyedHost<'b>],
    leader: Option<&HostSpec>,
) -> Vec<(&'a SurveyedHost<'b>, Outcome<Rotated>)> {
    let agent_token = OnceCell::new();

    let restart = async |host: &SurveyedHost<'_>| {
        host.reached()?;
        if host.role() == Role::Agent
            && let Some(leader) = leader
        {
            let job = CreateJoinToken {
                role: Role::Agent,
                addresses: Vec::new(),
            };
            let token = agent_token
                .get_or_try_init(|| hosts.change(leader, &job))
                .await;
            if let Some(Some(token)) = token.map_err(|e| hosts.on_host(leader, e))? {
                hosts.change(host.spec, &adopt(token.clone(), &[])).await?;
            }
        }

        hosts.announce(host.spec, "restarting k3s");
        hosts.change(host.spec, &RestartK3s::IfChanged).await?;
        Ok(Rotated { role: host.role() })
    };

    hosts
        .rollout(Strategy::Restart)
        .run(surveyed, restart)
        .await
}

fn adopt(join_token: WireSecret, recipients: &[AgeRecipient]) -> AdoptTokens {
    AdoptTokens {
        join_token,
        recipients: recipients.to_vec(),
    }
}
