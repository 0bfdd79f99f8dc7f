//! Determines the order in which hosts are changed. The orchestrator is a state machine without I/O
//! that receives messages from the hosts and returns orders for the hosts.
//!
//! The hosts are changed in this order:
//!
//! 1. Servers that are already members restart one at a time. The server that holds the VIP is
//!    last.
//! 2. For a new cluster, the first server initializes the cluster.
//! 3. The other new servers join. Each server starts when the previous server is a voting member,
//!    because etcd accepts only one learner at a time.
//! 4. The agent nodes follow, several at a time. Changes to existing agent nodes start with a
//!    single node, speed up with each success, and stop at the first failure.
//!
//! All new hosts are prepared concurrently (packages, files, firewall), so only the start of k3s is
//! serialized.
//!
//! If the API certificate of an adopted cluster lacks the API address (the VIP or the endpoint), a
//! single server restarts to add the address. That server goes first, because the other servers
//! wait for the new certificate. As soon as the API of the first server is ready, an adoption starts
//! all servers that need no restart.
//!
//! A move to another API address uses the same order, except that witnesses follow the API servers.
//! The first server brings up the new address, and the last server takes down the old address.

mod cluster_view;
mod outcome;
mod placement;
mod progress;
mod prune_limit;
mod refusals;
mod sequence;

use std::collections::VecDeque;

use config::EtcdTiming;
use system::Error;

use crate::protocol::{FromNode, JoinTokens, ToNode, VrrpWire, WireSecret};
pub use outcome::{HostId, HostOutcome, ListedHost, RunResults};
use progress::{HostProgress, TimingReport};

#[derive(Debug, Clone)]
pub struct HostOrder {
    pub host: HostId,
    pub message: ToNode,
}

/// The orchestrator's progress in choosing the etcd timing, and the server that initializes a new
/// cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlacementStage {
    /// The placement is undecided, because some servers have not reported their state yet.
    Open,
    /// The server that initializes a new cluster is chosen, if one is needed, but the etcd timing
    /// is still being measured.
    Measuring,
    Done,
}

/// The smartup command that the orchestrator runs: `apply` or `adopt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Apply,
    Adopt,
}

/// A state machine that determines when each host may make changes during `apply` or an adoption.
#[derive(Debug)]
pub struct Orchestrator {
    progress: Vec<HostProgress>,
    /// The maximum number of agent nodes that join or change concurrently.
    parallel: usize,
    plan: bool,
    operation: Operation,
    placing: PlacementStage,
    first_server: Option<HostId>,
    /// The server that restarts to add the API address to the API certificate.
    vip_san_server: Option<HostId>,
    vrrp: Option<VrrpWire>,
    etcd: Option<EtcdTiming>,
    /// The server token from cluster.yaml.
    token: Option<WireSecret>,
    join_tokens: Option<JoinTokens>,
    /// The existing servers that the orchestrator has not queried for join tokens yet.
    token_sources: VecDeque<HostId>,
    queried_member: Option<HostId>,
    started: bool,
    /// True if nodes that cluster.yaml does not list are removed at the end of the run.
    prunes: bool,
    /// The servers in the order in which they restart or join.
    server_queue: Vec<HostId>,
}

impl Orchestrator {
    /// Creates an orchestrator for `hosts`, in the order of cluster.yaml. At most `parallel` agent
    /// nodes change concurrently. If `plan` is true, the run finishes as soon as the required
    /// changes are known.
    pub fn new(hosts: Vec<ListedHost>, parallel: usize, plan: bool) -> Self {
        Self {
            progress: hosts.into_iter().map(HostProgress::new).collect(),
            parallel: parallel.max(1),
            plan,
            operation: Operation::Apply,
            placing: PlacementStage::Open,
            first_server: None,
            vip_san_server: None,
            vrrp: None,
            etcd: None,
            token: None,
            join_tokens: None,
            token_sources: VecDeque::new(),
            queried_member: None,
            started: false,
            prunes: false,
            server_queue: Vec::new(),
        }
    }

