//! The workload controllers, the eviction of pods from unreachable nodes, and the scheduler.

use std::cmp::Reverse;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use super::{App, Behavior, Container, Kind, Owner, Pod, Software, Workloads};
use crate::{HostId, NAMES, State};

/// The default `tolerationSeconds` for an unreachable node.
const TOLERATION_TIMEOUT: Duration = Duration::from_secs(300);
const CONTROLLER_TOLERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a new pod with a `nodeName` stays on an unreachable node. Kubernetes replaces such a
/// pod every five minutes, which would keep the time from jumping for the whole outage.
const REPLACEMENT_TOLERATION_TIMEOUT: Duration = Duration::from_hours(24);
/// The time for which the pods of a workload have run when a scenario adds the workload.
const INITIAL_AGE: Duration = Duration::from_hours(24);

impl Workloads {
    /// Adds a workload whose pods have been running for a day.
    pub fn deploy(&mut self, app: App, state: &mut State) {
        let owner =
            (app.software != Software::InstanceManager).then(|| app.object(self.nodes.len()));
        for (path, object) in [owner, app.claim(), app.service()].into_iter().flatten() {
            state.cluster_mut().objects.put(&path, object);
        }
        self.apps.push(app);
        self.start_missing_pods(self.apps.len() - 1, state.now - INITIAL_AGE);
    }

    /// Creates the missing pods of a workload as if they had been ready since `started`.
    fn start_missing_pods(&mut self, index: usize, started: Timestamp) {
        while let Some((name, host)) = self.missing_pod(index) {
            let first = self.apps[index]
                .first_hosts
                .get(self.pods_of(index).count());
            let first = first.copied().filter(|host| self.nodes.contains_key(host));
            let Some(host) = host.or(first).or_else(|| self.best_host(index)) else {
                return;
            };

            // If the application has elected a leader, a new pod is a standby, and has never been ready.
            let is_ready = self.apps[index].leader.is_none();
            let pod = self.create_pod(index, &name, Some(host), started);
            pod.container = Container::Running {
                started,
                is_ready,
                changed: started,
            };
            pod.shown.container = pod.container.clone();
        }
    }

    /// Removes a node whose pods already run elsewhere.
    pub fn remove_node(&mut self, host: HostId, state: &mut State) {
        self.nodes.remove(&host);
        self.resize_daemon_sets(state);

        let removed: Vec<_> = self
            .pods
            .extract_if(.., |pod| pod.host() == Some(host))
            .collect();
        for pod in &removed {
            state.cluster_mut().objects.remove(&pod.path);
        }
        for app in removed.iter().filter_map(Pod::app) {
            self.start_missing_pods(app, state.now - INITIAL_AGE);
        }
        self.publish(state);
    }

    /// Stores the number of nodes in the status of each `DaemonSet`.
    pub fn resize_daemon_sets(&self, state: &mut State) {
        for app in self.apps.iter().filter(|app| app.kind == Kind::DaemonSet) {
            let (path, object) = app.object(self.nodes.len());
            let objects = &mut state.cluster_mut().objects;
            objects.change(&path, |stored| stored["status"] = object["status"].clone());
        }
    }

    pub(super) fn run_controllers(&mut self, now: Timestamp) {
        self.evict_from_unreachable_nodes(now);
        self.schedule_jobs(now);

        for app in 0..self.apps.len() {
            self.delete_surplus_pods(app, now);
            while let Some((name, host)) = self.missing_pod(app)
                && self.admission_error(&self.apps[app].namespace).is_none()
            {
                self.create_pod(app, &name, host, now);
            }
        }

        for index in 0..self.pods.len() {
            if let (None, Some(app)) = (self.pods[index].host(), self.pods[index].app()) {
                self.pods[index].shown.host = self.best_host(app);
            }
        }
    }

    /// Scales down a `ReplicaSet` that has adopted a pod.
    fn delete_surplus_pods(&mut self, app: usize, now: Timestamp) {
        if self.apps[app].kind != Kind::Deployment {
            return;
        }

        let mut pods: Vec<_> = self
            .pods
            .iter_mut()
            .filter(|pod| pod.app() == Some(app) && pod.is_replica())
            .collect();
        pods.sort_by_key(|pod| {
            let state = (pod.host().is_some(), !pod.is_pending(), pod.seems_ready());
            (Reverse(state), pod.created)
        });
        for pod in pods.into_iter().skip(self.apps[app].replicas) {
            pod.shown.deleted = Some(now);
        }
    }

    fn evict_from_unreachable_nodes(&mut self, now: Timestamp) {
        for pod in self.pods.iter_mut().filter(|pod| !pod.is_deleted()) {
            let (Some(host), Some(app)) = (pod.host(), pod.app()) else {
                continue;
            };
            let timeout = match (self.apps[app].kind, self.apps[app].software) {
                (Kind::DaemonSet, _) => continue,
                _ if self.apps[app].has(Behavior::ToleratesAll) => continue,
                (_, Software::Controller) => CONTROLLER_TOLERATION_TIMEOUT,
                _ => TOLERATION_TIMEOUT,
            };

            let Some(since) = self.nodes[&host].unready_since else {
                continue;
            };
            let deadline = if pod.created > since {
                pod.created + REPLACEMENT_TOLERATION_TIMEOUT
            } else {
                since + timeout
            };
            if deadline <= now {
                pod.shown.deleted = Some(now);
            }
        }
    }

