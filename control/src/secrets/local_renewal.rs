//! Renews the k3s certificates of this host, without SSH.

use engine::Result;
use lifecycle::job::DryRun;
use lifecycle::job::secrets::{RenewCertificates, SurveyCertificates};
use lifecycle::restart::RestartK3s;

use crate::hosts::local::{self, LocalRunner};
use crate::hosts::rollout::HostResult;
use crate::secrets::certificate_renewal::{Renewal, describe_survey, restart_for};

/// Restarts k3s on this host if a certificate needs renewal. Before the restart, `confirm` receives
/// a description of the restart.
///
/// # Errors
/// Fails if `confirm` or the restart fails.
pub async fn renew_locally(
    runner: &impl LocalRunner,
    confirm: impl FnOnce(&str) -> Result<()>,
) -> Result<HostResult<Renewal>> {
    let mut survey = local::query(SurveyCertificates).await?;
    let restart = restart_for(&survey);
    if let Some(restart) = restart {
        let mut message = format!(
            "{}\nThis restarts k3s on this host.\n",
            describe_survey(&survey)
        );
        if restart == RestartK3s::Outage {
            message.push_str(
                "Run the same command on the other servers now. The API is unavailable until a \
                     majority of the servers have restarted.\n",
            );
        }
        confirm(&message)?;
        survey = runner.run(RenewCertificates(restart)).await?;
    }
    let node = survey.node.to_string();
    Ok(HostResult::new(
        &node,
        Renewal::outcome(Ok(survey), restart.is_some()),
    ))
}

/// Returns the changes that [`renew_locally`] would make.
pub async fn preview_local_renewal() -> Result<Vec<String>> {
    match restart_for(&local::query(SurveyCertificates).await?) {
        Some(restart) => local::query(DryRun(restart)).await,
        None => Ok(Vec::new()),
    }
}
