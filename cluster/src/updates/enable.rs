//! Prepares the installation of the operator on the hosts of a cluster.

use host::job::operator::PreviewUpdates;
use system::{EventReporter, Result};
use updates_installer::life_cycle::{EnablePreview, EnableRequest};
use updates_installer::outcome::warnings;

use super::takeovers::preview_takeovers;
use crate::hosts::rollout::SurveyedHost;
use crate::hosts::set::HostSet;

/// Checks the identity of the hosts, and predicts the changes that installing the operator would
/// make to the cluster. Reports the automatic updaters that the operator would replace.
///
/// # Errors
/// Fails if a host is unreachable or belongs to another cluster, or if the request is invalid.
pub async fn prepare<'a>(
    hosts: &'a dyn HostSet,
    request: &EnableRequest,
) -> Result<(Vec<SurveyedHost<'a>>, EnablePreview)> {
    let surveyed = hosts.survey(hosts.all()).await?;
    let job = PreviewUpdates(request.clone());
    // A local `run` would handle SIGINT, which must still cancel the prompt that follows.
    let preview = match hosts.local() {
        Some(host) => hosts.call(host, &job).await?,
        None => {
            hosts
                .run_on_a_server(|_| job.clone(), &EventReporter::default())
                .await?
        }
    };

    for warning in warnings(request, &preview) {
        hosts.console.warn(&warning);
    }

    if request.manifest.is_none() {
        for takeover in preview_takeovers(hosts, hosts.all(), &preview.spec).await {
            if hosts.is_dry_run() {
                hosts.plan(takeover);
            } else {
                hosts
                    .console
                    .notice(&format!("Automatic updates: {takeover}"));
            }
        }
    }

    Ok((surveyed, preview))
}
