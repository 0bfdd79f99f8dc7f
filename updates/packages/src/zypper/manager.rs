//! The implementation of [`PackageManager`] for zypper.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use system::{Machine, Result};
use updates_api::api::{AvailableUpdate, FixBuilds, PackageSelection, SecurityFix};
use updates_api::{CveId, FoundUpdate, PackageId};

use super::{Zypper, listing};
use crate::rpm::catalog::{Builds, Catalog};
use crate::rpm::frontend::{Frontend, Policy};
use crate::{
    AvailableUpgrades, CacheDirectory, Downgrader, DryRun, EffectsByBuild, PackageManager,
    PackageTransaction, RebootStatus, UnreachableRepository, rpm,
};

#[async_trait(?Send)]
impl PackageManager for Zypper {
    fn name(&self) -> &'static str {
        "zypper"
    }

    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>> {
        super::refresh_repositories(host).await
    }

    async fn available(
        &self,
        host: &Machine,
        selection: &PackageSelection,
        known_fixes: &[(PackageId, SecurityFix)],
    ) -> Result<AvailableUpgrades> {
        rpm::listing::available(self, host, selection, known_fixes).await
    }

    async fn installed(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        rpm::installed_packages(host).await
    }

    async fn source_names(&self, host: &Machine) -> Result<BTreeMap<String, String>> {
        rpm::source_names(host).await
    }

    async fn owners(
        &self,
        host: &Machine,
        paths: &BTreeSet<&str>,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        rpm::owners(host, paths, installed).await
    }

    async fn dry_run(&self, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
        super::dry_run(host, requested).await
    }

    async fn download_size(&self, host: &Machine, transaction: &PackageTransaction) -> Result<u64> {
        rpm::listing::download_size(self, host, transaction).await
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
        rpm::effects::of_installed(host, builds).await
    }

    async fn downloaded_effects(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        rpm::effects::of_downloaded(host, transaction).await
    }

    async fn audit(&self, host: &Machine) -> Result<Vec<String>> {
        rpm::unclean_packages(host).await
    }

    async fn failed_scripts(&self, host: &Machine) -> Result<Vec<PackageId>> {
        rpm::scripts::failed_builds(host).await
    }

    async fn recover(
        &self,
        host: &Machine,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        self.restore_marks(host).await?;
        rpm::recover_transaction(host, interrupted).await
    }

    fn held_lock(&self, host: &Machine) -> Result<Option<&'static str>> {
        rpm::held_lock(host)
    }

    async fn cache_directories(&self, _host: &Machine) -> Result<Vec<CacheDirectory>> {
        Ok(rpm::cache_at("/var/cache/zypp/packages"))
    }

    fn parse_file_name(&self, file: &str) -> Option<(String, String)> {
        rpm::parse_file_name(file)
    }

    fn downgrader(&self) -> Option<&dyn Downgrader> {
        Some(self)
    }

    async fn successors(&self, host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
        super::list_successors(host).await
    }

    async fn reboot_status(&self, host: &Machine) -> Result<Option<RebootStatus>> {
        super::reboot_status(host).await.map(Some)
    }

    async fn manual_command(
        &self,
        _host: &Machine,
        _available: &[AvailableUpdate<PackageId>],
    ) -> Result<Option<String>> {
        Ok(Some("zypper patch --category security".to_owned()))
    }

    async fn look_up_cves(
        &self,
        host: &Machine,
        cves: &[CveId],
        _listed: &[&FoundUpdate<PackageId>],
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<FixBuilds>> {
        rpm::advisories::look_up(self, host, cves, installed).await
    }
}

impl Frontend for Zypper {
    async fn fill_catalog(
        &self,
        host: &Machine,
        _policy: &Policy,
        catalog: &mut Catalog,
    ) -> Result<Option<PackageTransaction>> {
        listing::fill_catalog(host, catalog).await
    }

    async fn providers(
        &self,
        host: &Machine,
        _policy: &Policy,
        names: &BTreeSet<String>,
    ) -> Result<Builds> {
        listing::providers(host, names).await
    }

    async fn has_advisories(&self, host: &Machine, _names: &BTreeSet<&str>) -> Result<bool> {
        listing::has_advisories(host).await
    }

    async fn fixed_builds(
        &self,
        host: &Machine,
        cve: &CveId,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        listing::fixed_builds(host, cve, installed).await
    }

    fn redownload_command(
        &self,
        _host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<Vec<String>> {
        let mut argv =
            super::zypper_command(&["--no-refresh", "--pkg-cache-dir", directory, "download"]);
        argv.extend(builds.iter().map(super::capability));
        Ok(argv)
    }

    async fn restore_marks(&self, host: &Machine) -> Result<()> {
        super::restore_marks(host).await
    }
}
