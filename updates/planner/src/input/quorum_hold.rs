//! Blocks the update of a server if etcd would lose quorum without that server.

use updates_api::api::Reason;

/// Health of the etcd members, which determines whether a server may be taken down for an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EtcdState {
    /// No etcd member could be queried.
    Unknown,
    /// The cluster does not use embedded etcd.
    External,
    /// The voting members of etcd. Learners are excluded.
    Voters(Vec<EtcdVoter>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdVoter {
    pub node: String,
    /// True if the etcd member responds, has a leader and reports no error.
    pub healthy: bool,
}

impl EtcdState {
    /// Returns the reason why `node` must not be taken down, or `None` if etcd allows the downtime.
    ///
    /// The other healthy members must be a majority of all voting members (etcd FAQ, "What is
    /// failure tolerance"). A cluster with one or two voting members tolerates no failure, so its
    /// owner has accepted the downtime. With two members, the other member must still be healthy,
    /// so that quorum returns when `node` restarts. The member of a server that `may_reboot` by
    /// itself counts as lost.
    pub(crate) fn hold_reason(
        &self,
        node: &str,
        may_reboot: impl Fn(&str) -> bool,
    ) -> Option<(Reason, String)> {
        let voters = match self {
            Self::External => return None,
            Self::Voters(voters) if !voters.is_empty() => voters,
            Self::Unknown | Self::Voters(_) => {
                let message = "cannot determine the health of the etcd members".to_owned();
                return Some((Reason::ClusterUnhealthy, message));
            }
        };

        let needed = if voters.len() < 3 {
            voters.len().saturating_sub(1)
        } else {
            voters.len() / 2 + 1
        };
        let others = voters
            .iter()
            .filter(|v| v.healthy && v.node != node && !may_reboot(&v.node))
            .count();
        (others < needed).then(|| {
            let message = format!(
                "etcd would lose quorum ({} members, {others} healthy without this server, \
                 {needed} required)",
                voters.len()
            );
            (Reason::ClusterUnhealthy, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn etcd(healthy: &[bool]) -> EtcdState {
        EtcdState::Voters(
            healthy
                .iter()
                .enumerate()
                .map(|(n, healthy)| EtcdVoter {
                    node: format!("h{n}"),
                    healthy: *healthy,
                })
                .collect(),
        )
    }

    #[test]
    fn a_server_that_may_reboot_is_a_lost_member() {
        let (ok, down) = (true, false);
        for (voters, is_held) in [
            (vec![ok, ok, ok], true),
            (vec![ok, ok, ok, ok, ok], false),
            (vec![ok, ok, ok, ok, down], true),
        ] {
            let hold = etcd(&voters).hold_reason("h0", |name| name == "h1");
            assert_eq!(hold.is_some(), is_held, "{voters:?}");
        }
    }

    #[test]
    fn the_other_healthy_members_must_be_a_majority() {
        let (ok, down) = (true, false);
        for (voters, h0) in [
            (vec![ok], None),
            (vec![ok, ok], None),
            (vec![ok, down], Some(Reason::ClusterUnhealthy)),
            (vec![ok, ok, ok], None),
            (vec![ok, ok, down], Some(Reason::ClusterUnhealthy)),
            (vec![down, ok, ok], None),
            (vec![ok, ok, ok, ok], None),
            (vec![ok, ok, ok, down], Some(Reason::ClusterUnhealthy)),
            (vec![ok, ok, ok, ok, down], None),
            (vec![ok, ok, ok, down, down], Some(Reason::ClusterUnhealthy)),
            (vec![], Some(Reason::ClusterUnhealthy)),
        ] {
            assert_eq!(
                etcd(&voters)
                    .hold_reason("h0", |_| false)
                    .map(|(reason, _)| reason),
                h0,
                "{voters:?}"
            );
        }
        insta::assert_snapshot!(etcd(&[ok, ok, down]).hold_reason("h0", |_| false).unwrap().1, @"etcd would lose quorum (3 members, 1 healthy without this server, 2 required)");
        assert_eq!(
            EtcdState::Unknown.hold_reason("h0", |_| false).unwrap().0,
            Reason::ClusterUnhealthy
        );
        assert_eq!(EtcdState::External.hold_reason("h0", |_| false), None);
    }
}
