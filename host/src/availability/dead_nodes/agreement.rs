//! Decides whether enough servers agree that a node is dead. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use config::Role;
use kubernetes::NodeInfo;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::prober::Observation;

/// The time for which a report counts. A server renews its report several times per second.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// The nodes that are silent for one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    /// The time of the report. Readers only notice a change, so the clocks need not agree.
    pub(super) renewed: jiff::Timestamp,
    pub(super) silent: BTreeSet<String>,
}

/// The nodes that the servers agree on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Agreement {
    pub(super) dead: BTreeSet<String>,
    /// The nodes that any server has doubts about. Their endpoints replace no withdrawn endpoint.
    pub(super) doubtful: BTreeSet<String>,
}

/// The reports of the other servers, by node name.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// Each report, with the earliest time at which the report can have been written. That time is
    /// unknown until the report changes, because a server that has failed leaves its report behind.
    by_server: BTreeMap<String, (Report, Option<Instant>)>,
    last_read: Option<Instant>,
}

impl Reports {
    pub(super) fn record(&mut self, reports: BTreeMap<String, Report>, started: Instant) {
        let dated = reports.into_iter().map(|(server, report)| {
            let written = match self.by_server.get(&server) {
                Some((previous, written)) if *previous == report => *written,
                _ => self.last_read,
            };
            (server, (report, written))
        });
        self.by_server = dated.collect();
        self.last_read = Some(started);
    }

    /// Returns the nodes that are silent for this server and for a majority of all servers, but at
    /// least two. Returns no node if more than a third of the nodes are in doubt, because the
    /// network is then the likely cause.
    pub(super) fn agreement(
        &self,
        own: &Observation,
        nodes: &[NodeInfo],
        now: Instant,
    ) -> Agreement {
        let servers = nodes.iter().filter(|node| node.role == Role::Server);
        let required = (servers.clone().count() / 2 + 1).max(2);
        let fresh: Vec<&Report> = servers
            .filter_map(|server| self.by_server.get(&server.name))
            .filter(|(_, written)| written.is_some_and(|at| now.duration_since(at) <= REPORT_TTL))
            .map(|(report, _)| report)
            .collect();

        let mut doubtful = own.doubtful.clone();
        doubtful.extend(fresh.iter().flat_map(|report| report.silent.clone()));
        if doubtful.len() > (nodes.len() / 3).max(1) {
            return Agreement::default();
        }

        let mut dead = own.silent.clone();
        dead.retain(|node| {
            let agreeing = fresh.iter().filter(|report| report.silent.contains(node));
            1 + agreeing.count() >= required
        });
        Agreement { dead, doubtful }
    }
}

#[cfg(test)]
mod tests {
    use kubernetes::Readiness;

    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(ToString::to_string).collect()
    }

    /// Returns the servers s1, s2, … and the agent nodes a1, a2, ….
    fn cluster(servers: u32, agents: u32) -> Vec<NodeInfo> {
        let node = |name, role| NodeInfo {
            name,
            role,
            witness: false,
            ready: Readiness::Ready,
            reason: None,
            version: String::new(),
            address: String::new(),
            cordoned: false,
            has_file_attributes: false,
        };
        let servers = (1..=servers).map(|i| node(format!("s{i}"), Role::Server));
        let agents = (1..=agents).map(|i| node(format!("a{i}"), Role::Agent));
        servers.chain(agents).collect()
    }

    /// Returns the dead nodes after two reads. `renewal` is the timestamp in the second read.
    fn dead(
        nodes: &[NodeInfo],
        own: &[&str],
        others: &[(&str, &[&str])],
        renewal: i64,
        age: Duration,
    ) -> BTreeSet<String> {
        let now = Instant::now();
        let mut reports = Reports::default();
        for second in [0, renewal] {
            let read = others.iter().map(|(server, silent)| {
                let report = Report {
                    renewed: jiff::Timestamp::from_second(second).unwrap(),
                    silent: names(silent),
                };
                (server.to_string(), report)
            });
            reports.record(read.collect(), now);
        }

        let own = Observation {
            silent: names(own),
            doubtful: names(own),
        };
        reports.agreement(&own, nodes, now + age).dead
    }

    fn dead_now(nodes: &[NodeInfo], own: &[&str], others: &[(&str, &[&str])]) -> BTreeSet<String> {
        dead(nodes, own, others, 1, Duration::ZERO)
    }

    #[test]
    fn an_agreement_requires_this_server_and_a_majority_of_at_least_two() {
        let s3: &[&str] = &["s3"];
        assert_eq!(dead_now(&cluster(3, 0), s3, &[("s2", s3)]), names(s3));
        assert!(dead_now(&cluster(3, 0), s3, &[]).is_empty());
        assert!(dead_now(&cluster(3, 0), &[], &[("s2", s3)]).is_empty());
        assert!(dead_now(&cluster(1, 3), &["a1"], &[]).is_empty());
        assert!(dead_now(&cluster(5, 0), s3, &[("s2", s3)]).is_empty());
    }

    #[test]
    fn only_servers_are_observers() {
        assert!(dead_now(&cluster(3, 1), &["s3"], &[("a1", &["s3"])]).is_empty());
    }

    #[test]
    fn a_report_counts_only_while_its_server_renews_it() {
        let (nodes, s3): (_, &[&str]) = (cluster(3, 0), &["s3"]);
        assert!(dead(&nodes, s3, &[("s2", s3)], 0, Duration::ZERO).is_empty());
        assert!(dead(&nodes, s3, &[("s2", s3)], 1, 2 * REPORT_TTL).is_empty());
    }

    #[test]
    fn nothing_happens_if_many_nodes_seem_to_be_down() {
        let two: &[&str] = &["a1", "a2"];
        assert_eq!(dead_now(&cluster(3, 3), two, &[("s2", two)]), names(two));
        assert!(dead_now(&cluster(3, 2), two, &[("s2", two)]).is_empty());
        assert!(dead_now(&cluster(3, 2), &["a1"], &[("s2", two)]).is_empty());
    }
}
