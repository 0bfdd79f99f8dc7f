//! Disk templates, which let a new lab start from the host disks of an earlier lab. Creating a
//! cluster takes a minute, but hosts boot from a template in seconds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result};
use sha2::{Digest as _, Sha256};

use crate::host::Host;
use crate::layout::{LabLayout, Plan};
use crate::paths;
use crate::sandbox::disk;
use crate::util::lock::Lock;
use crate::util::random::in_hex;
use crate::util::run::run;

/// A cached copy of the disks of a lab's hosts.
#[derive(Debug)]
pub(crate) struct Template {
    directory: PathBuf,
    /// The lock that prevents other processes from creating or removing the template while the
    /// template is in use.
    _lock: Lock,
}

impl Template {
    /// Returns the cached template, and creates the template if necessary. `populate` must
    /// store the disks of a new template in the given directory, with [`save_disk`].
    pub(crate) fn get(
        name: &str,
        plan: &Plan,
        binaries: &[(String, PathBuf)],
        populate: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let prefix = format!("template-{name}-");
        let cache = paths::cache()?;
        let lock = Lock::wait(&cache.join(format!("{prefix}lock")))?;
        let directory = cache.join(format!("{prefix}{}", fingerprint(plan, binaries)?));
        if !directory.exists() {
            remove_older(&cache, &prefix)?;
            create(&directory, populate)
                .with_context(|| format!("cannot create the lab's template {name}"))?;
        }
        Ok(Self {
            directory,
            _lock: lock,
        })
    }

    /// Copies the template's disk for `host` into the lab.
    pub(crate) fn fill(&self, layout: &LabLayout, host: &str) -> Result<()> {
        copy(&self.directory.join(host), &layout.host(host))
    }
}

/// Copies the disk of `host`, which must be shut down, into the `directory` of a new template.
pub(crate) fn save_disk(host: &Host, directory: &Path) -> Result<()> {
    let (layout, plan) = host.disk();
    let (from, to) = (layout.host(&plan.name()), directory.join(plan.name()));
    for part in disk::PARTS {
        copy(&from.join(part), &to.join(part))?;
    }
    Ok(())
}

fn create(directory: &Path, populate: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let work = tempfile::Builder::new().prefix("making-").tempdir_in(
        directory
            .parent()
            .context("the cache directory has no parent")?,
    )?;
    populate(work.path())?;
    fs::rename(work.path(), directory)
        .with_context(|| format!("cannot move the template to {}", directory.display()))
}

/// Removes the templates that were created for earlier builds of the binaries under test.
fn remove_older(cache: &Path, prefix: &str) -> Result<()> {
    for entry in fs::read_dir(cache)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) && entry.file_type()?.is_dir() {
            disk::remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Returns a hash of the inputs of a template: the paths of the trees, and the size and
/// modification time of each binary.
fn fingerprint(plan: &Plan, binaries: &[(String, PathBuf)]) -> Result<String> {
    let mut hash = Sha256::new();
    for host in &plan.hosts {
        hash.update(format!("{:?}\n", host.layers));
    }
    for (name, binary) in binaries {
        let meta =
            fs::metadata(binary).with_context(|| format!("cannot stat {}", binary.display()))?;
        let changed = meta.modified()?.duration_since(UNIX_EPOCH)?;
        hash.update(format!("{name} {} {changed:?}\n", meta.len()));
    }
    Ok(in_hex(&hash.finalize())[..16].to_owned())
}

/// Copies a directory. Large files that are never modified in place, such as images and their
/// layers, are hard-linked. Such files make up most of a disk.
fn copy(from: &Path, to: &Path) -> Result<()> {
    const SCRIPT: &str = r#"
        mkdir -p "$2"
        cp -a --link "$1/." "$2" 2>/dev/null || cp -a "$1/." "$2"
        cd "$1"
        find . -type f '(' -size -2048 -o -path '*/server/db/*' -o -name '*.db' ')' -print0 |
            xargs -0 -r cp -a --parents --sparse=always --remove-destination -t "$2""#;
    run(Command::new("bash")
        .args(["-euo", "pipefail", "-c", SCRIPT, "copy"])
        .args([from, to]))
    .map(drop)
}

#[cfg(test)]
mod external {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    #[ignore = "requires bash and GNU cp; `make e2e` runs this test"]
    fn copies_mutable_files_and_links_large_immutable_files() {
        let directory = tempfile::tempdir().unwrap();
        let (from, to) = (directory.path().join("from"), directory.path().join("to"));
        let large = vec![1; 2 << 20];
        for (path, content) in [
            ("images/a.tar", &large[..]),
            ("k3s/server/db/etcd/db", &large),
            ("meta.db", &large),
            ("etc/small", b"x"),
        ] {
            let file = from.join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }
        copy(&from, &to).unwrap();
        let same = |path: &str| {
            fs::metadata(from.join(path)).unwrap().ino()
                == fs::metadata(to.join(path)).unwrap().ino()
        };
        assert!(same("images/a.tar"));
        assert!(!same("k3s/server/db/etcd/db"));
        assert!(!same("meta.db"));
        assert!(!same("etc/small"));
        assert_eq!(fs::read(to.join("meta.db")).unwrap(), large);
    }
}