    /// Returns the name of the next pod that a controller creates, and the host for a `DaemonSet`.
    fn missing_pod(&self, app: usize) -> Option<(String, Option<HostId>)> {
        let App { name, replicas, .. } = &self.apps[app];
        let generated = || format!("{name}-{}", self.created + 1);

        // Longhorn creates no instance manager on a cordoned node.
        if self.apps[app].software == Software::InstanceManager {
            let host = self.apps[app].pinned?;
            let is_missing = self.pods_of(app).next().is_none() && !self.nodes[&host].is_cordoned;
            return is_missing.then(|| (name.clone(), Some(host)));
        }

        match self.apps[app].kind {
            Kind::Deployment => {
                let count = self.pods_of(app).filter(|pod| pod.is_replica()).count();
                (count < *replicas).then(|| (generated(), None))
            }
            Kind::DaemonSet => {
                let lacks_pod =
                    |host: &HostId| self.pods_of(app).all(|pod| pod.host() != Some(*host));
                let host = self.nodes.keys().copied().find(lacks_pod)?;
                Some((generated(), Some(host)))
            }
            // With the policy `OrderedReady`, a pod waits for all earlier pods.
            Kind::StatefulSet => {
                for name in (0..*replicas).map(|ordinal| format!("{name}-{ordinal}")) {
                    match self.pods_of(app).find(|pod| pod.name == name) {
                        None => return Some((name, None)),
                        Some(pod) if !pod.seems_ready() => break,
                        Some(_) => {}
                    }
                }
                None
            }
        }
    }

    fn create_pod(
        &mut self,
        app: usize,
        name: &str,
        host: Option<HostId>,
        now: Timestamp,
    ) -> &mut Pod {
        self.created += 1;
        let (namespace, template) = (&self.apps[app].namespace, self.apps[app].pod_template());

        let mut pod = Pod::new(
            (namespace, name),
            self.created,
            Owner::App(app),
            template,
            now,
        );
        pod.shown.host = host;
        self.pods.push(pod);
        self.pods.last_mut().unwrap()
    }

    /// Adds a probe pod from a request of the health gate, and returns its path.
    pub fn create_probe(&mut self, namespace: &str, object: &Value, now: Timestamp) -> String {
        self.created += 1;
        let name = format!(
            "{}{}",
            object["metadata"]["generateName"].as_str().unwrap(),
            self.created
        );
        let request = object["spec"]["containers"][0]["args"][2].as_str().unwrap();
        let owner = Owner::Probe(request.parse().unwrap());

        let mut pod = Pod::new((namespace, &name), self.created, owner, object.clone(), now);
        let mut hosts = self.nodes.keys().copied();
        pod.shown.host = hosts.find(|host| object["spec"]["nodeName"] == NAMES[*host]);
        let path = pod.path.clone();
        self.pods.push(pod);
        path
    }

    /// Returns the node that the scheduler selects for a new pod of a workload.
    fn best_host(&self, index: usize) -> Option<HostId> {
        let app = &self.apps[index];
        if app.has(Behavior::NodeName) {
            return app.pinned;
        }

        let is_controller = app.software == Software::Controller;
        let tolerates_all = app.has(Behavior::ToleratesAll);
        let feasible = self.nodes.iter().filter(|(host, node)| {
            let is_permitted = if is_controller {
                node.is_server
            } else {
                tolerates_all || !node.is_cordoned
            };
            is_permitted
                && node.unready_since.is_none()
                && app.pinned.is_none_or(|pinned| pinned == **host)
        });

        let best = feasible.min_by_key(|(host, node)| {
            let local = || {
                self.pods
                    .iter()
                    .filter(|pod| pod.host() == Some(**host) && pod.app().is_some())
            };
            let siblings = local().filter(|pod| pod.app() == Some(index)).count();
            let is_avoided = node.is_avoided && !is_controller && !tolerates_all;
            (is_avoided, siblings, local().count())
        });
        best.map(|(host, _)| *host)
    }

    /// Returns the HTTP status and the message with which the API rejects a new pod in `namespace`.
    pub fn admission_error(&self, namespace: &str) -> Option<(u16, String)> {
        if self
            .apps
            .iter()
            .any(|app| app.is_rejected && app.namespace == namespace)
        {
            return Some((400, "the admission policy denied the request".into()));
        }

        let responds =
            |pod: &Pod| pod.is_ready() && pod.host().is_some_and(|host| self.has_pod_network(host));
        let (_, webhook) = self.apps.iter().enumerate().find(|(index, app)| {
            app.has(Behavior::Webhook)
                && ![&app.namespace, "kube-system"].contains(&namespace)
                && !self.pods_of(*index).any(responds)
        })?;

        let message = format!(
            "Internal error occurred: failed calling webhook \"{}\": context deadline exceeded",
            webhook.name
        );
        Some((500, message))
    }
}
