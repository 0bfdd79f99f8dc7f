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

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use config::{ApiAddress, EtcdTiming, NodeName, Role};
use system::{Error, ErrorKind, ErrorReason};

use crate::protocol::{
    ClusterNode, FromNode, HostPlacement, HostState, JoinTokens, NodeImpact, SetupSurvey, ToNode,
    VrrpWire, WireSecret,
};
use crate::rolling::position;

/// Index of a host in the list given to `Orchestrator::new`.
pub type HostId = usize;

#[derive(Debug, Clone)]
pub struct ListedHost {
    pub name: String,
    /// The role of the host in cluster.yaml: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd. A witness can neither initialize
    /// a cluster nor hold the VIP.
    pub witness: bool,
    /// True if this run may change the host. Unselected servers are only queried for their state
    /// and for join tokens.
    pub selected: bool,
}

impl ListedHost {
    /// Returns true for a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }
}

#[derive(Debug, Clone)]
pub struct HostOrder {
    pub host: HostId,
    pub message: ToNode,
}

#[derive(Debug)]
pub enum HostOutcome {
    /// The host already had the desired state.
    Unchanged,
    /// In plan mode, the host differs from the desired state and would be changed.
    WouldChange,
    Changed,
    /// The host is not listed in cluster.yaml and was removed from the cluster. The strings
    /// describe the actions that were taken.
    Removed(Vec<String>),
    Failed {
        error: Error,
        /// True if the state of the host is unknown, because the connection was lost during a
        /// change.
        unknown: bool,
    },
    /// The host was skipped or stopped early, for example because another host failed. The string
    /// contains the reason.
    NotStarted(String),
}

impl HostOutcome {
    /// Returns the `Failed` outcome with `error`, for a host whose state is still known.
    pub fn from_error(error: &Error) -> Self {
        Self::Failed {
            error: error.clone(),
            unknown: false,
        }
    }

    /// Returns true if the host neither failed nor was skipped.
    pub fn is_success(&self) -> bool {
        matches!(
            self,
            Self::Unchanged | Self::WouldChange | Self::Changed | Self::Removed(_)
        )
    }
}

#[derive(Debug)]
pub struct RunResults<'a> {
    /// The result of each selected host. The result is `None` if the host has not finished.
    pub hosts: Vec<(HostId, &'a ListedHost, Option<&'a HostOutcome>)>,
    /// The nodes that cluster.yaml does not list. `None` if no server could list the nodes.
    pub unlisted_nodes: Option<Vec<&'a ClusterNode>>,
    /// True if a host was told to start its setup.
    pub has_started: bool,
}

impl RunResults<'_> {
    /// Returns true if the run began to change hosts and did not finish.
    pub fn is_partial(&self) -> bool {
        let has_changed = self.hosts.iter().any(|(.., outcome)| match outcome {
            Some(HostOutcome::Changed | HostOutcome::Removed(_)) => true,
            Some(HostOutcome::Failed { unknown, .. }) => *unknown,
            _ => false,
        });
        (self.has_started || has_changed) && !self.all_succeeded()
    }

    pub fn all_succeeded(&self) -> bool {
        self.hosts
            .iter()
            .all(|(_, _, outcome)| outcome.is_some_and(HostOutcome::is_success))
    }
}

#[derive(Debug)]
struct HostProgress {
    listed: ListedHost,
    state: Option<HostState>,
    timing_report: TimingReport,
    stage: HostStage,
    survey: Option<SetupSurvey>,
    voted: bool,
    joined: bool,
    outcome: Option<HostOutcome>,
}

/// The state of the request for the etcd timing that a server can sustain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimingReport {
    NotRequested,
    Requested,
    Known(EtcdTiming),
}

/// The stage of the setup that the orchestrator has ordered a host to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostStage {
    /// The initial setup stage, in which the host has received only its job, and no placement in
    /// the cluster.
    Job,
    /// The host has received its placement in the cluster, and compares its state with the desired
    /// state.
    Place,
    /// The host runs the preparation steps and then waits for a join token.
    Prepare,
    /// The final setup stage, in which the host may run all remaining steps.
    All,
}

impl HostProgress {
    fn new(listed: ListedHost) -> Self {
        Self {
            listed,
            state: None,
            timing_report: TimingReport::NotRequested,
            stage: HostStage::Job,
            survey: None,
            voted: false,
            joined: false,
            outcome: None,
        }
    }

    fn is_server(&self) -> bool {
        self.listed.role == Role::Server
    }

