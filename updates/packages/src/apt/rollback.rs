//! Installs stored packages with apt-get(8) and dpkg(1), without any repository.

mod certificates;
mod vendors;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use system::{Error, Machine, Result};
use updates_api::PackageId;

use super::{conffiles, files, rebuild};
use crate::apt::kernels::removed_names;
use crate::apt::{
    Apt, native_architecture, offered_sizes, query, rejection_reason, removal_command,
    run_keeping_marks, triggers, without_version,
};
use crate::output::check_output;
use crate::prepare::store;
use crate::rollback::rules::{migrates_data, outgoing_builds};
use crate::{ConfigFiles, Downgrade, Downgrader, HostConfig, PackageFiles, PackageTransaction};

const ACTION: &str = "roll back the packages";
/// The arguments of apt-get that hide all repositories, and leave the cached metadata unchanged.
const OFFLINE_INSTALL: [&str; 8] = [
    "-oDir::Etc::SourceList=/dev/null",
    "-oDir::Etc::SourceParts=/dev/null",
    "-oDir::Cache::pkgcache=",
    "-oDir::Cache::srcpkgcache=",
    "-oAPT::Default-Release=",
    "-oAPT::Get::Purge=false",
    "--allow-downgrades",
    "--fix-broken",
];
/// apt validates this cache by the size of dpkg's database, and by its modification time in seconds.
/// A fast rollback can change neither, and [`OFFLINE_INSTALL`] keeps apt from renewing the cache.
const PACKAGE_CACHE: &str = "/var/cache/apt/pkgcache.bin";

/// A script that succeeds if the deb file `$1` is complete. apt authenticates each download.
const VERIFY_DEB: &str = r#"dpkg-deb --fsys-tarfile "$1" > /dev/null"#;

