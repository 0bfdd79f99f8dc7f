//! Calculates the quorum and the fault tolerance of etcd from the state of the members. The
//! calculations perform no I/O.

use std::fmt;

use serde::{Deserialize, Serialize};
use system::{Error, Result};

use crate::transport::etcd_member::{MemberId, MemberState};

/// The numbers of all voting members and of healthy voting members of etcd. Learners are not
/// counted.
///
/// # Examples
/// ```
/// use kubernetes::quorum::Quorum;
///
/// let quorum = Quorum { voters: 3, healthy: 2 };
/// assert_eq!(quorum.needed(), 2);
/// assert!(quorum.is_met());
/// assert!(quorum.survives("server1").is_err());
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The number of voting etcd members, including unhealthy members.
    pub voters: usize,
    /// The number of voting etcd members that respond, have a leader and report no error.
    pub healthy: usize,
}

impl Quorum {
    /// Counts all voting members and the healthy voting members in `members`.
    pub fn of(members: &[MemberState]) -> Self {
        let voters = || members.iter().filter(|m| !m.learner);
        Self {
            voters: voters().count(),
            healthy: voters().filter(|m| m.is_healthy()).count(),
        }
    }

    /// Returns the number of voting members that must be healthy, which is a majority (etcd FAQ,
    /// "What is failure tolerance").
    pub fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// Returns true if a majority of the voting members is healthy.
    pub fn is_met(self) -> bool {
        self.healthy >= self.needed()
    }

    /// Checks that the data of the running member `name` may be deleted.
    ///
    /// # Errors
    /// Returns `Refused` if the cluster has other members, but no quorum.
    pub fn may_erase(self, name: &str) -> Result<()> {
        if self.is_met() || self.voters == 1 {
            return Ok(());
        }

        Err(Error::refused(format!("cannot delete the etcd data of {name}: etcd has no quorum ({self})"))
        .hint("this server can have the only copy of the changes since the last snapshot. Repair the other servers first"))
    }

    /// Checks that etcd would keep quorum after the failure of one healthy voting member. Call this
    /// function before an optional disruption. `without` names the member in the error message.
    ///
    /// # Errors
    /// Returns `Refused` with the member counts if etcd would lose quorum.
    pub fn survives(self, without: &str) -> Result<()> {
        if self.healthy > self.needed() {
            return Ok(());
        }
        Err(
            Error::refused(format!("etcd would lose quorum without {without} ({self})")).hint(
                "check the servers with `smartup status`. Tolerating the failure of one server \
                 requires at least three healthy servers",
            ),
        )
    }

    /// Returns the member counts after the removal of one voting member. `healthy` is the current
    /// health of that member.
    #[must_use]
    pub fn without(self, healthy: bool) -> Self {
        Self {
            voters: self.voters.saturating_sub(1),
            healthy: self.healthy.saturating_sub(usize::from(healthy)),
        }
    }

    /// Checks that a voting member may be removed permanently. `healthy` is the current health of
    /// that member.
    ///
    /// Removing an unhealthy member never endangers quorum. A healthy member may be removed if the
    /// remaining members keep quorum, which is etcd's own rule (`mayRemoveMember` in
    /// `server/etcdserver/server.go`). Learners do not vote and need no check.
    ///
    /// # Errors
    /// Returns `Refused` if the remaining members would have no quorum. Fails if quorum is already
    /// lost, because etcd then accepts no membership change.
    pub fn may_remove(self, name: &str, healthy: bool) -> Result<()> {
        if !self.is_met() {
            return Err(Error::failed(format!(
                "cannot remove {name}: etcd has no quorum ({self})"
            ))
            .hint(
                "repair the failed servers first. If the failed servers are permanently lost, \
                 restore a snapshot: run `smartup snapshot restore -f cluster.yaml NAME` with \
                 --without HOST for each lost server. A restore discards all changes since the \
                 snapshot",
            ));
        }

        let rest = self.without(healthy);
        if rest.voters == 0 {
            return Err(Error::refused(format!(
                "cannot remove {name}: the server is the only etcd member"
            ))
            .hint("to delete the cluster, run `smartup reset --local` on that server"));
        }
        if rest.is_met() {
            return Ok(());
        }
        Err(Error::refused(format!(
            "cannot remove {name}: etcd would lose quorum (now: {self}; after the removal: {rest})"
        ))
        .hint(
            "find the unhealthy server with `smartup status` and repair it. If the unhealthy \
             server is permanently lost, remove it before any other server",
        ))
    }
}

/// Returns true if etcd has raised the NOSPACE alarm.
///
/// Every member reports the alarm, so [`Quorum`] counts no healthy member although etcd still has
/// its quorum. Check for the alarm before you report a lost quorum.
pub fn has_no_space_alarm(members: &[MemberState]) -> bool {
    members
        .iter()
        .filter_map(|member| member.status.as_ref())
        .flat_map(|health| &health.errors)
        .any(|error| error.contains("NOSPACE"))
}

