//! Builds that an administrator holds with dnf 4's plugin versionlock (dnf-versionlock(8)). It
//! keeps dnf from installing others, but not `repoquery` from listing them; dnf 5's does both.

use std::fs;

use updates::{PackageName, matches_wildcard};

use crate::HostAccess;
use crate::rpm::with_epoch;

/// File in which the plugin keeps the locks, unless its configuration names another.
const LIST: &str = "/etc/dnf/plugins/versionlock.list";

/// Patterns of builds, as the plugin writes them: `bash-0:5.2-1.*` lets only that build be
/// installed, `!bash-0:5.2-2.*` any but that one.
#[derive(Debug, Default)]
pub(crate) struct VersionLocks(String);

impl VersionLocks {
    /// Locks of a host; none where it has no such file.
    pub(crate) fn of_host(host: &HostAccess) -> Self {
        Self(fs::read_to_string(host.host_path(LIST)).unwrap_or_default())
    }

    /// True if dnf would not install this build.
    pub(crate) fn refuse(&self, package: &PackageName) -> bool {
        let lines = self.0.lines().map(str::trim);
        let (excluded, locked): (Vec<&str>, Vec<&str>) = lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .partition(|line| line.starts_with('!'));
        let locks: Vec<&str> = locked
            .into_iter()
            .filter(|p| matches_package_name(p, package))
            .collect();
        // of several locks of one package, each lets its own build be installed
        let is_locked = !locks.is_empty() && !locks.into_iter().any(|p| matches_build(p, package));
        is_locked
            || excluded
                .iter()
                .any(|line| matches_build(line.trim_start_matches('!'), package))
    }
}

/// True if the pattern means this build, with or without its epoch and its architecture.
fn matches_build(pattern: &str, package: &PackageName) -> bool {
    let forms = [package.to_string(), with_epoch(package)];
    forms.iter().any(|form| {
        matches_wildcard(pattern, form)
            || form
                .rsplit_once('.')
                .is_some_and(|(short, _arch)| matches_wildcard(pattern, short))
    })
}

/// True if the pattern is about this package, in whichever build.
fn matches_package_name(pattern: &str, package: &PackageName) -> bool {
    let name = pattern.rsplitn(3, '-').nth(2);
    name.is_some_and(|name| matches_wildcard(name, package.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_locked_build_or_any_but_an_excluded_one() {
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
