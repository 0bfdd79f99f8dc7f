//! Downloads, installs and repairs packages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use system::{Context as _, Error, Machine, Result};
use updates_api::PackageId;
use updates_api::api::{PackageSelection, SecurityFix};
use updates_packages::{
    AvailableUpgrades, CacheDirectory, Downgrader, DryRun, PackageManager, PackageTransaction,
    UnreachableRepository, request_reboot,
};

use super::database::{Database, file_name, file_size, touch, write_file};
use super::listing::Catalog;
use super::repository::{Build, Repository, Script};

/// The file with the revision of the repository at the last refresh.
const METADATA: &str = "/var/lib/apt/lists/revision";
const CACHE: &str = "/var/cache/apt/archives";
/// The duration of a refresh, of a download, of unpacking a package, and of a script.
const STEP_DURATION: Duration = Duration::from_secs(1);

type Hook = dyn Fn(&Machine) + Send + Sync;

/// The model of a package manager. The value has no state of a host, and runs no commands.
#[derive(Clone)]
pub struct ModelManager {
    pub(super) repository: Repository,
    on_change: Arc<Hook>,
}

impl ModelManager {
    /// Returns a package manager that uses `repository`. Calls `on_change` whenever a build has been
    /// unpacked on a host or has been removed.
    pub fn new(
        repository: Repository,
        on_change: impl Fn(&Machine) + Send + Sync + 'static,
    ) -> Self {
        Self {
            repository,
            on_change: Arc::new(on_change),
        }
    }

    /// Adds builds to a host as if its image had contained the builds. Runs no script, caches no
    /// file and publishes nothing.
    pub fn preinstall(&self, host: &Machine, builds: &[Build]) -> Result<()> {
        host.fs
            .create_dir_all(CACHE)
            .context("cannot create the cache")?;

        let mut database = Database::read(host)?;
        for build in builds {
            self.repository.register(build);
            write_kernel(host, build, Timestamp::UNIX_EPOCH)?;
            database
                .builds
                .insert(build.id.name().to_owned(), build.id.clone());
        }
        self.commit(host, &database)
    }

    fn commit(&self, host: &Machine, database: &Database) -> Result<()> {
        database.write(host)?;
        (self.on_change)(host);
        Ok(())
    }

    fn catalog(&self, host: &Machine) -> Result<Catalog> {
        Ok(Catalog {
            database: Database::read(host)?,
            offered: self.repository.offered(known_revision(host)?),
        })
    }

    pub(super) async fn download_file(
        &self,
        host: &Machine,
        build: &PackageId,
        directory: &str,
    ) -> Result<()> {
        step(host).await;

        let reason = match self.repository.revision() {
            None => "Connection refused",
            Some(revision) if !self.repository.offers(revision, build) => "404 Not Found",
            Some(_) => {
                let path = format!("{directory}/{}", file_name(build));
                return write_file(host, &path, &build.to_string(), host.now());
            }
        };
        Err(Error::failed(format!("cannot download {build}: {reason}")))
    }

    /// Replaces the files of a package with the content of the package file `path`.
    pub(super) async fn unpack(&self, host: &Machine, path: &str) -> Result<()> {
        step(host).await;
        let content = host
            .fs
            .read_to_string(path)
            .context(format!("cannot read {path}"))?;
        let id: PackageId = content.parse().context(format!("{path} is damaged"))?;

        let mut database = Database::read(host)?;
        write_kernel(host, &self.repository.build(&id), host.now())?;
        database.unconfigured.insert(id.name().to_owned());
        database.builds.insert(id.name().to_owned(), id);
        self.commit(host, &database)
    }

    pub(super) async fn remove(&self, host: &Machine, id: &PackageId) -> Result<()> {
        step(host).await;
        if let Some(release) = &self.repository.build(id).kernel {
            for path in kernel_files(release) {
                host.fs.remove_file(path)?;
            }
            host.fs
                .remove_empty_directory(format!("/lib/modules/{release}"))?;
            touch(host, "/boot")?;
        }

        let mut database = Database::read(host)?;
        database.builds.remove(id.name());
        database.unconfigured.remove(id.name());
        self.commit(host, &database)
    }

