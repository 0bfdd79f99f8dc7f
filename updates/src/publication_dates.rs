//! Publication dates of builds, from the reports of all nodes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use jiff::Timestamp;

use crate::api::NodeUpdateStatus;
use crate::{PackageName, PatchName};

/// Publication dates of what nodes lack, all together: a build is as old as two nodes say, or as it
/// is known here, so that a node that is new does not wait weeks for what the others have known of
/// for as long. What one node alone says concerns only itself. Equal names are one in memory:
/// thousands of nodes lack the same packages.
#[derive(Debug, Default)]
pub struct PublicationDates {
    packages: HashMap<PackageName, KnownSince>,
    patches: HashMap<PatchName, KnownSince>,
    /// Number of names in use when it was last looked.
    used: usize,
}

/// Times since which a build is known.
#[derive(Debug)]
struct KnownSince {
    /// Time at which it was first reported here.
    here: Timestamp,
    /// The two nodes that have known it for longest, the first of them first.
    nodes: Vec<(Box<str>, Timestamp)>,
}

impl KnownSince {
    fn new(here: Timestamp) -> Self {
        Self {
            here,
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

    /// Time that counts for all nodes.
    fn agreed(&self) -> Timestamp {
        let second = self.nodes.get(1).map(|(_, since)| *since);
        second.map_or(self.here, |since| since.min(self.here))
    }
}

impl PublicationDates {
    /// So many are kept before it is looked for those that nobody else has any more.
    const FEW: usize = 1024;

    /// Takes in what a node reports `now`, and makes it say what is known by now. `since`: when the
    /// node's `NodeUpdate` was made, by the API server's clock. What a node says of the time before
    /// concerns only itself: where it is the time of publication, the others have it too, and
    /// otherwise the host's clock was wrong.
    pub fn settle_dates(
        &mut self,
        node: &str,
        status: &mut NodeUpdateStatus,
        since: Option<Timestamp>,
        now: Timestamp,
    ) {
        let counts = |at: Timestamp| since.is_none_or(|since| at >= since);
        for item in status
            .packages
            .iter_mut()
            .flat_map(|listing| &mut listing.available)
        {
            self.forget_gone();
            let known = match self.packages.entry(item.name.clone()) {
                Entry::Occupied(known) => {
                    item.name = known.key().clone();
                    known.into_mut()
                }
                Entry::Vacant(new) => new.insert(KnownSince::new(now)),
            };
            if counts(item.since.0) {
                known.report(node, item.since.0);
            }
            item.since.0 = known.agreed().min(item.since.0);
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
            if counts(item.since.0) {
                known.report(node, item.since.0);
            }
            item.since.0 = known.agreed().min(item.since.0);
        }
    }

    /// Replaces each name with the shared copy, if a node has reported that name. Without sharing,
    /// the download requests of thousands of nodes would each hold their own copies.
    pub fn share_names(&mut self, packages: &mut [PackageName]) {
        for package in packages {
            if let Some((shared, _)) = self.packages.get_key_value(&*package) {
                *package = shared.clone();
            }
        }
    }

    fn forget_gone(&mut self) {
        if self.packages.len() > 2 * self.used + Self::FEW {
            self.packages.retain(|known, _| !known.is_only_owner());
            self.used = self.packages.len();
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

    fn bash(version: usize) -> PackageName {
        format!("bash={version}").parse().unwrap()
    }

    /// What a node reports of a package and a live patch that it has known for so long.
    fn reports(since: i64) -> NodeUpdateStatus {
        let mut status = NodeUpdateStatus::new(Time(at(0)));
        let checked_at = Some(Time(at(0)));
        let packages = vec![AvailableUpdate {
            name: bash(1),
            since: Time(at(since)),
            security: None,
        }];
        let patches = vec![AvailableUpdate {
            name: "1-2-r3".parse().unwrap(),
            since: Time(at(since)),
            security: None,
        }];
        status.packages = Some(UpdateListing {
            checked_at: checked_at.clone(),
            error: None,
            unreachable: Vec::new(),
            available: packages,
        });
        status.patches = Some(UpdateListing {
            checked_at,
            error: None,
            unreachable: Vec::new(),
            available: patches,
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
    fn a_build_is_as_old_as_two_nodes_say() {
        let mut builds = PublicationDates::default();
        let mut said = |node: &str, since, joined, now| {
            let mut status = reports(since);
            builds.settle_dates(node, &mut status, Some(at(joined)), at(now));
            ages(&status)
        };
        assert_eq!(said("new", -3, -4, 0), [at(-3); 2]);
        assert_eq!(said("a", -60, -300, 0), [at(-60); 2]);
        assert_eq!(said("a", -60, -300, 0), [at(-60); 2]);
        assert_eq!(
            said("new", -3, -4, 0),
            [at(-3); 2],
            "a single report is sufficient"
        );
        assert_eq!(said("b", -50, -300, 0), [at(-50); 2]);
        assert_eq!(said("new", -3, -4, 0), [at(-50); 2], "two do");
        assert_eq!(
            said("c", -9000, -1, 0),
            [at(-9000); 2],
            "what was published long ago, or a clock that is wrong"
        );
        assert_eq!(
            said("new", -3, -4, 0),
            [at(-50); 2],
            "is no word for the others"
        );
    }

    #[test]
    fn what_is_known_here_needs_no_second_node() {
        let mut builds = PublicationDates::default();
        let mut said = |node: &str, since, now| {
            let mut status = reports(since);
            builds.settle_dates(node, &mut status, None, at(now));
            ages(&status)
        };
        assert_eq!(said("a", -60, 0), [at(-60); 2]);
        assert_eq!(said("new", 30, 30), [at(0); 2]);
    }

    #[test]
    fn requested_packages_share_the_reported_names() {
        let mut builds = PublicationDates::default();
        let mut status = reports(0);
        builds.settle_dates("a", &mut status, None, at(0));
        let mut requested = [bash(1), bash(2)];
        builds.share_names(&mut requested);
        assert_eq!(requested, [bash(1), bash(2)]);
        assert!(requested[0].is_same(&status.packages.unwrap().available[0].name));
    }

    #[test]
    fn equal_names_are_one_and_those_of_nobody_are_forgotten() {
        let mut builds = PublicationDates::default();
        let mut one = |version| {
            let mut status = reports(0);
            status.packages.as_mut().unwrap().available[0].name = bash(version);
            builds.settle_dates("a", &mut status, None, at(0));
            (
                status.packages.unwrap().available.remove(0).name,
                builds.packages.len(),
            )
        };
        let (first, _) = one(1);
        assert!(first.is_same(&one(1).0));
        for version in 2..10_000 {
            assert!(one(version).1 <= 2 * PublicationDates::FEW);
        }
        assert!(first.is_same(&one(1).0), "one that is in use is kept");
    }
}
