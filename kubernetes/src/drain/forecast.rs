//! Predicts the blockers and the outages of a drain, with only the permission to read.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use derive_more::Display;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use serde::Serialize;

use super::budget::{Relief, list_budgets};
use super::interruptions::{empty_dir_owners, serving_workload};
use super::jobs::running_jobs;
use super::placement::{exclusive_claim, pinned_pods};
use super::pod_filter::{DrainPlan, DrainRules, PodName, SkipReason, termination_reason};
use super::session::{DrainSession, PodSource};
use super::surge::{PodOwner, Surge};
use crate::pods::list_pods;

const MAX_CONCURRENT_NODES: usize = 8;

/// What a drain and a reboot of one node would meet now, while all other nodes keep running.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainForecast {
    pub node: String,
    /// One message for each obstacle that remains until a person removes it.
    pub lasting_blockers: Vec<String>,
    /// One message for each obstacle that may go away by itself.
    pub temporary_blockers: Vec<String>,
    pub outages: Vec<Outage>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<Loss>,
    /// True if the client may not check whether the API would admit the replacements.
    pub admission_unchecked: bool,
}

/// A workload that has no ready pod for some time after the drain of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outage {
    pub node: String,
    /// The workload as `KIND NAMESPACE/NAME`.
    pub workload: String,
    pub until: OutageEnd,
    /// The reason why no replacement starts first.
    pub cause: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Display)]
#[serde(rename_all = "camelCase")]
pub enum OutageEnd {
    #[display("the node returns")]
    NodeReturns,
    #[display("rescheduled")]
    Rescheduled,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            workload,
            until,
            cause,
            ..
        } = self;
        write!(f, "down until {until}: {workload} ({cause})")
    }
}

/// Work or data that the drain of a node destroys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Display)]
#[display("{cause}: {workload}")]
pub struct Loss {
    pub node: String,
    /// The controller of the pod as `KIND NAMESPACE/NAME`.
    pub workload: String,
    pub cause: LossCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Display)]
#[serde(rename_all = "camelCase")]
pub enum LossCause {
    #[display("evicted unless it ends in time")]
    RunningJob,
    #[display("loses its emptyDir data")]
    EmptyDir,
}

/// Predicts the losses that the drains of `nodes` cause.
///
/// # Errors
/// Fails if the pods cannot be read.
pub async fn forecast_losses(
    client: &Client,
    rules: &DrainRules,
    nodes: &[&str],
) -> kube::Result<Vec<Loss>> {
    let mut losses = Vec::new();
    for node in nodes {
        let session = DrainSession::new(client, node, rules);
        let pods = session.list_pods(PodSource::Cached).await?;
        let plan = DrainPlan::decide(&pods, None, rules, rules.clock.now());
        losses.extend(find_losses(node, &plan));
    }
    Ok(losses)
}

fn find_losses(node: &str, plan: &DrainPlan<'_>) -> Vec<Loss> {
    let mut losses = Vec::new();
    for (cause, workloads) in [
        (LossCause::RunningJob, running_jobs(&plan.evict)),
        (LossCause::EmptyDir, empty_dir_owners(&plan.evict)),
    ] {
        losses.extend(workloads.into_iter().map(|workload| Loss {
            node: node.to_owned(),
            workload,
            cause,
        }));
    }
    losses
}

/// Predicts the outages that the drains of `nodes` cause.
///
/// # Errors
/// Fails if the nodes, pods, budgets, Services or volumes cannot be read.
pub async fn forecast_outages(
    client: &Client,
    rules: &DrainRules,
    nodes: &[&str],
) -> kube::Result<Vec<Outage>> {
    let pods = list_pods(Api::all(client.clone()), ListParams::default()).await?;
    let workloads = serving_pods(&pods);

    let mut outages = Vec::new();
    for node in nodes {
        let session = DrainSession::new(client, node, rules);
        let pods = session.list_pods(PodSource::Fresh).await?;
        let plan = session.plan(&pods).await?;
        outages.extend(find_outages(&session, &plan, &workloads).await?);
    }
    Ok(outages)
}

/// Predicts the drain of each node.
///
/// # Errors
/// Fails if the nodes, pods, budgets or volumes cannot be read.
pub async fn forecast_drains(
    client: &Client,
    rules: &DrainRules,
) -> kube::Result<Vec<DrainForecast>> {
    let all = ListParams::default();
    let nodes = Api::<Node>::all(client.clone()).list(&all).await?;
    let pods = list_pods(Api::all(client.clone()), all).await?;
    let workloads = serving_pods(&pods);

    let forecasts: Vec<_> = nodes
        .iter()
        .map(|node| DrainSession::new(client, &node.name_any(), rules))
        .map(|session| forecast_node(session, &workloads))
        .collect();
    futures::stream::iter(forecasts)
        .buffered(MAX_CONCURRENT_NODES)
        .try_collect()
        .await
}

