//! Tests the model of a package manager. The lab test `package_contract` runs the same contract with
//! the real tools.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use integration_simulation::packages::{Build, ModelManager, Repository, Script, unpacked_builds};
use integration_simulation::{S1, World};
use system::{CommandOutput, Commands, Machine, Result};
use updates_api::api::PackageSelection;
use updates_api::{PackageId, TransactionId};
use updates_packages::{PackageManager, PackageTransaction, RebootStatus, needs_reboot, rollback};

use crate::contract::packages::{Fixture, Package, check_manager};

/// The binaries of a host that has no package tools.
struct OnlySync;

#[async_trait]
impl Commands for OnlySync {
    async fn run(&self, binary: &str, _: &[&OsStr], _: Duration) -> Result<CommandOutput> {
        assert_eq!(binary, "sync");
        Ok(CommandOutput {
            code: Some(0),
            stdout: String::new(),
            stderr: String::new(),
        })
    }

    fn which(&self, _: &OsStr) -> Option<PathBuf> {
        None
    }
}

struct ModelHost {
    machine: Machine,
    repository: Repository,
    model: ModelManager,
}

impl ModelHost {
    fn new(world: &World) -> Self {
        let boot_id = "00000000-0000-4000-8000-000000000001";
        world
            .disk(S1)
            .write("/proc/sys/kernel/random/boot_id", boot_id);

        let repository = Repository::default();
        Self {
            machine: world.machine(S1).with_commands(Arc::new(OnlySync)),
            model: ModelManager::new(repository.clone(), |_| ()),
            repository,
        }
    }

    fn manager(&self) -> &dyn PackageManager {
        &self.model
    }

    async fn download_all(&self) -> Result<PackageTransaction> {
        let selection = PackageSelection::default();
        let found = self.model.available(&self.machine, &selection, &[]).await?;
        let allowed = found.upgrades.into_iter().map(|u| u.package).collect();

        let download = self
            .manager()
            .download_allowed(&self.machine, &allowed, true, &[]);
        Ok(download.await?.transaction)
    }
}

impl Fixture for ModelHost {
    fn id(&self, name: &str, version: u8) -> PackageId {
        Build::new(&format!("{name}={version}")).id
    }

    fn publish(&self, packages: &[Package]) {
        for package in packages {
            let version = package.version;
            let build = Build {
                depends: Vec::from_iter(package.needs.map(|name| self.id(name, version))),
                is_security_fix: package.is_security_fix,
                script: if package.fails_once {
                    Script::FailsOnce
                } else {
                    Script::Succeeds
                },
                ..Build::new(&format!("{}={version}", package.name))
            };

            if version == 1 {
                self.model
                    .preinstall(&self.machine, &[build])
                    .expect("no fault is injected");
            } else {
                self.repository.publish(build);
            }
        }
    }

    fn drop_build(&self, name: &str, version: u8) {
        self.repository.drop_build(&self.id(name, version));
    }
}

#[test]
fn the_model_meets_the_contract() -> Result<()> {
    World::empty().run(async |world| {
        let host = ModelHost::new(world);
        Box::pin(check_manager(&host.machine, &host.model, &host)).await
    })
}

/// The clock of [`World::run`] can skip several steps at once.
#[tokio::test(start_paused = true)]
async fn recovery_repairs_an_installation_that_was_interrupted_at_any_step() -> Result<()> {
    for milliseconds in [1500, 2500, 3500] {
        let world = &World::empty();
        let host = ModelHost::new(world);
        let (machine, manager) = (&host.machine, host.manager());
        host.model
            .preinstall(machine, &["app=1", "lib=1"].map(Build::new))?;
        host.repository.publish(Build::new("lib=2"));
        host.repository.publish(Build {
            depends: vec![host.id("lib", 2)],
            ..Build::new("app=2")
        });
        let transaction = host.download_all().await?;

        let installation = manager.install(machine, &transaction);
        let timeout = Duration::from_millis(milliseconds);
        assert!(tokio::time::timeout(timeout, installation).await.is_err());
        assert!(!manager.audit(machine).await?.is_empty());
        assert_eq!(unpacked_builds(&world.disk(S1))["app"], host.id("app", 2));

        host.repository.set_reachable(false);
        manager.recover(machine, Some(&transaction)).await?;
        let expected = BTreeSet::from([host.id("app", 2), host.id("lib", 2)]);
        assert_eq!(manager.installed(machine).await?, expected);
    }
    Ok(())
}

#[test]
fn the_release_upgrade_script_prevents_the_rollback_of_earlier_updates() -> Result<()> {
    let records = include_str!("../../../../deploy/commands/debian-13")
        .lines()
        .find_map(|line| line.trim().strip_prefix("rm -f "))
        .unwrap();

    World::empty().run(async |world| {
        let host = ModelHost::new(world);
        let (machine, manager) = (&host.machine, host.manager());
        host.model.preinstall(machine, &[Build::new("app=1")])?;
        host.repository.publish(Build::new("app=2"));

        let id: TransactionId = "0123456789abcdef".parse().unwrap();
        let transaction = host.download_all().await?;
        rollback::prepare(machine, manager, &id, &transaction).await?;
        manager.install(machine, &transaction).await?;
        assert_eq!(rollback::records(machine)?.len(), 1);

        machine.fs.remove_file(records)?;
        assert!(rollback::records(machine)?.is_empty());
        Ok(())
    })
}

#[test]
fn a_new_kernel_requires_a_reboot_and_replaces_old_kernels() -> Result<()> {
    World::empty().run(async |world| {
        let host = ModelHost::new(world);
        let (machine, manager) = (&host.machine, host.manager());
        host.model
            .preinstall(machine, &Build::kernel(&machine.kernel_release(), "1"))?;
        assert_eq!(
            needs_reboot(machine, Some(manager), None).await?,
            RebootStatus::No
        );

        for version in ["2", "3", "4", "5"] {
            let release = format!("7.{version}.0");
            for build in Build::kernel(&release, version) {
                host.repository.publish(build);
            }
            host.repository.drop_old_builds();
            manager
                .install(machine, &host.download_all().await?)
                .await?;

            let status = needs_reboot(machine, Some(manager), None).await?;
            assert!(matches!(status, RebootStatus::Yes(reason) if reason.contains(&release)));
        }

        let has_kernel = |release: &str| world.disk(S1).exists(format!("/boot/vmlinuz-{release}"));
        assert!(has_kernel(&machine.kernel_release()) && has_kernel("7.3.0"));
        assert!(!has_kernel("7.2.0"));
        Ok(())
    })
}
