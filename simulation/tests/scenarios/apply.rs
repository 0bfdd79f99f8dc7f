//! `smartup apply`: a new cluster, a configuration change, and an additional server.

use std::collections::BTreeSet;
use std::path::PathBuf;

use control::hosts::deployment::Goal;
use engine::RunMode;
use simulation::{A1, A2, NAMES, NODES, S1, S2, S3, SPARE, State, Sweep, World};

fn is_only_cluster(state: &State) -> Result<(), String> {
    match state.clusters.len() {
        1 => state.check_healthy(&NODES),
        count => Err(format!("{count} clusters exist")),
    }
}

/// Lists the installed files and their settings, without random and measured values.
fn installed_files(state: &State) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    for host in &state.hosts {
        let mut pending = vec![PathBuf::from("/etc"), PathBuf::from("/usr/local")];
        while let Some(path) = pending.pop() {
            pending.extend(host.disk.list(&path));

            let is_generated = path.ends_with("k3s.yaml") || path.ends_with("password");
            let text = host
                .disk
                .read(&path)
                .filter(|_| !is_generated)
                .unwrap_or_default();
            let settings = text
                .lines()
                .filter(|line| !line.trim_start().starts_with('#'));
            let fixed = settings
                .flat_map(|line| line.split([' ', '"']))
                .filter(|word| !word.contains("--etcd-arg"));
            let text: Vec<_> = fixed
                .map(|word| word.split("TOKEN=").next().unwrap_or(word))
                .collect();
            files.insert(format!(
                "{}:{} {}",
                host.name,
                path.display(),
                text.join(" ")
            ));
        }
    }
    files
}

/// Returns a goal that also requires the same files as after a run without a fault.
fn is_new_cluster() -> impl Fn(&State) -> Result<(), String> {
    let expected = installed_files(&World::cluster().state());
    move |state| {
        is_only_cluster(state)?;
        match installed_files(state)
            .symmetric_difference(&expected)
            .next()
        {
            Some(file) => Err(format!("a file differs: {file}")),
            None => Ok(()),
        }
    }
}

fn cluster_with_a_changed_config() -> World {
    let world = World::cluster();
    world.edit_config(|yaml| {
        yaml.replace("k3s:\n", "k3s:\n  config: {kubelet-arg: [max-pods=50]}\n")
    });
    world
}

fn runs_the_changed_config(state: &State) -> Result<(), String> {
    is_only_cluster(state)?;
    for host in NODES {
        let process = state.hosts[host].k3s.as_ref();
        if process.is_none_or(|k3s| k3s.settings.values("kubelet-arg") != ["max-pods=50"]) {
            return Err(format!("{} runs the previous config", NAMES[host]));
        }
    }
    Ok(())
}

#[test]
fn a_second_apply_changes_nothing() {
    let world = World::cluster();
    is_only_cluster(&world.state()).unwrap();

    let mut changes = world.changes_of(World::apply);
    // Every run takes the host lock, and removes any leftover checkpoint.
    changes.retain(|change| !change.contains(" /run") && !change.contains("checkpoint.json"));
    assert_eq!(changes, [""; 0]);
    assert_eq!(world.output(), "");
}

#[test]
fn a_plan_changes_nothing() {
    let world = cluster_with_a_changed_config();
    let changes = world.changes_of(async |w| {
        w.deploy(Goal::Cluster { prune: false }, RunMode::DryRun)
            .await
    });

    assert_eq!(changes, [""; 0]);
    assert!(
        world.output().contains("config.yaml.d"),
        "{}",
        world.output()
    );
}

#[test]
fn a_plan_shows_the_restart_after_a_config_change() {
    let world = cluster_with_a_changed_config();
    world.assert_changes_nothing(async |w| {
        w.deploy(Goal::Cluster { prune: false }, RunMode::DryRun)
            .await
    });

    let output = world.output();
    assert!(
        output.contains("restart k3s-server.service (configuration changed)"),
        "{output}"
    );
    assert!(!output.contains("reload keepalived"), "{output}");
}

#[test]
fn an_omitted_port_selects_the_default() {
    let world = World::cluster();
    let path = "/var/lib/smartup/membership.json";
    let record = world.disk(A1).read(path).unwrap();
    let record = record.replace("\"port\": 9443", "\"port\": 6443");
    world.disk(A1).write(path, record);

    crate::diagnosis::failure(world.run(World::apply), "keep the current value");
}

#[test]
fn a_declined_apply_creates_no_cluster() {
    let world = World::empty();
    world.decline_prompts();

    world.run(World::apply).unwrap_err();
    assert!(world.state().clusters.is_empty());
}

#[test]
fn sweep_new_cluster() {
    Sweep::new("apply, new cluster", &World::empty(), World::apply)
        .goal(is_new_cluster())
        .run(10);
}

#[test]
fn sweep_new_cluster_with_a_server_down() {
    let world = World::empty();
    world.power_off(S3);
    Sweep::new("apply, new cluster, s3 down", &world, World::apply)
        .goal(is_new_cluster())
        .run(20);
}

#[test]
fn sweep_config_change() {
    let world = cluster_with_a_changed_config();
    Sweep::new("apply, config change", &world, World::apply)
        .goal(runs_the_changed_config)
        .run(10);
}

#[test]
fn sweep_config_change_with_a_server_down() {
    let world = cluster_with_a_changed_config();
    world.power_off(S3);
    Sweep::new("apply, config change, s3 down", &world, World::apply)
        .goal(runs_the_changed_config)
        .run(20);
}

#[test]
fn a_server_joins_an_existing_cluster() {
    let world = World::cluster();
    world.edit_config(|yaml| {
        yaml.replace("hosts:\n", "hosts:\n  - {host: 10.79.0.16, role: server}\n")
    });

    world.run(World::apply).unwrap();
    world
        .state()
        .check_healthy(&[S1, S2, S3, A1, A2, SPARE])
        .unwrap();
}
