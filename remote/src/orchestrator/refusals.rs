//! Refuses a run or a single host if a change would endanger the cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use config::Role;
use system::{Error, ErrorReason};

use super::outcome::{HostId, HostOutcome};
use super::progress::HostProgress;
use super::prune_limit::check_prune_limit;
use super::{HostOrder, Operation, Orchestrator, PlacementStage};
use crate::protocol::ToNode;

impl Orchestrator {
    /// Returns true if a failure or a refusal prevents the run from starting or continuing.
    pub fn has_to_stop(&self) -> bool {
        self.invalid_host().is_some()
            || self.blocking_failure().is_some()
            || self.prune_refusal().is_some()
    }

    /// Returns the error that prevents pruning and therefore blocks the whole run.
    ///
    /// Returns `None` if any host has not reported its state. The unlisted nodes cannot be
    /// identified in that case, so the run continues and removes no node.
    pub fn prune_refusal(&self) -> Option<Error> {
        if !self.prunes || self.progress.iter().any(|s| s.state.is_none()) {
            return None;
        }

        let Some(unlisted) = self.unlisted_nodes() else {
            let error = Error::failed("cannot prune nodes: no server returned the node list");
            return Some(error.hint(
                "if the Kubernetes API is down, repair the cluster by running `smartup \
                    apply` without --prune first",
            ));
        };

        let nodes = self.cluster_nodes();
        let all: Vec<_> = nodes.into_iter().flatten().map(|node| node.role).collect();
        let unlisted: Vec<_> = unlisted.iter().map(|node| node.role).collect();
        check_prune_limit(&all, &unlisted).err()
    }

    /// Returns the name of a host whose failure shows that cluster.yaml must be corrected.
    fn invalid_host(&self) -> Option<&HostProgress> {
        self.progress.iter().find(|s| s.is_invalid())
    }

    /// Returns the reason why no change may start, if a host that all other hosts depend on has
    /// failed. The checks of the other hosts continue, so that one run reports all problems.
    pub(super) fn blocking_failure(&self) -> Option<String> {
        let failed =
            |host: &&HostProgress| matches!(host.outcome, Some(HostOutcome::Failed { .. }));
        let (host, problem) = match self.operation {
            Operation::Adopt => (self.progress.iter().find(failed)?, "cannot be adopted"),
            Operation::Apply => (
                self.progress.get(self.vip_san_server?).filter(failed)?,
                "cannot add the API address to the API certificate",
            ),
        };
        let name = &host.listed.name;
        Some(format!("{name} {problem}, so no host was changed"))
    }

    /// Stops all hosts if the failure of any host shows that cluster.yaml or the binary is wrong.
    pub(super) fn abort_for_invalid_host(&mut self) -> Option<Vec<HostOrder>> {
        let host = self.invalid_host()?;
        let problem = if host.has_newer_version() {
            "has a newer smartup version"
        } else {
            "conflicts with cluster.yaml"
        };
        let reason = format!("{} {problem}, so no host was changed", host.listed.name);
        // The report contains only selected hosts, and must contain the cause.
        for host in self.progress.iter_mut().filter(|host| host.is_invalid()) {
            host.listed.selected = true;
        }
        Some(self.skip_hosts((0..self.progress.len()).collect(), &reason))
    }

    /// Returns the reason why the cluster must not start to move to another API address. A node
    /// that the run does not include would keep an address that no longer exists. The rest of an
    /// interrupted move is never refused.
    fn move_refusal(&self) -> Option<Error> {
        let servers = || self.listed_servers().map(|(_, s)| s);
        let mut members = servers().filter(|s| s.listed.runs_api() && s.cluster_ca().is_some());
        let old = members.next()?.moves_from()?;
        if !members.all(HostProgress::moves) {
            return None;
        }

        let problem = if let Some(server) = servers().find(|s| !s.listed.selected) {
            format!("the server {} is not selected", server.listed.name)
        } else if let Some(server) = servers().find(|s| s.has_failed()) {
            format!("the server {} failed its checks", server.listed.name)
        } else if let Some(unlisted) = self.unlisted_nodes() {
            format!(
                "the node {} is not listed or not selected",
                unlisted.first()?.name
            )
        } else {
            "no server returned the node list".to_owned()
        };

        let kind = old.kind();
        let error = Error::refused(format!(
            "cannot move the API address away from the {kind} {old}: {problem}"
        ));
        Some(error.with_reason(ErrorReason::ImmutableSetting).hint(format!(
            "list every node in cluster.yaml, make all servers healthy, and run `smartup apply` \
             without --only. To repair or remove a node first, set the {kind} {old} in \
             cluster.yaml again"
        )))
    }

    /// Returns the refusal for a move whose servers run separate clusters with the same CA. A server
    /// of the original of a restored copy would otherwise look like the rest of an interrupted move.
    fn copy_refusal(&self) -> Option<Error> {
        self.moves_from()?;
        let mut views = self.listed_servers().filter_map(|(_, server)| {
            let members: BTreeSet<_> = server
                .survey
                .as_ref()?
                .nodes
                .as_ref()?
                .iter()
                .filter(|node| node.role == Role::Server)
                .map(|node| (&node.name, &node.address))
                .collect();
            (!members.is_empty()).then_some((&server.listed.name, members))
        });

        let (first, expected) = views.next()?;
        let (other, _) = views.find(|(_, members)| *members != expected)?;
        let error = Error::refused(format!(
            "cannot move the API address: {first} and {other} report different server nodes, so \
             these hosts belong to different clusters"
        ));
        Some(error.with_reason(ErrorReason::OtherCluster).hint(
            "a restored copy has the same CA as the original cluster. Delete the hosts of the \
             other cluster from cluster.yaml",
        ))
    }

