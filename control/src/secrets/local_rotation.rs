//! Rotates the server token and the agent token on this host, without SSH.

use cluster::JoinCredentials;
use engine::Result;
use fleet::protocol::WireSecret;
use fleet::rolling::Outcome;
use lifecycle::job::DryRun;
use lifecycle::job::secrets::{AdoptTokens, BeginRotation, FinishRotation, SurveyTokens};
use lifecycle::restart::RestartK3s;
use serde::Serialize;

use crate::hosts::local::{self, LocalRunner};
use crate::hosts::rollout::HostResult;
use crate::secrets::token_rotation::Rotated;

/// The result of a token rotation on each host.
#[derive(Debug, Serialize)]
pub struct RotationReport {
    /// The outcome on each host that took part in the rotation.
    pub hosts: Vec<HostResult<Rotated>>,
    /// The servers on which the user must still run the token rotation command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending_servers: Vec<String>,
}

/// Installs the tokens from `join_token` on this host, and restarts k3s. Without a join token,
/// starts a new rotation on this server.
///
/// # Errors
/// Fails if the tokens cannot be installed, or if k3s does not restart.
pub async fn rotate_locally(
    join_token: Option<JoinCredentials>,
    runner: &impl LocalRunner,
) -> Result<RotationReport> {
    let survey = local::query(SurveyTokens).await?;
    let (recipients, mut pending_servers) = (Vec::new(), Vec::new());
    if let Some(join_token) = &join_token {
        let join_token = WireSecret(join_token.expose()?);
        runner
            .run(AdoptTokens {
                join_token,
                recipients,
            })
            .await?;
    } else {
        let token = None;
        runner.run(BeginRotation { token, recipients }).await?;
        pending_servers.extend(
            survey
                .servers
                .into_iter()
                .filter(|name| survey.node != *name),
        );
    }
    runner.run(RestartK3s::IfChanged).await?;
    if join_token.is_none() {
        local::query(FinishRotation).await?;
    }
    let outcome = Outcome::Done(Rotated { role: survey.role });
    Ok(RotationReport {
        hosts: vec![HostResult::new(survey.node.as_str(), outcome)],
        pending_servers,
    })
}

/// Returns the changes that a token rotation on this host would make.
pub async fn preview_local_rotation(join_token: Option<JoinCredentials>) -> Result<Vec<String>> {
    let recipients = Vec::new();
    let mut changes = if let Some(join_token) = join_token {
        let job = AdoptTokens {
            join_token: WireSecret(join_token.expose()?),
            recipients,
        };
        local::query(DryRun(job)).await?
    } else {
        let token = None;
        local::query(DryRun(BeginRotation { token, recipients })).await?
    };
    changes.extend(local::query(DryRun(RestartK3s::IfChanged)).await?);
    Ok(changes)
}
