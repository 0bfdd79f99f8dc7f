//! Reads the state of the host at the start of a reconciliation.

use std::path::Path;

use jiff::Timestamp;
use system::{CacheMode, FileCache, Result};
use updates_api::api::{NodeUpdate, Phase, StoredSnapshots};
use updates_api::{BootId, Distribution, TransactionId};
use updates_packages::rollback::boot_id;
use updates_runtime::ClusterClients;

use crate::host::{OwnedUnitSnapshot, TaskCache, storage_services};
use crate::next_step::{Observed, TaskUnitSnapshot, inhibited_reboot, listing_outdated_at};
use crate::node_runtime::watch::NodeFacts;
use crate::node_runtime::{K3sHost, data_directory, vital_certificates_expiry};
use crate::recovery::{RecoveryCache, RecoveryState};
use crate::services::{ServiceState, critical_services};
use crate::state_dir::{ServicesBefore, StateDir};
use crate::task::host_uptime;
use crate::update_check::CheckHistory;
use crate::vip::{ServerAddress, VipLocation, VipProbe};
use crate::{host, snapshots};

/// The directory of the host's network namespace. `/proc/net` has the namespace of the pod.
const HOST_NETWORK: &str = "/proc/1/net";

/// The values that earlier reconciliations have read from the files of the host.
#[derive(Default)]
pub(super) struct HostCache {
    boot: FileCache<BootId>,
    storage_services: FileCache<Vec<String>>,
    tasks: TaskCache,
    address: FileCache<Option<ServerAddress>>,
    recovery: RecoveryCache,
    inventory: FileCache<Inventory>,
}

/// The facts that the update agent only reports. No step of an update depends on these facts.
#[derive(Clone)]
pub(super) struct Inventory {
    pub distribution: Option<Distribution>,
    pub certificates_expire_at: Option<Timestamp>,
    pub snapshots: Option<StoredSnapshots>,
}

impl Inventory {
    /// The fact of an unreadable file is missing until that file changes or the cache expires.
    fn read(host: &K3sHost, cache: &mut FileCache<Self>) -> Result<Self> {
        let data = data_directory(host);
        cache.get(host, CacheMode::Revalidate, |host| {
            Ok(Self {
                distribution: updates_packages::distribution(host),
                certificates_expire_at: vital_certificates_expiry(host, &data),
                snapshots: snapshots::stored_snapshots(host),
            })
        })
    }
}

/// The steps of a transaction or of a download never rely on an earlier read.
fn cache_mode(object: &NodeUpdate) -> CacheMode {
    match requested_work(object) {
        Some(_) => CacheMode::Bypass,
        None => CacheMode::Revalidate,
    }
}

/// The observed state of the host on which a reconciliation is based.
pub(super) struct HostReading {
    pub now: Timestamp,
    pub boot: BootId,
    units: [OwnedUnitSnapshot; 2],
    pub services: Vec<ServiceState>,
    pub storage_services: Vec<String>,
    /// The critical services that were running before the current transaction started, or `None` if
    /// the services have not been recorded for that transaction.
    before: Option<ServicesBefore>,
    /// The name and state of each service that ran before the transaction and is not running now.
    stopped: Vec<String>,
    pub k3s: K3sHost,
    pub facts: NodeFacts,
    vip: Option<VipProbe>,
    pub api_endpoint: Option<String>,
    vip_location: VipLocation,
    /// True if the update agent stopped keepalived to release the VIP.
    vip_released: bool,
    pub reboot_inhibitor: Option<String>,
    pub recovery: RecoveryState,
    pub inventory: Inventory,
}

impl HostReading {
    pub(super) async fn observe(
        host: &K3sHost,
        facts: NodeFacts,
        clients: &ClusterClients,
        object: &NodeUpdate,
        cache: &mut HostCache,
    ) -> Result<Self> {
        let transaction = object.spec.transaction.as_ref();
        let mode = cache_mode(object);
        let boot = cache.boot.get(host, mode, boot_id)?;
        let now = host.now();

        let storage_services = cache.storage_services.get(host, mode, storage_services)?;
        let critical = critical_services(&facts.runtime, &object.spec.host, &storage_services);
        let (units, services) =
            host::observe_units(host, &critical, &mut cache.tasks, mode).await?;

        let before = match transaction {
            Some(t) => StateDir::of(host)
                .services_before()?
                .filter(|b| b.transaction == t.id),
            None => None,
        };
        let stopped = match &before {
            Some(before) => host::unrecovered_services(host, &before.services, &services).await?,
            None => Vec::new(),
        };

        let (vip, api_endpoint) = match cache.address.get(host, mode, ServerAddress::of_host)? {
            Some(ServerAddress::Vip(vip)) => (Some(vip), None),
            Some(ServerAddress::Endpoint(url)) => (None, Some(url)),
            None => (None, None),
        };
        let vip_location = match &vip {
            Some(vip) if transaction.is_some_and(|t| t.phase() == Phase::ReleasingVip) => {
                vip.locate_vip(host, Path::new(HOST_NETWORK), clients)
                    .await?
            }
            _ => VipLocation::None,
        };
        let vip_released = StateDir::of(host).is_vip_released();

        // In `Rebooting`, the controller needs the lock that the reboot task found, even if that
        // lock has been released since.
        let reboot_inhibitor = if transaction.is_some_and(|t| t.phase() == Phase::Rebooting) {
            inhibited_reboot(&units[0].as_snapshot())
        } else {
            host.systemd.reboot_inhibitor().await
        };

        Ok(Self {
            now,
            boot,
            units,
            services,
            storage_services,
            before,
            stopped,
            k3s: host.clone(),
            facts,
            vip,
            api_endpoint,
            vip_location,
            vip_released,
            reboot_inhibitor,
            recovery: RecoveryState::read(host, &mut cache.recovery, mode)?,
            inventory: Inventory::read(host, &mut cache.inventory)?,
        })
    }

