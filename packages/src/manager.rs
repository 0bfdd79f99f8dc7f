//! One interface for all package managers.

use std::collections::{BTreeMap, BTreeSet};

use engine::{Error, Result};
use serde::{Deserialize, Serialize};
use updates::{BannedPackages, PackageName};

use crate::apt_kernels::{OldKernelPackage, old_kernels, remove_kernels};
use crate::boot_space::check_boot_space;
use crate::download_space::check_cache_space;
use crate::kernel::RunningKernel;
use crate::resolve::{DryRun, ResolvedUpdate, resolve_wanted};
use crate::{
    AvailableUpgrades, HostAccess, ImageUpdater, PackageTransaction, PackageUpgrade, apt, detect,
    dnf, pacman, rpm, transactional_update, zypper,
};

/// Tool that installs a host's updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PackageManager {
    /// Debian, Ubuntu.
    Apt,
    /// RHEL 8 and later.
    Dnf4,
    /// Fedora 41 and later.
    Dnf5,
    /// RHEL 7, Virtuozzo 7; it needs yum-utils.
    Yum,
    /// SUSE.
    Zypper,
    /// Arch. It knows only the newest build of each package, and its packages seldom say which
    /// versions they need of one another: there, all that is available belongs together.
    Pacman,
    /// zypper, into a snapshot of the host's root: openSUSE `MicroOS`, Leap Micro, SLE Micro.
    TransactionalUpdate,
    /// None: the host's system is an image.
    Image(ImageUpdater),
}

impl PackageManager {
    /// The host's own.
    ///
    /// # Errors
    /// When it has none that is known.
    pub fn detect(host: &HostAccess) -> Result<Self> {
        detect::detect_manager(host)
    }

    /// The upgrades that there are, after asking the repositories anew. What the host's own
    /// configuration holds back is left out; a repository that cannot be asked does not keep back
    /// what others have.
    ///
    /// # Errors
    /// When the package manager fails, or no repository can be asked. With [`Self::Pacman`] and
    /// [`Self::Yum`] one that cannot be asked is an error: the first must not upgrade only a part
    /// of a host, the second does not say which one it is.
    pub async fn available(self, host: &HostAccess) -> Result<AvailableUpgrades> {
        let unreachable = match self {
            Self::Apt => apt::refresh_repositories(host).await?,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => dnf::refresh_repositories(self, host).await?,
            Self::Zypper | Self::TransactionalUpdate => zypper::refresh_repositories(host).await?,
            // asked with the listing
            Self::Image(_) => Vec::new(),
            Self::Pacman => pacman::refresh_repositories(host)
                .await
                .map(|()| Vec::new())?,
        };
        let mut upgrades = match self {
            Self::Apt => apt::list_upgrades(host).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => dnf::list_upgrades(self, host).await,
            Self::Zypper | Self::TransactionalUpdate => zypper::list_upgrades(host).await,
            Self::Image(updater) => updater.available(host).await,
            Self::Pacman => pacman::list_upgrades(host).await,
        }?;
        upgrades.sort_by(|a, b| a.package.cmp(&b.package));
        upgrades.dedup_by(|a, b| a.package == b.package);
        Ok(AvailableUpgrades {
            upgrades,
            unreachable,
        })
    }

    /// Packages that take the place of an installed one of another name, each with that one, as the
    /// repositories were asked last. Empty with [`Self::Apt`], whose packages have successors that
    /// the older one depends on.
    ///
    /// # Errors
    /// When the package manager fails.
    pub async fn successors(self, host: &HostAccess) -> Result<BTreeMap<PackageName, PackageName>> {
        match self {
            Self::Apt | Self::Image(_) => Ok(BTreeMap::new()),
            Self::Dnf4 | Self::Dnf5 | Self::Yum => {
                dnf::list_successors(self, host, &rpm::installed_packages(host).await?).await
            }
            Self::Zypper | Self::TransactionalUpdate => zypper::list_successors(host).await,
            Self::Pacman => pacman::list_successors(host).await,
        }
    }

    /// Upgrades that there are besides `wanted`, as the repositories were asked last, where all
    /// that is available belongs together, as with Arch: without it the upgrade would be a partial
    /// one. Empty with any other.
    ///
    /// # Errors
    /// When the package manager fails.
    pub async fn left_behind(
        self,
        host: &HostAccess,
        wanted: &BTreeSet<PackageName>,
    ) -> Result<Vec<String>> {
        if self == Self::Pacman {
            pacman::left_behind(host, wanted).await
        } else {
            Ok(Vec::new())
        }
    }

    /// The exact transaction for as much of `wanted` as can be installed without anything that
    /// `bans` include. Changes nothing, and asks no repository.
    ///
    /// # Errors
    /// When the package manager fails; what cannot be installed is no error, but excluded.
    pub async fn resolve(
        self,
        host: &HostAccess,
        wanted: &BTreeSet<PackageName>,
        bans: &BannedPackages<'_>,
    ) -> Result<ResolvedUpdate> {
        resolve_wanted(wanted, bans, async |some| self.dry_run(host, some).await).await
    }

