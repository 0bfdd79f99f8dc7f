//! Decides whether a server may restore a snapshot, which creates a second etcd cluster if other
//! members are still running.

use serde::{Deserialize, Serialize};
use system::{Error, Result};

/// A voting etcd member on another server.
#[derive(Debug, Clone)]
pub struct Peer {
    pub name: String,
    /// True if the member responded. A member with an alarm or without a leader is still running.
    pub responds: bool,
    /// True if this restore has stopped k3s on the member's server.
    pub stopped: bool,
}

/// The state of the other etcd members, as seen from one server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherMembers {
    /// No other member responds, and the old cluster has no quorum without this server.
    Stopped,
    Running(Vec<String>),
    /// A member can be running, but the state of the other members is unknown for this reason.
    Unknown(String),
    /// k3s is stopped or cannot start on this server, so the restore is a repair.
    LocalDown,
}

impl OtherMembers {
    /// Evaluates the member list. `has_leader` is false only if the local member reported that it
    /// has no leader.
    pub fn of(peers: &[Peer], has_leader: bool) -> Self {
        let names: Vec<String> = peers
            .iter()
            .filter(|peer| peer.responds)
            .map(|peer| peer.name.clone())
            .collect();
        if !names.is_empty() {
            return Self::Running(names);
        }

        // A leader needs a majority, so a member can be running behind a blocked client port.
        if has_leader && peers.iter().any(|peer| !peer.stopped) {
            return Self::Unknown(
                "no other member responds, but etcd may still have a leader".into(),
            );
        }
        Self::Stopped
    }

    /// Returns the state after the request for the member list has failed with `reason`.
    /// `is_started` is true if k3s has completed its start on this server.
    pub fn without_list(is_started: bool, reason: String) -> Self {
        if is_started {
            Self::Unknown(reason)
        } else {
            Self::LocalDown
        }
    }

    /// Checks that this server may restore a snapshot.
    ///
    /// # Errors
    /// Refuses if other members are running, or if their state is unknown.
    pub fn may_restore(&self) -> Result<()> {
        match self {
            Self::Stopped | Self::LocalDown => Ok(()),
            Self::Running(names) => Err(running_servers_error(format!(
                "cannot restore while other etcd members are running: {}",
                names.join(", ")
            ))),
            Self::Unknown(reason) => Err(Error::refused(format!(
                "cannot verify that the other etcd members are stopped: {reason}"
            ))
            .hint(
                "run `smartup snapshot stop` on every server, including this server, and then \
                 repeat the restore. If another machine has the address of a lost server, block \
                 that address on this server",
            )),
        }
    }

    /// Checks that a restore that reaches `servers` servers, including this server, can stop every
    /// running member.
    ///
    /// # Errors
    /// Refuses if more members are running.
    pub fn may_stop_all(&self, servers: usize) -> Result<()> {
        match self {
            Self::Running(names) if names.len() >= servers => Err(Error::refused(format!(
                "the restore cannot reach the servers of all running etcd members: {}",
                names.join(", ")
            ))
            .hint(
                "list every server in cluster.yaml, and power off each server that you pass to \
                 --without",
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the error that refuses a restore while other servers are running.
pub fn running_servers_error(description: String) -> Error {
    Error::refused(description).hint("run `smartup snapshot stop` on every other server first")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(responds: bool, stopped: bool) -> Peer {
        Peer {
            name: "s2".into(),
            responds,
            stopped,
        }
    }

    #[test]
    fn a_responding_member_prevents_the_restore() {
        for stopped in [false, true] {
            let others = OtherMembers::of(&[peer(false, true), peer(true, stopped)], false);

            assert_eq!(others, OtherMembers::Running(vec!["s2".into()]));
            assert!(others.may_restore().is_err());
            assert!(others.may_stop_all(1).is_err());
            assert!(others.may_stop_all(2).is_ok());
        }
    }

    #[test]
    fn a_silent_member_may_be_running_while_etcd_has_a_leader() {
        for (stopped, has_leader, allowed) in [
            (false, true, false),
            (false, false, true),
            (true, true, true),
            (true, false, true),
        ] {
            let others = OtherMembers::of(&[peer(false, true), peer(false, stopped)], has_leader);
            assert_eq!(others.may_restore().is_ok(), allowed, "{others:?}");
        }

        assert_eq!(OtherMembers::of(&[], true), OtherMembers::Stopped);
    }

    #[test]
    fn only_a_repair_proceeds_without_the_member_list() {
        let check =
            |is_started| OtherMembers::without_list(is_started, "timeout".into()).may_restore();

        assert_eq!(check(true).unwrap_err().kind, system::ErrorKind::Refused);
        assert!(check(false).is_ok());
    }
}
