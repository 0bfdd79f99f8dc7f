//! Resolves, downloads and installs a transaction with any [`PackageManager`].

use std::collections::BTreeSet;

use system::{Error, Machine, Result};
use updates_api::api::BootCheck;
use updates_api::{BannedPackages, PackageId};

use crate::download_space::check_cache_space;
use crate::reboot::boot_checks;
use crate::reboot::loaded_files::LoadedFiles;
use crate::resolve::{ResolvedUpdate, resolve_requested};
use crate::{EffectsByBuild, PackageManager, PackageTransaction};

impl dyn PackageManager + '_ {
    /// Resolves the exact transaction for the largest part of `requested` that can be installed
    /// without any banned package. Does not change the host or contact a repository. Packages that
    /// cannot be installed are reported as excluded.
    ///
    /// # Errors
    /// Fails if the package manager fails.
    pub async fn resolve(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
        bans: &BannedPackages<'_>,
    ) -> Result<ResolvedUpdate> {
        resolve_requested(requested, bans, async |subset| {
            self.dry_run(host, subset).await
        })
        .await
    }

    /// Refuses unless the file system of `/var/cache` has room for the download and a reserve of
    /// 5% plus 512 MiB.
    ///
    /// # Errors
    /// Returns `Refused` if the space is insufficient, and `Failed` if the package manager fails or
    /// the free space is unknown.
    pub async fn check_download_space(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let size = self.download_size(host, transaction).await?;
        check_cache_space(host, size)
    }

    /// Downloads all packages of a transaction into the cache of the package manager.
    ///
    /// # Errors
    /// Fails if the package manager or a repository fails, or if the disk is full. Returns
    /// `Refused` if a boot check other than `skipped_checks` fails, for example because `/boot` is
    /// too full.
    pub async fn download(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
        skipped_checks: &[BootCheck],
    ) -> Result<()> {
        let removable = async || self.removable_kernels(host).await;
        boot_checks::before_installation(host, transaction, skipped_checks, removable).await?;
        self.download_packages(host, &transaction.wanted).await?;

        let removable = async || self.removable_kernels(host).await;
        let effects = async || self.effects(host, transaction).await;
        boot_checks::after_download(host, skipped_checks, effects, removable).await
    }

    /// Returns the effects of the old and the new builds of a downloaded transaction, except for
    /// known kernels.
    ///
    /// # Errors
    /// Fails if a package cannot be read.
    pub async fn effects(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        let mut effects = self.replaced_effects(host, transaction).await?;
        effects.extend(self.downloaded_effects(host, transaction).await?);
        Ok(effects)
    }

    /// Returns the effects of the installed builds that a transaction replaces, except for known kernels.
    /// Decompresses no package.
    pub async fn replaced_effects(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        let replaced = transaction.changes.iter().filter_map(|c| c.from.clone());
        let replaced = replaced.filter(|build| !build.is_kernel()).collect();
        self.installed_effects(host, &replaced).await
    }

    /// Installs exactly the given transaction from the downloaded packages. Requests a reboot if
    /// the microcode or the modules of the running kernel change, also after a failure.
    ///
    /// # Errors
    /// Returns `Refused` and changes nothing if a new dry run fails or yields a different
    /// transaction. Returns `Failed` if the package manager or a package script fails, if a new
    /// build is missing afterwards, or if a replaced build is still installed.
    pub async fn install(&self, host: &Machine, transaction: &PackageTransaction) -> Result<()> {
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

        let loaded = LoadedFiles::before_change(host)?;
        let result = self.install_packages(host, transaction).await;
        let requested = loaded
            .request_reboot_if_changed(host, self, transaction)
            .await;
        result.and(requested)?;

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

    /// Returns the sorted names of the packages that an interrupted or failed installation has left
    /// partially installed. Waits for an installation that is in progress. Changes nothing.
    ///
    /// # Errors
    /// Fails if the package database cannot be queried.
    pub async fn unclean_packages(&self, host: &Machine) -> Result<Vec<String>> {
        if self.audit(host).await?.is_empty() {
            return Ok(Vec::new());
        }
        self.wait_until_idle(host).await?;
        self.audit(host).await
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
        let name = |text: &str| text.parse::<PackageId>().unwrap();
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
