//! Rebuilds an installed package from its files with dpkg-deb(1).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use system::{Context as _, Error, Machine, Result, if_found};
use updates_api::PackageId;

use super::conffiles::{self, Conffile};
use crate::apt::{native_architecture, query};
use crate::download_space::check_cache_space;

/// The fields that dpkg adds to the control file of an installed package.
const LOCAL_FIELDS: [&str; 5] = [
    "Status",
    "Conffiles",
    "Config-Version",
    "Triggers-Pending",
    "Triggers-Awaited",
];
/// A script that copies the paths in the file `$1` into the directory `$2`, without recursion.
const COPY_FILES: &str = r#"umask 022
tar -C / --null --no-recursion --numeric-owner -cf - -T "$1" | tar -C "$2" --numeric-owner -xpf -"#;
/// A script that writes the path `$2` of the deb file `$1` to the file `$3`.
const EXTRACT_FILE: &str = r#"dpkg-deb --fsys-tarfile "$1" | tar -xO ".$2" > "$3""#;
/// A script that prints the paths of the deb file `$1`. A directory ends with a slash.
const LIST_FILES: &str = r#"dpkg-deb --fsys-tarfile "$1" | tar -t"#;
/// Every supported dpkg has gzip. dpkg has accepted the control files before.
const BUILD: [&str; 5] = ["dpkg-deb", "--nocheck", "-Zgzip", "-z1", "--build"];

/// A path of a package, and the place at which the host stores the file.
#[derive(Debug, PartialEq, Eq)]
struct Entry<'a> {
    path: &'a str,
    stored_at: &'a str,
}

/// The directory that becomes the root of a package.
struct Tree<'a> {
    host: &'a Machine,
    /// The name of the package, with its architecture if the host has the package more than once.
    name: String,
    root: String,
    action: String,
}

/// Builds the package file of the installed `build` in the private `directory`, and returns its
/// path. `successor` is the file of a newer version.
pub(super) async fn rebuild(
    host: &Machine,
    build: &PackageId,
    successor: Option<&Path>,
    directory: &str,
) -> Result<PathBuf> {
    let action = format!("rebuild {build}");
    let name = qualified_name(host, build, &action).await?;
    let tree = Tree {
        host,
        name,
        root: format!("{directory}/tree"),
        action,
    };
    host.fs.remove_tree(&tree.root)?;

    let conffiles = conffiles::of_package(host, &tree.name).await?;
    tree.add_control_files(&conffiles).await?;
    tree.add_files(&conffiles, successor).await?;
    for file in conffiles.iter().filter(|file| !file.is_obsolete) {
        tree.add_conffile(file, successor).await?;
    }

    let file = format!("{directory}/rebuilt.deb");
    host.fs.remove_file(&file)?;
    tree.run(&BUILD, &[&tree.root, &file]).await?;
    host.fs.remove_tree(&tree.root)?;
    Ok(file.into())
}

/// Returns the name by which dpkg knows `build`. Fails unless `build` is completely installed.
async fn qualified_name(host: &Machine, build: &PackageId, action: &str) -> Result<String> {
    let native = native_architecture(host).await?;
    let (name, arch) = build.package();
    let format = "${db:Status-Status} ${Version} ${Package}:${Architecture}\\n";
    let output = query(host, action, &["dpkg-query", "-W", "-f", format], [name]).await?;

    let prefix = format!("installed {} ", build.version());
    let suffix = format!(":{}", arch.unwrap_or(&native));
    output
        .lines()
        .filter_map(|line| line.strip_prefix(&prefix))
        .find(|name| name.ends_with(&suffix) || name.ends_with(":all"))
        .map(str::to_owned)
        .ok_or_else(|| Error::failed(format!("cannot {action}: the package is not installed")))
}

