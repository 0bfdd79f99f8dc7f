//! The invariants of canaries. The record is independent of the results that the planner stores.

use std::collections::BTreeSet;

use updates_api::api::{Phase, Reason, UpdateTransaction, Version};
use updates_api::{PackageName, TransactionId, UpdateStage};

use super::{Fleet, Host, package_name};

#[derive(Default)]
pub(super) struct CanaryRecord {
    completed: BTreeSet<PackageName>,
    /// Packages of the failed updates that have ended.
    failed: BTreeSet<PackageName>,
    retried: Vec<TransactionId>,
}

fn transaction_of(host: &Host) -> Option<&UpdateTransaction> {
    host.update.as_ref()?.spec.transaction.as_ref()
}

impl CanaryRecord {
    /// Returns the packages of a host's update if the update has failed and was not retried.
    fn failing(&self, host: &Host) -> Vec<PackageName> {
        let Some(t) = transaction_of(host).filter(|t| !self.retried.contains(&t.id)) else {
            return Vec::new();
        };
        let has_failed = matches!(
            t.failure.as_ref().map(|failure| &failure.reason),
            Some(
                Reason::InstallFailed
                    | Reason::Crashed
                    | Reason::Hung
                    | Reason::RebootFailed
                    | Reason::HealthCheckFailed
            )
        );

        let status = host.update.as_ref().and_then(|u| u.status.as_ref());
        let progress = status.and_then(|s| s.progress.as_ref());
        let is_skipped = |p| progress.is_some_and(|progress| progress.skipped_packages.contains(p));
        t.packages
            .iter()
            .filter(|p| has_failed && !is_skipped(*p))
            .cloned()
            .collect()
    }

    pub(super) fn record_end(&mut self, host: &Host, banned: &[PackageName]) {
        self.failed.extend(self.failing(host));
        self.failed.retain(|package| !banned.contains(package));
    }
}

impl Fleet {
    /// Moves all nodes to one stage, and marks all published packages as proven.
    pub fn skip_canaries(&mut self) {
        for update in self.hosts.values_mut().filter_map(|h| h.update.as_mut()) {
            update.spec.stage = UpdateStage::Stable;
        }
        for (name, build) in &self.repository {
            self.standings
                .canary
                .proven
                .insert(Version::Package(package_name(name, build.version)));
        }
    }

    /// Records the completed packages. Sometimes, a user runs `smartup updates retry`.
    pub(super) fn observe_canaries(&mut self) {
        let record = &mut self.canaries;
        for host in self.hosts.values() {
            if transaction_of(host)
                .is_some_and(|t| t.phase == Phase::Finalizing && t.failure.is_none())
            {
                let installed = host.installed.iter();
                record
                    .completed
                    .extend(installed.map(|(name, version)| package_name(name, *version)));
            }
        }
        record
            .failed
            .retain(|p| !self.spec.banned_packages.contains(p));

        let stored = &mut self.standings.canary;
        if !stored.stopped.is_empty() && self.dice.one_in(20) {
            stored.apply_retry(&stored.retry_annotation());
            record
                .retried
                .extend(stored.stopped.iter().map(|stop| stop.transaction.clone()));
            record.failed.clear();
        }
    }

    /// Asserts that no failed package starts, and that no package starts on a second node before
    /// one node has completed the package.
    pub(super) fn check_canaries(&self, starts: &[(&str, &Host, &UpdateTransaction)]) {
        let record = &self.canaries;
        let running = self.hosts.values().filter_map(transaction_of);
        let mut running: Vec<_> = running.filter(|t| t.failure.is_none()).collect();

        for (name, _, transaction) in starts {
            for package in &transaction.packages {
                let is_failing = self
                    .hosts
                    .values()
                    .any(|h| record.failing(h).contains(package));
                assert!(
                    !is_failing && !record.failed.contains(package),
                    "{name} starts the failed {package}\n{}",
                    self.debug_dump()
                );
                assert!(
                    record.completed.contains(package)
                        || running.iter().all(|t| !t.packages.contains(package)),
                    "{name} is a second canary for {package}\n{}",
                    self.debug_dump()
                );
            }
            running.push(transaction);
        }
    }
}
