//! The quorum of etcd, and the losses that it bears. Pure arithmetic over live state.

use std::fmt;

use engine::{Error, HostOption, Result};
use serde::{Deserialize, Serialize};

use crate::etcd::MemberState;
use crate::paths;

/// etcd's voters, and how many of them are healthy. Learners have no vote and do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// Members with a vote.
    pub voters: usize,
    /// Those of them that answer, see a leader and report no error.
    pub healthy: usize,
}

impl Quorum {
    /// Counts.
    pub fn of(members: &[MemberState]) -> Self {
        let voters = || members.iter().filter(|m| !m.learner);
        Self {
            voters: voters().count(),
            healthy: voters().filter(|m| m.is_healthy()).count(),
        }
    }

    /// Number of voters that must be healthy: a majority of the voters (etcd FAQ, "What is failure
    /// tolerance").
    pub fn needed(self) -> usize {
        self.voters / 2 + 1
    }

    /// True if there is a quorum now.
    pub fn is_there(self) -> bool {
        self.healthy >= self.needed()
    }

    /// Checks that one voter may stop for a while and come back. `healthy`: whether that one is.
    ///
    /// A member that is down already, or a quorum that is lost already, is never a reason to
    /// refuse: stopping it takes nothing, and may be the repair. One or two voters bear no stop at
    /// all, so whoever has no more has agreed to it.
    ///
    /// # Errors
    /// Refused, with the sum.
    pub fn may_stop(self, name: &str, healthy: bool) -> Result<()> {
        if !healthy || !self.is_there() || self.voters < 3 || self.healthy > self.needed() {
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

    /// Checks that the rest would go on if a healthy voter were lost: asked before one is disturbed
    /// with no need.
    ///
    /// # Errors
    /// Refused, with the sum.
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

    /// The others, when one voter is taken out. `healthy`: whether that one is.
    #[must_use]
    pub fn without(self, healthy: bool) -> Self {
        Self {
            voters: self.voters.saturating_sub(1),
            healthy: self.healthy.saturating_sub(usize::from(healthy)),
        }
    }

    /// Checks that one voter may be taken out for ever. `healthy`: whether that one is.
    ///
    /// One that is dead already never does harm; a healthy one may go if the rest keeps a quorum,
    /// which is etcd's own rule (`mayRemoveMember` in its server/etcdserver/server.go). Learners
    /// need not be asked for: they have no vote.
    ///
    /// # Errors
    /// Refused, with the sum, when the rest would have no quorum; failed when there is none now:
    /// then etcd takes no change.
    pub fn may_remove(self, name: &str, healthy: bool) -> Result<()> {
        if !self.is_there() {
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
        if rest.is_there() {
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
    fn the_sum_is_shown() {
        let e = Quorum {
            voters: 3,
            healthy: 2,
        }
        .may_stop("node2", true)
        .unwrap_err();
        insta::assert_snapshot!(e.what, @"cannot stop node2: etcd would lose quorum (3 members, 2 healthy, 2 required)");
        assert_eq!(e.kind, engine::ErrorKind::Refused);
    }

    #[test]
    fn the_repair_is_never_refused() {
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
    fn a_dead_one_may_go_and_a_healthy_one_only_if_the_rest_can_do_without() {
        let q = Quorum {
            voters: 3,
            healthy: 2,
        };
        q.may_remove("the dead one", false).unwrap();
        let e = q.may_remove("node2", true).unwrap_err();
        insta::assert_snapshot!(e.what, @"cannot remove node2: etcd would lose quorum (now: 3 members, 2 healthy, 2 required; after the removal: 2 members, 1 healthy, 2 required)");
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
        insta::assert_snapshot!(e.what, @"cannot remove the dead one: etcd has no quorum (2 members, 1 healthy, 2 required)");
        assert_eq!(
            e.kind,
            engine::ErrorKind::Failed,
            "it is not ours to refuse"
        );
        let e = Quorum {
            voters: 1,
            healthy: 1,
        }
        .may_remove("node1", true)
        .unwrap_err();
        insta::assert_snapshot!(e.what, @"cannot remove node1: the server is the only etcd member");
    }

    #[test]
    fn nothing_is_disturbed_that_is_needed() {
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
        insta::assert_snapshot!(e.what, @"etcd would lose quorum without h1 (2 members, 2 healthy, 2 required)");
        assert_eq!(e.kind, engine::ErrorKind::Refused);
    }

    proptest! {
        /// What survives has a quorum without the one that is lost, and the other way round.
        #[test]
        fn the_rest_goes_on(voters in 1_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let without = Quorum { healthy: q.healthy.saturating_sub(1), ..q };
            prop_assert_eq!(q.survives("x").is_ok(), without.is_there());
        }

        /// Wherever there is a quorum, a dead voter may go, and a healthy one exactly if the rest
        /// has a quorum.
        #[test]
        fn a_removal_keeps_the_quorum(voters in 1_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let after = |healthy| Quorum { voters: voters - 1, healthy };
            if q.healthy < voters {
                prop_assert_eq!(q.may_remove("x", false).is_ok(), q.is_there());
                prop_assert!(!q.is_there() || after(q.healthy).is_there());
            }
            if q.healthy > 0 {
                let kept = q.is_there() && voters > 1 && after(q.healthy - 1).is_there();
                prop_assert_eq!(q.may_remove("x", true).is_ok(), kept);
            }
        }

        /// With three voters or more, what may stop leaves a quorum, if there was one.
        #[test]
        fn a_quorum_is_kept(voters in 3_usize..10, down in 0_usize..10) {
            let q = Quorum { voters, healthy: voters.saturating_sub(down) };
            let after = Quorum { healthy: q.healthy.saturating_sub(1), ..q };
            if q.healthy > 0 && q.is_there() {
                prop_assert_eq!(q.may_stop("x", true).is_ok(), after.is_there());
            }
        }
    }
}
