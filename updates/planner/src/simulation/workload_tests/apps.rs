//! A model of workload controllers, the scheduler and the kubelet. Times are in seconds.

use jiff::Timestamp;
use updates_api::api::WorkloadName;
use updates_health::compare::{Placement, PodState, Stability, Workload, WorkloadSpec};

use crate::tests::Dice;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    Deployment,
    /// Each pod has a local volume, and can only return to its node.
    StatefulSet,
    DaemonSet,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Behavior {
    Healthy,
    Broken,
    Flapping,
}

#[derive(Debug)]
pub struct AppPod {
    index: usize,
    created: i64,
    pub node: Option<usize>,
    pub ready_at: i64,
}

#[derive(Debug)]
pub struct App {
    pub name: String,
    pub kind: Kind,
    pub behavior: Behavior,
    pub replicas: usize,
    pub revision: u32,
    pub pods: Vec<AppPod>,
}

impl App {
    pub fn new(name: &str, kind: Kind, behavior: Behavior, replicas: usize) -> Self {
        Self {
            name: name.into(),
            kind,
            behavior,
            replicas,
            revision: 0,
            pods: Vec::new(),
        }
    }

    /// Creates, deletes and schedules pods. A pod needs up to 90 s to start.
    pub fn reconcile(&mut self, schedulable: &[usize], now: i64, dice: &mut Dice) {
        self.pods.retain(|pod| pod.index < self.replicas);
        for index in 0..self.replicas {
            if self.pods.iter().all(|pod| pod.index != index) && !dice.one_in(3) {
                self.pods.push(AppPod {
                    index,
                    created: now,
                    node: None,
                    ready_at: i64::MAX,
                });
            }
        }

        for pod in self.pods.iter_mut().filter(|pod| pod.node.is_none()) {
            pod.node = match self.kind {
                Kind::Deployment => dice.pick(schedulable),
                Kind::StatefulSet => Some(pod.index).filter(|node| schedulable.contains(node)),
                Kind::DaemonSet => Some(pod.index),
            };
            if pod.node.is_some() {
                pod.ready_at = now + dice.pick(&[0, 5, 20, 90]).unwrap();
            }
        }
    }

    pub fn is_ready(&self, pod: &AppPod, now: i64) -> bool {
        now >= pod.ready_at
            && match self.behavior {
                Behavior::Healthy => true,
                Behavior::Broken => false,
                Behavior::Flapping => (now - pod.ready_at) % 40 < 10,
            }
    }

    /// Returns the workload as the health gate of `node` sees it.
    pub fn observe(&self, node: usize, now: i64) -> Workload {
        let state = |p: &AppPod| {
            let suffix = if self.kind == Kind::StatefulSet {
                0
            } else {
                p.created
            };
            let placement = match p.node {
                None => Placement::Unscheduled,
                Some(other) if other == node => Placement::Local,
                Some(_) => Placement::Remote,
            };
            let name = format!("{}-{}-{suffix}", self.name, p.index);
            PodState {
                uid: format!("{name}-{}", p.created),
                name,
                created: Timestamp::from_second(p.created).unwrap(),
                placement,
                restarts: 0,
                detection_seconds: 33,
                has_volume_claim: self.name == "db",
                unready: (!self.is_ready(p, now)).then(|| "probe".into()),
                stability: if self.behavior == Behavior::Flapping {
                    Stability::Flapping
                } else {
                    Stability::Steady
                },
            }
        };

        let is_daemon_set = self.kind == Kind::DaemonSet;
        let pods = self
            .pods
            .iter()
            .filter(|pod| !is_daemon_set || pod.index == node);
        let replicas = if is_daemon_set {
            usize::from(node < self.replicas)
        } else {
            self.replicas
        };
        Workload {
            name: WorkloadName {
                kind: format!("{:?}", self.kind),
                namespace: "default".into(),
                name: self.name.clone(),
            },
            pods: pods.map(state).collect(),
            spec: Some(WorkloadSpec {
                replicas,
                revision: self.revision.to_string(),
            }),
        }
    }
}
