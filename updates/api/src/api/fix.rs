//! A request to install specific fixes now, and the builds that a node finds for the request.

pub(super) mod rollouts;

use std::collections::{BTreeSet, HashSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::listing::{AvailableUpdate, BlockCause, BlockedUpdate, UpdateListing};
use crate::schema;
use crate::{CveId, NamePattern, PackageId};

/// Request to look up or to install fixes without waiting for delays or maintenance windows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FixRequest {
    /// Time when the request was created. The request expires after 24 hours, or after 30 minutes
    /// if `install` is false.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Creation time of the oldest of the requests that this request combines. Unset for a single
    /// request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Option<Time>,
    /// Names of the packages to update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<NamePattern>,
    /// IDs of the vulnerabilities to fix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cves: Vec<CveId>,
    /// If true, the node installs all missing security fixes in one update, with at most one reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub security: bool,
    /// If true, a drain evicts the pods of running Jobs without waiting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evict_jobs: bool,
    /// If false, the node only looks up the builds that contain the fixes.
    #[serde(default)]
    pub install: bool,
}

impl FixRequest {
    /// The target that stands for all missing security fixes. No package name contains a space.
    pub const SECURITY_TARGET: &str = "security fixes";

    /// Returns a lookup without targets.
    pub fn new(at: Timestamp) -> Self {
        Self {
            at: Time(at),
            since: None,
            packages: Vec::new(),
            cves: Vec::new(),
            security: false,
            evict_jobs: false,
            install: false,
        }
    }

    /// Returns the time from which no node starts the request. Rebooting many nodes takes hours. An
    /// abandoned lookup expires sooner, because other updates wait for the lookup.
    pub fn expires_at(&self) -> Timestamp {
        let minutes = if self.install { 24 * 60 } else { 30 };
        self.at
            .0
            .saturating_add(SignedDuration::from_mins(minutes))
            .unwrap_or(Timestamp::MAX)
    }

    /// Returns the requested package names and CVE IDs, and [`Self::SECURITY_TARGET`].
    pub fn targets(&self) -> impl Iterator<Item = &str> {
        self.security
            .then_some(Self::SECURITY_TARGET)
            .into_iter()
            .chain(self.packages.iter().map(NamePattern::as_str))
            .chain(self.cves.iter().map(CveId::as_str))
    }

    /// Returns true if the request has exactly this package name. A pattern or a CVE ID names no package.
    pub fn names(&self, package: &str) -> bool {
        self.packages.iter().any(|name| name.as_str() == package)
    }

    /// Returns true if this request is `other`, or combines `other` with further requests.
    pub fn includes(&self, other: &Self) -> bool {
        self.at.0 >= other.at.0 && other.targets().all(|t| self.targets().any(|own| own == t))
    }

    /// Returns true if `lookup` was made for one of the requests that this request combines.
    pub fn continues(&self, lookup: &FixLookup) -> bool {
        let since = self.since.as_ref();
        since.is_some_and(|since| lookup.request.0 >= since.0)
    }
}

/// Builds that contain the requested fixes. A node looks up each request once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FixLookup {
    /// Creation time of the request.
    #[schemars(schema_with = "schema::time_schema")]
    pub request: Time,
    /// Result for each requested package name and CVE ID, and for all security fixes.
    pub targets: Vec<FixBuilds>,
}

impl FixLookup {
    /// Returns true if the lookup covers `request`, and is not older. A later request may have joined.
    pub fn answers(&self, request: &FixRequest) -> bool {
        self.request.0 >= request.at.0 && request.targets().all(|t| self.builds(t).is_some())
    }

    pub fn builds(&self, target: &str) -> Option<&FixBuilds> {
        self.targets.iter().find(|builds| builds.target == target)
    }

    /// Adds the builds that an `earlier` lookup has found for the same targets. A new lookup no longer
    /// finds the fixes that the rollout has installed.
    pub fn keep_builds(&mut self, earlier: &Self) {
        for builds in &mut self.targets {
            if let Some(earlier) = earlier.builds(&builds.target) {
                add_new(&mut builds.missing, &earlier.missing);
                add_new(&mut builds.installed, &earlier.installed);
            }
        }
    }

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

    /// Returns true if `update` provides a fix of `request` that the installed build lacks. The lookup can
    /// still have the targets of a withdrawn request.
    pub fn selects(&self, request: &FixRequest, update: &AvailableUpdate<PackageId>) -> bool {
        request
            .targets()
            .filter_map(|target| self.builds(target))
            .flat_map(|builds| &builds.missing)
            .any(|fixed| update.provides(fixed))
    }
}