/// Returns the ready pods of each workload except for Jobs and the operator, keyed by `KIND NAMESPACE/NAME`.
fn serving_pods(pods: &[Pod]) -> BTreeMap<String, Vec<&Pod>> {
    let mut workloads: BTreeMap<String, Vec<&Pod>> = BTreeMap::new();
    for pod in pods {
        if let Some(workload) = serving_workload(pod) {
            workloads.entry(workload).or_default().push(pod);
        }
    }
    workloads
}

async fn forecast_node(
    session: DrainSession,
    workloads: &BTreeMap<String, Vec<&Pod>>,
) -> kube::Result<DrainForecast> {
    let pods = session.list_pods(PodSource::Fresh).await?;
    let plan = session.plan(&pods).await?;
    // Unlike a drain, a forecast has no other way to find the blocked evictions.
    list_budgets(&session.client, &plan.evict).await?;
    let obstacles = Box::pin(session.obstacles(&plan)).await?;

    let (mut lasting, mut temporary) = (obstacles.blocked, obstacles.jobs);
    temporary.extend(plan.terminating.iter().copied().map(termination_reason));
    for rejection in obstacles.rejected {
        if rejection.relief == Relief::Person {
            lasting.push(rejection.message);
        } else {
            temporary.push(rejection.message);
        }
    }

    Ok(DrainForecast {
        node: session.node.clone(),
        lasting_blockers: lasting,
        temporary_blockers: temporary,
        outages: find_outages(&session, &plan, workloads).await?,
        losses: find_losses(&session.node, &plan),
        admission_unchecked: obstacles.is_admission_unchecked,
    })
}

async fn find_outages(
    session: &DrainSession,
    plan: &DrainPlan<'_>,
    workloads: &BTreeMap<String, Vec<&Pod>>,
) -> kube::Result<Vec<Outage>> {
    let (client, node) = (&session.client, session.node.as_str());
    let evicted: BTreeSet<_> = plan.evict.iter().copied().map(PodName::of_pod).collect();
    let mut pinned = pinned_pods(client, node, &plan.evict).await?;
    for (pod, reason) in &plan.skipped {
        if *reason == SkipReason::Protected {
            pinned.insert(pod.clone());
        }
    }

    let mut outages = Vec::new();
    for (workload, ready) in workloads {
        let all_in = |names: &BTreeSet<PodName>| {
            ready
                .iter()
                .all(|pod| names.contains(&PodName::of_pod(pod)))
        };
        let (until, cause) = if all_in(&pinned) {
            let cause = "no other node can run its pods".to_owned();
            (OutageEnd::NodeReturns, cause)
        } else if all_in(&evicted)
            && let Some(cause) = interruption(client, ready).await?
        {
            (OutageEnd::Rescheduled, cause)
        } else {
            continue;
        };

        outages.push(Outage {
            node: node.to_owned(),
            workload: workload.clone(),
            until,
            cause,
        });
    }
    Ok(outages)
}