    /// Runs the scripts of all unconfigured packages, like `dpkg --configure -a`.
    pub(super) async fn configure(&self, host: &Machine) -> Result<()> {
        let mut database = Database::read(host)?;
        let mut failed = Vec::new();
        for name in database.unconfigured.clone() {
            step(host).await;
            if run_script(host, &self.repository.build(&database.builds[&name]))? {
                database.unconfigured.remove(&name);
                database.write(host)?;
            } else {
                failed.push(name);
            }
        }

        if failed.is_empty() {
            return Ok(());
        }
        Err(Error::failed(format!(
            "a package script failed: {}",
            failed.join(", ")
        )))
    }

    pub(super) fn unmet_dependency(&self, database: &Database) -> Option<String> {
        database.builds.values().find_map(|id| {
            let build = self.repository.build(id);
            let dependency = build.depends.iter().find(|d| !database.satisfies(d))?;
            Some(format!("{id} depends on {dependency}"))
        })
    }

    /// Returns the builds of the kernels other than the two newest, the running and the protected
    /// kernels.
    fn old_kernels(&self, host: &Machine) -> Result<Vec<Arc<Build>>> {
        let installed = Database::read(host)?.builds;
        let mut kernels: Vec<_> = installed
            .values()
            .map(|id| self.repository.build(id))
            .collect();
        kernels.retain(|build| build.kernel.is_some());
        kernels.sort_by(|a, b| a.id.cmp_version(&b.id));
        kernels.truncate(kernels.len().saturating_sub(2));

        if !kernels.is_empty() {
            let mut kept = updates_boot::kept_kernels(host)?;
            kept.push(host.kernel_release());
            kernels.retain(|build| {
                build
                    .kernel
                    .as_ref()
                    .is_some_and(|release| !kept.contains(release))
            });
        }
        Ok(kernels)
    }
}

async fn step(host: &Machine) {
    tokio::time::sleep(STEP_DURATION).await;
    host.record_progress();
}

pub(super) fn known_revision(host: &Machine) -> Result<u64> {
    Ok(host
        .fs
        .read_text(METADATA)?
        .map_or(0, |text| text.parse().unwrap()))
}

fn cache_path(build: &PackageId) -> String {
    format!("{CACHE}/{}", file_name(build))
}

/// Returns the paths of a kernel. `kernel` is a directory on a real host, but a copy of a simulated
/// host keeps only the times of files.
fn kernel_files(release: &str) -> [String; 3] {
    [
        format!("/lib/modules/{release}/kernel"),
        format!("/boot/initrd.img-{release}"),
        format!("/boot/vmlinuz-{release}"),
    ]
}

fn write_kernel(host: &Machine, build: &Build, installed_at: Timestamp) -> Result<()> {
    let Some(release) = &build.kernel else {
        return Ok(());
    };

    for path in kernel_files(release) {
        write_file(host, &path, release, installed_at)?;
    }
    touch(host, "/boot")
}

/// Runs the script of a build, and returns true if the script succeeds.
fn run_script(host: &Machine, build: &Build) -> Result<bool> {
    let marker = format!("/var/lib/dpkg/info/{}.failed", build.id);
    match build.script {
        Script::Fails => return Ok(false),
        Script::FailsOnce if !host.fs.exists(&marker)? => {
            write_file(host, &marker, "", host.now())?;
            return Ok(false);
        }
        Script::FailsOnce | Script::Succeeds => {}
    }

    if build.requests_reboot {
        request_reboot(host, build.id.name())?;
        touch(host, "/run/reboot-required")?;
    }
    Ok(true)
}

