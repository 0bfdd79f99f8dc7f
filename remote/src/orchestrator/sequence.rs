//! Starts the changes of the servers and the agent nodes in order, and passes on the join tokens.

use config::Role;

use super::outcome::HostId;
use super::progress::HostStage;
use super::{HostOrder, Orchestrator};
use crate::protocol::{JoinTokens, NodeImpact, ToNode};
use crate::rolling::position;

impl Orchestrator {
    /// Starts the changes after the user has confirmed the run, and returns the first orders.
    pub fn start_changes(&mut self) -> Vec<HostOrder> {
        if self.started || !self.is_surveyed() {
            return Vec::new();
        }
        self.started = true;

        if let Some(orders) = self.abort_for_invalid_host() {
            return orders;
        }
        if let Some(reason) = self.blocking_failure() {
            return self.skip_hosts((0..self.progress.len()).collect(), &reason);
        }
        if let Some(error) = self.prune_refusal() {
            return self.skip_hosts((0..self.progress.len()).collect(), &error.chain());
        }

        let numbers = 0..self.progress.len();
        let mut members: Vec<HostId> = numbers
            .clone()
            .filter(|n| {
                self.progress[*n].is_pending_server() && self.progress[*n].cluster_ca().is_some()
            })
            .collect();
        members.sort_by_key(|n| {
            let host = &self.progress[*n];
            let order = position(Role::Server, host.holds_vip());
            let is_intact = host.impact() != Some(NodeImpact::Repair);
            (
                Some(*n) != self.vip_san_server,
                is_intact,
                host.moves() && host.listed.witness,
                host.lacks_vip_san(),
                order,
            )
        });

        let new = numbers.clone().filter(|n| {
            self.progress[*n].is_pending_server()
                && self.progress[*n].cluster_ca().is_none()
                && Some(*n) != self.first_server
        });
        self.server_queue = members.into_iter().chain(new).collect();

        if self.first_server.is_none() {
            // A server that moves issues join tokens after its change, for the new address.
            self.token_sources = numbers
                .filter(|n| !self.progress[*n].moves())
                .filter(|n| {
                    self.progress[*n].listed.runs_api() && self.progress[*n].cluster_ca().is_some()
                })
                .collect();
        }

        let mut orders = self.request_join_tokens();
        // Start the work that depends on no other host: the first server, and the preparation of
        // joining hosts.
        for n in 0..self.progress.len() {
            let host_progress = &self.progress[n];
            if host_progress.is_pending()
                && (Some(n) == self.first_server || host_progress.needs_join_token())
            {
                orders.push(self.start_host(n));
            }
        }

        orders.extend(self.next());
        orders
    }

    /// Orders a host to start its changes. A host that needs a join token only runs the preparation
    /// steps.
    fn start_host(&mut self, host: HostId) -> HostOrder {
        let issue_join_tokens = self.needs_join_tokens();
        let host_progress = &mut self.progress[host];
        host_progress.stage = if host_progress.needs_join_token() {
            HostStage::Prepare
        } else {
            HostStage::All
        };
        HostOrder {
            host,
            message: ToNode::Go { issue_join_tokens },
        }
    }

    /// Returns true if a selected host still has to join.
    fn needs_join_tokens(&self) -> bool {
        self.selected_hosts()
            .any(|s| s.needs_join_token() && s.outcome.is_none())
    }

    /// Requests join tokens from the next available member. The members are queried one at a time
    /// until a request succeeds.
    pub(super) fn request_join_tokens(&mut self) -> Vec<HostOrder> {
        if self.join_tokens.is_some() || self.queried_member.is_some() || !self.needs_join_tokens()
        {
            return Vec::new();
        }

        while let Some(host) = self.token_sources.pop_front() {
            let host_progress = &self.progress[host];
            if host_progress.state.is_some()
                && !host_progress.has_failed()
                && !host_progress.is_started()
            {
                self.queried_member = Some(host);
                return vec![HostOrder {
                    host,
                    message: ToNode::GetJoinTokens {
                        servers: self.server_addresses(),
                    },
                }];
            }
        }
        Vec::new()
    }

    /// Returns true if no server can provide join tokens anymore.
    fn join_tokens_unavailable(&self) -> bool {
        let first_server_failed = self
            .first_server
            .is_none_or(|n| self.progress[n].has_failed());
        self.join_tokens.is_none()
            && self.queried_member.is_none()
            && self.token_sources.is_empty()
            && first_server_failed
    }

    /// Starts the next server in the queue. An existing member starts after the previous member has
    /// finished. A new server starts after all members have finished and all earlier new servers
    /// are voting members.
    pub(super) fn next_server(&mut self) -> Vec<HostOrder> {
        if let Some(n) = self.server_queue.iter().copied().find(|n| {
            self.progress[*n].is_started()
                && self.progress[*n].cluster_ca().is_some()
                && self.progress[*n].has_failed()
        }) {
            let name = self.progress[n].listed.name.clone();
            let rest = self.server_queue.clone();
            let reason = "failed, and changing another server could cause etcd to lose quorum";
            return self.skip_hosts(rest, &format!("{name} {reason}"));
        }

        // An existing member blocks the queue until it finishes. A new server blocks the queue only
        // while it is an etcd learner.
        let next = self.server_queue.iter().copied().find(|n| {
            let host = &self.progress[*n];
            let votes = host.cluster_ca().is_none() && (host.voted || host.joined);
            host.outcome.is_none() && !votes
        });

        let Some(next) = next.filter(|n| !self.progress[*n].is_released()) else {
            return Vec::new();
        };
        if !self.progress[next].needs_join_token() {
            return vec![self.start_host(next)];
        }

        match self.join_tokens.clone() {
            Some(join_tokens) => vec![self.send_join_token(next, &join_tokens)],
            None if self.join_tokens_unavailable() => {
                let reason = self.no_join_token_reason();
                self.skip_hosts(self.server_queue.clone(), &reason)
            }
            None => Vec::new(),
        }
    }