/// Checks that the data of a stopped member may be deleted. `stored_members` is the number of members
/// that its database names. Administrators stop k3s when quorum is lost, which is exactly when the
/// other members can need that data.
///
/// # Errors
/// Returns `Refused` unless the member is known to be the only one.
pub fn may_erase_stopped(name: &str, stored_members: Result<usize>) -> Result<()> {
    let refusal = |reason: &str| {
        Error::refused(format!(
            "cannot delete the etcd data of {name}: k3s is stopped, and {reason}"
        ))
    };
    let unknown = "smartup cannot determine whether the cluster has other servers";

    match stored_members {
        Ok(1) => Ok(()),
        Ok(0) => Err(refusal(unknown)),
        Ok(_) => Err(refusal("the data names other servers")),
        Err(cause) => Err(refusal(unknown).because(cause)),
    }
}

/// The state of etcd, as observed from a server that is about to stop.
#[derive(Debug, Clone, Copy)]
pub enum EtcdView<'a> {
    /// The member list is unavailable, for the given reason.
    Unknown(&'a str),
    /// The member list is available.
    Listed {
        /// All members, with the results of their health checks.
        members: &'a [MemberState],
        /// The member on this server. `None` if no member has an address of this server.
        local: Option<MemberId>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopPurpose {
    /// A restart of a working k3s, or a permanent stop.
    Routine,
    /// A restart of a k3s that has not become ready according to systemd, or that failed its upgrade.
    Repair,
}

/// The reason why a server must not stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopRefusal {
    /// The effect of the stop on quorum is unknown, for the given reason.
    Unknown(String),
    /// Too few of the other members are healthy.
    LosesQuorum(Quorum),
    /// etcd is full. k3s writes to etcd at startup, so the server could not start again.
    NoSpace,
}

/// Decides whether a server with a running k3s may stop.
///
/// A member that does not respond may still vote. Such a member therefore neither counts toward the
/// remaining quorum, nor proves that quorum is already lost. A routine stop needs one of these facts:
///
/// - The other members that are known to be healthy have quorum.
/// - The local member is a learner.
/// - The local member reports that it has no leader, and reaches too few members for an election.
/// - etcd has fewer than three voting members. Such a cluster tolerates no stop at all, so the
///   administrator has accepted the downtime.
///
/// A repair is refused only if the local member is known to be healthy and required for quorum.
pub fn may_stop(view: EtcdView<'_>, purpose: StopPurpose) -> Result<(), StopRefusal> {
    let is_repair = purpose == StopPurpose::Repair;
    let (members, local) = match view {
        EtcdView::Unknown(_) if is_repair => return Ok(()),
        EtcdView::Unknown(reason) => return Err(StopRefusal::Unknown(reason.to_owned())),
        EtcdView::Listed { members, local } => {
            (members, members.iter().find(|m| Some(m.id) == local))
        }
    };

    // If the local member is unidentified, any of the healthy members can be the local member.
    let counts_as_healthy = local.is_none_or(MemberState::is_healthy);
    if is_repair && !counts_as_healthy {
        return Ok(());
    }
    if has_no_space_alarm(members) {
        return Err(StopRefusal::NoSpace);
    }

    let quorum = Quorum::of(members);
    let others_have_quorum = quorum.without(counts_as_healthy).healthy >= quorum.needed();
    if others_have_quorum || matches!(quorum.voters, 1 | 2) || local.is_some_and(|m| m.learner) {
        return Ok(());
    }

    let Some(local) = local else {
        let reason = "no etcd member has an address of this server";
        return Err(StopRefusal::Unknown(reason.to_owned()));
    };
    let responding = members.iter().filter(|m| !m.learner && m.status.is_some());
    match &local.status {
        Some(status) if status.leader.is_some() => Err(StopRefusal::LosesQuorum(quorum)),
        Some(_) if responding.count() < quorum.needed() => Ok(()),
        _ => Err(StopRefusal::Unknown(format!(
            "the local member is {} ({quorum})",
            local.health()
        ))),
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, {} healthy, {} required",
            config::pluralize(self.voters, "member"),
            self.healthy,
            self.needed()
        )
    }
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::StopPurpose::{Repair, Routine};
    use super::*;
    use crate::transport::etcd_member::{Member, MemberHealth};

    /// Returns a member for each letter: `h` is healthy, `?` does not respond, `n` has no leader,
    /// `f` is full, `c` is corrupt, and `l` is a healthy learner.
    fn members(letters: &str) -> Vec<MemberState> {
        let member = |(id, letter)| {
            let learner = letter == 'l';
            let member = Member {
                id,
                name: String::new(),
                peer_urls: Vec::new(),
                client_urls: Vec::new(),
                learner,
            };
            let health = MemberHealth {
                id,
                version: String::new(),
                db_size: 0,
                db_size_in_use: 0,
                leader: (letter != 'n').then_some(MemberId(0)),
                raft_index: 0,
                learner,
                errors: match letter {
                    'f' => vec!["memberID:1 alarm:NOSPACE".into()],
                    'c' => vec!["memberID:1 alarm:CORRUPT".into()],
                    _ => Vec::new(),
                },
            };
            MemberState::new(member, (letter != '?').then_some(health).ok_or("timeout"))
        };
        (0..)
            .map(MemberId)
            .zip(letters.chars())
            .map(member)
            .collect()
    }

    fn decide(letters: &str, local: Option<u64>, purpose: StopPurpose) -> &'static str {
        let view = EtcdView::Listed {
            members: &members(letters),
            local: local.map(MemberId),
        };
        match may_stop(view, purpose) {
            Ok(()) => "stop",
            Err(StopRefusal::Unknown(_)) => "unknown",
            Err(StopRefusal::LosesQuorum(_)) => "quorum",
            Err(StopRefusal::NoSpace) => "full",
        }
    }

    #[test]
    fn only_a_repair_proceeds_without_a_member_list() {
        let view = EtcdView::Unknown("timeout");
        assert_eq!(
            may_stop(view, Routine),
            Err(StopRefusal::Unknown("timeout".into()))
        );
        assert_eq!(may_stop(view, Repair), Ok(()));
    }

    #[test]
    fn decides_whether_the_first_member_may_stop() {
        for (letters, routine, repair) in [
            ("h", "stop", "stop"),
            ("hh", "stop", "stop"),
            ("hhl", "stop", "stop"),
            ("hhh", "stop", "stop"),
            ("?hh", "stop", "stop"),
            ("lhh?", "stop", "stop"),
            ("n??", "stop", "stop"),
            ("n??l", "stop", "stop"),
            ("hhhh?", "stop", "stop"),
            ("hh?", "quorum", "quorum"),
            ("hh?l", "quorum", "quorum"),
            ("hhh?", "quorum", "quorum"),
            ("hhh??", "quorum", "quorum"),
            // The local member has a leader, so one of the silent members votes.
            ("h??", "quorum", "quorum"),
            ("ccc", "quorum", "stop"),
            ("?h?", "unknown", "stop"),
            ("???", "unknown", "stop"),
            // An election is in progress.
            ("nn?", "unknown", "stop"),
            ("nnn", "unknown", "stop"),
            ("fff", "full", "stop"),
            ("f", "full", "stop"),
        ] {
            assert_eq!(decide(letters, Some(0), Routine), routine, "{letters}");
            assert_eq!(decide(letters, Some(0), Repair), repair, "{letters}");
        }
    }

    #[test]
    fn an_unidentified_member_may_stop_only_if_any_member_could() {
        assert_eq!(decide("hhh", None, Routine), "stop");
        assert_eq!(decide("hh?", None, Routine), "unknown");
        assert_eq!(decide("", None, Routine), "unknown");
    }

    #[test]
    fn no_combination_of_lost_responses_permits_a_harmful_stop() {
        for voters in 3..=7 {
            // A bare majority runs, which includes the local member.
            for responding in 0..1_u32 << (voters / 2 + 1) {
                let letter = |n: u32| if responding >> n & 1 == 1 { 'h' } else { '?' };
                let letters: String = (0..voters).map(letter).collect();
                assert_ne!(decide(&letters, Some(0), Routine), "stop", "{letters}");
            }
        }
    }

    #[test]
    fn removals_and_disruptions_leave_a_majority() {
        for voters in 1..10 {
            for healthy in 0..=voters {
                let quorum = Quorum { voters, healthy };
                let is_met = healthy * 2 > voters;
                let others = healthy.saturating_sub(1);

                assert_eq!(quorum.is_met(), is_met);
                assert_eq!(quorum.survives("x").is_ok(), others * 2 > voters);
                assert_eq!(
                    quorum.may_remove("x", true).is_ok(),
                    is_met && others * 2 > voters - 1
                );
                if healthy < voters {
                    assert_eq!(quorum.may_remove("x", false).is_ok(), is_met);
                }
            }
        }
    }

    #[test]
    fn errors_show_the_member_counts() {
        let quorum = |letters| Quorum::of(&members(letters));
        for (result, kind, message) in [
            (
                quorum("hh?").may_remove("h1", true),
                ErrorKind::Refused,
                "cannot remove h1: etcd would lose quorum (now: 3 members, 2 healthy, 2 required; \
                 after the removal: 2 members, 1 healthy, 2 required)",
            ),
            (
                quorum("?h").may_remove("h1", false),
                ErrorKind::Failed,
                "cannot remove h1: etcd has no quorum (2 members, 1 healthy, 2 required)",
            ),
            (
                quorum("h").may_remove("h1", true),
                ErrorKind::Refused,
                "cannot remove h1: the server is the only etcd member",
            ),
            (
                quorum("hh").survives("h1"),
                ErrorKind::Refused,
                "etcd would lose quorum without h1 (2 members, 2 healthy, 2 required)",
            ),
        ] {
            let error = result.unwrap_err();
            assert_eq!((error.kind, error.message.as_str()), (kind, message));
        }
    }
}
