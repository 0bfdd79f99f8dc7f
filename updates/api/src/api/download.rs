//! The download that precedes an update. A download needs no update slot and is not part of the
//! transaction, so no node waits for the download of another node.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::transaction::Outcome;
use crate::schema;
use crate::{PackageId, TransactionId};

/// Request to download packages without installing them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DownloadRequest {
    /// Unique ID of this download attempt.
    pub id: TransactionId,
    /// Package versions to download.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageId>,
    /// Time when the controller requested the download.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

/// Progress of the update agent on a download request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DownloadProgress {
    /// ID of the download attempt that this progress belongs to.
    pub id: TransactionId,
    /// Result of the download so far: `Running`, `Done` or `Failed`.
    pub outcome: Outcome,
    /// Human-readable reason why the download failed or why packages were skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// Packages that were not downloaded because they depend on builds outside the request, or
    /// because the host rejected them or could not download them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_packages: Vec<PackageId>,
}
