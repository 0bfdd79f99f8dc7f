//! Accidents that threaten the identity of a node or of the cluster.

use cluster::hosts::deployment::Goal;
use cluster::removal::cluster_reset::survey_for_reset;
use cluster::restore::snapshots::{run_backup, save_snapshots};
use cluster::updates::{disable, enable};
use config::{ApiAddress, HostOptions, HostPayload, K3sConfig, K3sSource, Role};
use host::job::single_host::SetUpHost;
use host::job::snapshot::{BackUp, SaveSnapshot};
use host::setup::{SetupRequest, VrrpChoice};
use integration_simulation::{
    A1, DATA, HostId, K3S_VERSION, Layer, NODES, S1, S2, S3, State, Sweep, VIP, World, k3s_binary,
};
use system::{Error, ErrorKind, EventReporter, Result, RunMode};
use updates_installer::life_cycle::{DisableUpdates, EnableRequest};

use crate::restore::restore;
use crate::secrets::{renew_on, rotate};
use crate::upgrade::upgrade;

pub(crate) const PINNED_NAME: &str = "/etc/rancher/k3s/config.yaml.d/zz-smartup-name.yaml";
const FIRST_ERROR: &str = "failed to start the first time";

fn is_only_cluster(state: &State) -> Result<(), String> {
    match state.clusters.len() {
        1 => state.check_healthy(&NODES),
        count => Err(format!("{count} clusters exist")),
    }
}

fn reboot(world: &World, host: HostId) {
    world.power_off(host);
    world.power_on(host);
    world.wait(60);
}

pub(crate) fn rename(world: &World, host: HostId) {
    world.state().hosts[host].name.push_str(".example.org");
    reboot(world, host);
}

/// Boots a host without a directory, whose content is then in /unmounted.
fn unmount(world: &World, host: HostId, directory: &str) {
    world
        .execute(host, &format!("mv {directory} /unmounted"))
        .unwrap();
    reboot(world, host);
}

fn refusal(world: &World) -> Error {
    let error = world.run(World::apply).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{}", error.chain());
    error
}

pub(crate) fn single_server() -> World {
    let world = World::empty();
    world.edit_config(|yaml| yaml.split("  - {host: 10.79.0.12").next().unwrap().into());
    world
}

/// Runs `smartup init` on the first server.
async fn init(world: &World) -> Result<()> {
    init_with(world, K3sConfig::default()).await
}

pub(crate) async fn init_with(world: &World, k3s_config: K3sConfig) -> Result<()> {
    init_on(world, S1, k3s_config).await
}

async fn init_on(world: &World, host: HostId, k3s_config: K3sConfig) -> Result<()> {
    set_up(world, host, |request| {
        request.options.k3s_config = k3s_config;
    })
    .await
}

/// Runs a local setup with the request of `smartup init`, as changed by `edit`.
pub(crate) async fn set_up(
    world: &World,
    host: HostId,
    edit: impl FnOnce(&mut SetupRequest),
) -> Result<()> {
    world
        .disk(host)
        .write_executable("/root/k3s", k3s_binary(K3S_VERSION));
    let api = ApiAddress::Vip(VIP.to_string().parse()?);
    let mut request = SetupRequest {
        options: HostOptions {
            k3s: K3sSource::File("/root/k3s".into()),
            ..HostOptions::new(Role::Server, api)
        },
        first: true,
        token: None,
        agent_token: None,
        vrrp: VrrpChoice::Own {
            auth: None,
            unicast: Vec::new(),
        },
        etcd: None,
        snapshot_schedule: None,
        cluster_k3s: None,
        images: k3s::ImageSources::default(),
        payload: HostPayload::default(),
        adds_vip_san: false,
    };
    edit(&mut request);

    let job = SetUpHost::new(request, &[], std::time::Duration::from_secs(120), false);
    let local = world.local(host).await?;
    local.perform(&local.spec, &job).await.map(drop)
}

#[test]
fn a_new_hostname_registers_no_second_node() {
    let world = World::cluster();
    let before = world.state().inventory();
    rename(&world, S3);
    rename(&world, A1);

    world.run(World::apply).unwrap();
    assert_eq!(world.state().inventory(), before);
    is_only_cluster(&world.state()).unwrap();
}

