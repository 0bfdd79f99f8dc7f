//! Token rotation and certificate renewal.

use cluster::hosts::rollout::HostResult;
use cluster::hosts::set::HostSet;
use cluster::secrets::certificate_renewal::renew_certificates;
use cluster::secrets::join_tokens::create_join_token;
use cluster::secrets::token_rotation::rotate_tokens;
use config::Role;
use host::restart::RestartK3s;
use integration_simulation::{
    A1, DATA, Layer, NAMES, NODES, S1, S2, S3, SERVERS, State, Sweep, World,
};
use system::{Error, ErrorKind, Result, RunMode};

const PENDING_TOKENS: &str = "/var/lib/smartup/token-rotation";
const LIST_NODES: &str = "GET /api/v1/nodes at";
/// The age of certificates that are due for renewal, in days.
const DUE: i64 = 300;
/// The age of expired certificates, in days.
const EXPIRED: i64 = 400;

/// Converts the exit status of a report to the error of its first failed host.
fn exit_status<T>(succeeded: bool, hosts: &[HostResult<T>]) -> Result<()> {
    if succeeded {
        return Ok(());
    }

    let failed = hosts.iter().find(|host| host.error.is_some()).unwrap();
    let mut error = Error::failed(failed.error.as_ref().unwrap()).on_host(&failed.host);
    error.hint.clone_from(&failed.hint);
    Err(error)
}

pub(crate) async fn rotate(world: &World) -> Result<()> {
    let report = rotate_tokens(&world.hosts()?, None).await?;
    exit_status(report.succeeded(), &report.hosts)
}

/// Starts a rotation on the first server, and returns the servers that still need the tokens.
async fn rotate_locally(world: &World) -> Result<Vec<String>> {
    Ok(rotate_tokens(&world.local(S1).await?, None)
        .await?
        .pending_servers)
}

pub(crate) async fn renew_on(hosts: &dyn HostSet) -> Result<()> {
    let report = renew_certificates(hosts, |_| Ok(())).await?;
    exit_status(report.succeeded(), &report.hosts)
}

async fn renew(world: &World) -> Result<()> {
    renew_on(&world.hosts()?).await
}

fn healthy(state: &State) -> Result<(), String> {
    if !SERVERS
        .iter()
        .all(|host| state.is_unit_active(*host, "keepalived.service"))
    {
        return Err("keepalived is stopped on a server".into());
    }
    state.check_healthy(&NODES)
}

fn server_token(world: &World) -> String {
    world.state().cluster().server_token.clone()
}

/// Returns a check that the current tokens of `world` are neither used nor accepted anymore.
fn rotated(world: &World) -> impl Fn(&State) -> Result<(), String> + use<> {
    let before = world.state().clone();
    move |state| {
        healthy(state)?;
        let cluster = state.cluster();
        if cluster.agent_token == before.cluster().agent_token {
            return Err("the agent token is unchanged".into());
        }

        for host in NODES {
            let old = before.running_token(host);
            let id = old
                .and_then(|token| token.split_once('.'))
                .unwrap_or_default()
                .0;
            let secret = format!("/api/v1/namespaces/kube-system/secrets/bootstrap-token-{id}");
            if state.running_token(host) == old || cluster.objects.get(&secret).is_some() {
                return Err(format!("the old token of {} is still valid", NAMES[host]));
            }
        }
        for host in SERVERS {
            if state.running_token(host) != Some(&cluster.server_token)
                || state.hosts[host].disk.exists(PENDING_TOKENS)
            {
                return Err(format!("the rotation is incomplete on {}", NAMES[host]));
            }
        }
        Ok(())
    }
}

pub(crate) fn renewed(state: &State) -> Result<(), String> {
    for host in NODES {
        if state
            .certificates(host)
            .iter()
            .any(|path| state.needs_certificate(host, path))
        {
            return Err(format!("{} has an old certificate", NAMES[host]));
        }
    }
    healthy(state)
}

fn cluster_with_certificates(age: i64) -> World {
    let world = World::cluster();
    for host in NODES {
        world.state().age_certificates(host, age);
    }
    world
}

fn omit_third_server(world: &World) {
    world.edit_config(|yaml| yaml.replace("  - {host: 10.79.0.13, role: server}\n", ""));
}

fn fail_node_lists(world: &World) {
    for server in SERVERS {
        world.fail(server, Layer::Api, LIST_NODES);
    }
}

#[test]
fn sweep_token_rotation() {
    let world = World::cluster();
    Sweep::new("token rotation", &world, rotate)
        .goal(rotated(&world))
        .run(15);
}

