//! Plans a restore of several hosts from the state that each host reported. This module performs no
//! I/O.

use std::fmt;

use config::{NodeName, Role};
use host::snapshot::{FoundSnapshot, RestoreState};
use jiff::Timestamp;
use k3s::restore::RestoreStage;
use kubernetes::Quorum;
use system::{Error, ErrorReason, Result};

use crate::hosts::remote::UNREACHABLE_HINT;

/// A host from cluster.yaml, with the state that the host reported.
#[derive(Debug)]
pub struct RestoreCandidate {
    pub host: String,
    /// The role of the host in cluster.yaml: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which runs only etcd. A restore never starts on a witness.
    pub witness: bool,
    /// The restore state that the host reported, or the error if the query failed.
    pub state: Result<RestoreState>,
}

/// The actions of a restore on each host. Hosts are identified by their index in the candidate
/// list.
#[derive(Debug, PartialEq, Eq)]
pub struct RestorePlan {
    pub first: usize,
    /// The servers on which k3s is stopped before the snapshot is restored.
    pub stop: Vec<usize>,
    /// The servers that rejoin the restored cluster, in order.
    pub rejoin: Vec<usize>,
    /// The agent nodes, on which k3s is restarted after the snapshot is restored.
    pub agents: Vec<usize>,
    /// The hosts that smartup has not set up, or that have been reset.
    pub not_set_up: Vec<usize>,
    /// The unreachable hosts, which the restore skips.
    pub absent: Vec<usize>,
    /// The unreachable agent nodes that the user has not excluded. These hosts count as failed.
    pub missed: Vec<usize>,
    /// True if an earlier run has already restored the snapshot on the first server.
    pub resumes: bool,
    /// The etcd quorum if the cluster is healthy and needs no restore. `None` if etcd has no
    /// quorum, or if this run resumes a restore.
    pub healthy: Option<Quorum>,
}

impl RestorePlan {
    /// Plans the restore of `snapshot`. `without` lists the lost servers by their names in
    /// cluster.yaml.
    ///
    /// # Errors
    /// Refuses if an unreachable server that `without` does not list might still run the old
    /// cluster. Returns `Invalid` if no server has the snapshot.
    pub fn of(all: &[RestoreCandidate], snapshot: &str, without: &[String]) -> Result<Self> {
        for name in without {
            match all.iter().find(|o| o.host == *name) {
                None => {
                    return Err(Error::invalid(format!(
                        "invalid value '{name}' for --without: host not found in cluster.yaml"
                    ))
                    .hint(
                        "specify the host exactly as its `host` key is written in cluster.yaml",
                    ));
                }
                Some(RestoreCandidate { state: Ok(_), .. }) => {
                    return Err(Error::invalid(format!(
                        "invalid value '{name}' for --without: the host is reachable"
                    ))
                    .hint(
                        "remove this host from the `--without` flags. Only an unreachable host can \
                         be excluded from the restore",
                    ));
                }
                Some(_) => {}
            }
        }

        let unreachable = all
            .iter()
            .find(|o| o.role == Role::Server && o.state.is_err() && !without.contains(&o.host));
        if let Some(RestoreCandidate {
            host,
            state: Err(reason),
            ..
        }) = unreachable
        {
            if !reason.is(ErrorReason::HostUnreachable) && reason.hint.is_some() {
                return Err(reason.clone().on_host(host));
            }
            return Err(Error::refused(format!(
                "server {host} is unreachable and might still run the old cluster: {}",
                reason.chain()
            ))
            .hint(format!(
                "make the server reachable. To restore without the server, pass `--without \
                 {host}`, and keep the server powered off until you reinstall it"
            )));
        }

        refuse_unmanaged_nodes(all)?;

        let first = first_server(all, snapshot)?;
        let others: Vec<usize> = hosts_with_role(all, Some(Role::Server))
            .filter(|n| *n != first)
            .collect();

        let resumes = reported_state(all, first).is_some_and(|s| match (&s.marker, &s.found) {
            (Some(marker), Some(found)) => {
                marker.stage
                    == RestoreStage::Restored {
                        snapshot: found.snapshot.path.clone(),
                    }
            }
            _ => false,
        });

        Ok(Self {
            first,
            // A server that an earlier run has marked is stopped or already has the restored data.
            stop: others
                .iter()
                .copied()
                .filter(|n| {
                    !(resumes && reported_state(all, *n).is_some_and(|s| s.marker.is_some()))
                })
                .collect(),
            rejoin: others,
            agents: hosts_with_role(all, Some(Role::Agent)).collect(),
            not_set_up: hosts_with_role(all, None).collect(),
            absent: (0..all.len())
                .filter(|n| reported_state(all, *n).is_none())
                .collect(),
            missed: (0..all.len())
                .filter(|n| all[*n].state.is_err() && !without.contains(&all[*n].host))
                .collect(),
            resumes,
            healthy: if resumes {
                None
            } else {
                all.iter()
                    .filter_map(|o| o.state.as_ref().ok()?.quorum)
                    .find(|q| q.is_met())
            },
        })
    }

    /// Returns the Nodes that the restore deletes, because their hosts are not set up. A name that
    /// another host uses is never included.
    pub fn stale_nodes(&self, all: &[RestoreCandidate]) -> Vec<NodeName> {
        let states = || all.iter().flat_map(|host| &host.state);
        self.not_set_up
            .iter()
            .filter_map(|n| reported_state(all, *n))
            .map(|state| state.node.clone())
            .filter(|name| !states().any(|other| other.role.is_some() && other.node == *name))
            .collect()
    }
}

