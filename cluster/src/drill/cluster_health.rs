//! Checks that a cluster is healthy enough to tolerate an injected fault. This module performs no
//! I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kubernetes::Quorum;
use remote::drill::{ClusterSurvey, HostHealth};
use system::{Error, Result};

/// The health of a server from the cluster config, as input for the check of whether a drill can
/// inject a fault.
pub struct ServerHealth<'a> {
    pub name: &'a str,
    pub address: Option<IpAddr>,
    /// The health that the server reported, or the reason why the health is unknown.
    pub health: Result<&'a HostHealth, String>,
}

impl ServerHealth<'_> {
    fn holds_vip(&self) -> bool {
        self.health.as_ref().is_ok_and(|l| l.holds)
    }
}

/// Returns the index of the server that receives the next fault. That server is `target` in a
/// cluster without a VIP, and otherwise the server that holds the VIP.
///
/// # Errors
/// Returns all problems if the cluster is unhealthy or cannot tolerate the failure of that server.
pub fn find_fault_target(
    servers: &[ServerHealth<'_>],
    survey: &Result<ClusterSurvey, String>,
    target: Option<usize>,
) -> Result<usize, Vec<String>> {
    let mut problems: Vec<String> = Vec::new();
    for server in servers {
        match &server.health {
            Err(reason) => problems.push(format!("{}: {reason}", server.name)),
            Ok(health) => problems.extend(
                health
                    .problems
                    .iter()
                    .map(|t| format!("{}: {t}", server.name)),
            ),
        }
    }

    let holders: Vec<usize> = (0..servers.len())
        .filter(|n| target.map_or_else(|| servers[*n].holds_vip(), |target| target == *n))
        .collect();
    match holders.as_slice() {
        [_] => {}
        [] => problems.push("no server in cluster.yaml holds the VIP".to_owned()),
        several => {
            let names: Vec<&str> = several.iter().map(|n| servers[*n].name).collect();
            problems.push(format!(
                "split brain: {} servers hold the VIP ({})",
                names.len(),
                names.join(", ")
            ));
        }
    }

    match survey {
        Err(reason) => problems.push(reason.clone()),
        Ok(survey) => {
            problems.extend(survey.problems.iter().cloned());
            let known: BTreeSet<String> = servers
                .iter()
                .filter_map(|s| Some(s.address?.to_string()))
                .collect();
            let unlisted: Vec<&str> = survey
                .servers
                .iter()
                .filter(|a| !known.contains(*a))
                .map(String::as_str)
                .collect();
            if !unlisted.is_empty() && servers.iter().all(|s| s.address.is_some()) {
                problems.push(format!(
                    "the cluster has servers that are not in cluster.yaml: {}",
                    unlisted.join(", ")
                ));
            }

            let name = holders.first().map_or("one server", |n| servers[*n].name);
            let quorum = Quorum {
                voters: survey.voters,
                healthy: survey.healthy,
            };
            if survey.voters > 0
                && let Err(error) = quorum.survives(name)
            {
                problems.push(error.message);
            }
        }
    }

    match holders.first() {
        Some(holder) if problems.is_empty() => Ok(*holder),
        _ => Err(problems),
    }
}

/// Returns the error that refuses to inject a fault into an unhealthy cluster.
pub fn refuse_drill(problems: &[String]) -> Error {
    Error::refused(format!(
        "cannot inject a fault because the cluster is unhealthy:\n  {}",
        problems.join("\n  ")
    ))
    .hint("run `smartup doctor -f FILE` to find the cause")
}

#[cfg(test)]
mod tests {

    use super::*;

    fn servers(health: &[HostHealth]) -> Vec<ServerHealth<'_>> {
        let names = ["h1", "h2", "h3"];
        (1..)
            .zip(health)
            .map(|(n, l)| ServerHealth {
                name: names[usize::from(n) - 1],
                address: Some(IpAddr::from([10, 0, 0, n])),
                health: Ok(l),
            })
            .collect()
    }

    fn host_health(holder: usize) -> Vec<HostHealth> {
        (0..3)
            .map(|n| HostHealth {
                holds: n == holder,
                problems: Vec::new(),
            })
            .collect()
    }

    fn healthy_survey() -> ClusterSurvey {
        ClusterSurvey {
            problems: Vec::new(),
            voters: 3,
            healthy: 3,
            servers: ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
                .map(str::to_owned)
                .into(),
        }
    }

    #[test]
    fn targets_the_server_that_holds_the_vip() {
        assert_eq!(
            find_fault_target(&servers(&host_health(1)), &Ok(healthy_survey()), None),
            Ok(1)
        );
    }

    #[test]
    fn a_fixed_target_needs_no_vip_but_a_healthy_cluster() {
        let mut health = vec![HostHealth::default(); 3];
        assert!(find_fault_target(&servers(&health), &Ok(healthy_survey()), None).is_err());
        assert_eq!(
            find_fault_target(&servers(&health), &Ok(healthy_survey()), Some(1)),
            Ok(1)
        );
        health[2].problems.push("k3s is inactive".into());
        assert!(find_fault_target(&servers(&health), &Ok(healthy_survey()), Some(1)).is_err());
    }

    #[test]
    fn reports_all_problems() {
        let mut hosts = host_health(0);
        hosts[1].holds = true;
        hosts[2]
            .problems
            .push("keepalived.service is inactive".into());
        let survey = ClusterSurvey {
            problems: vec!["node h4 is not Ready".into()],
            healthy: 2,
            servers: vec!["10.0.0.1".into(), "10.0.0.9".into()],
            ..healthy_survey()
        };
        let problems = find_fault_target(&servers(&hosts), &Ok(survey), None).unwrap_err();
        insta::assert_snapshot!(refuse_drill(&problems).message, @"
        cannot inject a fault because the cluster is unhealthy:
          h3: keepalived.service is inactive
          split brain: 2 servers hold the VIP (h1, h2)
          node h4 is not Ready
          the cluster has servers that are not in cluster.yaml: 10.0.0.9
          etcd would lose quorum without h1 (3 members, 2 healthy, 2 required)
        ");
    }

    #[test]
    fn unknown_health_counts_as_unhealthy() {
        let hosts = host_health(0);
        let mut servers = servers(&hosts);
        servers[2].health = Err("cannot be reached".into());
        assert_eq!(
            find_fault_target(&servers, &Ok(healthy_survey()), None),
            Err(vec!["h3: cannot be reached".to_owned()])
        );
        servers.truncate(2);
        assert!(find_fault_target(&servers, &Err("no server is reachable".into()), None).is_err());
    }

    #[test]
    fn refuses_a_fault_that_would_lose_quorum() {
        let hosts: Vec<HostHealth> = host_health(0).into_iter().take(2).collect();
        let survey = ClusterSurvey {
            voters: 2,
            healthy: 2,
            servers: vec!["10.0.0.1".into(), "10.0.0.2".into()],
            ..healthy_survey()
        };
        let problems = find_fault_target(&servers(&hosts), &Ok(survey), None).unwrap_err();
        assert_eq!(
            problems,
            ["etcd would lose quorum without h1 (2 members, 2 healthy, 2 required)"]
        );
    }
}
