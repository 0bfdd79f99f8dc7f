//! The old and new versions in the update history.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::listing::SecurityFix;
use crate::PackageId;
use crate::schema;
use crate::values::string_enum::choice;

choice! {
    /// Result of the change of one package.
    ChangeOutcome, "outcome", "Result of the change of one package." {
        /// The installation is running, or was interrupted.
        #[default]
        Unknown = "Unknown",
        /// The package database contained the new build after the installation.
        Installed = "Installed",
        /// The new build was skipped, or its installation failed.
        NotInstalled = "NotInstalled",
        /// The installation removed the old build without a successor of the same name.
        Removed = "Removed",
        /// A rollback has undone the change.
        RolledBack = "RolledBack",
    }
}

/// Change of one package during an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VersionChange {
    /// Build before the update. Unset for a new package.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PackageId")]
    pub from: Option<PackageId>,
    /// Build that the update requested. Unset for a removed package.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PackageId")]
    pub to: Option<PackageId>,
    /// Result of the change of the package.
    pub outcome: ChangeOutcome,
    /// Time when the installation ended. If the outcome is `Unknown`, the time when the
    /// installation started.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Security fixes in the new build. Unset for an ordinary update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "SecurityFix")]
    pub security: Option<SecurityFix>,
}
