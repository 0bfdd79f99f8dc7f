//! Rolls back packages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use system::{Error, Machine, Result};
use updates_api::PackageId;
use updates_packages::rollback::stored_path;
use updates_packages::{Downgrade, Downgrader, PackageManager as _, PackageTransaction};

use super::database::{Database, file_name, file_size, write_file};
use super::manager::{ModelManager, known_revision};

#[async_trait(?Send)]
impl Downgrader for ModelManager {
    async fn offered_sizes(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, u64>> {
        let revision = known_revision(host)?;
        Ok(builds
            .iter()
            .filter(|build| self.repository.offers(revision, build))
            .map(|build| (build.clone(), file_size(build)))
            .collect())
    }

    async fn download_installed(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<()> {
        if self.repository.fails_old_builds() {
            return Err(Error::failed("cannot download: 503 Service Unavailable"));
        }

        for build in builds {
            self.download_file(host, build, directory).await?;
        }
        Ok(())
    }

    async fn match_files(
        &self,
        _host: &Machine,
        files: Vec<PathBuf>,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, PathBuf>> {
        let find = |build: &PackageId| {
            let name = file_name(build);
            let file = files.iter().find(|file| file.ends_with(&name))?;
            Some((build.clone(), file.clone()))
        };
        Ok(builds.iter().filter_map(find).collect())
    }

    async fn is_original(&self, host: &Machine, build: &PackageId, file: &Path) -> Result<bool> {
        Ok(host.fs.read_text(file)? == Some(build.to_string()))
    }

    fn can_rebuild(&self) -> bool {
        self.repository.allows_rebuilds()
    }

    async fn rebuild(
        &self,
        host: &Machine,
        build: &PackageId,
        _successor: Option<&Path>,
        directory: &str,
    ) -> Result<PathBuf> {
        if !self.installed(host).await?.contains(build) {
            return Err(Error::failed(format!("{build} is not installed")));
        }

        if self.repository.fails_old_builds() {
            return Err(Error::failed(format!("cannot read the files of {build}")));
        }

        let path = format!("{directory}/{}", file_name(build));
        write_file(host, &path, &build.to_string(), host.now())?;
        Ok(path.into())
    }

    async fn present_builds(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        Ok(Database::read(host)?.builds.into_values().collect())
    }

    async fn check(&self, host: &Machine, changes: &PackageTransaction) -> Result<()> {
        let mut after = Database::read(host)?;
        after
            .builds
            .retain(|_, build| !changes.removed.contains(build));
        let restored = changes
            .packages()
            .map(|build| (build.name().to_owned(), build.clone()));
        after.builds.extend(restored);

        match self.unmet_dependency(&after) {
            Some(problem) => Err(Error::refused(format!(
                "other packages need the new versions: {problem}"
            ))),
            None => Ok(()),
        }
    }

    async fn apply(&self, host: &Machine, downgrade: Downgrade<'_>) -> Result<()> {
        for build in downgrade.changes.packages() {
            self.unpack(host, &stored_path(build)).await?;
        }
        for build in &downgrade.changes.removed {
            self.remove(host, build).await?;
        }
        self.configure(host).await
    }
}
