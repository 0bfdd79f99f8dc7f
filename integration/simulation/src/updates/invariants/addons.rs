//! Checks what a drain does to replicated storage, and to pods that an operator restarts.

use std::time::Duration;

use jiff::Timestamp;

use crate::updates::cluster::{Provider, Storage};
use crate::updates::judge::Invariant;
use crate::updates::model::Model;
use crate::{HostId, NAMES};

/// The default `timeouts.drain`. The wait for a shorter recovery is part of every rollout.
const SLOW_RECOVERY: Duration = Duration::from_secs(30 * 60);
/// The time after which the wait for a volume needs action: almost three hours.
const VOLUME_ALARM_DELAY: Duration = Duration::from_secs(175 * 60);

fn recovers_slowly(storage: &Storage, now: Timestamp) -> bool {
    storage
        .degraded_since
        .is_some_and(|since| storage.rebuild > SLOW_RECOVERY || since + SLOW_RECOVERY <= now)
}

/// Returns the host that Longhorn never releases, because the volume has no other replica.
fn only_host(storage: &Storage) -> Option<HostId> {
    let is_single = storage.provider != Provider::Rook && storage.replicas.len() == 1;
    storage.replicas.keys().copied().find(|_| is_single)
}

impl Model {
    /// Records a slow recovery as news, because smartup cannot know its duration.
    pub(super) fn track_storage(&mut self, now: Timestamp) {
        let mut is_slow = false;
        for storage in &self.workloads.storage {
            if recovers_slowly(storage, now) {
                is_slow = true;
                self.judge.has_slow_ceph |= storage.provider == Provider::Rook;
            }
        }
        if is_slow {
            self.record_news(now, Duration::ZERO);
        }
    }

    /// Returns true if storage may keep a host from being drained in this window.
    pub(super) fn waits_for_storage(&self, now: Timestamp, id: HostId) -> bool {
        let mut all = self.workloads.storage.iter();
        all.any(|storage| recovers_slowly(storage, now) || only_host(storage) == Some(id))
    }

    /// Returns true if storage is a cause for an alarm.
    pub(super) fn has_blocking_storage(&self, now: Timestamp) -> bool {
        self.judge.has_slow_ceph
            || self.workloads.storage.iter().any(|storage| {
                only_host(storage).is_some()
                    || storage
                        .degraded_since
                        .is_some_and(|since| since + VOLUME_ALARM_DELAY <= now)
            })
    }

    /// Checks an eviction or a reboot that stops a pod, if that pod serves replicas.
    pub(super) fn judge_replica_loss(&mut self, now: Timestamp, pod: usize) {
        let pod = &self.workloads.pods[pod];
        let (Some(app), Some(host), true) = (pod.app(), pod.host(), pod.is_ready()) else {
            return;
        };
        let software = self.workloads.apps[app].software;
        let works = self.hosts[&host].harmed_by.is_empty() && !self.hosts[&host].is_out();

        let mut violations = Vec::new();
        for storage in &mut self.workloads.storage {
            if storage.software() != software || !storage.replicas.contains_key(&host) {
                continue;
            }

            storage.disrupted.insert(host);
            if works && let Some(other) = storage.disrupted.iter().find(|other| **other != host) {
                violations.push(format!(
                    "the replica of {} on {} is stopped before the replica on {} is rebuilt",
                    storage.name, NAMES[host], NAMES[*other]
                ));
            }
        }
        for text in violations {
            self.violate(now, Invariant::DisruptionIsSafe, "second replica", text);
        }
    }

    /// Checks the restart of a pod by its operator after a request for an eviction.
    pub(in crate::updates) fn judge_restart(&mut self, now: Timestamp, pod: usize) {
        let pod = &self.workloads.pods[pod];
        let (Some(app), Some(host)) = (pod.app(), pod.host()) else {
            return;
        };

        if !self.workloads.nodes[&host].is_cordoned {
            let text = format!("{} is restarted on a node that is not cordoned", pod.name);
            self.violate(now, Invariant::DisruptionIsSafe, "side effect", text);
        }
        self.limit_eviction(now, host, app);
    }
}