    /// Returns the hash of the cluster CA on the host's disk, or `None` if the host belongs to no
    /// cluster.
    fn cluster_ca(&self) -> Option<&str> {
        self.state.as_ref()?.member.as_ref()?.ca.as_deref()
    }

    fn has_failed(&self) -> bool {
        matches!(
            self.outcome,
            Some(HostOutcome::Failed { .. } | HostOutcome::NotStarted(_))
        )
    }

    fn has_unknown_key(&self) -> bool {
        matches!(&self.outcome, Some(HostOutcome::Failed { error, .. })
            if error.is(ErrorReason::UnknownHostKey))
    }

    fn needs_join_token(&self) -> bool {
        self.survey.as_ref().is_some_and(|s| s.needs_join_token)
    }

    /// Returns the effect of the setup on an existing node, or `None` outside a rollout.
    fn impact(&self) -> Option<NodeImpact> {
        self.survey.as_ref()?.impact
    }

    fn is_started(&self) -> bool {
        self.stage >= HostStage::Prepare
    }

    fn is_released(&self) -> bool {
        self.stage == HostStage::All
    }

    /// Returns true if the host is selected and has not finished.
    fn is_pending(&self) -> bool {
        self.listed.selected && self.outcome.is_none()
    }

    /// Returns true if the host is a selected server that has not finished.
    fn is_pending_server(&self) -> bool {
        self.is_pending() && self.is_server()
    }

    fn is_selected_agent(&self) -> bool {
        self.listed.selected && !self.is_server()
    }

    /// Returns true if the host has refused this binary, because the host has a newer smartup.
    fn has_newer_version(&self) -> bool {
        let Some(HostOutcome::Failed { error, .. }) = &self.outcome else {
            return false;
        };
        error.is(ErrorReason::NewerVersion)
    }

    /// Returns true if the host's failure shows that cluster.yaml or the binary is wrong.
    fn is_invalid(&self) -> bool {
        let Some(HostOutcome::Failed { error, .. }) = &self.outcome else {
            return false;
        };
        error.kind == ErrorKind::Invalid
            || error.is(ErrorReason::OtherCluster)
            || error.is(ErrorReason::ImmutableSetting)
            || error.is(ErrorReason::NewerVersion)
    }

    fn node_name(&self) -> Option<&NodeName> {
        self.state.as_ref()?.name.as_ref()
    }