#[async_trait(?Send)]
impl Downgrader for Apt {
    async fn offered_sizes(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, u64>> {
        offered_sizes(host, builds).await
    }

    async fn download_installed(
        &self,
        host: &Machine,
        builds: &BTreeSet<PackageId>,
        directory: &str,
    ) -> Result<()> {
        let command = ["env", "-C", directory, "apt-get", "-q", "download"];
        let arguments = builds.iter().map(ToString::to_string);
        query(host, "download the installed packages", &command, arguments)
            .await
            .map(drop)
    }

    async fn match_files(
        &self,
        host: &Machine,
        files: Vec<PathBuf>,
        builds: &BTreeSet<PackageId>,
    ) -> Result<BTreeMap<PackageId, PathBuf>> {
        files::identify(host, files, builds).await
    }

    async fn is_original(&self, host: &Machine, _build: &PackageId, file: &Path) -> Result<bool> {
        let argv = ["sh", "-c", VERIFY_DEB, "sh", &file.to_string_lossy()];
        Ok(host.run_monitored(&argv).await?.success())
    }

    async fn present_builds(&self, host: &Machine) -> Result<BTreeSet<PackageId>> {
        Ok(states(host).await?.into_keys().collect())
    }

    async fn check(&self, host: &Machine, changes: &PackageTransaction) -> Result<()> {
        check(host, changes).await
    }

    async fn apply(&self, host: &Machine, downgrade: Downgrade<'_>) -> Result<()> {
        let result = apply(host, downgrade).await;
        if let Err(e) = host.fs.remove_file(PACKAGE_CACHE) {
            tracing::warn!("{}", e.chain());
        }
        result
    }

    async fn installed_files(
        &self,
        host: &Machine,
        names: &BTreeSet<&str>,
    ) -> Result<PackageFiles> {
        triggers::installed_files(host, names).await
    }

    async fn vendor_builds(
        &self,
        host: &Machine,
        updates: &BTreeSet<PackageId>,
    ) -> Result<BTreeSet<PackageId>> {
        vendors::vendor_builds(host, updates).await
    }

    async fn host_config(&self, host: &Machine) -> Result<HostConfig> {
        Ok(HostConfig {
            files: conffiles::existing(host).await?,
            trusted_certificates: certificates::selection(host)?,
            distrusted_certificates: BTreeSet::new(),
        })
    }

    fn update_config(
        &self,
        host: &Machine,
        changes: &PackageTransaction,
        config: &mut HostConfig,
    ) -> Result<()> {
        // After an interrupted downgrade, the package's script may have disabled certificates too.
        let outgoing = outgoing_builds(changes);
        if outgoing.iter().any(|b| b.name() == certificates::PACKAGE) {
            config.distrusted_certificates = certificates::distrusted(host)?;
        }
        Ok(())
    }

    fn can_rebuild(&self) -> bool {
        true
    }

    async fn rebuild(
        &self,
        host: &Machine,
        build: &PackageId,
        successor: Option<&Path>,
        directory: &str,
    ) -> Result<PathBuf> {
        rebuild::rebuild(host, build, successor, directory).await
    }
}

struct State {
    is_held: bool,
    /// True if dpkg was interrupted while it changed the files. apt then refuses every command.
    is_torn: bool,
}

/// Returns the state of each build that has files on the host, by the name that apt uses.
async fn states(host: &Machine) -> Result<BTreeMap<PackageId, State>> {
    let native = format!(":{}=", native_architecture(host).await?);
    let format = ["${binary:Package}=${Version} ${Status}\\n"];
    let output = query(
        host,
        "list installed packages",
        &["dpkg-query", "-W", "-f"],
        format,
    )
    .await?;

    let parse = |line: &str| {
        let (build, status) = line.split_once(' ')?;
        let state = State {
            is_held: status.starts_with("hold "),
            is_torn: status.contains("reinstreq") || status.ends_with("half-installed"),
        };
        Some((build.replace(&native, "=").parse().ok()?, state))
    };
    let present = output
        .lines()
        .filter(|line| !line.ends_with("not-installed") && !line.ends_with("config-files"));
    Ok(present.filter_map(parse).collect())
}

/// Refuses `changes` if they affect a held package, or if apt would change any other package.
async fn check(host: &Machine, changes: &PackageTransaction) -> Result<()> {
    let states = states(host).await?;
    for build in outgoing_builds(changes) {
        if states.get(&build).is_some_and(|state| state.is_held) {
            let name = apt_name(&build);
            return Err(Error::refused(format!(
                "{name} is held; run `apt-mark unhold {name}`"
            )));
        }
    }

    // `apply` runs the simulation after it has repaired such packages.
    if states.values().any(|state| state.is_torn) {
        return Ok(());
    }
    simulate(host, changes).await
}

async fn simulate(host: &Machine, changes: &PackageTransaction) -> Result<()> {
    let argv = install_command(&["-s", "install"], changes);
    let out = host.run_monitored(&argv).await?;
    if !out.success() {
        let reason = rejection_reason(&out.stdout, &out.stderr);
        return Err(Error::refused(format!(
            "apt rejects the rollback: {reason}"
        )));
    }

    let expected: BTreeSet<_> = changes.removed.iter().map(apt_name).collect();
    let others: Vec<_> = removed_names(&out.stdout)?
        .into_iter()
        .filter(|name| !expected.contains(*name))
        .collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "other packages need the new versions: {}",
        others.join(", ")
    )))
}

async fn apply(host: &Machine, downgrade: Downgrade<'_>) -> Result<()> {
    let Downgrade {
        changes,
        update,
        config,
        is_resumed,
    } = downgrade;
    let before = &config.files;
    conffiles::restore_retired(host, &changes.wanted, before)?;
    let changes = &repair_torn_packages(host, changes).await?;
    simulate(host, changes).await?;

    let argv = install_command(&["install"], changes);
    let builds: Vec<_> = changes.packages().map(ToString::to_string).collect();
    let out = run_keeping_marks(host, &argv, &builds).await?;
    check_output(ACTION, &out)?;

    purge_added_packages(host, update, before).await?;

    // If the update has moved a file to another package, dpkg can skip the file in the old owner,
    // and then delete the file with the new owner. An interrupted attempt may have done the same.
    let mut incomplete = conffiles::delete_added(host, &changes.wanted, before).await?;
    if is_resumed
        || out
            .stdout
            .contains("Replaced by files in installed package")
    {
        incomplete.clone_from(&changes.wanted);
    }
    if !incomplete.is_empty() {
        let reinstall = ["dpkg", "--force-confdef,confold", "--install"];
        query(host, ACTION, &reinstall, incomplete.iter().map(store::path)).await?;
    }
    conffiles::delete_substitutes(host, &changes.wanted, before).await?;

    let mut names = changes.packages().map(PackageId::name);
    match &config.trusted_certificates {
        Some(selection) if names.any(|name| name == certificates::PACKAGE) => {
            certificates::restore(host, selection, &config.distrusted_certificates).await
        }
        _ => Ok(()),
    }
}

