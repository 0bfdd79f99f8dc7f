//! The order in which hosts have their turns. Pure: what the hosts say goes in, what they are told
//! comes out.
//!
//! The stages: servers that are members already, restarted one at a time, the VIP's holder last;
//! the server that starts a new cluster; the other new servers, each as soon as the one before has
//! its vote in etcd, which takes one learner at a time; then the agents, several at a time. All new
//! hosts are prepared at once (packages, files, firewall), so that only k3s's own start is waited
//! for.
//!
//! If the API certificate of an adopted cluster lacks the API address (the VIP or the endpoint), a
//! single server restarts to add the address. That server goes first, because the other servers
//! wait for the new certificate. As soon as the API of the first server is ready, an adoption starts
//! all servers that need no restart.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use cluster::{EtcdTiming, NodeName, Role};
use engine::{Error, ErrorKind, ErrorReason};

use crate::protocol::{
    ClusterNode, FromNode, HostPlacement, HostState, JoinTickets, SetupSurvey, ToNode, VrrpWire,
    WireSecret,
};
use crate::prune::check_share;
use crate::rolling::position;

/// Index of a host in the list given to `Orchestrator::new`.
pub type HostId = usize;

/// A host as the cluster's file has it.
#[derive(Debug, Clone)]
pub struct ListedHost {
    /// Name of the host in the file.
    pub name: String,
    /// Role of the host in the file.
    pub role: Role,
    /// True for a server that runs etcd alone: it can neither start a cluster nor hold the VIP.
    pub witness: bool,
    /// True if it is to be changed. Servers that are not are asked what they are, and for tickets.
    pub selected: bool,
}

impl ListedHost {
    /// Returns true for a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }
}

/// Order to a host.
#[derive(Debug, Clone)]
pub struct HostOrder {
    /// Host that gets the order.
    pub host: HostId,
    /// Message that is sent.
    pub say: ToNode,
}

/// Result for a host.
#[derive(Debug)]
pub enum HostEnd {
    /// All was as it should be.
    Unchanged,
    /// A plan: it would be changed.
    WouldChange,
    /// The host was changed.
    Changed,
    /// The host, which the file does not list, has left the cluster: what was done, in words.
    Removed(Vec<String>),
    /// The host failed. `unknown`: the connection was lost in the middle of it.
    Failed {
        /// Reason.
        error: Error,
        /// True if nobody knows how far it came.
        unknown: bool,
    },
    /// The host was not, or not any further, worked on, because of others.
    NotStarted(String),
}

impl HostEnd {
    /// Returns the result for a host that failed with `error` at a known point.
    pub fn from_error(error: &Error) -> Self {
        Self::Failed {
            error: error.clone(),
            unknown: false,
        }
    }

    /// True if the host is as it should be.
    pub fn is_good(&self) -> bool {
        matches!(
            self,
            Self::Unchanged | Self::WouldChange | Self::Changed | Self::Removed(_)
        )
    }
}

/// The results of an `apply` or an `upgrade`, for the report.
#[derive(Debug)]
pub struct RunResults<'a> {
    /// The result of each selected host. The result is `None` if the host has not finished.
    pub hosts: Vec<(HostId, &'a ListedHost, Option<&'a HostEnd>)>,
    /// The nodes that cluster.yaml does not list. `None` if no server could list the nodes.
    pub unlisted_nodes: Option<Vec<&'a ClusterNode>>,
}

impl RunResults<'_> {
    /// Returns true if every host succeeded.
    pub fn all_succeeded(&self) -> bool {
        let mut hosts = self.hosts.iter();
        hosts.all(|(_, _, end)| end.is_some_and(HostEnd::is_good))
    }
}

#[derive(Debug)]
struct HostProgress {
    listed: ListedHost,
    state: Option<HostState>,
    timing_answer: TimingAnswer,
    stage: HostStage,
    survey: Option<SetupSurvey>,
    voted: bool,
    joined: bool,
    end: Option<HostEnd>,
}

/// A server's answer about the timing of etcd's that it bears.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimingAnswer {
    NotAsked,
    Asked,
    Known(EtcdTiming),
}

/// Stage that a host has been told to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostStage {
    /// Nothing but its job.
    Job,
    /// The host knows its place in the cluster: it compares itself with what is wanted.
    Place,
    /// To prepare itself, and to wait for its ticket.
    Prepare,
    /// To go all the way.
    All,
}

impl HostProgress {
    fn new(listed: ListedHost) -> Self {
        Self {
            listed,
            state: None,
            timing_answer: TimingAnswer::NotAsked,
            stage: HostStage::Job,
            survey: None,
            voted: false,
            joined: false,
            end: None,
        }
    }

    fn is_server(&self) -> bool {
        self.listed.role == Role::Server
    }

    /// Hash of the cluster's CA that the host's disk has, if it belongs to one.
    fn cluster_ca(&self) -> Option<&str> {
        self.state.as_ref()?.member.as_ref()?.ca.as_deref()
    }

    fn has_failed(&self) -> bool {
        matches!(
            self.end,
            Some(HostEnd::Failed { .. } | HostEnd::NotStarted(_))
        )
    }

    fn needs_join_token(&self) -> bool {
        self.survey.as_ref().is_some_and(|s| s.needs_join_token)
    }

    fn is_going(&self) -> bool {
        self.stage >= HostStage::Prepare
    }

    fn is_released(&self) -> bool {
        self.stage == HostStage::All
    }

    /// True if the host is to be changed, and has not come to an end.
    fn is_pending(&self) -> bool {
        self.listed.selected && self.end.is_none()
    }

    /// True if the host is a server that is to be changed, and has not come to an end.
    fn is_pending_server(&self) -> bool {
        self.is_pending() && self.is_server()
    }

    /// True if the host is an agent that is to be changed.
    fn is_selected_agent(&self) -> bool {
        self.listed.selected && !self.is_server()
    }

    /// Returns true if the host's failure shows that cluster.yaml is wrong.
    fn is_invalid(&self) -> bool {
        let Some(HostEnd::Failed { error, .. }) = &self.end else {
            return false;
        };
        error.kind == ErrorKind::Invalid
            || error.is(ErrorReason::OtherCluster)
            || error.is(ErrorReason::ImmutableSetting)
    }

    fn node_name(&self) -> Option<&NodeName> {
        self.state.as_ref()?.name.as_ref()
    }

    /// True if the host said that it has the VIP.
    fn holds_vip(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.holds_vip)
    }

    /// Returns true if the host is a member whose API certificate lacks the API address.
    fn lacks_vip_san(&self) -> bool {
        let member = self.state.as_ref().and_then(|state| state.member.as_ref());
        self.listed.runs_api() && member.is_some_and(|m| m.ca.is_some() && m.lacks_vip_san)
    }

    /// True if the host said that this is its name.
    fn has_host_name(&self, name: &str) -> bool {
        self.node_name().is_some_and(|own| own.as_str() == name)
    }

    /// True if this server's VRRP is known to reach that address.
    fn speaks_vrrp_to(&self, address: IpAddr) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        let vrrp = state.member.as_ref().and_then(|m| m.vrrp.as_ref());
        // a new one learns of all others from the file
        vrrp.is_none_or(|vrrp| vrrp.is_heard_by(address))
    }

    /// True if this run tells the server of all VRRP peers in the file.
    fn will_learn_peers(&self) -> bool {
        self.listed.selected && !self.has_failed()
    }

    /// True if this run cannot give the server another timing of etcd's.
    fn keeps_etcd_timing(&self) -> bool {
        self.state.is_none() || (self.cluster_ca().is_some() && !self.is_pending())
    }
}

/// Stage of the placement of all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlacementStage {
    /// Servers still have to say what they are.
    Open,
    /// The first server is known, but not yet the timing of etcd.
    Measuring,
    Done,
}

/// The command that a run belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Apply,
    Adopt,
}

/// Decides who does what when.
#[derive(Debug)]
pub struct Orchestrator {
    progress: Vec<HostProgress>,
    /// Number of agents that join or change at the same time.
    parallel: usize,
    plan: bool,
    operation: Operation,
    placing: PlacementStage,
    first_server: Option<HostId>,
    /// The server that restarts to add the API address to the API certificate.
    vip_san_server: Option<HostId>,
    vrrp: Option<VrrpWire>,
    etcd: Option<EtcdTiming>,
    /// The cluster's secret, as its file has it.
    token: Option<WireSecret>,
    tickets: Option<JoinTickets>,
    /// Members that have not been asked for tickets yet.
    sources: VecDeque<HostId>,
    asked: Option<HostId>,
    started: bool,
    /// True if nodes that are not listed leave the cluster in the end.
    prunes: bool,
    /// Servers in the order in which they are restarted or join.
    line: Vec<HostId>,
}

