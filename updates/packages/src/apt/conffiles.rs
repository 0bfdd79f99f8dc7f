//! Rolls back the set of dpkg's configuration files. A downgrade alone leaves the files that an
//! update has added, and such a file can be the fault.

use std::collections::{BTreeMap, BTreeSet};

use system::{Context as _, FileSystem, Result};
use updates_api::PackageName;

use crate::HostAccess;
use crate::apt::query;

/// A map from the path of a configuration file to the name of its package.
pub(super) type Owners = BTreeMap<String, String>;

struct Conffile {
    package: String,
    path: String,
    /// The MD5 digest of the file as the package has shipped it.
    digest: String,
    /// True if the installed version no longer ships the file.
    is_obsolete: bool,
}

impl Conffile {
    /// Returns true if the update has added the file, and if the file was not edited since.
    async fn is_disposable(&self, host: &HostAccess, before: &Owners) -> Result<bool> {
        if before.contains_key(&self.path) {
            return Ok(false);
        }
        let out = host.run_command(&["md5sum", &self.path]).await?;
        Ok(out.success() && out.stdout.starts_with(&self.digest))
    }
}

async fn list(host: &HostAccess) -> Result<Vec<Conffile>> {
    let format = ["${Package}\\n${Conffiles}\\n"];
    let output = query(
        host,
        "list the configuration files",
        &["dpkg-query", "-W", "-f"],
        format,
    )
    .await?;

    let mut files = Vec::new();
    let mut package = "";
    for line in output
        .lines()
        .filter(|l| !l.ends_with(" remove-on-upgrade"))
    {
        let Some(entry) = line.strip_prefix(' ') else {
            package = line;
            continue;
        };

        let fields = entry.trim_end_matches(" obsolete").rsplit_once(' ');
        files.extend(fields.map(|(path, digest)| Conffile {
            package: package.to_owned(),
            path: path.to_owned(),
            digest: digest.to_owned(),
            is_obsolete: entry.ends_with(" obsolete"),
        }));
    }
    Ok(files)
}

/// Returns the configuration files that exist on the host.
pub(super) async fn existing(host: &HostAccess) -> Result<Owners> {
    let mut owners = Owners::new();
    for file in list(host).await? {
        if FileSystem::local().exists(host.host_path(&file.path))? {
            owners.insert(file.path, file.package);
        }
    }
    Ok(owners)
}

/// Restores the edited files of `packages` that the update has retired. dpkg-maintscript-helper(1)
/// renames such a file to `.dpkg-bak`, and `remove-on-upgrade` renames the file to `.dpkg-old`.
pub(super) fn restore_retired(
    host: &HostAccess,
    packages: &BTreeSet<PackageName>,
    before: &Owners,
) -> Result<()> {
    let files = FileSystem::at(host.host_path("/"));
    let names: BTreeSet<_> = packages.iter().map(PackageName::name).collect();

    for (path, _) in before
        .iter()
        .filter(|(_, owner)| names.contains(owner.as_str()))
    {
        for backup in [format!("{path}.dpkg-bak"), format!("{path}.dpkg-old")] {
            if !files.exists(path)? && files.exists(&backup)? {
                files
                    .rename(&backup, path)
                    .context(format!("cannot restore {backup}"))?;
            }
        }
    }
    Ok(())
}

/// Deletes the unedited files that only the newer versions of `packages` had. Returns the packages
/// that need a reinstallation. Without it, dpkg would respect the deletion in the next upgrade.
pub(super) async fn delete_added(
    host: &HostAccess,
    packages: &BTreeSet<PackageName>,
    before: &Owners,
) -> Result<BTreeSet<PackageName>> {
    let mut affected = BTreeSet::new();
    for file in list(host).await?.iter().filter(|file| file.is_obsolete) {
        let owners: Vec<_> = packages
            .iter()
            .filter(|p| p.name() == file.package)
            .collect();
        if !owners.is_empty() && file.is_disposable(host, before).await? {
            FileSystem::local().remove_file(host.host_path(&file.path))?;
            affected.extend(owners.into_iter().cloned());
        }
    }
    Ok(affected)
}

/// Returns the names of the `packages` that have configuration files, all of them new and unedited.
/// Omits a package whose purge may delete other files.
pub(super) async fn purgeable(
    host: &HostAccess,
    packages: &BTreeSet<PackageName>,
    before: &Owners,
) -> Result<BTreeSet<String>> {
    let mut disposable = BTreeSet::new();
    let mut precious = BTreeSet::new();
    for file in list(host).await? {
        if !packages.iter().any(|p| p.name() == file.package) {
            continue;
        }
        if file.is_disposable(host, before).await? {
            disposable.insert(file.package);
        } else {
            precious.insert(file.package);
        }
    }

    let mut names = BTreeSet::new();
    for name in &disposable - &precious {
        if !script_deletes_files(host, &name).await? {
            names.insert(name);
        }
    }
    Ok(names)
}

/// Returns true if the `postrm` script of `package` may delete files. A renamed or split package
/// inherits data from before the update, and dpkg does not know of edits to the files of ucf(1).
async fn script_deletes_files(host: &HostAccess, package: &str) -> Result<bool> {
    let argv = ["dpkg-query", "--control-path", package, "postrm"];
    let out = host.run_command(&argv).await?;
    let path = out.stdout.trim();
    if path.is_empty() {
        return Ok(!out.success());
    }

    let script = std::fs::read(host.host_path(path)).context(format!("cannot read {path}"))?;
    Ok(String::from_utf8_lossy(&script)
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .any(|word| matches!(word, "rm" | "delete" | "ucf" | "deluser" | "userdel")))
}
