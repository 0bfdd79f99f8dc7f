//! Reverts the changes that smartup has recorded in the journal of this host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::Role;
use k3s::{Handover, K3sHost, PodRoutes};
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Host, HostLock, Result, UndoOptions, UndoRecord, UndoneChange};
use tokio::time::Instant;

use crate::disruption::Disruption;
use crate::lock::lock_for_changes;
use crate::membership::Membership;
use crate::secrets::pending_tokens_path;

/// The time that k3s has to become healthy after a failed adoption is rolled back.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(300);

/// The components whose journal records [`undo_other`] can revert.
const COMPONENTS: [&str; 5] = [
    firewall::JOURNAL_COMPONENT,
    "k3s",
    k3s::ImagesStep::COMPONENT,
    crate::operator_image::JOURNAL_COMPONENT,
    updates_agent::auto_updates::JOURNAL_COMPONENT,
];

/// The mode of a host reset, which depends on whether the cluster keeps running, is deleted, or has
/// already removed the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResetMode {
    /// Resets the host while the rest of the cluster keeps running. A server takes the cluster
    /// Lease and checks etcd's quorum first. Local volumes prevent the reset.
    KeepQuorum,
    /// Resets the host without checking etcd's quorum, for example because the whole cluster is
    /// deleted.
    Force,
    /// Resets a host that has been removed from its cluster. Even an adopted k3s stays stopped and
    /// loses its credentials.
    Removed,
}

/// Reverts smartup's changes on this host.
///
/// # Errors
/// Refuses if another run or operation is in progress, if the storage of k3s does not respond, or if
/// etcd would lose its quorum. Fails if a change cannot be reverted.
pub async fn reset_host(
    k3s: &K3sHost,
    host: &Host,
    mode: ResetMode,
    packages: bool,
) -> Result<Vec<UndoneChange>> {
    let lock = lock_for_changes(host, HostLock::PATH)?;
    check_journal(host)?;
    k3s::check_reset_storage(k3s).await?;

    // A damaged membership must not prevent a forced reset.
    let saved = Membership::load(k3s).ok().flatten();
    let routes = PodRoutes::of(k3s, saved.as_ref().map(Membership::network))?;

    let undo = async || {
        let Some(lock) = &lock else {
            // In a dry run, this call only records the change.
            updates_boot::restore(host).await?;
            host.dry_run
                .record(plan_reverts(k3s, host, mode, packages)?);
            return Ok(Vec::new());
        };
        undo_changes(k3s, host, packages, &routes, lock).await
    };

    if mode == ResetMode::Removed && !host.dry_run.is_active() {
        record_removal(k3s, host)?;
    }

    let membership = match mode {
        ResetMode::KeepQuorum => Membership::load(k3s)?,
        ResetMode::Force | ResetMode::Removed => None,
    };
    let Some(membership) = membership else {
        if mode == ResetMode::KeepQuorum {
            check_departure(k3s, host).await?;
        }
        return undo().await;
    };

    let operation = format!("resetting server {}", membership.node_ip);
    let disruption = Disruption::begin_if_running(k3s, host, &membership, &operation).await?;
    let undone = async {
        check_departure(k3s, host).await?;
        undo().await
    }
    .await;
    disruption.end(host, undone).await
}

/// Checks that this host can be reset, and returns the changes that [`undo_changes`] makes.
pub(crate) fn plan_reverts(
    k3s: &K3sHost,
    host: &Host,
    mode: ResetMode,
    packages: bool,
) -> Result<Vec<String>> {
    require_root(host)?;
    check_journal(host)?;

    let is_removed = (mode == ResetMode::Removed && Membership::load(k3s)?.is_some())
        || host.fs.exists(removal_marker())?;
    let mut existing = existing_k3s(k3s, host)?;
    if is_removed {
        existing = None;
    }

    let options = undo_options(packages, existing.as_ref());
    let entries = host.journal.entries();
    let records = entries.iter().map(|entry| &entry.undo);
    let mut changes = describe_reverts(records.filter(|record| !options.keeps(record)), packages);
    if is_removed {
        changes.push("stop k3s and delete its credentials".into());
    }
    Ok(changes)
}