    async fn dry_run(self, host: &HostAccess, wanted: &BTreeSet<PackageName>) -> Result<DryRun> {
        match self {
            Self::Apt => apt::dry_run(host, wanted).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => dnf::dry_run(self, host, wanted).await,
            Self::Zypper | Self::TransactionalUpdate => zypper::dry_run(host, wanted).await,
            Self::Image(updater) => updater.dry_run(host, wanted).await,
            Self::Pacman => pacman::dry_run(host, wanted).await,
        }
    }

    /// Refuses unless the file system of `/var/cache` has room for the download and a reserve of
    /// 512 MiB. Only apt includes new dependencies in the size, and omits cached files.
    /// [`Self::Image`] skips the check, because images are stored elsewhere.
    ///
    /// # Errors
    /// Returns `Refused` if the space is insufficient, and `Failed` if the package manager fails or
    /// the free space is unknown.
    pub async fn check_download_space(
        self,
        host: &HostAccess,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let total_size = |upgrades: Vec<PackageUpgrade>| {
            let builds: BTreeSet<_> = transaction.packages().collect();
            upgrades
                .into_iter()
                .filter(|upgrade| builds.contains(&upgrade.package))
                .filter_map(|upgrade| upgrade.download)
                .fold(0, u64::saturating_add)
        };
        let size = match self {
            Self::Apt => apt::download_size(host, &transaction.wanted).await?,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => {
                total_size(dnf::list_upgrades(self, host).await?)
            }
            Self::Zypper | Self::TransactionalUpdate => {
                total_size(zypper::list_upgrades(host).await?)
            }
            Self::Pacman => total_size(pacman::list_upgrades(host).await?),
            Self::Image(_) => return Ok(()),
        };
        check_cache_space(host, size)
    }

    /// Downloads all that a transaction installs, into the package manager's own cache.
    ///
    /// # Errors
    /// When the package manager or a repository fails, there is no space, or, of kind Refused, no
    /// room in `/boot` for a new kernel.
    pub async fn download(self, host: &HostAccess, transaction: &PackageTransaction) -> Result<()> {
        let running = RunningKernel::detect().release;
        let removed = async || {
            let old = self.old_kernels(host, &running).await;
            old.into_iter().map(|package| package.release).collect()
        };
        check_boot_space(host, transaction, &running, removed).await?;
        let wanted = &transaction.wanted;
        match self {
            Self::Apt => apt::download_packages(host, wanted).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum => dnf::download_packages(self, host, wanted).await,
            Self::Zypper => zypper::download_packages(host, wanted).await,
            Self::TransactionalUpdate => {
                transactional_update::download_packages(host, wanted).await
            }
            // fetching one is the same as staging it
            Self::Image(_) => Ok(()),
            Self::Pacman => pacman::download_packages(host, wanted).await,
        }
    }

    /// Kernels that the host does not need any more, where the package manager marks them, but does
    /// not remove them by itself. It is no obstacle if they cannot be found out.
    async fn old_kernels(self, host: &HostAccess, running: &str) -> BTreeSet<OldKernelPackage> {
        if self != Self::Apt {
            return BTreeSet::new();
        }
        old_kernels(host, running).await.unwrap_or_else(|e| {
            tracing::warn!("{}", e.chain());
            BTreeSet::new()
        })
    }

