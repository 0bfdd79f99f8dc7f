//! Rolls back the set of dpkg's configuration files. A downgrade alone leaves the files that an
//! update has added, and such a file can be the fault.

use std::collections::BTreeSet;

use system::{Context as _, Machine, Result, if_found};
use updates_api::PackageId;

use crate::ConfigFiles;
use crate::apt::query;

pub(super) struct Conffile {
    package: String,
    pub path: String,
    /// The MD5 digest of the file as the package has shipped it.
    digest: String,
    /// True if the installed version no longer ships the file.
    pub is_obsolete: bool,
}

impl Conffile {
    /// Returns true if the update has added the file, and if the file was not edited since.
    async fn is_disposable(&self, host: &Machine, before: &ConfigFiles) -> Result<bool> {
        Ok(!before.contains_key(&self.path) && self.is_content_of(host, &self.path).await?)
    }

    /// Returns true if the file at `path` has the content that the package has shipped.
    pub(super) async fn is_content_of(&self, host: &Machine, path: &str) -> Result<bool> {
        let out = host.run_monitored(&["md5sum", path]).await?;
        Ok(out.success() && out.stdout.starts_with(&self.digest))
    }
}

async fn list(host: &Machine) -> Result<Vec<Conffile>> {
    list_of(host, None).await
}

pub(super) async fn of_package(host: &Machine, name: &str) -> Result<Vec<Conffile>> {
    list_of(host, Some(name)).await
}

async fn list_of(host: &Machine, name: Option<&str>) -> Result<Vec<Conffile>> {
    let command = ["dpkg-query", "-W", "-f", "${Package}\\n${Conffiles}\\n"];
    let output = query(host, "list the configuration files", &command, name).await?;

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

pub(super) async fn existing(host: &Machine) -> Result<ConfigFiles> {
    let mut owners = ConfigFiles::new();
    for file in list(host).await? {
        if host.fs.exists(&file.path)? {
            owners.insert(file.path, file.package);
        }
    }
    Ok(owners)
}

/// Returns the content that a rebuilt package ships for an edited or deleted file whose original is
/// unknown. The additional newline makes dpkg treat the host's file as edited. The content is still
/// valid, because dpkg installs the substitute if the edit equals the file of the newer version.
pub(super) fn substitute(edited: Option<Vec<u8>>) -> Vec<u8> {
    let mut content = edited.unwrap_or_default();
    content.push(b'\n');
    content
}

/// Deletes the substitutes that dpkg has left for `packages`: as `.dpkg-dist` files, or in place of a
/// deleted file that the newer version no longer had.
pub(super) async fn delete_substitutes(
    host: &Machine,
    packages: &BTreeSet<PackageId>,
    before: &ConfigFiles,
) -> Result<()> {
    let read = |path: &str| if_found(host.fs.read(path)).context(format!("cannot read {path}"));
    let mut files = list(host).await?;
    files.retain(|file| packages.iter().any(|p| p.name() == file.package));

    for Conffile { path, .. } in &files {
        let (current, shipped) = (read(path)?, format!("{path}.dpkg-dist"));
        if !before.contains_key(path) && current == Some(substitute(None)) {
            host.fs.remove_file(path)?;
        }
        if read(&shipped)? == Some(substitute(current)) {
            host.fs.remove_file(shipped)?;
        }
    }
    Ok(())
}

/// Restores the edited files of `packages` that the update has retired. dpkg-maintscript-helper(1)
/// renames such a file to `.dpkg-bak`, and `remove-on-upgrade` renames the file to `.dpkg-old`.
pub(super) fn restore_retired(
    host: &Machine,
    packages: &BTreeSet<PackageId>,
    before: &ConfigFiles,
) -> Result<()> {
    let files = &host.fs;
    let names: BTreeSet<_> = packages.iter().map(PackageId::name).collect();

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
    host: &Machine,
    packages: &BTreeSet<PackageId>,
    before: &ConfigFiles,
) -> Result<BTreeSet<PackageId>> {
    let mut affected = BTreeSet::new();
    for file in list(host).await?.iter().filter(|file| file.is_obsolete) {
        let owners: Vec<_> = packages
            .iter()
            .filter(|p| p.name() == file.package)
            .collect();
        if !owners.is_empty() && file.is_disposable(host, before).await? {
            host.fs.remove_file(&file.path)?;
            affected.extend(owners.into_iter().cloned());
        }
    }
    Ok(affected)
}

/// Returns the names of the `packages` that have configuration files, all of them new and unedited.
/// Omits a package whose purge may delete other files.
pub(super) async fn purgeable(
    host: &Machine,
    packages: &BTreeSet<PackageId>,
    before: &ConfigFiles,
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
async fn script_deletes_files(host: &Machine, package: &str) -> Result<bool> {
    let argv = ["dpkg-query", "--control-path", package, "postrm"];
    let out = host.run_monitored(&argv).await?;
    let path = out.stdout.trim();
    if path.is_empty() {
        return Ok(!out.success());
    }

    let script = host.fs.read(path).context(format!("cannot read {path}"))?;
    Ok(String::from_utf8_lossy(&script)
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .any(|word| matches!(word, "rm" | "delete" | "ucf" | "deluser" | "userdel")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    #[tokio::test]
    async fn does_not_purge_a_package_whose_script_deletes_files() {
        let query = r"case $2 in
        -f) for p in data plain unit unknown; do printf '%s\n /etc/%s 00\n' $p $p; done ;;
        data|unit) echo /$2.postrm ;;
        unknown) exit 2 ;;
        esac";
        let scripts = [("dpkg-query", query), ("md5sum", "echo 00")];
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &scripts);

        host.fs.write("/data.postrm", "rm -r lab-data").unwrap();
        host.fs
            .write("/unit.postrm", "dpkg-maintscript-helper rm_conffile lab")
            .unwrap();

        let added = ["data=1", "plain=1", "unit=1", "unknown=1"]
            .map(|build| build.parse().unwrap())
            .into();
        let names = purgeable(&host, &added, &ConfigFiles::new()).await;
        assert_eq!(Vec::from_iter(names.unwrap()), ["plain", "unit"]);
    }
}
