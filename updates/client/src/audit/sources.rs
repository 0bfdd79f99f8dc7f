//! Combines the recent history in the Kubernetes API with the complete history on the hosts.

use std::collections::BTreeMap;

use async_trait::async_trait;
use config::HostSpec;
use kube::ResourceExt as _;
use kubernetes::route::{ApiRoute, REQUEST_TIMEOUT};
use serde::Serialize;
use serde::de::DeserializeOwned;
use system::{BasicConsole, Context as _, Error, ErrorReason, Result};
use updates_agent::{HostReleases, PackageCheck, StoredHistory, UpdateRecord};
use updates_api::CveId;
use updates_api::api::UpdateRun;

use crate::edits::no_such_node;
use crate::objects::UpdateObjects;
use crate::stored::StoredUpdate;

#[derive(Debug, Default)]
pub struct NodeRecords {
    /// Name of the node, or the name in cluster.yaml if the host is unreachable.
    pub node: String,
    pub records: Vec<UpdateRecord>,
    /// Reasons why records may be missing.
    pub errors: Vec<String>,
    /// The host's entry in cluster.yaml, if known.
    pub(super) host: Option<HostSpec>,
    /// True if the host has returned its history.
    pub(super) responded: bool,
}

/// The node name and the update history of a host.
type HostHistory = (String, StoredHistory);

/// The hosts that an audit queries directly: the hosts of a cluster config, or this host. In the
/// queries of a single host, `None` selects this host.
#[async_trait(?Send)]
pub trait AuditHosts {
    /// Returns true if the audit queries only this host.
    fn is_local(&self) -> bool;

    /// Returns the route to the Kubernetes API of the hosts' cluster, or `None` if there is no route.
    async fn find_route(&self) -> Result<Option<ApiRoute>>;

    /// Returns the history of this host.
    async fn read_local_history(&self) -> Result<HostHistory>;

    /// Returns the history of each host in the cluster config.
    async fn read_histories(&self) -> Vec<(&HostSpec, Result<HostHistory>)>;

    /// Checks the packages of the host of `node`, and shows the progress as notices.
    async fn check_packages(
        &self,
        node: &str,
        host: Option<&HostSpec>,
        cves: &[CveId],
    ) -> Result<PackageCheck>;

    /// Returns the releases that a host runs.
    async fn read_releases(&self, host: Option<&HostSpec>) -> Result<HostReleases>;
}

/// The API and the hosts that provide the history and the missing fixes.
pub struct AuditSources {
    pub(super) api: Option<UpdateObjects>,
    hosts: Option<Box<dyn AuditHosts>>,
    /// True if the cluster may have nodes that no source covers.
    pub lacks_nodes: bool,
}

impl AuditSources {
    /// Uses only the Kubernetes API.
    ///
    /// # Errors
    /// Fails if smartup's operator is not installed.
    pub async fn of_api(api: UpdateObjects) -> Result<Self> {
        api.read_manager().await?;
        Ok(Self {
            api: Some(api),
            hosts: None,
            lacks_nodes: false,
        })
    }

    /// Uses the hosts, and also the operator of their cluster if there is one.
    pub async fn of_hosts(hosts: Box<dyn AuditHosts>, console: &dyn BasicConsole) -> Self {
        let mut lacks_nodes = false;
        let api = Box::pin(find_operator(&*hosts)).await.unwrap_or_else(|e| {
            if !e.is(ErrorReason::UpdatesNotEnabled) {
                lacks_nodes = hosts.is_local();
                console.notice(&format!("Continuing without the operator: {}", e.chain()));
            }
            None
        });

        Self {
            api,
            hosts: Some(hosts),
            lacks_nodes,
        }
    }

    /// Returns true if no operator and no cluster config names any other host.
    pub fn has_only_this_host(&self) -> bool {
        self.api.is_none() && self.hosts.as_ref().is_some_and(|hosts| hosts.is_local())
    }

    fn hosts(&self) -> Result<&dyn AuditHosts> {
        self.hosts
            .as_deref()
            .ok_or_else(|| Error::failed("the node is not a host of the cluster config"))
    }

    /// Checks the packages of a node over SSH or locally, and shows the progress as notices.
    pub(super) async fn check(&self, node: &NodeRecords, cves: &[CveId]) -> Result<PackageCheck> {
        let hosts = self.hosts()?;
        let check = hosts.check_packages(&node.node, node.host.as_ref(), cves);
        printable(&check.await?)
    }

    /// Reads the releases of a node over SSH or locally.
    pub(super) async fn releases(&self, node: &NodeRecords) -> Result<HostReleases> {
        printable(&self.hosts()?.read_releases(node.host.as_ref()).await?)
    }