/// Fails if a record is unknown or the record of the k3s data is invalid, before the reset has
/// stopped k3s.
fn check_journal(host: &Host) -> Result<()> {
    host.journal.check_revertible()?;
    host.journal
        .entries()
        .iter()
        .try_for_each(|entry| match &entry.undo {
            UndoRecord::Other { component, data } if component == "k3s" => {
                k3s::check_k3s_record(data)
            }
            UndoRecord::Other { component, .. } if !COMPONENTS.contains(&component.as_str()) => {
                Err(unknown_component_error(component))
            }
            _ => Ok(()),
        })
}

fn unknown_component_error(component: &str) -> Error {
    Error::refused(format!(
        "smartup's change record on this host contains an unknown type of change: {component}"
    ))
    .hint("run the command with the newer smartup version that set up this host")
}

/// Returns one line per reverted item, newest first. The journal can record an item several times.
fn describe_reverts<'a>(
    records: impl DoubleEndedIterator<Item = &'a UndoRecord>,
    packages: bool,
) -> Vec<String> {
    let describe = |record: &UndoRecord| match record {
        UndoRecord::Package { package } => packages.then(|| format!("remove package {package}")),
        other => Some(format!("revert {}", describe_change(other))),
    };
    let mut seen = BTreeSet::new();
    records
        .rev()
        .filter_map(describe)
        .filter(|line| seen.insert(line.clone()))
        .collect()
}

/// Returns the path of the marker file that exists while credentials still have to be deleted from
/// a removed host. The file contains the tokens as a JSON array.
fn removal_marker() -> PathBuf {
    Path::new(Host::STATE).join("removal.json")
}

/// Returns the tokens in the [`removal_marker`], or `None` if the host has no marker.
fn read_removal_marker(fs: &system::FileSystem) -> Result<Option<BTreeSet<String>>> {
    fs.read_optional(removal_marker())?
        .map(|marker| serde_json::from_slice(&marker.content))
        .transpose()
        .context(format!("cannot parse {}", removal_marker().display()))
}

/// Records that this host is no longer a member. Every later reset completes the removal, also
/// after an interruption.
pub(crate) fn record_removal(k3s: &K3sHost, host: &Host) -> Result<()> {
    let Some(membership) = Membership::load(k3s)? else {
        return Ok(());
    };
    if !k3s::owns_data(host) {
        let tokens = serde_json::to_vec(&k3s::known_tokens(k3s, membership.role)?);
        host.fs.write_atomically(
            removal_marker(),
            &tokens.context("cannot serialize removal.json")?,
            0o600,
        )?;
    }
    Membership::forget(k3s)
}

/// Returns the state of a k3s whose data outlives a reset, if this host has such a k3s.
fn existing_k3s(k3s: &K3sHost, host: &Host) -> Result<Option<Handover>> {
    if k3s::owns_data(host) {
        return Ok(None);
    }
    Handover::prepare(k3s)
}

/// Checks that a reset of this host loses neither etcd's quorum nor a local volume.
///
/// # Errors
/// Refuses if either could be lost, and fails if the host cannot be inspected.
pub async fn check_departure(k3s: &K3sHost, host: &Host) -> Result<()> {
    check_quorum(k3s, host).await?;

    let Some(volumes) = describe_lost_volumes(k3s, host).await? else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "cannot reset this host: the data in its local volumes would be lost: {volumes}"
    ))
    .hint(
        "migrate the data and delete these directories, or run `smartup reset --local --force` to \
         accept the loss",
    ))
}

/// Lists the local volumes that a reset deletes. Returns `None` if there is no such volume.
///
/// # Errors
/// Fails if the host cannot be inspected.
pub async fn describe_lost_volumes(k3s: &K3sHost, host: &Host) -> Result<Option<String>> {
    let volumes = k3s::volumes_lost_by_reset(k3s, host).await?;
    let paths: Vec<_> = volumes.iter().map(|path| path.to_string_lossy()).collect();
    Ok((!paths.is_empty()).then(|| paths.join(", ")))
}

