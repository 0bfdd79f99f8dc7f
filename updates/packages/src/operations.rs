//! The operations of [`PackageManager`]. Each operation calls the module of the selected tool.

use std::collections::{BTreeMap, BTreeSet};

use system::{Error, Result};
use updates_api::api::{PackageSelection, SecurityFix};
use updates_api::{BannedPackages, PackageName};

use crate::apt::kernels::{OldKernelPackage, old_kernels, remove_kernels};
use crate::dnf::automatic::AutomaticPolicy;
use crate::download_space::check_cache_space;
use crate::reboot::boot_checks;
use crate::reboot::kernel::RunningKernel;
use crate::resolve::{DryRun, ResolvedUpdate, resolve_requested};
use crate::{
    AvailableUpgrades, HostAccess, PackageManager, PackageTransaction, UpdaterPolicy, apt, dnf,
    pacman, rpm, rpm_listing, zypper,
};

impl PackageManager {
    /// Refreshes the repository metadata, and lists the installable and the blocked builds that the
    /// host lacks. `selection` overrides the [policy of the host's updater](Self::updater_policy).
    /// An unreachable repository does not block the upgrades from other repositories.
    ///
    /// `known_fixes` has the security builds of earlier checks. A build that includes such a fix is
    /// listed as a fix, even if no repository marks the fix anymore.
    ///
    /// # Errors
    /// Fails if the package manager fails, or if no repository is reachable. With [`Self::Pacman`]
    /// and [`Self::Yum`], a single unreachable repository is an error, because pacman does not
    /// support partial upgrades and yum does not report which repository failed.
    pub async fn available(
        self,
        host: &HostAccess,
        selection: &PackageSelection,
        known_fixes: &[(PackageName, SecurityFix)],
    ) -> Result<AvailableUpgrades> {
        match self {
            Self::Apt => apt::listing::available(host, selection, known_fixes).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                rpm_listing::available(self, host, selection, known_fixes).await
            }
            Self::Pacman => pacman::listing::available(host, selection).await,
        }
    }

    /// Returns the policy of unattended-upgrades or dnf-automatic, or `None` if the administrator
    /// has not enabled that tool. The result is the same after smartup has suspended the tool.
    ///
    /// # Errors
    /// Fails if the configuration is unreadable or invalid.
    pub async fn updater_policy(self, host: &HostAccess) -> Result<Option<UpdaterPolicy>> {
        match self {
            Self::Apt => apt::policy::updater_policy(host).await,
            _ => Ok(AutomaticPolicy::of_host(self, host)?.map(AutomaticPolicy::describe)),
        }
    }

    /// Returns a map from each obsoleting package to the replaced installed package, which has a
    /// different name. Uses the metadata of the last refresh. The map is empty for [`Self::Apt`],
    /// where the old package depends on the replacement instead.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn successors(self, host: &HostAccess) -> Result<BTreeMap<PackageName, PackageName>> {
        match self {
            Self::Apt => Ok(BTreeMap::new()),
            Self::Dnf4 | Self::Dnf5 | Self::Yum => {
                dnf::list_successors(self, host, &rpm::installed_packages(host).await?).await
            }
            Self::Zypper => zypper::list_successors(host).await,
            Self::Pacman => pacman::list_successors(host).await,
        }
    }

    /// Returns the available upgrades that `requested` omits, if the omission would cause an
    /// unsupported partial upgrade. Uses the metadata of the last refresh. The list is always empty
    /// for package managers other than pacman.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn omitted_upgrades(
        self,
        host: &HostAccess,
        requested: &BTreeSet<PackageName>,
    ) -> Result<Vec<String>> {
        if self == Self::Pacman {
            pacman::omitted_upgrades(host, requested).await
        } else {
            Ok(Vec::new())
        }
    }

    /// Resolves the exact transaction for the largest part of `requested` that can be installed
    /// without any banned package. Does not change the host or contact a repository. Packages that
    /// cannot be installed are reported as excluded.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn resolve(
        self,
        host: &HostAccess,
        requested: &BTreeSet<PackageName>,
        bans: &BannedPackages<'_>,
    ) -> Result<ResolvedUpdate> {
        resolve_requested(requested, bans, async |subset| {
            self.dry_run(host, subset).await
        })
        .await
    }

    pub(crate) async fn dry_run(
        self,
        host: &HostAccess,
        requested: &BTreeSet<PackageName>,
    ) -> Result<DryRun> {
        match self {
            Self::Apt => apt::dry_run(host, requested).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => dnf::dry_run(self, host, requested).await,
            Self::Zypper => zypper::dry_run(host, requested).await,
            Self::Pacman => pacman::dry_run(host, requested).await,
        }
    }

    /// Refuses unless the file system of `/var/cache` has room for the download and a reserve of
    /// 5% plus 512 MiB. Only apt omits cached files from the size.
    ///
    /// # Errors
    /// Returns `Refused` if the space is insufficient, and `Failed` if the package manager fails or
    /// the free space is unknown.
    pub async fn check_download_space(
        self,
        host: &HostAccess,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let size = match self {
            Self::Apt => apt::download_size(host, &transaction.wanted).await?,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                rpm_listing::download_size(self, host, transaction).await?
            }
            Self::Pacman => pacman::listing::download_size(host, transaction).await?,
        };
        check_cache_space(host, size)
    }

    /// Downloads all packages of a transaction into the cache of the package manager.
    ///
    /// # Errors
    /// Fails if the package manager or a repository fails, or if the disk is full. Returns
    /// `Refused` if a boot check fails, for example because `/boot` is too full.
    pub async fn download(self, host: &HostAccess, transaction: &PackageTransaction) -> Result<()> {
        let running = RunningKernel::detect()?.release;
        let removed = async || {
            let old = self.old_kernels(host, &running).await;
            old.into_iter().map(|package| package.release).collect()
        };
        boot_checks::before_installation(host, transaction, removed).await?;
        let requested = &transaction.wanted;
        match self {
            Self::Apt => apt::download_packages(host, requested).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => {
                dnf::download_packages(self, host, requested).await
            }
            Self::Zypper => zypper::download_packages(host, requested).await,
            Self::Pacman => pacman::download_packages(host, requested).await,
        }
    }

    /// Returns the kernel packages that apt marks as no longer needed but does not remove
    /// automatically. The set is empty for other package managers. If the query fails, logs a
    /// warning and returns an empty set.
    async fn old_kernels(self, host: &HostAccess, running: &str) -> BTreeSet<OldKernelPackage> {
        if self != Self::Apt {
            return BTreeSet::new();
        }
        old_kernels(host, running).await.unwrap_or_else(|e| {
            tracing::warn!("{}", e.chain());
            BTreeSet::new()
        })
    }

    /// Installs exactly the given transaction from the downloaded packages.
    /// Kernels that apt marks as no longer needed are removed first.
    ///
    /// # Errors
    /// Returns `Refused` and changes nothing if a new dry run fails or yields a different
    /// transaction. Returns `Failed` if the package manager or a package script fails, if a new
    /// build is missing afterwards, or if a replaced build is still installed.
    pub async fn install(self, host: &HostAccess, transaction: &PackageTransaction) -> Result<()> {
        if transaction.is_empty() {
            return Ok(());
        }

        match self
            .dry_run(host, &transaction.wanted)
            .await
            .map_err(|e| Error::refused("cannot verify the package transaction").because(e))?
        {
            Ok(current) if current == *transaction => {}
            Ok(current) => {
                return Err(
                    Error::refused(transaction_difference(transaction, &current))
                        .hint("check for updates again with `smartup updates check`"),
                );
            }
            Err(reason) => {
                return Err(Error::refused(format!(
                    "the package manager cannot resolve the planned package updates: {reason}"
                )));
            }
        }

        let old = self
            .old_kernels(host, &RunningKernel::detect()?.release)
            .await;
        if let Err(e) = remove_kernels(host, &old).await {
            tracing::warn!("{}", e.chain());
        }

        match self {
            Self::Apt => apt::install_transaction(host, transaction).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => {
                dnf::install_transaction(self, host, transaction).await
            }
            Self::Zypper => zypper::install_transaction(host, transaction).await,
            Self::Pacman => pacman::install_transaction(host, transaction).await,
        }?;

        let installed = self.installed(host).await?;
        let missing: Vec<_> = transaction
            .packages()
            .filter(|p| !installed.contains(p))
            .map(ToString::to_string)
            .collect();
        if !missing.is_empty() {
            return Err(Error::failed(format!(
                "the package manager reported success, but these packages are not installed: {}",
                missing.join(", ")
            )));
        }

        let older = transaction.changes.iter().filter_map(|c| c.from.as_ref());
        let remaining: Vec<_> = older
            .filter(|p| installed.contains(p))
            .map(ToString::to_string)
            .collect();
        if remaining.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "the package manager reported success, but these old package versions are still \
             installed: {}",
            remaining.join(", ")
        )))
    }

    /// Repairs the package database after a killed package manager or a host crash. The repair
    /// covers stale locks and duplicate, missing or unconfigured packages. Does nothing if the
    /// database is consistent.
    ///
    /// The remainder of the `interrupted` transaction is normally not installed, and can be
    /// resolved again. If the database cannot become consistent without the remainder, the
    /// remainder is installed from the downloaded packages.
    ///
    /// # Errors
    /// Fails if the package database cannot be repaired.
    pub async fn recover(
        self,
        host: &HostAccess,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        match self {
            Self::Apt => apt::recover_dpkg(host, interrupted).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                zypper::restore_marks(host).await?;
                rpm::recover_transaction(host, interrupted).await
            }
            Self::Pacman => pacman::recover_database(host, interrupted).await,
        }
    }

    /// Returns the sorted names of the packages that an interrupted or failed installation has left
    /// partially installed. Waits for an installation that is in progress. Changes nothing.
    ///
    /// # Errors
    /// Fails if the package database cannot be queried.
    pub async fn unclean_packages(self, host: &HostAccess) -> Result<Vec<String>> {
        if self.audit_packages(host).await?.is_empty() {
            return Ok(Vec::new());
        }
        self.wait_until_idle(host).await?;
        self.audit_packages(host).await
    }

    async fn audit_packages(self, host: &HostAccess) -> Result<Vec<String>> {
        match self {
            Self::Apt => apt::unclean_packages(host).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => rpm::unclean_packages(host).await,
            Self::Pacman => pacman::unclean_packages(host),
        }
    }

    /// Returns all installed packages, except for packages whose names cannot be expressed as a
    /// ban.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn installed(self, host: &HostAccess) -> Result<BTreeSet<PackageName>> {
        match self {
            Self::Apt => apt::installed_packages(host).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                rpm::installed_packages(host).await
            }
            Self::Pacman => pacman::installed_packages(host).await,
        }
    }
}