#[test]
fn the_pinned_name_does_not_hide_a_requested_change() {
    let world = World::cluster();
    world.edit_config(|yaml| yaml.replace(".14,", ".14, k3s: {config: {node-name: other}},"));
    assert!(refusal(&world).message.contains("from a1 to other"));
}

#[test]
fn the_hint_for_a_renamed_server_keeps_its_etcd_member() {
    let world = World::cluster();
    let before = world.state().inventory();
    world.disk(S3).remove(PINNED_NAME);
    rename(&world, S3);
    assert!(world.state().node("s3.example.org").is_some());

    let hint = refusal(&world).hint.unwrap();
    let command = |binary| {
        hint.split('`')
            .find(|text| text.starts_with(binary))
            .unwrap()
    };
    world.execute(S3, command("hostnamectl")).unwrap();
    world.execute(S3, "systemctl restart k3s-server").unwrap();
    world.wait(10);
    world.execute(S1, command("smartup")).unwrap();
    world.wait(60);

    world.run(World::apply).unwrap();
    assert_eq!(world.state().inventory(), before);
    assert!(world.disk(S3).exists(PINNED_NAME));
    is_only_cluster(&world.state()).unwrap();
}

#[test]
fn a_server_waits_for_its_disk() {
    let world = World::cluster();
    let before = world.state().inventory();
    unmount(&world, S1, DATA);
    assert!(world.state().hosts[S1].k3s.is_none());
    assert!(matches!(world.state().vip_holder(), Some(S2 | S3)));
    refusal(&world);
    assert!(world.run(init).unwrap_err().message.contains("is missing"));

    world.execute(S1, &format!("mv /unmounted {DATA}")).unwrap();
    world.wait(60);
    assert_eq!(world.state().inventory(), before);
    is_only_cluster(&world.state()).unwrap();
}

#[test]
fn the_hint_for_lost_data_rejoins_the_server() {
    for (host, part) in [(S1, ""), (S1, "/server/db"), (S2, "")] {
        let world = World::cluster();
        unmount(&world, host, &format!("{DATA}{part}"));

        world.follow_hint(host, &refusal(&world));
        is_only_cluster(&world.state()).unwrap();
        world.assert_safe();
    }
}

#[test]
fn unmounted_servers_prevent_a_new_cluster() {
    let world = World::cluster();
    world.reinstall(S1);
    unmount(&world, S2, DATA);
    unmount(&world, S3, DATA);

    refusal(&world);
    assert_eq!(world.state().clusters.len(), 1);
}

pub(crate) fn installed_server() -> World {
    server_installed_on(9443)
}

fn server_installed_on(port: u16) -> World {
    let world = single_server();
    world
        .disk(S1)
        .write_executable("/usr/local/bin/k3s", k3s_binary(K3S_VERSION));
    world.disk(S1).write(
        "/etc/systemd/system/k3s.service",
        format!(
            "[Service]\nType=notify\nRestart=always\nExecStart=/usr/local/bin/k3s server \
             --cluster-init --token=s3cret --https-listen-port={port}\n\
             [Install]\nWantedBy=multi-user.target\n"
        ),
    );
    touch_binary(&world);
    world.execute(S1, "systemctl start k3s").unwrap();
    world.wait(30);
    world
}

fn touch_binary(world: &World) {
    let binary = std::fs::File::open(world.disk(S1).path("/usr/local/bin/k3s")).unwrap();
    binary.set_modified(world.state().now.into()).unwrap();
    world.wait(10);
}

pub(crate) async fn adopt(world: &World) -> Result<()> {
    world.deploy(Goal::Adoption, RunMode::Apply).await
}

#[test]
fn an_adoption_restarts_only_a_known_configuration() {
    let world = installed_server();
    world.fail(S1, Layer::Api, "GET /api/v1/nodes/s1");
    assert!(
        world
            .run(adopt)
            .unwrap_err()
            .message
            .contains("cannot compare")
    );

    touch_binary(&world);
    let report = world.run(adopt).unwrap_err().message;
    for command in report.split('`').nth(1).unwrap().split(" && ") {
        world.execute(S1, command).unwrap();
    }
    world.wait(30);
    world.run(adopt).unwrap();
}

