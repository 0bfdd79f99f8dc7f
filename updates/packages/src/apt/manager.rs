//! The implementation of [`PackageManager`] for apt.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use system::{Error, ErrorKind, Machine, Result};
use updates_api::api::{AvailableUpdate, FixBuilds, PackageSelection, SecurityFix};
use updates_api::{CveId, FoundUpdate, PackageId};

use super::{
    Apt, LISTS_LOCK, changelogs, files, kernels, listing, policy, query, refresh, triggers,
};
use crate::output::query_owners;
use crate::prepare::cache::cached_paths;
use crate::prepare::locks::first_locked;
use crate::{
    AvailableUpgrades, CacheDirectory, Downgrader, DownloadRetry, DryRun, EffectsByBuild,
    PackageManager, PackageTransaction, UnreachableRepository, UpdaterPolicy,
};

const LOCKS: [&str; 4] = [
    "/var/lib/dpkg/lock-frontend",
    "/var/lib/dpkg/lock",
    "/var/cache/apt/archives/lock",
    LISTS_LOCK,
];

#[async_trait(?Send)]
impl PackageManager for Apt {
    fn name(&self) -> &'static str {
        "apt"
    }

    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>> {
        refresh::refresh_repositories(host).await
    }

    async fn available(
        &self,
        host: &Machine,
        selection: &PackageSelection,
        known_fixes: &[(PackageId, SecurityFix)],
    ) -> Result<AvailableUpgrades> {
        listing::available(host, selection, known_fixes).await
    }

    async fn installed(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        super::installed_packages(host).await
    }

    async fn owners(
        &self,
        host: &Machine,
        paths: &BTreeSet<&str>,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        // dpkg-query prints `NAME[:ARCH], NAME[:ARCH]: PATH`.
        query_owners(host, &["dpkg-query", "--search"], paths, installed).await
    }

    async fn dry_run(&self, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
        super::dry_run(host, requested).await
    }

    async fn download_size(&self, host: &Machine, transaction: &PackageTransaction) -> Result<u64> {
        super::download_size(host, &transaction.wanted).await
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
        // apt marks old kernels as no longer needed, but does not remove them.
        if let Err(e) = kernels::remove_kernels(host, &kernels::old_kernels(host).await).await {
            tracing::warn!("{}", e.chain());
        }
        super::install_transaction(host, transaction).await
    }

    async fn audit(&self, host: &Machine) -> Result<Vec<String>> {
        super::unclean_packages(host).await
    }

    async fn recover(
        &self,
        host: &Machine,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        super::recover_dpkg(host, interrupted).await
    }

    fn held_lock(&self, host: &Machine) -> Result<Option<&'static str>> {
        first_locked(host, &LOCKS)
    }

    async fn cache_directories(&self, host: &Machine) -> Result<Vec<CacheDirectory>> {
        let directory = super::cache_directory(host).await?;
        let paths = [directory.clone(), format!("{directory}partial")];
        Ok(paths.map(|path| CacheDirectory { path, depth: 0 }).into())
    }

    fn parse_file_name(&self, file: &str) -> Option<(String, String)> {
        let mut parts = file
            .trim_end_matches(".FAILED")
            .strip_suffix(".deb")?
            .split('_');
        Some((parts.next()?.to_owned(), parts.next()?.replace("%3a", ":")))
    }

    fn downgrader(&self) -> Option<&dyn Downgrader> {
        Some(self)
    }

    async fn updater_policy(&self, host: &Machine) -> Result<Option<UpdaterPolicy>> {
        policy::updater_policy(host).await
    }

    async fn new_dependencies(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
        new_packages: &BTreeSet<PackageId>,
    ) -> Result<BTreeSet<PackageId>> {
        // apt takes the candidate of a new dependency, unless the request names another version.
        super::new_dependencies(host, requested, new_packages).await
    }

    async fn ensure_consistent(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        // apt would configure an unrelated package along with the update, and any failure would be
        // attributed to the update.
        let requested: BTreeSet<_> = requested.iter().map(PackageId::name).collect();
        let mut partial = <dyn PackageManager>::unclean_packages(self, host).await?;
        partial.retain(|name| !requested.contains(name.as_str()));
        if partial.is_empty() {
            return Ok(());
        }

        Err(Error::refused(format!(
            "partially installed packages require manual repair: {}",
            partial.join(", ")
        ))
        .hint(
            "on the node: (1) list the affected packages with `dpkg --audit`, (2) run `dpkg \
             --configure -a`, (3) run `apt-get -f install`",
        ))
    }

    async fn download_retry(
        &self,
        host: &Machine,
        failed: &PackageTransaction,
        error: &Error,
    ) -> Result<DownloadRetry> {
        // apt continues after a failed file, so its cache shows the failures.
        let missing = if error.kind == ErrorKind::Failed {
            super::uncached_builds(host, failed).await?
        } else {
            BTreeSet::new()
        };

        // A request names a new package only to select the version of a dependency.
        let added = failed.changes.iter().filter(|change| change.from.is_none());
        let new_packages = added.map(|change| change.to.clone()).collect();
        let requested = &(&failed.wanted - &missing) - &new_packages;
        Ok(DownloadRetry { missing, requested })
    }

    async fn removable_kernels(&self, host: &Machine) -> BTreeSet<String> {
        kernels::old_kernels(host).await.releases
    }

    async fn source_names(&self, host: &Machine) -> Result<BTreeMap<String, String>> {
        let format = ["${Package} ${source:Package}\\n"];
        let command = ["dpkg-query", "-W", "-f"];
        let output = query(host, "list installed packages", &command, format).await?;

        Ok(output
            .lines()
            .filter_map(|line| line.split_once(' '))
            .map(|(name, source)| (name.to_owned(), source.to_owned()))
            .collect())
    }

    async fn installed_effects(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<EffectsByBuild> {
        triggers::installed_effects(host, builds).await
    }

    async fn downloaded_effects(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        let builds = transaction.examined_builds().cloned().collect();
        let mut files = cached_paths(self, self, host, &builds).await?;
        if files.len() < builds.len() {
            files.extend(files::in_local_repositories(host, &transaction.wanted).await?);
        }
        triggers::downloaded_effects(host, &builds, &files).await
    }

    async fn manual_command(
        &self,
        host: &Machine,
        available: &[AvailableUpdate<PackageId>],
    ) -> Result<Option<String>> {
        policy::manual_command(host, available).await.map(Some)
    }

    async fn look_up_cves(
        &self,
        host: &Machine,
        cves: &[CveId],
        listed: &[&FoundUpdate<PackageId>],
        _installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<FixBuilds>> {
        changelogs::look_up(host, cves, listed).await
    }
}
