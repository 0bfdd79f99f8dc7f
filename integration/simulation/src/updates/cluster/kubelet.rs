//! The kubelet, and the containers that it runs.

use jiff::Timestamp;
use updates_api::api::Probe;
use updates_health::ProbeRequest;
use updates_health::compare::{ProbeResult, ProbeResults};

use super::pod::{CRASH_LOOP, host_of};
use super::{App, Behavior, Container, Owner, Pod, Software, Workloads};
use crate::updates::truth::Effect;
use crate::{HostId, State};

impl Workloads {
    /// Starts, probes, reports and removes the pods. Returns true if a pod was removed.
    pub(super) fn run_kubelets(&mut self, state: &mut State) -> bool {
        let (now, before) = (state.now, self.pods.len());
        self.pods.retain(|pod| {
            let is_reachable = pod.host().is_none_or(|host| self.nodes[&host].is_connected);
            let has_terminated = pod.is_deleted() && is_reachable;
            if has_terminated {
                state.cluster_mut().objects.remove(&pod.path);
            }
            !has_terminated
        });
        self.elect_leaders();

        for index in 0..self.pods.len() {
            let Some(host) = self.pods[index].host() else {
                continue;
            };
            let container = self.next_container(&self.pods[index], host, now);

            let (pod, node) = (&mut self.pods[index], &self.nodes[&host]);
            if let (Some(app), false) = (pod.app(), pod.is_running()) {
                pod.is_sealed = self.apps[app].has(Behavior::NeedsPerson);
            }
            if pod.is_running() && matches!(container, Container::Waiting(..)) {
                pod.restarts += 1;
            }
            pod.container = container;

            if node.is_connected {
                pod.shown.container = pod.container.clone();
                pod.shown.restarts = pod.restarts;
                pod.shown.withdrawn_until = pod.shown.withdrawn_until.filter(|until| now < *until);
                pod.shown.is_starting = match (&pod.container, pod.app()) {
                    (Container::Running { started, .. }, Some(app)) => {
                        let app = &self.apps[app];
                        app.has_startup_probe() && now < *started + app.start
                    }
                    _ => false,
                };
            } else if let Container::Running { is_ready, .. } = &mut pod.shown.container {
                // The node controller marks the pods of an unreachable node.
                *is_ready &= node.unready_since.is_none();
            }
        }
        self.pods.len() < before
    }

    fn elect_leaders(&mut self) {
        for app in 0..self.apps.len() {
            if !self.apps[app].has(Behavior::LeaderOnly) {
                continue;
            }

            let candidates = self.pods_of(app).filter(|pod| {
                pod.is_running()
                    && pod
                        .host()
                        .is_some_and(|host| self.nodes[&host].is_connected)
            });
            let names: Vec<_> = candidates.map(|pod| pod.name.clone()).collect();
            let leader = &mut self.apps[app].leader;
            *leader = leader
                .take()
                .filter(|name| names.contains(name))
                .or(names.into_iter().next());
        }
    }

    fn next_container(&self, pod: &Pod, host: HostId, now: Timestamp) -> Container {
        match (&pod.container, &pod.owner) {
            (Container::Waiting(at, _), _) if *at <= now && self.nodes[&host].is_connected => {
                match (self.start_failure(pod, host), &pod.owner) {
                    (Some(reason), _) => Container::Waiting(*at, reason),
                    (None, Owner::Probe(request)) => {
                        let results = self.run_probe(host, request);
                        Container::Finished(serde_json::to_string(&results).unwrap())
                    }
                    (None, Owner::App(_) | Owner::Job(_)) => Container::Running {
                        started: now,
                        is_ready: false,
                        changed: now,
                    },
                }
            }
            (
                &Container::Running {
                    started,
                    is_ready: was_ready,
                    changed,
                },
                Owner::App(app),
            ) => {
                let app = &self.apps[*app];
                if self.suffers(app, host, Effect::Process) {
                    return Container::Waiting(now, CRASH_LOOP);
                }

                let is_broken = self.suffers(app, host, Effect::Application);
                let is_standby =
                    app.has(Behavior::LeaderOnly) && app.leader.as_ref() != Some(&pod.name);
                let is_ready =
                    started + app.start <= now && !is_broken && !is_standby && !pod.is_sealed;

                Container::Running {
                    started,
                    is_ready,
                    changed: if is_ready == was_ready { changed } else { now },
                }
            }
            (container, _) => container.clone(),
        }
    }

