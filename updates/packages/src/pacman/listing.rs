//! Lists the updates that a host with pacman lacks. Arch Linux does not support partial upgrades,
//! so one obstacle blocks all updates.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::api::{BlockCause, PackageSelection, SecurityFix};

use super::{
    PackageInfo, build_from_info, dry_run, find_successors, installed_build, parse_infos,
    parse_newer, read_installed, read_repositories, read_upgrades, refresh_repositories,
    upgrade_of,
};
use crate::fix_sources::KernelPackages;
use crate::{
    AvailableUpgrades, BlockedUpgrade, PackageTransaction, PackageUpgrade, UnreachableRepository,
};

/// Refreshes the repositories, and lists the updates that the host lacks.
pub(crate) async fn available(
    host: &Machine,
    selection: &PackageSelection,
) -> Result<AvailableUpgrades> {
    refresh_repositories(host).await?;
    let all = read_repositories(host).await?;
    let local = read_installed(host).await?;
    let all = parse_infos(&all);
    let local = parse_infos(&local);

    let mut found = AvailableUpgrades::default();
    for line in read_upgrades(host).await?.lines() {
        let ignored = line.strip_suffix("[ignored]");
        let newer = parse_newer(ignored.unwrap_or(line));
        let Some(mut upgrade) = newer.and_then(|(name, _, new)| upgrade_of(all.get(&(name, new))?))
        else {
            found.unreachable.push(UnreachableRepository {
                name: "pacman".to_owned(),
                reason: format!("cannot read the metadata of '{line}'; run `pacman -Syu`"),
            });
            continue;
        };

        upgrade.installed = installed_build(&local, &upgrade.package);
        if ignored.is_some() {
            let message =
                "pacman ignores the package; change IgnorePkg or IgnoreGroup in /etc/pacman.conf"
                    .to_owned();
            found.blocked.push(BlockedUpgrade {
                upgrade,
                cause: BlockCause::Held,
                message,
            });
        } else {
            found.upgrades.push(upgrade);
        }
    }

    for (new, old) in find_successors(host, &all, &local).await? {
        let installed = build_from_info(old);
        found
            .upgrades
            .extend(upgrade_of(new).map(|new| PackageUpgrade { installed, ..new }));
    }

    found.upgrades.dedup_by(|a, b| a.package == b.package);
    if found.upgrades.is_empty() {
        return Ok(found);
    }

    let requested = found.upgrades.iter().map(|u| u.package.clone()).collect();
    let planned = match dry_run(host, &requested).await? {
        Ok(transaction) => planned_infos(all.values(), &transaction),
        Err(reason) => {
            let obstacle = format!("{reason}; run `pacman -Syu` to resolve the problem");
            return Ok(block_all(found, BlockCause::KeptBack, &obstacle));
        }
    };

    if let Some((cause, obstacle)) = deselected(&planned, selection) {
        return Ok(block_all(found, cause, &obstacle));
    }

    let mut added: Vec<_> = planned.into_iter().filter_map(upgrade_of).collect();
    added.retain(|new| !requested.contains(&new.package));
    if let Some(first) = found.upgrades.first_mut() {
        first.requires = added.iter().map(|new| new.package.clone()).collect();
    }
    found.upgrades.extend(added);

    found.upgrades.sort_by(|a, b| a.package.cmp(&b.package));
    Ok(found)
}

/// Lists a newer kernel as a fix. The fix keeps the stage delay, because it pulls in all upgrades.
pub(super) fn mark_kernel_fixes(found: &mut AvailableUpgrades, kernel: &KernelPackages) {
    let blocked = found.blocked.iter_mut().map(|entry| &mut entry.upgrade);
    for upgrade in found.upgrades.iter_mut().chain(blocked) {
        if upgrade
            .installed
            .as_ref()
            .is_some_and(|old| kernel.builds.contains(old))
        {
            upgrade.security = Some(SecurityFix {
                keeps_stage_delay: true,
                in_use: true,
                ..SecurityFix::default()
            });
        }
    }
}

/// Returns the total size in bytes of the package files of a transaction.
pub(crate) async fn download_size(host: &Machine, transaction: &PackageTransaction) -> Result<u64> {
    let all = read_repositories(host).await?;
    let all = parse_infos(&all);
    Ok(planned_infos(all.values(), transaction)
        .into_iter()
        .filter_map(|info| upgrade_of(info)?.download)
        .fold(0, u64::saturating_add))
}

fn planned_infos<'a, 'b>(
    all: impl Iterator<Item = &'a PackageInfo<'b>>,
    transaction: &PackageTransaction,
) -> Vec<&'a PackageInfo<'b>> {
    let builds: BTreeSet<_> = transaction.packages().collect();
    all.filter(|info| build_from_info(info).is_some_and(|build| builds.contains(&build)))
        .collect()
}

/// Returns the cause and the remedy if `selection` omits any of the `planned` packages.
fn deselected(
    planned: &[&PackageInfo<'_>],
    selection: &PackageSelection,
) -> Option<(BlockCause, String)> {
    if selection.security_only == Some(true) {
        let obstacle = "only security fixes are selected; unset host.packages.securityOnly";
        return Some((BlockCause::Excluded, obstacle.to_owned()));
    }

    let patterns = &selection.repositories;
    let id = planned
        .iter()
        .filter_map(|info| info.get("Repository"))
        .find(|id| !patterns.is_empty() && !patterns.iter().any(|p| p.matches(id)))?;
    let obstacle = format!(
        "the repository {id} is not selected; add the repository to host.packages.repositories"
    );
    Some((BlockCause::RepositoryNotSelected, obstacle))
}

fn block_all(mut found: AvailableUpgrades, cause: BlockCause, obstacle: &str) -> AvailableUpgrades {
    found
        .blocked
        .extend(found.upgrades.drain(..).map(|upgrade| BlockedUpgrade {
            upgrade,
            cause,
            message: format!("pacman does not support partial upgrades: {obstacle}"),
        }));
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    #[tokio::test]
    async fn an_upgrade_with_unreadable_metadata_is_reported() {
        let script = r#"case "$*" in
            *-Si*) echo 'name=bash version=5.2-1' ;;
            *-Qu*) echo 'bash 5.1-1 -> 5.2-1' ;;
        esac"#;
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("pacman", script)]);

        let found = available(&host, &PackageSelection::default())
            .await
            .unwrap();
        assert!(found.upgrades.is_empty());
        assert!(found.unreachable[0].reason.contains("bash 5.1-1 -> 5.2-1"));
    }
}