fn add_new<T: Clone + PartialEq>(list: &mut Vec<T>, others: &[T]) {
    for item in others {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

/// Builds that contain the fix for a package name or a CVE ID. If both lists are empty, the node
/// found no such package or ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FixBuilds {
    /// Requested package name or CVE ID, or `security fixes`.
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

    /// Returns all security fixes that a host lacks, except for the packages of Kubernetes. Any update counts if
    /// the package manager marks no fixes. `installed` has the fixes that are not running yet.
    pub fn of_security(listing: &UpdateListing<PackageId>) -> Self {
        let blocked = listing
            .blocked
            .iter()
            .filter(|blocked| blocked.cause != BlockCause::NotRunning)
            .map(|blocked| &blocked.update);
        let updates = listing.available.iter().chain(blocked);
        // Only the selected build of a package decides which new packages the host needs.
        let required: HashSet<_> = updates.clone().flat_map(|u| &u.requires).collect();

        let mut missing: Vec<PackageId> = Vec::new();
        for update in updates {
            let name = &update.name;
            let adds_fix = match &update.security {
                Some(fix) if fix.inherited => !missing.iter().any(|b| b.is_same_package(name)),
                Some(_) => true,
                None => listing.unclassified,
            };
            let is_dependency = update.installed.is_none() && required.contains(name);
            let mut of_kubernetes = listing.kubernetes_packages.iter();
            if adds_fix && !is_dependency && !of_kubernetes.any(|own| own == name.name()) {
                missing.push(name.clone());
            }
        }

        let not_running = listing.fixes_not_running();
        Self {
            missing,
            installed: not_running.map(|b| b.update.name.clone()).collect(),
            ..Self::new(FixRequest::SECURITY_TARGET)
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

impl UpdateListing<PackageId> {
    /// Returns the security fixes that are installed, while their old versions still run.
    pub fn fixes_not_running(&self) -> impl Iterator<Item = &BlockedUpdate<PackageId>> {
        self.blocked.iter().filter(|blocked| {
            blocked.cause == BlockCause::NotRunning && blocked.update.security.is_some()
        })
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const AT: &str = "2026-11-21T12:00:00Z";

    fn update(name: &str, installed: Option<&str>, security: &Value) -> Value {
        json!({ "name": name, "installed": installed, "since": AT, "security": security })
    }

    fn names(builds: &[PackageId]) -> Vec<String> {
        builds.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn all_security_fixes_omit_ordinary_updates_dependencies_and_kubernetes() {
        let (fix, inherited) = (json!({}), json!({ "inherited": true }));
        let mut kernel = update("linux-image-amd64=2", Some("linux-image-amd64=1"), &fix);
        kernel["requires"] = json!(["linux-image-6.2=2"]);
        let blocked = |update, cause| json!({ "update": update, "cause": cause, "message": "m" });
        let mut listing: UpdateListing<PackageId> = from_value(json!({
            "kubernetesPackages": ["kubelet"],
            "available": [
                update("curl=3", Some("curl=1"), &inherited),
                update("kubelet=2", Some("kubelet=1"), &fix),
                update("linux-image-6.2=2", None, &fix),
                kernel,
                update("ssh=2", Some("ssh=1"), &fix),
                update("ssh=3", Some("ssh=1"), &inherited),
                update("vim=2", Some("vim=1"), &Value::Null),
            ],
            "blocked": [
                blocked(update("sudo=2", Some("sudo=1"), &fix), "Held"),
                blocked(update("dbus=2", None, &fix), "NotRunning"),
            ],
        }))
        .unwrap();

        let builds = FixBuilds::of_security(&listing);
        let expected = ["curl=3", "linux-image-amd64=2", "ssh=2", "sudo=2"];
        assert_eq!(names(&builds.missing), expected);
        assert_eq!(names(&builds.installed), ["dbus=2"]);

        listing.unclassified = true;
        let missing = names(&FixBuilds::of_security(&listing).missing);
        assert!(missing.contains(&"vim=2".to_owned()));
    }

    #[test]
    fn a_repeated_lookup_still_shows_what_the_rollout_has_installed() {
        let lookup = |targets: Value| -> FixLookup {
            from_value(json!({ "request": AT, "targets": targets })).unwrap()
        };
        let earlier = lookup(json!([
            { "target": "ssh", "missing": ["ssh=2"] },
            { "target": "withdrawn", "missing": ["withdrawn=2"] },
        ]));

        let mut repeated = lookup(json!([{ "target": "ssh" }]));
        repeated.keep_builds(&earlier);
        repeated.confirm(&BTreeSet::from(["ssh=2".parse().unwrap()]));

        let expected = json!([{ "target": "ssh", "missing": ["ssh=2"], "installed": ["ssh=2"] }]);
        assert_eq!(repeated, lookup(expected));
    }
}
