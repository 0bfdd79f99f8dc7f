//! The eviction API (pkg/registry/core/pod/storage/eviction.go).

use super::Workloads;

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

        if !pod.is_pending()
            && !pod.is_deleted()
            && let Some((name, required, apps)) = pod.app().and_then(|app| self.budget_of(app))
            && let healthy = self.healthy_pods(&apps)
            && healthy - usize::from(pod.seems_ready()) < required
        {
            return Eviction::Refused(format!(
                "The disruption budget {name} needs {required} healthy pods and has {healthy} currently"
            ));
        }
        Eviction::Allowed(index)
    }

    /// Returns the name of the PDB of a workload, its required pods, and the workloads that it selects.
    pub fn budget_of(&self, app: usize) -> Option<(&str, usize, Vec<usize>)> {
        if let Some(required) = self.apps[app].required_pods() {
            return Some((&self.apps[app].name, required, vec![app]));
        }

        let budget = self.budgets.iter().find(|b| b.apps.contains(&app))?;
        Some((&budget.name, budget.required, budget.apps.clone()))
    }
}