impl Tree<'_> {
    async fn run(&self, command: &[&str], arguments: &[&str]) -> Result<String> {
        query(self.host, &self.action, command, arguments).await
    }

    async fn run_script(&self, script: &str, arguments: &[&str]) -> Result<String> {
        let command = ["bash", "-o", "pipefail", "-c", script, "bash"];
        self.run(&command, arguments).await
    }

    async fn query(&self, option: &str) -> Result<String> {
        self.run(&["dpkg-query", option], &[&self.name]).await
    }

    /// Creates the parent directory of `path` in the tree, and returns the full path.
    fn place(&self, path: &str) -> Result<String> {
        let target = format!("{}{path}", self.root);
        let parent = Path::new(&target).parent().unwrap_or(self.root.as_ref());
        self.host
            .fs
            .create_dir_all(parent)
            .context(format!("cannot {}", self.action))?;
        Ok(target)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) -> Result<()> {
        self.host
            .fs
            .write(self.place(path)?, content)
            .context(format!("cannot {}", self.action))
    }

    async fn add_control_files(&self, conffiles: &[Conffile]) -> Result<()> {
        let status = self.query("--status").await?;
        self.write("/DEBIAN/control", control_file(&status))?;

        for path in self.query("--control-path").await?.lines() {
            let member = path.rsplit('.').next().unwrap_or_default();
            self.host
                .fs
                .copy(path, self.place(&format!("/DEBIAN/{member}"))?)
                .context(format!("cannot read {path}"))?;
        }

        let shipped = conffiles.iter().filter(|file| !file.is_obsolete);
        let list: String = shipped.flat_map(|file| [&file.path, "\n"]).collect();
        if list.is_empty() {
            return Ok(());
        }
        self.write("/DEBIAN/conffiles", list)
    }

    /// Returns the paths at which the package has a directory, but the host has a link. The causes are
    /// a merged /usr, and an administrator who has moved data. dpkg does not record the type of a path.
    async fn linked_directories<'e>(
        &self,
        entries: &[Entry<'e>],
        successor: Option<&Path>,
    ) -> Result<BTreeSet<&'e str>> {
        let files = &self.host.fs;
        let paths = || entries.iter().map(|entry| entry.path);
        let is_linked = |path: &&str| {
            files.symlink_metadata(path).is_ok_and(|m| m.is_symlink())
                && files.metadata(path).is_ok_and(|m| m.is_dir())
        };
        let has_children =
            |link: &&str| paths().any(|p| Path::new(p).parent() == Some(link.as_ref()));
        let (mut directories, empty): (BTreeSet<_>, BTreeSet<_>) =
            paths().filter(is_linked).partition(has_children);

        if let Some(successor) = successor
            && !empty.is_empty()
        {
            let listing = self
                .run_script(LIST_FILES, &[&successor.to_string_lossy()])
                .await?;
            let is_directory =
                |link: &&str| listing.lines().any(|line| line == format!(".{link}/"));
            directories.extend(empty.into_iter().filter(is_directory));
        }
        Ok(directories)
    }

    /// Copies the files that exist. `path-exclude` and administrators can have removed some.
    async fn add_files(&self, conffiles: &[Conffile], successor: Option<&Path>) -> Result<()> {
        let listing = self.query("--listfiles").await?;
        let entries = parse_listing(&listing);
        let links = self.linked_directories(&entries, successor).await?;

        let parents: BTreeSet<_> = (entries.iter())
            .filter_map(|entry| Path::new(entry.path).parent())
            .collect();

        let (mut list, mut diverted, mut size) = (String::new(), Vec::new(), 0_u64);
        for entry in &entries {
            let is_obsolete = conffiles
                .iter()
                .any(|f| f.is_obsolete && f.path == entry.path);
            let metadata = if_found(self.host.fs.symlink_metadata(entry.stored_at))
                .context(format!("cannot read {}", entry.stored_at))?;

            // dpkg makes a package disappear if other packages also have all of its paths. A missing
            // directory can be the last path that only this package has.
            let is_lost_directory = metadata.is_none() && parents.contains(Path::new(entry.path));
            if is_lost_directory || links.contains(entry.path) {
                self.place(&format!("{}/file", entry.path))?;
                continue;
            }

            if is_obsolete {
                continue;
            }
            let Some(metadata) = metadata else {
                continue;
            };

            size = size.saturating_add(metadata.len());
            if entry.path == entry.stored_at {
                list.extend([".", entry.path, "\0"]);
            } else {
                diverted.push(entry);
            }
        }

        // The copy and the archive exist at the same time.
        check_cache_space(self.host, size.saturating_mul(2))?;

        self.write(".list", list)?;
        let list = format!("{}.list", self.root);
        self.run_script(COPY_FILES, &[&list, &self.root]).await?;
        for Entry { path, stored_at } in diverted {
            self.run(&["cp", "-aT"], &[stored_at, &self.place(path)?])
                .await?;
        }
        Ok(())
    }

    /// Replaces an edited or deleted configuration file with the original. If the package shipped the
    /// edited file, the next upgrade would overwrite the edit.
    async fn add_conffile(&self, file: &Conffile, successor: Option<&Path>) -> Result<()> {
        let (files, target) = (&self.host.fs, self.place(&file.path)?);
        let metadata =
            if_found(files.symlink_metadata(&target)).context(format!("cannot read {target}"))?;
        let is_plain = metadata.is_some_and(|metadata| metadata.is_file());
        if is_plain && file.is_content_of(self.host, &target).await? {
            return Ok(());
        }

        // A link in the tree can point to a file of the host.
        let content = if_found(files.read(if is_plain { &target } else { &file.path }))
            .context(format!("cannot read {}", file.path))?;
        if !is_plain {
            files.remove_file(&target)?;
        }

        if let Some(successor) = successor {
            let arguments = [&*successor.to_string_lossy(), &file.path, &target];
            if self.run_script(EXTRACT_FILE, &arguments).await.is_ok()
                && file.is_content_of(self.host, &target).await?
            {
                return Ok(());
            }
        }
        self.write(&file.path, conffiles::substitute(content))
    }
}

/// Returns the output of `dpkg-query --status` without the fields of the installation. A deb822 parser
/// would drop the indentation of the description.
fn control_file(status: &str) -> String {
    let mut is_local = false;
    let lines = status.lines().filter(|line| {
        if !line.starts_with([' ', '\t']) {
            let field = line.split(':').next().unwrap_or_default();
            is_local = field.is_empty() || LOCAL_FIELDS.contains(&field);
        }
        !is_local
    });
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Parses the output of `dpkg-query --listfiles`. A note on a diversion follows its path.
fn parse_listing(listing: &str) -> Vec<Entry<'_>> {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    for line in listing.lines().filter(|line| *line != "/.") {
        if line.starts_with('/') {
            entries.push(Entry {
                path: line,
                stored_at: line,
            });
        } else if let Some((note, target)) = line.split_once(" to: ")
            && note != "package diverts others"
            && let Some(entry) = entries.last_mut()
        {
            entry.stored_at = target;
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_the_fields_of_the_installation() {
        let status =
            "Package: a\nStatus: hold ok installed\nConffiles:\n /etc/a 1\nDescription: b\n c\n\n";
        assert_eq!(control_file(status), "Package: a\nDescription: b\n c\n");
    }

    #[test]
    fn finds_diverted_files() {
        let listing = "/.\n/a\ndiverted by other to: /a.real\n/b\npackage diverts others to: /b.real\n\
                       /c\nlocally diverted to: /c.real\n";
        let places: Vec<_> = parse_listing(listing).iter().map(|e| e.stored_at).collect();
        assert_eq!(places, ["/a.real", "/b", "/c.real"]);
    }
}
