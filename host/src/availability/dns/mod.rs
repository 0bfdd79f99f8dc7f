//! Keeps the cluster DNS available when a node fails or is drained.
//!
//! smartup changes only fields that the manifest of k3s leaves unset, so the changes survive when
//! k3s applies its manifest again. Annotations record which values smartup has set. Every server
//! reconciles without a leader, so each write requires the resource version that was read.

mod desired;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use desired::{BUDGET, BudgetChange, ClusterDns};
pub(crate) use desired::{eligible_nodes, is_scalable};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v1::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::Client;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kubernetes::api_failure;
use serde_json::json;
use system::Result;

const NAMESPACE: &str = "kube-system";
/// The name of the Deployment in the manifest of k3s.
pub(crate) const DEPLOYMENT: &str = "coredns";
const SERVICE: &str = "kube-dns";

/// Adapts the cluster DNS of k3s to `nodes`, or reverts the changes of smartup if `is_enabled` is
/// false. Returns false if the caller should call again in a few seconds.
///
/// # Errors
/// Fails if a request fails for a reason other than a concurrent change.
pub(crate) async fn reconcile(
    client: &Client,
    nodes: &[Arc<Node>],
    is_enabled: bool,
) -> Result<bool> {
    // The server itself is a node, so an empty list is incomplete.
    if nodes.is_empty() {
        return Ok(false);
    }

    let Some(dns) = observe(client, nodes, is_enabled).await? else {
        return Ok(true);
    };
    match write(client, &dns).await {
        Ok(has_written) => Ok(!has_written && !dns.awaits_second_replica()),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(false),
        Err(e) => Err(api_failure("cannot change the cluster DNS", &e)),
    }
}

/// Reads the objects of the cluster DNS. Returns `None` if k3s does not provide the cluster DNS.
async fn observe<'a>(
    client: &Client,
    nodes: &'a [Arc<Node>],
    is_enabled: bool,
) -> Result<Option<ClusterDns<'a>>> {
    let failure = |e: kube::Error| api_failure("cannot read the state of the cluster DNS", &e);
    let deployments = Api::<Deployment>::namespaced(client.clone(), NAMESPACE);
    let deployment = deployments.get_opt(DEPLOYMENT).await.map_err(failure)?;
    let Some(deployment) = deployment.filter(|d| desired::belongs_to_k3s(&d.metadata)) else {
        return Ok(None);
    };

    let all = ListParams::default();
    let services = Api::<Service>::namespaced(client.clone(), NAMESPACE);
    let service = services.get_opt(SERVICE).await.map_err(failure)?;
    let budgets = Api::<PodDisruptionBudget>::namespaced(client.clone(), NAMESPACE)
        .list(&all)
        .await
        .map_err(failure)?
        .items;
    let autoscalers = Api::<HorizontalPodAutoscaler>::namespaced(client.clone(), NAMESPACE)
        .list(&all)
        .await
        .map_err(failure)?
        .items;

    Ok(Some(ClusterDns {
        is_enabled,
        nodes,
        deployment,
        service,
        budgets,
        is_autoscaled: autoscalers.iter().filter_map(|a| a.spec.as_ref()).any(|a| {
            a.scale_target_ref.kind == "Deployment" && a.scale_target_ref.name == DEPLOYMENT
        }),
    }))
}

/// Writes the changes, and returns true if there were any. The PDB is first, because a drain can be
/// waiting for the change.
async fn write(client: &Client, dns: &ClusterDns<'_>) -> kube::Result<bool> {
    let budget = dns.budget_change();
    let deployment = dns.deployment_patch();
    let service = dns.service_patch();
    let params = PatchParams::default();

    if let Some(change) = &budget {
        write_budget(client, change).await?;
    }
    if let Some(patch) = &deployment {
        let api = Api::<Deployment>::namespaced(client.clone(), NAMESPACE);
        api.patch(DEPLOYMENT, &params, &Patch::Strategic(patch))
            .await?;
    }
    if let Some(patch) = &service {
        let api = Api::<Service>::namespaced(client.clone(), NAMESPACE);
        api.patch(SERVICE, &params, &Patch::Merge(patch)).await?;
    }
    Ok(budget.is_some() || deployment.is_some() || service.is_some())
}

async fn write_budget(client: &Client, change: &BudgetChange) -> kube::Result<()> {
    let api = Api::<PodDisruptionBudget>::namespaced(client.clone(), NAMESPACE);
    match change {
        BudgetChange::Create(budget) => {
            api.create(&PostParams::default(), budget).await?;
        }
        BudgetChange::Update {
            version,
            min_available,
        } => {
            let patch = Patch::Merge(json!({
                "metadata": { "resourceVersion": version },
                "spec": { "minAvailable": min_available },
            }));
            api.patch(BUDGET, &PatchParams::default(), &patch).await?;
        }
        BudgetChange::Delete { version } => {
            let params = DeleteParams {
                preconditions: Some(Preconditions {
                    resource_version: version.clone(),
                    uid: None,
                }),
                ..DeleteParams::default()
            };
            api.delete(BUDGET, &params).await?;
        }
    }
    Ok(())
}