    /// Starts all servers whose adoption needs no restart, after one server has shown that the API
    /// responds through the VIP. These servers cannot affect the quorum of etcd.
    pub(super) fn start_servers_without_restart(&mut self) -> Vec<HostOrder> {
        if !self.server_queue.iter().any(|n| self.progress[*n].joined) {
            return Vec::new();
        }
        let mut hosts = self.server_queue.clone();
        hosts.retain(|n| {
            let host = &self.progress[*n];
            host.is_pending()
                && !host.is_started()
                && host
                    .survey
                    .as_ref()
                    .is_some_and(|survey| survey.adopts_without_restart)
        });
        hosts.into_iter().map(|n| self.start_host(n)).collect()
    }

    fn no_join_token_reason(&self) -> String {
        match self.first_server {
            Some(n) => format!(
                "{} did not initialize the cluster",
                self.progress[n].listed.name
            ),
            None => "no server could create a join token".into(),
        }
    }

    fn send_join_token(&mut self, host: HostId, join_tokens: &JoinTokens) -> HostOrder {
        let host_progress = &mut self.progress[host];
        host_progress.stage = HostStage::All;
        HostOrder {
            host,
            message: ToNode::Join {
                token: join_tokens.for_role(host_progress.listed.role).clone(),
            },
        }
    }

    /// Starts agent nodes, up to the concurrency limit, after all selected servers are ready.
    pub(super) fn start_agents(&mut self) -> Vec<HostOrder> {
        let waiting: Vec<HostId> = (0..self.progress.len())
            .filter(|n| {
                self.progress[*n].is_selected_agent()
                    && self.progress[*n].outcome.is_none()
                    && !self.progress[*n].is_released()
            })
            .collect();

        let failed = self
            .selected_hosts()
            .find(|s| s.is_server() && s.has_failed())
            .map(|s| s.listed.name.clone());
        if let Some(failed) = failed {
            let reason = format!("agent nodes were skipped because the server {failed} failed");
            return self.skip_hosts(waiting, &reason);
        }
        if self
            .listed_servers()
            .any(|(n, s)| s.listed.selected && !self.unblocks_agents(n))
        {
            return Vec::new();
        }

        let (with, without): (Vec<HostId>, Vec<HostId>) = waiting
            .into_iter()
            .partition(|n| self.join_tokens.is_some() || !self.progress[*n].needs_join_token());
        let mut orders = Vec::new();
        if self.join_tokens_unavailable() {
            let reason = self.no_join_token_reason();
            orders.extend(self.skip_hosts(without, &reason));
        }

        let (mut with, mut existing): (Vec<HostId>, Vec<HostId>) = with
            .into_iter()
            .partition(|n| self.progress[*n].impact().is_none());
        match self.rollout_capacity() {
            Ok(capacity) => {
                existing.sort_by_key(|n| self.progress[*n].impact());
                with.extend(existing.into_iter().take(capacity));
            }
            Err(reason) => orders.extend(self.skip_hosts(existing, &reason)),
        }

        let active = self
            .selected_hosts()
            .filter(|s| s.is_selected_agent() && s.is_released() && s.outcome.is_none())
            .count();
        for host in with.into_iter().take(self.parallel.saturating_sub(active)) {
            match self.join_tokens.clone() {
                Some(join_tokens) if self.progress[host].needs_join_token() => {
                    orders.push(self.send_join_token(host, &join_tokens));
                }
                _ => orders.push(self.start_host(host)),
            }
        }

        orders
    }

    /// Returns how many more existing agent nodes may start their change now, or the reason why the
    /// rollout has stopped.
    ///
    /// Nodes can have different settings, so one success does not clear all other nodes. After the
    /// first node, no more nodes change concurrently than have succeeded.
    fn rollout_capacity(&self) -> Result<usize, String> {
        let mut succeeded = 0_usize;
        let mut active = 0;
        let started = self
            .progress
            .iter()
            .filter(|s| s.is_selected_agent() && s.is_released() && s.impact().is_some());

        for agent in started {
            match &agent.outcome {
                None => active += 1,
                Some(outcome) if outcome.is_success() => succeeded += 1,
                Some(_) => {
                    return Err(format!(
                        "the rollout stopped because {} failed",
                        agent.listed.name
                    ));
                }
            }
        }
        Ok(succeeded.max(1).saturating_sub(active))
    }

    /// Returns true if the agent nodes no longer need to wait for this server.
    fn unblocks_agents(&self, host: HostId) -> bool {
        let server = &self.progress[host];
        // The first server is a voting member from the start, but other hosts can join only after
        // its API responds. A change to an existing server must succeed completely.
        server.outcome.is_some()
            || (server.joined && server.impact().is_none())
            || (server.voted && Some(host) != self.first_server && server.cluster_ca().is_none())
    }
}