/// Checks that the other servers keep etcd's quorum without this host. Always succeeds on a host
/// that is not a server, or that uses SQLite.
///
/// # Errors
/// Refuses if etcd would lose its quorum, if the state of etcd cannot be determined, or if the
/// reset would delete the data of a stopped member that other servers can need.
async fn check_quorum(k3s: &K3sHost, host: &Host) -> Result<()> {
    if k3s.uses_sqlite()? {
        return Ok(());
    }

    let node_ip = match Membership::load(k3s)? {
        Some(member) if member.role == Role::Server => Some(member.node_ip),
        // A server that has lost its membership record can still be a member of etcd.
        None if k3s::owns_data(host) => None,
        _ => return Ok(()),
    };
    k3s::may_depart(k3s, host, node_ip, k3s::owns_data(host)).await.map_err(|e| {
        let remedy = e.hint.as_deref().unwrap_or("try again");
        let hint = format!(
            "{remedy}. To accept the loss of etcd quorum and of data, pass --force. To delete the \
             whole cluster, run `smartup reset -f cluster.yaml`"
        );
        e.hint(hint)
    })
}

/// Returns true if a server that was removed is a member of a working cluster again. k3s restarts
/// after the removal of its etcd member, and joins as a new member (the tombstone file in k3s's
/// `pkg/etcd/etcd.go`).
///
/// # Errors
/// Refuses if etcd may be running on this host, but does not return its members.
pub async fn has_rejoined(k3s: &K3sHost) -> Result<bool> {
    if has_etcd_stopped(k3s).await? {
        return Ok(false);
    }

    let members = k3s::retry_request(|| k3s::etcd_members(k3s))
        .await
        .map_err(|e| {
            Error::refused("cannot verify that this server has left etcd")
            .because(e)
            .hint("check the server with `smartup status --local`, and run the same command again")
        })?;

    // After a restore, the members of the new cluster respond at the old addresses.
    Ok(members
        .iter()
        .filter(|m| m.is_healthy() && m.status.as_ref().is_some_and(|status| status.id == m.id))
        .count()
        > 1)
}

/// Returns true if this host certainly runs no etcd member. A slow member has not stopped.
pub(crate) async fn has_etcd_stopped(k3s: &K3sHost) -> Result<bool> {
    let connection = k3s.connect_tcp(
        ([127, 0, 0, 1], kubernetes::ETCD_CLIENT_PORT).into(),
        Duration::from_secs(2),
    );
    Ok(!k3s.fs.exists(k3s::paths::etcd(k3s))?
        || connection
            .await
            .is_err_and(|e| e.kind() == std::io::ErrorKind::ConnectionRefused))
}

/// Reverts smartup's changes on this host. If `packages` is true, also removes the packages that
/// smartup installed.
///
/// # Errors
/// Fails if smartup does not run as root, or if a change cannot be reverted.
pub(crate) async fn undo_changes(
    k3s: &K3sHost,
    host: &Host,
    packages: bool,
    routes: &PodRoutes,
    _lock: &HostLock,
) -> Result<Vec<UndoneChange>> {
    require_root(host)?;
    if k3s::examine_datastore(k3s, host)?.is_lost() {
        // Without smartup's drop-in, the next automatic restart could create a second cluster.
        k3s::stop_all_units(k3s, host).await?;
    }

    updates_agent::remove_recovery_files(host)?;

    // This directory holds the binaries that `smartup apply` uploaded. The current process keeps
    // running even if its own binary is deleted.
    host.fs.remove_tree(Host::BIN_DIR)?;
    host.fs.remove_file(pending_tokens_path())?;

    let Some(tokens) = read_removal_marker(&host.fs)? else {
        let deletes_k3s = k3s::owns_data(host);
        let mut undone = undo_and_restore_k3s(k3s, host, packages).await?;
        if deletes_k3s {
            undone.extend(routes.remove(k3s).await);
        }
        return Ok(undone);
    };

    k3s::stop_all_units(k3s, host).await?;
    let mut undone = undo_journal(k3s, host, undo_options(packages, None)).await?;
    undone.push(k3s::erase_credentials(k3s, host, &tokens).await?);
    undone.extend(routes.remove(k3s).await);

    host.fs.remove_file(removal_marker())?;
    // This call deletes the state directory, which is now empty.
    host.journal.clear()?;
    Ok(undone)
}

