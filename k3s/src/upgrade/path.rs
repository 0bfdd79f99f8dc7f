//! Plans the intermediate releases of a cluster upgrade. All servers run each release in the path.
//! No minor version is skipped, and etcd requires certain patch releases. This module does no I/O.

use config::{K3sVersion, Role, shorten_list};
use system::{Error, Result};

use crate::upgrade::skew::{RunningNode, may_keep_agent, needed_before};

/// One step of an upgrade path. All servers change to the release, and the agent nodes follow in
/// the same step or in a later step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeLeg {
    /// The k3s release that the servers run after this step of the upgrade path.
    pub version: K3sVersion,
    /// True if the agent nodes are also upgraded in this step. If false, the agent nodes stay
    /// within the supported version skew, so their pods are evicted less often.
    pub agents: bool,
}

/// Plans the upgrade path from the current node versions to `target`. For each intermediate minor
/// version, the path uses the newest release in `available`. After a partial upgrade, the function
/// returns the remaining steps.
///
/// # Errors
/// Returns `Refused` if a required release is not available.
pub fn plan_upgrade_path(
    nodes: &[RunningNode],
    target: &K3sVersion,
    available: &[K3sVersion],
) -> Result<Vec<UpgradeLeg>> {
    let mut agent = oldest_version(nodes, Role::Agent).cloned();
    let mut server = oldest_version(nodes, Role::Server)
        .ok_or_else(|| Error::failed("the cluster has no server nodes"))?
        .clone();
    let mut path: Vec<UpgradeLeg> = Vec::new();

    while server < *target {
        let next = next_release(&server, target, available)?;
        if let Some(old) = agent.take_if(|old| !may_keep_agent(&next, old)) {
            // The agent nodes must catch up first, or the next release would exceed the version
            // skew.
            if path.is_empty() {
                path.push(UpgradeLeg {
                    version: newest_of(server.minor(), available)
                        .filter(|newest| **newest >= server)
                        .ok_or_else(|| {
                            missing_release_error(
                                &server,
                                "to upgrade the agent nodes from",
                                &old,
                                available,
                            )
                        })?
                        .clone(),
                    agents: false,
                });
            }
            if let Some(leg) = path.last_mut() {
                leg.agents = true;
                server = leg.version.clone();
                agent = Some(server.clone());
            }
            continue;
        }

        path.push(UpgradeLeg {
            version: next.clone(),
            agents: false,
        });
        server = next;
    }

    match path.last_mut() {
        Some(last) => last.agents = true,
        None => path.push(UpgradeLeg {
            version: target.clone(),
            agents: true,
        }),
    }
    Ok(path)
}

fn oldest_version(nodes: &[RunningNode], role: Role) -> Option<&K3sVersion> {
    nodes
        .iter()
        .filter(|n| n.role == role)
        .map(|n| &n.version)
        .min()
}

/// Returns the release that follows `current` on the path to `target`.
fn next_release(
    current: &K3sVersion,
    target: &K3sVersion,
    available: &[K3sVersion],
) -> Result<K3sVersion> {
    if current.minor() == target.minor() {
        return Ok(target.clone());
    }

    let (major, minor) = current.minor();
    let next = (major, minor + 1);
    // The last patch releases of a minor version prepare etcd for the next minor version.
    if let Some(needed) = needed_before(next.1).filter(|needed| current < needed) {
        return newest_of(current.minor(), available)
            .filter(|newest| *newest >= &needed)
            .cloned()
            .ok_or_else(|| {
                missing_release_error(
                    current,
                    "to bring the servers to at least",
                    &needed,
                    available,
                )
            });
    }

    if next == target.minor() {
        return Ok(target.clone());
    }
    newest_of(next, available).cloned().ok_or_else(|| {
        let description = format!("no k3s v{}.{} release is available", next.0, next.1);
        unavailable_error(&description, available)
    })
}

fn newest_of(minor: (u64, u64), available: &[K3sVersion]) -> Option<&K3sVersion> {
    available.iter().filter(|v| v.minor() == minor).max()
}

fn missing_release_error(
    current: &K3sVersion,
    purpose: &str,
    other: &K3sVersion,
    available: &[K3sVersion],
) -> Error {
    let (major, minor) = current.minor();
    let description = format!("no k3s v{major}.{minor} release is available {purpose} {other}");
    unavailable_error(&description, available)
}

