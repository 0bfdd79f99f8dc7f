//! Upgrades of k3s.

use std::time::Duration;

use cluster::hosts::deployment::Goal;
use cluster::hosts::set::HostSet;
use cluster::restore::snapshot_restore::SnapshotRestore;
use cluster::upgrade::cluster_upgrade::ClusterUpgrade;
use cluster::upgrade::upgrade_releases::OfferedReleases;
use integration_simulation::{
    A1, DATA, K3S_VERSION, Layer, NAMES, NODES, PROGRESS, S1, S2, S3, SERVERS, State, Sweep,
    WORKSTATION, World, k3s_binary,
};
use k3s::paths::DEFAULT_BINARY;
use system::{ErrorKind, ErrorReason, Result, RunMode};

pub(crate) const NEXT_MINOR: &str = "v1.37.1+k3s1";

pub(crate) fn cluster_with(version: &str) -> World {
    let world = World::cluster();
    world
        .workstation()
        .write_executable("k3s", k3s_binary(version));
    world
}

pub(crate) async fn upgrade(world: &World) -> Result<()> {
    let hosts = world.deployment(Goal::Hosts)?;
    upgrade_on(&hosts, OfferedReleases::of_config(&hosts).await?).await
}

pub(crate) async fn upgrade_on(hosts: &dyn HostSet, releases: OfferedReleases) -> Result<()> {
    let upgrade = ClusterUpgrade {
        dry_run: hosts.is_dry_run(),
        drain: true,
        health_checks: true,
        timeout: None,
        parallel_drains: 1,
        progress: PROGRESS,
    };

    let report = Box::pin(upgrade.run(hosts, releases, |_| true)).await?;
    report.into_result().map(drop)
}

/// Checks that the cluster is healthy, runs `version`, and has no unfinished upgrade.
pub(crate) fn check_version(state: &State, version: &str) -> Result<(), String> {
    state.check_healthy(&NODES)?;

    for host in NODES {
        let name = NAMES[host];
        let running = &state.hosts[host].k3s.as_ref().unwrap().version;
        if running != version || state.k3s_version_of(host, DEFAULT_BINARY).unwrap() != version {
            return Err(format!("{name} does not have k3s {version}"));
        }
        if state.hosts[host]
            .disk
            .exists(system::backup_path("k3s-before-upgrade"))
        {
            return Err(format!("the upgrade of {name} is unfinished"));
        }
        if SERVERS.contains(&host) && !state.is_unit_active(host, "keepalived.service") {
            return Err(format!("keepalived is stopped on {name}"));
        }
    }
    Ok(())
}

#[test]
fn sweep_upgrade() {
    Sweep::new("upgrade", &cluster_with(NEXT_MINOR), upgrade)
        .goal(|state| check_version(state, NEXT_MINOR))
        .run(10);
}

#[test]
fn sweep_upgrade_with_a_server_down() {
    let world = cluster_with(NEXT_MINOR);
    world.power_off(S3);
    world.wait(60);

    Sweep::new("upgrade, one server down", &world, upgrade)
        .goal(|state| check_version(state, NEXT_MINOR))
        .run(50);
}

/// All hosts are reachable, so only the quorum check protects the running servers.
#[test]
fn sweep_upgrade_with_k3s_stopped_on_a_server() {
    let version = "v1.36.4+k3s1";
    let world = cluster_with(version);
    world.execute(S3, "systemctl stop k3s-server").unwrap();
    world.wait(60);

    Sweep::new("upgrade, k3s stopped", &world, upgrade)
        .goal(|state| check_version(state, version))
        .remedy(|world, _| world.execute(S3, "systemctl start k3s-server").unwrap())
        .run(50);
}

/// Upgrades s2 with `--local --k3s-binary`.
async fn upgrade_locally(world: &World) -> Result<()> {
    let binary = world.workstation().path("k3s");
    let releases = OfferedReleases::of_path(&world.machine(WORKSTATION), &binary).await?;
    upgrade_on(&world.local(S2).await?, releases).await
}

#[test]
fn the_upgrade_of_a_stopped_server_names_its_etcd_member() {
    let world = cluster_with(NEXT_MINOR);
    world.execute(S2, "systemctl stop k3s-server").unwrap();
    world.wait(60);

    let error = world.run(upgrade_locally).unwrap_err();

    assert!(error.chain().contains("etcd version of s2-"), "{error}");
    assert!(error.hint.is_some());
    world.assert_safe();
}

#[test]
fn sweep_local_upgrade_with_a_server_down() {
    let world = cluster_with(NEXT_MINOR);
    world.power_off(S3);
    world.wait(60);

    Sweep::new("local upgrade, one server down", &world, upgrade_locally)
        .goal(|state| {
            state.check_healthy(&NODES)?;
            let version = &state.hosts[S2].k3s.as_ref().unwrap().version;
            if version == NEXT_MINOR {
                Ok(())
            } else {
                Err(format!("s2 runs {version}"))
            }
        })
        .run(40);
}

