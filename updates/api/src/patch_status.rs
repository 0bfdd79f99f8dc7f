//! The patch status of a node or of a missing fix, from which every display derives.

use std::collections::BTreeSet;
use std::fmt;

use jiff::{SignedDuration, Timestamp};

use crate::PackageId;
use crate::api::{
    AvailableUpdate, BlockCause, BlockedUpdate, FixGaps, Reason, SecurityFix, Severity, State,
    UpdateListing,
};
use crate::time_format::in_utc;

/// The interval at which an update agent queries the package repositories (Virtuozzo's manual, section 7.4).
pub const LISTING_INTERVAL: SignedDuration = SignedDuration::from_hours(24);
/// Age after which a report or a check of an update agent is outdated: [`LISTING_INTERVAL`], and one hour for the check.
pub const AGENT_REPORT_TIMEOUT: SignedDuration = SignedDuration::from_hours(25);

/// Status of a node or of one update. The variants are ordered from the best to the worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PatchStatus {
    /// A recent and complete check found nothing that the node lacks.
    UpToDate,
    /// The update will be installed without the help of an administrator.
    Waiting {
        /// End of the current wait, if known. Another wait can follow.
        until: Option<Timestamp>,
        reason: Reason,
    },
    /// The update is not installed until the cause is removed.
    Blocked(Reason),
    /// No recent and complete check shows which updates the node lacks.
    Unknown(Reason),
}

impl PatchStatus {
    /// Classifies the reason why an update is not installed. `until` is the end of the wait.
    pub fn of(reason: Reason, until: Option<Timestamp>) -> Self {
        match reason {
            Reason::NotReported | Reason::CheckFailed => Self::Unknown(reason),
            // Such an attempt has a retry time, but can repeat forever.
            Reason::BlockedOnHost | Reason::RebootBlocked => Self::Blocked(reason),
            Reason::Updating
            | Reason::Queued
            | Reason::Deferred
            | Reason::WaitingForCanary
            | Reason::HostManaged => Self::Waiting { until, reason },
            _ if until.is_some() => Self::Waiting { until, reason },
            _ => Self::Blocked(reason),
        }
    }

    /// Returns the state in the API, which shows a suspension as a separate state.
    pub fn state(&self) -> State {
        match self {
            Self::UpToDate => State::UpToDate,
            Self::Unknown(_) => State::Unknown,
            _ if self.reason().is_some_and(is_suspension) => State::Suspended,
            Self::Waiting { .. } => State::Pending,
            Self::Blocked(_) => State::Blocked,
        }
    }

    /// Returns the reason, or `None` if the node is up to date.
    pub fn reason(&self) -> Option<&Reason> {
        match self {
            Self::UpToDate => None,
            Self::Waiting { reason, .. } | Self::Blocked(reason) | Self::Unknown(reason) => {
                Some(reason)
            }
        }
    }

    /// Returns the end of the current wait, if known.
    pub fn until(&self) -> Option<Timestamp> {
        match self {
            Self::Waiting { until, .. } => *until,
            _ => None,
        }
    }
}

fn is_suspension(reason: &Reason) -> bool {
    matches!(reason, Reason::ManuallySuspended | Reason::InvalidSpec)
}

impl From<BlockCause> for PatchStatus {
    fn from(_: BlockCause) -> Self {
        Self::Blocked(Reason::BlockedOnHost)
    }
}

impl fmt::Display for PatchStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UpToDate => "up to date",
            Self::Waiting { .. } => "waiting",
            Self::Blocked(_) => "blocked",
            Self::Unknown(_) => "unknown",
        })?;
        if let Some(until) = self.until() {
            write!(f, " until {}", in_utc(until))?;
        }
        self.reason()
            .map_or(Ok(()), |reason| write!(f, ": {}", reason.clause()))
    }
}

/// A package that lacks at least one security fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingFix {
    /// Newest build with the fix.
    pub build: PackageId,
    /// Build that the fix replaces, if known.
    pub installed: Option<PackageId>,
    /// Name of the source package. The packages of one source share their fixes.
    pub source: String,
    /// Up to 16 vulnerability or advisory IDs.
    pub advisories: Vec<String>,
    /// Number of IDs, including those that `advisories` omits. `None` if the IDs are unknown.
    pub advisory_count: Option<u32>,
    /// Highest rating by the distribution, if the distribution publishes ratings.
    pub severity: Option<Severity>,
    /// Date of the oldest fix in the changelog, if the changelog was read.
    pub date: Option<Timestamp>,
    /// Time since which the host has lacked the oldest fix of the package.
    pub since: Timestamp,
    /// True if the running kernel or a running service lacks the fix.
    pub in_use: bool,
    /// Cause and remedy, if something on the host prevents the fix.
    pub block: Option<(BlockCause, String)>,
}