/// Undoes the journal. A k3s that existed before smartup keeps its binary and its current tokens.
async fn undo_and_restore_k3s(
    k3s: &K3sHost,
    host: &Host,
    packages: bool,
) -> Result<Vec<UndoneChange>> {
    let Some(existing) = existing_k3s(k3s, host)? else {
        return undo_journal(k3s, host, undo_options(packages, None)).await;
    };

    let had_vip = host
        .journal
        .has_written(Path::new(keepalived::paths::CONFIG));
    let undone = undo_journal(k3s, host, undo_options(packages, Some(&existing))).await;
    // A failed undo can already have restored the old tokens.
    let kept = existing.keep_settings();
    let mut undone = undone?;
    undone.extend(kept?);

    if had_vip {
        reload_restored_keepalived(host).await?;
    }
    undone.extend(existing.restart_if_changed(host).await?);
    Ok(undone)
}

/// Reverts a failed adoption, and restarts k3s unless k3s is healthy. Installed packages and the
/// changes of the operator are kept. The caller must hold the host lock.
///
/// # Errors
/// Fails if a change cannot be reverted, or if k3s is not healthy within 5 minutes.
pub(crate) async fn roll_back_adoption(k3s: &K3sHost, host: &mut Host) -> Result<()> {
    host.deadline = Instant::now() + ROLLBACK_TIMEOUT;
    let existing = Handover::prepare(k3s)?;
    let had_vip = host
        .journal
        .has_written(Path::new(keepalived::paths::CONFIG));

    let mut kept = host.journal.entries();
    kept.retain(|entry| {
        matches!(&entry.undo, UndoRecord::Other { component, .. } if is_operator_component(component))
    });

    let options = undo_options(false, existing.as_ref());
    system::undo_all(host, options, async |host, component, data| {
        if is_operator_component(component) {
            Ok(UndoneChange::left_in_place(component))
        } else {
            undo_other(k3s, host, component, data).await
        }
    })
    .await?;

    for entry in kept {
        host.journal.record(entry.undo)?;
    }

    if had_vip {
        reload_restored_keepalived(host).await?;
    }
    remove_runtime_files(host)?;

    match existing {
        Some(existing) => existing.restart_unless_healthy(host).await,
        None => Ok(()),
    }
}

/// True for the changes that `enable-updates` and the operator can make before an adoption.
fn is_operator_component(component: &str) -> bool {
    component == crate::operator_image::JOURNAL_COMPONENT
        || component == updates_agent::auto_updates::JOURNAL_COMPONENT
}

/// Reloads a keepalived that ran before smartup. Otherwise, keepalived would keep running smartup's
/// health check, which no longer exists, and would release the VIP.
async fn reload_restored_keepalived(host: &Host) -> Result<()> {
    let unit = keepalived::paths::UNIT;
    if host.systemd.is_active(unit).await? {
        host.systemd.reload_unit(unit).await?;
    }
    Ok(())
}

fn require_root(host: &Host) -> Result<()> {
    if !host.facts.root {
        return Err(Error::failed("smartup must run as root").hint("run the command with sudo"));
    }
    Ok(())
}

fn undo_options(packages: bool, existing: Option<&Handover>) -> UndoOptions {
    UndoOptions {
        keep: existing.map_or_default(Handover::kept_files),
        keep_unit: existing.and_then(Handover::kept_unit),
        packages,
    }
}

async fn undo_journal(
    k3s: &K3sHost,
    host: &Host,
    options: UndoOptions,
) -> Result<Vec<UndoneChange>> {
    k3s::restore::remove_rejoin_drop_in(k3s).await?;
    let kept_kernel = updates_boot::restore(host).await?;

    let mut undone = system::undo_all(host, options, async |host, component, data| {
        undo_other(k3s, host, component, data).await
    })
    .await?;
    undone.extend(kept_kernel.map(UndoneChange::left_in_place));
    remove_runtime_files(host)?;
    Ok(undone)
}

