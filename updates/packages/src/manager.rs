//! The interface that each package manager implements.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use system::{Error, Machine, Result};
use updates_api::api::{AvailableUpdate, FixBuilds, PackageSelection, SecurityFix};
use updates_api::{CveId, FoundUpdate, PackageId};

use crate::{
    AvailableUpgrades, Downgrader, DryRun, EffectsByBuild, PackageTransaction, RebootStatus,
    UnreachableRepository, UpdaterPolicy,
};

/// A directory into which a package manager downloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheDirectory {
    /// The absolute path on the host.
    pub path: String,
    /// The number of levels of subdirectories that can contain package files.
    pub depth: u8,
}

/// The starting point of the search for the packages that a failed download can still provide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DownloadRetry {
    /// The builds whose download is known to have failed.
    pub missing: BTreeSet<PackageId>,
    /// The builds to request again.
    pub requested: BTreeSet<PackageId>,
}

/// The queries and commands of a tool that installs updates, such as apt.
///
/// An implementation only translates between smartup and its tool. The operations on
/// `dyn PackageManager`, such as `download_allowed` and `install`, add the checks that all tools
/// share. Each provided method describes a tool without the feature.
///
/// Only [`Self::refresh`] and [`Self::available`] change the repository metadata, so the result of a
/// dry run remains valid until the next refresh. Every method fails if the tool fails, and only the
/// downloads of changelogs have a timeout. A future can be dropped at any point, which kills the tool.
#[async_trait(?Send)]
pub trait PackageManager {
    /// Returns the name of the tool, for example `apt` or `dnf5`.
    fn name(&self) -> &'static str;

    /// Refreshes the repository metadata, and returns the unreachable repositories. Fails if no
    /// repository is reachable, or if the tool cannot continue without one of the repositories.
    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>>;

    /// Refreshes the repository metadata, and lists the installable and the blocked builds that the
    /// host lacks. `selection` overrides the [policy of the host's updater](Self::updater_policy).
    ///
    /// `known_fixes` has the security builds of earlier checks. A build that includes such a fix is
    /// listed as a fix, even if no repository marks the fix anymore.
    async fn available(
        &self,
        host: &Machine,
        selection: &PackageSelection,
        known_fixes: &[(PackageId, SecurityFix)],
    ) -> Result<AvailableUpgrades>;

    /// Returns all installed builds, except for builds whose names cannot be expressed as a ban.
    async fn installed(&self, host: &Machine) -> Result<BTreeSet<PackageId>>;

