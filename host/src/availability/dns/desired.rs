//! Decides how the objects of the cluster DNS must change. This module does no I/O.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{
    Lifecycle, LifecycleHandler, Node, PodSpec, Service, SleepAction, Taint,
};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt as _};
use kube::{Resource as _, ResourceExt as _};
use serde_json::{Value, json};

pub(super) const BUDGET: &str = "smartup-coredns";
/// The annotation in which k3s names the manifest of an object (`pkg/deploy/controller.go`).
const OWNER_ANNOTATION: &str = "objectset.rio.cattle.io/owner-name";
/// The annotation with the number of replicas that smartup has set.
const REPLICAS_ANNOTATION: &str = "smartup/replicas";
/// The annotation that marks the `preStop` hook and `maxSurge` as set by smartup.
const HOOK_ANNOTATION: &str = "smartup/pre-stop";
/// The annotation that marks `trafficDistribution` as set by smartup.
const TRAFFIC_ANNOTATION: &str = "smartup/traffic-distribution";

/// The number of replicas that tolerates a failure during the drain of another node.
const BASE_REPLICAS: usize = 3;
/// The ratio that the Kubernetes documentation uses for DNS autoscaling (`nodesPerReplica`).
const NODES_PER_REPLICA: usize = 16;
/// The time for which an evicted pod keeps serving. By default, kube-proxy applies a change of the
/// endpoints within about 1 s (`minSyncPeriod`).
const PRE_STOP_SECONDS: i64 = 3;
const SAME_NODE: &str = "PreferSameNode";

pub(super) struct ClusterDns<'a> {
    /// The setting `scaleDns`.
    pub(super) is_enabled: bool,
    pub(super) nodes: &'a [Arc<Node>],
    pub(super) deployment: Deployment,
    pub(super) service: Option<Service>,
    /// All PDBs in the namespace of the Deployment.
    pub(super) budgets: Vec<PodDisruptionBudget>,
    /// True if a `HorizontalPodAutoscaler` targets the Deployment.
    pub(super) is_autoscaled: bool,
}

/// A change of smartup's PDB. `version` is the resource version that the change requires.
pub(super) enum BudgetChange {
    Create(Box<PodDisruptionBudget>),
    Update {
        version: Option<String>,
        min_available: i32,
    },
    Delete {
        version: Option<String>,
    },
}

/// Returns true if the object comes from the manifest `coredns.yaml` of k3s.
pub(super) fn belongs_to_k3s(metadata: &ObjectMeta) -> bool {
    annotation(metadata, OWNER_ANNOTATION) == Some("coredns")
}

/// Returns true if the Deployment is the cluster DNS of k3s, and no user has changed its replicas.
pub(crate) fn is_scalable(deployment: &Deployment) -> bool {
    let recorded = annotation(&deployment.metadata, REPLICAS_ANNOTATION).unwrap_or("1");
    belongs_to_k3s(&deployment.metadata) && recorded == replicas(deployment).to_string()
}

