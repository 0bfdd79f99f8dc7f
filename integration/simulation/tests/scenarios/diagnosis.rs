//! Executes the hints of preflight checks, failed starts, quorum checks and `smartup doctor`.

use cluster::doctor::examination::{examine_cluster, examine_this_host};
use cluster::secrets::join_tokens::create_join_token;
use config::Role;
use host::doctor::DoctorVerdict;
use host::setup::VrrpChoice;
use integration_simulation::{
    A1, A2, DATA, HostId, K3S_VERSION, LOAD_BALANCER, Layer, NODES, S1, S2, S3, SERVERS, SPARE,
    VIP, World, k3s_binary,
};
use system::{OptionSyntax, Result};
use tokio_util::sync::CancellationToken;

use crate::identity::{set_up, single_server};
use crate::restore::{damaged_cluster, restore_on};
use crate::secrets::{renew_on, renewed};
use crate::upgrade::upgrade;

const STOP: &str = "systemctl stop k3s-server";
const RESET: &str = "smartup reset --local";
const REMOVALS: [&str; 2] = ["smartup remove -f", "smartup remove --local"];

#[track_caller]
pub(crate) fn assert_contains(report: &str, text: &str) {
    assert!(report.contains(text), "{text:?} is missing from: {report}");
}

/// Returns the message and the hint of an error, which must contain `text`.
#[track_caller]
pub(crate) fn failure(result: Result<()>, text: &str) -> String {
    let report = result.unwrap_err().chain_with_hint();
    assert_contains(&report, text);
    report
}

/// Executes the command in `report` that starts with `prefix`. A placeholder for a node is s3.
#[track_caller]
pub(crate) fn follow(world: &World, host: HostId, report: &str, prefix: &str) {
    assert_contains(report, &format!("`{prefix}"));
    let command = report
        .split('`')
        .find(|text| text.starts_with(prefix))
        .unwrap()
        .replace("HOST", "s3")
        .replace("NODE", "s3");

    world.execute(host, &command.replace("NAME", "s4")).unwrap();
    world.wait(30);
}

#[track_caller]
pub(crate) fn assert_healthy(world: &World, hosts: &[HostId]) {
    world.state().check_healthy(hosts).unwrap();
    world.assert_safe();
}

#[track_caller]
pub(crate) fn assert_apply_repairs(world: &World) {
    world.run(World::apply).unwrap();
    assert_healthy(world, &NODES);
}

fn stop(world: &World, servers: &[HostId]) {
    for &server in servers {
        world.execute(server, STOP).unwrap();
    }
    world.wait(60);
}

pub(crate) fn init(world: &World) -> Result<()> {
    world.run(async |w| set_up(w, S1, |_| {}).await)
}

/// Runs `smartup token create` on s2, and `smartup join --role server` on `host`.
fn join(world: &World, host: HostId) -> Result<()> {
    world.run(async |w| {
        let created = create_join_token(&w.local(S2).await?, Role::Server, &[]).await?;
        let credentials = created.unwrap();
        set_up(w, host, |request| {
            request.first = false;
            request.options.api = credentials.api;
            request.token = Some(credentials.token);
            request.agent_token = credentials.agent_token;
            request.vrrp = VrrpChoice::Cluster(credentials.vrrp.unwrap());
            request.etcd = credentials.etcd;
        })
        .await
    })
}

/// The probes of `doctor` run on their own threads, for which the simulated clock does not wait.
fn in_real_time<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, Box::pin(future))
}

/// Returns the problems that a check of `smartup doctor --local` finds, with their hints.
pub(crate) fn doctor(world: &World, host: HostId, check: &str) -> String {
    let found = in_real_time(async {
        let k3s = world.k3s(host).await.unwrap();
        examine_this_host(&k3s, &[check.to_owned()], CancellationToken::new()).await
    });

    let mut found = found.unwrap();
    found.retain(|finding| finding.verdict != DoctorVerdict::Ok);
    format!("{found:?}")
}

/// Returns the hints of a check of `smartup doctor -f cluster.yaml`.
pub(crate) fn cluster_hints(world: &World, check: &str) -> String {
    let found =
        in_real_time(async { examine_cluster(&world.hosts().unwrap(), &[check.to_owned()]).await });
    found
        .unwrap()
        .into_iter()
        .filter_map(|host| host.finding.hint)
        .collect()
}

#[track_caller]
pub(crate) fn assert_passes(world: &World, host: HostId, check: &str) {
    assert_eq!(doctor(world, host, check), "[]");
}

