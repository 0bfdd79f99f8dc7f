//! A dry run has the checks of the real run, lists its changes, and changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::drill::conductor::run_drill;
use cluster::hosts::deployment::Deployment;
use cluster::hosts::deployment::Goal;
use cluster::hosts::set::HostSet;
use cluster::removal::prune::REMOVAL_OPTIONS;
use cluster::upgrade::upgrade_releases::OfferedReleases;
use config::Role;
use futures::future::BoxFuture;
use host::job::{CHANGES, Change, operator, removal, secrets, snapshot};
use host::removal::node::RemovalPart;
use host::removal::reset::ResetMode;
use host::restart::RestartK3s;
use integration_simulation::{A1, HostId, Layer, S1, S2, S3, SERVERS, World};
use remote::ssh::{SshOptions, SshTarget};
use remote::transport::{JobTransport, Session, SessionInput};
use serde_json::json;
use system::{EventReporter, LocalFile, Result, RunMode};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use updates_installer::life_cycle::{DisableUpdates, EnableRequest, EnableUpdates};

use crate::diagnosis::{assert_contains, failure};
use crate::restore::{SNAPSHOT, damaged_cluster};
use crate::upgrade::{NEXT_MINOR, cluster_with, upgrade_on};

const TIMEOUT: Duration = Duration::from_secs(60);
const HOLD: &str = "/etc/systemd/system/apt-daily-upgrade.service.d/90-smartup.conf";

/// A cluster, and the jobs whose dry runs have been tested in that cluster.
struct Jobs {
    world: World,
    tested: BTreeSet<&'static str>,
}

impl Jobs {
    fn assert_skips<J: Change + Sync>(&mut self, host: HostId, job: &J, change: &str) {
        self.tested.insert(J::NAME);
        let changes = self.world.changes_of(async |w| {
            let local = w.local(host).await?;
            assert_contains(&local.dry_run(&local.spec, job).await?.join("\n"), change);
            Ok(())
        });
        assert_eq!(changes, [""; 0], "{}", J::NAME);
    }

    fn run<J: Change<Output: Send> + Sync>(&self, host: HostId, job: &J) -> J::Output {
        let run = async |w: &World| {
            let local = w.local(host).await?;
            local.call(&local.spec, job).await
        };
        self.world.run(run).unwrap()
    }

    fn test_disruptions(&mut self) {
        for host in SERVERS.into_iter().chain([A1]) {
            for mode in [
                RestartK3s::Always,
                RestartK3s::WithinUpdate,
                RestartK3s::Outage,
            ] {
                self.assert_skips(host, &mode, "restart k3s");
                self.assert_skips(host, &secrets::RenewCertificates(mode), "restart k3s");
            }
            for mode in [ResetMode::KeepQuorum, ResetMode::Force, ResetMode::Removed] {
                self.assert_skips(
                    host,
                    &removal::ResetHost {
                        packages: true,
                        mode,
                    },
                    "revert k3s pods",
                );
            }
        }

        self.assert_skips(
            S1,
            &removal::LeaveCluster(REMOVAL_OPTIONS),
            "delete node s1",
        );
        self.assert_skips(S1, &remove_s3(RemovalPart::All), "delete node s3");
    }

    fn test_tokens(&mut self) {
        let create = |role| secrets::CreateJoinToken {
            role,
            addresses: vec![[10, 79, 1, 1].into()],
        };
        self.assert_skips(S1, &create(Role::Agent), "create a bootstrap token");
        self.assert_skips(S1, &create(Role::Server), "allow 10.79.1.1");
        self.assert_skips(S1, &secrets::RevokeJoinTokens, "revoke");

        let begin = secrets::BeginRotation {
            token: None,
            recipients: Vec::new(),
        };
        self.assert_skips(S1, &begin, "replace the server token");

        let adopt = secrets::AdoptTokens {
            join_token: self.run(S1, &begin).unwrap(),
            recipients: Vec::new(),
        };
        self.assert_skips(S2, &adopt, "install the new tokens");
        self.assert_skips(S1, &secrets::FinishRotation, "");
    }

