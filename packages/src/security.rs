//! Tracks the security fixes in upgrades, if the distribution publishes that information.

use std::collections::{BTreeMap, BTreeSet};

use updates::PackageName;
use updates::api::SecurityFix;

use crate::PackageUpgrade;

/// A map from a package name to the IDs of the vulnerabilities or advisories that an upgrade of the
/// package fixes. A newer build includes the fixes of all earlier builds.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SecurityFixes(BTreeMap<String, BTreeSet<String>>);

impl SecurityFixes {
    /// Records a security fix for a package. If `fix` is `None`, the package has a security fix
    /// without an ID.
    pub(crate) fn add(&mut self, package: &str, fix: Option<&str>) {
        let names = self.0.entry(package.to_owned()).or_default();
        names.extend(fix.map(str::to_owned));
    }

    /// Formats the security fixes as one line per package, for test assertions.
    #[cfg(test)]
    pub(crate) fn listed(&self) -> Vec<String> {
        let line = |(package, fixes): (&String, &BTreeSet<String>)| {
            let fixes: Vec<&str> = fixes.iter().map(String::as_str).collect();
            format!("{package}: {}", fixes.join(" "))
        };
        self.0.iter().map(line).collect()
    }

    /// Sets the `security` field of each upgrade that contains a security fix.
    pub(crate) fn mark(&self, upgrades: &mut [PackageUpgrade]) {
        for upgrade in upgrades {
            let fixes = self.0.get(upgrade.package.name());
            upgrade.security = fixes.map(|names| SecurityFix::named(names.iter().cloned()));
        }
    }
}

/// Parses the advisory list of dnf or yum. A line has the format
/// `NAME Important/Sec. bash-5.2-2.x86_64`. dnf 5 prints a header and then lines in the format
/// `NAME security Important bash-5.2-2.x86_64 2026-12-01 10:00:00`.
pub(crate) fn parse_advisories(output: &str) -> Vec<(&str, PackageName)> {
    output.lines().filter_map(parse_advisory_line).collect()
}

/// Parses the advisory or vulnerability ID and the package build from a line of the dnf or yum
/// advisory list.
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
    fn parses_dnf_4_and_dnf_5_advisories() {
        let dnf4 = "LAB-2026-0001 Important/Sec. lab-good-2-1.noarch\nLAB-2026-0003 Unknown/Sec.   lab-b-1:2-1.x86_64\n";
        let dnf5 = "Name          Type     Severity              Package              Issued\nLAB-2026-0001 security Important lab-good-2-1.noarch 2026-12-01 10:00:00\n";
        let parse_and_format = |text| {
            let all = parse_advisories(text);
            let lines: Vec<_> = all
                .iter()
                .map(|(name, package)| format!("{name} {package}"))
                .collect();
            lines.join("\n")
        };
        assert_eq!(
            parse_and_format(dnf4),
            "LAB-2026-0001 lab-good-2-1.noarch\nLAB-2026-0003 lab-b-1:2-1.x86_64"
        );
        assert_eq!(parse_and_format(dnf5), "LAB-2026-0001 lab-good-2-1.noarch");
    }
}
