//! Finds the limits of a listing: the date of the advisories, and the updates of other vendors.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use system::{Context as _, Machine, Result};
use updates_api::PackageId;
use updates_api::api::Coverage;

use crate::fix_sources::has_declared_mirror;
use crate::rpm::catalog::Catalog;
use crate::rpm::frontend::{Frontend, Policy};
use crate::rpm::vendors::vendor_packages;

/// The directories in which dnf 4, dnf 5 and zypper keep a directory for each repository.
const CACHES: [&str; 3] = [
    "/var/cache/dnf",
    "/var/cache/libdnf5",
    "/var/cache/zypp/raw",
];

pub(super) async fn find(
    manager: &impl Frontend,
    host: &Machine,
    catalog: &Catalog,
) -> Result<Coverage> {
    // The advisories of an extra repository such as EPEL do not cover the base system.
    let libc = BTreeSet::from(["glibc".to_owned()]);
    let builds = manager.providers(host, &Policy::default(), &libc).await?;
    let repositories: BTreeSet<_> = builds
        .values()
        .flat_map(|build| &build.repositories)
        .map(String::as_str)
        .collect();

    let installed: Vec<_> = catalog
        .installed
        .iter()
        .map(|(build, metadata)| (build.name(), metadata.vendor.as_str()))
        .collect();
    let names = vendor_packages(&installed);
    let updated = catalog.candidates.iter().map(PackageId::name);
    let of_vendors = updated.filter(|name| names.contains(name));
    Ok(Coverage {
        index_date: advisories_date(host, &repositories)?.map(Into::into),
        declared_mirror: has_declared_mirror(host)?,
        vendor_updates: Coverage::limit(of_vendors.map(str::to_owned)),
        ..Coverage::default()
    })
}

/// Returns the date of the newest advisory index of the `repositories`. The frozen repository of a release has
/// no such index.
fn advisories_date(host: &Machine, repositories: &BTreeSet<&str>) -> Result<Option<Timestamp>> {
    let mut directories: Vec<PathBuf> = Vec::new();
    for cache in CACHES {
        directories.extend(host.fs.entries(cache)?);
    }

    let mut newest = None;
    for directory in directories {
        let path = directory.join("repodata/repomd.xml");
        if repositories.iter().any(|id| is_cache_of(&directory, id))
            && let Some(xml) = host.fs.read_text(&path)?
        {
            let document = roxmltree::Document::parse(&xml)
                .context(format_args!("cannot parse {}", path.display()))?;
            newest = newest.max(updateinfo_time(&document));
        }
    }
    Ok(newest)
}

/// zypper names the directory after the repository, and dnf appends a hash of 16 digits.
fn is_cache_of(directory: &Path, repository: &str) -> bool {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let Some(rest) = name.strip_prefix(repository.replace('/', "_").as_str()) else {
        return false;
    };
    rest.is_empty()
        || rest
            .strip_prefix('-')
            .is_some_and(|hash| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()))
}

fn updateinfo_time(repomd: &roxmltree::Document<'_>) -> Option<Timestamp> {
    let data = repomd
        .descendants()
        .find(|node| node.attribute("type") == Some("updateinfo"))?;
    let time = data
        .children()
        .find(|node| node.has_tag_name("timestamp"))?;

    // Older versions of createrepo write a fraction.
    let seconds = time.text()?.trim().split('.').next()?;
    Timestamp::from_second(seconds.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_advisories_of_the_base_system_date_the_index() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        for (directory, kind, time) in [
            ("dnf/baseos-0123456789abcdef", "updateinfo", "100"),
            ("dnf/baseos-extra-0123456789abcdef", "updateinfo", "900"),
            ("libdnf5/fedora-0123456789abcdef", "primary", "50"),
            ("zypp/raw/update", "updateinfo", "200.5"),
        ] {
            let directory = format!("/var/cache/{directory}/repodata");
            let xml = format!(
                "<repomd xmlns='http://linux.duke.edu/metadata/repo'>\
                 <data type='{kind}'><timestamp>{time}</timestamp></data></repomd>"
            );
            host.fs.create_dir_all(&directory).unwrap();
            host.fs
                .write(format!("{directory}/repomd.xml"), &xml)
                .unwrap();
        }

        for (repositories, expected) in [
            (vec!["baseos"], Some(100)),
            (vec!["fedora"], None),
            (vec!["baseos", "update"], Some(200)),
        ] {
            let found = advisories_date(&host, &repositories.into_iter().collect()).unwrap();
            assert_eq!(found.map(Timestamp::as_second), expected);
        }
    }
}
