//! Types that describe available upgrades and package transactions.

use std::collections::BTreeSet;

use derive_more::Display;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use system::Error;
use updates_api::api::{BlockCause, Coverage, SecurityFix};
use updates_api::{BannedPackages, PackageId, UpdateImpact};

/// An available build of a package that is newer than the installed build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PackageUpgrade {
    pub package: PackageId,
    /// The installed build that the upgrade would replace, or `None` if no such build was
    /// identified.
    pub installed: Option<PackageId>,
    /// The time at which the new package was built, or `None` if the repository does not report a
    /// build time. The package was published at that time or shortly afterwards.
    pub published: Option<Timestamp>,
    /// The download size of the new package in bytes, without dependencies, or `None` if the
    /// repository does not report a size.
    pub download: Option<u64>,
    /// The security fixes in the upgrade, or `None` for an ordinary upgrade.
    pub security: Option<SecurityFix>,
    /// The other builds, new packages included, that an installation of this build pulls in
    /// directly.
    pub requires: Vec<PackageId>,
}

/// An upgrade that the host's configuration or a dependency prevents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedUpgrade {
    pub upgrade: PackageUpgrade,
    pub cause: BlockCause,
    /// The details of the cause, and the remedy.
    pub message: String,
}

/// The package upgrades that are available to a host, and the repositories that could not be
/// refreshed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AvailableUpgrades {
    pub upgrades: Vec<PackageUpgrade>,
    pub blocked: Vec<BlockedUpgrade>,
    /// The reasons why the lists may be incomplete. If a repository could not be refreshed, the
    /// lists use its cached metadata.
    pub unreachable: Vec<UnreachableRepository>,
    /// True if nothing identifies the security fixes, so that any upgrade can be a fix.
    pub unclassified: bool,
    #[serde(default)]
    pub coverage: Coverage,
    /// The reason why the host must install no update. The lists are then empty.
    pub refusal: Option<String>,
}

/// A source of updates that is unreachable, unusable or missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{name}: {reason}")]
pub struct UnreachableRepository {
    /// The repository ID from the package manager's configuration. With apt, the URL of the
    /// repository.
    pub name: String,
    /// The package manager's error message for the failed refresh of the repository.
    pub reason: String,
}

impl UnreachableRepository {
    /// Returns the error for a host on which every repository is unreachable.
    pub fn all(unreachable: &[Self]) -> Error {
        let each: Vec<_> = unreachable.iter().map(ToString::to_string).collect();
        Error::failed(format!(
            "no package repository is reachable: {}",
            each.join("; ")
        ))
    }
}

/// The installation or upgrade of a single package in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PackageChange {
    /// The installed package build that the change replaces. `None` if the package is new, or if
    /// the existing builds remain installed, as with kernels.
    pub from: Option<PackageId>,
    pub to: PackageId,
}

/// The exact set of changes that a package manager would make or has made.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PackageTransaction {
    /// The requested builds. All other changes in the transaction are dependencies of the requested
    /// builds.
    pub wanted: BTreeSet<PackageId>,
    /// All installations and upgrades in the transaction, including dependencies.
    pub changes: BTreeSet<PackageChange>,
    /// The builds that are removed without a new build of the same name, such as obsoleted packages
    /// or the oldest kernel.
    pub removed: BTreeSet<PackageId>,
}

impl PackageTransaction {
    /// Returns true if the transaction neither installs nor removes a package.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.removed.is_empty()
    }

    pub fn packages(&self) -> impl Iterator<Item = &PackageId> {
        self.changes.iter().map(|change| &change.to)
    }

    /// Returns the new builds whose files are examined for their effects. A known kernel takes long
    /// to decompress, and has its own rules for drains and for the space in `/boot`.
    pub(crate) fn examined_builds(&self) -> impl Iterator<Item = &PackageId> {
        self.packages().filter(|build| !build.is_kernel())
    }

    /// Returns the impacts on the node of all packages that the transaction installs or removes.
    pub fn impact(&self) -> BTreeSet<UpdateImpact> {
        self.packages()
            .chain(&self.removed)
            .filter_map(|p| UpdateImpact::of_package(p.name()))
            .collect()
    }

    /// Returns a reason to reject the transaction if the transaction installs a banned build or
    /// omits a requested build. Returns `None` otherwise.
    pub(crate) fn rejection_reason(&self, bans: &BannedPackages<'_>) -> Option<String> {
        let to: BTreeSet<_> = self.packages().collect();
        if let Some(banned) = self.packages().find(|p| bans.includes(p)) {
            return Some(format!("would also install {banned}, which is banned"));
        }
        self.wanted
            .iter()
            .find(|w| !to.contains(w))
            .map(|missing| format!("{missing} would not be installed"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Formats a package transaction as one line per installation, upgrade or removal, for snapshot
    /// tests.
    pub(crate) fn format_transaction(transaction: &PackageTransaction) -> String {
        let change = |c: &PackageChange| match &c.from {
            Some(from) => format!("{from} -> {}", c.to),
            None => format!("+ {}", c.to),
        };
        let removed = transaction.removed.iter().map(|r| format!("- {r}"));
        transaction
            .changes
            .iter()
            .map(change)
            .chain(removed)
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[test]
    fn rejects_banned_and_missing_builds() {
        let name = |text: &str| text.parse::<PackageId>().unwrap();
        let (a, b) = (name("a-2-1.noarch"), name("b-1:2-1.noarch"));
        let mut transaction = PackageTransaction {
            wanted: [a.clone()].into(),
            ..PackageTransaction::default()
        };
        assert_eq!(
            transaction
                .rejection_reason(&BannedPackages::default())
                .unwrap(),
            "a-2-1.noarch would not be installed"
        );
        transaction.changes.extend([
            PackageChange { from: None, to: a },
            PackageChange { from: None, to: b },
        ]);
        assert_eq!(
            transaction.rejection_reason(&BannedPackages::default()),
            None
        );
        let ban = [name("b-2-1.noarch")];
        assert_eq!(
            transaction.rejection_reason(&ban.iter().collect()).unwrap(),
            "would also install b-1:2-1.noarch, which is banned"
        );
    }
}
