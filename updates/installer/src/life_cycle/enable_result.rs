//! The report of the changes that the installation of the operator made.

use serde::{Deserialize, Serialize};

use super::api::Applied;
use super::manifest::ManifestObject;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct EnableResult {
    /// The kind and name of each object that the installation of the operator created or updated.
    pub changed: Vec<String>,
    /// The deleted objects: deployment Jobs of other versions, and revoked permissions for upgrade
    /// Plans.
    pub deleted: Vec<String>,
    /// The number of the operator's objects that already had the desired content.
    pub unchanged: usize,
    /// The name of the Kubernetes Job that completes when the operator is ready.
    pub job: String,
    /// The names of the nodes, all of which have reported their update status. Empty if the nodes
    /// still wait for a CNI plugin.
    pub nodes: Vec<String>,
    /// The operator's verdict, or the reason why it is unknown. `None` for a vendor's operator, and if
    /// the job did not wait for the verdict.
    pub verdict: Option<String>,
}

impl EnableResult {
    pub(super) fn record_applied(&mut self, object: &ManifestObject, applied: Applied) {
        match applied {
            Applied::Changed => self.changed.push(object.to_string()),
            Applied::Unchanged => self.unchanged += 1,
        }
    }
}
