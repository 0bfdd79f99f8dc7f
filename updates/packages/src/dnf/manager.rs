//! The implementation of [`PackageManager`] for dnf and yum.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use system::{Context as _, Machine, Result};
use updates_api::api::{AvailableUpdate, FixBuilds, PackageSelection, SecurityFix};
use updates_api::{CveId, FoundUpdate, PackageId};

use super::automatic::AutomaticPolicy;
use super::{Dnf, listing, reboot};
use crate::rpm::catalog::{Builds, Catalog};
use crate::rpm::frontend::{Frontend, Policy};
use crate::{
    AvailableUpgrades, CacheDirectory, Downgrader, DryRun, EffectsByBuild, PackageManager,
    PackageTransaction, RebootStatus, UnreachableRepository, UpdaterPolicy, rpm,
};

#[async_trait(?Send)]
impl PackageManager for Dnf {
    fn name(&self) -> &'static str {
        match self {
            Self::Yum => "yum",
            Self::V4 => "dnf4",
            Self::V5 => "dnf5",
        }
    }

    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>> {
        super::refresh_repositories(*self, host).await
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
        super::dry_run(*self, host, requested).await
    }

    async fn download_size(&self, host: &Machine, transaction: &PackageTransaction) -> Result<u64> {
        rpm::listing::download_size(self, host, transaction).await
    }

    async fn download_packages(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        super::download_packages(*self, host, requested).await
    }

    async fn install_packages(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        super::install_transaction(*self, host, transaction).await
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
        rpm::recover_transaction(host, interrupted).await
    }

    fn held_lock(&self, host: &Machine) -> Result<Option<&'static str>> {
        rpm::held_lock(host)
    }

    async fn cache_directories(&self, _host: &Machine) -> Result<Vec<CacheDirectory>> {
        Ok(rpm::cache_at(match self {
            Self::Yum => "/var/cache/yum",
            Self::V4 => "/var/cache/dnf",
            Self::V5 => "/var/cache/libdnf5",
        }))
    }

    fn parse_file_name(&self, file: &str) -> Option<(String, String)> {
        rpm::parse_file_name(file)
    }

    fn downgrader(&self) -> Option<&dyn Downgrader> {
        match self {
            Self::Yum => None,
            Self::V4 | Self::V5 => Some(self),
        }
    }

    async fn updater_policy(&self, host: &Machine) -> Result<Option<UpdaterPolicy>> {
        Ok(AutomaticPolicy::of_host(*self, host)?.map(AutomaticPolicy::describe))
    }

    async fn successors(&self, host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
        super::list_successors(*self, host, &rpm::installed_packages(host).await?).await
    }

    async fn reboot_status(&self, host: &Machine) -> Result<Option<RebootStatus>> {
        reboot::status(*self, host).await.map(Some)
    }

    async fn manual_command(
        &self,
        host: &Machine,
        _available: &[AvailableUpdate<PackageId>],
    ) -> Result<Option<String>> {
        let mut words = vec![match self {
            Self::Yum => "yum update --security".to_owned(),
            Self::V4 | Self::V5 => "dnf upgrade --security".to_owned(),
        }];
        for option in self.policy(host)?.options {
            // Quotes around only the list keep a simple option readable.
            let (name, list) = option.rsplit_once('=').unwrap_or((option.as_str(), ""));
            let list =
                shlex::try_quote(list).context("invalid list in dnf-automatic's settings")?;
            words.push(format!("{name}={list}"));
        }
        Ok(Some(words.join(" ")))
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

impl Frontend for Dnf {
    fn policy(&self, host: &Machine) -> Result<Policy> {
        let policy = AutomaticPolicy::of_host(*self, host)?.unwrap_or_default();
        Ok(Policy {
            security_only: policy.security_only,
            options: policy.options(),
        })
    }

    async fn fill_catalog(
        &self,
        host: &Machine,
        policy: &Policy,
        catalog: &mut Catalog,
    ) -> Result<Option<PackageTransaction>> {
        listing::fill_catalog(*self, host, policy, catalog).await
    }

    async fn providers(
        &self,
        host: &Machine,
        policy: &Policy,
        names: &BTreeSet<String>,
    ) -> Result<Builds> {
        listing::providers(*self, host, policy, names).await
    }

    async fn has_advisories(&self, host: &Machine, names: &BTreeSet<&str>) -> Result<bool> {
        listing::has_advisories(*self, host, names).await
    }

    async fn fixed_builds(
        &self,
        host: &Machine,
        cve: &CveId,
        _installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        listing::fixed_builds(*self, host, cve).await
    }

    fn redownload_command(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<Vec<String>> {
        let mut argv = super::redownload_command(*self, host, directory)?;
        argv.extend(builds.iter().map(rpm::with_epoch));
        Ok(argv)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_manual_command_keeps_the_exclusions_of_dnf_automatic() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let command = async || Dnf::V4.manual_command(&host, &[]).await.unwrap().unwrap();

        host.fs.create_dir_all("/etc/dnf").unwrap();
        let config = "[base]\nexclude = kernel* nvidia-*\nincludepkgs = bash\n";
        host.fs.write("/etc/dnf/automatic.conf", config).unwrap();
        assert_eq!(command().await, "dnf upgrade --security");

        let wants = "/etc/systemd/system/timers.target.wants";
        host.fs.create_dir_all(wants).unwrap();
        let link = format!("{wants}/dnf-automatic.timer");
        host.fs.symlink("/timer", link).unwrap();
        assert_eq!(
            command().await,
            "dnf upgrade --security --exclude='kernel*,nvidia-*' --setopt=includepkgs=bash"
        );
    }
}