    /// Sets the server token. Only the server that initializes the cluster receives the token.
    #[must_use]
    pub fn with_token(mut self, token: Option<WireSecret>) -> Self {
        self.token = token;
        self
    }

    /// Enables the removal of unlisted nodes at the end of the run if `prunes` is true. No change
    /// starts if too many nodes would be removed.
    #[must_use]
    pub fn pruning(mut self, prunes: bool) -> Self {
        self.prunes = prunes;
        self
    }

    /// Makes the run an adoption if `adopts` is true. An adoption keeps the etcd timing, and changes
    /// no host unless every host has passed its checks.
    #[must_use]
    pub fn adopting(mut self, adopts: bool) -> Self {
        self.operation = if adopts {
            Operation::Adopt
        } else {
            Operation::Apply
        };
        self
    }

    pub fn handle_message(&mut self, host: HostId, message: &FromNode) -> Vec<HostOrder> {
        let plan = self.plan;
        let Some(host_progress) = self.progress.get_mut(host) else {
            return Vec::new();
        };

        match message {
            FromNode::State(state) => {
                host_progress.state = Some(state.clone());
                if let Some(name) = &state.name {
                    self.refuse_duplicate_name(host, name.as_str());
                }
            }
            FromNode::Measured(timing) => {
                host_progress.timing_report = TimingReport::Known(*timing);
            }
            FromNode::Surveyed(survey) => {
                host_progress.survey = Some(survey.clone());
                if survey.changed == 0 {
                    host_progress.outcome = Some(HostOutcome::Unchanged);
                } else if plan {
                    host_progress.outcome = Some(HostOutcome::WouldChange);
                }
            }
            // Only servers are trusted here, so that an agent node cannot trigger changes on other
            // hosts.
            FromNode::Joined(join_tokens) if host_progress.is_server() => {
                host_progress.joined |= host_progress.is_started();
                self.join_tokens.get_or_insert_with(|| join_tokens.clone());
            }
            FromNode::ApiReady if host_progress.is_server() => {
                host_progress.joined |= host_progress.is_started();
            }
            FromNode::Voted => host_progress.voted = true,
            FromNode::NoJoinTokens(_) => self.queried_member = None,
            FromNode::Done { .. } => {
                if host_progress.outcome.is_none() {
                    host_progress.outcome = Some(HostOutcome::Changed);
                }
            }
            FromNode::Failed(failure) => {
                // A later session failure must not overwrite an existing outcome.
                if host_progress.outcome.is_none() {
                    host_progress.outcome = Some(HostOutcome::Failed {
                        error: failure.clone().into(),
                        unknown: false,
                    });
                }
                self.queried_member = self.queried_member.filter(|n| *n != host);
            }
            FromNode::Joined(_)
            | FromNode::ApiReady
            | FromNode::Event { .. }
            | FromNode::NeedsFile { .. }
            | FromNode::Examined(_)
            | FromNode::Clock { .. }
            | FromNode::PortsProbed { .. }
            | FromNode::Log { .. }
            | FromNode::Drill(_) => {
                return Vec::new();
            }
        }

        self.next()
    }

    /// Records that a host is unreachable or has lost its connection, and returns the resulting
    /// orders.
    pub fn handle_loss(&mut self, host: HostId, error: Error) -> Vec<HostOrder> {
        let Some(host_progress) = self.progress.get_mut(host) else {
            return Vec::new();
        };
        if host_progress.outcome.is_none() {
            host_progress.outcome = Some(HostOutcome::Failed {
                error,
                unknown: host_progress.is_started(),
            });
        }
        self.queried_member = self.queried_member.filter(|n| *n != host);
        self.next()
    }

    /// Returns true if every selected host has compared its state with the desired state, or
    /// already has an outcome. The checks of a move also need the state of the unselected servers.
    pub fn is_surveyed(&self) -> bool {
        self.selected_hosts()
            .all(|s| s.survey.is_some() || s.outcome.is_some())
            && (self.placing == PlacementStage::Done || self.moves_from().is_none())
    }

