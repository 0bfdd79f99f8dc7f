//! Connects the builds of a script to the model of the package manager.

use system::{Machine, Result};
use updates_packages::PackageManager;

use super::truth::{Build, Effect, KERNEL, Versions, kernel_release, package_id, script_version};
use crate::machine::update_grub;
use crate::packages::{self, ModelManager, Repository, Script};
use crate::{Disk, HostId, World};

const KERNEL_METAPACKAGE: &str = "linux-image-amd64";

/// The repository, and the package manager that every host uses.
#[derive(Clone)]
pub(super) struct Packages {
    repository: Repository,
    manager: ModelManager,
}

impl Packages {
    pub fn new(first: &Versions) -> Self {
        let repository = Repository::default();
        for build in first_builds(first) {
            repository.publish(build);
        }

        let update_menu = |host: &Machine| update_grub(&Disk(host.fs.root().to_owned()));
        Self {
            manager: ModelManager::new(repository.clone(), update_menu),
            repository,
        }
    }

    /// Installs the first version of each package on a running host, as if the host had booted with
    /// these versions.
    pub fn preinstall(&self, world: &World, host: HostId, first: &Versions) {
        let builds = first_builds(first);
        self.manager
            .preinstall(&world.machine(host), &builds)
            .unwrap();
        world.state().run_boot_loader(host);
    }

    pub fn publish(&self, build: &Build) {
        for mut package in packages_of(build) {
            if !build.lacks_changelog {
                package.changelog_fixes = self.repository.fixes_of(package.id.name());
            }
            self.repository.publish(package);
        }
    }

    pub fn drop_old_builds(&self) {
        self.repository.drop_old_builds();
    }

    pub fn set_reachable(&self, is_reachable: bool) {
        self.repository.set_reachable(is_reachable);
    }

    pub fn forbid_rebuilds(&self) {
        self.repository.forbid_rebuilds();
    }

    pub fn set_old_builds_failing(&self, is_failing: bool) {
        self.repository.set_old_builds_failing(is_failing);
    }

    /// Returns the function with which smartup finds the package manager of a host.
    pub fn finder(&self) -> impl Fn(&Machine) -> Result<Box<dyn PackageManager>> + use<> {
        let manager = self.manager.clone();
        move |_| Ok(Box::new(manager.clone()))
    }
}

/// Returns the version of each package of the script whose files are on a host.
pub(super) fn installed_versions(disk: &Disk) -> Versions {
    let named = packages::unpacked_builds(disk)
        .into_iter()
        .filter_map(|(name, build)| match name.as_str() {
            KERNEL_METAPACKAGE => Some((KERNEL.to_owned(), build)),
            _ if name.starts_with("linux-image-") => None,
            _ => Some((name, build)),
        });
    named
        .map(|(name, build)| (name, script_version(&build.version())))
        .collect()
}

fn first_builds(first: &Versions) -> Vec<packages::Build> {
    let builds = first.iter().map(|(name, version)| Build {
        name: name.clone(),
        version: *version,
        ..Build::default()
    });
    builds.flat_map(|build| packages_of(&build)).collect()
}

fn packages_of(build: &Build) -> Vec<packages::Build> {
    let mut found = if build.is_kernel() {
        packages::Build::kernel(&kernel_release(build.version), &build.version.to_string()).into()
    } else {
        vec![packages::Build::new(&package_id(
            &build.name,
            build.version,
        ))]
    };

    for package in &mut found {
        package.is_security_fix = build.is_security_fix;
        package.requests_reboot = build.requests_reboot;
        package.depends.extend(
            build
                .needs
                .iter()
                .map(|(name, version)| package_id(name, *version).parse().unwrap()),
        );
        if build.breaks(Effect::Script) {
            package.script = Script::Fails;
        }
    }
    found
}
