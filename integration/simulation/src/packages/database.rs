//! The files of the model on a host.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

use jiff::Timestamp;
use system::{Context as _, Machine, Result};
use updates_api::PackageId;

use crate::Disk;

/// The update agent watches the modification time of dpkg's database.
const STATUS: &str = "/var/lib/dpkg/status";
const UNCONFIGURED: &str = " unconfigured";

#[derive(Debug, Default)]
pub(super) struct Database {
    /// The build of each package, by name.
    pub builds: BTreeMap<String, PackageId>,
    /// The names of the packages whose script has not succeeded yet.
    pub unconfigured: BTreeSet<String>,
}

impl Database {
    /// Parses one build per line.
    fn parse(text: &str) -> Self {
        let mut database = Self::default();
        for line in text.lines() {
            let build: PackageId = line.trim_end_matches(UNCONFIGURED).parse().unwrap();
            if line.ends_with(UNCONFIGURED) {
                database.unconfigured.insert(build.name().to_owned());
            }
            database.builds.insert(build.name().to_owned(), build);
        }
        database
    }

    pub(super) fn read(host: &Machine) -> Result<Self> {
        Ok(Self::parse(&host.fs.read_text(STATUS)?.unwrap_or_default()))
    }

    pub(super) fn write(&self, host: &Machine) -> Result<()> {
        let mut text = String::new();
        for (name, build) in &self.builds {
            let state = if self.unconfigured.contains(name) {
                UNCONFIGURED
            } else {
                ""
            };
            writeln!(text, "{build}{state}").unwrap();
        }
        write_file(host, STATUS, &text, host.now())
    }

    /// Returns true if the host has at least the version `dependency`.
    pub(super) fn satisfies(&self, dependency: &PackageId) -> bool {
        let build = self.builds.get(dependency.name());
        build.is_some_and(|build| build.cmp_version(dependency).is_ge())
    }
}

/// Returns the build of each package whose files are on a host, by name. Includes a build whose
/// script has failed or has not run yet.
pub fn unpacked_builds(disk: &Disk) -> BTreeMap<String, PackageId> {
    Database::parse(&disk.read(STATUS).unwrap_or_default()).builds
}

/// Replaces a file, and sets its modification time to the virtual time `modified`.
pub(super) fn write_file(
    host: &Machine,
    path: &str,
    text: &str,
    modified: Timestamp,
) -> Result<()> {
    let write = || {
        host.fs.create_dir_all(Path::new(path).parent().unwrap())?;
        host.fs.replace_file(path, 0o644, |file| {
            file.write_all(text.as_bytes())?;
            file.set_modified(modified.into())
        })
    };
    write().context(format!("cannot write {path}"))
}

/// Sets the modification time to the virtual time. Two real times can be equal by chance.
pub(super) fn touch(host: &Machine, path: &str) -> Result<()> {
    let file = host.fs.open(path);
    file.and_then(|file| file.set_modified(host.now().into()))
        .context(format!("cannot write {path}"))
}

/// Returns the name of a package file. The content of the file is the name of the build.
pub(super) fn file_name(build: &PackageId) -> String {
    format!("{}_{}.deb", build.name(), build.version())
}

pub(super) fn file_size(build: &PackageId) -> u64 {
    build.to_string().len().try_into().unwrap()
}
