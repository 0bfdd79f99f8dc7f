//! The updates that a host lacks.

pub(super) mod coverage;

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::coverage::Coverage;
use crate::schema;
use crate::values::string_enum::choice;
use crate::{PackageId, ServiceName, UpdateImpact, advisory_name};

/// Result of a check for updates.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateListing<T> {
    /// Time of the last successful check for updates. Unset before the first successful check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub checked_at: Option<Time>,
    /// Error of the last check for updates. Unset if the check succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Reasons why the last successful check may have missed updates, such as an unreachable
    /// repository or the lack of a security repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
    /// Time since which every check has failed or has been incomplete. Unset after a complete check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub failing_since: Option<Time>,
    /// Updates that the last successful check found, including new dependencies. A package can
    /// have several builds, which are listed from the oldest to the newest version.
    pub available: Vec<AvailableUpdate<T>>,
    /// Updates that the host lacks, but that an installation cannot provide.
    #[serde(
        default = "Vec::<BlockedUpdate<T>>::new",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub blocked: Vec<BlockedUpdate<T>>,
    /// Automatic updater that smartup has replaced on the host, with the updater's policy. Unset if
    /// no updater was enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub replaced_updater: Option<String>,
    /// True if the package manager does not mark security fixes, so that any update can be a fix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unclassified: bool,
    /// Names of the listed packages that belong to the tool that upgrades Kubernetes. The operator installs
    /// such a package only if `smartup updates run --package` names it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub kubernetes_packages: Vec<String>,
    /// Facts that limit which security fixes the check can find.
    #[serde(default, skip_serializing_if = "Coverage::is_empty")]
    pub coverage: Coverage,
}

impl<T> Default for UpdateListing<T> {
    fn default() -> Self {
        Self {
            checked_at: None,
            error: None,
            unreachable: Vec::new(),
            failing_since: None,
            available: Vec::new(),
            blocked: Vec::new(),
            replaced_updater: None,
            unclassified: false,
            kubernetes_packages: Vec::new(),
            coverage: Coverage::default(),
        }
    }
}

/// An update that something on the host prevents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlockedUpdate<T> {
    /// The update that the host lacks.
    pub update: AvailableUpdate<T>,
    /// Cause of the block.
    pub cause: BlockCause,
    /// Human-readable details of the cause, and the remedy.
    #[schemars(length(max = 1024))]
    pub message: String,
}

/// Reason why a host lacks an update although its repositories offer the update.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum BlockCause {
    /// The package manager has a hold or a lock on the package.
    Held,
    /// A pin, a priority or the vendor selects another version.
    Pinned,
    /// The package manager or the host's automatic updater excludes the package.
    Excluded,
    /// The update comes from a repository that is not selected.
    RepositoryNotSelected,
    /// The update requires a removal, or a package that cannot be installed.
    KeptBack,
    /// The distribution's phased rollout has not reached the host.
    Phased,
    /// The update is installed, but the old version is still running.
    NotRunning,
}

/// An available package update or live patch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AvailableUpdate<T> {
    /// Name of the package build or live patch.
    pub name: T,
    /// Time when the update was published. If the repository has no such date, the time when the
    /// node first saw the update.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Security fixes in the update. Unset for an ordinary update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "SecurityFix")]
    pub security: Option<SecurityFix>,
    /// Installed build that the update replaces. Unset for a new package or a live patch.
    #[serde(
        default = "Option::<T>::default",
        skip_serializing_if = "Option::is_none"
    )]
    pub installed: Option<T>,
    /// Time since which the host has lacked an older build that this build replaced in the
    /// repository. Unset if there was no such build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub behind_since: Option<Time>,
    /// Other available builds that must be installed together with this build. A newer build of
    /// the same package also satisfies an entry.
    #[serde(default = "Vec::<T>::new", skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<T>,
    /// Name of the source package. Unset if the name is that of the package, or for a new package.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 255))]
    pub source: Option<String>,
    /// True if the installation can disrupt pods through a script, a dpkg trigger, a kernel module or
    /// a service of the node, so that the node is drained first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disruptive_trigger: bool,
    /// A running service that has loaded code of the installed build, and that smartup restarts only
    /// with a reboot. Unset if no such service is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ServiceName")]
    pub reboot_service: Option<ServiceName>,
}

impl<T> AvailableUpdate<T> {
    pub fn new(name: T, since: Time) -> Self {
        Self {
            name,
            since,
            security: None,
            installed: None,
            behind_since: None,
            requires: Vec::new(),
            source: None,
            disruptive_trigger: false,
            reboot_service: None,
        }
    }

    /// Returns true if the update is a fix to which the delay of security fixes applies.
    pub fn has_security_delay(&self) -> bool {
        self.security
            .as_ref()
            .is_some_and(|fix| !fix.keeps_stage_delay)
    }

    /// Returns the time since which the host has lacked a security fix that the update includes, or
    /// `None` for an ordinary update.
    pub fn fix_since(&self) -> Option<Timestamp> {
        let earlier = self.security.as_ref()?.since.as_ref();
        Some(earlier.map_or(self.since.0, |earlier| earlier.0.min(self.since.0)))
    }
}

