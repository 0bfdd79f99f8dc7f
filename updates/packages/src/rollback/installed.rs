//! Keeps the files of installed packages before they have an update. A repository with only the newest
//! build drops the installed build at the moment at which a rollback starts to need it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use system::{Machine, Result};
use tokio::time::Instant;
use updates_api::{PackageId, UpdateImpact};

use super::download::{FETCH_TIMEOUT, download, offered_sizes};
use crate::download_space::spare_space;
use crate::prepare::cache::CACHE_LIMIT;
use crate::prepare::store::{self, Sizes};
use crate::{PackageFiles, PackageManager};

/// The size in bytes after which a download ends. A timeout on a slow link then loses little.
const BATCH_SIZE: u64 = 32 << 20;

/// Directories that contain no executable and no configuration file.
const INERT_DIRECTORIES: [&str; 8] = [
    "/usr/include",
    "/usr/share/doc",
    "/usr/share/fonts",
    "/usr/share/icons",
    "/usr/share/info",
    "/usr/share/licenses",
    "/usr/share/locale",
    "/usr/share/man",
];

/// The names of the directories whose content takes effect in every boot.
const BOOT_DIRECTORIES: [&str; 7] = [
    "boot",
    "dracut",
    "modprobe.d",
    "selinux",
    "sysctl.d",
    "systemd",
    "udev",
];

/// The harm that an update of a package can do to a node, starting with the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    /// The package has services, shared libraries, or settings for the boot.
    System,
    /// The package has other binaries or data. A package without files can still have scripts.
    Other,
    Inert,
}

impl Risk {
    fn of_package(name: &str, files: &PackageFiles) -> Self {
        if UpdateImpact::of_package(name).is_some() {
            return Self::System;
        }
        let paths = files.get(name).into_iter().flatten();
        let risks = paths.map(|path| Self::of_path(Path::new(path)));
        risks.min().unwrap_or(Self::Other)
    }

    fn of_path(path: &Path) -> Self {
        let is_library = path.parent().is_some_and(|own| own.ends_with("lib64"));
        let is_for_boot = |name: &&str| path.iter().any(|part| part == *name);

        if INERT_DIRECTORIES.iter().any(|own| path.starts_with(own)) {
            Self::Inert
        } else if is_library || BOOT_DIRECTORIES.iter().any(is_for_boot) {
            Self::System
        } else {
            Self::Other
        }
    }
}

/// Downloads the installed builds that could harm the host in an update, within the limit of the cache.
/// Does nothing if the host can rebuild its packages. Stops after 5 minutes, and continues in the next call.
///
/// # Errors
/// Fails if a query fails. A failed download is only logged, and does not stop the other downloads.
pub async fn keep_installed(host: &Machine, manager: &dyn PackageManager) -> Result<()> {
    let Some(downgrader) = manager.downgrader().filter(|tool| !tool.can_rebuild()) else {
        return Ok(());
    };
    let mut installed = manager.installed(host).await?;
    installed.retain(|build| !downgrader.keeps_installed(build));

    let absent = store::absent(host, &installed)?;
    let offered = offered_sizes(host, downgrader, &absent).await?;
    if offered.is_empty() {
        return Ok(());
    }

    let names = installed.iter().map(PackageId::name).collect();
    let files = downgrader.installed_files(host, &names).await?;
    let sources = manager.source_names(host).await?;

    // Half of the spare space remains for the downloads of updates.
    let used: u64 = store::inodes(host)?.values().sum();
    let room = CACHE_LIMIT
        .saturating_sub(used)
        .min(spare_space(host, 0)? / 2);

    let started = Instant::now();
    for batch in select(&installed, &offered, &files, &sources, room) {
        let remaining = FETCH_TIMEOUT.saturating_sub(started.elapsed());
        if remaining.as_secs() == 0 {
            break;
        }
        if let Err(e) = download(host, manager, downgrader, batch, remaining).await {
            tracing::warn!("cannot keep the installed packages: {}", e.chain());
        }
    }
    Ok(())
}

/// Returns the batches of `offered` builds that fit into `room` bytes, by risk and then by size. The
/// builds of a source package stay together, because a rollback needs all of them.
fn select(
    installed: &BTreeSet<PackageId>,
    offered: &Sizes,
    files: &PackageFiles,
    sources: &BTreeMap<String, String>,
    mut room: u64,
) -> Vec<Sizes> {
    let mut groups = BTreeMap::<&str, (Risk, Sizes)>::new();
    for build in installed {
        let name = build.name();
        let source = sources.get(name).map_or(name, String::as_str);
        let (risk, sizes) = groups.entry(source).or_insert((Risk::Inert, Sizes::new()));

        *risk = Risk::of_package(name, files).min(*risk);
        sizes.extend(offered.get(build).map(|size| (build.clone(), *size)));
    }

    let total = |sizes: &Sizes| sizes.values().copied().fold(0, u64::saturating_add);
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.retain(|(risk, sizes)| *risk != Risk::Inert && !sizes.is_empty());
    groups.sort_by_key(|(risk, sizes)| (*risk, total(sizes)));

    let mut batches: Vec<Sizes> = Vec::new();
    for (_, sizes) in groups {
        let Some(rest) = room.checked_sub(total(&sizes)) else {
            continue;
        };
        room = rest;

        match batches.last_mut() {
            Some(batch) if total(batch) + total(&sizes) <= BATCH_SIZE => batch.extend(sizes),
            _ => batches.push(sizes),
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_riskiest_source_packages_fill_the_room_first() {
        let packages = [
            ("tool", "/usr/bin/tool", 1_u64),
            ("manual", "/usr/share/doc/systemd/README", 1),
            ("agent", "/usr/lib/systemd/system/agent.service", 20),
            ("agent-doc", "/usr/share/doc/agent/README", 5),
            ("libnet", "/usr/lib64/libnet.so.1", 10),
            ("blobs", "/usr/lib/udev/blobs", 600),
        ];
        let (mut offered, mut files) = (Sizes::new(), PackageFiles::new());
        for (name, path, size) in packages {
            offered.insert(format!("{name}-1-1.noarch").parse().unwrap(), size << 20);
            files.insert(name.into(), vec![path.into()]);
        }
        let installed = offered.keys().cloned().collect();
        let sources = [("agent-doc".to_owned(), "agent".to_owned())].into();

        let selected = |room: u64| {
            let batches = select(&installed, &offered, &files, &sources, room << 20);
            let names = batches.iter().map(|batch| {
                let names: Vec<_> = batch.keys().map(PackageId::name).collect();
                names.join(" ")
            });
            names.collect::<Vec<_>>()
        };
        assert_eq!(selected(512), ["libnet", "agent agent-doc tool"]);
        assert_eq!(selected(35), ["libnet", "agent agent-doc"]);
        assert_eq!(selected(34), ["libnet tool"]);
    }
}
