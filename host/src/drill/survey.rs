//! Evaluates the health of the cluster for a drill, as seen from one server. This module performs
//! no I/O.

use keepalived::VipHolders;
use kubernetes::{MemberState, NodeInfo, Quorum};
use remote::drill::ClusterSurvey;
use system::Result;

/// Returns the health of the cluster as one server sees it. `holds_vip` is true if that server holds the
/// VIP. `holders` is `None` without a VIP, and outside the subnet of the VIP.
pub fn survey_cluster(
    nodes: Result<Vec<NodeInfo>>,
    members: Result<Vec<MemberState>>,
    holders: Option<Result<VipHolders>>,
    holds_vip: bool,
) -> ClusterSurvey {
    let mut survey = ClusterSurvey::default();

    match nodes {
        Err(e) => survey.problems.push(e.chain()),
        Ok(nodes) => survey
            .problems
            .extend(
                nodes
                    .iter()
                    .filter(|n| !n.is_ready())
                    .map(|n| match &n.reason {
                        Some(reason) => format!("node {} is NotReady: {reason}", n.name),
                        None => format!("node {} is NotReady", n.name),
                    }),
            ),
    }

    match members {
        Err(e) => survey.problems.push(e.chain()),
        Ok(members) => {
            let unhealthy = members.iter().filter(|m| m.learner || !m.is_healthy());
            survey.problems.extend(unhealthy.map(|m| {
                format!(
                    "etcd member {} ({}): {}, {}",
                    m.name,
                    m.address,
                    m.kind(),
                    m.health()
                )
            }));
            let Quorum { voters, healthy } = Quorum::of(&members);
            survey.voters = voters;
            survey.healthy = healthy;
            survey.servers = members.into_iter().map(|m| m.address).collect();
        }
    }

    match holders {
        None => {}
        Some(Err(e)) => survey.problems.push(e.chain()),
        Some(Ok(holders)) => {
            let max_others = usize::from(!holds_vip);
            if holders.advertised_by.len() > max_others || holders.claimed_by.len() > max_others {
                let all: Vec<String> = holders
                    .advertised_by
                    .iter()
                    .map(ToString::to_string)
                    .chain(holders.claimed_by.iter().map(ToString::to_string))
                    .collect();
                survey.problems.push(format!(
                    "more than one host claims the VIP: {}",
                    all.join(", ")
                ));
            }
        }
    }

    survey
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    use config::Role;
    use keepalived::wire::MacAddress;
    use system::Error;

    use super::*;

    #[test]
    fn reports_node_etcd_and_vip_problems() {
        let node = |name: &str, ready: &str| NodeInfo {
            name: name.into(),
            role: Role::Agent,
            witness: false,
            ready: ready.into(),
            reason: None,
            version: String::new(),
            address: String::new(),
            cordoned: false,
            has_file_attributes: false,
        };
        let holders = |n: u8| VipHolders {
            advertised_by: (0..n).map(|n| IpAddr::from([10, 0, 0, n])).collect(),
            claimed_by: (0..n).map(|n| MacAddress([2, 0, 0, 0, 0, n])).collect(),
        };
        let failed = || Err(Error::failed("etcd is not responding"));
        let survey = survey_cluster(
            Ok(vec![node("h1", "True"), node("h4", "Unknown")]),
            failed(),
            Some(Ok(holders(1))),
            true,
        );
        insta::assert_snapshot!(survey.problems.join("\n"), @"
        node h4 is NotReady
        etcd is not responding
        more than one host claims the VIP: 10.0.0.0, 02:00:00:00:00:00
        ");
        assert!(
            survey_cluster(Ok(vec![]), Ok(vec![]), Some(Ok(holders(1))), false)
                .problems
                .is_empty()
        );
        // Other hosts do not receive unicast advertisements.
        assert!(
            survey_cluster(
                Ok(vec![]),
                Ok(vec![]),
                Some(Ok(VipHolders {
                    advertised_by: BTreeSet::new(),
                    ..holders(1)
                })),
                false
            )
            .problems
            .is_empty()
        );
    }
}
