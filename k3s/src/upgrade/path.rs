//! Plans the intermediate releases of a cluster upgrade. All servers run each release in the path.
//! No minor version is skipped, and etcd requires certain patch releases. This module does no I/O.

use std::cmp::Reverse;

use config::{K3sVersion, Role, shorten_list};
use system::{Error, Result};

use crate::upgrade::etcd_rules::EtcdRule;
use crate::upgrade::skew::{RunningNode, may_keep_agent};

/// One step of an upgrade path. All servers change to the release, and the agent nodes follow in
/// the same step or in a later step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeLeg {
    /// The k3s release that the servers run after this step of the upgrade path.
    pub version: K3sVersion,
    /// True if the agent nodes are also upgraded in this step. If false, the agent nodes stay
    /// within the supported version skew, so their pods are evicted less often.
    pub agents: bool,
    /// The names of the nodes that already run a later release of the path.
    pub skipped_nodes: Vec<String>,
}

/// Plans the upgrade path from the current node versions to `target`. For each intermediate minor
/// version, the path uses the newest release in `available`. A release that prepares etcd precedes
/// each new minor version of etcd. After a partial upgrade, the function returns the remaining steps.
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
    let leg_to = |version: &K3sVersion, agents: bool| UpgradeLeg {
        version: version.clone(),
        agents,
        skipped_nodes: nodes
            .iter()
            .filter(|node| node.version > *version && node.version <= *target)
            .map(|node| node.name.clone())
            .collect(),
    };

    while server < *target {
        let wanted = next_release(&server, target, available)?;
        let next = prepare_etcd(nodes, &server, wanted, available)?;
        if let Some(old) = agent.take_if(|old| !may_keep_agent(next, old)) {
            // The agent nodes must catch up first, or the next release would exceed the version
            // skew.
            if path.is_empty() {
                let newest = newest_of(server.minor(), available)
                    .filter(|newest| **newest >= server)
                    .ok_or_else(|| no_release_for_agents_error(&server, &old, available))?;
                let version = prepare_etcd(nodes, &server, newest, available)?;
                path.push(leg_to(version, false));
            }
            if let Some(leg) = path.last_mut() {
                leg.agents = true;
                server = leg.version.clone();
                agent = Some(server.clone());
            }
            continue;
        }

        path.push(leg_to(next, false));
        server = next.clone();
    }

    match path.last_mut() {
        Some(last) => last.agents = true,
        None => path.push(leg_to(target, true)),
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

/// Returns the release that follows `current` on the path to `target`, regardless of etcd.
fn next_release<'a>(
    current: &K3sVersion,
    target: &'a K3sVersion,
    available: &'a [K3sVersion],
) -> Result<&'a K3sVersion> {
    let (major, minor) = current.minor();
    let next = (major, minor + 1);
    if [current.minor(), next].contains(&target.minor()) {
        return Ok(target);
    }

    newest_of(next, available).ok_or_else(|| {
        let description = format!("no k3s v{}.{} release is available", next.0, next.1);
        unavailable_error(&description, available)
    })
}

/// Returns `wanted` if the etcd of all servers allows that release. Otherwise, returns the release
/// that prepares etcd. The earlier steps have upgraded all servers to at least `reached`.
fn prepare_etcd<'a>(
    nodes: &[RunningNode],
    reached: &K3sVersion,
    wanted: &'a K3sVersion,
    available: &'a [K3sVersion],
) -> Result<&'a K3sVersion> {
    let Some(rule) = EtcdRule::of_target(wanted) else {
        return Ok(wanted);
    };
    // A server with a newer k3s can have an older etcd.
    let unprepared = nodes
        .iter()
        .filter(|node| node.role == Role::Server)
        .map(|node| Ord::max(&node.version, reached))
        .filter(|version| !rule.is_met_by(version))
        .max();
    let Some(unprepared) = unprepared else {
        return Ok(wanted);
    };

    available
        .iter()
        .filter(|step| *step > unprepared && rule.is_met_by(step) && !rule.applies_to(step))
        // A patch upgrade needs no drain.
        .min_by_key(|step| (step.minor(), Reverse(*step)))
        .ok_or_else(|| {
            let step = rule.recommended_step;
            let description = format!(
                "the etcd of k3s {unprepared} is too old for k3s {wanted}, and the intermediate \
                 release {step} is not available"
            );
            unavailable_error(&description, available).hint(format!(
                "upgrade to {step} first, or add that release to the directory of --k3s-binary"
            ))
        })
}

fn newest_of(minor: (u64, u64), available: &[K3sVersion]) -> Option<&K3sVersion> {
    available.iter().filter(|v| v.minor() == minor).max()
}

fn no_release_for_agents_error(
    server: &K3sVersion,
    agent: &K3sVersion,
    available: &[K3sVersion],
) -> Error {
    let (major, minor) = server.minor();
    let description = format!(
        "no k3s v{major}.{minor} release is available to upgrade the agent nodes from {agent}"
    );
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
mod release_tests;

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