    fn suffers(&self, app: &App, host: HostId, effect: Effect) -> bool {
        app.own_effect == Some(effect)
            || (app.is_prone_to(effect) && self.nodes[&host].effects.contains(&effect))
    }

    /// Returns the reason why the container of a pod cannot start on `host`.
    fn start_failure(&self, pod: &Pod, host: HostId) -> Option<&'static str> {
        if self.nodes[&host].effects.contains(&Effect::NewPods) {
            return Some("CreateContainerError");
        }

        let app = &self.apps[pod.app()?];
        if self.suffers(app, host, Effect::Volume) {
            return Some("ContainerCreating");
        }
        if matches!(pod.container, Container::Waiting(_, CRASH_LOOP))
            && self.suffers(app, host, Effect::Process)
        {
            return Some(CRASH_LOOP);
        }
        if app
            .image_only_on
            .as_ref()
            .is_some_and(|hosts| !hosts.contains(&host))
        {
            return Some("ImagePullBackOff");
        }
        app.lacks_config.then_some("CreateContainerConfigError")
    }

    /// Returns the results that the process in a probe pod on `host` would report.
    fn run_probe(&self, host: HostId, request: &ProbeRequest) -> ProbeResults {
        let reaches = |pod: &Pod| {
            pod.host().is_some_and(|other| {
                other == host || (self.has_pod_network(host) && self.has_pod_network(other))
            })
        };
        let reaches_agent = |address| {
            self.pods_with(Software::UpdateAgent)
                .any(|pod| pod.host() == Some(host_of(address)) && pod.is_running() && reaches(pod))
        };
        let result = |passes| {
            if passes {
                ProbeResult::Passed
            } else {
                ProbeResult::Failed("timed out".into())
            }
        };

        match request {
            ProbeRequest::Inbound(agent) => {
                [(Probe::Inbound, result(reaches_agent(*agent)))].into()
            }
            ProbeRequest::Idle => panic!("the first container of a probe pod is idle"),
            ProbeRequest::Outbound { peers, .. } => {
                let resolves = !self.nodes[&host].effects.contains(&Effect::Dns)
                    && self
                        .pods_with(Software::Dns)
                        .any(|pod| pod.is_ready() && reaches(pod));
                let mut results = ProbeResults::from([
                    (Probe::PodStart, ProbeResult::Passed),
                    (Probe::Services, ProbeResult::Passed),
                    (Probe::Dns, result(resolves)),
                ]);

                if !peers.is_empty() {
                    results.insert(
                        Probe::Pods,
                        result(peers.iter().copied().any(reaches_agent)),
                    );
                }
                results
            }
        }
    }

    /// Stops the containers of a host that shuts down. A graceful shutdown also ends their pods.
    pub fn stop_host(&mut self, host: HostId, is_graceful: bool, state: &mut State) {
        let ends_pods = is_graceful && self.nodes[&host].is_connected;
        self.pods.retain_mut(|pod| {
            if pod.host() != Some(host) {
                return true;
            }

            pod.stop_container(state.now);
            if ends_pods {
                state.cluster_mut().objects.remove(&pod.path);
            }
            !ends_pods
        });
    }

    /// Returns true if a container will start or become ready without another event.
    pub fn has_starting_pod(&self, now: Timestamp) -> bool {
        self.pods
            .iter()
            .any(|pod| match (&pod.container, pod.app()) {
                (Container::Running { started, .. }, Some(app)) => {
                    now < *started + self.apps[app].start
                }
                (Container::Waiting(at, _), _) => now <= *at,
                _ => false,
            })
    }
}