/// Returns the hint for a TLS error in the log of k3s. The model has no TLS.
fn tls_hint(error: &str) -> String {
    let log = [format!("level=fatal msg=\"x509: {error}\"")];
    k3s::diagnose_log(OptionSyntax::default(), &log)
        .unwrap()
        .fix
}

#[test]
fn a_reinstalled_server_takes_over_its_name() {
    let failed = World::cluster();
    failed.reinstall(S3);
    failed.wait(60);
    let report = failure(join(&failed, S3), "member with this host's name");
    follow(&failed, S3, &report, RESET);

    let world = failed.fork();
    follow(&world, S1, &report, "smartup remove");
    join(&world, S3).unwrap();
    assert_healthy(&world, &NODES);

    follow(&failed, S1, &report, "smartup apply");
    assert_healthy(&failed, &NODES);
}

#[test]
fn a_server_with_the_name_of_another_joins_under_a_new_name() {
    let world = World::cluster();
    world.execute(SPARE, "hostnamectl set-hostname s3").unwrap();
    let report = failure(join(&world, SPARE), "member with this host's name");

    follow(&world, SPARE, &report, RESET);
    follow(&world, SPARE, &report, "hostnamectl");
    join(&world, SPARE).unwrap();
    assert_healthy(&world, &[S1, S2, S3, A1, A2, SPARE]);
}

#[test]
fn a_server_joins_after_the_removal_of_a_failed_member() {
    let degraded = World::cluster();
    stop(&degraded, &[S3]);
    let finding = doctor(&degraded, S1, "etcd-members");
    degraded.power_off(S3);

    let joining = degraded.fork();
    let refusal = failure(join(&joining, SPARE), "unhealthy cluster");

    for (start, report) in [(degraded, finding), (joining, refusal)] {
        for command in REMOVALS {
            let world = start.fork();
            follow(&world, S1, &report, command);
            join(&world, SPARE).unwrap();
            assert_healthy(&world, &[S1, S2, A1, A2, SPARE]);
        }
    }
}

#[test]
fn a_node_with_a_foreign_ca_joins_after_a_reset() {
    let foreign = World::cluster();
    foreign
        .disk(A1)
        .write(format!("{DATA}/agent/server-ca.crt"), "other");
    let finding = cluster_hints(&foreign, "same-cluster");

    for report in [finding, tls_hint("certificate signed by unknown authority")] {
        let world = foreign.fork();
        follow(&world, A1, &report, RESET);
        world.wait(30);
        assert_apply_repairs(&world);
    }
}

#[test]
fn the_data_of_another_cluster_is_moved_or_deleted() {
    for (was_set_up, command) in [(false, "mv"), (true, RESET)] {
        let world = World::cluster();
        if was_set_up {
            world.interrupt_at(SPARE, Layer::Systemd, "start k3s");
            join(&world, SPARE).unwrap_err();
        }
        world
            .disk(SPARE)
            .write(format!("{DATA}/server/tls/server-ca.crt"), "other");

        let report = failure(join(&world, SPARE), "data of another cluster");
        follow(&world, SPARE, &report, command);
        join(&world, SPARE).unwrap();
    }
}

#[test]
fn a_setup_is_refused_while_a_data_disk_is_not_mounted() {
    let world = World::cluster();
    let fstab = format!(
        "/dev/sdb {DATA}/server ext4 noauto 0 0\n/dev/sdc {DATA}/storage ext4 nofail 0 0\n"
    );
    world.disk(SPARE).write("/etc/fstab", fstab);

    failure(join(&world, SPARE), "storage is in /etc/fstab");
}

#[test]
fn init_succeeds_without_the_files_of_another_installation() {
    let unit = "/etc/systemd/system/k3s-server.service";
    let database = format!("{DATA}/server/db/state.db");
    for (file, action, path) in [
        (unit, "k3s-uninstall.sh", unit),
        (&*database, "move /var", DATA),
    ] {
        let world = World::empty();
        world
            .disk(S1)
            .write(file, "[Service]\nExecStart=/bin/true\n");
        failure(init(&world), action);

        world.execute(S1, &format!("mv {path} /old")).unwrap();
        init(&world).unwrap();
    }
}

