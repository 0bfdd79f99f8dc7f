//! Finds CVE IDs in the advisories of RPM repositories.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::api::FixBuilds;
use updates_api::{CveId, PackageId};

use super::frontend::Frontend;

/// Compares the builds in the advisories for each of the `cves` with the `installed` builds.
pub(crate) async fn look_up(
    manager: &impl Frontend,
    host: &Machine,
    cves: &[CveId],
    installed: &BTreeSet<PackageId>,
) -> Result<Vec<FixBuilds>> {
    let mut results = Vec::new();
    for cve in cves {
        let fixed = manager.fixed_builds(host, cve, installed).await?;
        results.push(compare(cve, fixed, installed));
    }
    Ok(results)
}

fn compare(cve: &CveId, mut fixed: Vec<PackageId>, installed: &BTreeSet<PackageId>) -> FixBuilds {
    // The newest advisory counts, because an earlier fix may have been incomplete.
    fixed.sort_by(|a, b| b.cmp_build(a));
    fixed.dedup_by(|a, b| a.is_same_package(b));

    let mut result = FixBuilds::new(cve.as_str());
    for build in fixed.into_iter().rev() {
        let newest = installed
            .iter()
            .filter(|other| other.name() == build.name())
            .max_by(|a, b| {
                let by_arch = a.is_same_package(&build).cmp(&b.is_same_package(&build));
                by_arch.then_with(|| a.cmp_version(b))
            });
        match newest {
            Some(old) if old.cmp_version(&build).is_lt() => result.missing.push(build),
            Some(current) => result.installed.push(current.clone()),
            None => {}
        }
    }

    result.installed.dedup();
    result
}
