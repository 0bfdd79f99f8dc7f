//! The wait of a node for its running Jobs, before the update starts.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;

/// Jobs that were running on a node when its update could have started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobWait {
    /// Time at which the update could have started.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Jobs that have not ended since, each as `KIND NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<String>,
    /// Reason why the Jobs are unknown. Unset after the controller has listed the pods of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub error: Option<String>,
}

impl JobWait {
    pub fn is_over(&self) -> bool {
        self.jobs.is_empty() && self.error.is_none()
    }
}
