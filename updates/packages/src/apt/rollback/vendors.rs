//! Distinguishes the repositories of vendors from those of the distribution.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::PackageId;

use crate::apt::release::{C_LIBRARY, base_origins};
use crate::apt::versions::{Source, Sources, VersionTable, parse_sources};
use crate::apt::{WITH_CACHE, query, without_version};
use crate::distribution::Release;

const ACTION: &str = "look up the repositories of the packages";

/// Returns the `updates` that no repository of the distribution offers.
pub(super) async fn vendor_builds(
    host: &Machine,
    updates: &BTreeSet<PackageId>,
) -> Result<BTreeSet<PackageId>> {
    let command = ["apt-cache", WITH_CACHE, "-oAPT::Cmd::Pattern-Only=true"];
    let sources = parse_sources(&query(host, ACTION, &command, ["policy"]).await?);

    let names = updates.iter().map(|b| without_version(&b.to_string()));
    let arguments = ["policy", C_LIBRARY].map(str::to_owned);
    let output = query(host, ACTION, &command, arguments.into_iter().chain(names)).await?;

    let tables = VersionTable::parse_all(&output, &sources)?;
    let ids = Release::of_host(host)?.map_or_default(|release| release.ids);
    Ok(select(updates, &tables, &sources, &ids))
}

/// A repository belongs to the distribution if its origin starts with one of the `ids` of os-release,
/// like `UbuntuESM`. A mirror with its own origin has security fixes, or the C library.
/// The declaration of a mirror does not count, because a vendor's repository can also lack an origin.
fn select(
    updates: &BTreeSet<PackageId>,
    tables: &[VersionTable<'_>],
    sources: &Sources,
    ids: &[String],
) -> BTreeSet<PackageId> {
    let origins = base_origins(tables);
    let is_distribution = |source: &Source| {
        let origin = source.field("o").to_ascii_lowercase();
        ids.iter().any(|id| origin.starts_with(id.as_str()))
            || origins.contains(source.field("o"))
            || source.is_security()
    };
    if !sources.values().any(is_distribution) {
        return BTreeSet::new();
    }

    let mut builds = updates.clone();
    builds.retain(|build| {
        let id = without_version(&build.to_string());
        !tables
            .iter()
            .filter(|table| table.id == id)
            .flat_map(|table| &table.versions)
            .filter(|version| version.number == build.version())
            .flat_map(|version| &version.sources)
            .any(|source| is_distribution(source))
    });
    builds
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if the update comes from a vendor. The arguments are the Release fields of the
    /// repository with the C library, and of the repository with the update.
    fn is_from_vendor(base: Option<&str>, other: &str) -> bool {
        let repository =
            |name: &str, fields: &str| format!(" 500 {name} ./ Packages\n     release {fields}\n");
        let table = |package: &str, name: &str| {
            format!("{package}:\n  Version table:\n     2 500\n        500 {name} ./ Packages\n")
        };
        let (mut repositories, mut policy) = (repository("other", other), table("loki", "other"));
        if let Some(fields) = base {
            repositories.push_str(&repository("base", fields));
            policy.push_str(&table("libc6", "base"));
        }

        let sources = parse_sources(&repositories);
        let tables = VersionTable::parse_all(&policy, &sources).unwrap();
        let updates = ["loki=2".parse().unwrap()].into();
        !select(&updates, &tables, &sources, &["ubuntu".to_owned()]).is_empty()
    }

    #[test]
    fn mirrors_and_additional_archives_belong_to_the_distribution() {
        assert!(is_from_vendor(Some("o=Ubuntu"), "o=Vendor,a=stable"));
        assert!(is_from_vendor(Some("o=Mirror"), "a=stable"));

        assert!(!is_from_vendor(Some("o=Ubuntu"), "o=UbuntuESMApps"));
        assert!(!is_from_vendor(Some("o=Mirror"), "o=Mirror,a=updates"));
        assert!(!is_from_vendor(Some("o=One"), "o=Two,a=noble-security"));
        assert!(!is_from_vendor(None, "o=Mirror"));
    }
}
