//! Workloads, and their objects in the API.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use updates_api::names;

use crate::updates::truth::Effect;
use crate::{HostId, NAMES};

/// The `pod-template-hash` of every Deployment. No scenario changes a pod template.
const TEMPLATE_HASH: &str = "5d4f";
const PROBE_PERIOD_SECONDS: u64 = 10;
pub(super) const LONGHORN_NAMESPACE: &str = "longhorn-system";
pub(super) const ROOK_NAMESPACE: &str = "rook-ceph";

/// The workload controller that owns the pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Kind {
    Deployment,
    StatefulSet,
    DaemonSet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Software {
    Application,
    Dns,
    UpdateAgent,
    Controller,
    /// The pod that serves the Longhorn replicas of a host. A custom resource owns the pod.
    InstanceManager,
    /// The pod that serves a disk of Rook.
    Osd,
}

/// A behavior of an application that does not depend on smartup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Behavior {
    /// Only the elected leader is ready.
    LeaderOnly,
    /// A new container stays unready until the next repair.
    NeedsPerson,
    /// The API admits no pod in other namespaces unless it reaches a ready pod of this application.
    Webhook,
    /// The pods fail on a host with the effect `application` or `process`.
    UsesHost,
    /// The pods mount a shared volume. A `StatefulSet` has volumes without this behavior.
    Volume,
    /// The pods of a pinned application use `nodeName`, so they also start on a cordoned node.
    NodeName,
    /// The pods tolerate all taints, so they can return to a cordoned node.
    ToleratesAll,
    /// A Service selects the pods.
    Service,
    /// A webhook denies each eviction, and makes an operator restart the pod.
    DrainCleaner,
}

/// A workload. An application has its own namespace.
#[derive(Debug, Clone)]
pub(crate) struct App {
    pub name: String,
    pub namespace: String,
    pub kind: Kind,
    pub software: Software,
    /// The desired number of pods. A `DaemonSet` ignores the value.
    pub replicas: usize,
    /// The hosts of the first pods. The scheduler places the other pods.
    pub first_hosts: Vec<HostId>,
    /// The only host that the `nodeSelector` permits.
    pub pinned: Option<HostId>,
    /// The `maxUnavailable` of the `PodDisruptionBudget`.
    pub max_unavailable: Option<usize>,
    /// The `minAvailable` of a PDB that has no `maxUnavailable`.
    pub min_available: Option<usize>,
    /// The time from the start of a container until the container is ready.
    pub start: Duration,
    /// The time that the readiness probe needs to report a failure.
    pub probe: Duration,
    pub behaviors: BTreeSet<Behavior>,
    /// The hosts that have the image after it has left the registry.
    pub image_only_on: Option<BTreeSet<HostId>>,
    /// True while a `ConfigMap` of the pods is missing.
    pub lacks_config: bool,
    /// The effect that the pods have on every host.
    pub own_effect: Option<Effect>,
    /// True while an admission policy rejects new pods.
    pub is_rejected: bool,
    /// The name of the pod that has won the election.
    pub leader: Option<String>,
}

