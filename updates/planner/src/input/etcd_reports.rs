//! Combines the reports of the update agents about etcd.
//!
//! The list is the union of the reports, so that no host can shrink it. A report can only make the member
//! of another node count as unhealthy. A member that is no Node has no report, so each node relies on its
//! own query of that member.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::api::{EtcdReport, Reason};

use super::NodeInput;
use super::quorum_hold::{EtcdState, EtcdVoter};

/// The maximum number of members that a message names.
const MAX_NAMED: usize = 5;

impl<'a> NodeInput<'a> {
    pub(crate) fn etcd_report(&self) -> Option<&'a EtcdReport> {
        self.status()?.etcd.as_ref()
    }

    /// Returns the reason why this node belongs to the control plane, but cannot list the members.
    pub(crate) fn unknown_etcd_members(&self) -> Option<&'a str> {
        let report = self.etcd_report()?;
        match &report.error {
            Some(error) => Some(error.as_str()),
            None if self.server && report.members.is_empty() => {
                Some("the host runs neither an API server nor etcd")
            }
            None => None,
        }
    }

    pub(crate) fn describe_unknown_members(&self) -> Option<String> {
        let cause = self.unknown_etcd_members()?;
        Some(format!("cannot list the members of etcd: {cause}"))
    }

    fn etcd_member(&self) -> Option<&'a str> {
        self.etcd_report()?.local.as_deref()
    }
}

/// Returns the reason why the member on `node` must not go down. Returns `None` for a node without a
/// known member.
pub(crate) fn hold_reason(
    node: &NodeInput<'_>,
    nodes: &[NodeInput<'_>],
) -> Option<(Reason, String)> {
    let local = node.etcd_member()?;
    let mut voters = voters(node.etcd_report()?, nodes);
    // While a member is being replaced, the two that remain have not accepted a downtime.
    if voters.len() == 2 && voters.contains_key(local) {
        let ids: Vec<_> = voters.keys().copied().collect();
        for other in nodes.iter().filter(|other| other.ready) {
            let (Some(id), Some(report)) = (other.etcd_member(), other.etcd_report()) else {
                continue;
            };
            if !ids.contains(&id) && report.members.iter().any(|own| own.id == local) {
                let node = other.name().to_owned();
                voters.insert(
                    id,
                    EtcdVoter {
                        node,
                        healthy: false,
                    },
                );
            }
        }
    }

    let lost = voters
        .iter()
        .filter(|(id, own)| **id != local && !own.healthy);
    let lost: Vec<_> = lost.map(|(_, voter)| voter.node.clone()).collect();
    // Two members can have the same name, and a name can differ from that of the Node.
    let by_id = voters.iter().map(|(id, voter)| EtcdVoter {
        node: (*id).to_owned(),
        healthy: voter.healthy,
    });
    let (reason, message) = EtcdState::Voters(by_id.collect()).hold_reason(local, |_| false)?;

    let lost = config::shorten_list(&lost, MAX_NAMED, ", ");
    Some((reason, format!("{message}; unhealthy member: {lost}")))
}

/// Returns the voting members by ID, as they count for the node with the report `own`.
fn voters<'a>(own: &'a EtcdReport, nodes: &[NodeInput<'a>]) -> BTreeMap<&'a str, EtcdVoter> {
    // A worker can run an unrelated etcd cluster, and a node that is down has an old list.
    let is_same_cluster = |other: &&EtcdReport| {
        let mut ids = other.members.iter().map(|member| &member.id);
        ids.any(|id| own.members.iter().any(|member| member.id == *id))
    };
    let ready = nodes.iter().filter(|node| node.ready);
    let reports = ready
        .filter_map(NodeInput::etcd_report)
        .filter(is_same_cluster);
    // A host whose own member has failed may reach no other member either.
    let sees_others = own.local.as_ref().is_none_or(|id| own.is_healthy(id));

    let mut voters = BTreeMap::new();
    for member in std::iter::once(own).chain(reports).flat_map(|r| &r.members) {
        let id = member.id.as_str();
        voters.entry(id).or_insert_with(|| {
            let hosts = nodes.iter().filter(|node| node.etcd_member() == Some(id));
            let hosts: Vec<_> = hosts.collect();
            let confirms = |host: &&NodeInput<'_>| {
                host.ready
                    && !host.may_reboot_by_itself()
                    && host.etcd_report().is_some_and(|own| own.is_healthy(id))
            };
            EtcdVoter {
                node: (hosts.first().map_or(member.name.as_str(), |h| h.name())).to_owned(),
                healthy: hosts.iter().all(confirms)
                    && (own.is_healthy(id) || !sees_others && !hosts.is_empty()),
            }
        });
    }
    voters
}

/// Returns the names of the members that the control plane lists, and that run on no Node.
pub(crate) fn members_outside<'a>(nodes: &[NodeInput<'a>]) -> BTreeSet<&'a str> {
    let servers = || nodes.iter().filter(|node| node.server);
    // A server without a list, or without a report, can be the host of any member.
    let is_complete = |node: &NodeInput<'_>| {
        node.etcd_report().is_some() && node.unknown_etcd_members().is_none()
    };
    if !servers().all(is_complete) {
        return BTreeSet::new();
    }

    let on_nodes: BTreeSet<_> = servers().filter_map(NodeInput::etcd_member).collect();
    servers()
        .filter(|node| node.ready && node.runs_api())
        .filter_map(NodeInput::etcd_report)
        .flat_map(|report| &report.members)
        // A host cannot identify a member that it has never seen running.
        .filter(|member| member.healthy && !on_nodes.contains(member.id.as_str()))
        .map(|member| member.name.as_str())
        .collect()
}