impl Orchestrator {
    /// For these hosts, in the file's order; `plan` ends when it is known what would change.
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
            tickets: None,
            sources: VecDeque::new(),
            asked: None,
            started: false,
            prunes: false,
            line: Vec::new(),
        }
    }

    /// The same with the cluster's secret, which only the server that starts it gets to know.
    #[must_use]
    pub fn with_token(mut self, token: Option<WireSecret>) -> Self {
        self.token = token;
        self
    }

    /// The same where nodes that are not listed leave the cluster in the end, if `prunes`: then
    /// nothing begins when too many would.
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

    /// A host said something.
    pub fn handle_message(&mut self, host: HostId, said: &FromNode) -> Vec<HostOrder> {
        let plan = self.plan;
        let Some(host_progress) = self.progress.get_mut(host) else {
            return Vec::new();
        };
        match said {
            FromNode::State(state) => {
                host_progress.state = Some(state.clone());
                if let Some(name) = &state.name {
                    self.refuse_name_twice(host, name.as_str());
                }
            }
            FromNode::Measured(timing) => {
                host_progress.timing_answer = TimingAnswer::Known(*timing);
            }
            FromNode::Surveyed(survey) => {
                host_progress.survey = Some(survey.clone());
                if survey.changed == 0 {
                    host_progress.end = Some(HostEnd::Unchanged);
                } else if plan {
                    host_progress.end = Some(HostEnd::WouldChange);
                }
            }
            // what an agent says moves no other host
            FromNode::Joined(tickets) if host_progress.is_server() => {
                host_progress.joined |= host_progress.is_going();
                self.tickets.get_or_insert_with(|| tickets.clone());
            }
            FromNode::ApiReady if host_progress.is_server() => {
                host_progress.joined |= host_progress.is_going();
            }
            FromNode::Voted => host_progress.voted = true,
            FromNode::NoJoinTokens(_) => self.asked = None,
            FromNode::Done { .. } => {
                if host_progress.end.is_none() {
                    host_progress.end = Some(HostEnd::Changed);
                }
            }
            FromNode::Failed(failure) => {
                // what came to its end before is not undone by how the conversation ends
                if host_progress.end.is_none() {
                    host_progress.end = Some(HostEnd::Failed {
                        error: failure.clone().into(),
                        unknown: false,
                    });
                }
                self.asked = self.asked.filter(|n| *n != host);
            }
            FromNode::Joined(_)
            | FromNode::ApiReady
            | FromNode::Event { .. }
            | FromNode::NeedsFile { .. }
            | FromNode::Examined(_)
            | FromNode::Clock { .. }
            | FromNode::PortsProbed { .. }
            | FromNode::Drill(_) => {
                return Vec::new();
            }
        }
        self.next()
    }

    /// A host cannot be reached, or its connection was lost.
    pub fn handle_loss(&mut self, host: HostId, error: Error) -> Vec<HostOrder> {
        let Some(host_progress) = self.progress.get_mut(host) else {
            return Vec::new();
        };
        if host_progress.end.is_none() {
            host_progress.end = Some(HostEnd::Failed {
                error,
                unknown: host_progress.is_going(),
            });
        }
        self.asked = self.asked.filter(|n| *n != host);
        self.next()
    }

    /// True if every host that is to be changed has been compared with what is wanted, or cannot
    /// be.
    pub fn is_surveyed(&self) -> bool {
        self.selected_hosts()
            .all(|s| s.survey.is_some() || s.end.is_some())
    }

    /// True if nothing can begin, or go on.
    pub fn has_to_stop(&self) -> bool {
        self.invalid_host().is_some()
            || self.blocking_failure().is_some()
            || self.prune_refusal().is_some()
    }

    /// True if the user agreed, and the changes began.
    pub fn has_started(&self) -> bool {
        self.started
    }

    /// True if nodes that are not listed leave the cluster in the end.
    pub fn prunes(&self) -> bool {
        self.prunes
    }

    /// The reason why nobody may be removed, and so nothing begins. While a host does not answer,
    /// it is not known whose nodes are not listed; then nobody is removed in the end.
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
        let nodes = self.node_lists().find(|nodes| !nodes.is_empty());
        check_share(nodes.unwrap_or_default(), &unlisted).err()
    }

    /// Adds a host to the results that was none of the listed ones.
    pub fn add_host(&mut self, listed: ListedHost) -> HostId {
        self.progress.push(HostProgress::new(listed));
        self.progress.len() - 1
    }

    /// True if nothing more will happen.
    pub fn is_over(&self) -> bool {
        self.selected_hosts().all(|s| s.end.is_some())
    }

    /// Returns the results so far.
    pub fn results(&self) -> RunResults<'_> {
        RunResults {
            hosts: self.host_ends().collect(),
            unlisted_nodes: self.unlisted_nodes(),
        }
    }

    /// The selected hosts' ends, by their places; None for one that has not come to an end.
    pub fn host_ends(&self) -> impl Iterator<Item = (HostId, &ListedHost, Option<&HostEnd>)> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.listed.selected)
            .map(|(n, s)| (n, &s.listed, s.end.as_ref()))
    }

    /// Returns the hash of the servers' CA, or `None` if the cluster does not exist yet.
    pub fn cluster_ca(&self) -> Option<&str> {
        self.listed_servers().find_map(|(_, s)| s.cluster_ca())
    }

    /// Returns the node name that a host reported.
    pub fn node_name(&self, host: HostId) -> Option<&NodeName> {
        self.progress.get(host)?.node_name()
    }

    /// Returns the selected hosts that will join an existing cluster.
    pub fn joining_hosts(&self) -> Vec<(HostId, &NodeName)> {
        let exists = self.cluster_ca().is_some();
        let hosts = self.progress.iter().enumerate();
        hosts
            .filter(|(_, s)| exists && s.survey.is_some() && !s.has_failed())
            .filter(|(_, s)| s.cluster_ca().is_none())
            .filter_map(|(host, s)| Some((host, s.node_name()?)))
            .collect()
    }

    /// Returns the hosts on which k3s must be upgraded before any other change.
    pub fn hosts_to_upgrade(&self) -> Vec<HostId> {
        let hosts = self.progress.iter().enumerate();
        hosts
            .filter(|(_, s)| s.survey.as_ref().is_some_and(|survey| survey.needs_upgrade))
            .map(|(host, _)| host)
            .collect()
    }

    /// Returns true if the host has reported that it belongs to a cluster.
    pub fn is_member(&self, host: HostId) -> bool {
        let host = self.progress.get(host);
        host.is_some_and(|host| host.cluster_ca().is_some())
    }

    /// Returns the cluster's nodes, if a server has listed them.
    pub fn cluster_nodes(&self) -> Option<&[ClusterNode]> {
        self.node_lists().find(|nodes| !nodes.is_empty())
    }

    /// State of a host, as it said itself.
    pub fn host_state(&self, host: HostId) -> Option<&HostState> {
        self.progress.get(host)?.state.as_ref()
    }

    /// A node of the cluster, as one of its servers knew it before anything was changed.
    pub fn cluster_node(&self, name: &NodeName) -> Option<&ClusterNode> {
        self.node_lists().flatten().find(|node| *name == node.name)
    }

    /// The cluster's nodes, as each of its servers knows them. What an agent says of them is not
    /// heard.
    fn node_lists(&self) -> impl Iterator<Item = &[ClusterNode]> {
        let servers = self.progress.iter().filter(|s| s.is_server());
        servers.filter_map(|s| Some(s.survey.as_ref()?.nodes.as_slice()))
    }

    /// Corrects a host's end by what was found, or done, after the conversations.
    pub fn amend_end(&mut self, host: HostId, end: HostEnd) {
        if let Some(host_progress) = self.progress.get_mut(host) {
            host_progress.end = Some(end);
        }
    }

    /// Nodes of the cluster that are none of the listed hosts, as one of its servers knows them;
    /// None when none of its servers could say.
    pub fn unlisted_nodes(&self) -> Option<Vec<&ClusterNode>> {
        let nodes = self.node_lists().find(|nodes| !nodes.is_empty());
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

    /// A server that is still to join, if no server that is a node is changed before it. Only then
    /// may a dead member go first: two voters that remain bear no restart.
    pub fn joiner_without_restarts(&self) -> Option<HostId> {
        let pending = self.listed_servers().filter(|(_, s)| s.is_pending());
        let (nodes, joiners): (Vec<_>, Vec<_>) = pending.partition(|(_, s)| {
            let node = s.node_name().and_then(|name| self.cluster_node(name));
            node.is_some() && s.cluster_ca().is_some()
        });
        let (joiner, _) = joiners.first()?;
        nodes.is_empty().then_some(*joiner)
    }

    /// The servers that are pruned, and cannot be one of the listed hosts: none while one of these
    /// has failed, and none at a member's address, which may have been renamed.
    pub fn servers_certain_to_go(&self) -> Vec<&ClusterNode> {
        if !self.prunes || self.progress.iter().any(HostProgress::has_failed) {
            return Vec::new();
        }
        let members = self.progress.iter().filter(|s| s.cluster_ca().is_some());
        let addresses: Vec<String> = members
            .filter_map(|s| Some(s.state.as_ref()?.address?.to_string()))
            .collect();
        let mut nodes = self.unlisted_nodes().unwrap_or_default();
        nodes.retain(|node| node.role == Role::Server && !addresses.contains(&node.address));
        nodes
    }

    /// True if a node of the cluster is one of the listed hosts.
    fn is_listed(&self, node: &ClusterNode) -> bool {
        self.progress.iter().any(|s| {
            s.listed.name.eq_ignore_ascii_case(&node.name)
                || s.listed.name == node.address
                || s.has_host_name(&node.name)
        })
    }

    /// The user agreed: the changes begin.
    pub fn start_changes(&mut self) -> Vec<HostOrder> {
        if self.started || !self.is_surveyed() {
            return Vec::new();
        }
        self.started = true;
        if let Some(orders) = self.abort_for_invalid_host() {
            return orders;
        }
        if let Some(why) = self.blocking_failure() {
            return self.give_up_hosts((0..self.progress.len()).collect(), &why);
        }
        if let Some(error) = self.prune_refusal() {
            return self.give_up_hosts((0..self.progress.len()).collect(), &error.chain());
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
            (Some(*n) != self.vip_san_server, host.lacks_vip_san(), order)
        });
        let new = numbers.clone().filter(|n| {
            self.progress[*n].is_pending_server()
                && self.progress[*n].cluster_ca().is_none()
                && Some(*n) != self.first_server
        });
        self.line = members.into_iter().chain(new).collect();
        if self.first_server.is_none() {
            self.sources = numbers
                .filter(|n| {
                    self.progress[*n].listed.runs_api() && self.progress[*n].cluster_ca().is_some()
                })
                .collect();
        }
        let mut orders = self.ask_for_tickets();
        // all that needs nobody else's work to be done before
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

    /// The user wants to stop: what is under way ends by itself, nothing new begins.
    pub fn request_stop(&mut self) -> Vec<HostOrder> {
        let mut orders = Vec::new();
        for (host, host_progress) in self
            .progress
            .iter_mut()
            .enumerate()
            .filter(|(_, s)| s.end.is_none())
        {
            if !host_progress.is_going() {
                host_progress.end = Some(HostEnd::NotStarted("the command was interrupted".into()));
            }
            orders.push(HostOrder {
                host,
                say: ToNode::Stop,
            });
        }
        orders
    }

    /// A host that cannot be what the file says, so that the file has to be corrected.
    fn invalid_host(&self) -> Option<&str> {
        self.progress
            .iter()
            .find(|s| s.is_invalid())
            .map(|s| s.listed.name.as_str())
    }

    /// Returns the reason why no change may start, if a host that all other hosts depend on has
    /// failed. The checks of the other hosts continue, so that one run reports all problems.
    fn blocking_failure(&self) -> Option<String> {
        let failed = |host: &&HostProgress| matches!(host.end, Some(HostEnd::Failed { .. }));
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

    /// Stops all hosts if the failure of any host shows that cluster.yaml is wrong.
    fn abort_for_invalid_host(&mut self) -> Option<Vec<HostOrder>> {
        let host = self.invalid_host()?;
        let why = format!("{host} conflicts with cluster.yaml, so no host was changed");
        // The report contains only selected hosts, and must contain the cause.
        for host in self.progress.iter_mut().filter(|host| host.is_invalid()) {
            host.listed.selected = true;
        }
        Some(self.give_up_hosts((0..self.progress.len()).collect(), &why))
    }

    /// Fails each agent node whose CA differs from the CA of the servers.
    fn refuse_agents_of_other_clusters(&mut self) {
        let Some(ca) = self.cluster_ca().map(str::to_owned) else {
            return;
        };
        for host in &mut self.progress {
            let is_other = host.cluster_ca().is_some_and(|own| own != ca);
            if is_other && !host.is_server() && !host.has_failed() {
                host.end = Some(HostEnd::Failed {
                    error: crate::job::other_ca_error(),
                    unknown: false,
                });
            }
        }
    }

    /// Refuses one of two hosts that say that this is their name: the one for which less speaks, so
    /// that none can have another refused by taking its name.
    fn refuse_name_twice(&mut self, host: HostId, name: &str) {
        let other = (0..self.progress.len())
            .filter(|n| *n != host)
            .find(|n| self.progress[*n].has_host_name(name) && !self.progress[*n].has_failed());
        let Some(other) = other else { return };
        // the file's own name for it, then its role there, then its place
        let claim = |n: HostId| {
            let HostProgress { listed, .. } = &self.progress[n];
            let is_named = listed.name.split('.').next() == name.split('.').next();
            (is_named, listed.role == Role::Server, Reverse(n))
        };
        let (right, wrong) = if self.progress[other].is_going() || claim(other) > claim(host) {
            (other, host)
        } else {
            (host, other)
        };
        let [right, refused] = [right, wrong].map(|n| &self.progress[n].listed.name);
        let error = Error::refused(format!(
            "{right} and {refused} have the same hostname {name}"
        ))
        .hint(
            "set a unique hostname with `hostnamectl set-hostname NAME`. If both entries refer to \
             the same host, delete one entry from cluster.yaml",
        );
        self.progress[wrong].end = Some(HostEnd::Failed {
            error,
            unknown: false,
        });
    }

    fn selected_hosts(&self) -> impl Iterator<Item = &HostProgress> {
        self.progress.iter().filter(|s| s.listed.selected)
    }

    /// Tells a host to go; one without need of a ticket goes all the way.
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
            say: ToNode::Go { issue_join_tokens },
        }
    }

    fn next(&mut self) -> Vec<HostOrder> {
        let mut orders = self.place_hosts();
        if self.placing == PlacementStage::Done && !self.started {
            self.refuse_agents_of_other_clusters();
        }
        orders.extend(self.reject_unknown_vrrp_peers());
        if self.started {
            orders.extend(self.ask_for_tickets());
            orders.extend(self.next_server());
            orders.extend(self.start_servers_without_restart());
            orders.extend(self.start_agents());
        }
        orders
    }

    /// Refuses new servers that some server would not speak to, now or when it comes back: both
    /// would have the VIP.
    fn reject_unknown_vrrp_peers(&mut self) -> Vec<HostOrder> {
        let refused: Vec<(HostId, String)> = (0..self.progress.len())
            .filter_map(|n| Some((n, self.not_speaking_to(n)?.to_owned())))
            .collect();
        refused
            .into_iter()
            .map(|(host, other)| self.reject_vrrp_peer(host, &other))
            .collect()
    }

    /// Fails and stops a new server that `other` would not speak VRRP to.
    fn reject_vrrp_peer(&mut self, host: HostId, other: &str) -> HostOrder {
        let host_progress = &mut self.progress[host];
        let error = Error::refused(format!(
            "{other} does not list {} as a unicast VRRP peer, so both servers would claim the VIP",
            host_progress.listed.name
        ));
        let hint = format!(
            "run the command without --only to update the peer list of {other} first. If {other} \
             is permanently lost, run `smartup remove -f FILE {other}`"
        );
        host_progress.end = Some(HostEnd::Failed {
            error: error.hint(hint),
            unknown: false,
        });
        HostOrder {
            host,
            say: ToNode::Stop,
        }
    }

    /// A server that does not speak to this new one, and will not be told to.
    fn not_speaking_to(&self, host: HostId) -> Option<&str> {
        let new = &self.progress[host];
        let waits = new.listed.runs_api()
            && new.listed.selected
            && new.cluster_ca().is_none()
            && new.end.is_none()
            && !new.is_released();
        let address = new
            .state
            .as_ref()
            .filter(|_| waits && self.placing == PlacementStage::Done)?
            .address?;
        if !self.vrrp.as_ref()?.is_unicast() {
            return None;
        }
        self.progress
            .iter()
            .filter(|s| s.listed.runs_api())
            .find(|s| !s.speaks_vrrp_to(address) && !s.will_learn_peers())
            .map(|s| s.listed.name.as_str())
    }

    /// Decides who starts the cluster, once every server has said what it is, and with which timing
    /// of etcd's.
    fn place_hosts(&mut self) -> Vec<HostOrder> {
        if self.placing == PlacementStage::Open {
            if self
                .progress
                .iter()
                .any(|s| s.is_server() && s.state.is_none() && s.end.is_none())
            {
                return self.begin_placed();
            }
            self.placing = PlacementStage::Done;
            if let Some(orders) = self.abort_for_invalid_host() {
                return orders;
            }
            if let Err(error) = self.decide_placement() {
                let mut error = Some(error);
                for host_progress in self.progress.iter_mut().filter(|s| s.is_pending()) {
                    host_progress.end = Some(match error.take() {
                        Some(error) => HostEnd::Failed {
                            error,
                            unknown: false,
                        },
                        None => HostEnd::NotStarted(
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
                orders.extend(self.begin_placed());
                return orders;
            }
        }
        if self.placing == PlacementStage::Measuring {
            if self
                .progress
                .iter()
                .any(|s| s.timing_answer == TimingAnswer::Asked && s.end.is_none())
            {
                return self.begin_placed();
            }
            self.placing = PlacementStage::Done;
            let timing_answer = self.progress.iter().filter_map(|s| {
                if let TimingAnswer::Known(timing) = s.timing_answer {
                    Some(timing)
                } else {
                    None
                }
            });
            self.etcd = self.etcd.into_iter().chain(timing_answer).max();
        }
        self.begin_placed()
    }

    /// Asks the servers which timing of etcd's they bear, unless a member has one already, which
    /// goes for all of them then. All members have to have the same, so k3s's own stays unless all
    /// of them are to be changed.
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
        let addresses: Vec<Option<IpAddr>> = self
            .progress
            .iter()
            .map(|s| s.state.as_ref().filter(|_| s.is_server())?.address)
            .collect();
        let mut orders = Vec::new();
        for (host, host_progress) in self
            .progress
            .iter_mut()
            .enumerate()
            .filter(|(_, s)| s.is_pending_server())
        {
            host_progress.timing_answer = TimingAnswer::Asked;
            let others = addresses
                .iter()
                .enumerate()
                .filter(|(n, _)| *n != host)
                .filter_map(|(_, address)| *address);
            orders.push(HostOrder {
                host,
                say: ToNode::Measure {
                    servers: others.collect(),
                },
            });
        }
        orders
    }

    /// Tells those who have said what they are their place: agents at once, servers when it is
    /// decided.
    fn begin_placed(&mut self) -> Vec<HostOrder> {
        let servers = self.server_addresses();
        let mut orders = Vec::new();
        for (host, host_progress) in self.progress.iter_mut().enumerate() {
            let waits = host_progress.listed.selected
                && host_progress.stage == HostStage::Job
                && host_progress.end.is_none()
                && (self.placing == PlacementStage::Done || !host_progress.is_server());
            let Some(state) = host_progress.state.as_ref().filter(|_| waits) else {
                continue;
            };
            let began = state
                .member
                .as_ref()
                .is_some_and(|m| m.first && m.ca.is_some());
            let first = host_progress.is_server() && (Some(host) == self.first_server || began);
            let vrrp = self.vrrp.clone().filter(|_| {
                host_progress.listed.runs_api() && host_progress.cluster_ca().is_none()
            });
            let etcd = self.etcd.filter(|_| host_progress.is_server());
            host_progress.stage = HostStage::Place;
            orders.push(HostOrder {
                host,
                say: ToNode::Begin(HostPlacement {
                    first,
                    vrrp,
                    etcd,
                    token: self.token.clone().filter(|_| first),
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
        let mut spoken: Vec<(&str, &VrrpWire)> = Vec::new();
        for (_, host_progress) in &members {
            if let Some(vrrp) = host_progress
                .state
                .as_ref()
                .and_then(|s| s.member.as_ref()?.vrrp.as_ref())
            {
                spoken.push((&host_progress.listed.name, vrrp));
            }
        }
        let differs = spoken
            .first()
            .and_then(|(a, first)| Some((a, spoken.iter().find(|(_, v)| !v.agrees_with(first))?)));
        if let Some((a, (b, _))) = differs {
            return Err(Error::refused(format!(
                "{a} and {b} have different VRRP settings, which can cause a split brain"
            ))
            .hint(
                "compare virtual_router_id, advert_int, the VRRP version and the password in \
                 /etc/keepalived/keepalived.conf on both servers",
            ));
        }
        let vrrp = spoken.first().map(|(_, v)| (*v).clone());
        if !members.is_empty() {
            self.vrrp = vrrp;
            return Ok(());
        }
        // no server belongs to a cluster: one of them starts it, and it must be certain that there
        // is none
        let unseen: Vec<&str> = self
            .listed_servers()
            .filter(|(_, s)| s.state.is_none())
            .map(|(_, s)| s.listed.name.as_str())
            .collect();
        if !unseen.is_empty() {
            return Err(Error::refused(format!(
                "cannot create a new cluster: unable to check whether a cluster already exists on \
                 {}",
                unseen.join(" and ")
            ))
            .hint(
                "make all servers in cluster.yaml reachable, or delete permanently lost servers \
                 from cluster.yaml",
            ));
        }
        let begun: Vec<HostId> = self
            .listed_servers()
            .filter(|(_, s)| {
                s.state
                    .as_ref()
                    .and_then(|s| s.member.as_ref())
                    .is_some_and(|m| m.first)
            })
            .map(|(n, _)| n)
            .collect();
        let first_server = match begun.as_slice() {
            [] => self
                .listed_servers()
                .find(|(_, s)| s.listed.runs_api())
                .map(|(n, _)| n),
            [one] => Some(*one),
            [a, b, ..] => {
                let (a, b) = (
                    &self.progress[*a].listed.name,
                    &self.progress[*b].listed.name,
                );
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

    /// All servers of the file, selected or not.
    fn listed_servers(&self) -> impl Iterator<Item = (HostId, &HostProgress)> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.is_server())
    }

    /// Returns the addresses that the listed servers and witnesses have reported.
    fn server_addresses(&self) -> Vec<IpAddr> {
        self.listed_servers()
            .filter_map(|(_, s)| s.state.as_ref()?.address)
            .collect()
    }

    /// The names of the servers that belong to the cluster with this CA, in words.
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
            .any(|s| s.needs_join_token() && s.end.is_none())
    }

    /// Asks one member after the other until one has tickets.
    fn ask_for_tickets(&mut self) -> Vec<HostOrder> {
        if self.tickets.is_some() || self.asked.is_some() || !self.needs_join_tokens() {
            return Vec::new();
        }
        while let Some(host) = self.sources.pop_front() {
            let host_progress = &self.progress[host];
            if host_progress.state.is_some()
                && !host_progress.has_failed()
                && !host_progress.is_going()
            {
                self.asked = Some(host);
                return vec![HostOrder {
                    host,
                    say: ToNode::GetJoinTokens {
                        servers: self.server_addresses(),
                    },
                }];
            }
        }
        Vec::new()
    }

    /// True if tickets cannot come any more.
    fn no_tickets(&self) -> bool {
        let founder_failed = self
            .first_server
            .is_none_or(|n| self.progress[n].has_failed());
        self.tickets.is_none() && self.asked.is_none() && self.sources.is_empty() && founder_failed
    }

    /// The next member in the line, if the one before is through; after the last one the next new
    /// server, if those before it have their votes.
    fn next_server(&mut self) -> Vec<HostOrder> {
        if let Some(n) = self.line.iter().copied().find(|n| {
            self.progress[*n].is_going()
                && self.progress[*n].cluster_ca().is_some()
                && self.progress[*n].has_failed()
        }) {
            let name = self.progress[n].listed.name.clone();
            let rest = self.line.clone();
            let why = "failed, and changing another server could cause etcd to lose quorum";
            return self.give_up_hosts(rest, &format!("{name} {why}"));
        }
        // a member is through when it has ended; a new server as soon as it is no learner any more
        let next = self.line.iter().copied().find(|n| {
            let host = &self.progress[*n];
            let votes = host.cluster_ca().is_none() && (host.voted || host.joined);
            host.end.is_none() && !votes
        });
        let Some(next) = next.filter(|n| !self.progress[*n].is_released()) else {
            return Vec::new();
        };
        if !self.progress[next].needs_join_token() {
            return vec![self.start_host(next)];
        }
        match self.tickets.clone() {
            Some(tickets) => vec![self.send_ticket(next, &tickets)],
            None if self.no_tickets() => {
                let why = self.why_no_tickets();
                self.give_up_hosts(self.line.clone(), &why)
            }
            None => Vec::new(),
        }
    }

    /// Starts all servers whose adoption needs no restart, after one server has shown that the API
    /// responds through the VIP. These servers cannot affect the quorum of etcd.
    fn start_servers_without_restart(&mut self) -> Vec<HostOrder> {
        if !self.line.iter().any(|n| self.progress[*n].joined) {
            return Vec::new();
        }
        let mut hosts = self.line.clone();
        hosts.retain(|n| {
            let host = &self.progress[*n];
            let survey = host.survey.as_ref();
            host.is_pending()
                && !host.is_going()
                && survey.is_some_and(|survey| survey.adopts_without_restart)
        });
        hosts.into_iter().map(|n| self.start_host(n)).collect()
    }

    fn why_no_tickets(&self) -> String {
        match self.first_server {
            Some(n) => format!(
                "{} did not initialize the cluster",
                self.progress[n].listed.name
            ),
            None => "no server could create a join token".into(),
        }
    }

    fn send_ticket(&mut self, host: HostId, tickets: &JoinTickets) -> HostOrder {
        let host_progress = &mut self.progress[host];
        host_progress.stage = HostStage::All;
        HostOrder {
            host,
            say: ToNode::Join {
                token: tickets.for_role(host_progress.listed.role).clone(),
            },
        }
    }

    /// The agents, when the servers' stage is done.
    fn start_agents(&mut self) -> Vec<HostOrder> {
        let waiting: Vec<HostId> = (0..self.progress.len())
            .filter(|n| {
                self.progress[*n].is_selected_agent()
                    && self.progress[*n].end.is_none()
                    && !self.progress[*n].is_released()
            })
            .collect();
        let failed = self
            .selected_hosts()
            .find(|s| s.is_server() && s.has_failed())
            .map(|s| s.listed.name.clone());
        if let Some(failed) = failed {
            let why = format!("agent nodes were skipped because the server {failed} failed");
            return self.give_up_hosts(waiting, &why);
        }
        if self
            .listed_servers()
            .any(|(n, s)| s.listed.selected && !self.is_through(n))
        {
            return Vec::new();
        }
        let (with, without): (Vec<HostId>, Vec<HostId>) = waiting
            .into_iter()
            .partition(|n| self.tickets.is_some() || !self.progress[*n].needs_join_token());
        let mut orders = Vec::new();
        if self.no_tickets() {
            let why = self.why_no_tickets();
            orders.extend(self.give_up_hosts(without, &why));
        }
        let active = self
            .selected_hosts()
            .filter(|s| s.is_selected_agent() && s.is_released() && s.end.is_none())
            .count();
        for host in with.into_iter().take(self.parallel.saturating_sub(active)) {
            match self.tickets.clone() {
                Some(tickets) if self.progress[host].needs_join_token() => {
                    orders.push(self.send_ticket(host, &tickets));
                }
                _ => orders.push(self.start_host(host)),
            }
        }
        orders
    }

    /// True if the agents need not wait for this server any longer.
    fn is_through(&self, host: HostId) -> bool {
        let server = &self.progress[host];
        // the founder votes from the first moment, but others can join it only when its API answers
        server.end.is_some()
            || server.joined
            || (server.voted && Some(host) != self.first_server && server.cluster_ca().is_none())
    }

    /// Gives up on hosts that are still waiting.
    fn give_up_hosts(&mut self, hosts: Vec<HostId>, why: &str) -> Vec<HostOrder> {
        let mut orders = Vec::new();
        for host in hosts {
            let host_progress = &mut self.progress[host];
            if host_progress.end.is_none() && !host_progress.is_released() {
                host_progress.end = Some(HostEnd::NotStarted(why.to_owned()));
                orders.push(HostOrder {
                    host,
                    say: ToNode::Stop,
                });
            }
        }
        orders
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::{ClusterMember, WireFailure, WireSecret};

    fn listed(servers: usize, agents: usize) -> Vec<ListedHost> {
        let host = |n: usize, role| ListedHost {
            name: format!("h{}", n + 1),
            role,
            witness: false,
            selected: true,
        };
        (0..servers)
            .map(|n| host(n, Role::Server))
            .chain((servers..servers + agents).map(|n| host(n, Role::Agent)))
            .collect()
    }

    fn fresh() -> FromNode {
        FromNode::State(HostState::default())
    }

    fn member(ca: Option<&str>, first: bool) -> FromNode {
        let member = ClusterMember {
            role: Role::Server,
            first,
            ca: ca.map(str::to_owned),
            vrrp: None,
            etcd: Some(EtcdTiming::K3S),
            encrypts_secrets: true,
            lacks_vip_san: false,
        };
        FromNode::State(HostState {
            member: Some(member),
            ..HostState::default()
        })
    }

    fn surveyed(changed: usize, needs_join_token: bool) -> FromNode {
        FromNode::Surveyed(SetupSurvey {
            changed,
            unchanged: 1,
            needs_join_token,
            needs_upgrade: false,
            adopts_without_restart: false,
            nodes: Vec::new(),
        })
    }

    fn measured(election_ms: u32) -> FromNode {
        FromNode::Measured(EtcdTiming {
            election_ms,
            heartbeat_ms: election_ms / 10,
        })
    }

    fn joined() -> FromNode {
        FromNode::Joined(JoinTickets {
            server: WireSecret("s".into()),
            agent: WireSecret("a".into()),
        })
    }

    fn done() -> FromNode {
        FromNode::Done {
            result: crate::job::Payload::default(),
        }
    }

    fn failed() -> FromNode {
        FromNode::Failed(WireFailure {
            causes: Vec::new(),
            reason: None,
            kind: engine::ErrorKind::Failed,
            what: "it broke".into(),
            hint: None,
        })
    }

    /// `h1: begin first`, …
    fn words(orders: &[HostOrder]) -> Vec<String> {
        let say = |o: &HostOrder| match &o.say {
            ToNode::Begin(b) if b.first => "begin first".to_owned(),
            ToNode::Begin(_) => "begin".into(),
            ToNode::Go { .. } => "go".into(),
            ToNode::Measure { .. } => "measure".into(),
            ToNode::Join { token } => format!("join {}", token.0),
            ToNode::GetJoinTokens { .. } => "join tokens?".into(),
            ToNode::Stop => "stop".into(),
            other => format!("{other:?}"),
        };
        orders
            .iter()
            .map(|o| format!("h{}: {}", o.host + 1, say(o)))
            .collect()
    }

    #[test]
    fn secrets_go_to_whom_they_belong_and_come_from_servers() {
        let mut c =
            Orchestrator::new(listed(2, 1), 8, false).with_token(Some(WireSecret("t".into())));
        let mut orders = c.handle_message(2, &fresh());
        for host in 0..2 {
            orders.extend(c.handle_message(host, &fresh()));
        }
        for host in 0..2 {
            orders.extend(c.handle_message(host, &measured(500)));
        }
        let has_token = |o: &HostOrder| match &o.say {
            ToNode::Begin(begin) => Some((o.host, begin.token.is_some())),
            _ => None,
        };
        assert_eq!(
            orders.iter().filter_map(has_token).collect::<Vec<_>>(),
            [(2, false), (0, true), (1, false)]
        );
        for host in 0..3 {
            let survey = SetupSurvey {
                changed: 1,
                needs_join_token: host != 0,
                ..SetupSurvey::default()
            };
            c.handle_message(host, &FromNode::Surveyed(survey));
        }
        c.start_changes();
        assert!(c.handle_message(2, &joined()).is_empty());
        assert_eq!(words(&c.handle_message(0, &joined())), ["h2: join s"]);
    }

    #[test]
    fn a_new_cluster() {
        let mut c = Orchestrator::new(listed(3, 2), 8, false);
        assert!(
            c.handle_message(0, &fresh()).is_empty() && c.handle_message(1, &fresh()).is_empty()
        );
        assert_eq!(words(&c.handle_message(3, &fresh())), ["h4: begin"]);
        assert_eq!(
            words(&c.handle_message(2, &fresh())),
            ["h1: measure", "h2: measure", "h3: measure"]
        );
        assert!(
            c.handle_message(0, &measured(500)).is_empty()
                && c.handle_message(1, &measured(1000)).is_empty()
        );
        let begin = c.handle_message(2, &measured(500));
        assert_eq!(words(&begin), ["h1: begin first", "h2: begin", "h3: begin"]);
        let timing = |o: &HostOrder| {
            if let ToNode::Begin(begin) = &o.say {
                begin.etcd.map(|t| t.election_ms)
            } else {
                None
            }
        };
        assert_eq!(
            begin.iter().map(timing).collect::<Vec<_>>(),
            [Some(1000); 3],
            "the timing suits the slowest server"
        );
        c.handle_message(4, &fresh());
        for n in 0..5 {
            c.handle_message(n, &surveyed(9, n > 0));
        }
        assert!(c.is_surveyed());
        assert_eq!(
            words(&c.start_changes()),
            ["h1: go", "h2: go", "h3: go", "h4: go", "h5: go"]
        );
        assert_eq!(words(&c.handle_message(0, &joined())), ["h2: join s"]);
        assert!(c.handle_message(0, &done()).is_empty());
        assert_eq!(
            words(&c.handle_message(1, &FromNode::Voted)),
            ["h3: join s"]
        );
        assert!(c.handle_message(1, &joined()).is_empty());
        assert_eq!(
            words(&c.handle_message(2, &FromNode::Voted)),
            ["h4: join a", "h5: join a"]
        );
        assert!(c.handle_message(2, &joined()).is_empty());
        for n in 1..5 {
            assert!(!c.is_over());
            c.handle_message(n, &done());
        }
        assert!(
            c.is_over()
                && c.host_ends()
                    .all(|(_, _, e)| e.is_some_and(HostEnd::is_good))
        );
    }

    #[test]
    fn servers_receive_the_addresses_of_all_servers_and_witnesses() {
        let address = |n: u8| IpAddr::from([10, 0, n, 11]);
        let mut hosts = listed(3, 1);
        hosts[2].witness = true;
        let mut c = Orchestrator::new(hosts, 8, false);
        let mut orders = Vec::new();
        for n in (0..4).rev() {
            let report = if n == 0 {
                member(Some("ca"), true)
            } else {
                fresh()
            };
            let FromNode::State(mut state) = report else {
                unreachable!()
            };
            state.address = Some(address(n));
            orders.extend(c.handle_message(usize::from(n), &FromNode::State(state)));
        }
        for host in 0..4 {
            c.handle_message(host, &surveyed(usize::from(host > 0), host > 0));
        }
        orders.extend(c.start_changes());
        let received: Vec<(HostId, Vec<IpAddr>)> = orders
            .into_iter()
            .filter_map(|order| match order.say {
                ToNode::Begin(HostPlacement { servers, .. })
                | ToNode::GetJoinTokens { servers } => Some((order.host, servers)),
                _ => None,
            })
            .collect();
        let all = || [0, 1, 2].map(address).to_vec();
        // The last order is the request for join tokens.
        assert_eq!(
            received,
            [(3, vec![]), (0, all()), (1, all()), (2, all()), (0, all())]
        );
    }

    #[test]
    fn a_new_server_comes_to_an_old_cluster() {
        let mut c = Orchestrator::new(listed(3, 0), 8, false);
        c.handle_message(0, &fresh());
        c.handle_message(1, &member(Some("ca"), true));
        assert_eq!(
            words(&c.handle_message(2, &member(Some("ca"), false))),
            ["h1: begin", "h2: begin first", "h3: begin"]
        );
        c.handle_message(0, &surveyed(9, true));
        c.handle_message(1, &surveyed(0, false));
        c.handle_message(2, &surveyed(0, false));
        assert_eq!(words(&c.start_changes()), ["h2: join tokens?", "h1: go"]);
        // the one asked cannot, the next one can
        let no = FromNode::NoJoinTokens(WireFailure {
            causes: Vec::new(),
            kind: engine::ErrorKind::Failed,
            what: "no".into(),
            reason: None,
            hint: None,
        });
        assert_eq!(words(&c.handle_message(1, &no)), ["h3: join tokens?"]);
        assert_eq!(words(&c.handle_message(2, &joined())), ["h1: join s"]);
        c.handle_message(0, &done());
        assert!(c.is_over());
    }

    #[test]
    fn members_restart_one_at_a_time_the_holder_last() {
        let mut c = Orchestrator::new(listed(3, 1), 8, false);
        let FromNode::State(mut holder) = member(Some("ca"), true) else {
            unreachable!()
        };
        holder.holds_vip = true;
        c.handle_message(0, &FromNode::State(holder));
        c.handle_message(1, &member(Some("ca"), false));
        c.handle_message(2, &member(Some("ca"), false));
        c.handle_message(3, &member(Some("ca"), false));
        for n in 0..4 {
            c.handle_message(n, &surveyed(1, false));
        }
        assert_eq!(words(&c.start_changes()), ["h2: go"]);
        assert!(c.handle_message(1, &joined()).is_empty());
        assert_eq!(words(&c.handle_message(1, &done())), ["h3: go"]);
        // one that fails ends it, whether it does not come back or was never stopped
        assert_eq!(
            words(&c.handle_message(2, &failed())),
            ["h1: stop", "h4: stop"]
        );
        let Some(HostEnd::NotStarted(why)) = c.host_ends().next().unwrap().2 else {
            panic!()
        };
        assert_eq!(
            why,
            "h3 failed, and changing another server could cause etcd to lose quorum"
        );
        assert!(c.is_over());
    }

    #[test]
    fn a_host_of_another_cluster_or_a_changed_cidr_stops_all_hosts() {
        for reason in [ErrorReason::OtherCluster, ErrorReason::ImmutableSetting] {
            let mut c = Orchestrator::new(listed(1, 2), 8, false);
            for n in 0..3 {
                c.handle_message(n, &member(Some("ca"), n == 0));
            }
            c.handle_message(0, &surveyed(1, false));
            c.handle_message(1, &surveyed(1, false));
            let error = Error::refused("no").with_reason(reason);
            c.handle_message(2, &FromNode::Failed((&error).into()));
            assert_eq!(words(&c.start_changes()), ["h1: stop", "h2: stop"]);
        }
    }

    #[test]
    fn an_agent_with_another_ca_stops_all_hosts() {
        let mut c = Orchestrator::new(listed(1, 1), 8, false);
        for (n, ca) in ["ca", "other"].into_iter().enumerate() {
            c.handle_message(n, &member(Some(ca), n == 0));
            c.handle_message(n, &surveyed(1, false));
        }
        assert_eq!(words(&c.start_changes()), ["h1: stop"]);
    }

    #[test]
    fn what_cannot_be_on_one_host_begins_on_none() {
        let mut c = Orchestrator::new(listed(1, 2), 8, false);
        for n in 0..3 {
            c.handle_message(n, &member(Some("ca"), n == 0));
        }
        c.handle_message(0, &surveyed(1, false));
        c.handle_message(1, &surveyed(1, false));
        c.handle_message(
            2,
            &FromNode::Failed(WireFailure {
                causes: Vec::new(),
                reason: None,
                kind: ErrorKind::Invalid,
                what: "k3s has no flag --disabel".into(),
                hint: None,
            }),
        );
        assert!(c.has_to_stop());
        assert_eq!(words(&c.start_changes()), ["h1: stop", "h2: stop"]);
        let Some(HostEnd::NotStarted(why)) = c.host_ends().next().unwrap().2 else {
            panic!()
        };
        assert_eq!(
            why,
            "h3 conflicts with cluster.yaml, so no host was changed"
        );
    }

    #[test]
    fn two_clusters_are_not_made_one() {
        let mut c = Orchestrator::new(listed(3, 0), 8, false);
        c.handle_message(0, &member(Some("a"), true));
        c.handle_message(1, &member(Some("b"), true));
        assert!(c.handle_message(2, &member(Some("a"), false)).is_empty());
        let Some(HostEnd::Failed { error, .. }) = c.host_ends().next().unwrap().2 else {
            panic!()
        };
        assert_eq!(
            error.what,
            "the servers belong to different clusters: h1 and h3 | h2"
        );
        assert!(c.is_over());
    }

    #[test]
    fn no_new_cluster_while_a_server_is_silent() {
        let mut c = Orchestrator::new(listed(3, 0), 8, false);
        c.handle_message(0, &fresh());
        c.handle_message(1, &fresh());
        assert!(
            c.handle_loss(2, Error::failed("no route to host"))
                .is_empty()
        );
        let Some(HostEnd::Failed { error, .. }) = c.host_ends().next().unwrap().2 else {
            panic!()
        };
        assert!(error.what.contains("exists on h3"), "{}", error.what);
        // but an old one goes on
        let mut c = Orchestrator::new(listed(3, 0), 8, false);
        c.handle_message(0, &fresh());
        c.handle_message(1, &member(Some("ca"), true));
        assert_eq!(
            words(&c.handle_loss(2, Error::failed("no route to host"))),
            ["h1: begin", "h2: begin first"]
        );
    }

    #[test]
    fn a_node_that_is_not_in_the_file_is_named() {
        let mut c = Orchestrator::new(listed(2, 0), 8, true);
        let node = |name: &str, address: &str| ClusterNode {
            name: name.into(),
            role: Role::Agent,
            address: address.into(),
            has_attributes: false,
        };
        let FromNode::State(mut state) = member(Some("ca"), true) else {
            unreachable!()
        };
        state.name = "one".parse().ok();
        c.handle_message(0, &FromNode::State(state));
        c.handle_loss(1, Error::failed("no route to host"));
        c.handle_message(0, &FromNode::Surveyed(SetupSurvey::default()));
        assert_eq!(c.unlisted_nodes(), None, "the server cannot list the nodes");
        let nodes = vec![
            node("one", "10.0.0.1"),
            node("h2", "10.0.0.2"),
            node("old", "10.0.0.9"),
        ];
        c.handle_message(
            0,
            &FromNode::Surveyed(SetupSurvey {
                nodes,
                ..SetupSurvey::default()
            }),
        );
        assert_eq!(
            c.unlisted_nodes()
                .into_iter()
                .flatten()
                .map(|n| n.name.as_str())
                .collect::<Vec<_>>(),
            ["old"]
        );
    }

    #[test]
    fn where_too_many_nodes_would_be_removed_nothing_begins() {
        let refusal = |answers: usize, others: usize| {
            let mut c = Orchestrator::new(listed(1, 1), 8, false).pruning(true);
            let names = ["one", "two", "three", "four", "five"];
            let node = |name: &&str| ClusterNode {
                name: (*name).into(),
                role: Role::Agent,
                address: String::new(),
                has_attributes: false,
            };
            for host in 0..answers {
                let FromNode::State(mut state) = member(Some("ca"), true) else {
                    unreachable!()
                };
                state.name = names[host].parse().ok();
                c.handle_message(host, &FromNode::State(state));
                let survey = SetupSurvey {
                    changed: 1,
                    nodes: names[..2 + others].iter().map(node).collect(),
                    ..SetupSurvey::default()
                };
                c.handle_message(host, &FromNode::Surveyed(survey));
            }
            for host in answers..2 {
                c.handle_loss(host, Error::failed("no route to host"));
            }
            let orders = words(&c.start_changes());
            assert_eq!(c.has_to_stop(), c.prune_refusal().is_some());
            (c.prune_refusal().is_some(), orders.join(", "))
        };
        assert_eq!(refusal(2, 1), (false, "h1: go".into()));
        assert_eq!(refusal(2, 2), (true, "h1: stop, h2: stop".into()));
        // nobody knows whose node h2 is: it goes on, and none is removed in the end
        assert_eq!(refusal(1, 3), (false, "h1: go".into()));
    }

    /// A run with `--prune` whose file has the members h1 and h2, and h3 in the place of the node
    /// `old`. `changes`: the steps that h1 needs.
    fn replacing(changes: usize, h3: HostState) -> Orchestrator {
        let mut c = Orchestrator::new(listed(3, 0), 8, false).pruning(true);
        let node = |(name, address): (&str, &str)| ClusterNode {
            name: name.into(),
            role: Role::Server,
            address: address.into(),
            has_attributes: false,
        };
        let nodes = [("h1", "10.0.0.1"), ("h2", "10.0.0.2"), ("old", "10.0.0.3")].map(node);
        c.handle_message(0, &FromNode::State(member_at("h1", "10.0.0.1")));
        c.handle_message(1, &FromNode::State(member_at("h2", "10.0.0.2")));
        c.handle_message(2, &FromNode::State(h3));
        for (host, changed) in [(0, changes), (1, 0)] {
            let survey = SetupSurvey {
                changed,
                nodes: nodes.to_vec(),
                ..SetupSurvey::default()
            };
            c.handle_message(host, &FromNode::Surveyed(survey));
        }
        c.handle_message(2, &surveyed(9, true));
        c
    }

    fn member_at(name: &str, address: &str) -> HostState {
        let FromNode::State(state) = member(Some("ca"), false) else {
            unreachable!()
        };
        HostState {
            name: name.parse().ok(),
            address: address.parse().ok(),
            ..state
        }
    }

    fn newcomer() -> HostState {
        HostState {
            member: None,
            ..member_at("h3", "10.0.0.3")
        }
    }

    #[test]
    fn only_a_host_without_cluster_data_is_joining() {
        let c = replacing(0, newcomer());
        assert_eq!(c.joining_hosts(), [(2, &"h3".parse().unwrap())]);
        assert_eq!(
            replacing(0, member_at("h3", "10.0.0.3")).joining_hosts(),
            []
        );
    }

    #[test]
    fn no_member_goes_early_where_the_others_may_restart() {
        assert_eq!(replacing(0, newcomer()).joiner_without_restarts(), Some(2));
        assert_eq!(replacing(1, newcomer()).joiner_without_restarts(), None);
    }

    #[test]
    fn a_node_that_may_be_a_listed_hosts_does_not_go_early() {
        let mut c = replacing(0, newcomer());
        let names: Vec<_> = c.servers_certain_to_go().iter().map(|n| &n.name).collect();
        assert_eq!(names, ["old"]);
        c.handle_loss(2, Error::failed("no route to host"));
        assert!(c.servers_certain_to_go().is_empty());

        let renamed = replacing(0, member_at("h3", "10.0.0.3"));
        assert!(renamed.servers_certain_to_go().is_empty());
    }

    #[test]
    fn two_hosts_of_one_name_are_not_two_nodes() {
        let mut c = Orchestrator::new(listed(1, 2), 8, false);
        let named = |name: &str| {
            FromNode::State(HostState {
                name: name.parse().ok(),
                ..HostState::default()
            })
        };
        c.handle_message(0, &named("localhost"));
        assert_eq!(words(&c.handle_message(1, &named("node"))), ["h2: begin"]);
        assert!(c.handle_message(2, &named("node")).is_empty());
        let Some(HostEnd::Failed { error, .. }) = c.host_ends().nth(2).unwrap().2 else {
            panic!()
        };
        assert_eq!(error.what, "h2 and h3 have the same hostname node");
    }

    #[test]
    fn no_host_has_another_refused_by_taking_its_name() {
        let named = |name: &str| {
            FromNode::State(HostState {
                name: name.parse().ok(),
                ..HostState::default()
            })
        };
        let refused = |hosts: Vec<ListedHost>, name: &str, first: HostId, second: HostId| {
            let mut c = Orchestrator::new(hosts, 8, false);
            c.handle_message(first, &named(name));
            c.handle_message(second, &named(name));
            let failed = |(host, _, end): (HostId, _, Option<&HostEnd>)| {
                matches!(end, Some(HostEnd::Failed { .. })).then_some(host)
            };
            c.host_ends().filter_map(failed).collect::<Vec<_>>()
        };
        for (first, second) in [(1, 2), (2, 1)] {
            assert_eq!(refused(listed(1, 2), "h3", first, second), [1], "the file");
            assert_eq!(refused(listed(1, 2), "x", first, second), [2], "its order");
        }
        let mut hosts = listed(1, 1);
        hosts.reverse();
        assert_eq!(refused(hosts, "x", 0, 1), [0], "an agent and a server");
    }

    #[test]
    fn what_an_agent_says_of_the_cluster_is_not_heard() {
        let mut c = Orchestrator::new(listed(1, 1), 8, true);
        c.handle_message(0, &member(Some("ca"), true));
        c.handle_message(1, &fresh());
        let nodes = vec![ClusterNode {
            name: "stranger".into(),
            role: Role::Server,
            address: "10.0.0.9".into(),
            has_attributes: false,
        }];
        let survey = SetupSurvey {
            nodes,
            ..SetupSurvey::default()
        };
        c.handle_message(1, &FromNode::Surveyed(survey.clone()));
        assert!(c.cluster_node(&"stranger".parse().unwrap()).is_none());
        assert_eq!(c.unlisted_nodes().unwrap().len(), 0);
        c.handle_message(0, &FromNode::Surveyed(survey));
        assert_eq!(c.unlisted_nodes().unwrap().len(), 1);
    }

    #[test]
    fn one_that_was_begun_is_taken_up_again() {
        let mut c = Orchestrator::new(listed(2, 0), 8, false);
        c.handle_message(0, &fresh());
        assert_eq!(
            words(&c.handle_message(1, &member(None, true))),
            ["h1: begin", "h2: begin first"]
        );
    }

    /// Two members, the timing of whose etcd is this.
    fn two_members(selected: bool, etcd: [Option<u32>; 2]) -> (Orchestrator, Vec<HostOrder>) {
        let mut hosts = listed(2, 0);
        hosts[1].selected = selected;
        let mut c = Orchestrator::new(hosts, 8, false);
        let [a, b] = etcd.map(|ms| {
            let FromNode::State(mut state) = member(Some("ca"), false) else {
                unreachable!()
            };
            let timing = ms.map(|election_ms| EtcdTiming {
                election_ms,
                heartbeat_ms: 100,
            });
            state.member = state.member.map(|member| ClusterMember {
                etcd: timing,
                ..member
            });
            FromNode::State(state)
        });
        c.handle_message(0, &a);
        let orders = c.handle_message(1, &b);
        (c, orders)
    }

    #[test]
    fn etcds_timing_is_decided_once_and_for_all_members() {
        let timings = |orders: &[HostOrder]| -> Vec<Option<u32>> {
            let of = |o: &HostOrder| {
                if let ToNode::Begin(begin) = &o.say {
                    begin.etcd.map(|t| t.election_ms)
                } else {
                    None
                }
            };
            orders.iter().map(of).collect()
        };
        let (mut c, orders) = two_members(true, [None, None]);
        assert_eq!(words(&orders), ["h1: measure", "h2: measure"]);
        c.handle_message(0, &measured(500));
        assert_eq!(
            timings(&c.handle_message(1, &measured(500))),
            [Some(500); 2]
        );
        assert_eq!(
            timings(&two_members(true, [Some(1000), Some(1000)]).1),
            [Some(1000); 2],
            "no host is queried again"
        );
        assert_eq!(
            timings(&two_members(true, [Some(1000), None]).1),
            [Some(1000); 2],
            "a change that was cut short ends"
        );
        assert_eq!(
            timings(&two_members(false, [None, None]).1),
            [None],
            "one alone is not changed"
        );
    }

    #[test]
    fn a_new_server_takes_part_only_where_all_others_speak_to_it() {
        let refusal = |peers: &[&str], selected: bool, second_answers: bool| {
            let unicast = peers.iter().map(|p| p.parse().unwrap()).collect();
            let vrrp = cluster::VrrpSettings::for_vip("10.0.0.10".parse().unwrap(), None, unicast)
                .unwrap();
            let FromNode::State(mut state) = member(Some("ca"), false) else {
                unreachable!()
            };
            state.member = state.member.map(|member| ClusterMember {
                vrrp: Some(VrrpWire::from_settings(&vrrp)),
                ..member
            });
            let mut hosts = listed(3, 0);
            hosts
                .iter_mut()
                .take(2)
                .for_each(|host| host.selected = selected);
            let mut c = Orchestrator::new(hosts, 8, false);
            c.handle_message(0, &FromNode::State(state.clone()));
            if second_answers {
                c.handle_message(1, &FromNode::State(state));
            } else {
                c.handle_loss(1, Error::failed("no route to host"));
            }
            c.handle_message(
                2,
                &FromNode::State(HostState {
                    address: Some("10.0.0.13".parse().unwrap()),
                    ..HostState::default()
                }),
            );
            match c.host_ends().last().unwrap().2 {
                Some(HostEnd::Failed { error, .. }) => {
                    error.what.split(' ').next().unwrap().to_owned()
                }
                _ => "none".into(),
            }
        };
        let (two, three) = (
            ["10.0.0.11", "10.0.0.12"],
            ["10.0.0.11", "10.0.0.12", "10.0.0.13"],
        );
        assert_eq!(refusal(&two, false, true), "h1");
        assert_eq!(refusal(&two, true, true), "none", "they learn of it before");
        assert_eq!(refusal(&three, false, true), "none");
        assert_eq!(
            refusal(&three, true, false),
            "h2",
            "the known members cannot be queried"
        );
        assert_eq!(refusal(&[], false, false), "none", "multicast");
    }

    /// The state of a member that another tool installed.
    fn installed(lacks_vip_san: bool, holds_vip: bool) -> FromNode {
        let FromNode::State(mut state) = member(Some("ca"), false) else {
            unreachable!()
        };
        state.holds_vip = holds_vip;
        state.member = state.member.map(|member| ClusterMember {
            etcd: None,
            lacks_vip_san,
            ..member
        });
        FromNode::State(state)
    }

    /// Returns the hosts that are ordered to add the VIP to the certificate.
    fn vip_san_servers(orders: &[HostOrder]) -> Vec<HostId> {
        let adds = |o: &&HostOrder| matches!(&o.say, ToNode::Begin(begin) if begin.adds_vip_san);
        orders.iter().filter(adds).map(|o| o.host).collect()
    }

    #[test]
    fn an_adoption_restarts_one_server_first_and_keeps_the_etcd_timing() {
        let mut c = Orchestrator::new(listed(3, 0), 8, false).adopting(true);
        let FromNode::State(mut timed) = installed(true, true) else {
            unreachable!()
        };
        timed.member.as_mut().unwrap().etcd = Some(EtcdTiming::K3S);
        c.handle_message(0, &FromNode::State(timed));
        c.handle_message(1, &installed(true, true));
        let orders = c.handle_message(2, &installed(true, false));
        assert_eq!(words(&orders), ["h1: begin", "h2: begin", "h3: begin"]);
        assert_eq!(vip_san_servers(&orders), [2]);
        let keeps_timing = |o: &HostOrder| matches!(&o.say, ToNode::Begin(b) if b.etcd.is_none());
        assert!(orders.iter().all(keeps_timing));
        for host in 0..3 {
            c.handle_message(host, &surveyed(1, false));
        }
        assert_eq!(words(&c.start_changes()), ["h3: go"]);
        assert_eq!(words(&c.handle_message(2, &done())), ["h1: go"]);
        assert_eq!(words(&c.handle_message(0, &done())), ["h2: go"]);
    }

    #[test]
    fn servers_without_a_restart_are_adopted_together_after_the_first() {
        let mut c = Orchestrator::new(listed(4, 0), 8, false).adopting(true);
        for host in 0..4 {
            c.handle_message(host, &installed(true, false));
        }
        for host in 0..4 {
            let survey = SetupSurvey {
                changed: 1,
                adopts_without_restart: host >= 2,
                ..SetupSurvey::default()
            };
            c.handle_message(host, &FromNode::Surveyed(survey));
        }
        let orders = c.start_changes();
        assert_eq!(words(&orders), ["h1: go"]);
        // No host joins, so the server must not create an unused bootstrap token.
        assert!(matches!(
            orders[0].say,
            ToNode::Go {
                issue_join_tokens: false
            }
        ));
        assert!(c.handle_message(0, &FromNode::Voted).is_empty());
        assert_eq!(
            words(&c.handle_message(0, &FromNode::ApiReady)),
            ["h3: go", "h4: go"]
        );
        assert_eq!(words(&c.handle_message(0, &done())), ["h2: go"]);
    }

    #[test]
    fn a_resumed_adoption_restarts_no_second_server() {
        let mut c = Orchestrator::new(listed(3, 0), 8, false).adopting(true);
        let orders: Vec<HostOrder> = (0..3)
            .flat_map(|host| c.handle_message(host, &installed(host != 1, false)))
            .collect();
        assert!(vip_san_servers(&orders).is_empty());
        for host in 0..3 {
            c.handle_message(host, &surveyed(1, false));
        }
        assert_eq!(words(&c.start_changes()), ["h2: go"]);
    }

    #[test]
    fn an_adoption_checks_all_hosts_and_changes_none_after_a_failure() {
        let mut c = Orchestrator::new(listed(1, 1), 8, false).adopting(true);
        c.handle_loss(1, Error::failed("no route to host"));
        let orders = c.handle_message(0, &installed(true, false));
        assert_eq!(words(&orders), ["h1: begin"]);
        c.handle_message(0, &surveyed(1, false));
        assert!(c.has_to_stop());
        assert_eq!(words(&c.start_changes()), ["h1: stop"]);
    }

    #[test]
    fn no_server_waits_for_a_certificate_from_a_failed_server() {
        let mut hosts = listed(3, 0);
        hosts[0].selected = false;
        let mut c = Orchestrator::new(hosts, 8, false);
        let orders: Vec<HostOrder> = (0..3)
            .flat_map(|host| c.handle_message(host, &installed(true, false)))
            .collect();
        assert_eq!(vip_san_servers(&orders), [1]);
        c.handle_message(1, &failed());
        c.handle_message(2, &surveyed(1, false));
        assert_eq!(words(&c.start_changes()), ["h1: stop", "h3: stop"]);
    }

    /// What a simulated host is before, and where it fails.
    #[derive(Debug, Clone)]
    struct Fake {
        ca: bool,
        changed: bool,
        fails_at: u8,
    }

    prop_compose! {
        fn fake()(ca: bool, changed: bool, fails_at in 0_u8..12) -> Fake { Fake { ca, changed, fails_at } }
    }

    proptest! {

        /// Whatever fails in whatever order: it ends, one server at most starts a cluster, and only
        /// where there is none; one member at a time is restarted; new servers come when no member
        /// is left, one learner at a time; agents when every server has its vote.
        #[test]
        fn order_holds(hosts in prop::collection::vec(fake(), 1..7), servers in 1_usize..4, picks in prop::collection::vec(0_usize..64, 400)) {
            let servers = servers.min(hosts.len());
            let mut c = Orchestrator::new(listed(servers, hosts.len() - servers), 2, false);
            // what each host will say next
            let mut queue: Vec<Vec<FromNode>> = hosts.iter().map(|h| vec![if h.ca { member(Some("ca"), false) } else { fresh() }]).collect();
            let mut said = vec![0_u8; hosts.len()];
            let (mut busy, mut voters): (BTreeSet<usize>, BTreeSet<usize>) = Default::default();
            let (mut firsts, mut went) = (0, false);
            for pick in picks {
                let ready: Vec<usize> = (0..hosts.len()).filter(|n| !queue[*n].is_empty()).collect();
                let orders = if let Some(n) = ready.get(pick % ready.len().max(1)).copied() {
                    said[n] += 1;
                    if said[n] == hosts[n].fails_at {
                        queue[n].clear();
                        busy.remove(&n);
                        c.handle_message(n, &failed())
                    } else {
                        let message = queue[n].remove(0);
                        if matches!(message, FromNode::Joined(_) | FromNode::Voted) {
                            voters.insert(n);
                        }
                        if matches!(message, FromNode::Done { .. }) {
                            busy.remove(&n);
                        }
                        c.handle_message(n, &message)
                    }
                } else if c.is_surveyed() && !went {
                    went = true;
                    c.start_changes()
                } else {
                    break;
                };
                for HostOrder { host, say } in orders {
                    let fake = hosts[host].clone();
                    if said[host] >= fake.fails_at && fake.fails_at > 0 { continue; }
                    match say {
                        ToNode::Measure { .. } => queue[host].push(measured(500)),
                        ToNode::Begin(b) => {
                            if b.first && !fake.ca { firsts += 1; prop_assert!(hosts[..servers].iter().all(|h| !h.ca)); }
                            let new = !fake.ca;
                            queue[host].push(surveyed(usize::from(new || fake.changed), new && !b.first));
                        }
                        ToNode::Go { .. } if fake.ca || (firsts == 1 && host == 0) => {
                            if host < servers {
                                prop_assert!(busy.is_empty(), "{busy:?} and {host}");
                                busy.insert(host);
                                queue[host].push(joined());
                            } else {
                                prop_assert!(busy.is_subset(&voters), "{busy:?}");
                            }
                            queue[host].push(done());
                        }
                        ToNode::Join { .. } => {
                            if host < servers {
                                prop_assert!(busy.iter().all(|n| !hosts[*n].ca), "{busy:?} and {host}");
                                prop_assert!(busy.is_subset(&voters), "two learners: {busy:?} and {host}");
                                busy.insert(host);
                                queue[host].extend([FromNode::Voted, joined()]);
                            } else {
                                prop_assert!(busy.is_subset(&voters), "{busy:?}");
                            }
                            queue[host].push(done());
                        }
                        ToNode::GetJoinTokens { .. } => queue[host].push(joined()),
                        _ => {}
                    }
                }
            }
            prop_assert!(firsts <= 1);
            prop_assert!(c.is_over(), "{c:?}");
        }

        /// In any order of messages, an adoption measures nothing and restarts at most one server.
        /// That server goes first, and no host starts if any host has failed its checks.
        #[test]
        fn an_adoption_is_ordered(
            hosts in prop::collection::vec((any::<[bool; 2]>(), 0_u8..10, any::<u8>()), 1..7),
            servers in 1_usize..4,
        ) {
            let servers = servers.min(hosts.len());
            let mut c = Orchestrator::new(listed(servers, hosts.len() - servers), 2, false).adopting(true);
            let mut arrival: Vec<HostId> = (0..hosts.len()).collect();
            arrival.sort_by_key(|host| hosts[*host].2);
            let mut placements = Vec::new();
            for &host in &arrival {
                let ([lacks, holds], fate, _) = hosts[host];
                let message = if fate == 0 { failed() } else { installed(lacks, holds) };
                placements.extend(c.handle_message(host, &message));
            }
            prop_assert!(placements.iter().all(|o| matches!(&o.say, ToNode::Begin(b) if b.etcd.is_none())));
            let chosen = vip_san_servers(&placements);
            let lacking: Vec<HostId> = (0..servers).filter(|host| hosts[*host].0[0] && hosts[*host].1 != 0).collect();
            let is_added = hosts[..servers].iter().any(|([lacks, _], fate, _)| !lacks && *fate != 0);
            prop_assert_eq!(chosen.len(), usize::from(!is_added && !lacking.is_empty()));
            prop_assert!(chosen.iter().all(|host| lacking.contains(host)));
            for order in &placements {
                let message = if hosts[order.host].1 == 1 { failed() } else { surveyed(1, false) };
                c.handle_message(order.host, &message);
            }
            let (mut orders, mut started) = (VecDeque::from(c.start_changes()), Vec::new());
            while let Some(order) = orders.pop_front() {
                if matches!(order.say, ToNode::Go { .. }) {
                    started.push(order.host);
                    orders.extend(c.handle_message(order.host, &done()));
                }
            }
            if hosts.iter().any(|(_, fate, _)| *fate < 2) {
                prop_assert!(started.is_empty());
            } else {
                prop_assert_eq!(started.len(), hosts.len());
                prop_assert!(started.starts_with(&chosen));
            }
            prop_assert!(c.is_over());
        }
    }
}
