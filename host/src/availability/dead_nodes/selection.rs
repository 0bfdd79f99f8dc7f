//! Selects the pods of a dead node that can be withdrawn without harm, even if the node is alive.
//! This module does no I/O.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::ResourceExt as _;

use crate::availability::endpoint_slice::{Endpoint, EndpointSlice};

/// The manager of the slices that follow the readiness of pods. No controller would revert a change
/// to another slice.
const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";

pub(super) struct NamespaceServices {
    pub(super) services: Vec<Service>,
    pub(super) slices: Vec<EndpointSlice>,
}

impl NamespaceServices {
    /// Returns the UIDs of the pods on `node` to withdraw. Readiness applies to all Services of a
    /// pod, so each of those Services must have a replacement outside `node` and `doubtful`.
    pub(super) fn pods_to_withdraw(
        &self,
        node: &str,
        doubtful: &BTreeSet<String>,
    ) -> BTreeSet<&str> {
        let is_elsewhere = |endpoint: &Endpoint| {
            endpoint
                .node_name
                .as_ref()
                .is_some_and(|name| name != node && !doubtful.contains(name))
        };

        let mut replaceable = BTreeSet::new();
        let mut required = BTreeSet::new();
        for slice in self.slices_that_follow_readiness() {
            let is_on_node = |e: &&Endpoint| e.is_ready() && e.node_name.as_deref() == Some(node);
            for endpoint in slice.endpoints().iter().filter(is_on_node) {
                if self.has_replacement(slice, endpoint, is_elsewhere) {
                    replaceable.extend(pod_uid(endpoint));
                } else {
                    required.extend(pod_uid(endpoint));
                }
            }
        }
        &replaceable - &required
    }

    /// Returns each slice in which one of `pods` is ready, with its endpoints after the withdrawal.
    pub(super) fn edits(&self, pods: &BTreeSet<String>) -> Vec<(&EndpointSlice, Vec<Endpoint>)> {
        let edits = self.slices_that_follow_readiness().filter_map(|slice| {
            let mut endpoints = slice.endpoints().to_vec();
            for endpoint in &mut endpoints {
                if endpoint.is_ready() && pod_uid(endpoint).is_some_and(|uid| pods.contains(uid)) {
                    endpoint.conditions.ready = Some(false);
                    endpoint.conditions.serving = Some(false);
                }
            }
            (endpoints != slice.endpoints()).then_some((slice, endpoints))
        });
        edits.collect()
    }

    fn slices_that_follow_readiness(&self) -> impl Iterator<Item = &EndpointSlice> {
        self.slices.iter().filter(|slice| {
            let manager = slice.labels().get("endpointslice.kubernetes.io/managed-by");
            let ignores_readiness = self
                .service_of(slice)
                .is_some_and(|service| service.publish_not_ready_addresses == Some(true));
            manager.is_some_and(|manager| manager == SLICE_CONTROLLER) && !ignores_readiness
        })
    }

    /// Returns true if other endpoints can serve every client of `endpoint`.
    fn has_replacement(
        &self,
        slice: &EndpointSlice,
        endpoint: &Endpoint,
        is_elsewhere: impl Fn(&Endpoint) -> bool,
    ) -> bool {
        let Some(service) = self.service_of(slice) else {
            return false;
        };

        // These clients use only the endpoints on one node.
        let policies = [
            &service.internal_traffic_policy,
            &service.external_traffic_policy,
        ];
        if policies.iter().any(|p| p.as_deref() == Some("Local")) {
            return false;
        }

        // These clients need this very pod, and find it by its DNS name. A notice does not reach the
        // node's CoreDNS. Other records of a headless Service identify no pod.
        if endpoint.hostname.is_some() {
            return false;
        }

        let alternatives: Vec<&EndpointSlice> = self
            .slices
            .iter()
            .filter(|other| service_name(other) == service_name(slice))
            .filter(|other| other.address_type == slice.address_type)
            .filter(|other| {
                other
                    .endpoints()
                    .iter()
                    .any(|endpoint| endpoint.is_ready() && is_elsewhere(endpoint))
            })
            .collect();
        let is_served = |name: &Option<String>| {
            alternatives
                .iter()
                .flat_map(|other| other.ports())
                .any(|port| port.name == *name)
        };
        !alternatives.is_empty() && slice.ports().iter().all(|port| is_served(&port.name))
    }

