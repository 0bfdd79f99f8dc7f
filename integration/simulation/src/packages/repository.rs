//! The builds that a test publishes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use jiff::Timestamp;
use updates_api::PackageId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Script {
    #[default]
    Succeeds,
    /// The script fails in its first run on each host.
    FailsOnce,
    Fails,
}

#[derive(Debug, Clone)]
pub struct Build {
    /// The name and the version, in Debian's syntax.
    pub id: PackageId,
    /// The name of the source package. The default is the name of the package.
    pub source: String,
    /// The lowest accepted version of each dependency.
    pub depends: Vec<PackageId>,
    pub is_security_fix: bool,
    /// The earlier builds whose entry in the changelog of this build names a CVE.
    pub changelog_fixes: Vec<PackageId>,
    /// The publication time that the repository reports. apt reports no time.
    pub published: Option<Timestamp>,
    pub script: Script,
    /// True if the script creates `/run/reboot-required`.
    pub requests_reboot: bool,
    pub kernel: Option<String>,
}

impl Build {
    /// Returns an ordinary build without dependencies. `id` is `name=version`.
    pub fn new(id: &str) -> Self {
        let id: PackageId = id.parse().unwrap();
        Self {
            source: id.name().to_owned(),
            id,
            depends: Vec::new(),
            is_security_fix: false,
            changelog_fixes: Vec::new(),
            published: None,
            script: Script::Succeeds,
            requests_reboot: false,
            kernel: None,
        }
    }

    /// Returns the package `linux-image-RELEASE`, and the version of the metapackage
    /// `linux-image-amd64` that depends on that package.
    pub fn kernel(release: &str, version: &str) -> [Self; 2] {
        let image = Self {
            source: "linux".into(),
            kernel: Some(release.to_owned()),
            ..Self::new(&format!("linux-image-{release}={version}"))
        };
        let metapackage = Self {
            source: "linux".into(),
            depends: vec![image.id.clone()],
            ..Self::new(&format!("linux-image-amd64={version}"))
        };
        [image, metapackage]
    }
}

/// A package repository. Clones refer to the same repository.
#[derive(Debug, Clone, Default)]
pub struct Repository(Arc<Mutex<History>>);

/// Every state that a repository has had. The metadata of a host is only the number of a revision,
/// so a check for updates parses nothing.
#[derive(Debug, Clone, Default)]
struct History {
    revision: u64,
    /// Each known build, with the revisions that offer the build.
    builds: BTreeMap<PackageId, (Arc<Build>, Range<u64>)>,
    is_unreachable: bool,
    forbids_rebuilds: bool,
    fails_old_builds: bool,
}

impl Repository {
    fn history(&self) -> MutexGuard<'_, History> {
        self.0.lock().unwrap()
    }

    #[must_use]
    pub fn fork(&self) -> Self {
        Self(Arc::new(Mutex::new(self.history().clone())))
    }

    pub fn publish(&self, build: Build) {
        let mut history = self.history();
        history.revision += 1;

        let offered = history.revision..u64::MAX;
        history
            .builds
            .insert(build.id.clone(), (Arc::new(build), offered));
    }

    /// Returns all security fixes of a package that the repository has ever offered.
    pub fn fixes_of(&self, name: &str) -> Vec<PackageId> {
        self.history()
            .builds
            .iter()
            .filter(|(id, (build, _))| id.name() == name && build.is_security_fix)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Stops offering a build. Hosts keep their downloaded files.
    pub fn drop_build(&self, id: &PackageId) {
        let mut history = self.history();
        history.revision += 1;

        let revision = history.revision;
        let (_, offered) = history.builds.get_mut(id).expect("the build is known");
        offered.end = offered.end.min(revision);
    }

    /// Keeps only the newest build of each package, like a mirror of Debian.
    pub fn drop_old_builds(&self) {
        let revision = self.history().revision;
        for pair in self.offered(revision).windows(2) {
            if pair[0].id.name() == pair[1].id.name() {
                self.drop_build(&pair[0].id);
            }
        }
    }

    /// Makes all refreshes and downloads succeed or fail.
    pub fn set_reachable(&self, is_reachable: bool) {
        self.history().is_unreachable = !is_reachable;
    }

    /// Makes the hosts unable to rebuild an installed package, like hosts with rpm.
    pub fn forbid_rebuilds(&self) {
        self.history().forbids_rebuilds = true;
    }

    pub(super) fn allows_rebuilds(&self) -> bool {
        !self.history().forbids_rebuilds
    }

    /// Makes each download and each rebuild of an installed build succeed or fail.
    pub fn set_old_builds_failing(&self, is_failing: bool) {
        self.history().fails_old_builds = is_failing;
    }

    pub(super) fn fails_old_builds(&self) -> bool {
        self.history().fails_old_builds
    }

    /// Records a build that hosts have, without offering the build.
    pub(super) fn register(&self, build: &Build) {
        let builds = &mut self.history().builds;
        builds
            .entry(build.id.clone())
            .or_insert_with(|| (Arc::new(build.clone()), 0..0));
    }

    /// Returns the current revision, or `None` if the repository is unreachable.
    pub(super) fn revision(&self) -> Option<u64> {
        let history = self.history();
        (!history.is_unreachable).then_some(history.revision)
    }

    /// Returns a build, even if the repository no longer offers the build.
    pub(super) fn build(&self, id: &PackageId) -> Arc<Build> {
        self.history().builds[id].0.clone()
    }

    pub(super) fn offers(&self, revision: u64, id: &PackageId) -> bool {
        let builds = &self.history().builds;
        builds
            .get(id)
            .is_some_and(|(_, offered)| offered.contains(&revision))
    }

    /// Returns the builds of a revision by name, and then from the oldest to the newest version.
    pub(super) fn offered(&self, revision: u64) -> Vec<Arc<Build>> {
        let history = self.history();
        let offered = history
            .builds
            .values()
            .filter(|(_, offered)| offered.contains(&revision));

        let mut builds: Vec<_> = offered.map(|(build, _)| build.clone()).collect();
        builds.sort_by(|a, b| a.id.cmp_build(&b.id));
        builds
    }
}