/// Removes the results of checks from `/run`. The journal does not record these files. A stale
/// track file would keep the VIP away from this host in the next setup.
fn remove_runtime_files(host: &Host) -> Result<()> {
    for path in [
        keepalived::paths::UNREADY,
        keepalived::paths::UNHEALTHY,
        keepalived::paths::HEARTBEAT,
        keepalived::paths::ONLY_SERVER,
        firewall::VERIFIED_RECORD,
    ] {
        host.fs.remove_file(Path::new(path))?;
    }
    Ok(())
}

/// Reverts a change that `component` has recorded.
async fn undo_other(
    k3s: &K3sHost,
    host: &Host,
    component: &str,
    data: &serde_json::Value,
) -> Result<UndoneChange> {
    match component {
        firewall::JOURNAL_COMPONENT => firewall::undo_change(host, data).await,
        "k3s" => k3s::undo_k3s(k3s, host, data).await,
        k3s::ImagesStep::COMPONENT => k3s::ImagesStep::remove_archives(k3s),
        crate::operator_image::JOURNAL_COMPONENT => {
            crate::operator_image::undo_image(k3s, data).await
        }
        updates_agent::auto_updates::JOURNAL_COMPONENT => {
            updates_agent::auto_updates::undo_hold(host, data)
        }
        other => Err(unknown_component_error(other)),
    }
}

/// Returns a short description of the item that a journal record reverts, e.g. `unit k3s.service`.
pub fn describe_change(undo: &UndoRecord) -> String {
    match undo {
        UndoRecord::File { path, .. } | UndoRecord::Installed { path, .. } => {
            format!("file {}", path.display())
        }
        UndoRecord::Symlink { path, .. } => format!("symbolic link {}", path.display()),
        UndoRecord::Directory { path } => format!("directory {}", path.display()),
        UndoRecord::Unit { unit, .. } => format!("unit {unit}"),
        UndoRecord::Sysctl { key, .. } => format!("sysctl {key}"),
        UndoRecord::Module { module } => format!("kernel module {module}"),
        UndoRecord::Unknown => "change of a newer smartup version".into(),
        UndoRecord::Package { package } => {
            format!("package {package} (removed only with --packages)")
        }
        UndoRecord::Other { component, .. } if component == "k3s" => "k3s pods and data".into(),
        UndoRecord::Other { component, .. } if component == k3s::ImagesStep::COMPONENT => {
            "image archives".into()
        }
        UndoRecord::Other { component, .. }
            if component == crate::operator_image::JOURNAL_COMPONENT =>
        {
            "operator image".into()
        }
        UndoRecord::Other { component, data }
            if component == updates_agent::auto_updates::JOURNAL_COMPONENT =>
        {
            format!(
                "override that disables {}",
                data.get("service")
                    .and_then(|name| name.as_str())
                    .unwrap_or("automatic updates")
            )
        }
        UndoRecord::Other { component, .. } => format!("{component} rule"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_lists_each_item_once_and_packages_only_on_request() {
        let module = || UndoRecord::Module {
            module: "overlay".into(),
        };
        let package = UndoRecord::Package {
            package: "keepalived".into(),
        };
        let records = [module(), module(), package];
        assert_eq!(describe_reverts(records.iter(), false).len(), 1);
        let all = describe_reverts(records.iter(), true);
        assert_eq!(all.len(), 2);
        assert!(all[0].contains("keepalived"), "{all:?}");
    }

    #[test]
    fn each_stored_removal_marker_loads_whole() {
        for sample in integration_formats::samples("removal") {
            let root = sample.on_host("/var/lib/smartup/removal.json");
            sample
                .assert_whole(&read_removal_marker(&system::FileSystem::at(root.path())).unwrap());
        }
    }

    #[test]
    fn each_stored_journal_has_only_known_components() {
        for sample in integration_formats::samples("journal") {
            for entry in sample.json_lines() {
                if let Some(component) = entry["component"].as_str() {
                    assert!(COMPONENTS.contains(&component), "{component} in {sample:?}");
                }
            }
        }
    }
}