    fn test_snapshots(&mut self) {
        let save = snapshot::SaveSnapshot {
            name: "manual".parse().unwrap(),
            recipients: Vec::new(),
        };
        self.assert_skips(S1, &save, "save a snapshot");

        // The simulation has no backup targets.
        let schedule = json!({ "every": "1h", "keep": 1, "recipients": [], "targets": [] });
        self.world
            .disk(S2)
            .write(config::SnapshotSchedule::PATH, schedule.to_string());
        self.assert_skips(S2, &snapshot::BackUp { if_due: false }, "");

        let restore = snapshot::RestoreSnapshot {
            snapshot: SNAPSHOT.into(),
            token: None,
            servers: Vec::new(),
            timeout: TIMEOUT,
        };
        self.assert_skips(S1, &restore, SNAPSHOT);
        for server in [S2, S3] {
            self.assert_skips(server, &snapshot::StopForRestore, "stop k3s");
            self.run(server, &snapshot::StopForRestore);
        }
        self.run(S1, &restore);
        self.world.wait(60);

        let rejoin = snapshot::RejoinCluster {
            join_token: None,
            finish: true,
            timeout: TIMEOUT,
        };
        self.assert_skips(S1, &restore, "resume");
        self.assert_skips(S3, &rejoin, "move the etcd data");
        self.assert_skips(A1, &rejoin, "restart k3s");

        let node = || "a1".parse().unwrap();
        self.assert_skips(
            S1,
            &snapshot::DeleteNodePassword { node: node() },
            "password",
        );
        self.assert_skips(
            S1,
            &snapshot::FinishRestore {
                stale_nodes: vec![node()],
            },
            "delete node a1",
        );
        self.assert_skips(S1, &remove_s3(RemovalPart::Rejoin), "password");
    }

    fn test_operator(&mut self) {
        self.world
            .disk(A1)
            .remove(format!("{}/agent/images", integration_simulation::DATA));
        self.assert_skips(
            A1,
            &operator::InstallImage::new(None),
            "install the operator image",
        );

        let request = EnableRequest {
            windows: Some(Vec::new()),
            ..EnableRequest::default()
        };
        self.assert_skips(
            S1,
            &EnableUpdates {
                request,
                timeout: TIMEOUT,
                resumed: false,
                awaits_cni: false,
                awaits_verdict: true,
            },
            "create UpdateManager",
        );

        self.world
            .state()
            .cluster_mut()
            .objects
            .put("/api/v1/namespaces/vz-maintenance-operator", json!({}));
        self.assert_skips(
            S1,
            &DisableUpdates {
                manifest: None,
                now: false,
            },
            "delete Namespace",
        );

        self.world.disk(A1).write(HOLD, "");
        self.assert_skips(A1, &operator::ReleaseHost, "re-enable apt-daily-upgrade");
        self.run(A1, &operator::ReleaseHost);
        assert!(!self.world.disk(A1).exists(HOLD));
    }
}

fn remove_s3(part: RemovalPart) -> removal::RemoveNode {
    removal::RemoveNode {
        identifiers: vec!["s3".into()],
        options: REMOVAL_OPTIONS,
        part,
    }
}

async fn plan(world: &World) -> Result<()> {
    world
        .deploy(Goal::Cluster { prune: true }, RunMode::DryRun)
        .await
}

fn add_server_flag(world: &World) {
    world.edit_config(|yaml| format!("{yaml}k3sArgs: [--kubelet-arg=max-pods=50]\n"));
}

#[test]
fn every_job_skips_its_changes() {
    let mut tested = BTreeSet::new();
    for test in [
        Jobs::test_disruptions,
        Jobs::test_tokens,
        Jobs::test_snapshots,
        Jobs::test_operator,
    ] {
        let mut jobs = Jobs {
            world: damaged_cluster(S1),
            tested,
        };
        test(&mut jobs);
        tested = jobs.tested;
    }

    assert_eq!(tested, CHANGES.iter().copied().collect());
}