impl MissingFix {
    /// Combines the builds of one package, oldest first. Returns `None` if no build is a fix.
    pub fn of_builds(builds: &[AvailableUpdate<PackageId>]) -> Option<Self> {
        let newest = builds.iter().rfind(|build| build.security.is_some())?;
        let fix = SecurityFix::combine(builds.iter().filter_map(|build| build.security.as_ref()));

        Some(Self {
            build: newest.name.clone(),
            installed: newest.installed.clone(),
            source: newest.fix_source().to_owned(),
            advisories: fix.names,
            advisory_count: fix.count,
            severity: fix.severity,
            date: fix.date.map(|date| date.0),
            since: builds.iter().filter_map(AvailableUpdate::fix_since).min()?,
            in_use: fix.in_use,
            block: None,
        })
    }

    /// Converts an update that the host cannot install. Returns `None` if the update is not a fix.
    pub fn of_blocked(blocked: &BlockedUpdate<PackageId>) -> Option<Self> {
        let fix = Self::of_builds(std::slice::from_ref(&blocked.update))?;
        Some(Self {
            block: Some((blocked.cause, blocked.message.clone())),
            in_use: fix.in_use || blocked.cause == BlockCause::NotRunning,
            ..fix
        })
    }
}

impl<T> BlockedUpdate<T> {
    /// Returns false for an ordinary update that the administrator has chosen not to install.
    pub fn is_missing(&self) -> bool {
        self.update.security.is_some()
            || matches!(self.cause, BlockCause::KeptBack | BlockCause::NotRunning)
    }
}

impl<T> UpdateListing<T> {
    /// Returns the reason why the host may lack more updates than the listing contains.
    pub fn unchecked_reason(&self, now: Timestamp) -> Option<Reason> {
        if self.error.is_none() && !self.is_recent(now) {
            return Some(Reason::NotReported);
        }
        self.errors().next().map(|_| Reason::CheckFailed)
    }

    /// Returns true if the last check succeeded and is not outdated. The check can have missed a
    /// repository.
    pub fn is_recent(&self, now: Timestamp) -> bool {
        let age = self.checked_at.as_ref().map(|at| now.duration_since(at.0));
        self.error.is_none() && age.is_some_and(|age| age <= AGENT_REPORT_TIMEOUT)
    }

    /// Returns true if the host lacks updates of which any can be a security fix.
    pub fn has_unclassified(&self) -> bool {
        self.unclassified && !self.available.is_empty()
    }

    /// Describes a security index whose age needs an administrator.
    pub fn index_problem(&self) -> Option<String> {
        self.coverage.index_problem(self.checked_at.as_ref()?.0)
    }

    /// Returns the error of the check, and each reason why the listing can be incomplete.
    pub fn errors(&self) -> impl Iterator<Item = &String> {
        self.error.iter().chain(&self.unreachable)
    }

    /// Returns everything that makes a report on the host incomplete.
    pub fn report_errors(&self) -> Vec<String> {
        self.errors().cloned().chain(self.index_problem()).collect()
    }

    /// Returns the time since which the host has lacked its oldest missing fix.
    pub fn oldest_missing_fix(&self) -> Option<Timestamp> {
        let blocked = self.blocked.iter().map(|blocked| &blocked.update);
        self.available
            .iter()
            .chain(blocked)
            .filter_map(AvailableUpdate::fix_since)
            .min()
    }
}

/// Returns the names of `builds`, and of their direct and indirect dependencies among `available`, each once.
pub fn with_dependencies<'a>(
    builds: Vec<&'a AvailableUpdate<PackageId>>,
    available: &'a [AvailableUpdate<PackageId>],
) -> impl Iterator<Item = &'a PackageId> {
    let mut pending = builds;
    let mut visited = BTreeSet::new();
    std::iter::from_fn(move || {
        while let Some(next) = pending.pop() {
            if visited.insert(&next.name) {
                pending.extend(
                    available
                        .iter()
                        .filter(|other| next.requires.contains(&other.name)),
                );
                return Some(&next.name);
            }
        }
        None
    })
}

impl UpdateListing<PackageId> {
    pub fn builds_by_package(&self) -> impl Iterator<Item = &[AvailableUpdate<PackageId>]> {
        self.available
            .chunk_by(|a, b| a.name.is_same_package(&b.name))
    }