    fn holds_vip(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.holds_vip)
    }

    /// Returns the API address of a member, if cluster.yaml specifies another address.
    fn moves_from(&self) -> Option<&ApiAddress> {
        self.cluster_ca()?;
        self.state.as_ref()?.moves_from.as_ref()
    }

    fn moves(&self) -> bool {
        self.moves_from().is_some()
    }

    /// Returns true if the host is a member whose API certificate lacks the API address.
    fn lacks_vip_san(&self) -> bool {
        let member = self.state.as_ref().and_then(|state| state.member.as_ref());
        self.listed.runs_api() && member.is_some_and(|m| m.ca.is_some() && m.lacks_vip_san)
    }

    fn has_host_name(&self, name: &str) -> bool {
        self.node_name().is_some_and(|own| own.as_str() == name)
    }

    /// Returns true if this server's VRRP advertisements are known to reach `address`.
    fn sends_vrrp_to(&self, address: IpAddr) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        let vrrp = state.member.as_ref().and_then(|m| m.vrrp.as_ref());
        // A new server gets the full peer list from cluster.yaml.
        vrrp.is_none_or(|vrrp| vrrp.advertises_to(address))
    }

    /// Returns true if this run configures the server with all VRRP peers from cluster.yaml,
    /// because the server is selected and has neither failed nor been skipped.
    fn will_learn_peers(&self) -> bool {
        self.listed.selected && !self.has_failed()
    }

    /// Returns true if this run cannot change the server's etcd timing.
    fn keeps_etcd_timing(&self) -> bool {
        self.state.is_none() || (self.cluster_ca().is_some() && !self.is_pending())
    }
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

    /// Returns true if a failure or a refusal prevents the run from starting or continuing.
    pub fn has_to_stop(&self) -> bool {
        self.invalid_host().is_some()
            || self.blocking_failure().is_some()
            || self.prune_refusal().is_some()
    }

    /// Returns true if the user has confirmed the run and the changes have started.
    pub fn has_started(&self) -> bool {
        self.started
    }

    /// Returns true if nodes that cluster.yaml does not list are removed at the end of the run.
    pub fn prunes(&self) -> bool {
        self.prunes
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
        k3s_safety::removal::check_prune_limit(&all, &unlisted).err()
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

    /// Returns the hash of the servers' CA, or `None` if the cluster does not exist yet.
    pub fn cluster_ca(&self) -> Option<&str> {
        self.listed_servers().find_map(|(_, s)| s.cluster_ca())
    }

    /// Returns the API address that the run moves hosts away from, or `None` if no host moves.
    pub fn moves_from(&self) -> Option<&ApiAddress> {
        self.selected_hosts().find_map(HostProgress::moves_from)
    }

    pub fn node_name(&self, host: HostId) -> Option<&NodeName> {
        self.progress.get(host)?.node_name()
    }

    /// Returns the selected hosts that will join an existing cluster.
    pub fn joining_hosts(&self) -> Vec<(HostId, &NodeName)> {
        let exists = self.cluster_ca().is_some();
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| exists && s.survey.is_some() && !s.has_failed())
            .filter(|(_, s)| s.cluster_ca().is_none())
            .filter_map(|(host, s)| Some((host, s.node_name()?)))
            .collect()
    }

    /// Returns the hosts on which k3s must be upgraded before any other change.
    pub fn hosts_to_upgrade(&self) -> Vec<HostId> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.survey.as_ref().is_some_and(|survey| survey.needs_upgrade))
            .map(|(host, _)| host)
            .collect()
    }

    pub fn is_member(&self, host: HostId) -> bool {
        self.progress
            .get(host)
            .is_some_and(|host| host.cluster_ca().is_some())
    }

    /// Returns the cluster's nodes, if a server has listed them.
    pub fn cluster_nodes(&self) -> Option<&[ClusterNode]> {
        self.node_lists().find(|nodes| !nodes.is_empty())
    }

    /// Returns the state that a host has reported, or `None` if the host has not reported yet.
    pub fn host_state(&self, host: HostId) -> Option<&HostState> {
        self.progress.get(host)?.state.as_ref()
    }

    /// Returns the node with this name, as a server reported the node before any change.
    pub fn cluster_node(&self, name: &NodeName) -> Option<&ClusterNode> {
        self.node_lists().flatten().find(|node| *name == node.name)
    }

    /// Returns the node list that each server has reported. Node lists from agent nodes are not
    /// trusted and are ignored.
    fn node_lists(&self) -> impl Iterator<Item = &[ClusterNode]> {
        self.progress
            .iter()
            .filter(|s| s.is_server())
            .filter_map(|s| s.survey.as_ref()?.nodes.as_deref())
    }

    /// Overrides the outcome of a host with the result of a check or a change that ran after the
    /// sessions.
    pub fn set_outcome(&mut self, host: HostId, outcome: HostOutcome) {
        if let Some(host_progress) = self.progress.get_mut(host) {
            host_progress.outcome = Some(outcome);
        }
    }

    /// Returns the cluster's nodes that cluster.yaml does not list, or `None` if no server could
    /// list the nodes.
    pub fn unlisted_nodes(&self) -> Option<Vec<&ClusterNode>> {
        let nodes = self.cluster_nodes();
        if nodes.is_none()
            && self
                .progress
                .iter()
                .any(|s| s.is_server() && s.cluster_ca().is_some() && s.survey.is_some())
        {
            return None;
        }
        Some(
            nodes
                .into_iter()
                .flatten()
                .filter(|n| !self.is_listed(n))
                .collect(),
        )
    }

    /// Returns a server that is waiting to join, provided that no existing server must be changed
    /// first. A dead etcd member may be removed early only in that case, because two remaining
    /// voting members cannot tolerate a restart.
    pub fn joining_server_without_restarts(&self) -> Option<HostId> {
        let (host, _) = self.listed_servers().find(|(_, s)| s.is_pending())?;
        (!self.changes_existing_server()).then_some(host)
    }

    /// Returns true if a server that is already a node of the cluster has pending changes.
    pub fn changes_existing_server(&self) -> bool {
        self.listed_servers().any(|(_, s)| {
            let node = s.node_name().and_then(|name| self.cluster_node(name));
            s.is_pending() && node.is_some() && s.cluster_ca().is_some()
        })
    }

    /// Returns the server nodes to prune that cannot belong to a listed host. The result is empty
    /// if any listed host has failed. A node with the address of a member is excluded, because the
    /// member may have been renamed.
    pub fn servers_safe_to_prune(&self) -> Vec<&ClusterNode> {
        if !self.prunes || self.progress.iter().any(HostProgress::has_failed) {
            return Vec::new();
        }
        let addresses: Vec<String> = self
            .progress
            .iter()
            .filter(|s| s.cluster_ca().is_some())
            .filter_map(|s| Some(s.state.as_ref()?.address?.to_string()))
            .collect();
        let mut nodes = self.unlisted_nodes().unwrap_or_default();
        nodes.retain(|node| node.role == Role::Server && !addresses.contains(&node.address));
        nodes
    }

    /// Returns true if `node` belongs to a host in cluster.yaml.
    fn is_listed(&self, node: &ClusterNode) -> bool {
        self.progress.iter().any(|s| {
            s.listed.name.eq_ignore_ascii_case(&node.name)
                || s.listed.name == node.address
                || s.has_host_name(&node.name)
        })
    }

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

    /// Returns the name of a host whose failure shows that cluster.yaml must be corrected.
    fn invalid_host(&self) -> Option<&HostProgress> {
        self.progress.iter().find(|s| s.is_invalid())
    }

    /// Returns the reason why no change may start, if a host that all other hosts depend on has
    /// failed. The checks of the other hosts continue, so that one run reports all problems.
    fn blocking_failure(&self) -> Option<String> {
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
    fn abort_for_invalid_host(&mut self) -> Option<Vec<HostOrder>> {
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
    fn refuse_unsafe_move(&mut self) {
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
    fn refuse_agents_of_other_clusters(&mut self) {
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
    fn refuse_duplicate_name(&mut self, host: HostId, name: &str) {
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

    fn selected_hosts(&self) -> impl Iterator<Item = &HostProgress> {
        self.progress.iter().filter(|s| s.listed.selected)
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

    /// Fails each new server that another server would not send VRRP advertisements to, either now
    /// or after recovering. Both servers would claim the VIP.
    fn reject_unknown_vrrp_peers(&mut self) -> Vec<HostOrder> {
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

    /// Chooses the etcd timing and, for a new cluster, the server that initializes the cluster,
    /// after every server has reported its state or failed. Returns the resulting orders.
    fn place_hosts(&mut self) -> Vec<HostOrder> {
        if self.placing == PlacementStage::Open {
            // After an unknown host key, also wait for the agent nodes to report all keys in one run.
            let awaits_all = self.progress.iter().any(HostProgress::has_unknown_key);
            if self
                .progress
                .iter()
                .filter(|s| s.state.is_none() && s.outcome.is_none())
                .any(|s| s.is_server() || (awaits_all && s.listed.selected))
            {
                return self.send_placements();
            }

            self.placing = PlacementStage::Done;
            if let Some(orders) = self.abort_for_invalid_host() {
                return orders;
            }

            if let Err(error) = self.decide_placement() {
                let is_explained = self.is_explained_by_servers();
                let mut error =
                    Some(error).filter(|e| !is_explained || e.kind != system::ErrorKind::Refused);
                for host_progress in self.progress.iter_mut().filter(|s| s.is_pending()) {
                    host_progress.outcome = Some(match error.take() {
                        Some(error) => HostOutcome::Failed {
                            error,
                            unknown: false,
                        },
                        None => HostOutcome::NotStarted(
                            "cannot determine which cluster this host belongs to".into(),
                        ),
                    });
                }
                return Vec::new();
            }

            // One restart is enough, because k3s shares the certificate names between the servers.
            // After an interruption, the server that has restarted may not have shared the name yet.
            let is_added = self.listed_servers().any(|(_, s)| {
                s.listed.runs_api() && s.cluster_ca().is_some() && !s.lacks_vip_san()
            });
            self.vip_san_server = self
                .listed_servers()
                .filter(|(_, s)| !is_added && s.is_pending() && s.lacks_vip_san())
                .min_by_key(|(_, s)| s.holds_vip())
                .map(|(host, _)| host);

            self.placing = PlacementStage::Measuring;
            let mut orders = self.request_timing();
            if !orders.is_empty() {
                orders.extend(self.send_placements());
                return orders;
            }
        }

        if self.placing == PlacementStage::Measuring {
            if self
                .progress
                .iter()
                .any(|s| s.timing_report == TimingReport::Requested && s.outcome.is_none())
            {
                return self.send_placements();
            }
            self.placing = PlacementStage::Done;
            let timing_report = self.progress.iter().filter_map(|s| {
                if let TimingReport::Known(timing) = s.timing_report {
                    Some(timing)
                } else {
                    None
                }
            });
            self.etcd = self.etcd.into_iter().chain(timing_report).max();
        }

        self.send_placements()
    }

    /// Returns true if the reported errors of the servers are the reason why no cluster can be
    /// created: no server has responded, or only unknown host keys prevent a response. A further
    /// refusal on an agent node would make the exit code depend on whether that node has finished.
    fn is_explained_by_servers(&self) -> bool {
        let servers = || self.listed_servers().map(|(_, s)| s);
        let silent: Vec<_> = servers().filter(|s| s.state.is_none()).collect();

        !silent.is_empty()
            && self.cluster_ca().is_none()
            && silent.iter().all(|s| s.listed.selected)
            && (silent.len() == servers().count() || silent.iter().all(|s| s.has_unknown_key()))
    }

    /// Requests from each server the etcd timing that the server can sustain. If a member already
    /// has a timing, all servers use that timing instead. All members must use the same timing, so
    /// the k3s default is kept unless this run can change every member.
    fn request_timing(&mut self) -> Vec<HostOrder> {
        if self.operation == Operation::Adopt {
            // A new timing would restart every server.
            return Vec::new();
        }

        let servers: Vec<&HostProgress> = self.progress.iter().filter(|s| s.is_server()).collect();
        self.etcd = servers
            .iter()
            .filter_map(|s| s.state.as_ref()?.member.as_ref()?.etcd)
            .max();
        if self.etcd.is_some() || servers.iter().any(|s| s.keeps_etcd_timing()) {
            return Vec::new();
        }

        let addresses: Vec<(HostId, IpAddr)> = self
            .listed_servers()
            .filter_map(|(host, s)| Some((host, s.state.as_ref()?.address?)))
            .collect();

        let mut orders = Vec::new();
        for (host, host_progress) in self
            .progress
            .iter_mut()
            .enumerate()
            .filter(|(_, s)| s.is_pending_server())
        {
            host_progress.timing_report = TimingReport::Requested;
            let others = addresses
                .iter()
                .filter(|(other, _)| *other != host)
                .map(|(_, address)| *address);
            orders.push(HostOrder {
                host,
                message: ToNode::Measure {
                    servers: others.collect(),
                },
            });
        }

        orders
    }

    /// Sends the placement to each host that has reported its state. Agent nodes receive the
    /// placement immediately. Servers receive the placement after the first server and the etcd
    /// timing are chosen.
    fn send_placements(&mut self) -> Vec<HostOrder> {
        let servers = self.server_addresses();
        let mut orders = Vec::new();

        for (host, host_progress) in self.progress.iter_mut().enumerate() {
            let waits = host_progress.listed.selected
                && host_progress.stage == HostStage::Job
                && host_progress.outcome.is_none()
                && (self.placing == PlacementStage::Done || !host_progress.is_server());
            if !waits {
                continue;
            }
            let Some(state) = &host_progress.state else {
                continue;
            };

            let initialized_cluster = state
                .member
                .as_ref()
                .is_some_and(|m| m.first && m.ca.is_some());
            let first = host_progress.is_server()
                && (Some(host) == self.first_server || initialized_cluster);
            let needs_vrrp = host_progress.listed.runs_api()
                && (host_progress.cluster_ca().is_none() || host_progress.moves());
            let vrrp = if needs_vrrp { self.vrrp.clone() } else { None };
            let etcd = if host_progress.is_server() {
                self.etcd
            } else {
                None
            };

            host_progress.stage = HostStage::Place;
            orders.push(HostOrder {
                host,
                message: ToNode::Begin(HostPlacement {
                    first,
                    vrrp,
                    etcd,
                    token: if first { self.token.clone() } else { None },
                    adds_vip_san: Some(host) == self.vip_san_server,
                    // Only servers issue join tokens.
                    servers: if host_progress.is_server() {
                        servers.clone()
                    } else {
                        Vec::new()
                    },
                }),
            });
        }

        orders
    }

    fn decide_placement(&mut self) -> Result<(), Error> {
        let members: Vec<(HostId, &HostProgress)> = self
            .listed_servers()
            .filter(|(_, s)| s.cluster_ca().is_some())
            .collect();
        let clusters: BTreeSet<&str> = members.iter().filter_map(|(_, s)| s.cluster_ca()).collect();
        if clusters.len() > 1 {
            let groups: Vec<String> = clusters.iter().map(|ca| self.member_names(ca)).collect();
            return Err(Error::refused(format!(
                "the servers belong to different clusters: {}",
                groups.join(" | ")
            ))
            .hint(
                "delete the hosts of the other cluster from cluster.yaml. To reuse those hosts \
                 instead, run `smartup reset --local` on each host, which deletes its k3s data",
            ));
        }

        let mut vrrp_settings: Vec<(&str, &VrrpWire)> = Vec::new();
        for (_, host_progress) in &members {
            if let Some(vrrp) = host_progress
                .state
                .as_ref()
                .and_then(|s| s.member.as_ref()?.vrrp.as_ref())
            {
                vrrp_settings.push((&host_progress.listed.name, vrrp));
            }
        }
        let differs = vrrp_settings.first().and_then(|(a, first)| {
            Some((
                a,
                vrrp_settings.iter().find(|(_, v)| !v.agrees_with(first))?,
            ))
        });
        if let Some((a, (b, _))) = differs {
            return Err(Error::refused(format!(
                "{a} and {b} have different VRRP settings, which can cause a split brain"
            ))
            .hint(
                "compare virtual_router_id, advert_int, the VRRP version and the password in \
                 /etc/keepalived/keepalived.conf on both servers",
            ));
        }

        let vrrp = vrrp_settings.first().map(|(_, v)| (*v).clone());
        if !members.is_empty() {
            self.vrrp = vrrp;
            return Ok(());
        }

        // No server belongs to a cluster, so one server must initialize a new cluster. All servers
        // must be reachable to rule out an existing cluster.
        let unreachable_servers: Vec<&str> = self
            .listed_servers()
            .filter(|(_, s)| s.state.is_none())
            .map(|(_, s)| s.listed.name.as_str())
            .collect();
        if !unreachable_servers.is_empty() {
            return Err(Error::refused(format!(
                "cannot create a new cluster: unable to check whether a cluster already exists on \
                 {}",
                unreachable_servers.join(" and ")
            ))
            .hint(
                "make all servers in cluster.yaml reachable, or delete permanently lost servers \
                 from cluster.yaml",
            ));
        }

        let initializing: Vec<HostId> = self
            .listed_servers()
            .filter(|(_, s)| {
                s.state
                    .as_ref()
                    .and_then(|s| s.member.as_ref())
                    .is_some_and(|m| m.first)
            })
            .map(|(n, _)| n)
            .collect();
        let first_server = match initializing.as_slice() {
            [] => self
                .listed_servers()
                .find(|(_, s)| s.listed.runs_api())
                .map(|(n, _)| n),
            [one] => Some(*one),
            [a, b, ..] => {
                let a = &self.progress[*a].listed.name;
                let b = &self.progress[*b].listed.name;
                return Err(Error::refused(format!(
                    "both {a} and {b} are configured as the first server of a cluster"
                ))
                .hint(format!(
                    "run `smartup reset --local` on {b}, which deletes the k3s data on that host"
                )));
            }
        };
        let Some(first_server) = first_server else {
            return Err(Error::invalid("cluster.yaml lists no server"));
        };
        if !self.progress[first_server].listed.selected {
            return Err(Error::refused(format!(
                "the cluster does not exist yet, and its first server {} is not selected",
                self.progress[first_server].listed.name
            ))
            .hint("run the command without --only, or add the first server to --only"));
        }

        self.first_server = Some(first_server);
        Ok(())
    }

    /// Returns all servers in cluster.yaml, including unselected servers.
    fn listed_servers(&self) -> impl Iterator<Item = (HostId, &HostProgress)> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.is_server())
    }

    fn server_addresses(&self) -> Vec<IpAddr> {
        self.listed_servers()
            .filter_map(|(_, s)| s.state.as_ref()?.address)
            .collect()
    }

    /// Returns the names of the servers whose cluster has the CA hash `ca`, joined with "and".
    fn member_names(&self, ca: &str) -> String {
        let names: Vec<&str> = self
            .listed_servers()
            .filter(|(_, s)| s.cluster_ca() == Some(ca))
            .map(|(_, s)| s.listed.name.as_str())
            .collect();
        names.join(" and ")
    }

    /// Returns true if a selected host still has to join.
    fn needs_join_tokens(&self) -> bool {
        self.selected_hosts()
            .any(|s| s.needs_join_token() && s.outcome.is_none())
    }

    /// Requests join tokens from the next available member. The members are queried one at a time
    /// until a request succeeds.
    fn request_join_tokens(&mut self) -> Vec<HostOrder> {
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
    fn next_server(&mut self) -> Vec<HostOrder> {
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
    fn start_servers_without_restart(&mut self) -> Vec<HostOrder> {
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
    fn start_agents(&mut self) -> Vec<HostOrder> {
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
