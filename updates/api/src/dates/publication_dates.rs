//! Derives the publication dates of updates from the reports of all nodes.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};

use jiff::Timestamp;

use crate::api::NodeUpdateStatus;
use crate::{PackageId, PatchName};

/// Cluster-wide publication dates of the available updates.
///
/// The date of an update is the earliest date that two nodes confirm, or the time when the update
/// was first recorded here, whichever is earlier. As a result, a new node does not wait weeks for
/// an update that other nodes have known for weeks. A date that only a single node reports applies
/// only to that node.
///
/// Equal package names share one allocation, because thousands of nodes report the same packages.
#[derive(Debug, Default)]
pub struct PublicationDates {
    packages: HashMap<PackageId, KnownSince>,
    patches: HashMap<PatchName, KnownSince>,
    /// Shared names of the installed builds, which have no date.
    installed: HashSet<PackageId>,
    /// Number of package names that remained in `PublicationDates` after unused names were last
    /// pruned.
    used: usize,
}

/// The times at which the operator and the nodes first saw an available update.
#[derive(Debug)]
struct KnownSince {
    /// Time when the update was first recorded in `PublicationDates`.
    first_seen: Timestamp,
    /// The two nodes that report the earliest dates for the update, sorted by date.
    nodes: Vec<(Box<str>, Timestamp)>,
}

impl KnownSince {
    fn new(first_seen: Timestamp) -> Self {
        Self {
            first_seen,
            nodes: Vec::new(),
        }
    }

    fn report(&mut self, node: &str, since: Timestamp) {
        match self.nodes.iter_mut().find(|(name, _)| &**name == node) {
            Some((_, known)) => *known = since.min(*known),
            None => self.nodes.push((node.into(), since)),
        }
        self.nodes.sort_by_key(|(_, since)| *since);
        self.nodes.truncate(2);
    }

    /// Returns the publication date of the update that applies to all nodes: the second-earliest
    /// date that a node reports, or the time when the update was first recorded, whichever is
    /// earlier.
    fn agreed(&self) -> Timestamp {
        let second = self.nodes.get(1).map(|(_, since)| *since);
        second.map_or(self.first_seen, |since| since.min(self.first_seen))
    }
}

impl PublicationDates {
    /// Number of package names that may accumulate beyond twice the count at the last pruning,
    /// before unused names are pruned again.
    const PRUNE_MARGIN: usize = 1024;

    /// Records the dates that a node reports at `now`, and lowers the dates in `status` to the
    /// cluster-wide dates.
    ///
    /// `created_at` is the creation time of the node's `NodeUpdate`, by the clock of the API
    /// server. A reported date before `created_at` applies only to this node. Such a date is either
    /// the real publication date, which the other nodes also report, or the result of a wrong host
    /// clock.
    pub fn settle_dates(
        &mut self,
        node: &str,
        status: &mut NodeUpdateStatus,
        created_at: Option<Timestamp>,
        now: Timestamp,
    ) {
        let is_trusted = |at: Timestamp| created_at.is_none_or(|created_at| at >= created_at);
        for item in status
            .packages
            .iter_mut()
            .flat_map(|listing| &mut listing.available)
        {
            self.prune_unused_names();
            let known = match self.packages.entry(item.name.clone()) {
                Entry::Occupied(known) => {
                    item.name = known.key().clone();
                    known.into_mut()
                }
                Entry::Vacant(new) => new.insert(KnownSince::new(now)),
            };

            if is_trusted(item.since.0) {
                known.report(node, item.since.0);
            }
            item.since.0 = known.agreed().min(item.since.0);

            self.share_names(&mut item.requires);
            if let Some(name) = &mut item.installed {
                if let Some(shared) = self.installed.get(name) {
                    *name = shared.clone();
                } else {
                    self.installed.insert(name.clone());
                }
            }
        }

        for item in status
            .patches
            .iter_mut()
            .flat_map(|listing| &mut listing.available)
        {
            let known = self
                .patches
                .entry(item.name)
                .or_insert_with(|| KnownSince::new(now));
            if is_trusted(item.since.0) {
                known.report(node, item.since.0);
            }
            item.since.0 = known.agreed().min(item.since.0);
        }
    }

    /// Replaces each package name in `packages` with the shared copy, if a node has reported that
    /// name. Without sharing, the download requests of thousands of nodes would each hold their own
    /// copies.
    pub fn share_names(&mut self, packages: &mut [PackageId]) {
        for package in packages {
            if let Some((shared, _)) = self.packages.get_key_value(&*package) {
                *package = shared.clone();
            }
        }
    }