#[test]
fn sweep_token_rotation_with_a_server_down() {
    let world = World::cluster();
    let goal = rotated(&world);
    world.power_off(S3);
    Sweep::new("token rotation, one server down", &world, rotate)
        .goal(goal)
        .run(70);
}

#[test]
fn sweep_local_token_rotation() {
    let world = World::cluster();
    let old = server_token(&world);
    let operation = async |world: &World| {
        assert_eq!(rotate_locally(world).await?, ["s2", "s3"]);
        Ok(())
    };
    let goal = |state: &State| {
        let new = &state.cluster().server_token;
        if *new == old || state.running_token(S1) != Some(new) {
            return Err("s1 has no new token".into());
        }
        healthy(state)
    };
    Sweep::new("local token rotation", &world, operation)
        .goal(goal)
        .run(10);
}

#[test]
fn sweep_certificate_renewal() {
    Sweep::new(
        "certificate renewal",
        &cluster_with_certificates(DUE),
        renew,
    )
    .goal(renewed)
    .run(10);
}

#[test]
fn sweep_certificate_renewal_with_a_server_down() {
    let world = cluster_with_certificates(DUE);
    world.power_off(S3);
    Sweep::new("certificate renewal, one server down", &world, renew)
        .goal(renewed)
        .run(40);
}

#[test]
fn sweep_renewal_of_expired_certificates() {
    // Real servers have already lost quorum, but the model has no TLS.
    Sweep::new(
        "expired certificates",
        &cluster_with_certificates(EXPIRED),
        renew,
    )
    .goal(renewed)
    .may_lose_quorum()
    .run(5);
}

#[test]
fn a_rotation_does_not_start_unless_all_servers_are_known_to_be_listed() {
    let world = World::cluster();
    let old = server_token(&world);
    omit_third_server(&world);
    assert_eq!(world.run(rotate).unwrap_err().kind, ErrorKind::Refused);

    fail_node_lists(&world);
    let result = world.run(rotate);
    assert_eq!(server_token(&world), old);
    assert!(
        result
            .unwrap_err()
            .chain()
            .contains("cannot determine the servers")
    );
}

#[test]
fn a_local_rotation_does_not_start_if_the_other_servers_are_unknown() {
    let world = World::cluster();
    let old = server_token(&world);

    fail_node_lists(&world);
    let result = world.run(rotate_locally);
    assert_eq!(server_token(&world), old);
    assert!(
        result
            .unwrap_err()
            .chain()
            .contains("cannot determine the servers")
    );
}

#[test]
fn a_local_rotation_does_not_start_if_the_server_cannot_restart() {
    let world = World::cluster();
    let old = server_token(&world);
    world.power_off(S3);
    world.wait(30);

    assert_eq!(
        world.run(rotate_locally).unwrap_err().kind,
        ErrorKind::Refused
    );
    assert_eq!(server_token(&world), old);
}

#[test]
fn a_resumed_rotation_stays_open_while_the_servers_are_unknown() {
    let world = World::cluster();
    world.fail(S2, Layer::Transport, "job install-tokens");
    world.run(rotate).unwrap_err();

    for server in SERVERS {
        world.fail(server, Layer::Transport, "job list-nodes");
    }
    world.run(rotate).unwrap_err();
    let new = server_token(&world);
    assert_eq!(world.state().running_token(S2), Some(&*new));
    assert!(world.disk(S1).exists(PENDING_TOKENS));
}

#[test]
fn an_agent_node_that_keeps_its_old_token_fails_the_rotation() {
    let world = World::cluster();
    world.fail(A1, Layer::Transport, "job install-tokens");

    crate::diagnosis::failure(world.run(rotate), "10.79.0.14");
}

#[test]
fn a_rotation_resumes_after_k3s_changed_only_its_files() {
    let world = World::cluster();
    let goal = rotated(&world);
    world.state().cluster_mut().fails_token_update = true;
    world.run(rotate).unwrap_err();

    world.state().cluster_mut().fails_token_update = false;
    world.run(rotate).unwrap();
    goal(&world.state()).unwrap();
    world.assert_safe();
}

#[test]
fn a_rotation_resumes_after_k3s_stopped_without_confirming_the_token() {
    for reached_etcd in [false, true] {
        let world = World::cluster();
        let goal = rotated(&world);
        world.state().cluster_mut().fails_token_update = true;
        world.run(rotate).unwrap_err();

        world.state().stop_unit(S1, "k3s-server.service");
        world.state().cluster_mut().fails_token_update = false;
        if reached_etcd {
            let file = world.disk(S1).read(format!("{DATA}/server/token")).unwrap();
            let new = file.trim().rsplit(':').next().unwrap();
            world.state().cluster_mut().server_token = new.into();
        }
        world.wait(30);

        // If k3s needs the new token, the API of s1 returns only after the first run.
        if reached_etcd && world.run(rotate).is_err() {
            world.wait(60);
        }
        world.run(rotate).unwrap();
        goal(&world.state()).unwrap();
    }
}