#[test]
fn a_dry_run_cannot_write_files() {
    World::empty().assert_changes_nothing(async |w| {
        w.machine(S1)
            .for_dry_run()
            .fs
            .write("/tmp/file", "")
            .unwrap_err();
        Ok(())
    });
}

#[test]
fn plans_and_upgrades_skip_their_changes() {
    World::empty().assert_changes_nothing(plan);

    let world = cluster_with(NEXT_MINOR);
    world.assert_changes_nothing(async |w| {
        let hosts = Deployment::new(w.hosts_in(RunMode::DryRun)?, Goal::Hosts)?;
        upgrade_on(&hosts, OfferedReleases::of_config(&hosts).await?).await
    });

    let world = World::cluster();
    add_server_flag(&world);
    world.edit_config(|yaml| yaml.replace("  - {host: 10.79.0.15, role: agent}\n", ""));
    world.assert_changes_nothing(plan);
}

#[test]
fn a_dry_run_refuses_to_lose_quorum() {
    let world = World::cluster();
    world.power_off(S3);
    world.wait(60);

    let result = world.run(async |w| {
        let hosts = w.hosts_in(RunMode::DryRun)?;
        hosts
            .change(&hosts.all()[S1], &RestartK3s::Always)
            .await
            .map(drop)
    });
    failure(result, "would lose quorum");
}

#[test]
fn a_plan_reports_a_full_etcd() {
    let world = World::cluster();
    world.state().fill_etcd();
    world.assert_changes_nothing(plan);
    assert_contains(&world.output(), "NOSPACE");

    add_server_flag(&world);
    failure(world.run(plan), "NOSPACE");
}

#[test]
fn an_unknown_k3s_version_does_not_pass_on_cgroup_v1() {
    let world = World::empty();
    world.disk(S1).remove("/sys/fs/cgroup/cgroup.controllers");
    world.disk(S1).write("/sys/fs/cgroup/memory/tasks", "");
    let unknown = "cgroup v1, and the version of the k3s binary is unknown";

    world.run(plan).unwrap();
    assert_contains(&world.output(), unknown);

    world.fail(S1, Layer::Command, "/root/k3s --version");
    failure(crate::diagnosis::init(&world), unknown);
}

#[test]
fn a_failed_listing_of_the_boot_settings_is_reported() {
    let world = World::cluster();
    world.disk(A1).write_executable("/usr/sbin/modprobe", "");
    world.fail(A1, Layer::Command, "modprobe --showconfig");

    world.run(plan).unwrap();
    assert_contains(
        &world.output(),
        "cannot check the host settings for the next boot",
    );
}

/// A transport whose upload makes progress for two minutes, and then stalls.
struct StallingUpload;

impl JobTransport for StallingUpload {
    fn run(&self, _: SshTarget, mut session: Session) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for percent in 1..=3 {
                sleep(Duration::from_secs(40)).await;
                (session.on_input)(SessionInput::Sending {
                    file_kind: "smartup",
                    percent,
                });
            }
            while session.orders.recv().await.is_some() {}
        })
    }

    fn check_reachable<'a>(&'a self, _: &'a SshTarget) -> BoxFuture<'a, Result<()>> {
        unreachable!()
    }

    fn upload<'a>(&'a self, _: &'a SshTarget, _: &'a LocalFile) -> BoxFuture<'a, Result<()>> {
        unreachable!()
    }

    fn remove_upload<'a>(
        &'a self,
        _: &'a SshTarget,
        _: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        unreachable!()
    }

    fn ssh_options(&self) -> Option<&SshOptions> {
        None
    }
}

#[test]
fn a_drill_waits_while_an_upload_makes_progress() {
    let result = World::empty().run(async |w| {
        let mut hosts = w.hosts()?;
        hosts.transport = Arc::new(StallingUpload);
        let (reporter, stop) = (EventReporter::default(), CancellationToken::new());

        let started = Instant::now();
        let drill = run_drill(&hosts, &[], TIMEOUT, |_| Ok(false), reporter, stop);
        let (_, result) = Box::pin(drill).await;
        assert!(started.elapsed() >= Duration::from_secs(180), "{result:?}");
        result
    });

    failure(result, "no response within 60s");
}