    /// Returns the history of the `selected` nodes, sorted by name. An empty list selects all nodes.
    ///
    /// # Errors
    /// Fails if a node is unknown, if an API request fails, or if this host cannot be queried. An
    /// unreachable remote host is an entry with an error.
    pub async fn read_records(&self, selected: &[String]) -> Result<Vec<NodeRecords>> {
        let mut recent = BTreeMap::new();
        let mut invalid = BTreeMap::new();
        if let Some(api) = &self.api {
            // A node without a NodeUpdate must not be absent from the report.
            let nodes = api.node_labels().await?.into_keys();
            recent.extend(nodes.map(|node| (node, Vec::new())));
            for stored in api.list_node_updates::<StoredUpdate>().await? {
                let name = stored.name_any();
                match stored.update {
                    Ok(update) => recent.extend(update.status.map(|s| (name, s.history))),
                    Err(error) => invalid.extend([(name, error)]),
                }
            }
        }

        let mut stored = Vec::new();
        match &self.hosts {
            None => {}
            Some(hosts) if hosts.is_local() => {
                stored.push(hosts.read_local_history().await?.into());
            }
            Some(hosts) => {
                let results = hosts.read_histories();
                stored.extend(results.await.into_iter().map(remote_records));
            }
        }

        let mut nodes = select(merge(stored, recent), selected)?;
        for NodeRecords { node, errors, .. } in &mut nodes {
            errors.extend(invalid.remove(node));
        }
        Ok(nodes)
    }
}

/// Cleans the result of a host like the `NodeUpdate` of that host.
fn printable<T: Serialize + DeserializeOwned>(result: &T) -> Result<T> {
    const CONTEXT: &str = "cannot read the result of the host";
    let mut json = serde_json::to_value(result).context(CONTEXT)?;
    config::json::make_printable(&mut json);
    serde_json::from_value(json).context(CONTEXT)
}

impl From<HostHistory> for NodeRecords {
    fn from((node, StoredHistory { records, errors }): HostHistory) -> Self {
        Self {
            node,
            records,
            errors,
            host: None,
            responded: true,
        }
    }
}

fn remote_records((host, result): (&HostSpec, Result<HostHistory>)) -> NodeRecords {
    let unreachable = |e: Error| NodeRecords {
        node: host.host.to_string(),
        errors: vec![e.chain_with_hint()],
        ..NodeRecords::default()
    };
    NodeRecords {
        host: Some(host.clone()),
        ..result.map_or_else(unreachable, NodeRecords::from)
    }
}

/// Connects to the operator's API. Returns `None` if the hosts have no route to an API.
async fn find_operator(hosts: &dyn AuditHosts) -> Result<Option<UpdateObjects>> {
    let Some(route) = hosts.find_route().await? else {
        return Ok(None);
    };

    let api = UpdateObjects::find(route.with_timeout(REQUEST_TIMEOUT), false).await?;
    api.read_manager().await?;
    Ok(Some(api))
}

/// Adds the `recent` updates of each node in the API to the records of the hosts. The API has the
/// latest result of an update, and the host has all changes. Hosts with the same name stay separate.
pub(super) fn merge(
    mut nodes: Vec<NodeRecords>,
    mut recent: BTreeMap<String, Vec<UpdateRun>>,
) -> Vec<NodeRecords> {
    let finished = |run| UpdateRecord::Finished(Box::new(run));
    for NodeRecords { node, records, .. } in &mut nodes {
        for mut run in recent.remove(node).unwrap_or_default() {
            let is_same = |record: &UpdateRecord| *record.transaction() == run.transaction;
            if let Some(index) = records.iter().position(is_same) {
                let stored = records.remove(index);
                run.changes = stored.changes().to_vec();
                run.output = run.output.or_else(|| stored.output().map(str::to_owned));
                run.changes_omitted = false;
            }
            records.push(finished(run));
        }
    }

    nodes.extend(recent.into_iter().map(|(node, runs)| NodeRecords {
        node,
        records: runs.into_iter().map(finished).collect(),
        ..NodeRecords::default()
    }));
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

/// Returns the node name for `name`, which is a node name or else a host in cluster.yaml.
fn node_name(nodes: &[NodeRecords], name: &str) -> String {
    let is_host = |n: &&NodeRecords| n.host.as_ref().is_some_and(|h| h.host.as_str() == name);
    nodes
        .iter()
        .find(|n| n.node == name)
        .or_else(|| nodes.iter().find(is_host))
        .map_or(name, |n| n.node.as_str())
        .to_owned()
}

/// Keeps the `selected` nodes, and the unreachable hosts that could be one of those nodes.
pub(super) fn select(mut nodes: Vec<NodeRecords>, selected: &[String]) -> Result<Vec<NodeRecords>> {
    let selected: Vec<_> = selected
        .iter()
        .map(|name| node_name(&nodes, name))
        .collect();

    let is_unreachable = |node: &NodeRecords| !node.responded && !node.errors.is_empty();
    let names: Vec<_> = nodes.iter().map(|node| node.node.as_str()).collect();
    if let Some(unknown) = selected.iter().find(|name| !names.contains(&name.as_str()))
        && !nodes.iter().any(is_unreachable)
    {
        return Err(no_such_node(unknown, &names));
    }

    let has_responded = |name: &String| nodes.iter().any(|n| n.responded && n.node == *name);
    let all_responded = selected.iter().all(has_responded);
    if !selected.is_empty() {
        nodes.retain(|n| selected.contains(&n.node) || (!all_responded && is_unreachable(n)));
    }
    Ok(nodes)
}