impl App {
    /// Returns a Deployment with one replica that starts quickly.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            namespace: name.into(),
            kind: Kind::Deployment,
            software: Software::Application,
            replicas: 1,
            first_hosts: Vec::new(),
            pinned: None,
            max_unavailable: None,
            min_available: None,
            start: Duration::from_secs(5),
            probe: Duration::from_secs(30),
            behaviors: BTreeSet::new(),
            image_only_on: None,
            lacks_config: false,
            own_effect: None,
            is_rejected: false,
            leader: None,
        }
    }

    pub fn of_system() -> [Self; 3] {
        let system = |name, namespace: &str, kind, software| Self {
            namespace: namespace.into(),
            kind,
            software,
            replicas: 2,
            ..Self::new(name)
        };
        let operator = names::NAMESPACE;

        [
            Self {
                behaviors: [Behavior::Service].into(),
                ..system("coredns", "kube-system", Kind::Deployment, Software::Dns)
            },
            system(
                names::AGENT_DAEMON_SET,
                operator,
                Kind::DaemonSet,
                Software::UpdateAgent,
            ),
            system(
                "smartup-controller",
                operator,
                Kind::Deployment,
                Software::Controller,
            ),
        ]
    }

    pub fn instance_manager(host: HostId) -> Self {
        Self {
            namespace: LONGHORN_NAMESPACE.into(),
            software: Software::InstanceManager,
            pinned: Some(host),
            behaviors: [Behavior::NodeName].into(),
            ..Self::new(&format!("instance-manager-{}", NAMES[host]))
        }
    }

    pub fn osd(host: HostId, disk: usize) -> Self {
        Self {
            namespace: ROOK_NAMESPACE.into(),
            software: Software::Osd,
            pinned: Some(host),
            ..Self::new(&format!("osd-{}-{disk}", NAMES[host]))
        }
    }

    pub fn has(&self, behavior: Behavior) -> bool {
        self.behaviors.contains(&behavior)
    }

    fn has_volume(&self) -> bool {
        self.kind == Kind::StatefulSet || self.has(Behavior::Volume)
    }

    /// Returns true if the pods fail on a host with an effect that only applications show.
    pub fn is_prone_to(&self, effect: Effect) -> bool {
        match effect {
            Effect::Application | Effect::Process => self.has(Behavior::UsesHost),
            Effect::Volume => self.has_volume(),
            _ => false,
        }
    }

    /// Returns true if a new container fails on `host`, whatever its packages are.
    pub fn fails_anyway_on(&self, host: HostId) -> bool {
        self.lacks_config
            || self.own_effect.is_some()
            || self
                .image_only_on
                .as_ref()
                .is_some_and(|hosts| !hosts.contains(&host))
    }

    pub fn has_startup_probe(&self) -> bool {
        self.start > self.probe
    }

    /// Returns the number of ready pods that the PDB requires, or `None` without a PDB.
    pub fn required_pods(&self) -> Option<usize> {
        self.max_unavailable
            .map(|count| self.replicas.saturating_sub(count))
            .or(self.min_available)
    }

    /// Returns the number of ready pods in a healthy cluster with this number of nodes.
    pub fn usual_pods(&self, nodes: usize) -> usize {
        match self.kind {
            Kind::DaemonSet => nodes,
            _ if self.has(Behavior::LeaderOnly) => 1,
            _ => self.replicas,
        }
    }

    /// Returns true if the pods receive requests, and another node can run a second ready pod.
    pub fn is_stateless_service(&self) -> bool {
        self.kind == Kind::Deployment
            && self.has(Behavior::Service)
            && self.pinned.is_none()
            && !self.has_volume()
            && !self.has(Behavior::LeaderOnly)
    }

    /// Returns true if an extra pod on another node would satisfy the PDB.
    pub fn can_surge(&self) -> bool {
        self.is_stateless_service()
            && self.max_unavailable != Some(0)
            && self.min_available <= Some(self.replicas)
    }

    pub(super) fn labels(&self) -> Value {
        let node = self.pinned.map(|host| NAMES[host]);
        let operator = |component| json!({ "app.kubernetes.io/name": "smartup-operator", "app.kubernetes.io/component": component });
        match self.software {
            Software::Application => json!({ "app": self.name }),
            Software::Dns => json!({ "k8s-app": "kube-dns" }),
            Software::UpdateAgent => operator("agent"),
            Software::Controller => operator("controller"),
            Software::InstanceManager => {
                json!({ "longhorn.io/component": "instance-manager", "longhorn.io/node": node })
            }
            Software::Osd => {
                json!({ "app": "rook-ceph-osd", "osd": self.name, "topology-location-host": node })
            }
        }
    }

    pub fn pod_template(&self) -> Value {
        let mut labels = self.labels();
        let mut version = "apps/v1";
        let (kind, owner) = if self.software == Software::InstanceManager {
            version = "longhorn.io/v1beta2";
            ("InstanceManager".to_owned(), self.name.clone())
        } else if self.kind == Kind::Deployment {
            labels["pod-template-hash"] = json!(TEMPLATE_HASH);
            (
                "ReplicaSet".into(),
                format!("{}-{TEMPLATE_HASH}", self.name),
            )
        } else {
            (format!("{:?}", self.kind), self.name.clone())
        };
        let owner = json!({ "apiVersion": version, "kind": kind, "name": owner, "uid": owner, "controller": true });

        let probe = |time: Duration| {
            let failures = time.as_secs().div_ceil(PROBE_PERIOD_SECONDS);
            json!({ "periodSeconds": PROBE_PERIOD_SECONDS, "failureThreshold": failures })
        };
        let mut container =
            json!({ "name": "main", "image": self.name, "readinessProbe": probe(self.probe) });
        if self.has_startup_probe() {
            container["startupProbe"] = probe(self.start * 2);
        }

        let mut spec = json!({ "containers": [container] });
        let mut metadata = json!({ "labels": labels, "ownerReferences": [owner] });
        if self.has(Behavior::NodeName) {
            metadata["managedFields"] = json!([{ "fieldsV1": { "f:spec": { "f:nodeName": {} } } }]);
        } else if let Some(host) = self.pinned {
            spec["nodeSelector"] = json!({ "kubernetes.io/hostname": NAMES[host] });
        }
        if self.software == Software::InstanceManager {
            spec["restartPolicy"] = json!("Never");
        }
        if self.has_volume() {
            spec["volumes"] =
                json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }]);
        }
        if self.software == Software::Controller {
            spec["tolerations"] =
                json!([{ "key": "node.kubernetes.io/unschedulable", "operator": "Exists" }]);
        } else if self.has(Behavior::ToleratesAll) {
            spec["tolerations"] = json!([{ "operator": "Exists" }]);
        }

        json!({ "metadata": metadata, "spec": spec })
    }

    pub fn object(&self, nodes: usize) -> (String, Value) {
        let kind = format!("{:?}", self.kind);
        let spec = json!({ "selector": { "matchLabels": self.labels() }, "template": {} });
        let mut object = json!({ "apiVersion": "apps/v1", "kind": kind, "spec": spec });

        if self.kind == Kind::DaemonSet {
            object["status"] =
                json!({ "desiredNumberScheduled": nodes, "currentNumberScheduled": nodes });
        } else {
            object["spec"]["replicas"] = json!(self.replicas);
        }
        if self.software == Software::Osd {
            object["spec"]["strategy"] = json!({ "type": "Recreate" });
        } else if self.kind == Kind::Deployment && self.has(Behavior::Service) {
            let limits = json!({ "maxSurge": "25%", "maxUnavailable": "25%" });
            object["spec"]["strategy"] =
                json!({ "type": "RollingUpdate", "rollingUpdate": limits });
        }

        let Self {
            namespace, name, ..
        } = self;
        let plural = kind.to_lowercase() + "s";
        (
            format!("/apis/apps/v1/namespaces/{namespace}/{plural}/{name}"),
            object,
        )
    }

    pub fn service(&self) -> Option<(String, Value)> {
        let (namespace, name) = (&self.namespace, &self.name);
        self.has(Behavior::Service).then(|| {
            let spec = json!({ "selector": self.labels(), "ports": [{ "port": 80 }] });
            (
                format!("/api/v1/namespaces/{namespace}/services/{name}"),
                json!({ "apiVersion": "v1", "kind": "Service", "spec": spec }),
            )
        })
    }

    /// Returns the path and the object of the `ReplicaSet`. The model stores that object only for a
    /// Deployment with a Service.
    pub fn replica_set(&self, owned: usize, available: usize) -> Option<(String, Value)> {
        if self.kind != Kind::Deployment || !self.has(Behavior::Service) {
            return None;
        }

        let (namespace, name) = (&self.namespace, format!("{}-{TEMPLATE_HASH}", self.name));
        let mut labels = self.labels();
        labels["pod-template-hash"] = json!(TEMPLATE_HASH);
        let object = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": { "uid": name, "labels": labels },
            "spec": { "replicas": self.replicas, "selector": { "matchLabels": labels }, "template": {} },
            "status": { "replicas": owned, "readyReplicas": available, "availableReplicas": available },
        });
        Some((
            format!("/apis/apps/v1/namespaces/{namespace}/replicasets/{name}"),
            object,
        ))
    }

    /// Returns the path and the object of the claim. Only a `StatefulSet` has exclusive volumes.
    pub fn claim(&self) -> Option<(String, Value)> {
        let mode = if self.kind == Kind::StatefulSet {
            "ReadWriteOnce"
        } else {
            "ReadWriteMany"
        };
        let path = format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims/data",
            self.namespace
        );
        self.has_volume()
            .then(|| (path, json!({ "spec": { "accessModes": [mode] } })))
    }

    /// Returns the path and the object of the PDB while `healthy` of `existing` pods are ready.
    pub fn budget(&self, healthy: usize, existing: usize) -> Option<(String, Value)> {
        let required = self.required_pods()?;
        let (field, limit, expected) = match self.max_unavailable {
            Some(count) => ("maxUnavailable", count, self.replicas),
            None => ("minAvailable", required, existing),
        };
        // Strimzi makes the Kafka resource the owner of its PDB (`PodDisruptionBudgetUtils`).
        let kafka = json!({ "apiVersion": "kafka.strimzi.io/v1", "kind": "Kafka", "name": self.name, "uid": "kafka" });
        let owners = self.has(Behavior::DrainCleaner).then_some([kafka]);
        let object = json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": { "ownerReferences": owners },
            "spec": { "selector": { "matchLabels": self.labels() }, field: limit },
            "status": {
                "currentHealthy": healthy,
                "desiredHealthy": required,
                "disruptionsAllowed": healthy.saturating_sub(required),
                "expectedPods": expected,
            },
        });

        let Self {
            namespace, name, ..
        } = self;
        Some((
            format!("/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/{name}"),
            object,
        ))
    }
}