    /// Returns the `installed` builds that contain any of the `paths`. Ignores a path without an
    /// owner.
    async fn owners(
        &self,
        host: &Machine,
        paths: &BTreeSet<&str>,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>>;

    /// Simulates the installation of exactly the `requested` builds and of their dependencies.
    async fn dry_run(&self, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun>;

    /// Returns the size in bytes of the download of a transaction. May omit the cached files.
    async fn download_size(&self, host: &Machine, transaction: &PackageTransaction) -> Result<u64>;

    /// Downloads the `requested` builds and their dependencies into the cache.
    async fn download_packages(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()>;

    /// Installs a downloaded transaction that a dry run has just returned. Fails if a package script
    /// fails, even if the tool ignores the failure.
    async fn install_packages(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()>;

    /// Returns the sorted names of the partially installed packages. Changes nothing.
    async fn audit(&self, host: &Machine) -> Result<Vec<String>>;

    /// Repairs the package database after a killed tool or a host crash. The repair covers stale
    /// locks and duplicate, missing or unconfigured packages. Does nothing if the database is
    /// consistent.
    ///
    /// The remainder of the `interrupted` transaction is normally not installed, and can be
    /// resolved again. If the database cannot become consistent without the remainder, the
    /// remainder is installed from the downloaded packages.
    async fn recover(&self, host: &Machine, interrupted: Option<&PackageTransaction>)
    -> Result<()>;

    /// Returns the path of a lock that another process holds while changing packages, if any.
    fn held_lock(&self, host: &Machine) -> Result<Option<&'static str>>;

    async fn cache_directories(&self, host: &Machine) -> Result<Vec<CacheDirectory>>;

    /// Returns the package name and the version in the name of a cached file. Signatures and failed
    /// downloads also count. Returns `None` for any other file.
    fn parse_file_name(&self, file: &str) -> Option<(String, String)>;

    /// Returns the commands for rollbacks, or `None` if smartup cannot roll back with this tool.
    fn downgrader(&self) -> Option<&dyn Downgrader> {
        None
    }

    /// Returns the policy of the tool's automatic updater, or `None` if the administrator has not
    /// enabled that updater. The result is the same after smartup has suspended the updater.
    async fn updater_policy(&self, _host: &Machine) -> Result<Option<UpdaterPolicy>> {
        Ok(None)
    }

    /// Returns a map from each obsoleting build to the replaced installed build, which has a
    /// different name.
    async fn successors(&self, _host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
        Ok(BTreeMap::new())
    }

    /// Returns false if all available upgrades must be installed together.
    fn supports_partial_upgrades(&self) -> bool {
        true
    }

    /// Returns the available upgrades that `requested` omits, but must not omit.
    async fn omitted_upgrades(
        &self,
        _host: &Machine,
        _requested: &BTreeSet<PackageId>,
    ) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns the builds among `new_packages` that `requested` needs, and that the tool selects only
    /// if the request names them.
    async fn new_dependencies(
        &self,
        _host: &Machine,
        _requested: &BTreeSet<PackageId>,
        _new_packages: &BTreeSet<PackageId>,
    ) -> Result<BTreeSet<PackageId>> {
        Ok(BTreeSet::new())
    }

    /// Returns the builds that the tool lists as installed, although their post-install script failed
    /// in an installation by smartup. A reinstallation clears that state.
    async fn failed_scripts(&self, _host: &Machine) -> Result<Vec<PackageId>> {
        Ok(Vec::new())
    }

    /// Ensures that an earlier interruption cannot make the installation of `requested` fail. Returns
    /// `Refused` if the host needs a manual repair.
    async fn ensure_consistent(
        &self,
        host: &Machine,
        _requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        self.recover(host, None).await
    }

    /// Returns what is known after the download of a transaction has failed with `error`.
    async fn download_retry(
        &self,
        _host: &Machine,
        failed: &PackageTransaction,
        _error: &Error,
    ) -> Result<DownloadRetry> {
        Ok(DownloadRetry {
            missing: BTreeSet::new(),
            requested: failed.wanted.clone(),
        })
    }

    /// Returns the releases of the kernels that [`Self::install_packages`] removes first.
    async fn removable_kernels(&self, _host: &Machine) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Returns true if a kernel update deletes the files of the running kernel.
    fn replaces_running_kernel(&self) -> bool {
        false
    }

    /// Returns the tool's own verdict on whether the host requires a reboot, if the tool has one.
    async fn reboot_status(&self, _host: &Machine) -> Result<Option<RebootStatus>> {
        Ok(None)
    }

    /// Returns the name of the source package for the name of each package that is at least
    /// partially installed, or nothing if the tool does not know the source packages.
    async fn source_names(&self, _host: &Machine) -> Result<BTreeMap<String, String>> {
        Ok(BTreeMap::new())
    }

    /// Returns the effects of the files and scripts of the installed `builds`.
    async fn installed_effects(
        &self,
        _host: &Machine,
        _builds: &BTreeSet<PackageId>,
    ) -> Result<EffectsByBuild> {
        Ok(EffectsByBuild::new())
    }

    /// Returns the effects of the new builds of a downloaded transaction, except for known kernels.
    async fn downloaded_effects(
        &self,
        _host: &Machine,
        _transaction: &PackageTransaction,
    ) -> Result<EffectsByBuild> {
        Ok(EffectsByBuild::new())
    }

    /// Returns the command with which an administrator installs the security fixes without smartup,
    /// or `None` if the tool does not know which updates are fixes. The command keeps to the
    /// [policy of the host's updater](Self::updater_policy), which allows the `available` updates.
    async fn manual_command(
        &self,
        _host: &Machine,
        _available: &[AvailableUpdate<PackageId>],
    ) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns the builds that fix each of the `cves`. `listed` has the updates that the host lacks.
    async fn look_up_cves(
        &self,
        _host: &Machine,
        _cves: &[CveId],
        _listed: &[&FoundUpdate<PackageId>],
        _installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<FixBuilds>> {
        Err(Error::failed(
            "the package manager of the host has no CVE data; use --package",
        ))
    }
}
