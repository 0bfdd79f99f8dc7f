//! The part of a package manager's interface that rollbacks need.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use system::{Error, Machine, Result};
use updates_api::PackageId;

use crate::PackageTransaction;

/// A map from the path of a configuration file to the name of its package.
pub type ConfigFiles = BTreeMap<String, String>;

/// A map from the name of a package to the paths of its files and directories.
pub type PackageFiles = BTreeMap<String, Vec<String>>;

/// The parts of a host's configuration that a downgrade alone does not restore.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostConfig {
    pub files: ConfigFiles,
    /// The content of the file that selects the trusted CAs.
    pub trusted_certificates: Option<String>,
    /// The CAs that an administrator had disabled when the rollback started.
    pub distrusted_certificates: BTreeSet<String>,
}

/// One attempt to undo an update.
#[derive(Debug, Clone, Copy)]
pub struct Downgrade<'a> {
    /// The previous builds to install, and the added builds to remove.
    pub changes: &'a PackageTransaction,
    pub update: &'a PackageTransaction,
    /// The result of [`Downgrader::host_config`] before the update.
    pub config: &'a HostConfig,
    /// True if an earlier attempt has failed or was interrupted.
    pub is_resumed: bool,
}

/// Obtains the files of installed builds, and installs such files without a repository.
///
/// The file of a build is at [`stored_path`](crate::rollback::stored_path). Every method fails if the tool
/// fails.
#[async_trait(?Send)]
pub trait Downgrader {
    /// Returns the download size in bytes of each of the `builds` that a repository offers.
    async fn offered_sizes(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, u64>>;

    /// Downloads the installed `builds` into the existing `directory`, or into its subdirectories.
    async fn download_installed(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<()>;

    /// Selects the file of each of the `builds` from `files`, by the file name.
    async fn match_files(
        &self,
        host: &Machine,
        files: Vec<PathBuf>,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, PathBuf>>;

    /// Returns true if `file` is an intact package of the installed `build`.
    async fn is_original(&self, host: &Machine, build: &PackageId, file: &Path) -> Result<bool>;

    /// Returns the builds that are at least partially installed.
    async fn present_builds(&self, host: &Machine) -> Result<BTreeSet<PackageId>>;

    /// Returns `Refused` if `changes` would affect a held package, or would break another package.
    /// Changes nothing.
    async fn check(&self, host: &Machine, changes: &PackageTransaction) -> Result<()>;

    /// Makes changes that have passed [`Self::check`], also if packages are partially installed.
    async fn apply(&self, host: &Machine, downgrade: Downgrade<'_>) -> Result<()>;

    /// Returns the paths of the installed packages with the `names`.
    async fn installed_files(
        &self,
        _host: &Machine,
        _names: &BTreeSet<&str>,
    ) -> Result<PackageFiles> {
        Ok(PackageFiles::new())
    }

    /// Returns the `updates` of installed packages that come from outside the distribution. Returns
    /// nothing if no fact identifies the packages of the distribution.
    async fn vendor_builds(
        &self,
        _host: &Machine,
        _updates: &BTreeSet<PackageId>,
    ) -> Result<BTreeSet<PackageId>> {
        Ok(BTreeSet::new())
    }

    /// Returns the configuration that [`Self::apply`] restores.
    async fn host_config(&self, _host: &Machine) -> Result<HostConfig> {
        Ok(HostConfig::default())
    }

    /// Adds the administrator's changes since the update to `config`, before an attempt to apply
    /// `changes`.
    fn update_config(
        &self,
        _host: &Machine,
        _changes: &PackageTransaction,
        _config: &mut HostConfig,
    ) -> Result<()> {
        Ok(())
    }

    fn can_rebuild(&self) -> bool {
        false
    }

    /// Builds the package file of the installed `build` from the files on the host, and returns its
    /// path in the existing `directory`. `successor` is the file of the version that replaces `build`.
    async fn rebuild(
        &self,
        _host: &Machine,
        build: &PackageId,
        _successor: Option<&Path>,
        _directory: &str,
    ) -> Result<PathBuf> {
        Err(Error::refused(format!(
            "cannot rebuild {build} with this package manager"
        )))
    }

    /// Returns true if an update leaves `build` installed next to the new build.
    fn keeps_installed(&self, _build: &PackageId) -> bool {
        false
    }
}
