//! The restart that restores the packet filter rules and the routes of k3s.
//!
//! In nftables mode, kube-proxy does not notice deleted rules until a Service changes. A rollback
//! would restore neither rules nor routes. Pods keep running during the restart.

use std::time::Duration;

use jiff::SignedDuration;
use kubernetes::quorum::StopPurpose;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Machine, Result};
use updates_api::api::RollbackRecord;
use updates_api::{BootId, TransactionId};
use updates_packages::rollback::boot_id;

use super::rollback;
use crate::node_runtime::{K3sHost, describe_node, etcd, reconnect};
use crate::state_dir::StateDir;
use crate::task::host_uptime;

/// The volatile state file that limits the restarts to one per [`RestartCause`] and boot.
const RESTART_FILE: &str = "k3s-restart.json";
/// The timeout for the requests to systemd and etcd, which must not keep the guard from a rollback.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which an update task waits for the routes after a restart. Together with
/// [`REQUEST_TIMEOUT`], the value is below one minute, so that the task does not count as hung.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(30);
const ROUTES_INTERVAL: Duration = Duration::from_secs(1);

/// The installation or the rollback of updates. Both run the scripts that can delete the rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestartCause {
    updates: Vec<TransactionId>,
    /// True if the packages were restored in this boot.
    #[serde(default)]
    is_rollback: bool,
}

impl RestartCause {
    pub(super) fn of(updates: &[TransactionId], records: &[RollbackRecord], boot: &BootId) -> Self {
        Self {
            updates: updates.to_vec(),
            is_rollback: records.iter().any(|record| {
                updates.contains(&record.transaction) && record.boot_id.as_ref() == Some(boot)
            }),
        }
    }

    pub(super) fn current(host: &Machine, updates: &[TransactionId]) -> Result<Self> {
        Ok(Self::of(
            updates,
            &rollback::records(host)?,
            &boot_id(host)?,
        ))
    }
}

#[derive(Serialize, Deserialize)]
struct Restart {
    #[serde(flatten)]
    cause: RestartCause,
    uptime: SignedDuration,
}

/// Returns the uptime at which k3s was restarted for `cause` in this boot.
pub(super) fn restarted_at(
    state_dir: &StateDir,
    cause: &RestartCause,
) -> Result<Option<SignedDuration>> {
    match state_dir.read_volatile::<Restart>(RESTART_FILE)? {
        Some(restart) if restart.cause == *cause => Ok(Some(restart.uptime)),
        _ => Ok(None),
    }
}

/// Returns whether an interface of flannel has an IPv4 route, or `None` if the routes are unknown.
pub(crate) fn has_pod_routes(host: &Machine) -> Option<bool> {
    let table = host.fs.read_to_string("/proc/net/route").ok()?;
    Some(table.lines().any(|route| route.starts_with("flannel")))
}

/// Restarts k3s and waits for its routes, if the installation or the rollback of `updates` has
/// deleted the routes. `before` is the earlier result of [`has_pod_routes`]. The controller starts
/// the node checks when the update task ends, and would not wait for the host guard.
pub(crate) async fn restore_routes(
    host: &K3sHost,
    updates: &[TransactionId],
    before: Option<bool>,
) {
    if !are_routes_lost(host, before) || describe_node(host).await.has_upgrade_tool() {
        return;
    }
    let request = async { restart(host, RestartCause::current(host, updates)?).await };

    // The node checks decide whether a failure matters.
    if let Err(e) = Box::pin(repair_routes(host, before, request)).await {
        tracing::warn!("{}", e.chain());
    }
}

fn are_routes_lost(host: &Machine, before: Option<bool>) -> bool {
    before == Some(true) && has_pod_routes(host) == Some(false)
}

async fn repair_routes(
    host: &Machine,
    before: Option<bool>,
    request: impl Future<Output = Result<()>>,
) -> Result<()> {
    if !are_routes_lost(host, before) {
        return Ok(());
    }

    request.await?;
    let wait = async {
        while are_routes_lost(host, before) {
            tokio::time::sleep(ROUTES_INTERVAL).await;
        }
    };
    tokio::time::timeout(ROUTES_TIMEOUT, wait)
        .await
        .context("the routes of flannel are still missing after the restart of k3s")
}

/// Restarts k3s if k3s is running. Does not wait for the result.
///
/// # Errors
/// Returns `Refused` if etcd might lose quorum. Fails if systemd does not respond.
pub(super) async fn restart(host: &K3sHost, cause: RestartCause) -> Result<()> {
    tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(request_restart(host, cause)))
        .await
        .context("cannot restart k3s to restore its rules and routes")?
}

