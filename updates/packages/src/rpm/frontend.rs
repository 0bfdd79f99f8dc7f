//! The differences between the package managers on top of rpm.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::{CveId, PackageId};

use super::catalog::{Builds, Catalog};
use crate::{PackageManager, PackageTransaction};

/// The restrictions of the host's automatic updater. The default has no restrictions.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    pub security_only: bool,
    /// The command line options that hide the excluded packages.
    pub options: Vec<String>,
}

/// The queries from which the shared code lists updates, finds fixes and prepares rollbacks.
pub(crate) trait Frontend: PackageManager {
    /// Returns the restrictions of the tool's automatic updater.
    fn policy(&self, _host: &Machine) -> Result<Policy> {
        Ok(Policy::default())
    }

    /// Adds the updates, blocks and fixes to a catalog of installed builds. Returns the transaction
    /// of a full upgrade, or `None` if the tool refuses a full upgrade.
    async fn fill_catalog(
        &self,
        host: &Machine,
        policy: &Policy,
        catalog: &mut Catalog,
    ) -> Result<Option<PackageTransaction>>;

    /// Returns the offered builds that provide any of the capability names.
    async fn providers(
        &self,
        host: &Machine,
        policy: &Policy,
        names: &BTreeSet<String>,
    ) -> Result<Builds>;

    /// Returns true if a repository has an advisory, including one that is already installed. If the
    /// tool lists the packages of its advisories, only those with one of the `names` count.
    async fn has_advisories(&self, host: &Machine, names: &BTreeSet<&str>) -> Result<bool>;

    /// Returns the builds in the advisories for `cve`. May omit packages that are not `installed`.
    async fn fixed_builds(
        &self,
        host: &Machine,
        cve: &CveId,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>>;

    /// Builds the command that downloads the installed `builds` into `directory`.
    fn redownload_command(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<Vec<String>>;

    /// Restores the tool's own records after an interruption, before rpm changes packages directly.
    async fn restore_marks(&self, _host: &Machine) -> Result<()> {
        Ok(())
    }
}