#[test]
fn a_node_keeps_its_data_when_another_kubernetes_is_disabled() {
    let world = World::cluster();
    world.disk(A1).write(
        "/etc/systemd/system/kubelet.service",
        "[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n",
    );
    world.execute(A1, "systemctl start kubelet").unwrap();
    failure(
        world.run(World::apply),
        "`systemctl disable --now kubelet.service`",
    );

    // The unit was never enabled.
    world.execute(A1, "systemctl stop kubelet").unwrap();
    assert_apply_repairs(&world);
}

#[test]
fn the_first_server_can_join_after_a_reset() {
    let world = World::cluster();
    let report = failure(join(&world, S1), "already the first server");

    follow(&world, S1, &report, RESET);
    world.wait(30);
    assert_apply_repairs(&world);
}

#[test]
fn expired_certificates_are_renewed_on_each_server() {
    let world = World::cluster();
    for server in SERVERS {
        world.state().age_certificates(server, 400);
    }
    let command = "`smartup certificates renew";
    assert_contains(
        &tls_hint("certificate has expired or is not yet valid"),
        command,
    );
    assert_contains(&doctor(&world, S1, "certificates"), command);

    for server in SERVERS {
        world
            .run(async |w| renew_on(&w.local(server).await?).await)
            .unwrap();
        world.wait(30);
    }
    renewed(&world.state()).unwrap();
    assert_passes(&world, S1, "certificates");
}

#[test]
fn a_server_that_cannot_be_rolled_back_is_upgraded_or_replaced() {
    let version = "v1.36.4+k3s1";
    let failed = World::cluster();
    failed
        .workstation()
        .write_executable("k3s", k3s_binary(version));
    failed.state().crashing_version = Some(version.into());
    let saved = system::backup_path("etcd-before-upgrade");
    for server in SERVERS {
        failed.disk(server).write(&saved, "3.5.21");
    }
    failed.run(upgrade).unwrap_err();
    assert_contains(
        &failed.output(),
        "remove this server from the cluster and join it again",
    );

    // The rollback deletes the saved version.
    let server = SERVERS
        .into_iter()
        .find(|host| !failed.disk(*host).exists(&saved));
    let address = failed.state().hosts[server.unwrap()].address;
    let world = failed.fork();
    world
        .execute(S1, &format!("smartup remove -f FILE {address}"))
        .unwrap();
    world
        .workstation()
        .write_executable("k3s", k3s_binary(K3S_VERSION));
    assert_apply_repairs(&world);

    failed.state().crashing_version = None;
    failed.wait(30);
    failed.run(upgrade).unwrap();
    assert_healthy(&failed, &NODES);
}

#[test]
fn a_lost_quorum_is_restored_without_the_lost_servers() {
    let world = damaged_cluster(S1);
    stop(&world, &[S2, S3]);
    assert_contains(&doctor(&world, S1, "etcd-members"), "--without HOST");
    let quorum = kubernetes::Quorum {
        voters: 3,
        healthy: 1,
    };
    failure(quorum.may_remove("s3", false), "--without HOST");

    world.power_off(S2);
    world.power_off(S3);
    world
        .run(async |w| restore_on(&w.hosts()?, &["10.79.0.12", "10.79.0.13"]).await)
        .unwrap();
    assert_passes(&world, S1, "etcd-members");
}

#[test]
fn a_lost_server_is_removed_before_a_healthy_server() {
    let world = World::cluster();
    world.power_off(S3);
    world.wait(60);
    let command = "smartup remove -f FILE 10.79.0.12";
    failure(
        world.execute(S1, command),
        "remove it before any other server",
    );

    world.execute(S1, "smartup remove -f FILE s3").unwrap();
    world.execute(S1, command).unwrap();
    world.wait(30);
    assert_healthy(&world, &[S1, A1, A2]);
}

#[test]
fn the_only_server_is_reset_instead_of_removed() {
    let world = single_server();
    world.run(World::apply).unwrap();
    let report = failure(
        world.execute(S1, "smartup remove --local s1"),
        "the only etcd member",
    );

    follow(&world, S1, &report, RESET);
    assert!(world.state().stored_member(S1).is_none());
}

#[test]
fn a_server_without_bootstrap_data_is_replaced() {
    let world = World::cluster();
    stop(&world, &[S3]);
    world
        .disk(S3)
        .write(format!("{DATA}/server/db/etcd/member/wal/0.wal"), "");
    failure(world.run(World::apply), "replace the server");

    world
        .execute(S1, "smartup remove -f FILE 10.79.0.13")
        .unwrap();
    assert_apply_repairs(&world);
}

