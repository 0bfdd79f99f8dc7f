//! Shows what the drain of each node would meet in a cluster without the operator.

use kube::Client;
use kubernetes::DrainForecast;
use serde::Serialize;
use system::{Clock, Result};
use updates_api::api::UpdateManagerSpec;
use updates_health::drain_check::drain_rules;

use super::objects::api_error;

/// The output of `smartup updates plan` if smart updates are not enabled.
#[derive(Debug, Serialize)]
pub struct DrainReadiness {
    drains: Vec<DrainForecast>,
    /// The API servers that the operator could not patch.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Predicts the drain of each node with the operator's default settings, and changes nothing.
///
/// # Errors
/// Fails if an API request fails.
pub async fn check_readiness(client: &Client) -> Result<DrainReadiness> {
    let rules = drain_rules(&UpdateManagerSpec::default().drain, &Clock::default());
    let context = "cannot check the drains of the nodes";

    match Box::pin(kubernetes::forecast_drains(client, &rules)).await {
        Ok(drains) => {
            let warnings = outside_api_servers(client).await?.into_iter().collect();
            Ok(DrainReadiness { drains, warnings })
        }
        Err(e) if matches!(&e, kube::Error::Api(status) if status.code == 403) => {
            Err(api_error(context, e).hint(
                "use a kubeconfig that has the ClusterRole `view` in all namespaces, and may read \
                 nodes and PersistentVolumes",
            ))
        }
        Err(e) => Err(api_error(context, e)),
    }
}

pub(super) async fn outside_api_servers(client: &Client) -> Result<Option<String>> {
    Box::pin(kubernetes::describe_outside_api_servers(client))
        .await
        .map_err(|e| api_error("cannot list the API servers", e))
}

/// Formats a summary, and one paragraph for each node.
pub fn format_readiness(readiness: &DrainReadiness) -> String {
    let drains = &readiness.drains;
    let blocked = drains
        .iter()
        .filter(|drain| !drain.lasting_blockers.is_empty())
        .count();
    let nodes = config::pluralize(drains.len(), "node");
    let finding = match blocked {
        0 => format!("Found no lasting drain blocker on {nodes}"),
        _ => format!("Found a lasting drain blocker on {blocked} of {nodes}"),
    };
    let mut paragraphs = vec![format!("Smart updates are not enabled. {finding}.")];
    paragraphs.extend(drains.iter().map(format_node));

    if drains.iter().any(|drain| drain.admission_unchecked) {
        paragraphs.push(format!("Warning: {}.", kubernetes::ADMISSION_UNCHECKED));
    }
    paragraphs.extend(readiness.warnings.iter().map(|w| format!("Warning: {w}.")));
    paragraphs.join("\n\n")
}

fn format_node(drain: &DrainForecast) -> String {
    let mut lines = Vec::new();
    for (label, items) in [
        ("blocked", &drain.lasting_blockers),
        ("may resolve by itself", &drain.temporary_blockers),
    ] {
        lines.extend(items.iter().map(|item| format!("  {label}: {item}")));
    }
    lines.extend(drain.outages.iter().map(|outage| format!("  {outage}")));
    lines.extend(drain.losses.iter().map(|loss| format!("  {loss}")));

    if lines.is_empty() {
        return format!("{}: no blocker or outage found", drain.node);
    }
    format!("{}:\n{}", drain.node, lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use kubernetes::{Loss, LossCause, Outage, OutageEnd};

    use super::*;

    #[test]
    fn lists_every_node_and_the_skipped_check() {
        let outage = |workload: &str, until, cause: &str| Outage {
            node: "h1".into(),
            workload: workload.into(),
            until,
            cause: cause.into(),
        };
        let drains = vec![
            DrainForecast {
                node: "h1".into(),
                lasting_blockers: vec!["n/bare is not managed by a controller".into()],
                temporary_blockers: vec!["Job n/backup is still running".into()],
                outages: vec![
                    outage(
                        "StatefulSet n/db",
                        OutageEnd::NodeReturns,
                        "no other node can run its pods",
                    ),
                    outage(
                        "Deployment n/web",
                        OutageEnd::Rescheduled,
                        "no Service selects the pod",
                    ),
                ],
                losses: vec![Loss {
                    node: "h1".into(),
                    workload: "StatefulSet n/db".into(),
                    cause: LossCause::EmptyDir,
                }],
                admission_unchecked: true,
            },
            DrainForecast {
                node: "h2".into(),
                ..DrainForecast::default()
            },
        ];
        let warnings = vec!["10.0.0.9 is no Node".into()];

        insta::assert_snapshot!(format_readiness(&DrainReadiness { drains, warnings }), @"
        Smart updates are not enabled. Found a lasting drain blocker on 1 of 2 nodes.

        h1:
          blocked: n/bare is not managed by a controller
          may resolve by itself: Job n/backup is still running
          down until the node returns: StatefulSet n/db (no other node can run its pods)
          down until rescheduled: Deployment n/web (no Service selects the pod)
          loses its emptyDir data: StatefulSet n/db

        h2: no blocker or outage found

        Warning: no permission to check whether the API would admit the replacements of the pods.

        Warning: 10.0.0.9 is no Node.
        ");
    }
}