#[async_trait(?Send)]
impl PackageManager for ModelManager {
    fn name(&self) -> &'static str {
        "model"
    }

    async fn refresh(&self, host: &Machine) -> Result<Vec<UnreachableRepository>> {
        step(host).await;
        let revision = self.repository.revision().ok_or_else(|| {
            UnreachableRepository::all(&[UnreachableRepository {
                name: "main".into(),
                reason: "Connection refused".into(),
            }])
        })?;

        if revision != known_revision(host)? {
            write_file(host, METADATA, &revision.to_string(), host.now())?;
        }
        Ok(Vec::new())
    }

    async fn available(
        &self,
        host: &Machine,
        selection: &PackageSelection,
        known_fixes: &[(PackageId, SecurityFix)],
    ) -> Result<AvailableUpgrades> {
        self.refresh(host).await?;
        let security_only = selection.security_only == Some(true);
        Ok(self.catalog(host)?.available(security_only, known_fixes))
    }

    async fn installed(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        let Database {
            mut builds,
            unconfigured,
        } = Database::read(host)?;
        builds.retain(|name, _| !unconfigured.contains(name));
        Ok(builds.into_values().collect())
    }

    async fn owners(
        &self,
        _host: &Machine,
        paths: &BTreeSet<&str>,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Vec<PackageId>> {
        let is_owner = |id: &&PackageId| {
            let build = self.repository.build(id);
            build
                .kernel
                .iter()
                .flat_map(|release| kernel_files(release))
                .any(|file| paths.contains(file.as_str()))
        };
        Ok(installed.iter().filter(is_owner).cloned().collect())
    }

    async fn dry_run(&self, host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
        Ok(self.catalog(host)?.dry_run(requested))
    }

    async fn download_size(
        &self,
        _host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<u64> {
        Ok(transaction.packages().map(file_size).sum())
    }

    async fn download_packages(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        let transaction = self
            .dry_run(host, requested)
            .await?
            .map_err(Error::failed)?;
        for build in transaction.packages() {
            if !host.fs.exists(cache_path(build))? {
                self.download_file(host, build, CACHE).await?;
            }
        }
        Ok(())
    }

    async fn install_packages(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        for kernel in self.old_kernels(host)? {
            self.remove(host, &kernel.id).await?;
        }

        self.download_packages(host, &transaction.wanted).await?;
        for build in transaction.packages() {
            self.unpack(host, &cache_path(build)).await?;
        }
        self.configure(host).await
    }

    async fn audit(&self, host: &Machine) -> Result<Vec<String>> {
        Ok(Vec::from_iter(Database::read(host)?.unconfigured))
    }

    async fn recover(
        &self,
        host: &Machine,
        interrupted: Option<&PackageTransaction>,
    ) -> Result<()> {
        let database = Database::read(host)?;
        if let Some(problem) = self.unmet_dependency(&database) {
            let transaction = interrupted.ok_or_else(|| Error::failed(problem))?;
            for build in transaction.packages().filter(|b| !database.satisfies(b)) {
                self.unpack(host, &cache_path(build)).await?;
            }
        }

        self.configure(host)
            .await
            .map_err(|e| e.within("cannot repair partially installed packages"))
    }

    fn held_lock(&self, _host: &Machine) -> Result<Option<&'static str>> {
        Ok(None)
    }

    async fn cache_directories(&self, _host: &Machine) -> Result<Vec<CacheDirectory>> {
        Ok(vec![CacheDirectory {
            path: CACHE.into(),
            depth: 0,
        }])
    }

    fn parse_file_name(&self, file: &str) -> Option<(String, String)> {
        let (name, version) = file.strip_suffix(".deb")?.split_once('_')?;
        Some((name.to_owned(), version.to_owned()))
    }

    fn downgrader(&self) -> Option<&dyn Downgrader> {
        Some(self)
    }

    async fn ensure_consistent(
        &self,
        host: &Machine,
        requested: &BTreeSet<PackageId>,
    ) -> Result<()> {
        let mut partial = self.audit(host).await?;
        partial.retain(|name| requested.iter().all(|build| build.name() != name));
        if partial.is_empty() {
            return Ok(());
        }
        Err(Error::refused(format!(
            "partially installed packages require manual repair: {}",
            partial.join(", ")
        )))
    }

    async fn source_names(&self, host: &Machine) -> Result<BTreeMap<String, String>> {
        Ok(Database::read(host)?
            .builds
            .into_iter()
            .map(|(name, id)| (name, self.repository.build(&id).source.clone()))
            .collect())
    }
}