    /// Installs exactly this transaction, from what was downloaded; with
    /// [`Self::TransactionalUpdate`] and [`Self::Image`] for the next boot. Kernels that apt marks
    /// as no longer needed are removed before.
    ///
    /// # Errors
    /// Kind Refused, with nothing changed, when the package manager would do anything else by now,
    /// or does not say; Failed when it fails, when a script of a package does, or when then not all
    /// of it is installed, or an older build still is.
    pub async fn install(self, host: &HostAccess, transaction: &PackageTransaction) -> Result<()> {
        if transaction.is_empty() {
            return Ok(());
        }
        match self
            .dry_run(host, &transaction.wanted)
            .await
            .map_err(|e| Error::refused("cannot verify the package transaction").because(e))?
        {
            Ok(now) if now == *transaction => {}
            Ok(now) => {
                return Err(Error::refused(transaction_difference(transaction, &now))
                    .hint("check for updates again with `smartup updates check`"));
            }
            Err(why) => {
                return Err(Error::refused(format!(
                    "the package manager cannot resolve the planned package updates: {why}"
                )));
            }
        }
        let old = self
            .old_kernels(host, &RunningKernel::detect().release)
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
            Self::TransactionalUpdate => {
                transactional_update::install_transaction(host, transaction).await
            }
            Self::Image(updater) => return updater.stage(host, transaction).await,
            Self::Pacman => pacman::install_transaction(host, transaction).await,
        }?;
        let there = self.installed(host).await?;
        let missing: Vec<_> = transaction
            .packages()
            .filter(|p| !there.contains(p))
            .map(ToString::to_string)
            .collect();
        if !missing.is_empty() {
            return Err(Error::failed(format!(
                "the package manager reported success, but these packages are not installed: {}",
                missing.join(", ")
            )));
        }
        let older = transaction.changes.iter().filter_map(|c| c.from.as_ref());
        let left: Vec<_> = older
            .filter(|p| there.contains(p))
            .map(ToString::to_string)
            .collect();
        if left.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "the package manager reported success, but these old package versions are still \
             installed: {}",
            left.join(", ")
        )))
    }

    /// Mends what a package manager that was killed, or a host that crashed, has left behind: locks
    /// that nobody holds, packages that are there twice, not at all, or not configured. Does
    /// nothing when all is well, and does not finish the `interrupted` transaction: what is left of
    /// it can be resolved again. Only where the database cannot be whole without that rest, it is
    /// installed, from what was downloaded.
    ///
    /// # Errors
    /// What cannot be mended.
    pub async fn recover(
        self,
        host: &HostAccess,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        match self {
            Self::Apt => apt::recover_dpkg(host, interrupted).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                rpm::recover_transaction(host, interrupted).await
            }
            Self::Pacman => pacman::recover_database(host, interrupted).await,
            // what was not finished was never the host's
            Self::TransactionalUpdate | Self::Image(_) => Ok(()),
        }
    }

    /// Returns the sorted names of the packages that an interrupted or failed installation has left
    /// partially installed. Changes nothing.
    ///
    /// # Errors
    /// Fails if the package database cannot be queried.
    pub async fn unclean_packages(self, host: &HostAccess) -> Result<Vec<String>> {
        match self {
            Self::Apt => apt::unclean_packages(host).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => rpm::unclean_packages(host).await,
            Self::Pacman => Ok(pacman::unclean_packages(host)),
            // An incomplete update never becomes the running system.
            Self::TransactionalUpdate | Self::Image(_) => Ok(Vec::new()),
        }
    }

    /// All that is installed, as far as its names can be bans.
    ///
    /// # Errors
    /// When the package manager fails.
    pub async fn installed(self, host: &HostAccess) -> Result<BTreeSet<PackageName>> {
        match self {
            Self::Apt => apt::installed_packages(host).await,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => {
                rpm::installed_packages(host).await
            }
            Self::Pacman => pacman::installed_packages(host).await,
            Self::TransactionalUpdate => transactional_update::installed_packages(host).await,
            Self::Image(updater) => updater.installed(host).await,
        }
    }

    /// Has the next boot start the system that the host had before its last update.
    ///
    /// # Errors
    /// When the tool fails; of kind Refused where the host does not keep it.
    pub async fn roll_back(self, host: &HostAccess) -> Result<()> {
        match self {
            Self::TransactionalUpdate => transactional_update::roll_back(host).await,
            Self::Image(updater) => updater.roll_back(host).await,
            _ => Err(Error::refused(
                "cannot roll back: this host does not use an image-based OS or \
                 transactional-update",
            )),
        }
    }
}

fn transaction_difference(decided: &PackageTransaction, now: &PackageTransaction) -> String {
    let (was, is) = (describe_changes(decided), describe_changes(now));
    let parts: Vec<String> = [
        describe_surplus("would also", &is, &was),
        describe_surplus("would no longer", &was, &is),
    ]
    .into_iter()
    .flatten()
    .collect();
    format!(
        "the package transaction changed after the update was planned: the package manager {}",
        parts.join(", and ")
    )
}

/// All changes and removals of a transaction, in words.
fn describe_changes(transaction: &PackageTransaction) -> BTreeSet<String> {
    let removed = transaction.removed.iter().map(|r| format!("remove {r}"));
    transaction
        .changes
        .iter()
        .map(describe_change)
        .chain(removed)
        .collect()
}

/// One change, in words.
fn describe_change(change: &crate::PackageChange) -> String {
    match &change.from {
        Some(from) => format!("upgrade {from} to {}", change.to),
        None => format!("install {}", change.to),
    }
}

/// List of what `a` has and `b` has not, after the word `what`; None if there is nothing.
fn describe_surplus(what: &str, a: &BTreeSet<String>, b: &BTreeSet<String>) -> Option<String> {
    let all: Vec<_> = a.difference(b).cloned().collect();
    (!all.is_empty()).then(|| format!("{what} {}", all.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PackageChange;

    #[test]
    fn says_what_is_different() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        let mut decided = PackageTransaction {
            wanted: [name("bash=2-1")].into(),
            ..PackageTransaction::default()
        };
        decided.changes.insert(PackageChange {
            from: Some(name("bash=1-1")),
            to: name("bash=2-1"),
        });
        let mut now = decided.clone();
        now.changes.insert(PackageChange {
            from: None,
            to: name("more=1-1"),
        });
        now.removed.insert(name("less=1-1"));
        insta::assert_snapshot!(transaction_difference(&decided, &now), @"the package transaction changed after the update was planned: the package manager would also install more=1-1, remove less=1-1");
    }
}