#[test]
fn a_damaged_encryption_config_is_copied_from_another_server() {
    let world = World::cluster();
    let path = format!("{DATA}/server/cred/encryption-config.json");
    world.edit_config(|yaml| format!("secretsEncryption: true\n{yaml}"));
    let check = || world.run(World::apply);
    world.disk(S1).write(&path, "{");
    failure(check(), "a copy from another server");

    world
        .disk(S1)
        .write(&path, world.disk(S2).read(&path).unwrap());
    check().unwrap();
}

#[test]
fn doctor_repairs_units_and_files() {
    let healthy = single_server();
    healthy.edit_config(|yaml| {
        yaml.replace(
            &format!("vip: {VIP}"),
            &format!("endpoint: {LOAD_BALANCER}"),
        )
    });
    healthy.run(World::apply).unwrap();

    for (fault, check, command) in [
        (STOP, "units", "systemctl start"),
        (
            "systemctl stop smartup-node",
            "health-endpoint",
            "systemctl restart",
        ),
        (
            "systemctl stop smartup-node",
            "node-filter",
            "systemctl restart",
        ),
        ("rm /usr/local/sbin/smartup-node", "files", "smartup apply"),
    ] {
        let world = healthy.fork();
        world.execute(S1, fault).unwrap();
        if check == "node-filter" {
            let args = ["delete", "table", "inet", "smartup_nodes"];
            world
                .state()
                .run_network_tool(S1, "nft", &args)
                .unwrap()
                .unwrap();
        }

        follow(&world, S1, &cluster_hints(&world, check), command);
        assert_passes(&world, S1, check);
    }
}

#[test]
fn doctor_offers_to_keep_or_reset_a_host_without_a_membership() {
    let damaged = World::cluster();
    damaged.disk(A1).remove("/var/lib/smartup/membership.json");
    let report = doctor(&damaged, A1, "leftovers");

    let world = damaged.fork();
    follow(&world, A1, &report, "smartup apply");
    assert_eq!(world.state().inventory(), damaged.state().inventory());

    follow(&damaged, A1, &report, RESET);
    assert!(damaged.state().hosts[A1].k3s.is_none());
}

#[test]
fn doctor_finishes_a_restore_instead_of_starting_the_old_etcd() {
    let world = damaged_cluster(S1);
    world.execute(S2, "smartup snapshot stop").unwrap();
    let units = doctor(&world, S2, "units");
    assert!(
        units.contains("not running") && !units.contains("systemctl"),
        "{units}"
    );
    assert_contains(&doctor(&world, S2, "restore"), "`smartup snapshot restore`");

    world
        .run(async |w| restore_on(&w.hosts()?, &[]).await)
        .unwrap();
    assert_passes(&world, S2, "restore");
    assert_passes(&world, S2, "units");
}

#[test]
fn doctor_reloads_and_restarts_a_changed_unit() {
    let world = World::cluster();
    let path = "/etc/systemd/system/k3s-server.service.d/own.conf";
    world.disk(S2).write(path, "[Service]\nNice=1\n");

    follow(&world, S2, &doctor(&world, S2, "units"), "systemctl daemon");
    world.execute(S2, "systemctl restart k3s-server").unwrap();
    world.wait(30);
    assert_passes(&world, S2, "units");
    assert_healthy(&world, &NODES);
}

#[test]
fn doctor_reports_a_failed_port_probe_between_new_hosts() {
    let world = World::empty();
    world.fail(S1, Layer::Os, "connect 10.79.0.12:2380");

    let hosts = world.hosts().unwrap();
    let mut found = in_real_time(examine_cluster(&hosts, &["connectivity".to_owned()])).unwrap();
    found.retain(|host| host.finding.verdict != DoctorVerdict::Ok);

    assert_eq!(found.len(), 1);
    assert_contains(&found[0].finding.message, "2380");
}

#[test]
fn the_api_probe_detects_a_stopped_server() {
    let world = World::cluster();
    let probe = async |w: &World| {
        let url = format!("https://10.79.0.12:{}", integration_simulation::API_PORT);
        let timeout = std::time::Duration::from_secs(1);
        let probe = k3s::ApiProbe::new(
            &w.k3s(S1).await?,
            k3s::paths::KUBECONFIG.as_ref(),
            url,
            timeout,
        )
        .await?;
        Ok(probe.responds_ok("/readyz").await)
    };
    assert!(world.run(probe).unwrap());

    stop(&world, &[S2]);
    assert!(!world.run(probe).unwrap());
}
