//! The implementation of [`PackageManager`] for pacman.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use system::{Machine, Result};
use updates_api::PackageId;
use updates_api::api::{PackageSelection, SecurityFix};

use super::{LOCK, Pacman, listing};
use crate::fix_sources::KernelPackages;
use crate::output::{check_output, query_owners, split_build};
use crate::prepare::locks::is_open;
use crate::{
    AvailableUpgrades, CacheDirectory, DryRun, EffectsByBuild, PackageManager, PackageTransaction,
    UnreachableRepository,
};

#[async_trait(?Send)]
impl PackageManager for Pacman {
    fn name(&self) -> &'static str {
        "pacman"
    }

    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>> {
        super::refresh_repositories(host).await?;
        Ok(Vec::new())
    }

    async fn available(
        &self,
        host: &Machine,
        selection: &PackageSelection,
        _known_fixes: &[(PackageId, SecurityFix)],
    ) -> Result<AvailableUpgrades> {
        let mut found = listing::available(host, selection).await?;
        let kernel = KernelPackages::of_host(self, host, &self.installed(host).await?).await?;
        listing::mark_kernel_fixes(&mut found, &kernel);
        found
            .unreachable
            .extend(kernel.missing_source(host, !kernel.builds.is_empty())?);
        found.unclassified = true;
        Ok(found)
    }

    async fn installed(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        super::installed_packages(host).await
    }

    async fn source_names(&self, host: &Machine) -> Result<BTreeMap<String, String>> {
        super::sources::source_names(host)
    }

    async fn owners(
        &self,
        host: &Machine,
        paths: &BTreeSet<&str>,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        query_owners(host, &["pacman", "-Qoq"], paths, installed).await
    }

    async fn dry_run(&self, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
        super::dry_run(host, requested).await
    }

    async fn download_size(&self, host: &Machine, transaction: &PackageTransaction) -> Result<u64> {
        listing::download_size(host, transaction).await
    }

    async fn download_packages(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        super::download_packages(host, requested).await
    }

    async fn install_packages(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        super::install_transaction(host, transaction).await
    }

    async fn installed_effects(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<EffectsByBuild> {
        super::effects::of_installed(host, builds)
    }

    async fn downloaded_effects(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        let caches = self.cache_directories(host).await?;
        super::effects::of_downloaded(host, transaction, &caches).await
    }

    async fn audit(&self, host: &Machine) -> Result<Vec<String>> {
        super::unclean_packages(host)
    }

    async fn failed_scripts(&self, host: &Machine) -> Result<Vec<PackageId>> {
        super::scripts::failed_builds(host).await
    }

    async fn recover(
        &self,
        host: &Machine,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        super::recover_database(host, interrupted).await
    }

    fn held_lock(&self, host: &Machine) -> Result<Option<&'static str>> {
        Ok(is_open(host, LOCK)?.then_some(LOCK))
    }

    async fn cache_directories(&self, host: &Machine) -> Result<Vec<CacheDirectory>> {
        let out = host.run_monitored(&["pacman-conf", "CacheDir"]).await?;
        check_output("locate the package cache", &out)?;

        // pacman downloads into the first directory.
        Ok(out
            .stdout
            .lines()
            .take(1)
            .map(str::to_owned)
            .map(|path| CacheDirectory { path, depth: 0 })
            .collect())
    }

    fn parse_file_name(&self, file: &str) -> Option<(String, String)> {
        let (build, _arch) = file.split_once(".pkg.tar")?.0.rsplit_once('-')?;
        split_build(build)
    }

    async fn successors(&self, host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
        super::list_successors(host).await
    }

    fn supports_partial_upgrades(&self) -> bool {
        false
    }

    async fn omitted_upgrades(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<Vec<String>> {
        super::omitted_upgrades(host, requested).await
    }

    fn replaces_running_kernel(&self) -> bool {
        true
    }
}
