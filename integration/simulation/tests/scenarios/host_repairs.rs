//! Executes the hints that repair the units, files and settings of a host.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use integration_simulation::{A1, A2, API_PORT, DATA, HostId, Layer, S1, SERVERS, VIP, World};

use crate::diagnosis::{
    assert_apply_repairs, assert_contains, assert_healthy, assert_passes, cluster_hints, doctor,
    failure, init,
};
use crate::identity::{adopt, installed_server, single_server};
use crate::restore::{assert_restored, damaged_cluster, restore};

const OTHER_UNIT: &str = "[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n";

#[track_caller]
fn between<'a>(report: &'a str, start: &str, end: &str) -> &'a str {
    assert_contains(report, start);
    let (_, rest) = report.split_once(start).unwrap();
    rest.split_once(end).unwrap().0
}

/// Adds the `k3sArgs` that `report` recommends to the cluster config.
fn add_k3s_args(world: &World, report: &str) {
    let args = between(report, "`k3sArgs: ", "`");
    world.edit_config(|yaml| format!("{yaml}k3sArgs: {args}\n"));
}

/// Runs `systemctl disable --now`.
fn disable(world: &World, host: HostId, unit: &str) {
    world
        .run(async |w| w.machine(host).systemd.disable_unit(unit).await)
        .unwrap();
    world.state().stop_unit(host, unit);
}

/// `doctor` recommends this repair after a TLS handshake, which the model lacks.
#[test]
fn apply_returns_the_vip_to_the_certificate_of_an_adopted_server() {
    let world = installed_server();
    let serves_vip = || {
        world.run(async |w| {
            let (port, vip) = (API_PORT.to_string().parse()?, VIP.to_string().parse()?);
            k3s::serves_address(&w.k3s(S1).await?, port, &vip).await
        })
    };
    world.run(adopt).unwrap();
    world.run(World::apply).unwrap();

    let disk = world.disk(S1);
    for path in disk.list("/etc/rancher/k3s/config.yaml.d") {
        let text = disk.read(&path).unwrap();
        disk.write(path, text.replace(&VIP.to_string(), "other.example.org"));
    }
    world.execute(S1, "systemctl restart k3s").unwrap();
    world.wait(30);
    assert!(!serves_vip().unwrap());

    world.run(World::apply).unwrap();
    assert!(serves_vip().unwrap());
}

#[test]
fn a_host_with_cgroup_v1_is_set_up_with_the_kubelet_argument() {
    let world = single_server();
    world.disk(S1).remove("/sys/fs/cgroup/cgroup.controllers");
    world.disk(S1).write("/sys/fs/cgroup/memory/tasks", "");
    add_k3s_args(&world, &failure(world.run(World::apply), "uses cgroup v1"));

    world.run(World::apply).unwrap();
    assert_healthy(&world, &[S1]);
}

#[test]
fn the_quota_of_a_nearly_full_etcd_is_raised_without_an_outage() {
    let world = World::cluster();
    world.state().cluster_mut().etcd.size = 1900 << 20;
    let hint = cluster_hints(&world, "etcd-space");
    add_k3s_args(&world, &hint.replace("BYTES", "8589934592"));

    assert_apply_repairs(&world);
    for server in SERVERS {
        assert_passes(&world, server, "etcd-space");
        let process = world.state().hosts[server].k3s.clone().unwrap();
        let args = process.settings.values("etcd-arg").join(" ");
        assert_contains(&args, "quota-backend-bytes=8589934592");
    }
}

#[test]
fn a_server_is_adopted_after_its_second_unit_is_disabled() {
    let world = installed_server();
    let (disk, second) = (world.disk(S1), "k3s-node.service");
    disk.write(format!("/etc/systemd/system/{second}"), OTHER_UNIT);
    world.state().start_unit(S1, second);

    // The model runs one k3s per host, so the second process only has the title of k3s.
    for unit in ["k3s.service", second] {
        let state = world.run(async |w| w.machine(S1).systemd.unit_state(unit).await);
        disk.write(
            format!("/proc/{}/cmdline", state.unwrap().pid),
            "k3s server",
        );
    }
    failure(world.run(adopt), "`systemctl disable --now UNIT`");

    disable(&world, S1, second);
    world.run(adopt).unwrap();
    world.state().check_healthy(&[S1]).unwrap();
}

#[test]
fn init_succeeds_after_the_deletion_of_a_foreign_unit() {
    let world = World::empty();
    let (disk, unit) = (world.disk(S1), "k3s-server.service");
    disk.write(format!("/etc/systemd/system/{unit}"), OTHER_UNIT);

    // The hint appears only with a file of the other role, which a separate check refuses.
    let env = k3s::paths::env(config::Role::Agent);
    disk.write(&env, "");
    let report = failure(init(&world), "was not written by smartup");
    disk.remove(env);

    disable(&world, S1, unit);
    disk.remove(between(&report, "disable and delete ", ". "));
    init(&world).unwrap();
}

