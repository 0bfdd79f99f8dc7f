//! Pods: their true state, and the state that the API shows.

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use kubernetes_fake_api::{Objects, apply_merge_patch};
use serde_json::{Value, json};
use updates_health::ProbeRequest;

use crate::{HostId, NAMES};

/// The reason of a container that has exited. The model omits the further attempts of the kubelet,
/// which would keep the time from jumping.
pub(super) const CRASH_LOOP: &str = "CrashLoopBackOff";
/// The time after which the kubelet restores the condition `Ready`. The real kubelet needs up to 10
/// seconds. In the model, the writer of the condition must still see its value after one tick.
const STATUS_SYNC_DELAY: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Owner {
    /// The workload with this index.
    App(usize),
    /// The health gate.
    Probe(ProbeRequest),
    Job(Job),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    pub name: String,
    /// The host that the scheduler prefers.
    pub host: HostId,
    /// The time from the scheduling of the pod until its end.
    pub duration: Duration,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Container {
    /// The kubelet tries to start the container at this time, and reports this reason until then.
    Waiting(Timestamp, &'static str),
    Running {
        started: Timestamp,
        is_ready: bool,
        /// The time of the last change of `is_ready`.
        changed: Timestamp,
    },
    /// The container has exited with 0 and with this termination message.
    Finished(String),
}

impl Container {
    fn is_ready(&self) -> bool {
        matches!(self, Self::Running { is_ready: true, .. })
    }
}

/// The values of a pod that change in the API.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Shown {
    pub host: Option<HostId>,
    pub deleted: Option<Timestamp>,
    /// The state that the kubelet has last reported.
    pub container: Container,
    pub restarts: u32,
    /// True if the container has not passed its startup probe yet.
    pub is_starting: bool,
    /// True if the pod lacks the label by which its `ReplicaSet` selects pods.
    pub is_orphan: bool,
    /// The time until which a patch keeps the condition `Ready` false.
    pub withdrawn_until: Option<Timestamp>,
}

#[derive(Debug, Clone)]
pub(crate) struct Pod {
    pub name: String,
    pub path: String,
    pub owner: Owner,
    pub created: Timestamp,
    pub container: Container,
    pub restarts: u32,
    /// True if the container waits for a person.
    pub is_sealed: bool,
    /// True if the Drain Cleaner has marked the pod for a restart.
    pub is_marked: bool,
    pub shown: Shown,
    published: Option<Shown>,
    object: Value,
}

fn address_on(host: HostId) -> IpAddr {
    [10, 42, u8::try_from(host).unwrap(), 2].into()
}

pub(crate) fn host_of(address: IpAddr) -> HostId {
    (0..NAMES.len())
        .find(|host| address_on(*host) == address)
        .expect("no pod has this address")
}

impl Pod {
    /// Returns a new pod. `id` must be unique.
    pub fn new(
        (namespace, name): (&str, &str),
        id: u64,
        owner: Owner,
        mut object: Value,
        now: Timestamp,
    ) -> Self {
        object["metadata"]["uid"] = json!(format!("pod-{id}"));
        object["metadata"]["creationTimestamp"] = json!(now);
        let container = Container::Waiting(now, "ContainerCreating");

        Self {
            name: name.into(),
            path: format!("/api/v1/namespaces/{namespace}/pods/{name}"),
            owner,
            created: now,
            restarts: 0,
            is_sealed: false,
            is_marked: false,
            shown: Shown {
                host: None,
                deleted: None,
                container: container.clone(),
                restarts: 0,
                is_starting: false,
                is_orphan: false,
                withdrawn_until: None,
            },
            container,
            published: None,
            object,
        }
    }

    pub fn host(&self) -> Option<HostId> {
        self.shown.host
    }

    /// Returns the index of the workload, or `None` for a probe pod and for the pod of a Job.
    pub fn app(&self) -> Option<usize> {
        match self.owner {
            Owner::App(app) => Some(app),
            Owner::Probe(_) | Owner::Job(_) => None,
        }
    }

    pub fn is_deleted(&self) -> bool {
        self.shown.deleted.is_some()
    }

    /// Returns true if the controller of the pod counts the pod as one of its replicas.
    pub fn is_replica(&self) -> bool {
        !self.is_deleted() && !self.shown.is_orphan
    }

    /// Returns true if the API shows the phase `Pending`.
    pub fn is_pending(&self) -> bool {
        matches!(self.shown.container, Container::Waiting(..)) && self.shown.restarts == 0
    }

    pub fn is_running(&self) -> bool {
        matches!(self.container, Container::Running { .. })
    }

    /// Returns true if the container runs, or keeps running and crashing.
    pub fn has_started(&self) -> bool {
        self.is_running() || matches!(self.container, Container::Waiting(_, CRASH_LOOP))
    }

    /// Returns true if the pod really is ready, and is not terminating.
    pub fn is_ready(&self) -> bool {
        self.container.is_ready() && !self.is_deleted()
    }

    /// Returns true if the API shows the pod as ready and not terminating.
    pub fn seems_ready(&self) -> bool {
        self.has_ready_condition() && !self.is_deleted()
    }

    fn has_ready_condition(&self) -> bool {
        self.shown.container.is_ready() && self.shown.withdrawn_until.is_none()
    }

    /// Applies the labels, the annotations and the condition `Ready=False` of a patch.
    pub fn patch(&mut self, patch: &Value, now: Timestamp) {
        let metadata = &mut self.object["metadata"];
        for field in ["labels", "annotations"] {
            if let Some(changes) = patch["metadata"].get(field) {
                apply_merge_patch(&mut metadata[field], changes);
            }
        }
        self.shown.is_orphan = metadata["ownerReferences"][0]["kind"] == "ReplicaSet"
            && metadata["labels"]["pod-template-hash"].is_null();

        let mut conditions = patch["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        if conditions.any(|found| found["type"] == "Ready" && found["status"] == "False") {
            self.shown.withdrawn_until = Some(now + STATUS_SYNC_DELAY);
        }
        self.published = None;
    }

    /// Stops a running container. The kubelet starts the container again at `restart`.
    pub fn stop_container(&mut self, restart: Timestamp) {
        if self.is_running() {
            self.container = Container::Waiting(restart, "ContainerCreating");
            self.restarts += 1;
        }
    }

    /// Stores the pod if it has changed. Returns true in that case.
    pub fn publish(&mut self, objects: &mut Objects) -> bool {
        if self.published.as_ref() == Some(&self.shown) {
            return false;
        }

        let mut object = self.object.clone();
        if let Some(host) = self.host() {
            object["spec"]["nodeName"] = json!(NAMES[host]);
        }
        if let Some(deleted) = self.shown.deleted {
            object["metadata"]["deletionTimestamp"] = json!(deleted);
        }
        if self.shown.is_orphan {
            let disown = json!({ "ownerReferences": null });
            apply_merge_patch(&mut object["metadata"], &disown);
        }
        object["status"] = self.status();

        objects.store(&self.path, object);
        self.published = Some(self.shown.clone());
        true
    }

    fn status(&self) -> Value {
        let Some(host) = self.host() else {
            let condition = json!({ "type": "PodScheduled", "status": "False" });
            return json!({ "phase": "Pending", "conditions": [condition] });
        };

        let (phase, state, changed) = match &self.shown.container {
            Container::Waiting(since, reason) => {
                let phase = if self.shown.restarts == 0 {
                    "Pending"
                } else {
                    "Running"
                };
                let changed = (*reason == CRASH_LOOP || self.shown.restarts > 0).then_some(since);
                (phase, json!({ "waiting": { "reason": reason } }), changed)
            }
            Container::Running {
                started, changed, ..
            } => (
                "Running",
                json!({ "running": { "startedAt": started } }),
                Some(changed),
            ),
            Container::Finished(message) => {
                let exit = json!({ "exitCode": 0, "message": message });
                ("Succeeded", json!({ "terminated": exit }), None)
            }
        };
        let is_ready = self.shown.container.is_ready();
        let lacks_sandbox = matches!(
            self.shown.container,
            Container::Waiting(_, "ContainerCreating")
        );
        let last_state = match self.shown.container {
            Container::Waiting(at, CRASH_LOOP) => {
                let started = at - Duration::from_secs(1);
                json!({ "terminated": { "exitCode": 1, "reason": "Error", "startedAt": started, "finishedAt": at } })
            }
            _ => json!({}),
        };

        json!({
            "phase": phase,
            "podIP": address_on(host),
            "conditions": [{
                "type": "Ready",
                "status": if self.has_ready_condition() { "True" } else { "False" },
                "lastTransitionTime": changed,
            }, {
                "type": "PodReadyToStartContainers",
                "status": if lacks_sandbox { "False" } else { "True" },
            }],
            "containerStatuses": [{
                "name": "main",
                "ready": is_ready,
                "started": phase == "Running" && !self.shown.is_starting,
                "restartCount": self.shown.restarts,
                "state": state,
                "lastState": last_state,
            }],
        })
    }
}
