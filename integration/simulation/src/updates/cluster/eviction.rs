//! The eviction API (pkg/registry/core/pod/storage/eviction.go).

use super::{Container, Workloads};

pub(crate) enum Eviction {
    NotFound,
    /// The PDB refuses the eviction, for this reason.
    Refused(String),
    /// The pod with this index may be deleted.
    Allowed(usize),
}

impl Workloads {
    /// Decides on the eviction of the pod at `path`, with the default `unhealthyPodEvictionPolicy`.
    pub fn check_eviction(&self, path: &str) -> Eviction {
        let Some(index) = self.pods.iter().position(|pod| pod.path == path) else {
            return Eviction::NotFound;
        };
        let pod = &self.pods[index];
        let is_pending =
            matches!(pod.shown.container, Container::Waiting(..)) && pod.shown.restarts == 0;

        if !is_pending
            && !pod.is_deleted()
            && let Some(app) = pod.app()
            && let Some(required) = self.apps[app].required_pods()
        {
            let healthy = self.pods_of(app).filter(|pod| pod.seems_ready()).count();
            if healthy - usize::from(pod.seems_ready()) < required {
                return Eviction::Refused(format!(
                    "The disruption budget {} needs {required} healthy pods and has {healthy} currently",
                    self.apps[app].name
                ));
            }
        }
        Eviction::Allowed(index)
    }
}
