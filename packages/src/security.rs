//! Security fixes that upgrades bring, as far as the distribution marks them.

use std::collections::{BTreeMap, BTreeSet};

use updates::PackageName;
use updates::api::SecurityFix;

use crate::PackageUpgrade;

/// Names of the vulnerabilities or advisories that an upgrade of a package resolves, by the
/// package's name. Any newer build than the installed one has the fixes of all before it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SecurityFixes(BTreeMap<String, BTreeSet<String>>);

impl SecurityFixes {
    /// Adds a fix; one without a name is a fix, too.
    pub(crate) fn add(&mut self, package: &str, fix: Option<&str>) {
        let names = self.0.entry(package.to_owned()).or_default();
        names.extend(fix.map(str::to_owned));
    }

    /// For snapshots.
    #[cfg(test)]
    pub(crate) fn listed(&self) -> Vec<String> {
        let line = |(package, fixes): (&String, &BTreeSet<String>)| {
            let fixes: Vec<&str> = fixes.iter().map(String::as_str).collect();
            format!("{package}: {}", fixes.join(" "))
        };
        self.0.iter().map(line).collect()
    }

    /// Marks the upgrades that bring one.
    pub(crate) fn mark(&self, upgrades: &mut [PackageUpgrade]) {
        for upgrade in upgrades {
            let fixes = self.0.get(upgrade.package.name());
            upgrade.security = fixes.map(|names| SecurityFix::named(names.iter().cloned()));
        }
    }
}

/// Parses what dnf and yum list of advisories: `NAME Important/Sec. bash-5.2-2.x86_64`, or with dnf
/// 5 `NAME security Important bash-5.2-2.x86_64 2026-12-01 10:00:00` below a head.
pub(crate) fn parse_advisories(listed: &str) -> Vec<(&str, PackageName)> {
    listed.lines().filter_map(parse_advisory_line).collect()
}

/// Name of an advisory or a vulnerability, and the build that its line names.
fn parse_advisory_line(line: &str) -> Option<(&str, PackageName)> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let package = words.find_map(|word| word.parse::<PackageName>().ok())?;
    Some((name, package))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advisories_of_each_generation() {
        let dnf4 = "LAB-2026-0001 Important/Sec. lab-good-2-1.noarch\nLAB-2026-0003 Unknown/Sec.   lab-b-1:2-1.x86_64\n";
        let dnf5 = "Name          Type     Severity              Package              Issued\nLAB-2026-0001 security Important lab-good-2-1.noarch 2026-12-01 10:00:00\n";
        let shown = |text| {
            let all = parse_advisories(text);
            let lines: Vec<_> = all
                .iter()
                .map(|(name, package)| format!("{name} {package}"))
                .collect();
            lines.join("\n")
        };
        assert_eq!(
            shown(dnf4),
            "LAB-2026-0001 lab-good-2-1.noarch\nLAB-2026-0003 lab-b-1:2-1.x86_64"
        );
        assert_eq!(shown(dnf5), "LAB-2026-0001 lab-good-2-1.noarch");
    }
}
