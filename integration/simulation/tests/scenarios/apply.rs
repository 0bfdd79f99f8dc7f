//! `smartup apply`: a new cluster, a configuration change, and an additional server.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster::hosts::deployment::Goal;
use integration_simulation::{
    A1, A2, HostId, NAMES, NODES, S1, S2, S3, SPARE, State, Sweep, World,
};
use system::RunMode;

use crate::diagnosis::failure;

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
            let text = if is_generated {
                String::new()
            } else {
                host.disk.read(&path).unwrap_or_default()
            };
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
    let record = world
        .disk(A1)
        .read(path)
        .unwrap()
        .replace("\"port\": 9443", "\"port\": 6443");
    world.disk(A1).write(path, record);

    failure(world.run(World::apply), "keep the current value");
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

#[test]
fn an_unreachable_agent_node_does_not_block_a_new_host() {
    let world = World::cluster();
    world.power_off(A1);
    world.edit_config(|yaml| format!("{yaml}  - {{host: 10.79.0.16, role: agent}}\n"));

    failure(world.run(World::apply), "cannot connect to 10.79.0.14");
    assert!(world.state().node("s4").is_some());
}

#[test]
fn five_servers_restart_with_one_server_down_but_not_with_two() {
    let world = World::empty();
    world.edit_config(|yaml| yaml.replace("role: agent", "role: server"));
    world.run(World::apply).unwrap();
    let assert_running_with = |hosts: &[HostId], argument: &str| {
        for &host in hosts {
            assert_eq!(running_values(&world, host, "kubelet-arg"), [argument]);
        }
    };

    world.power_off(A2);
    world.wait(60);
    world.edit_config(|yaml| format!("{yaml}k3sArgs: [--kubelet-arg=max-pods=50]\n"));
    failure(world.run(World::apply), "cannot connect to 10.79.0.15");
    assert_running_with(&[S1, S2, S3, A1], "max-pods=50");

    world.power_off(A1);
    world.wait(60);
    world.edit_config(|yaml| yaml.replace("max-pods=50", "max-pods=60"));
    failure(world.run(World::apply), "5 members, 3 healthy, 3 required");
    assert_running_with(&[S1, S2, S3], "max-pods=50");
    world.assert_safe();
}

fn running_values(world: &World, host: HostId, key: &str) -> Vec<String> {
    let process = world.state().hosts[host].k3s.clone();
    process.unwrap().settings.values(key)
}

#[test]
fn a_server_flag_reaches_only_servers_and_a_misspelled_flag_reaches_no_host() {
    let world = World::cluster();
    let original = world.workstation().read("cluster.yaml").unwrap();
    let valid = format!("{original}k3sArgs: [--disable=traefik]\n");

    world.edit_config(|_| valid.replace(".14,", ".14, k3sArgs: [--disabel=traefik],"));
    failure(world.run(World::apply), "--disabel");
    assert!(running_values(&world, S1, "disable").is_empty());

    world.edit_config(|_| valid);
    world.run(World::apply).unwrap();
    assert_eq!(running_values(&world, S1, "disable"), ["traefik"]);
    assert!(running_values(&world, A1, "disable").is_empty());

    world.edit_config(|_| original);
    world.run(World::apply).unwrap();
    assert!(running_values(&world, S1, "disable").is_empty());
}

#[test]
fn labels_and_taints_follow_the_config_without_a_restart() {
    const ATTRIBUTES: &str = ".14, labels: {disk: ssd}, taints: ['gpu:NoSchedule'],";
    let world = World::cluster();
    let apply = || {
        let changes = world.changes_of(World::apply);
        assert!(!changes.iter().any(|change| change.contains("restart k3s")));
        world.state().node("a1").cloned().unwrap()
    };

    world.edit_config(|yaml| yaml.replace(".14,", ATTRIBUTES));
    let node = apply();
    assert_eq!(node["metadata"]["labels"]["disk"], "ssd");
    assert_eq!(node["spec"]["taints"][0]["key"], "gpu");

    world.edit_config(|yaml| yaml.replace(ATTRIBUTES, ".14,"));
    let node = apply();
    assert!(node["metadata"]["labels"]["disk"].is_null());
    assert!(node["spec"]["taints"][0].is_null());
}

#[test]
fn the_registries_file_follows_the_config() {
    const KEY: &str = "registries: ./registries.yaml\n";
    let registries = "mirrors:\n  docker.io: {endpoint: ['https://mirror.example.org']}\n";
    let world = crate::identity::single_server();
    let installed = || world.disk(S1).read(k3s::paths::REGISTRIES);

    world.workstation().write("registries.yaml", registries);
    world.edit_config(|yaml| format!("{yaml}{KEY}"));
    world.run(World::apply).unwrap();
    assert_eq!(installed().as_deref(), Some(registries));

    world.edit_config(|yaml| yaml.replace(KEY, ""));
    world.run(World::apply).unwrap();
    assert_eq!(installed(), None);
}
