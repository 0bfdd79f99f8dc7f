//! Reads the locks of the dnf 4 versionlock plugin (dnf-versionlock(8)). The plugin prevents the
//! installation of other builds, but `repoquery` still lists such builds. In dnf 5, the locks also
//! apply to `repoquery`.

use system::{Machine, Result};
use updates_api::{PackageId, matches_wildcard};

use crate::rpm::with_epoch;

/// The default path of the lock list of the dnf 4 versionlock plugin. The plugin configuration can
/// specify a different path.
const LOCK_LIST_PATH: &str = "/etc/dnf/plugins/versionlock.list";

/// The build patterns in the versionlock list. `bash-0:5.2-1.*` allows only that build, and
/// `!bash-0:5.2-2.*` allows every build except that build.
#[derive(Debug, Default)]
pub(crate) struct VersionLocks(String);

impl VersionLocks {
    /// Reads the version locks of a host. Returns no locks if the file is missing.
    pub(crate) fn of_host(host: &Machine) -> Result<Self> {
        let text = host.fs.read_text(LOCK_LIST_PATH)?;
        Ok(Self(text.unwrap_or_default()))
    }

    /// Returns true if the version locks prevent dnf from installing the build.
    pub(crate) fn refuse(&self, package: &PackageId) -> bool {
        let (excluded, locked): (Vec<&str>, Vec<&str>) = self
            .0
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .partition(|line| line.starts_with('!'));
        let locks: Vec<&str> = locked
            .into_iter()
            .filter(|p| matches_package_name(p, package))
            .collect();
        // If a package has several locks, a build that matches any lock is allowed.
        let is_locked = !locks.is_empty() && !locks.into_iter().any(|p| matches_build(p, package));
        is_locked
            || excluded
                .iter()
                .any(|line| matches_build(line.trim_start_matches('!'), package))
    }
}

/// Returns true if a dnf versionlock pattern matches the package build, with or without the epoch
/// and the architecture.
fn matches_build(pattern: &str, package: &PackageId) -> bool {
    let forms = [package.to_string(), with_epoch(package)];
    forms.iter().any(|form| {
        matches_wildcard(pattern, form)
            || form
                .rsplit_once('.')
                .is_some_and(|(short, _arch)| matches_wildcard(pattern, short))
    })
}

/// Returns true if a dnf versionlock pattern matches the package name, regardless of the version.
fn matches_package_name(pattern: &str, package: &PackageId) -> bool {
    let name = pattern.rsplitn(3, '-').nth(2);
    name.is_some_and(|name| matches_wildcard(name, package.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_locked_builds_and_refuses_excluded_builds() {
        let locks = VersionLocks(
            "# Added lock on Sat Dec 19 2026\nbash-0:5.2-1.*\n!curl-0:8.5-2.*\nvim-*-2:9.1-1.*\nbash-0:5.2-3\n"
                .into(),
        );
        for (package, refused) in [
            ("bash-5.2-1.x86_64", false),
            ("bash-5.2-2.x86_64", true),
            ("bash-5.2-3.x86_64", false),
            ("bash-doc-5.2-2.noarch", false),
            ("curl-8.5-2.x86_64", true),
            ("curl-8.5-3.x86_64", false),
            ("vim-minimal-2:9.1-2.x86_64", true),
            ("vim-minimal-2:9.1-1.x86_64", false),
            ("zlib-1.3-1.x86_64", false),
        ] {
            assert_eq!(
                locks.refuse(&package.parse().unwrap()),
                refused,
                "{package}"
            );
        }
        assert!(!VersionLocks::default().refuse(&"bash-5.2-2.x86_64".parse().unwrap()));
    }
}
