//! Rotates the tokens of all hosts of cluster.yaml.

use cluster::{AgeRecipient, HostSpec, Role};
use engine::{Error, Result};
use fleet::protocol::WireSecret;
use fleet::rolling::{Outcome, RollingHost as _, Strategy};
use lifecycle::job::DryRun;
use lifecycle::job::secrets::{
    AdoptTokens, BeginRotation, FinishRotation, IssueAgentToken, SurveyTokens,
};
use lifecycle::restart::RestartK3s;
use serde::Serialize;
use tokio::sync::OnceCell;

use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::{HostResult, RESUME_HINT, SurveyedHost, require_all_servers};

/// The result of a successful token rotation on one host.
#[derive(Debug, Serialize)]
pub struct Rotated {
    /// The role of the host whose tokens were rotated: server or agent.
    pub role: Role,
}

/// Rotates the tokens and restarts k3s on every host. A rotation stays open until every server has
/// succeeded, so that the next run resumes with the same tokens.
///
/// # Errors
/// Fails if a server is unreachable or does not accept the new tokens.
pub async fn rotate_tokens(remote: &RemoteHosts) -> Result<Vec<HostResult<Rotated>>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let (servers, leader) = choose_leader(remote, &hosts).await?;
    let on_leader = |e: Error| e.on_host(&leader.host);

    remote
        .console
        .notice(&format!("{}: generating new tokens", leader.host));
    let recipients = &remote.cluster.snapshot_recipients;
    let begin = BeginRotation {
        token: remote.token.clone(),
        recipients: recipients.clone(),
    };
    let join_token = remote.call(leader, &begin).await.map_err(on_leader)?;
    // A server cannot start with the old token, so all servers get the new token before any restart.
    let others = servers.iter().copied().filter(|s| s.host != leader.host);
    let adopted = remote
        .require_all(others, &adopt(&join_token, recipients))
        .await;
    adopted.map_err(|e| e.hint(RESUME_HINT))?;

    let agent_join_token = OnceCell::new();
    let restart = async |host: &SurveyedHost<'_>| {
        host.reached()?;
        if host.role() == Role::Agent {
            let issue = async || {
                remote
                    .call(leader, &IssueAgentToken)
                    .await
                    .map_err(on_leader)
            };
            let join_token = agent_join_token.get_or_try_init(issue).await?;
            remote.call(host.spec, &adopt(join_token, &[])).await?;
        }
        remote
            .console
            .notice(&format!("{}: restarting k3s", host.name()));
        remote.call(host.spec, &RestartK3s::IfChanged).await?;
        Ok(Rotated { role: host.role() })
    };
    let outcomes = remote.rollout(Strategy::Restart).run(&hosts, restart).await;
    let mut server_outcomes = outcomes
        .iter()
        .filter(|(host, _)| host.role() == Role::Server);
    if server_outcomes.all(|(_, outcome)| matches!(outcome, Outcome::Done(_))) {
        remote
            .call(leader, &FinishRotation)
            .await
            .map_err(on_leader)?;
    }
    Ok(HostResult::from_outcomes(outcomes))
}

/// Runs the checks of [`rotate_tokens`], and returns the changes that the rotation would make.
pub async fn preview_rotation(remote: &RemoteHosts) -> Result<Vec<String>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let (_, leader) = choose_leader(remote, &hosts).await?;
    let begin = BeginRotation {
        token: remote.token.clone(),
        recipients: Vec::new(),
    };
    let mut changes = remote.preview([leader], &DryRun(begin)).await?;
    let order = remote.rollout(Strategy::Restart).batches(&hosts).concat();
    let order = order.iter().map(|host| host.spec);
    changes.extend(
        remote
            .preview(order, &DryRun(RestartK3s::IfChanged))
            .await?,
    );
    Ok(changes)
}

/// Returns all servers, and the server that generates the new tokens.
async fn choose_leader<'a>(
    remote: &RemoteHosts,
    hosts: &[SurveyedHost<'a>],
) -> Result<(Vec<&'a HostSpec>, &'a HostSpec)> {
    let consequence = "a server without the new tokens cannot restart";
    let servers = require_all_servers(remote, hosts, consequence).await?;
    let servers: Vec<_> = servers.into_iter().map(|server| server.spec).collect();
    let surveys = remote.require_all(servers.clone(), &SurveyTokens).await?;
    // The survey refuses if smartup cannot change the token of an adopted agent node.
    let adopted_agents = hosts.iter().filter(|host| {
        let info = host.info.as_ref();
        host.role() == Role::Agent && info.is_ok_and(|info| info.adopted && info.member.is_some())
    });
    remote
        .require_all(adopted_agents.map(|host| host.spec), &SurveyTokens)
        .await?;
    let interrupted = servers
        .iter()
        .zip(&surveys)
        .find(|(_, survey)| survey.in_progress);
    let leader = *(interrupted.map(|(server, _)| server))
        .or(servers.iter().find(|server| !server.witness))
        .ok_or_else(|| Error::invalid("cluster.yaml lists no server"))?;
    Ok((servers, leader))
}

fn adopt(token: &WireSecret, recipients: &[AgeRecipient]) -> AdoptTokens {
    AdoptTokens {
        join_token: token.clone(),
        recipients: recipients.to_vec(),
    }
}