/// Deletes the configuration files of the packages that the update has added and the rollback has
/// removed. Skips a package with an edited file, and a database, whose purge deletes the data.
async fn purge_added_packages(
    host: &Machine,
    update: &PackageTransaction,
    before: &ConfigFiles,
) -> Result<()> {
    let present = states(host).await?;
    let added = update.changes.iter().filter(|c| c.from.is_none());
    let mut removed: BTreeSet<_> = added.map(|change| change.to.clone()).collect();
    removed
        .retain(|build| !migrates_data(build) && !present.keys().any(|p| p.name() == build.name()));

    let names = conffiles::purgeable(host, &removed, before).await?;
    if !names.is_empty() {
        query(host, ACTION, &["dpkg", "--purge"], names).await?;
    }
    Ok(())
}

/// Makes apt usable after an interruption, and returns the remaining changes. `dpkg --configure -a`
/// is unsuitable, because that command would run the scripts of the bad versions again.
async fn repair_torn_packages(
    host: &Machine,
    changes: &PackageTransaction,
) -> Result<PackageTransaction> {
    // Without input, this command only merges dpkg's journal into the database.
    query(host, ACTION, &["dpkg"], ["--set-selections"]).await?;
    let states = states(host).await?;
    let is_torn = |build: &PackageId| states.get(build).is_some_and(|state| state.is_torn);

    let mut remaining = changes.clone();
    for build in changes.removed.iter().filter(|build| is_torn(build)) {
        let remove = ["dpkg", "--force-depends,remove-reinstreq", "--remove"];
        query(host, ACTION, &remove, [apt_name(build)]).await?;
        remaining.removed.remove(build);
    }

    for change in changes
        .changes
        .iter()
        .filter(|c| c.from.as_ref().is_some_and(is_torn))
    {
        let unpack = ["dpkg", "--force-depends,breaks,conflicts", "--unpack"];
        query(host, ACTION, &unpack, [store::path(&change.to)]).await?;
    }
    Ok(remaining)
}

/// Builds the apt-get command. The suffix `-` removes a package.
fn install_command(command: &[&str], changes: &PackageTransaction) -> Vec<String> {
    let mut argv = removal_command(&OFFLINE_INSTALL, command.iter().copied());
    argv.extend(changes.packages().map(store::path));
    // With only files as arguments, apt first attempts a repair without the files.
    argv.extend(changes.packages().map(ToString::to_string));
    argv.extend(
        changes
            .removed
            .iter()
            .map(|build| format!("{}-", apt_name(build))),
    );
    argv
}

fn apt_name(build: &PackageId) -> String {
    without_version(&build.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    #[tokio::test]
    async fn even_a_failed_rollback_leaves_no_outdated_cache() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[]);
        host.fs.create_dir_all("/var/cache/apt").unwrap();
        host.fs.write(PACKAGE_CACHE, "outdated").unwrap();

        let downgrade = Downgrade {
            changes: &PackageTransaction::default(),
            update: &PackageTransaction::default(),
            config: &HostConfig::default(),
            is_resumed: false,
        };
        Downgrader::apply(&Apt, &host, downgrade).await.unwrap_err();
        assert!(!host.fs.exists(PACKAGE_CACHE).unwrap());
    }
}