    /// Returns the name of a package of Kubernetes that the installation of `build` would change, although no
    /// person has named that package.
    pub fn unnamed_kubernetes_package<'a>(
        &'a self,
        build: &'a AvailableUpdate<PackageId>,
        is_named: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        if self.kubernetes_packages.is_empty() {
            return None;
        }

        let is_unnamed = |package: &PackageId| {
            let name = package.name();
            self.kubernetes_packages.iter().any(|own| own == name) && !is_named(name)
        };
        self.find_required(build, is_unnamed).map(PackageId::name)
    }

    /// Returns a build that satisfies `predicate`, among `build` and its direct and indirect dependencies.
    pub fn find_required<'a>(
        &'a self,
        build: &'a AvailableUpdate<PackageId>,
        predicate: impl Fn(&PackageId) -> bool,
    ) -> Option<&'a PackageId> {
        with_dependencies(vec![build], &self.available).find(|&package| predicate(package))
    }

    /// Returns what the check leaves open. A package with a known fix counts as missing instead.
    pub fn gaps(&self) -> FixGaps {
        let coverage = &self.coverage;
        let blocked = self.blocked.iter().map(|blocked| &blocked.update);
        let has_no_fix = |name: &&String| {
            !self
                .available
                .iter()
                .chain(blocked.clone())
                .any(|build| build.security.is_some() && build.name.name() == name.as_str())
        };
        let is_offered = |name: &&String| {
            self.available
                .iter()
                .any(|b| b.name.name() == name.as_str())
                || self.blocked.iter().any(|b| {
                    b.cause != BlockCause::NotRunning && b.update.name.name() == name.as_str()
                })
        };

        let checked_at = self.checked_at.as_ref();
        let of_vendors = coverage.vendor_updates.iter();
        let of_kubernetes = self.kubernetes_packages.iter().filter(is_offered);
        FixGaps {
            known_until: checked_at.and_then(|at| coverage.stale_index(at.0)),
            kubernetes_updates: of_kubernetes.filter(has_no_fix).cloned().collect(),
            vendor_updates: of_vendors
                .filter(|name| !self.kubernetes_packages.contains(name) && has_no_fix(name))
                .cloned()
                .collect(),
            subscription_fixes: coverage.subscription_fixes.iter().cloned().collect(),
            subscription_unknown: coverage.subscription_unknown,
            large_updates: coverage
                .large_updates
                .iter()
                .filter(|name| !self.kubernetes_packages.contains(name))
                .filter(|name| !coverage.vendor_updates.contains(name))
                .filter(has_no_fix)
                .cloned()
                .collect(),
        }
    }

    /// Returns the known security fixes that the host lacks, including the blocked fixes.
    pub fn missing_fixes(&self) -> impl Iterator<Item = MissingFix> {
        self.builds_by_package()
            .filter_map(MissingFix::of_builds)
            .chain(self.blocked.iter().filter_map(MissingFix::of_blocked))
    }
}

/// The status of a host's packages, with each missing security fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixReport {
    /// Status of all packages, including ordinary updates.
    pub status: PatchStatus,
    /// Reason why `fixes` may be incomplete. `None` after a recent and complete check.
    pub unchecked: Option<Reason>,
    /// True if the host has updates, but does not mark which of them are security fixes.
    pub has_unclassified: bool,
    pub gaps: FixGaps,
    pub errors: Vec<String>,
    pub checked_at: Option<Timestamp>,
    pub fixes: Vec<(MissingFix, PatchStatus)>,
}

impl FixReport {
    /// Returns the report for a host without the schedule of a cluster.
    pub fn of_listing(listing: &UpdateListing<PackageId>, now: Timestamp) -> Self {
        let available = PatchStatus::of(Reason::HostManaged, None);
        let with_status = |fix: MissingFix| {
            let blocked = fix
                .block
                .as_ref()
                .map(|(cause, _)| PatchStatus::from(*cause));
            (fix, blocked.unwrap_or_else(|| available.clone()))
        };

        let unchecked = listing.unchecked_reason(now);
        let blocked = listing
            .blocked
            .iter()
            .filter(|blocked| blocked.is_missing());
        let statuses = blocked
            .map(|blocked| blocked.cause.into())
            .chain(listing.available.first().map(|_| available.clone()))
            .chain(unchecked.clone().map(PatchStatus::Unknown));

        Self {
            status: statuses.max().unwrap_or(PatchStatus::UpToDate),
            unchecked,
            has_unclassified: listing.has_unclassified(),
            gaps: listing.gaps(),
            errors: listing.report_errors(),
            checked_at: listing.checked_at.as_ref().map(|at| at.0),
            fixes: listing.missing_fixes().map(with_status).collect(),
        }
    }
}