/// Returns the reason why moving all `ready` pods of a workload causes an outage. The operator moves
/// several pods in turn, unless they share a volume that only one node can use.
async fn interruption(client: &Client, ready: &[&Pod]) -> kube::Result<Option<String>> {
    Ok(match ready {
        [only] => match Surge::of_pod(client, only).await? {
            Surge::On | Surge::Needless => None,
            Surge::Off(cause) | Surge::Unsupported(cause) => Some(cause),
        },
        [first, ..] if PodOwner::of(first).is_some() => exclusive_claim(client, first)
            .await?
            .map(|name| format!("its pods share the PersistentVolumeClaim {name}")),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::{FakeApi, status};
    use serde_json::{Value, json};

    use super::super::tests::{path, pod};
    use super::*;

    const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

    /// Returns an API with two nodes that only permits reading. The ready `pods` run on `h1`, and
    /// belong to the workload with which their name starts.
    fn read_only_api(pods: &[&str]) -> FakeApi {
        let api = FakeApi::default();
        for node in ["h1", "h2"] {
            api.put(&format!("/api/v1/nodes/{node}"), json!({ "spec": {} }));
        }
        for name in pods {
            pod(&api, name, "StatefulSet");
            api.change(&path(name), |p| {
                p["metadata"]["ownerReferences"][0]["name"] = json!(name.split('-').next());
                p["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
            });
        }

        api.on(|_, request| {
            if request.path.ends_with("/selfsubjectaccessreviews") {
                return Some((201, json!({ "spec": {}, "status": { "allowed": false } })));
            }
            (request.method != "GET").then(|| status(403, "forbidden"))
        });
        api
    }

    /// Protects `db` with a PDB that requires one of `expected` pods, of which one is healthy.
    fn protect(api: &FakeApi, expected: u8, owners: &Value) {
        let pdb = json!({
            "metadata": { "ownerReferences": owners },
            "spec": { "selector": { "matchLabels": { "app": "db" } } },
            "status": { "currentHealthy": 1, "desiredHealthy": 1, "disruptionsAllowed": 0, "expectedPods": expected },
        });
        api.put(&format!("{BUDGETS}/db"), pdb);
    }

    async fn first_node(api: &FakeApi) -> kube::Result<DrainForecast> {
        let rules = DrainRules {
            keeps_protected_pods: true,
            ..DrainRules::default()
        };
        Ok(forecast_drains(&api.client(), &rules).await?.remove(0))
    }

    #[tokio::test]
    async fn finds_blockers_and_outages_without_the_permission_to_write() {
        let api = read_only_api(&["bare", "backup", "db-1", "dns-1", "own-1", "web-1", "web-2"]);
        api.change(&path("own-1"), |p| {
            p["metadata"]["labels"]["app.kubernetes.io/name"] = json!("smartup-operator");
        });
        api.change(&path("bare"), |p| {
            p["metadata"]["ownerReferences"] = json!([]);
        });
        api.change(&path("backup"), |p| {
            p["metadata"]["ownerReferences"][0]["kind"] = json!("Job");
            p["spec"]["restartPolicy"] = json!("Never");
            p["status"]["containerStatuses"] = json!([{ "state": { "running": {} } }]);
        });
        api.change(&path("db-1"), |p| {
            p["spec"]["nodeSelector"] = json!({ "disk": "ssd" });
        });
        api.change(&path("web-1"), |p| {
            p["spec"]["volumes"] = json!([{ "name": "data", "emptyDir": {} }]);
        });
        api.change(&path("web-2"), |p| p["spec"]["nodeName"] = json!("h2"));

        let found = first_node(&api).await.unwrap();
        let expected = json!({
            "node": "h1",
            "lastingBlockers": ["default/bare is not managed by a controller"],
            "temporaryBlockers": ["Job default/backup is still running"],
            "outages": [
                { "node": "h1", "workload": "StatefulSet default/db", "until": "nodeReturns", "cause": "no other node can run its pods" },
                { "node": "h1", "workload": "StatefulSet default/dns", "until": "rescheduled", "cause": "only a Deployment can run an extra pod" },
            ],
            "losses": [
                { "node": "h1", "workload": "Job default/backup", "cause": "runningJob" },
                { "node": "h1", "workload": "StatefulSet default/web", "cause": "emptyDir" },
            ],
            "admissionUnchecked": true,
        });
        assert_eq!(json!(found), expected);

        let (client, rules) = (api.client(), DrainRules::default());
        let losses = forecast_losses(&client, &rules, &["h1"]).await;
        assert_eq!(losses.unwrap(), found.losses);
    }

    #[tokio::test]
    async fn a_budget_lasts_unless_an_operator_or_a_recovery_can_relax_it() {
        let operator = json!([{ "apiVersion": "a.io/v1", "kind": "Db", "name": "db", "uid": "u" }]);
        for (replicas, owners, ready, expected) in [
            (1, json!([]), "True", (1, 0)),
            (1, operator, "True", (0, 1)),
            (2, json!([]), "True", (0, 1)),
            (2, json!([]), "False", (0, 0)),
        ] {
            let api = read_only_api(&["db-1"]);
            api.change(&path("db-1"), |p| {
                p["status"]["conditions"][0]["status"] = json!(ready);
            });
            protect(&api, replicas, &owners);

            let found = first_node(&api).await.unwrap();
            let counts = (found.lasting_blockers.len(), found.temporary_blockers.len());
            assert_eq!(counts, expected, "{found:?}");
        }
    }

    #[tokio::test]
    async fn a_protected_pod_of_a_single_node_is_an_outage() {
        let api = read_only_api(&["db-1"]);
        api.remove("/api/v1/nodes/h2");
        protect(&api, 1, &json!([]));

        let found = first_node(&api).await.unwrap();
        assert!(found.lasting_blockers.is_empty(), "{found:?}");
        insta::assert_snapshot!(found.outages[0], @"down until the node returns: StatefulSet default/db (no other node can run its pods)");
    }

    #[tokio::test]
    async fn a_forbidden_query_is_an_error() {
        for list in ["/api/v1/nodes", "/api/v1/pods", BUDGETS] {
            let api = read_only_api(&["db-1"]);
            api.fail("GET", list, 403);
            assert!(first_node(&api).await.is_err(), "{list}");
        }
    }
}