    /// Returns true if the user has confirmed the run and the changes have started.
    pub fn has_started(&self) -> bool {
        self.started
    }

    /// Returns true if nodes that cluster.yaml does not list are removed at the end of the run.
    pub fn prunes(&self) -> bool {
        self.prunes
    }

    /// Adds a host that cluster.yaml does not list to the results, and returns the ID of the host.
    pub fn add_host(&mut self, listed: ListedHost) -> HostId {
        self.progress.push(HostProgress::new(listed));
        self.progress.len() - 1
    }

    /// Returns true if every selected host has an outcome.
    pub fn is_finished(&self) -> bool {
        self.selected_hosts().all(|s| s.outcome.is_some())
    }

    /// Returns the current outcome of each selected host, and the nodes that cluster.yaml does not
    /// list.
    pub fn results(&self) -> RunResults<'_> {
        RunResults {
            hosts: self.host_outcomes().collect(),
            unlisted_nodes: self.unlisted_nodes(),
            has_started: self.progress.iter().any(HostProgress::is_started),
        }
    }

    /// Returns the ID, the cluster.yaml entry and the outcome of each selected host. The outcome is
    /// `None` if the host has not finished.
    pub fn host_outcomes(
        &self,
    ) -> impl Iterator<Item = (HostId, &ListedHost, Option<&HostOutcome>)> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.listed.selected)
            .map(|(n, s)| (n, &s.listed, s.outcome.as_ref()))
    }

    /// Overrides the outcome of a host with the result of a check or a change that ran after the
    /// sessions.
    pub fn set_outcome(&mut self, host: HostId, outcome: HostOutcome) {
        if let Some(host_progress) = self.progress.get_mut(host) {
            host_progress.outcome = Some(outcome);
        }
    }

    /// Stops the run at the user's request. Each step in progress finishes, and no new step starts.
    pub fn request_stop(&mut self) -> Vec<HostOrder> {
        let mut orders = Vec::new();
        for (host, host_progress) in self
            .progress
            .iter_mut()
            .enumerate()
            .filter(|(_, s)| s.outcome.is_none())
        {
            if !host_progress.is_started() {
                host_progress.outcome = Some(HostOutcome::NotStarted(
                    "the command was interrupted".into(),
                ));
            }

            orders.push(HostOrder {
                host,
                message: ToNode::Stop,
            });
        }
        orders
    }

    fn selected_hosts(&self) -> impl Iterator<Item = &HostProgress> {
        self.progress.iter().filter(|s| s.listed.selected)
    }

    fn next(&mut self) -> Vec<HostOrder> {
        let mut orders = self.place_hosts();

        if self.placing == PlacementStage::Done && !self.started {
            self.refuse_agents_of_other_clusters();
            self.refuse_unsafe_move();
        }
        orders.extend(self.reject_unknown_vrrp_peers());

        if self.started {
            orders.extend(self.request_join_tokens());
            orders.extend(self.next_server());
            orders.extend(self.start_servers_without_restart());
            orders.extend(self.start_agents());
        }

        orders
    }

    /// Returns all servers in cluster.yaml, including unselected servers.
    fn listed_servers(&self) -> impl Iterator<Item = (HostId, &HostProgress)> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.is_server())
    }

    /// Marks each host in `hosts` that is still waiting for its turn as `NotStarted` with `reason`.
    /// Returns the orders that stop those hosts.
    fn skip_hosts(&mut self, hosts: Vec<HostId>, reason: &str) -> Vec<HostOrder> {
        let mut orders = Vec::new();
        for host in hosts {
            let host_progress = &mut self.progress[host];
            if host_progress.outcome.is_none() && !host_progress.is_released() {
                host_progress.outcome = Some(HostOutcome::NotStarted(reason.to_owned()));
                orders.push(HostOrder {
                    host,
                    message: ToNode::Stop,
                });
            }
        }
        orders
    }
}

#[cfg(test)]
mod tests;