#[test]
fn init_succeeds_without_the_leftovers_that_doctor_lists() {
    let world = World::empty();
    let disk = world.disk(S1);
    disk.write(format!("{DATA}/server/db/state.db"), "old");
    disk.write(k3s::paths::DEFAULT_CONFIG, "token: old");
    init(&world.fork()).unwrap_err();

    let report = doctor(&world, S1, "leftovers");
    assert_contains(&report, "delete the remaining items");
    for directory in between(&report, "directories ", "\"").split(", ") {
        disk.remove(directory);
    }

    assert_passes(&world, S1, "leftovers");
    init(&world).unwrap();
}

#[test]
fn the_markers_of_a_restore_are_deleted_after_all_nodes_have_rejoined() {
    let world = damaged_cluster(S1);
    world.interrupt_at(A2, Layer::Systemd, "restart k3s-agent");
    world.run(restore).unwrap_err();
    for agent in [A1, A2] {
        world.execute(agent, "systemctl restart k3s-agent").unwrap();
    }
    world.wait(60);

    for server in SERVERS {
        let report = doctor(&world, server, "restore");
        world
            .disk(server)
            .remove(between(&report, "delete ", " instead"));
        assert_passes(&world, server, "restore");
        assert_passes(&world, server, "units");
    }
    world.run(World::apply).unwrap();
    assert_restored(&world);
}

#[test]
fn a_host_is_set_up_after_a_reboot_with_other_cgroups() {
    const CONTROLLERS: &str = "/sys/fs/cgroup/cgroup.controllers";

    for (file, parameter) in [
        (CONTROLLERS, "cgroup_enable=memory"),
        (
            "/sys/fs/cgroup/memory/tasks",
            "systemd.unified_cgroup_hierarchy=1",
        ),
    ] {
        let world = single_server();
        let disk = world.disk(S1);
        let controllers = disk.read(CONTROLLERS).unwrap();
        disk.remove(CONTROLLERS);
        disk.write(file, "");
        failure(world.run(World::apply), parameter);

        // The model has no kernel, so the test applies the effect of the parameter.
        world.power_off(S1);
        disk.remove("/sys/fs/cgroup/memory");
        disk.write(CONTROLLERS, controllers);
        world.power_on(S1);

        world.run(World::apply).unwrap();
        assert_healthy(&world, &[S1]);
    }
}

#[test]
fn a_restart_of_each_server_defragments_etcd() {
    let world = World::cluster();
    world.state().cluster_mut().etcd.free_space = SERVERS.map(|server| (server, 500 << 20)).into();

    for server in SERVERS {
        assert_contains(
            &doctor(&world, S1, "etcd-defrag"),
            "restart k3s on one server at a time",
        );
        world
            .execute(server, "systemctl restart k3s-server")
            .unwrap();
        world.wait(30);
    }
    assert_passes(&world, S1, "etcd-defrag");
}

#[test]
fn agents_do_not_wait_for_an_external_cloud_controller() {
    let world = World::empty();
    world.edit_config(|yaml| format!("{yaml}k3sArgs: [--kubelet-arg=cloud-provider=external]\n"));

    // The second run is the one that corrects a wrong manifest of the controller.
    for _ in 0..2 {
        world.run(World::apply).unwrap();
        assert!(!world.state().hosts[A1].k3s.as_ref().unwrap().ready);
    }

    for agent in ["a1", "a2"] {
        let path = format!("/api/v1/nodes/{agent}");
        world
            .state()
            .cluster_mut()
            .objects
            .change(&path, |node| node["spec"] = serde_json::json!({}));
    }
    world.wait(10);
    assert_apply_repairs(&world);
}

#[test]
fn a_read_only_usr_stops_only_a_setup_that_writes_there() {
    const BINARY: &str = "/usr/local/sbin/smartup-node";
    let world = World::empty();
    let set_mode = |path: &str, mode| {
        fs::set_permissions(world.disk(S1).path(path), Permissions::from_mode(mode)).unwrap();
    };

    fs::create_dir_all(world.disk(S1).path("/usr/libexec")).unwrap();
    set_mode("/usr/libexec", 0o555);
    failure(init(&world), "writable: cannot install /usr/libexec/");
    assert!(!world.disk(S1).exists(k3s::paths::DEFAULT_BINARY));

    set_mode("/usr/libexec", 0o755);
    init(&world).unwrap();
    set_mode(BINARY, 0o555);
    init(&world).unwrap();

    set_mode(BINARY, 0o755);
    world.disk(S1).write(BINARY, "the previous version");
    set_mode(BINARY, 0o555);
    failure(init(&world), &format!("writable: cannot install {BINARY}"));
}
