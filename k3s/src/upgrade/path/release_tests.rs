//! Checks the upgrade paths between the real releases of k3s against the requirements of etcd.

use std::collections::BTreeMap;

use serde_json::json;

use super::*;
use crate::upgrade::release_channels::ReleaseChannels;
use crate::upgrade::skew::tests::member;
use crate::upgrade::skew::{may_change_etcd, may_change_server, parse_etcd_version};

/// The etcd version of each k3s release.
type Releases = BTreeMap<K3sVersion, &'static str>;

fn releases() -> Releases {
    include_str!("../../../testdata/releases.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| line.split_once(' ').unwrap())
        .map(|(k3s, etcd)| (k3s.parse().unwrap(), etcd))
        .collect()
}

/// Returns the releases that the official channels offer to an upgrade.
fn offered(releases: &Releases) -> Vec<K3sVersion> {
    let newest: BTreeMap<u64, &K3sVersion> = releases
        .keys()
        .map(|release| (release.minor_number(), release))
        .collect();
    let data: Vec<_> = newest
        .iter()
        .map(|(minor, latest)| json!({ "id": format!("v1.{minor}"), "latest": latest }))
        .collect();

    let channels: ReleaseChannels = serde_json::from_value(json!({ "data": data })).unwrap();
    let steps = channels.upgrade_steps();
    steps.iter().map(|step| step.version().clone()).collect()
}

fn servers(versions: &[&K3sVersion]) -> Vec<RunningNode> {
    let server = |(index, version): (usize, &&K3sVersion)| RunningNode {
        name: format!("s{index}"),
        role: Role::Server,
        version: (*version).clone(),
    };
    versions.iter().enumerate().map(server).collect()
}

/// Returns true if etcd supports the upgrade of a member to `to` while a member runs `running`.
fn is_safe(running: &str, to: &str) -> bool {
    let minimum = match parse_etcd_version(to).unwrap() {
        [3, 5, _] => [3, 5, 0],
        [3, 6, _] => [3, 5, 26],
        [3, 7, _] => [3, 6, 11],
        _ => panic!("add the requirement of etcd {to}"),
    };
    parse_etcd_version(running).unwrap() >= minimum
}

/// Upgrades one server at a time, and checks each change.
fn follow_path(
    releases: &Releases,
    offered: &[K3sVersion],
    start: &[&K3sVersion],
    target: &K3sVersion,
) {
    let mut nodes = servers(start);
    let available = [offered, std::slice::from_ref(target)].concat();

    for leg in plan_upgrade_path(&nodes, target, &available).unwrap() {
        let to = &leg.version;
        for server in nodes.clone() {
            if server.version == *to || leg.skipped_nodes.contains(&server.name) {
                continue;
            }

            may_change_server(&server.name, to, &nodes).unwrap();
            for node in &mut nodes {
                let running = releases[&node.version];
                assert!(
                    is_safe(running, releases[to]),
                    "{start:?} to {target}: {to}"
                );
                if node.name == server.name {
                    node.version = to.clone();
                }
            }
        }
    }
    assert!(nodes.iter().all(|node| node.version == *target));
}

#[test]
fn every_release_has_a_safe_path_to_every_later_release() {
    let releases = releases();
    let offered = offered(&releases);

    for start in releases.keys() {
        for target in releases.keys().filter(|target| *target > start) {
            follow_path(&releases, &offered, &[start], target);
        }
    }
}

#[test]
fn servers_with_different_releases_have_a_safe_path() {
    let releases = releases();
    let offered = offered(&releases);
    let target = releases.keys().next_back().unwrap();

    for old in releases.keys() {
        let is_in_skew =
            |new: &&K3sVersion| *new > old && new.minor_number() <= old.minor_number() + 1;
        for new in releases.keys().filter(is_in_skew) {
            follow_path(&releases, &offered, &[new, old], target);
        }
    }
}

#[test]
fn a_host_refuses_exactly_the_upgrades_that_etcd_does_not_support() {
    let releases = releases();

    for running in releases.values() {
        let members = [member("s0", Some(*running))];
        for (to, etcd) in &releases {
            assert_eq!(
                may_change_etcd(to, &members).is_ok(),
                is_safe(running, etcd),
                "{running} to {to}"
            );
        }
    }
}

#[test]
fn a_path_has_an_additional_step_only_if_etcd_needs_the_step() {
    let offered = offered(&releases());
    let target: K3sVersion = "v1.33.13+k3s2".parse().unwrap();
    let plan = |start: &str, available: &[K3sVersion]| {
        let start: K3sVersion = start.parse().unwrap();
        plan_upgrade_path(&servers(&[&start]), &target, available)
    };

    for (start, first) in [
        ("v1.32.11+k3s1", "v1.32.13+k3s1"),
        ("v1.32.11+k3s3", "v1.33.13+k3s2"),
        ("v1.33.7+k3s1", "v1.33.10+k3s1"),
        ("v1.33.7+k3s3", "v1.33.13+k3s2"),
    ] {
        assert_eq!(plan(start, &offered).unwrap()[0].version.as_str(), first);
    }

    let refusal = plan("v1.33.5+k3s1", std::slice::from_ref(&target)).unwrap_err();
    assert_eq!(refusal.kind, system::ErrorKind::Refused);
    assert!(refusal.message.contains("v1.33.10+k3s1"), "{refusal}");
}