async fn request_restart(host: &K3sHost, cause: RestartCause) -> Result<()> {
    // The update may have restarted D-Bus.
    let host = reconnect(host).rediscover().await?;
    let Some(installation) = host.installation() else {
        return Err(Error::failed("cannot find the systemd unit of k3s"));
    };
    let runtime = describe_node(&host).await;
    if let Some(reason) = etcd::stop_obstacle(&host, &runtime, StopPurpose::Routine).await {
        return Err(Error::refused(format!(
            "cannot restart k3s to restore its rules and routes: {reason}"
        )));
    }

    // The record comes first, so that a failed write cannot cause repeated restarts.
    let restart = Restart {
        cause,
        uptime: host_uptime(&host),
    };
    StateDir::of(&host).write_volatile(RESTART_FILE, &restart)?;

    tracing::warn!("restarting k3s, because the update may have deleted its rules or routes");
    host.systemd.restart_if_running(&installation.unit).await
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use updates_api::api::RecordState;

    use super::*;

    #[test]
    fn a_restart_counts_neither_for_another_update_nor_for_a_rollback() {
        let root = tempfile::tempdir().unwrap();
        let state_dir = StateDir::of(&Machine::at(root.path()));
        let boot: BootId = "01234567-89ab-cdef-0123-456789abcdef".parse().unwrap();
        let first: Vec<TransactionId> = vec!["0123456789abcdef".parse().unwrap()];
        let second: Vec<TransactionId> = vec!["fedcba9876543210".parse().unwrap()];
        let restored = RollbackRecord {
            missing: Vec::new(),
            manual: Vec::new(),
            failed: Vec::new(),
            transaction: first[0].clone(),
            packages: Vec::new(),
            state: RecordState::Restored,
            message: None,
            trigger: None,
            boot_id: Some(boot.clone()),
        };
        let found = |updates: &[TransactionId], records: &[RollbackRecord]| {
            restarted_at(&state_dir, &RestartCause::of(updates, records, &boot)).unwrap()
        };
        assert_eq!(found(&first, &[]), None);

        let uptime = SignedDuration::from_secs(70);
        let cause = RestartCause::of(&first, &[], &boot);
        state_dir
            .write_volatile(RESTART_FILE, &Restart { cause, uptime })
            .unwrap();
        assert_eq!(found(&first, &[]), Some(uptime));
        assert_eq!(found(&second, &[]), None);
        assert_eq!(found(&first, &[restored]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_update_task_waits_only_for_routes_that_the_task_has_deleted() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        host.fs.create_dir_all("/proc/net").unwrap();
        let set_routes = |table: &str| host.fs.write("/proc/net/route", table).unwrap();
        let refused = || std::future::ready(Err(Error::refused("etcd might lose quorum")));
        let started = Instant::now();

        set_routes("flannel.1");
        repair_routes(&host, Some(true), refused()).await.unwrap();
        set_routes("cni0");
        repair_routes(&host, Some(false), refused()).await.unwrap();
        repair_routes(&host, Some(true), refused())
            .await
            .unwrap_err();
        assert_eq!(started.elapsed(), Duration::ZERO);

        let ineffective = std::future::ready(Ok(()));
        repair_routes(&host, Some(true), ineffective)
            .await
            .unwrap_err();
        assert!(started.elapsed() >= ROUTES_TIMEOUT);

        let effective = async {
            set_routes("flannel.1");
            Ok(())
        };
        repair_routes(&host, Some(true), effective).await.unwrap();
    }

    #[test]
    fn only_the_routes_of_flannel_lead_to_other_nodes() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        assert_eq!(has_pod_routes(&host), None);

        host.fs.create_dir_all("/proc/net").unwrap();
        for (interface, expected) in [("flannel.1", true), ("flannel-wg", true), ("cni0", false)] {
            let table = format!("Iface\tDestination\n{interface}\t00012A0A\n");
            host.fs.write("/proc/net/route", table).unwrap();
            assert_eq!(has_pod_routes(&host), Some(expected));
        }
    }

    #[test]
    fn each_stored_restart_loads_whole() {
        for sample in integration_formats::samples("k3s-restart") {
            let root = sample.on_host("/run/smartup/k3s-restart.json");
            let state_dir = StateDir::of(&Machine::at(root.path()));
            sample.assert_whole(&state_dir.read_volatile::<Restart>(RESTART_FILE).unwrap());
        }
    }
}
