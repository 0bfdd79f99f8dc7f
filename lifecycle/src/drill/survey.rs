//! The cluster as one of its servers sees it, for a drill. Pure.

use engine::Result;
use fleet::drill::ClusterSurvey;
use k3s::{MemberState, NodeInfo, Quorum};
use keepalived::VipHolders;

/// Returns the health of the cluster as one server sees it. `here` is true if that server holds the
/// VIP. `wire` is `None` without a VIP, and outside the subnet of the VIP.
pub fn survey_cluster(
    nodes: Result<Vec<NodeInfo>>,
    members: Result<Vec<MemberState>>,
    wire: Option<Result<VipHolders>>,
    here: bool,
) -> ClusterSurvey {
    let mut survey = ClusterSurvey::default();
    match nodes {
        Err(e) => survey.problems.push(e.chain()),
        Ok(nodes) => survey
            .problems
            .extend(
                nodes
                    .iter()
                    .filter(|n| n.ready != "True")
                    .map(|n| match &n.reason {
                        Some(why) => format!("node {} is NotReady: {why}", n.name),
                        None => format!("node {} is NotReady", n.name),
                    }),
            ),
    }
    match members {
        Err(e) => survey.problems.push(e.chain()),
        Ok(members) => {
            let wrong = members.iter().filter(|m| m.learner || !m.is_healthy());
            survey.problems.extend(wrong.map(|m| {
                format!(
                    "etcd member {} ({}): {}, {}",
                    m.name,
                    m.address,
                    m.kind(),
                    m.health()
                )
            }));
            let Quorum { voters, healthy } = Quorum::of(&members);
            (survey.voters, survey.healthy) = (voters, healthy);
            survey.servers = members.into_iter().map(|m| m.address).collect();
        }
    }
    match wire {
        None => {}
        Some(Err(e)) => survey.problems.push(e.chain()),
        Some(Ok(wire)) => {
            let most = usize::from(!here);
            if wire.announced_by.len() > most || wire.answered_by.len() > most {
                let all: Vec<String> = wire
                    .announced_by
                    .iter()
                    .map(ToString::to_string)
                    .chain(wire.answered_by.iter().map(ToString::to_string))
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

    use cluster::Role;
    use engine::Error;
    use keepalived::wire::MacAddress;

    use super::*;

    #[test]
    fn what_a_server_sees() {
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
        let wire = |n: u8| VipHolders {
            announced_by: (0..n).map(|n| IpAddr::from([10, 0, 0, n])).collect(),
            answered_by: (0..n).map(|n| MacAddress([2, 0, 0, 0, 0, n])).collect(),
        };
        let failed = || Err(Error::failed("etcd is not responding"));
        let said = survey_cluster(
            Ok(vec![node("h1", "True"), node("h4", "Unknown")]),
            failed(),
            Some(Ok(wire(1))),
            true,
        );
        insta::assert_snapshot!(said.problems.join("\n"), @"
        node h4 is NotReady
        etcd is not responding
        more than one host claims the VIP: 10.0.0.0, 02:00:00:00:00:00
        ");
        assert!(
            survey_cluster(Ok(vec![]), Ok(vec![]), Some(Ok(wire(1))), false)
                .problems
                .is_empty()
        );
        // unicast adverts are not heard by others
        assert!(
            survey_cluster(
                Ok(vec![]),
                Ok(vec![]),
                Some(Ok(VipHolders {
                    announced_by: BTreeSet::new(),
                    ..wire(1)
                })),
                false
            )
            .problems
            .is_empty()
        );
    }
}
