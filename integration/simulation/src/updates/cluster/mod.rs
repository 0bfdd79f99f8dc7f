//! The models of Kubernetes: the kubelet, the workload controllers, the scheduler and admission.

mod app;
mod controllers;
mod eviction;
mod jobs;
mod kubelet;
mod operators;
mod pod;
mod storage;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::Value;

pub(crate) use self::app::{App, Behavior, Kind, Software};
pub(crate) use self::eviction::Eviction;
use self::operators::Budget;
pub(crate) use self::pod::{Container, Job, Owner, Pod};
pub(crate) use self::storage::{Provider, Storage};
use super::truth::Effect;
use crate::{HostId, State};

#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub(crate) struct Node {
    pub is_server: bool,
    /// True if the kubelet runs and reaches the API.
    pub is_connected: bool,
    /// The time since which the Node has not been `Ready`.
    pub unready_since: Option<Timestamp>,
    /// True if the host is off, or if the script has cut its network.
    pub is_absent: bool,
    pub is_cordoned: bool,
    /// True if the Node has a `PreferNoSchedule` taint.
    pub is_avoided: bool,
    /// The harm that the faults of the host cause now.
    pub effects: BTreeSet<Effect>,
}

#[derive(Debug, Default)]
pub(crate) struct Workloads {
    pub nodes: BTreeMap<HostId, Node>,
    pub apps: Vec<App>,
    pub pods: Vec<Pod>,
    pub storage: Vec<Storage>,
    budgets: Vec<Budget>,
    /// The objects that the operators have stored, by path.
    operator_objects: BTreeMap<String, Value>,
    /// The number of pods that were ever created.
    created: u64,
}

impl Workloads {
    /// Runs each model once. Returns true if a pod of a workload has changed in the API.
    pub fn tick(&mut self, state: &mut State) -> bool {
        let has_api = state.api_server(0).is_some();
        self.observe_nodes(state, has_api);

        let removed = self.run_kubelets(state);
        if has_api {
            self.run_controllers(state.now);
        }
        self.publish(state) || removed
    }

    fn observe_nodes(&mut self, state: &State, has_api: bool) {
        for (host, node) in &mut self.nodes {
            let name = &state.hosts[*host].name;
            // A host that joins has no Node until its kubelet has started.
            let is_ready = state
                .node(name)
                .is_some_and(|object| object["status"]["conditions"][0]["status"] == "True");

            node.is_connected = has_api && state.runs_kubelet(0, name);
            node.unready_since = (!is_ready).then(|| node.unready_since.unwrap_or(state.now));
        }
        self.observe_taints(state);
    }

    pub fn observe_taints(&mut self, state: &State) {
        for (host, node) in &mut self.nodes {
            let object = state.node(&state.hosts[*host].name).unwrap_or(&Value::Null);
            let mut taints = object["spec"]["taints"].as_array().into_iter().flatten();
            node.is_cordoned = object["spec"]["unschedulable"] == true;
            node.is_avoided = taints.any(|taint| taint["effect"] == "PreferNoSchedule");
        }
    }

    /// Stores the changed pods and dependent objects. Returns true if a pod of a workload has changed.
    pub fn publish(&mut self, state: &mut State) -> bool {
        let objects = &mut state.cluster_mut().objects;
        let mut changed = BTreeSet::new();
        for pod in &mut self.pods {
            if pod.publish(objects) {
                changed.extend(pod.app());
            }
        }

        for app in &changed {
            let existing = self.pods_of(*app).filter(|pod| !pod.is_deleted()).count();
            let healthy = self.healthy_pods(&[*app]);
            if let Some((path, budget)) = self.apps[*app].budget(healthy, existing) {
                objects.put(&path, budget);
            }

            let owned = || self.pods_of(*app).filter(|pod| pod.is_replica());
            let available = owned().filter(|pod| pod.seems_ready()).count();
            if let Some((path, set)) = self.apps[*app].replica_set(owned().count(), available) {
                objects.put(&path, set);
            }
        }
        self.publish_operators(objects);
        !changed.is_empty()
    }

    /// Does what a person would do for an application: restores its image, its config and its
    /// admission, and attends to its pods.
    pub fn repair(&mut self, app: usize) {
        self.apps[app].image_only_on = None;
        self.apps[app].lacks_config = false;
        self.apps[app].own_effect = None;
        self.apps[app].is_rejected = false;
        for pod in self.pods.iter_mut().filter(|pod| pod.app() == Some(app)) {
            pod.is_sealed = false;
        }
    }

    pub fn pods_of(&self, app: usize) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(move |pod| pod.app() == Some(app))
    }

    /// Returns the number of pods of a workload that really are ready.
    pub fn ready_pods(&self, app: usize) -> usize {
        self.pods_of(app).filter(|pod| pod.is_ready()).count()
    }

    /// Returns the number of pods of these workloads that a PDB counts as healthy.
    fn healthy_pods(&self, apps: &[usize]) -> usize {
        let pods = apps.iter().flat_map(|app| self.pods_of(*app));
        pods.filter(|pod| pod.seems_ready()).count()
    }

    /// Returns true if a workload has fewer ready pods than usual.
    pub fn is_degraded(&self, index: usize) -> bool {
        self.ready_pods(index) < self.apps[index].usual_pods(self.nodes.len())
    }

    /// Returns true if a pod is ready, and its host lets the pod respond to its clients.
    pub fn serves(&self, pod: &Pod) -> bool {
        pod.is_ready()
            && pod.shown.withdrawn_until.is_none()
            && pod.host().is_some_and(|host| {
                !self.nodes[&host]
                    .effects
                    .iter()
                    .any(|effect| effect.breaks_traffic(self.present_nodes()))
            })
    }

    /// Returns the number of nodes that a working pod network would connect.
    pub fn present_nodes(&self) -> usize {
        self.nodes.values().filter(|node| !node.is_absent).count()
    }

    /// Returns the pods on a host with their workloads. Omits the probe pods.
    pub fn app_pods_on(&self, host: HostId) -> impl Iterator<Item = (&App, &Pod)> {
        self.pods
            .iter()
            .filter(move |pod| pod.host() == Some(host))
            .filter_map(|pod| Some((&self.apps[pod.app()?], pod)))
    }

    pub fn pods_with(&self, software: Software) -> impl Iterator<Item = &Pod> {
        let runs = move |app: usize| self.apps[app].software == software;
        self.pods
            .iter()
            .filter(move |pod| pod.app().is_some_and(runs))
    }

    /// Returns true if traffic from other nodes reaches the pods on `host`.
    fn has_pod_network(&self, host: HostId) -> bool {
        let node = &self.nodes[&host];
        node.is_connected && !node.effects.contains(&Effect::PodNetwork)
    }
}