    /// Reports the refusal of a move as the failure of one host, which stops all hosts.
    pub(super) fn refuse_unsafe_move(&mut self) {
        if let Some(error) = self.copy_refusal().or_else(|| self.move_refusal())
            && self.is_surveyed()
            && self.invalid_host().is_none()
            && let Some(host) = self
                .progress
                .iter_mut()
                .find(|s| s.listed.selected && !s.has_failed())
        {
            host.outcome = Some(HostOutcome::from_error(&error));
        }
    }

    /// Fails each agent node whose CA differs from the CA of the servers. If the servers have no CA
    /// yet, fails each agent node that has joined a cluster at another API address.
    pub(super) fn refuse_agents_of_other_clusters(&mut self) {
        let ca = self.cluster_ca().map(str::to_owned);
        for host in &mut self.progress {
            let is_other = match &ca {
                Some(ca) => host.cluster_ca().is_some_and(|own| own != ca),
                None => host.moves(),
            };
            if is_other && !host.is_server() && !host.has_failed() {
                host.outcome = Some(HostOutcome::Failed {
                    error: crate::job::other_ca_error(),
                    unknown: false,
                });
            }
        }
    }

    /// Fails one of two hosts that report the same node name. The host with the weaker claim to the
    /// name fails, so that a host cannot exclude another host by taking its name.
    pub(super) fn refuse_duplicate_name(&mut self, host: HostId, name: &str) {
        let other = (0..self.progress.len())
            .filter(|n| *n != host)
            .find(|n| self.progress[*n].has_host_name(name) && !self.progress[*n].has_failed());
        let Some(other) = other else { return };

        // Compare the name in cluster.yaml first, then the role, and then the position in the file.
        let claim = |n: HostId| {
            let HostProgress { listed, .. } = &self.progress[n];
            let is_named = listed.name.split('.').next() == name.split('.').next();
            (is_named, listed.role == Role::Server, Reverse(n))
        };

        let (winner, loser) = if self.progress[other].is_started() || claim(other) > claim(host) {
            (other, host)
        } else {
            (host, other)
        };

        let [winner, refused] = [winner, loser].map(|n| &self.progress[n].listed.name);
        let error = Error::refused(format!(
            "{winner} and {refused} have the same hostname {name}"
        ))
        .hint(
            "set a unique hostname with `hostnamectl set-hostname NAME`. If both entries refer to \
             the same host, delete one entry from cluster.yaml",
        );
        self.progress[loser].outcome = Some(HostOutcome::Failed {
            error,
            unknown: false,
        });
    }

    /// Fails each new server that another server would not send VRRP advertisements to, either now
    /// or after recovering. Both servers would claim the VIP.
    pub(super) fn reject_unknown_vrrp_peers(&mut self) -> Vec<HostOrder> {
        let refused: Vec<(HostId, String)> = (0..self.progress.len())
            .filter_map(|n| Some((n, self.server_lacking_vrrp_peer(n)?.to_owned())))
            .collect();
        refused
            .into_iter()
            .map(|(host, other)| self.reject_vrrp_peer(host, &other))
            .collect()
    }

    /// Fails and stops a new server that is missing from the unicast VRRP peers of `other`.
    fn reject_vrrp_peer(&mut self, host: HostId, other: &str) -> HostOrder {
        let host_progress = &mut self.progress[host];
        let error = Error::refused(format!(
            "{other} does not list {} as a unicast VRRP peer, so both servers would claim the VIP",
            host_progress.listed.name
        ));
        let hint = format!(
            "run the command without --only to update the peer list of {other} first. If {other} \
             is permanently lost, run `smartup remove -f FILE {other}`, and delete its entry from \
             cluster.yaml"
        );

        host_progress.outcome = Some(HostOutcome::Failed {
            error: error.hint(hint),
            unknown: false,
        });
        HostOrder {
            host,
            message: ToNode::Stop,
        }
    }

    /// Returns the name of a server that lacks the new server `host` as a unicast VRRP peer and is
    /// not updated in this run.
    fn server_lacking_vrrp_peer(&self, host: HostId) -> Option<&str> {
        let new = &self.progress[host];
        let waits = new.listed.runs_api()
            && new.listed.selected
            && new.cluster_ca().is_none()
            && new.outcome.is_none()
            && !new.is_released();
        if !waits || self.placing != PlacementStage::Done {
            return None;
        }
        let address = new.state.as_ref()?.address?;

        if !self.vrrp.as_ref()?.is_unicast() {
            return None;
        }
        self.progress
            .iter()
            .filter(|s| s.listed.runs_api())
            .find(|s| !s.sends_vrrp_to(address) && !s.will_learn_peers())
            .map(|s| s.listed.name.as_str())
    }
}