fn transaction_difference(planned: &PackageTransaction, current: &PackageTransaction) -> String {
    let before = describe_changes(planned);
    let after = describe_changes(current);
    let parts: Vec<String> = [
        describe_difference("would also", &after, &before),
        describe_difference("would no longer", &before, &after),
    ]
    .into_iter()
    .flatten()
    .collect();
    format!(
        "the package transaction changed after the update was planned: the package manager {}",
        parts.join(", and ")
    )
}

/// Returns a human-readable description of each change and each removal in a transaction.
fn describe_changes(transaction: &PackageTransaction) -> BTreeSet<String> {
    let removed = transaction.removed.iter().map(|r| format!("remove {r}"));
    transaction
        .changes
        .iter()
        .map(describe_change)
        .chain(removed)
        .collect()
}

/// Returns a human-readable description of a package change.
fn describe_change(change: &crate::PackageChange) -> String {
    match &change.from {
        Some(from) => format!("upgrade {from} to {}", change.to),
        None => format!("install {}", change.to),
    }
}

/// Lists the entries that are in `a` but not in `b`, preceded by `prefix`. Returns `None` if there
/// are no such entries.
fn describe_difference(prefix: &str, a: &BTreeSet<String>, b: &BTreeSet<String>) -> Option<String> {
    let all: Vec<_> = a.difference(b).cloned().collect();
    (!all.is_empty()).then(|| format!("{prefix} {}", all.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PackageChange;

    #[test]
    fn describes_the_difference_between_transactions() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        let mut planned = PackageTransaction {
            wanted: [name("bash=2-1")].into(),
            ..PackageTransaction::default()
        };
        planned.changes.insert(PackageChange {
            from: Some(name("bash=1-1")),
            to: name("bash=2-1"),
        });
        let mut current = planned.clone();
        current.changes.insert(PackageChange {
            from: None,
            to: name("more=1-1"),
        });
        current.removed.insert(name("less=1-1"));
        insta::assert_snapshot!(transaction_difference(&planned, &current), @"the package transaction changed after the update was planned: the package manager would also install more=1-1, remove less=1-1");
    }
}