impl AvailableUpdate<PackageId> {
    /// Returns the name of the source package under which the fixes of this build count.
    pub fn fix_source(&self) -> &str {
        advisory_name(self.source.as_deref().unwrap_or(self.name.name()))
    }

    /// Returns true if the installation, or the boot that activates the build, disrupts pods.
    pub fn disrupts_pods(&self) -> bool {
        self.disruptive_trigger || UpdateImpact::of_package(self.name.name()).is_some()
    }
}

choice! {
    /// Rating of a security fix by the distribution, from the lowest to the highest.
    Severity, "severity", "Rating of a security fix by the distribution." {
        /// The vulnerability is hard to exploit, or has minimal consequences.
        #[default]
        Low = "low",
        /// The vulnerability can be exploited in certain configurations.
        Moderate = "moderate",
        /// The vulnerability can easily compromise the host.
        Important = "important",
        /// A remote attacker can easily compromise the host.
        Critical = "critical",
    }
}

impl Severity {
    /// Parses the rating of an advisory in any case. Returns `None` for an unrated advisory.
    pub fn of_advisory(rating: &str) -> Option<Self> {
        match rating.to_ascii_lowercase().as_str() {
            // Amazon Linux uses this word.
            "medium" => Some(Self::Moderate),
            rating => rating.parse().ok(),
        }
    }
}

/// Security fixes in an update.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecurityFix {
    /// Up to 16 vulnerability or advisory IDs, e.g. `CVE-2026-12345`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 64)))]
    pub names: Vec<String>,
    /// Number of IDs, including those that `names` omits. Unset if the IDs are unknown, for example
    /// because a changelog could not be downloaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// Highest rating among the advisories. Unset if the repository publishes no rating.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Severity")]
    pub severity: Option<Severity>,
    /// Date of the oldest missing fix in the changelog of a Debian package. No delay counts from
    /// this date, because a changelog entry can be written days before its publication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub date: Option<Time>,
    /// Time since which the host has lacked a fix, if an older build first provided the fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Option<Time>,
    /// True if the build is an ordinary update that includes the fix of an older build.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// True if the build waits for the stage delay like an ordinary update. Applies to a new major
    /// version or kernel series from outside the distribution's security repository.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_stage_delay: bool,
    /// True if the fix is for the running kernel, or for code that a running service has loaded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_use: bool,
}

impl SecurityFix {
    /// Returns a security fix with exactly the given vulnerability or advisory IDs. Drops IDs longer
    /// than 64 bytes. Keeps only the 16 highest IDs, which are the newest.
    pub fn named(names: impl IntoIterator<Item = String>) -> Self {
        const MAX_NAMES: usize = 16;
        const MAX_NAME_LENGTH: usize = 64;

        let names: BTreeSet<_> = names.into_iter().collect();
        let count = u32::try_from(names.len()).ok();
        let mut names = Vec::from_iter(names);
        names.retain(|name| name.len() <= MAX_NAME_LENGTH);
        names.sort_by(|a, b| Self::cmp_ids(a, b));
        names.drain(..names.len().saturating_sub(MAX_NAMES));

        Self {
            names,
            count,
            ..Self::default()
        }
    }

    /// Orders IDs by their numbers, so that `CVE-2026-9999` precedes `CVE-2026-10000`.
    pub fn cmp_ids(a: &str, b: &str) -> std::cmp::Ordering {
        uapi_version::strverscmp(a, b)
    }

    /// Combines the IDs, the ratings and the dates of several fixes. The number of IDs is a lower
    /// bound, and is unknown if the IDs of any fix are unknown.
    pub fn combine<'a>(fixes: impl IntoIterator<Item = &'a Self>) -> Self {
        let fixes: Vec<_> = fixes.into_iter().collect();
        let union = Self::named(fixes.iter().flat_map(|fix| &fix.names).cloned());
        let counts: Option<Vec<_>> = fixes.iter().map(|fix| fix.count).collect();

        Self {
            count: counts.and_then(|counts| counts.into_iter().chain(union.count).max()),
            severity: fixes.iter().filter_map(|fix| fix.severity).max(),
            date: fixes.iter().filter_map(|fix| fix.date.clone()).min(),
            in_use: fixes.iter().any(|fix| fix.in_use),
            ..union
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fix_counts_the_ids_that_it_omits_and_unknown_ids_stay_unknown() {
        let ids = |range: std::ops::Range<u32>| range.map(|n| format!("CVE-2026-{n}"));
        let many = SecurityFix::named(ids(1000..1300).chain(ids(1000..1001)));
        assert_eq!((many.names.len(), many.count), (16, Some(300)));

        let rated = SecurityFix {
            severity: Severity::of_advisory("Medium"),
            ..SecurityFix::named(ids(1299..1300))
        };
        let both = SecurityFix::combine([&many, &rated]);
        assert_eq!(both.count, Some(300));
        assert_eq!(both.severity, Some(Severity::Moderate));

        let partial = SecurityFix::combine([&rated, &SecurityFix::default()]);
        assert_eq!((partial.names, partial.count), (rated.names, None));
    }
}