    fn prune_unused_names(&mut self) {
        if self.packages.len() + self.installed.len() > 2 * self.used + Self::PRUNE_MARGIN {
            self.packages.retain(|known, _| !known.is_only_owner());
            self.installed.retain(|known| !known.is_only_owner());
            self.used = self.packages.len() + self.installed.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::api::{AvailableUpdate, UpdateListing};

    fn at(days: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * (20_000 + days))
    }

    fn bash(version: usize) -> PackageId {
        format!("bash={version}").parse().unwrap()
    }

    /// Returns a status with a package and a live patch that the node has known since day `since`.
    fn reports(since: i64) -> NodeUpdateStatus {
        let mut status = NodeUpdateStatus::new(Time(at(0)));
        let checked_at = Some(Time(at(0)));
        let packages = vec![AvailableUpdate::new(bash(1), Time(at(since)))];
        let patches = vec![AvailableUpdate::new(
            "1-2-r3".parse().unwrap(),
            Time(at(since)),
        )];
        status.packages = Some(UpdateListing {
            checked_at: checked_at.clone(),
            error: None,
            unreachable: Vec::new(),
            failing_since: None,
            available: packages,
            blocked: Vec::new(),
            ..UpdateListing::default()
        });
        status.patches = Some(UpdateListing {
            checked_at,
            error: None,
            unreachable: Vec::new(),
            failing_since: None,
            available: patches,
            blocked: Vec::new(),
            ..UpdateListing::default()
        });
        status
    }

    fn ages(status: &NodeUpdateStatus) -> [Timestamp; 2] {
        [
            status.packages.as_ref().unwrap().available[0].since.0,
            status.patches.as_ref().unwrap().available[0].since.0,
        ]
    }

    #[test]
    fn uses_the_earliest_date_that_two_nodes_confirm() {
        let mut builds = PublicationDates::default();
        let mut settle = |node: &str, since, joined, now| {
            let mut status = reports(since);
            builds.settle_dates(node, &mut status, Some(at(joined)), at(now));
            ages(&status)
        };
        assert_eq!(settle("new", -3, -4, 0), [at(-3); 2]);
        assert_eq!(settle("a", -60, -300, 0), [at(-60); 2]);
        assert_eq!(settle("a", -60, -300, 0), [at(-60); 2]);
        assert_eq!(
            settle("new", -3, -4, 0),
            [at(-3); 2],
            "a report from a single node is not sufficient"
        );
        assert_eq!(settle("b", -50, -300, 0), [at(-50); 2]);
        assert_eq!(
            settle("new", -3, -4, 0),
            [at(-50); 2],
            "two nodes are sufficient"
        );
        assert_eq!(
            settle("c", -9000, -1, 0),
            [at(-9000); 2],
            "a date from before the node joined applies to that node"
        );
        assert_eq!(
            settle("new", -3, -4, 0),
            [at(-50); 2],
            "a date from before a node joined does not affect other nodes"
        );
    }

    #[test]
    fn first_seen_date_needs_no_second_node() {
        let mut builds = PublicationDates::default();
        let mut settle = |node: &str, since, now| {
            let mut status = reports(since);
            builds.settle_dates(node, &mut status, None, at(now));
            ages(&status)
        };
        assert_eq!(settle("a", -60, 0), [at(-60); 2]);
        assert_eq!(settle("new", 30, 30), [at(0); 2]);
    }

    #[test]
    fn requested_packages_share_the_reported_names() {
        let mut builds = PublicationDates::default();
        let mut status = reports(0);
        builds.settle_dates("a", &mut status, None, at(0));
        let mut requested = [bash(1), bash(2)];
        builds.share_names(&mut requested);
        assert_eq!(requested, [bash(1), bash(2)]);
        assert!(requested[0].shares_allocation(&status.packages.unwrap().available[0].name));
    }

    #[test]
    fn shares_equal_names_and_prunes_unused_names() {
        let mut builds = PublicationDates::default();
        let mut report_version = |version| {
            let mut status = reports(0);
            status.packages.as_mut().unwrap().available[0].name = bash(version);
            builds.settle_dates("a", &mut status, None, at(0));
            (
                status.packages.unwrap().available.remove(0).name,
                builds.packages.len(),
            )
        };
        let (first, _) = report_version(1);
        assert!(first.shares_allocation(&report_version(1).0));
        for version in 2..10_000 {
            assert!(report_version(version).1 <= 2 * PublicationDates::PRUNE_MARGIN);
        }
        assert!(
            first.shares_allocation(&report_version(1).0),
            "a name that is in use is not pruned"
        );
    }
}