#[test]
fn an_omitted_port_is_refused_if_an_adopted_server_uses_another_port() {
    let world = server_installed_on(6443);
    let report = world.run(adopt).unwrap_err().chain_with_hint();
    assert!(report.contains("API port from 6443 to 9443"), "{report}");
}

#[test]
fn sweep_adoption() {
    let operation = async |world: &World| {
        // A copy of a world has the modification times of the real clock.
        for path in ["/usr/local/bin/k3s", "/etc/systemd/system/k3s.service"] {
            let file = std::fs::File::open(world.disk(S1).path(path)).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        adopt(world).await
    };
    Sweep::new("adopt", &installed_server(), operation)
        .goal(|state| state.check_healthy(&[S1]))
        .run(10);
}

#[test]
fn an_adopted_server_keeps_its_identity() {
    let world = installed_server();
    world.run(adopt).unwrap();

    rename(&world, S1);
    world.state().check_healthy(&[S1]).unwrap();

    unmount(&world, S1, DATA);
    assert!(refusal(&world).hint.unwrap().contains("uninstall k3s"));
    world.execute(S1, "smartup reset --local --force").unwrap();
    world.wait(60);
    reboot(&world, S1);
    assert_eq!(world.state().clusters.len(), 1);
}

#[test]
fn a_reset_keeps_the_pinned_name_only_on_a_renamed_adopted_host() {
    for is_renamed in [false, true] {
        let world = installed_server();
        world.run(adopt).unwrap();
        if is_renamed {
            rename(&world, S1);
        }

        world.execute(S1, "smartup reset --local --force").unwrap();
        assert_eq!(world.disk(S1).exists(PINNED_NAME), is_renamed);
    }
}

#[test]
fn sweep_recovery_from_lost_data() {
    let world = World::cluster();
    unmount(&world, S1, DATA);
    let hint = refusal(&world);

    Sweep::new("apply, s1 lost its data", &world, World::apply)
        .goal(is_only_cluster)
        .may_delete(&["s1"])
        .remedy(|world, _| world.follow_hint(S1, &hint))
        .run(5);
}

fn fail_the_first_start(world: &World) {
    world.state().bootstrap_failure = Some(FIRST_ERROR.into());
    let report = world.run(World::apply).unwrap_err().message;
    for text in ["no bootstrap data", FIRST_ERROR, "empty datastore"] {
        assert!(report.contains(text), "{report}");
    }
}

#[test]
fn a_failed_first_start_is_resumed_with_corrected_settings() {
    let world = World::empty();
    fail_the_first_start(&world);
    world.edit_config(|yaml| {
        yaml.replace("k3s:\n", "k3s:\n  config: {cluster-cidr: 10.52.0.0/16}\n")
    });

    world.run(World::apply).unwrap();
    is_only_cluster(&world.state()).unwrap();
    let kept = world.disk(S1).list(format!("{DATA}/server/db"));
    assert!(format!("{kept:?}").contains("etcd-incomplete-"));
}

#[test]
fn init_resumes_a_failed_first_start() {
    let world = World::empty();
    world.state().bootstrap_failure = Some("no space left on device".into());
    assert!(
        world
            .run(init)
            .unwrap_err()
            .chain()
            .contains("disk is full")
    );
    world.wait(10);

    world.run(init).unwrap();
    world.state().check_healthy(&[S1]).unwrap();
}

#[test]
fn sweep_resumed_first_start() {
    let world = single_server();
    fail_the_first_start(&world);
    Sweep::new("apply, failed first start", &world, World::apply)
        .goal(|state| state.check_healthy(&[S1]))
        .run(5);
}

#[test]
fn the_datastore_of_a_server_that_was_ready_is_never_replaced() {
    let world = single_server();
    world.run(World::apply).unwrap();
    world
        .disk(S1)
        .write(format!("{DATA}/server/db/etcd/member/wal/0.wal"), "");
    reboot(&world, S1);

    let report = world.run(World::apply).unwrap_err().message;
    assert!(report.contains("no bootstrap data"), "{report}");
    assert_eq!(world.state().clusters.len(), 1);
}

#[test]
fn a_failed_discovery_does_not_select_the_default_paths() {
    let world = World::cluster();
    for path in ["/etc/k3s/k3s-server.env", "/var/lib/smartup/k3s.json"] {
        world.fail(S1, Layer::File, &format!("read {path}"));
        world.run(async |w| w.k3s(S1).await).unwrap_err();
    }
}

#[test]
fn the_hints_for_damaged_records_recreate_them() {
    for name in ["k3s.json", "membership.json"] {
        let world = World::cluster();
        let path = format!("/var/lib/smartup/{name}");
        let before = world.disk(S1).read(&path);
        world.disk(S1).write(&path, "{}");
        let hint = world.run(World::apply).unwrap_err().hint.unwrap();
        assert!(hint.contains("move the file"), "{hint}");

        world.execute(S1, &format!("mv {path} /damaged")).unwrap();
        world.run(World::apply).unwrap();
        assert_eq!(world.disk(S1).read(&path), before);
    }
}

#[test]
fn the_hint_for_a_role_change_converts_the_node() {
    let world = World::cluster();
    world.edit_config(|yaml| yaml.replace(".13, role: server", ".13, role: agent"));

    let hint = refusal(&world).hint.unwrap().replace("NODE", "s3");
    for (host, command) in [S1, S3].into_iter().zip(hint.split('`').skip(1).step_by(2)) {
        world.execute(host, command).unwrap();
        world.wait(30);
    }
    world.run(World::apply).unwrap();
    assert_eq!(world.state().cluster().members.len(), 2);
    is_only_cluster(&world.state()).unwrap();
}

#[test]
fn no_override_is_offered_for_a_harmful_setting() {
    let cidr = World::cluster();
    cidr.edit_config(|yaml| {
        yaml.replace("k3s:\n", "k3s:\n  config: {cluster-cidr: 10.52.0.0/16}\n")
    });
    let address = World::cluster();
    address
        .disk(S1)
        .write(k3s::paths::DEFAULT_CONFIG, "bind-address: 10.79.0.11");

    for (world, remedy) in [
        (cidr, "keep --cluster-cidr"),
        (address, "remove `bind-address`"),
    ] {
        let report = refusal(&world).message;
        assert!(
            report.contains(remedy) && !report.contains("ignore"),
            "{report}"
        );
    }
}

#[test]
fn the_hint_for_a_changed_server_address_replaces_the_member() {
    let world = World::cluster();
    world.power_off(S3);
    world.state().hosts[S3].address = [10, 79, 0, 23].into();
    world.power_on(S3);
    // k3s cannot run without the address of its etcd member.
    world.execute(S3, "systemctl stop k3s-server").unwrap();
    world.edit_config(|yaml| yaml.replace(".13,", ".23,"));

    let hint = refusal(&world).hint.unwrap().replace("HOST", "10.79.0.23");
    world.execute(S3, hint.split('`').nth(1).unwrap()).unwrap();
    world.run(World::apply).unwrap();
    is_only_cluster(&world.state()).unwrap();
}

#[test]
fn the_hint_for_init_on_a_joined_server_leaves_the_cluster() {
    let world = World::cluster();
    let report = world
        .run(async |w| init_on(w, S2, K3sConfig::default()).await)
        .unwrap_err()
        .message;
    assert!(report.contains("`smartup remove --local NODE`"), "{report}");

    world.execute(S2, "smartup remove --local s2").unwrap();
    assert_eq!(world.state().cluster().members.len(), 2);
    assert!(!world.disk(S2).exists(k3s::paths::env(Role::Server)));
}

#[test]
fn files_that_are_empty_on_purpose_are_kept() {
    let world = World::cluster();
    let disk = world.disk(S2);
    world
        .execute(S2, "systemctl stop k3s-server.service")
        .unwrap();
    let markers = [
        "server/tls/dynamic-cert-regenerate",
        "agent/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/9/fs/pause",
    ]
    .map(|file| format!("{DATA}/{file}"));
    for file in &markers {
        disk.write(file, "");
    }

    world.run(World::apply).unwrap();

    for file in &markers {
        assert!(disk.exists(file), "{file}");
    }
}

#[test]
fn a_second_run_replaces_files_that_a_power_cut_has_emptied() {
    let world = World::cluster();
    let disk = world.disk(A1);
    let password = disk.read("/etc/rancher/node/password").unwrap();
    // The simulated k3s writes passwords in another format.
    assert!(password.trim().bytes().all(|byte| byte.is_ascii_hexdigit()));

    world
        .execute(A1, "systemctl stop k3s-agent.service")
        .unwrap();
    let emptied = [
        "agent/server-ca.crt",
        "agent/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/1/fs/pause",
        "data/0123/bin/k3s",
    ]
    .map(|file| format!("{DATA}/{file}"));
    for file in &emptied {
        disk.write_executable(file, "");
    }
    world.run(World::apply).unwrap();

    is_only_cluster(&world.state()).unwrap();
    for file in &emptied {
        assert_ne!(disk.read(file).as_deref(), Some(""), "{file}");
    }
    assert_eq!(disk.read("/etc/rancher/node/password"), Some(password));
}

#[test]
fn the_repair_of_emptied_files_takes_the_lease_before_k3s_stops() {
    let world = World::empty();
    let init = async |w: &World| init_with(w, K3sConfig::default()).await;
    world.run(init).unwrap();

    let pause = "agent/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots/1/fs/pause";
    world
        .disk(S1)
        .write_executable(format!("{DATA}/{pause}"), "");
    let changes = world.changes_of(init);

    let first = |text| {
        changes
            .iter()
            .position(|change| change.contains(text))
            .expect(text)
    };
    assert!(first("/leases") < first("stop k3s"), "{changes:?}");
}

#[test]
fn no_command_changes_a_host_of_another_cluster() {
    let world = single_server();
    world
        .run(async |w| init_on(w, S2, K3sConfig::default()).await)
        .unwrap();
    world.power_off(S2);
    world.run(World::apply).unwrap();
    world.power_on(S2);
    world.wait(60);

    // The new flag would restart k3s on s1 if `apply` did not check s2 first.
    let additions = "  - {host: 10.79.0.12, role: server}\nk3sArgs: [--kubelet-arg=max-pods=50]\n";
    world.edit_config(|yaml| format!("{yaml}{additions}"));
    let observe = || {
        let state = world.state();
        let started = [S1, S2].map(|host| state.hosts[host].k3s.as_ref().unwrap().started);
        (started, state.inventory())
    };
    let before = observe();

    for result in [
        world.run(World::apply),
        world.run(upgrade),
        world.run(rotate),
        world.run(async |w| renew_on(&w.hosts()?).await),
        world.run(async |w| survey_for_reset(&w.hosts()?).await.map(drop)),
        world.execute(S1, "smartup remove -f FILE 10.79.0.12"),
        world.run(restore),
        world.run(async |w| {
            let job = SaveSnapshot {
                name: "mixed".parse().unwrap(),
                recipients: Vec::new(),
            };
            Box::pin(save_snapshots(&w.hosts()?, job)).await.map(drop)
        }),
        world.run(async |w| {
            let job = BackUp { if_due: false };
            Box::pin(run_backup(&w.hosts()?, job)).await.map(drop)
        }),
        world.run(async |w| {
            let request = EnableRequest::default();
            Box::pin(enable::prepare(&w.hosts()?, &request))
                .await
                .map(drop)
        }),
        world.run(async |w| {
            let job = DisableUpdates {
                manifest: None,
                now: true,
            };
            let reporter = EventReporter::default();
            Box::pin(disable::disable(&w.hosts()?, &job, &reporter))
                .await
                .map(drop)
        }),
    ] {
        let report = result.unwrap_err().chain();
        let causes = ["another cluster", "different clusters"];
        assert!(
            causes.iter().any(|cause| report.contains(cause)),
            "{report}"
        );
    }
    assert_eq!(observe(), before);
}
