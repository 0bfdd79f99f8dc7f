//! The retries on another host of a version that breaks the boot, the API or a package script. See
//! "Canaries" and "Trials find the bad package" in docs/reference/updates.md.
//!
//! One other node may try the version if a package script has failed twice on one node, or if a node has not
//! returned in time. Further nodes may follow only while that node has not failed, and for ten minutes after
//! its failure.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use crate::HostId;
use crate::updates::calendar::{DAY, WEEK};
use crate::updates::truth::{Build, Effect};

/// The time after which another node tries, if a node does not return from its update.
const LOST_UPDATE_DELAY: Duration = WEEK;
/// The time after which another node tries, if a node goes down after its update and stays down.
const LOST_CANARY_DELAY: Duration = DAY;

/// Returns true if a build breaks the boot, the API or a package script.
pub(super) fn disables_host(build: &Build) -> bool {
    [Effect::Boot, Effect::Api, Effect::Script]
        .into_iter()
        .any(|effect| build.breaks(effect))
}

#[derive(Debug, Default)]
pub(super) struct Retry {
    /// The start of each failure on each host.
    failures: BTreeMap<HostId, Vec<Timestamp>>,
    /// The hosts that have not returned, each with the time from which another host may try.
    lost: BTreeMap<HostId, Timestamp>,
    /// The one other host that has tried.
    host: Option<HostId>,
}

impl Retry {
    /// Records that the version disables a host now. The failure lasts until [`Self::record_return`].
    pub fn record_failure(&mut self, id: HostId, is_in_update: bool, now: Timestamp) {
        if self.lost.contains_key(&id) {
            return;
        }

        let delay = if is_in_update {
            LOST_UPDATE_DELAY
        } else {
            LOST_CANARY_DELAY
        };
        self.lost.insert(id, now + delay);
        self.failures.entry(id).or_default().push(now);
    }

    pub fn record_return(&mut self, id: HostId) {
        self.lost.remove(&id);
    }

    /// Returns true if a further host may activate `bad`, and then counts that host as the retry. Other
    /// hosts may follow until `grace` after a failure of the retry.
    pub fn admit(&mut self, bad: &Build, id: HostId, grace: Duration, now: Timestamp) -> bool {
        if let Some(host) = self.host {
            let failures = self.failures.get(&host);
            return failures.is_none_or(|starts| now <= starts[0] + grace);
        }

        let has_script_failed_twice =
            bad.breaks(Effect::Script) && self.failures.values().any(|starts| starts.len() > 1);
        let is_due = has_script_failed_twice || self.lost.values().any(|from| *from <= now);
        self.host = is_due.then_some(id);
        is_due
    }
}