    fn service_of(&self, slice: &EndpointSlice) -> Option<&ServiceSpec> {
        let name = service_name(slice)?;
        let service = self
            .services
            .iter()
            .find(|service| service.metadata.name.as_ref() == Some(name))?;
        service.spec.as_ref()
    }
}

fn service_name(slice: &EndpointSlice) -> Option<&String> {
    slice.labels().get("kubernetes.io/service-name")
}

fn pod_uid(endpoint: &Endpoint) -> Option<&str> {
    endpoint.target_ref.as_ref()?.uid.as_deref()
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the slice of `service`, with a ready pod `NODE-pod` on each of `nodes`.
    pub(in crate::availability) fn slice(service: &str, nodes: &[&str]) -> Value {
        let endpoints = nodes.iter().map(|node| {
            json!({
                "addresses": ["10.42.0.5"],
                "conditions": {"ready": true, "serving": true},
                "nodeName": node,
                "targetRef": {"uid": format!("{node}-pod")},
                "hints": {"forNodes": [{"name": node}]},
            })
        });
        json!({
            "metadata": {"labels": {
                "kubernetes.io/service-name": service,
                "endpointslice.kubernetes.io/managed-by": SLICE_CONTROLLER,
            }},
            "addressType": "IPv4",
            "ports": [{"name": "http"}],
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }

    /// Returns true if the pod on h1 is withdrawn while h3 is in doubt. The Service `special` has
    /// the given spec.
    fn withdraws(slices: &[Value], special: &Value) -> bool {
        let services = json!([
            {"metadata": {"name": "web"}, "spec": {}},
            {"metadata": {"name": "special"}, "spec": special},
        ]);
        let namespace = NamespaceServices {
            services: from_value(services).unwrap(),
            slices: from_value(json!(slices)).unwrap(),
        };
        let pods = namespace.pods_to_withdraw("h1", &["h3".to_owned()].into());
        assert!(pods.iter().all(|uid| *uid == "h1-pod"));
        !pods.is_empty()
    }

    #[test]
    fn the_last_ready_endpoint_of_a_service_stays() {
        let none = json!({});
        assert!(withdraws(&[slice("web", &["h1", "h2"])], &none));
        assert!(withdraws(
            &[slice("web", &["h1"]), slice("web", &["h2"])],
            &none
        ));
        assert!(!withdraws(&[slice("web", &["h1"])], &none));
        assert!(!withdraws(&[slice("web", &["h1", "h1"])], &none));
        assert!(!withdraws(&[slice("web", &["h1", "h3"])], &none));

        for (field, value) in [
            ("/endpoints/0/conditions/ready", json!(false)),
            ("/addressType", json!("IPv6")),
            ("/ports/0/name", json!("metrics")),
        ] {
            let mut other = slice("web", &["h2"]);
            *other.pointer_mut(field).unwrap() = value;
            assert!(
                !withdraws(&[slice("web", &["h1"]), other], &none),
                "{field}"
            );
        }
    }

    #[test]
    fn a_pod_stays_if_any_of_its_services_needs_the_pod() {
        let web = slice("web", &["h1", "h2"]);
        let primary = [web.clone(), slice("special", &["h1"])];
        assert!(!withdraws(&primary, &json!({})));
        assert!(withdraws(
            &primary,
            &json!({"publishNotReadyAddresses": true})
        ));

        let mut both = [web, slice("special", &["h1", "h2"])];
        assert!(withdraws(&both, &json!({})));
        assert!(!withdraws(
            &both,
            &json!({"internalTrafficPolicy": "Local"})
        ));
        assert!(!withdraws(
            &both,
            &json!({"externalTrafficPolicy": "Local"})
        ));
        assert!(withdraws(&both, &json!({"clusterIP": "None"})));
        both[1]["endpoints"][0]["hostname"] = json!("db-0");
        assert!(!withdraws(&both, &json!({})));
        assert!(!withdraws(&both, &json!({"clusterIP": "None"})));
    }

    #[test]
    fn the_slices_of_other_managers_are_not_changed() {
        let mut manual = slice("web", &["h1", "h2"]);
        manual["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] = json!("staff");
        assert!(!withdraws(&[manual], &json!({})));
    }
}