/// Refuses if k3s runs on a host that smartup has not set up. The restore cannot stop such a host,
/// and would delete its Node.
fn refuse_unmanaged_nodes(all: &[RestoreCandidate]) -> Result<()> {
    let is_unmanaged = |state: &RestoreState| state.role.is_none() && state.running;
    match all.iter().find(|host| host.state.iter().any(is_unmanaged)) {
        Some(RestoreCandidate { host, .. }) => Err(Error::refused(format!(
            "k3s is running on {host}, but smartup has not set up the host"
        ))
        .hint(
            "stop k3s on that host before the restore. If the host is an agent node, \
             you can remove the host from cluster.yaml instead",
        )),
        None => Ok(()),
    }
}

/// Returns the state of the host at the given index, or `None` if the host did not respond.
pub fn reported_state(all: &[RestoreCandidate], host: usize) -> Option<&RestoreState> {
    all.get(host)?.state.as_ref().ok()
}

/// Returns the indexes of the hosts that report the given role. `None` selects the hosts that are
/// not set up.
fn hosts_with_role(all: &[RestoreCandidate], role: Option<Role>) -> impl Iterator<Item = usize> {
    (0..all.len()).filter(move |n| reported_state(all, *n).is_some_and(|s| s.role == role))
}

/// The server that receives a snapshot from outside the cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoreTarget {
    /// The index of the server in the candidate list.
    pub server: usize,
    /// True if no host in cluster.yaml is a server yet, so that the restore creates a new cluster.
    pub is_new: bool,
}

impl RestoreTarget {
    /// Selects the first host that is already a server, or otherwise the first reachable host that
    /// is configured as a server.
    ///
    /// # Errors
    /// Fails if no server in cluster.yaml is reachable.
    pub fn choose(all: &[RestoreCandidate]) -> Result<Self> {
        let existing = reachable_servers(all).find(|(_, state)| state.role == Some(Role::Server));
        let (server, _) = existing
            .or_else(|| reachable_servers(all).next())
            .ok_or_else(|| {
                Error::failed("cannot reach any server in cluster.yaml").hint(UNREACHABLE_HINT)
            })?;
        let is_new = existing.is_none();
        Ok(Self { server, is_new })
    }
}

/// Returns the index and the state of each reachable server in cluster.yaml, except witnesses.
fn reachable_servers(all: &[RestoreCandidate]) -> impl Iterator<Item = (usize, &RestoreState)> {
    all.iter()
        .enumerate()
        .filter(|(_, o)| o.role == Role::Server && !o.witness)
        .filter_map(|(n, o)| Some((n, o.state.as_ref().ok()?)))
}

/// Returns the server on which an earlier run started the restore, or otherwise the first server
/// that has the snapshot.
fn first_server(all: &[RestoreCandidate], snapshot: &str) -> Result<usize> {
    let mut with_snapshot = all
        .iter()
        .enumerate()
        .filter(|(_, o)| !o.witness)
        .filter_map(|(n, o)| Some((n, o, o.state.as_ref().ok()?)))
        .filter_map(|(n, o, s)| Some((n, o, s, s.found.as_ref()?)));
    let chosen = with_snapshot
        .clone()
        .find(|(_, _, s, f)| has_started_restore(s, f))
        .or_else(|| with_snapshot.next());

    let Some((n, candidate, _, found)) = chosen else {
        return Err(
            Error::invalid(format!("snapshot {snapshot} not found on any server"))
                .hint("run `smartup snapshot list -f FILE` to list the snapshots"),
        );
    };
    found
        .check_usable()
        .map(|()| n)
        .map_err(|e| e.on_host(&candidate.host))
}

fn has_started_restore(state: &RestoreState, found: &FoundSnapshot) -> bool {
    match state.marker.as_ref().map(|m| &m.stage) {
        Some(RestoreStage::Restoring { snapshot } | RestoreStage::Restored { snapshot }) => {
            *snapshot == found.snapshot.path
        }
        _ => false,
    }
}

/// Checks that the snapshot `found` belongs to the cluster of the server that reported `state`. An
/// interrupted restore of the same snapshot has passed this check already.
///
/// # Errors
/// Refuses if the snapshot does not contain the private key of the cluster's CA.
pub fn check_origin(state: &RestoreState, found: &FoundSnapshot) -> Result<()> {
    if found.same_cluster || has_started_restore(state, found) {
        return Ok(());
    }
    Err(Error::refused(
        "the snapshot belongs to another cluster: the CA key of this cluster is not in the \
         snapshot",
    )
    .hint(
        "check that you selected the right snapshot. To overwrite this cluster with the data of \
         the other cluster, pass --allow-other-cluster",
    ))
}

/// Describes the data that a restore loses: everything written after the snapshot was created.
pub fn describe_loss(created: Timestamp, now: Timestamp) -> impl fmt::Display {
    let minutes = now.duration_since(created).as_mins();
    let ago = match minutes {
        0..=119 => config::pluralize(minutes, "minute"),
        120..=2879 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / 1440),
    };
    format!(
        "everything written to the cluster since {} ({ago} ago)",
        created.strftime("%Y-%m-%d %H:%M:%S UTC")
    )
}

#[cfg(test)]
mod tests;