fn unavailable_error(description: &str, available: &[K3sVersion]) -> Error {
    let names: Vec<String> = available.iter().map(ToString::to_string).collect();
    Error::refused(format!(
        "cannot plan the upgrade: {description} (available releases: {})",
        shorten_list(&names, 8, ", ")
    ))
    .hint(
        "pass --k3s-binary with a directory that contains a k3s binary for each intermediate \
         minor version",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::upgrade::skew::{may_change_agent, may_change_server};

    fn v(text: &str) -> K3sVersion {
        text.parse().unwrap()
    }

    fn node(name: &str, role: Role, version: &K3sVersion) -> RunningNode {
        RunningNode {
            name: name.into(),
            role,
            version: version.clone(),
        }
    }

    fn releases() -> Vec<K3sVersion> {
        [
            "v1.33.5+k3s1",
            "v1.33.9+k3s1",
            "v1.34.9+k3s1",
            "v1.35.6+k3s1",
            "v1.36.5+k3s1",
            "v1.37.1+k3s1",
        ]
        .map(v)
        .to_vec()
    }

    /// Returns the upgrade path as text. `*` marks a step that also upgrades the agent nodes.
    fn path(server: &str, agent: &str, target: &str) -> String {
        let nodes = [
            node("h1", Role::Server, &v(server)),
            node("h2", Role::Agent, &v(agent)),
        ];
        match plan_upgrade_path(&nodes, &v(target), &releases()) {
            Ok(path) => {
                let leg =
                    |l: &UpgradeLeg| format!("{}{}", l.version, if l.agents { "*" } else { "" });
                path.iter().map(leg).collect::<Vec<_>>().join(" ")
            }
            Err(e) => e.message,
        }
    }

    #[test]
    fn skips_no_minor_version_and_upgrades_agents_only_when_required() {
        let of = |server, agent| path(server, agent, "v1.37.1+k3s1");
        insta::assert_snapshot!(of("v1.33.2+k3s1", "v1.33.2+k3s1"), @"v1.33.9+k3s1 v1.34.9+k3s1 v1.35.6+k3s1 v1.36.5+k3s1* v1.37.1+k3s1*");
        insta::assert_snapshot!(of("v1.33.9+k3s1", "v1.33.9+k3s1"), @"v1.34.9+k3s1 v1.35.6+k3s1 v1.36.5+k3s1* v1.37.1+k3s1*");
        insta::assert_snapshot!(of("v1.34.9+k3s1", "v1.34.1+k3s1"), @"v1.35.6+k3s1 v1.36.5+k3s1 v1.37.1+k3s1*");
        // Outdated agent nodes are upgraded first.
        insta::assert_snapshot!(of("v1.36.5+k3s1", "v1.33.9+k3s1"), @"v1.36.5+k3s1* v1.37.1+k3s1*");
        insta::assert_snapshot!(of("v1.37.1+k3s1", "v1.36.5+k3s1"), @"v1.37.1+k3s1*");
        insta::assert_snapshot!(of("v1.31.1+k3s1", "v1.31.1+k3s1"), @"cannot plan the upgrade: no k3s v1.32 release is available (available releases: v1.33.5+k3s1, v1.33.9+k3s1, v1.34.9+k3s1, v1.35.6+k3s1, v1.36.5+k3s1, v1.37.1+k3s1)");
        insta::assert_snapshot!(path("v1.36.1+k3s1", "v1.36.1+k3s1", "v1.36.5+k3s1"), @"v1.36.5+k3s1*");
    }

    proptest! {
        /// Every step of every path follows the version skew rules, and all nodes reach the target.
        #[test]
        fn every_leg_follows_the_skew_rules(servers in prop::collection::vec(0_usize..6, 1..4), agents in prop::collection::vec(0_usize..6, 0..3), target in 0_usize..6) {
            let all = releases();
            let lowest = servers.iter().copied().min().unwrap_or(0);
            // Servers are at most one minor version apart, and agent nodes are never newer than
            // servers.
            let mut nodes: Vec<RunningNode> = servers.iter().enumerate().map(|(n, at)| {
                let at = all.iter().rposition(|v| v.minor().1 <= all[lowest].minor().1 + 1).unwrap_or(lowest).min(*at);
                node(&format!("s{n}"), Role::Server, &all[at])
            }).collect();
            nodes.extend(agents.iter().enumerate().map(|(n, at)| node(&format!("a{n}"), Role::Agent, &all[(*at).min(lowest)])));
            let newest = nodes.iter().map(|n| n.version.clone()).max().unwrap();
            let target = all[target].clone().max(newest.clone());
            prop_assume!(nodes.iter().all(|n| may_keep_agent(&newest, &n.version)));
            for leg in plan_upgrade_path(&nodes, &target, &all).unwrap() {
                for n in 0..nodes.len() {
                    let current = nodes[n].clone();
                    if current.version >= leg.version || (current.role == Role::Agent && !leg.agents) {
                        continue;
                    }
                    match current.role {
                        Role::Server => may_change_server(&current.name, &leg.version, &nodes),
                        Role::Agent => may_change_agent(&current.name, &current.version, &leg.version, Some(&leg.version)),
                    }.unwrap();
                    nodes[n].version = leg.version.clone();
                }
            }
            prop_assert!(nodes.iter().all(|n| n.version == target));
        }
    }
}