#[test]
fn apply_installs_the_images_before_the_new_k3s_and_keeps_the_old_images() {
    let world = World::cluster();
    let has_archive = |content: &str| {
        let disk = world.disk(S2);
        let files = disk.list(format!("{DATA}/agent/images"));
        files
            .iter()
            .any(|file| disk.read(file).as_deref() == Some(content))
    };
    world.workstation().write("images.tar", "old");
    world.edit_config(|yaml| format!("{yaml}images: [./images.tar]\n"));
    world.run(World::apply).unwrap();

    world.workstation().write("images.tar", "new");
    world
        .workstation()
        .write_executable("k3s", k3s_binary(NEXT_MINOR));
    world.interrupt_at(S2, Layer::File, "write /usr/local/bin/");
    world.run(World::apply).unwrap_err();
    assert!(has_archive("new") && has_archive("old"));

    world.wait(60);
    world.run(World::apply).unwrap();
    check_version(&world.state(), NEXT_MINOR).unwrap();
    assert!(has_archive("new") && !has_archive("old"));
}

#[test]
fn an_unsupported_version_is_not_installed_but_is_upgraded() {
    const IGNORE: &str = "ignore: [k3s-version]\n";
    const OLDEST: &str = "v1.34.3+k3s1";
    let world = World::empty();
    let offer = |version| {
        world
            .workstation()
            .write_executable("k3s", k3s_binary(version));
    };

    offer("v1.33.9+k3s1");
    let error = world.run(World::apply).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{error}");
    assert!(world.state().clusters.is_empty());

    world.edit_config(|yaml| format!("{IGNORE}{yaml}"));
    world.run(World::apply).unwrap();
    world.edit_config(|yaml| yaml.replace(IGNORE, ""));
    world.wait(60);

    offer(OLDEST);
    world.run(World::apply).unwrap();
    check_version(&world.state(), OLDEST).unwrap();
}

#[test]
fn apply_does_not_replace_k3s_if_a_version_is_unknown() {
    for version in ["v1.35.1+k3s1", NEXT_MINOR] {
        for (host, command) in [
            (WORKSTATION, "k3s"),
            (S2, DEFAULT_BINARY),
            (A1, DEFAULT_BINARY),
        ] {
            let world = cluster_with(version);
            world.fail(host, Layer::Command, &format!("{command} --version"));

            world.run(World::apply).unwrap_err();
            check_version(&world.state(), K3S_VERSION).unwrap();
        }
    }
}

#[test]
fn an_upgrade_changes_no_host_without_the_lease() {
    let lease = "GET /apis/coordination.k8s.io/v1/namespaces/kube-system";
    let world = cluster_with(NEXT_MINOR);
    for server in SERVERS {
        world.fail(server, Layer::Api, lease);
    }

    world.run(upgrade).unwrap_err();
    check_version(&world.state(), K3S_VERSION).unwrap();
}

#[test]
fn a_node_that_does_not_become_ready_is_rolled_back() {
    let world = cluster_with(NEXT_MINOR);
    world.state().crashing_version = Some(NEXT_MINOR.into());

    let error = world.run(upgrade).unwrap_err();

    assert!(error.is(ErrorReason::RolledBack), "{error}");
    check_version(&world.state(), K3S_VERSION).unwrap();
    world.assert_safe();
}

/// Follows "Downgrade after a successful upgrade" in the upgrade guide.
#[test]
fn a_cluster_is_downgraded_with_the_snapshot_that_the_upgrade_names() {
    let world = cluster_with(NEXT_MINOR);
    world.run(upgrade).unwrap();

    let output = world.output();
    let (_, named) = output.split_once("Snapshot for a downgrade: ").unwrap();
    let (snapshot, rest) = named.split_once(" on ").unwrap();
    // The checks report the same step before the upgrade starts.
    let first = output
        .lines()
        .filter(|line| line.contains(": etcd snapshot: save"))
        .nth_back(SERVERS.len() - 1);
    assert_eq!(rest.lines().next(), first.unwrap().split(':').next());

    let previous = k3s_binary(K3S_VERSION);
    world.workstation().write_executable("k3s", &previous);
    for host in NODES {
        world.disk(host).write_executable(DEFAULT_BINARY, &previous);
    }
    let restore = SnapshotRestore {
        snapshot: snapshot.to_owned(),
        identity: None,
        without: Vec::new(),
        allow_other_cluster: false,
        confirmed: true,
        timeout: Duration::from_secs(60),
        progress: PROGRESS,
    };
    let restored = world.run(async |world| {
        let hosts = world.hosts()?;
        Box::pin(restore.run(&hosts, None)).await
    });
    restored.unwrap();

    check_version(&world.state(), K3S_VERSION).unwrap();
}

