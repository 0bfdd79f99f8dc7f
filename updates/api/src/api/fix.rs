//! A request to install specific fixes now, and the builds that a node finds for the request.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::listing::AvailableUpdate;
use crate::schema;
use crate::{CveId, NamePattern, PackageId};

/// Value of [`crate::names::FIX_ANNOTATION`]. A single object holds the request, so that all nodes
/// enter the canary order together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixRollout {
    /// Names of the nodes that receive the request. An empty set selects all nodes.
    #[serde(default)]
    pub nodes: BTreeSet<String>,
    pub request: FixRequest,
}

impl FixRollout {
    /// Returns the request in the annotations of the `UpdateManager`. Ignores an invalid value.
    pub fn from_annotations(annotations: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(annotations.get(crate::names::FIX_ANNOTATION)?).ok()
    }

    pub fn selects(&self, node: &str) -> bool {
        self.nodes.is_empty() || self.nodes.contains(node)
    }
}

/// Request to install specific fixes without waiting for delays or maintenance windows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FixRequest {
    /// Time when the request was created. The request expires after 24 hours, or after 30 minutes
    /// if `install` is false.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Names of the packages to update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<NamePattern>,
    /// IDs of the vulnerabilities to fix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cves: Vec<CveId>,
    /// If false, the node only looks up the builds that contain the fixes.
    #[serde(default)]
    pub install: bool,
}

impl FixRequest {
    /// Returns the time from which no node starts the request. Rebooting many nodes takes hours. An
    /// abandoned lookup expires sooner, because other updates wait for the lookup.
    pub fn expires_at(&self) -> Timestamp {
        let minutes = if self.install { 24 * 60 } else { 30 };
        self.at
            .0
            .saturating_add(SignedDuration::from_mins(minutes))
            .unwrap_or(Timestamp::MAX)
    }

    /// Returns the requested package names and CVE IDs.
    pub fn targets(&self) -> impl Iterator<Item = &str> {
        self.packages
            .iter()
            .map(NamePattern::as_str)
            .chain(self.cves.iter().map(CveId::as_str))
    }
}

/// Builds that contain the requested fixes. A node looks up each request once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FixLookup {
    /// Creation time of the request.
    #[schemars(schema_with = "schema::time_schema")]
    pub request: Time,
    /// Result for each requested package name and CVE ID.
    pub targets: Vec<FixBuilds>,
}

impl FixLookup {
    /// Records which of the missing fixes are among the `installed` builds now.
    pub fn confirm(&mut self, installed: &BTreeSet<PackageId>) {
        for builds in &mut self.targets {
            let has_fix = |build: &&PackageId| {
                builds.installed.contains(build)
                    || builds.missing.iter().any(|fixed| includes(build, fixed))
            };
            builds.installed = installed.iter().filter(has_fix).cloned().collect();
            // dpkg lists a build both with and without its architecture.
            let list = &mut builds.installed;
            list.dedup_by(|a, b| includes(a, b) && includes(b, a));
        }
    }

    /// Returns true if the request has exactly this package name. A pattern or a CVE ID names no package.
    pub fn names(&self, package: &str) -> bool {
        self.targets.iter().any(|builds| builds.target == package)
    }

    /// Returns true if `update` provides a requested fix that the installed build lacks.
    pub fn selects(&self, update: &AvailableUpdate<PackageId>) -> bool {
        self.targets
            .iter()
            .flat_map(|builds| &builds.missing)
            .any(|fixed| update.provides(fixed))
    }
}

/// Builds that contain the fix for a package name or a CVE ID. If both lists are empty, the node
/// found no such package or ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FixBuilds {
    /// Requested package name or CVE ID.
    pub target: String,
    /// Oldest sufficient build of each package that lacked the fix at the time of the lookup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<PackageId>,
    /// Installed builds that have the fix, as of the last check for updates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub installed: Vec<PackageId>,
    /// Reason why the lists may be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub error: Option<String>,
}

impl FixBuilds {
    pub fn new(target: &str) -> Self {
        Self {
            target: target.to_owned(),
            missing: Vec::new(),
            installed: Vec::new(),
            error: None,
        }
    }

    pub fn is_installed(&self, fixed: &PackageId) -> bool {
        self.installed.iter().any(|build| includes(build, fixed))
    }

    /// Marks the result as incomplete. Keeps only the first error, with up to 1,024 characters.
    pub fn record_error(&mut self, error: &str) {
        self.error
            .get_or_insert_with(|| error.chars().take(1024).collect());
    }
}

impl AvailableUpdate<PackageId> {
    /// Returns true if this update raises its package from below `fixed` to `fixed` or higher.
    pub fn provides(&self, fixed: &PackageId) -> bool {
        let has_fix = |build| includes(build, fixed);
        has_fix(&self.name) && !self.installed.as_ref().is_some_and(has_fix)
    }
}

/// Returns true if `build` is `fixed` or a newer build. A package can change its architecture.
fn includes(build: &PackageId, fixed: &PackageId) -> bool {
    build.name() == fixed.name() && build.cmp_version(fixed).is_ge()
}
