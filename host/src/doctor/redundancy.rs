//! The check `redundancy`: the components that applications depend on survive the loss of a node.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::api_failure;
use system::Result;

use super::finding::DoctorFinding;
use super::system_pods::is_dns_pod;
use crate::availability::dns;
use crate::availability::settings::AvailabilitySettings;

const CHECK: &str = "redundancy";

/// The objects that the check needs in addition to the pods in kube-system.
pub(super) struct Components {
    deployments: Vec<Deployment>,
    nodes: Vec<Arc<Node>>,
    settings: AvailabilitySettings,
}

impl Components {
    /// Reads the objects from the cluster.
    ///
    /// # Errors
    /// Fails if a request fails, or if the availability settings are invalid.
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let all = ListParams::default();
        let deployments = Api::<Deployment>::namespaced(client.clone(), "kube-system")
            .list(&all)
            .await
            .map_err(|e| api_failure("cannot list the Deployments in kube-system", &e))?;
        let nodes = (Api::<Node>::all(client.clone()).list(&all).await)
            .map_err(|e| api_failure("cannot list the nodes", &e))?;

        Ok(Self {
            deployments: deployments.items,
            nodes: nodes.items.into_iter().map(Arc::new).collect(),
            settings: AvailabilitySettings::read(client).await?,
        })
    }

    /// Returns a warning for each component that depends on one node, although several nodes could
    /// run the component. Running applications do not notice an outage of the other components.
    pub(super) fn check(&self, pods: &[Pod]) -> Vec<DoctorFinding> {
        let traefik = self.spreadable("traefik").filter(|d| has_one_replica(d)).map(|_| {
            DoctorFinding::warn(
                CHECK,
                "Traefik has one replica, so all Ingresses fail if its node fails",
                "set `deployment.replicas` to 2 or more in a HelmChartConfig named `traefik` in \
                 kube-system",
            )
        });

        let mut found: Vec<_> = self.check_dns(pods).into_iter().chain(traefik).collect();
        if found.is_empty() {
            let message = "found no avoidable single point of failure in cluster DNS or Traefik";
            found.push(DoctorFinding::ok(CHECK, message));
        }
        found
    }

    /// Returns the Deployment `name` if at least two nodes can run its pods.
    fn spreadable(&self, name: &str) -> Option<&Deployment> {
        self.deployments
            .iter()
            .find(|d| d.name_any() == name)
            .filter(|d| dns::eligible_nodes(d, &self.nodes) >= 2)
    }

    fn check_dns(&self, pods: &[Pod]) -> Option<DoctorFinding> {
        let deployment = self.spreadable(dns::DEPLOYMENT)?;
        if has_one_replica(deployment) {
            let hint = if !dns::is_scalable(deployment) {
                "run `kubectl -n kube-system scale deployment coredns --replicas=2`, or change the \
                 tool that manages the Deployment"
            } else if self.settings.scale_dns {
                // The servers are about to scale the Deployment.
                return None;
            } else {
                "set `availability: {scaleDns: true}` in cluster.yaml, and run `smartup apply`"
            };
            let message = "CoreDNS has one replica, so cluster DNS fails if its node fails";
            return Some(DoctorFinding::warn(CHECK, message, hint));
        }

        let nodes: Vec<_> = pods
            .iter()
            .filter(|pod| is_dns_pod(pod))
            .map(|pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()))
            .collect();
        let node = (*nodes.first()?)?;
        (nodes.len() >= 2 && nodes.iter().all(|other| *other == Some(node))).then(|| {
            DoctorFinding::warn(
                CHECK,
                format!("all CoreDNS pods run on {node}, so cluster DNS fails if that node fails"),
                "delete one of the pods, so that the scheduler can select another node",
            )
        })
    }
}

fn has_one_replica(deployment: &Deployment) -> bool {
    deployment.spec.as_ref().and_then(|spec| spec.replicas) == Some(1)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::DoctorVerdict;
    use super::*;

    fn components(name: &str, replicas: i32, nodes: usize) -> Components {
        let annotations = json!({ "objectset.rio.cattle.io/owner-name": name });
        let deployment = json!({
            "metadata": { "name": name, "annotations": annotations },
            "spec": { "replicas": replicas, "template": { "spec": { "containers": [] } } },
        });
        Components {
            deployments: vec![from_value(deployment).unwrap()],
            nodes: (0..nodes).map(|_| Arc::default()).collect(),
            settings: AvailabilitySettings::default(),
        }
    }

    fn warns(components: &Components, dns_nodes: &[Option<&str>]) -> bool {
        let pod = |node: Option<&str>| {
            let metadata = json!({ "labels": { "k8s-app": "kube-dns" } });
            from_value(json!({ "metadata": metadata, "spec": { "nodeName": node } })).unwrap()
        };
        let pods: Vec<Pod> = dns_nodes.iter().copied().map(pod).collect();
        components.check(&pods)[0].verdict == DoctorVerdict::Warn
    }

    #[test]
    fn one_replica_is_a_problem_only_with_several_nodes() {
        for name in ["coredns", "traefik"] {
            assert!(warns(&components(name, 1, 2), &[]));
            assert!(!warns(&components(name, 1, 1), &[]));
            assert!(!warns(&components(name, 2, 2), &[]));
        }
        assert!(!warns(&components("metrics-server", 1, 2), &[]));
    }

    #[test]
    fn scaling_in_progress_is_not_a_problem() {
        let mut unscaled = components("coredns", 1, 2);
        unscaled.settings.scale_dns = true;
        assert!(!warns(&unscaled, &[Some("h1")]));

        let scaled = components("coredns", 2, 2);
        assert!(!warns(&scaled, &[Some("h1")]));
        assert!(!warns(&scaled, &[Some("h1"), None]));
        assert!(warns(&scaled, &[Some("h1"), Some("h1")]));
    }
}
