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
            && let Some((name, required, healthy)) = pod.app().and_then(|app| self.budget_of(app))
            && healthy - usize::from(pod.seems_ready()) < required
        {
            return Eviction::Refused(format!(
                "The disruption budget {name} needs {required} healthy pods and has {healthy} currently"
            ));
        }
        Eviction::Allowed(index)
    }

    /// Returns the name of the PDB of a workload, with its required and its healthy pods.
    fn budget_of(&self, app: usize) -> Option<(&str, usize, usize)> {
        if let Some(required) = self.apps[app].required_pods() {
            let name = self.apps[app].name.as_str();
            return Some((name, required, self.healthy_pods(&[app])));
        }

        let budget = self.budgets.iter().find(|b| b.apps.contains(&app))?;
        let healthy = self.healthy_pods(&budget.apps);
        Some((budget.name.as_str(), budget.required, healthy))
    }
}
