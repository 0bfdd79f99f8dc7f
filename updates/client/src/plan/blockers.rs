//! Previews the operator's checks for blockers.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use kube::ResourceExt as _;
use serde::Serialize;
use system::Result;
use updates_api::PodBlocker;
use updates_api::api::{NodeUpdateStatus, Reason, UpdateManagerSpec, UpdateManagerStatus};
use updates_health::recovery::EarlierDrains;

use crate::objects::{UpdateObjects, api_error};

/// The maximum number of nodes whose pods are checked at the same time.
const MAX_CONCURRENT_NODES: usize = 8;

/// The most disruptive step that an operation may run on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disruption {
    /// The pods keep running.
    InPlace,
    Drain,
    /// The node is drained and rebooted.
    Reboot,
}

impl Disruption {
    pub(crate) fn of(drains: bool, reboots: bool) -> Self {
        match (drains, reboots) {
            (_, true) => Self::Reboot,
            (true, false) => Self::Drain,
            (false, false) => Self::InPlace,
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Blocker {
    pub node: String,
    pub message: String,
    /// True if the operator refuses to start. False if the operator cordons the node and waits.
    pub prevents_start: bool,
    /// True if the obstacle is not expected to go away by itself.
    pub is_lasting: bool,
    #[serde(skip)]
    pub is_job: bool,
}

impl std::fmt::Display for Blocker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let effect = if self.prevents_start || self.is_lasting {
            "blocked"
        } else {
            "the drain waits"
        };
        write!(f, "{}: {effect}: {}", self.node, self.message)
    }
}

/// Returns the current blockers of `nodes`, sorted by node. Fails if an API request fails.
pub(crate) async fn find_blockers(
    objects: &UpdateObjects,
    spec: &UpdateManagerSpec,
    nodes: BTreeMap<&str, Disruption>,
) -> Result<Vec<Blocker>> {
    let client = objects.nodes.clone().into_client();
    let updates = objects.read_node_updates().await?;
    let earlier = EarlierDrains::of(updates.iter().map(|update| &update.spec), None);
    let statuses: BTreeMap<_, _> = updates
        .iter()
        .filter_map(|u| Some((u.name_any(), u.status.as_ref()?)))
        .collect();

    let check_node = async |(node, disruption): (&str, Disruption)| {
        let drain = (disruption >= Disruption::Drain).then_some(&spec.drain);
        let pods = updates_health::drain_check::observe_pods(
            &client,
            node,
            spec,
            drain,
            &earlier,
            &system::Clock::default(),
        )
        .await
        .map_err(|e| api_error(format!("cannot check the pods on node {node}"), e))?;
        let rebooted = if disruption == Disruption::Reboot {
            statuses.get(node).copied()
        } else {
            None
        };
        Ok(blockers_of(node, spec, &pods.blockers, rebooted))
    };

    futures::stream::iter(nodes.into_iter().map(check_node))
        .buffered(MAX_CONCURRENT_NODES)
        .try_concat()
        .await
}

/// Describes each cause that pauses the drains and reboots of a node that `is_selected`, with its remedy and
/// without the last period.
pub(crate) fn describe_pauses(
    status: &UpdateManagerStatus,
    is_selected: impl Fn(&String) -> bool,
) -> Vec<String> {
    let findings = status
        .overview
        .iter()
        .flat_map(|overview| &overview.findings);
    findings
        .filter(|finding| finding.reason == Some(Reason::DrainsPaused))
        .filter(|finding| finding.nodes.is_empty() || finding.nodes.iter().any(&is_selected))
        .map(|finding| {
            let remedy = finding.remedy.trim_end_matches('.');
            format!("{} {remedy}", finding.describe_cause())
        })
        .collect()
}

/// Explains why a request that does not name a package of Kubernetes cannot install that package.
pub(crate) fn describe_unnamed(package: &str) -> String {
    format!(
        "{package} belongs to the tool that upgrades Kubernetes, and is installed only with \
         `--package {package}`"
    )
}

/// Returns the blockers of one node. `rebooted` is the status of a host that may be rebooted.
fn blockers_of(
    node: &str,
    spec: &UpdateManagerSpec,
    pods: &[PodBlocker],
    rebooted: Option<&NodeUpdateStatus>,
) -> Vec<Blocker> {
    let blocker = |message: &str, prevents_start, is_lasting| Blocker {
        node: node.into(),
        message: message.into(),
        prevents_start,
        is_lasting,
        is_job: false,
    };

    let mut found = Vec::new();
    if let Some(status) = rebooted {
        found.extend(
            status
                .reboot_inhibitor
                .iter()
                .map(|lock| blocker(lock, true, false)),
        );
        found.extend(
            status
                .reboot
                .blocked_by
                .iter()
                .map(|problem| blocker(problem, true, true)),
        );
    }

    let force_reboot = spec.drain.force_reboot;
    found.extend(pods.iter().map(|pod| Blocker {
        is_job: matches!(pod, PodBlocker::RunningJob(_)),
        ..blocker(
            pod.as_str(),
            pod.prevents_start(force_reboot),
            pod.is_lasting(force_reboot),
        )
    }));
    found
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    #[test]
    fn lists_inhibitors_bare_pods_and_budgets_with_their_node() {
        let mut status = NodeUpdateStatus::new(Time(jiff::Timestamp::UNIX_EPOCH));
        status.reboot_inhibitor = Some("backup".into());
        let pods = [
            PodBlocker::Unevictable("n/bare".into()),
            PodBlocker::Budget("n/db".into()),
        ];

        let found = blockers_of("h1", &UpdateManagerSpec::default(), &pods, Some(&status));
        let lines: Vec<_> = found.iter().map(ToString::to_string).collect();
        insta::assert_snapshot!(lines.join("\n"), @"
        h1: blocked: backup
        h1: blocked: n/bare
        h1: the drain waits: n/db
        ");
    }
}