    pub(super) fn tasks(&self) -> [TaskUnitSnapshot<'_>; 2] {
        self.units.each_ref().map(OwnedUnitSnapshot::as_snapshot)
    }

    pub(super) fn observed<'a>(
        &'a self,
        object: &'a NodeUpdate,
        checks: &CheckHistory,
    ) -> Observed<'a> {
        let [update, check] = self.tasks();
        let id = object.spec.transaction.as_ref().map(|t| &t.id);
        let progress = object
            .status
            .as_ref()
            .and_then(|s| s.progress.as_ref())
            .filter(|p| Some(&p.transaction) == id);

        Observed {
            skipped: progress.map_or(&[], |p| &p.skipped_packages),
            now: self.now,
            uptime: host_uptime(&self.k3s),
            boot: &self.boot,
            transaction: object.spec.transaction.as_ref(),
            download: object.spec.download.as_ref(),
            rules: &object.spec.host,
            listing_stale: checks.may_lag(listing_outdated_at(&update)),
            update,
            check,
            services_recorded_for: self.before.as_ref().map(|b| &b.transaction),
            vip_location: self.vip_location,
            vip_released: self.vip_released,
            stopped_services: &self.stopped,
            trial_boot: self
                .recovery
                .trial_boot
                .as_ref()
                .map(|trial_boot| trial_boot.state),
            holds_kernel: self.recovery.holds_kernel,
        }
    }

    pub(super) fn has_vip(&self, object: &NodeUpdate) -> Result<bool> {
        Ok(match self.vip_location {
            VipLocation::Here => true,
            VipLocation::Elsewhere => false,
            // Keep the previous value until another server holds the VIP.
            VipLocation::Lost => object.status.as_ref().is_some_and(|s| s.has_vip),
            VipLocation::None => self
                .vip
                .as_ref()
                .map(|v| v.is_here(&self.k3s, Path::new(HOST_NETWORK)))
                .transpose()?
                .unwrap_or(false),
        })
    }
}

/// The identity of the work that a `NodeUpdate` spec requests: the ID and the phase of a
/// transaction, or the ID of a download without a phase.
pub(super) type WorkId = (TransactionId, Option<Phase>);

pub(super) fn requested_work(object: &NodeUpdate) -> Option<WorkId> {
    match (&object.spec.transaction, &object.spec.download) {
        (Some(transaction), _) => Some((transaction.id.clone(), Some(transaction.phase()))),
        (None, download) => download.as_ref().map(|request| (request.id.clone(), None)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;
    use system::Machine;

    use super::*;

    #[test]
    fn a_transaction_bypasses_the_cache() {
        let at = "2026-11-21T01:00:00Z";
        let object = json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "auto", "check": "", "transaction": {
                "id": "0123456789abcdef", "packages": [], "patches": [],
                "reboot": updates_api::api::Reboots::default(), "startedAt": at, "phase": "Checking", "since": at,
            }},
        });
        let mut object: NodeUpdate = serde_json::from_value(object).unwrap();
        assert_eq!(cache_mode(&object), CacheMode::Bypass);

        object.spec.transaction = None;
        assert_eq!(cache_mode(&object), CacheMode::Revalidate);
    }

    #[test]
    fn an_unchanged_inventory_costs_one_query_of_the_metadata() {
        const FILE: &str = "/etc/os-release";
        let root = tempfile::tempdir().unwrap();
        let plain = K3sHost::at(root.path());
        plain.fs.create_dir_all("/etc").unwrap();
        plain.fs.write(FILE, "NAME=Debian\nVERSION_ID=9\n").unwrap();

        let accesses = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&accesses);
        let mut machine = Machine::at(root.path());
        machine.fs = machine.fs.with_interceptor(Arc::new(move |_, path| {
            counted.fetch_add(usize::from(path == Path::new(FILE)), Ordering::Relaxed);
            Ok(())
        }));
        let host = K3sHost::new(machine, Arc::clone(plain.connector()));
        let mut cache = FileCache::default();
        let mut read = || {
            let inventory = Inventory::read(&host, &mut cache).unwrap();
            (
                inventory.distribution.unwrap().name,
                accesses.swap(0, Ordering::Relaxed),
            )
        };

        assert_eq!(read(), ("Debian 9".into(), 2));
        assert_eq!(read(), ("Debian 9".into(), 1));

        plain
            .fs
            .write(FILE, "NAME=Debian\nVERSION_ID=10\n")
            .unwrap();
        assert_eq!(read().0, "Debian 10");
    }
}