#[test]
fn a_rotation_resumes_after_all_servers_rebooted_with_the_old_token() {
    let world = World::cluster();
    let goal = rotated(&world);
    for server in [S2, S3] {
        world.fail(server, Layer::Transport, "job install-tokens");
    }
    world.run(rotate).unwrap_err();
    for server in SERVERS {
        world.power_off(server);
        world.power_on(server);
    }
    world.wait(60);
    assert!(!world.state().has_quorum(0));

    // The first run distributes the tokens, but the API needs time to return.
    if world.run(rotate).is_err() {
        world.wait(60);
        world.run(rotate).unwrap();
    }
    goal(&world.state()).unwrap();
}

#[test]
fn the_instructions_of_a_local_rotation_complete_the_rotation() {
    let world = World::cluster();
    let goal = rotated(&world);
    world.run(rotate_locally).unwrap();

    for host in NODES.into_iter().skip(1) {
        let role = if SERVERS.contains(&host) {
            Role::Server
        } else {
            Role::Agent
        };
        let report = world.run(async |world| {
            let token = create_join_token(&world.local(S1).await?, role, &[]).await?;
            rotate_tokens(&world.local(host).await?, token).await
        });
        assert!(report.unwrap().succeeded());
    }
    goal(&world.state()).unwrap();
    world.assert_safe();
}

#[test]
fn the_hint_for_a_lost_server_lets_the_rotation_start() {
    let world = World::cluster();
    world.power_off(S3);
    world.wait(120);

    let hint = world
        .run(rotate)
        .unwrap_err()
        .hint
        .unwrap()
        .replace("HOST", "10.79.0.13");
    let mut commands = hint.split('`').skip(1).step_by(2);
    world.execute(S1, commands.next().unwrap()).unwrap();
    world.edit_config(|yaml| yaml.replace("10.79.0.13", "10.79.0.16"));
    world.execute(S1, commands.next().unwrap()).unwrap();

    world.run(rotate).unwrap();
    world.assert_safe();
}

#[test]
fn the_hint_replaces_a_certificate_that_k3s_does_not_renew() {
    let world = World::cluster();
    world.state().age_certificates(S2, EXPIRED);
    // The model does not renew a recently written file.
    let path = format!("{DATA}/agent/client-kubelet.crt");
    let expired = world.disk(S2).read(&path).unwrap();
    world.disk(S2).write(&path, &expired);

    let error = world.run(async |world| renew_on(&world.local(S2).await?).await);
    world.follow_hint(S2, &error.unwrap_err());
    assert_ne!(world.disk(S2).read(&path).unwrap(), expired);
    renewed(&world.state()).unwrap();
}

#[test]
fn an_unreadable_certificate_does_not_count_as_valid() {
    let world = World::cluster();
    world.fail(
        A1,
        Layer::File,
        &format!("read {DATA}/agent/client-kubelet.crt"),
    );

    let error = world.run(renew).unwrap_err().chain();
    assert!(
        error.contains("cannot determine when the k3s certificates expire"),
        "{error}"
    );
}

#[test]
fn dry_runs_list_the_restarts_and_change_nothing() {
    let changes = cluster_with_certificates(DUE).changes_of(async |world| {
        let hosts = world.hosts_in(RunMode::DryRun)?;
        let restarts = || {
            hosts
                .planned()
                .iter()
                .filter(|line| line.ends_with(": restart k3s"))
                .count()
        };

        rotate_tokens(&hosts, None).await?;
        assert_eq!(restarts(), 5);
        renew_on(&hosts).await?;
        assert_eq!(restarts(), 5);
        hosts
            .call(&hosts.all()[A1], &RestartK3s::Always)
            .await
            .unwrap_err();
        Ok(())
    });
    assert!(changes.is_empty(), "{changes:?}");
}

#[test]
fn a_second_renewal_completes_a_host_that_already_has_new_certificates() {
    let world = cluster_with_certificates(DUE);
    let holder = world.state().vip_holder().unwrap();
    world.interrupt_at(holder, Layer::Systemd, "start keepalived");
    world.run(renew).unwrap_err();

    let started = || world.state().hosts[holder].k3s.as_ref().unwrap().started;
    let before = started();
    world.run(renew).unwrap();
    renewed(&world.state()).unwrap();
    assert_eq!(started(), before);
}