/// Returns the number of nodes that can run the pods of a Deployment. Kubernetes sets the taints
/// `node.kubernetes.io/*` for cordons and failures, which are temporary and therefore ignored.
pub(crate) fn eligible_nodes(deployment: &Deployment, nodes: &[Arc<Node>]) -> usize {
    let is_temporary = |taint: &Taint| taint.key.starts_with("node.kubernetes.io/");
    let pod = pod_spec(deployment);
    nodes
        .iter()
        .filter(|node| pod.is_some_and(|pod| kubernetes::fits_node(pod, node, is_temporary)))
        .count()
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn pod_spec(deployment: &Deployment) -> Option<&PodSpec> {
    deployment.spec.as_ref()?.template.spec.as_ref()
}

fn replicas(deployment: &Deployment) -> i32 {
    deployment
        .spec
        .as_ref()
        .and_then(|spec| spec.replicas)
        .unwrap_or(1)
}

fn to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Returns the hook that keeps an evicted pod serving. The Corefile of k3s has no `lameduck`.
fn pre_stop_hook() -> Lifecycle {
    Lifecycle {
        pre_stop: Some(LifecycleHandler {
            sleep: Some(SleepAction {
                seconds: PRE_STOP_SECONDS,
            }),
            ..LifecycleHandler::default()
        }),
        ..Lifecycle::default()
    }
}

impl ClusterDns<'_> {
    /// Returns the number of replicas after the Deployment is patched.
    fn desired_replicas(&self) -> i32 {
        if self.is_autoscaled || !is_scalable(&self.deployment) {
            return replicas(&self.deployment);
        }
        if !self.is_enabled {
            return 1;
        }

        let limit = BASE_REPLICAS.max(self.nodes.len().div_ceil(NODES_PER_REPLICA));
        to_i32(eligible_nodes(&self.deployment, self.nodes).clamp(1, limit))
    }

    /// Returns the number of nodes on which a pod can start now.
    fn schedulable_nodes(&self) -> i32 {
        let pod = pod_spec(&self.deployment);
        let schedulable = self.nodes.iter().filter(|node| {
            let info = kubernetes::NodeInfo::from_node(node);
            info.is_ready()
                && !info.cordoned
                && pod.is_some_and(|pod| kubernetes::fits_node(pod, node, |_| false))
        });
        to_i32(schedulable.count())
    }

    fn lacks_hook(&self) -> bool {
        let container = pod_spec(&self.deployment).and_then(|pod| pod.containers.first());
        self.is_enabled
            && self.desired_replicas() >= 2
            && container.is_some_and(|container| container.lifecycle.is_none())
    }

    /// Returns true if a rollout, which may stop one pod, would stop the only available pod.
    fn has_single_pod(&self) -> bool {
        self.deployment
            .status
            .as_ref()
            .and_then(|status| status.available_replicas)
            == Some(1)
    }

    /// Returns true if the hook waits for a second replica that has a node to start on.
    pub(super) fn awaits_second_replica(&self) -> bool {
        self.lacks_hook() && self.has_single_pod() && self.schedulable_nodes() >= 2
    }

    /// Returns the strategic merge patch for the Deployment, or `None` if nothing changes.
    pub(super) fn deployment_patch(&self) -> Option<Value> {
        let metadata = &self.deployment.metadata;
        let desired = self.desired_replicas();
        let unchanged = json!({ "metadata": { "resourceVersion": metadata.resource_version } });
        let mut patch = unchanged.clone();

        if desired != replicas(&self.deployment) {
            patch["spec"]["replicas"] = json!(desired);
            patch["metadata"]["annotations"][REPLICAS_ANNOTATION] = json!(desired.to_string());
        }
        if self.lacks_hook() && !self.has_single_pod() {
            patch["metadata"]["annotations"][HOOK_ANNOTATION] = json!("true");
            self.replace_hook(&mut patch, true);
        }

        if !self.is_enabled {
            if annotation(metadata, REPLICAS_ANNOTATION).is_some() {
                patch["metadata"]["annotations"][REPLICAS_ANNOTATION] = Value::Null;
            }
            if annotation(metadata, HOOK_ANNOTATION).is_some() {
                patch["metadata"]["annotations"][HOOK_ANNOTATION] = Value::Null;
                self.replace_hook(&mut patch, false);
            }
        }
        (patch != unchanged).then_some(patch)
    }

    /// Adds or removes the hook and `maxSurge: 0`, but keeps values that a user has set. A surge pod
    /// can share a node with another new pod, which leaves a node without a replica after a rollout.
    fn replace_hook(&self, patch: &mut Value, adds: bool) {
        let old = (!adds).then(pre_stop_hook);
        let new = adds.then(pre_stop_hook);
        let container = pod_spec(&self.deployment).and_then(|pod| pod.containers.first());
        if let Some(container) = container.filter(|container| container.lifecycle == old) {
            patch["spec"]["template"]["spec"]["containers"] =
                json!([{ "name": container.name, "lifecycle": new }]);
        }

        let strategy = self
            .deployment
            .spec
            .as_ref()
            .and_then(|spec| spec.strategy.as_ref()?.rolling_update.as_ref());
        let (old, new) = if adds {
            (json!("25%"), json!(0))
        } else {
            (json!(0), json!("25%"))
        };
        if json!(strategy) == json!({ "maxUnavailable": 1, "maxSurge": old }) {
            patch["spec"]["strategy"]["rollingUpdate"]["maxSurge"] = new;
        }
    }

    /// Returns the merge patch for the Service, or `None` if nothing changes.
    pub(super) fn service_patch(&self) -> Option<Value> {
        let service = self.service.as_ref()?;
        let metadata = &service.metadata;
        let current = service.spec.as_ref()?.traffic_distribution.as_deref();

        let (mark, desired) = if self.is_enabled {
            (belongs_to_k3s(metadata) && current.is_none())
                .then_some((Some(SAME_NODE), Some(SAME_NODE)))?
        } else {
            annotation(metadata, TRAFFIC_ANNOTATION)?;
            (None, current.filter(|value| *value != SAME_NODE))
        };
        Some(json!({
            "metadata": {
                "resourceVersion": metadata.resource_version,
                "annotations": { TRAFFIC_ANNOTATION: mark },
            },
            "spec": { "trafficDistribution": desired },
        }))
    }

    /// Returns the number of pods that a drain must leave running. The number is below the number of
    /// schedulable nodes, so that a replacement always has a node. Zero means that no PDB is needed.
    fn min_available(&self) -> i32 {
        // The API rejects every eviction of a pod that two PDBs select.
        let mut others = self.budgets.iter().filter(|b| b.name_any() != BUDGET);
        if !self.is_enabled || others.any(|budget| self.is_selected_by(budget)) {
            return 0;
        }

        (self.desired_replicas() / 2).clamp(0, (self.schedulable_nodes() - 1).max(0))
    }

    fn is_selected_by(&self, budget: &PodDisruptionBudget) -> bool {
        let labels = self
            .deployment
            .spec
            .as_ref()
            .and_then(|spec| spec.template.metadata.as_ref()?.labels.as_ref());
        let selector = budget
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.clone())
            .and_then(|selector| Selector::try_from(selector).ok());

        selector.zip(labels).is_some_and(|(s, l)| s.matches(l))
    }

    /// Returns the change of smartup's PDB, or `None` if nothing changes.
    pub(super) fn budget_change(&self) -> Option<BudgetChange> {
        let min_available = self.min_available();
        let desired = IntOrString::Int(min_available);

        let Some(own) = self.budgets.iter().find(|b| b.name_any() == BUDGET) else {
            let budget = PodDisruptionBudget {
                metadata: ObjectMeta {
                    name: Some(BUDGET.to_owned()),
                    owner_references: self.deployment.owner_ref(&()).map(|owner| vec![owner]),
                    ..ObjectMeta::default()
                },
                spec: Some(PodDisruptionBudgetSpec {
                    min_available: Some(desired),
                    selector: Some(self.deployment.spec.as_ref()?.selector.clone()),
                    unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
                    ..PodDisruptionBudgetSpec::default()
                }),
                status: None,
            };
            return (min_available > 0).then(|| BudgetChange::Create(Box::new(budget)));
        };

        let version = own.resource_version();
        if min_available == 0 {
            return Some(BudgetChange::Delete { version });
        }
        let current = own.spec.as_ref().and_then(|s| s.min_available.as_ref());
        (current != Some(&desired)).then_some(BudgetChange::Update {
            version,
            min_available,
        })
    }
}