#[test]
fn a_failed_upgrade_names_a_snapshot_of_an_upgraded_server() {
    let world = cluster_with(NEXT_MINOR);
    let last = world.state().vip_holder().unwrap();
    let outdated = format!("upgrade-to-v1.37.1-k3s1-{}-1600000000", NAMES[last]);
    world
        .disk(last)
        .write(format!("{DATA}/server/db/snapshots/{outdated}"), "");

    // The second run upgrades no host.
    for runs in 1..=2 {
        world.fail(last, Layer::File, "write /usr/local/bin/");
        world.run(upgrade).unwrap_err();

        let output = world.output();
        assert_eq!(output.matches("Snapshot for a downgrade").count(), runs);
        assert!(!output.contains(&outdated), "{output}");
    }
}

/// The etcd config of the first server names no other member that could provide the member list.
#[test]
fn a_first_server_that_hangs_is_rolled_back() {
    let world = cluster_with(NEXT_MINOR);
    world.state().hanging_version = Some(NEXT_MINOR.into());

    let result = world.run(async |world| {
        let binary = world.workstation().path("k3s");
        let releases = OfferedReleases::of_path(&world.machine(WORKSTATION), &binary).await?;
        upgrade_on(&world.local(S1).await?, releases).await
    });

    assert!(result.unwrap_err().is(ErrorReason::RolledBack));
    check_version(&world.state(), K3S_VERSION).unwrap();
    world.assert_safe();
}

#[test]
fn a_plan_of_an_upgrade_changes_nothing() {
    let plan = async |world: &World| {
        world
            .deploy(Goal::Cluster { prune: false }, RunMode::DryRun)
            .await
    };

    assert_eq!(cluster_with(NEXT_MINOR).changes_of(plan), [""; 0]);
}

#[test]
fn a_downgrade_or_a_skipped_minor_version_changes_no_host() {
    for version in ["v1.36.1+k3s1", "v1.38.0+k3s1"] {
        let world = cluster_with(version);

        for result in [world.run(upgrade), world.run(World::apply)] {
            let error = result.unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{version}: {error}");
        }
        check_version(&world.state(), K3S_VERSION).unwrap();
    }
}

#[test]
fn apply_keeps_a_newer_release_that_the_operator_has_installed() {
    let world = cluster_with("v1.36.1+k3s1");
    let at = "2026-11-03T01:00:00Z";
    let package = K3S_VERSION.replace('v', "k3s=");
    let record = serde_json::json!({
        "state": "Unfinished", "transaction": "0123456789abcdef", "startedAt": at,
        "changes": [{ "to": package, "outcome": "Installed", "at": at }],
    });
    for host in NODES {
        let path = "/var/log/smartup/updates/0123456789abcdef.json";
        world.disk(host).write(path, record.to_string());
    }

    world.run(World::apply).unwrap();
    check_version(&world.state(), K3S_VERSION).unwrap();
}

#[test]
fn an_upgrade_across_two_minor_versions_resumes_after_a_kill() {
    let target = "v1.38.0+k3s1";
    let world = World::cluster();
    for version in [NEXT_MINOR, target] {
        let path = format!("releases/k3s-{version}");
        world
            .workstation()
            .write_executable(path, k3s_binary(version));
    }
    let upgrade_to_newest = async |w: &World| {
        let directory = w.workstation().path("releases");
        let releases = OfferedReleases::of_path(&w.machine(WORKSTATION), &directory).await?;
        upgrade_on(&w.deployment(Goal::Hosts)?, releases).await
    };

    // The agent nodes skip the intermediate release, so the servers already run the target.
    world.interrupt_at(A1, Layer::File, "write /usr/local/bin/");
    world.run(upgrade_to_newest).unwrap_err();
    let versions = [S1, A1].map(|host| world.state().k3s_version_of(host, DEFAULT_BINARY).unwrap());
    assert_eq!(versions, [target, K3S_VERSION]);

    world.wait(60);
    world.run(upgrade_to_newest).unwrap();
    check_version(&world.state(), target).unwrap();
    world.assert_safe();
}

#[test]
fn an_intermediate_release_skips_a_server_that_is_ahead() {
    let world = World::empty();
    let offer = |path: &str, version: &str| {
        world
            .workstation()
            .write_executable(path, k3s_binary(version));
    };
    offer("k3s", "v1.36.1+k3s1");
    world.run(World::apply).unwrap();
    world.wait(60);
    offer("k3s", NEXT_MINOR);
    world.run(upgrade_locally).unwrap();
    world.wait(60);

    offer("releases/step", K3S_VERSION);
    offer("releases/target", NEXT_MINOR);
    let upgrade_to_newest = async |w: &World| {
        let directory = w.workstation().path("releases");
        let releases = OfferedReleases::of_path(&w.machine(WORKSTATION), &directory).await?;
        upgrade_on(&w.deployment(Goal::Hosts)?, releases).await
    };
    world.run(upgrade_to_newest).unwrap();

    check_version(&world.state(), NEXT_MINOR).unwrap();
}
