//! Check that a cluster is whole, so that it bears to be disturbed. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use engine::{Error, Result};
use fleet::drill::{ClusterSurvey, HostHealth};
use k3s::Quorum;

/// A server of the cluster's file.
pub struct ServerHealth<'a> {
    /// Name of the server in the file.
    pub name: &'a str,
    /// Node's own address.
    pub address: Option<IpAddr>,
    /// Health of the server, or why that is not known.
    pub looked: Result<&'a HostHealth, String>,
}

impl ServerHealth<'_> {
    /// True if the server has said that it has the VIP.
    fn holds_vip(&self) -> bool {
        self.looked.as_ref().is_ok_and(|l| l.holds)
    }
}

/// Returns the index of the server that receives the next fault. That server is `target` in a
/// cluster without a VIP, and otherwise the server that holds the VIP.
///
/// # Errors
/// Returns all problems if the cluster is unhealthy or cannot tolerate the failure of that server.
pub fn find_holder(
    servers: &[ServerHealth<'_>],
    survey: &Result<ClusterSurvey, String>,
    target: Option<usize>,
) -> Result<usize, Vec<String>> {
    let mut troubles: Vec<String> = Vec::new();
    for server in servers {
        match &server.looked {
            Err(why) => troubles.push(format!("{}: {why}", server.name)),
            Ok(looked) => troubles.extend(
                looked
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
        [] => troubles.push("no server in cluster.yaml holds the VIP".to_owned()),
        several => {
            let names: Vec<&str> = several.iter().map(|n| servers[*n].name).collect();
            troubles.push(format!(
                "split brain: {} servers hold the VIP ({})",
                names.len(),
                names.join(", ")
            ));
        }
    }
    match survey {
        Err(why) => troubles.push(why.clone()),
        Ok(survey) => {
            troubles.extend(survey.problems.iter().cloned());
            let known: BTreeSet<String> = servers
                .iter()
                .filter_map(|s| Some(s.address?.to_string()))
                .collect();
            let strangers: Vec<&str> = survey
                .servers
                .iter()
                .filter(|a| !known.contains(*a))
                .map(String::as_str)
                .collect();
            if !strangers.is_empty() && servers.iter().all(|s| s.address.is_some()) {
                troubles.push(format!(
                    "the cluster has servers that are not in cluster.yaml: {}",
                    strangers.join(", ")
                ));
            }
            let name = holders.first().map_or("one server", |n| servers[*n].name);
            let quorum = Quorum {
                voters: survey.voters,
                healthy: survey.healthy,
            };
            troubles.extend(
                quorum
                    .survives(name)
                    .err()
                    .filter(|_| survey.voters > 0)
                    .map(|e| e.what),
            );
        }
    }
    match holders.first() {
        Some(holder) if troubles.is_empty() => Ok(*holder),
        _ => Err(troubles),
    }
}

/// Error where the cluster is not whole and nothing has been done yet.
pub fn refuse_drill(troubles: &[String]) -> Error {
    Error::refused(format!(
        "cannot inject a fault because the cluster is unhealthy:\n  {}",
        troubles.join("\n  ")
    ))
    .hint("run `smartup doctor -f FILE` to find the cause")
}

#[cfg(test)]
mod tests {

    use super::*;

    fn servers(looked: &[HostHealth]) -> Vec<ServerHealth<'_>> {
        let names = ["h1", "h2", "h3"];
        (1..)
            .zip(looked)
            .map(|(n, l)| ServerHealth {
                name: names[usize::from(n) - 1],
                address: Some(IpAddr::from([10, 0, 0, n])),
                looked: Ok(l),
            })
            .collect()
    }

    fn looked(holder: usize) -> Vec<HostHealth> {
        (0..3)
            .map(|n| HostHealth {
                holds: n == holder,
                problems: Vec::new(),
            })
            .collect()
    }

    fn good() -> ClusterSurvey {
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
    fn a_whole_cluster_has_one_holder() {
        assert_eq!(find_holder(&servers(&looked(1)), &Ok(good()), None), Ok(1));
    }

    #[test]
    fn a_fixed_target_needs_no_vip_but_a_healthy_cluster() {
        let mut health = vec![HostHealth::default(); 3];
        assert!(find_holder(&servers(&health), &Ok(good()), None).is_err());
        assert_eq!(find_holder(&servers(&health), &Ok(good()), Some(1)), Ok(1));
        health[2].problems.push("k3s is inactive".into());
        assert!(find_holder(&servers(&health), &Ok(good()), Some(1)).is_err());
    }

    #[test]
    fn everything_that_is_wrong_is_said() {
        let mut l = looked(0);
        l[1].holds = true;
        l[2].problems.push("keepalived.service is inactive".into());
        let survey = ClusterSurvey {
            problems: vec!["node h4 is not Ready".into()],
            healthy: 2,
            servers: vec!["10.0.0.1".into(), "10.0.0.9".into()],
            ..good()
        };
        let said = find_holder(&servers(&l), &Ok(survey), None).unwrap_err();
        insta::assert_snapshot!(refuse_drill(&said).what, @"
        cannot inject a fault because the cluster is unhealthy:
          h3: keepalived.service is inactive
          split brain: 2 servers hold the VIP (h1, h2)
          node h4 is not Ready
          the cluster has servers that are not in cluster.yaml: 10.0.0.9
          etcd would lose quorum without h1 (3 members, 2 healthy, 2 required)
        ");
    }

    #[test]
    fn what_is_not_known_is_not_whole() {
        let l = looked(0);
        let mut servers = servers(&l);
        servers[2].looked = Err("cannot be reached".into());
        assert_eq!(
            find_holder(&servers, &Ok(good()), None),
            Err(vec!["h3: cannot be reached".to_owned()])
        );
        servers.truncate(2);
        assert!(find_holder(&servers, &Err("no server is reachable".into()), None).is_err());
    }

    #[test]
    fn the_loss_must_be_bearable() {
        let l: Vec<HostHealth> = looked(0).into_iter().take(2).collect();
        let survey = ClusterSurvey {
            voters: 2,
            healthy: 2,
            servers: vec!["10.0.0.1".into(), "10.0.0.2".into()],
            ..good()
        };
        let said = find_holder(&servers(&l), &Ok(survey), None).unwrap_err();
        assert_eq!(
            said,
            ["etcd would lose quorum without h1 (2 members, 2 healthy, 2 required)"]
        );
    }
}
