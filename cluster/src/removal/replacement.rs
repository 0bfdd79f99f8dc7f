//! Joins a new host to the cluster, and then removes the host that the new host replaces.

use std::collections::BTreeMap;

use config::{HostSpec, Role, SshHost};
use host::job::host::HostInfo;
use host::removal::node::RemovalOptions;
use k3s::NodeInfo;
use system::{Error, Result, RunMode};

use crate::apply::setup::{preview_setup, set_up_hosts};
use crate::config::input::read_file;
use crate::console::ProgressOptions;
use crate::hosts::cluster_nodes::{identify_host, list_nodes, query_node_name, wait_until_ready};
use crate::hosts::deployment::{Deployment, Goal};
use crate::hosts::remote::RemoteHosts;
use crate::removal::host_removal::{DepartingHost, remove_host};
use crate::removal::replacement_config::{HostReplacement, write_file};

/// A host replacement that has passed the initial checks and has changed nothing yet.
pub struct ReplacementPlan {
    remote: RemoteHosts,
    replacement: HostReplacement,
    /// The node of the old host, or `None` if the cluster no longer has that node.
    node: Option<NodeInfo>,
    /// True if the old host must add the new host as a unicast VRRP peer.
    reconfigure_old: bool,
    options: RemovalOptions,
}

impl ReplacementPlan {
    /// Checks the cluster config and the identity of the involved hosts, and finds the node of
    /// `old`.
    ///
    /// # Errors
    /// Fails unless the config lists exactly one of the two hosts. Also fails if a host belongs to
    /// another cluster, or if the node of `old` cannot be identified.
    pub async fn new(
        remote: RemoteHosts,
        old: &SshHost,
        new: &SshHost,
        options: RemovalOptions,
    ) -> Result<Self> {
        let mut replacement = HostReplacement::new(&remote.cluster, old, new)?;
        if !replacement.is_written {
            // Detect an edit that would fail before changing anything.
            replacement.edited_file(&remote.file)?;
        }

        let involved = remote
            .cluster
            .servers()
            .chain([&replacement.old, &replacement.new]);
        let involved: BTreeMap<&str, _> = involved.map(|host| (host.host.as_str(), host)).collect();
        remote.survey(involved.into_values()).await?;

        let node = find_node(&remote, &replacement.old).await?;
        if let Some(node) = &node {
            replacement.old.role = node.role;
        }

        let reconfigure_old = old_host_needs_new_peer(&remote, &replacement).await?;
        Ok(Self {
            remote,
            replacement,
            node,
            reconfigure_old,
            options,
        })
    }

    fn goal(&self) -> Goal {
        match &self.node {
            Some(node) => Goal::Replacement(node.name.clone(), self.options),
            None => Goal::Hosts,
        }
    }

    /// Returns the role of the host that is being replaced: server or agent.
    pub fn role(&self) -> Role {
        self.replacement.old.role
    }

    /// Returns true if the cluster config already lists the new host instead of the old host.
    pub fn is_written(&self) -> bool {
        self.replacement.is_written
    }

    /// Joins the new host, updates the cluster config, and removes the old host. Returns a
    /// description of each change, which a dry run skips.
    ///
    /// # Errors
    /// Fails if the new node does not become ready, if the config cannot be written, or if the old
    /// node cannot be removed safely.
    pub async fn run(mut self, progress: ProgressOptions) -> Result<Vec<String>> {
        let dry_run = self.remote.is_dry_run();
        let goal = self.goal();
        let only = self
            .replacement
            .add_to(&mut self.remote.cluster, self.reconfigure_old);
        let remote = Deployment::new(self.remote.clone(), goal)?;
        let HostReplacement {
            old,
            new,
            is_written,
        } = &self.replacement;

        let mut new_node = None;
        let mut changes = if dry_run {
            preview_setup(&remote, &only, progress).await?
        } else {
            if !is_written {
                // Rewrite the unchanged config to detect a write error before the new host joins.
                write_file(&remote.file, &read_file(&remote.file)?)?;
            }
            set_up_hosts(&remote, &only, progress).await?;
            new_node = Some(query_node_name(&remote, new).await?);
            wait_until_ready(&remote, new_node.as_slice()).await?;
            vec![format!("{} joined the cluster", new.host)]
        };

        if !is_written {
            if !dry_run {
                write_file(&remote.file, &self.replacement.edited_file(&remote.file)?)?;
            }
            let verb = if dry_run { "replace" } else { "replaced" };
            changes.push(format!(
                "{verb} {} with {} in {}",
                old.host,
                new.host,
                remote.file.display()
            ));
        }

        if new_node
            .zip(self.node.as_ref())
            .is_some_and(|(name, node)| name == node.name)
        {
            // The Node now belongs to the new host.
            changes.push(format!(
                "The old host {} was not cleaned up. If the new host is a different machine, run \
                 `smartup reset --removed` on the old host.",
                old.host
            ));
        } else {
            changes.extend(self.remove_old_host(&remote, progress).await?);
        }
        Ok(changes)
    }

