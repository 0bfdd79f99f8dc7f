//! Calculates the quorum and the fault tolerance of etcd from the state of the members. The
//! calculations perform no I/O.

use std::fmt;

use engine::{Error, HostOption, Result};
use serde::{Deserialize, Serialize};

use crate::etcd::client::MemberState;
use crate::paths;

/// The numbers of all voting members and of healthy voting members of etcd. Learners are not
/// counted.
///
/// # Examples
/// ```
/// use k3s::Quorum;
///
/// let quorum = Quorum { voters: 3, healthy: 2 };
/// assert_eq!(quorum.needed(), 2);
/// assert!(quorum.is_met());
///
/// // Stopping a healthy member would lose quorum. The unhealthy member can be stopped.
/// assert!(quorum.may_stop("server1", true).is_err());
/// assert!(quorum.may_stop("server3", false).is_ok());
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

    /// Checks that a voting member may stop temporarily. `healthy` is the current health of that
    /// member.
    ///
    /// The stop is always allowed if the member is already unhealthy or quorum is already lost,
    /// because the stop does no further harm and may be the repair. The stop is also allowed with
    /// fewer than three voting members. Such a cluster tolerates no stop at all, so the
    /// administrator has accepted the downtime.
    ///
    /// # Errors
    /// Returns `Refused` with the member counts if etcd would lose quorum.
    pub fn may_stop(self, name: &str, healthy: bool) -> Result<()> {
        if !healthy || !self.is_met() || self.voters < 3 || self.healthy > self.needed() {
            return Ok(());
        }
        Err(Error::refused(format!(
            "cannot stop {name}: etcd would lose quorum ({self})"
        ))
        .hint(
            "find the unhealthy server with `smartup status` and repair it. If that server is \
             permanently lost, run `smartup remove -f FILE HOST` (or \
             `smartup remove --local HOST` on a healthy server)",
        ))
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

/// Returns an error if etcd has raised the NOSPACE alarm.
///
/// Every member reports the alarm, so [`Quorum`] counts no healthy member although etcd still has
/// its quorum. Check for this error before you report a lost quorum.
///
/// The hint does not recommend `smartup apply`, because a rolling restart waits for a healthy etcd
/// after each server. k3s clears only the alarm of its own member, and only at startup.
pub fn no_space_error(members: &[MemberState]) -> Option<Error> {
    let has_alarm = members
        .iter()
        .filter_map(|member| member.status.as_ref())
        .flat_map(|health| &health.errors)
        .any(|error| error.contains("NOSPACE"));
    has_alarm.then(|| {
        Error::failed(
            "etcd rejects writes because its database has reached the quota (NOSPACE alarm)",
        )
        .hint(format!(
            "raise the quota on one server at a time: (1) add {}, (2) run `systemctl restart \
             --no-block {}`, which also clears the alarm. To make the new quota permanent, also \
             set the flag with {}",
            if crate::Installation::is_adopted() {
                format!(
                    "quota-backend-bytes=BYTES to etcd-arg in {}",
                    paths::config_file().display()
                )
            } else {
                format!(
                    "--etcd-arg=quota-backend-bytes=BYTES to K3S_EXTRA_FLAGS in {}",
                    paths::env(cluster::Role::Server).display()
                )
            },
            paths::unit(cluster::Role::Server),
            HostOption::K3sArg
        ))
    })
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}, {} healthy, {} required",
            cluster::pluralize(self.voters, "member"),
            self.healthy,
            self.needed()
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_refusal_shows_the_member_counts() {
        let e = Quorum {
            voters: 3,
            healthy: 2,
        }
        .may_stop("node2", true)
        .unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot stop node2: etcd would lose quorum (3 members, 2 healthy, 2 required)");
        assert_eq!(e.kind, engine::ErrorKind::Refused);
    }

    #[test]
    fn allows_a_stop_that_may_be_the_repair() {
        assert!(
            Quorum {
                voters: 3,
                healthy: 2
            }
            .may_stop("the dead one", false)
            .is_ok()
        );
        assert!(
            Quorum {
                voters: 3,
                healthy: 1
            }
            .may_stop("the last one", true)
            .is_ok()
        );
        assert!(
            Quorum {
                voters: 1,
                healthy: 1
            }
            .may_stop("the only one", true)
            .is_ok()
        );
    }

    #[test]
    fn allows_a_removal_only_if_the_remaining_members_have_quorum() {
        let q = Quorum {
            voters: 3,
            healthy: 2,
        };
        q.may_remove("the dead one", false).unwrap();
        let e = q.may_remove("node2", true).unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot remove node2: etcd would lose quorum (now: 3 members, 2 healthy, 2 required; after the removal: 2 members, 1 healthy, 2 required)");
        assert_eq!(e.kind, engine::ErrorKind::Refused);
        Quorum {
            voters: 2,
            healthy: 2,
        }
        .may_remove("the second", true)
        .unwrap();
        let e = Quorum {
            voters: 2,
            healthy: 1,
        }
        .may_remove("the dead one", false)
        .unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot remove the dead one: etcd has no quorum (2 members, 1 healthy, 2 required)");
        assert_eq!(
            e.kind,
            engine::ErrorKind::Failed,
            "a lost quorum is a failure, not a refusal"
        );
        let e = Quorum {
            voters: 1,
            healthy: 1,
        }
        .may_remove("node1", true)
        .unwrap_err();
        insta::assert_snapshot!(e.message, @"cannot remove node1: the server is the only etcd member");
    }

    #[test]
    fn refuses_to_disrupt_a_member_that_quorum_requires() {
        Quorum {
            voters: 3,
            healthy: 3,
        }
        .survives("h1")
        .unwrap();
        let e = Quorum {
            voters: 2,
            healthy: 2,
        }
        .survives("h1")
        .unwrap_err();
        insta::assert_snapshot!(e.message, @"etcd would lose quorum without h1 (2 members, 2 healthy, 2 required)");
        assert_eq!(e.kind, engine::ErrorKind::Refused);
    }

    proptest! {
        /// `survives` succeeds if and only if the remaining healthy members have quorum.
        #[test]
        fn survives_only_if_the_remaining_members_have_quorum(voters in 1_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let without = Quorum { healthy: q.healthy.saturating_sub(1), ..q };
            prop_assert_eq!(q.survives("x").is_ok(), without.is_met());
        }

        /// With quorum, an unhealthy member can always be removed. A healthy member can be removed
        /// if and only if the remaining members have quorum.
        #[test]
        fn a_removal_keeps_the_quorum(voters in 1_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let after = |healthy| Quorum { voters: voters - 1, healthy };
            if q.healthy < voters {
                prop_assert_eq!(q.may_remove("x", false).is_ok(), q.is_met());
                prop_assert!(!q.is_met() || after(q.healthy).is_met());
            }
            if q.healthy > 0 {
                let kept = q.is_met() && voters > 1 && after(q.healthy - 1).is_met();
                prop_assert_eq!(q.may_remove("x", true).is_ok(), kept);
            }
        }

        /// With three or more voting members, an allowed stop preserves an existing quorum.
        #[test]
        fn an_allowed_stop_keeps_the_quorum(voters in 3_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let after = Quorum { healthy: q.healthy.saturating_sub(1), ..q };
            if q.healthy > 0 && q.is_met() {
                prop_assert_eq!(q.may_stop("x", true).is_ok(), after.is_met());
            }
        }
    }
}
