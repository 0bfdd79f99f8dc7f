//! Jobs. A Job has one pod, and `backoffLimit: 0`, so nothing replaces an evicted pod.

use jiff::Timestamp;
use serde_json::json;

use super::{Container, Job, Owner, Pod, Workloads};
use crate::HostId;

impl Pod {
    /// Returns the Job of a pod that has a node, and has neither finished nor been evicted.
    pub fn active_job(&self) -> Option<&Job> {
        let has_ended = self.is_deleted() || matches!(self.container, Container::Finished(_));
        match &self.owner {
            Owner::Job(job) if self.host().is_some() && !has_ended => Some(job),
            _ => None,
        }
    }

    pub fn job_end(&self) -> Option<Timestamp> {
        Some(self.created + self.active_job()?.duration)
    }
}

impl Workloads {
    /// Creates the pod of a Job, which has no node yet.
    pub fn start_job(&mut self, job: &Job, now: Timestamp) {
        self.created += 1;
        let name = format!("{}-{}", job.name, self.created);
        let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": job.name, "uid": name, "controller": true });
        let object = json!({
            "metadata": { "labels": { "app": job.name }, "ownerReferences": [owner] },
            "spec": { "restartPolicy": "Never", "containers": [{ "name": "main", "image": job.name }] },
        });

        let owner = Owner::Job(job.clone());
        let pod = Pod::new(("jobs", &name), self.created, owner, object, now);
        self.pods.push(pod);
    }

    pub(super) fn schedule_jobs(&mut self, now: Timestamp) {
        for pod in &mut self.pods {
            let (Owner::Job(job), None) = (&pod.owner, pod.host()) else {
                continue;
            };

            pod.shown.host = self
                .nodes
                .iter()
                .filter(|(_, node)| !node.is_cordoned && node.unready_since.is_none())
                .map(|(host, _)| *host)
                .min_by_key(|host| *host != job.host);
            pod.created = now;
        }
    }

    /// Ends the Jobs whose time has passed. Returns their hosts and the names of their pods.
    pub fn finish_jobs(&mut self, now: Timestamp) -> Vec<(HostId, String)> {
        let mut finished = Vec::new();
        for pod in &mut self.pods {
            if let Some(host) = pod.host()
                && pod.is_running()
                && pod.job_end().is_some_and(|end| end <= now)
            {
                pod.container = Container::Finished(String::new());
                if self.nodes[&host].is_connected {
                    pod.shown.container = pod.container.clone();
                }
                finished.push((host, pod.name.clone()));
            }
        }
        finished
    }
}