    async fn remove_old_host(
        &self,
        remote: &RemoteHosts,
        progress: ProgressOptions,
    ) -> Result<Vec<String>> {
        let old = &self.replacement.old;
        let mut identifiers = vec![old.host.to_string()];
        identifiers.extend(self.node.as_ref().map(|node| node.name.clone()));
        let departing = DepartingHost {
            name: old.host.to_string(),
            identifiers,
            reached: remote.check_reachable(old).await.map(|()| old.clone()),
        };

        let new = &self.replacement.new;
        let mut options = self.options;
        if remote.is_dry_run() && identify_host(remote, new).await?.member.is_none() {
            options.joining = Some(new.role);
        }

        let (reporter, finished) = remote.console.step_progress(progress, RunMode::Apply);
        let changes = remove_host(remote, &departing, options, &reporter).await;
        drop(reporter);
        finished.await;
        changes
    }
}

/// Returns true if the old host must add the new host as a unicast VRRP peer before the new host
/// joins. Otherwise, both servers would claim the VIP.
///
/// # Errors
/// Returns `Refused` if the old host needs the new peer but cannot be queried.
async fn old_host_needs_new_peer(
    remote: &RemoteHosts,
    replacement: &HostReplacement,
) -> Result<bool> {
    let HostReplacement { old, new, .. } = replacement;
    if remote.cluster.unicast.is_empty() || !old.runs_api() || !new.runs_api() {
        return Ok(false);
    }

    // In a resumed run, the new host has already joined, and the old host may be partially removed.
    if let Ok(name) = query_node_name(remote, new).await
        && list_nodes(remote).await?.iter().any(|n| name == n.name)
    {
        return Ok(false);
    }

    match identify_host(remote, old).await {
        Ok(identity) => Ok(identity.member.is_some()),
        Err(e) => Err(Error::refused(format!(
            "cannot add {} to the unicast VRRP peers of {}, so both servers would claim the VIP",
            new.host, old.host
        ))
        .because(e)
        .hint(format!(
            "if {0} is permanently lost: (1) run `smartup remove -f FILE {0}`, (2) replace {0} \
             with {1} in the cluster config, (3) run `smartup apply -f FILE`",
            old.host, new.host
        ))),
    }
}

/// Returns the node of the old host, or `None` if the cluster no longer has that node.
///
/// # Errors
/// Returns `Refused` if the old host belongs to another cluster. Fails if the old host is
/// unreachable and no node has the name or address of that host.
async fn find_node(remote: &RemoteHosts, old: &HostSpec) -> Result<Option<NodeInfo>> {
    let nodes = list_nodes(remote).await?;
    let connect_error = match identify_host(remote, old).await {
        Ok(HostInfo {
            member: Some(member),
            ..
        }) => {
            let is_own = |node: &NodeInfo| member.node.as_ref().is_some_and(|n| *n == node.name);
            return Ok(nodes.into_iter().find(is_own));
        }
        // The host has left the cluster, but the Node object may still exist.
        Ok(_) => None,
        Err(e) if remote.check_reachable(old).await.is_err() => Some(e),
        Err(e) => return Err(e),
    };

    let address = old.addr().map(|a| a.to_string());
    let by_name = nodes
        .iter()
        .find(|n| n.name.eq_ignore_ascii_case(old.host.as_str()));
    let node = by_name.or_else(|| nodes.iter().find(|n| Some(&n.address) == address.as_ref()));

    match (node, connect_error) {
        (None, Some(e)) => Err(Error::failed(format!(
            "cannot identify the node of {}: no node has this name or address, and the host is \
             unreachable",
            old.host
        ))
        .because(e)
        .hint(
            "replace the host manually: (1) if `smartup status -f FILE` lists the old node, run \
             `smartup remove -f FILE NODE`, (2) replace the old host with the new host in the \
             cluster config, (3) run `smartup apply -f FILE`",
        )),
        (node, _) => Ok(node.cloned()),
    }
}
