//! The behavior that the model of a package manager and the real tools must share.

#![allow(clippy::unwrap_used, reason = "a panic is how a check fails")]

use std::collections::BTreeSet;

use system::{ErrorKind, Machine, Result};
use updates_api::api::{PackageSelection, RecordState, RollbackTrigger};
use updates_api::{BannedPackages, PackageId, TransactionId};
use updates_packages::{Downgrader, PackageManager, PackageTransaction, PackageUpgrade, rollback};

#[derive(Debug, Clone, Copy, Default)]
pub struct Package {
    pub name: &'static str,
    pub version: u8,
    /// A package that is needed in at least the same version.
    pub needs: Option<&'static str>,
    pub is_security_fix: bool,
    /// True if the script fails in its first run.
    pub fails_once: bool,
}

/// The repository of the host under test.
pub trait Fixture {
    /// Returns the name of a build in the syntax of the package manager.
    fn id(&self, name: &str, version: u8) -> PackageId;

    /// Installs the packages with version 1 without offering them, and offers the other packages.
    fn publish(&self, packages: &[Package]);

    /// Stops offering a build with the next [`Self::publish`].
    fn drop_build(&self, name: &str, version: u8);

    /// Returns false if the repository format cannot mark security fixes.
    fn marks_fixes(&self) -> bool {
        true
    }
}

fn package(name: &'static str, version: u8) -> Package {
    Package {
        name,
        version,
        ..Package::default()
    }
}

fn needing(name: &'static str, version: u8, dependency: &'static str) -> Package {
    Package {
        needs: Some(dependency),
        ..package(name, version)
    }
}

/// Checks a package manager on a host whose repository is empty.
pub async fn check_manager(
    host: &Machine,
    manager: &dyn PackageManager,
    fixture: &dyn Fixture,
) -> Result<()> {
    let contract = Contract {
        host,
        manager,
        fixture,
    };

    contract.check_listing().await?;
    contract.check_resolution().await?;
    contract.check_installation().await?;
    contract.check_failed_script().await?;
    if manager.downgrader().is_some() {
        contract.check_rollback().await?;
    }
    Ok(())
}

struct Contract<'a> {
    host: &'a Machine,
    manager: &'a dyn PackageManager,
    fixture: &'a dyn Fixture,
}

impl Contract<'_> {
    fn ids(&self, names: &[&str], version: u8) -> BTreeSet<PackageId> {
        names
            .iter()
            .map(|name| self.fixture.id(name, version))
            .collect()
    }

    async fn installed(&self) -> Result<BTreeSet<PackageId>> {
        self.manager.installed(self.host).await
    }

    async fn upgrade_to(&self, name: &str, version: u8) -> Result<PackageUpgrade> {
        let selection = PackageSelection::default();
        let found = self.manager.available(self.host, &selection, &[]).await?;
        assert_eq!((found.blocked, found.unreachable), (vec![], vec![]));

        let id = self.fixture.id(name, version);
        Ok(found
            .upgrades
            .into_iter()
            .find(|u| u.package == id)
            .unwrap())
    }

    /// Refreshes the metadata, and downloads a build with its dependencies.
    async fn download(&self, name: &str, version: u8) -> Result<PackageTransaction> {
        let Self { host, manager, .. } = self;
        manager.refresh(host).await?;

        let requested = self.ids(&[name], version);
        let resolved = manager
            .resolve(host, &requested, &BannedPackages::default())
            .await?;
        assert_eq!(resolved.excluded, []);
        manager.download(host, &resolved.transaction, &[]).await?;
        Ok(resolved.transaction)
    }

    async fn check_listing(&self) -> Result<()> {
        let fixture = self.fixture;
        let first = [
            "lab-app",
            "lab-base",
            "lab-fix",
            "lab-flaky",
            "lab-lost",
            "lab-needy",
        ];
        let mut packages = first.map(|name| package(name, 1)).to_vec();
        packages.extend([needing("lab-app", 2, "lab-extra"), package("lab-extra", 2)]);
        fixture.publish(&packages);

        let upgrade = self.upgrade_to("lab-app", 2).await?;
        assert_eq!(upgrade.installed, Some(fixture.id("lab-app", 1)));
        assert_eq!(upgrade.requires, [fixture.id("lab-extra", 2)]);
        assert_eq!(upgrade.security, None);
        assert_eq!(self.upgrade_to("lab-extra", 2).await?.installed, None);

        fixture.publish(&[Package {
            is_security_fix: true,
            ..package("lab-fix", 2)
        }]);
        let fix = self.upgrade_to("lab-fix", 2).await?.security;
        assert_eq!(fix.is_some_and(|fix| !fix.inherited), fixture.marks_fixes());
        Ok(())
    }

    /// A ban and a missing dependency exclude only the affected packages.
    async fn check_resolution(&self) -> Result<()> {
        let Self {
            host,
            manager,
            fixture,
        } = self;
        fixture.publish(&[
            package("lab-base", 2),
            needing("lab-needy", 2, "lab-base"),
            needing("lab-lost", 2, "lab-nowhere"),
        ]);
        manager.refresh(host).await?;

        let requested = self.ids(&["lab-app", "lab-base", "lab-lost", "lab-needy"], 2);
        let banned = self.ids(&["lab-base"], 2);
        let resolved = manager
            .resolve(host, &requested, &banned.iter().collect())
            .await?;

        let expected = [
            ("lab-base", "banned"),
            ("lab-lost", "lab-nowhere"),
            ("lab-needy", "lab-base"),
        ];
        assert_eq!(resolved.excluded.len(), expected.len(), "{resolved:?}");
        for (excluded, (name, cause)) in resolved.excluded.iter().zip(expected) {
            assert_eq!(excluded.package, fixture.id(name, 2));
            assert!(excluded.reason.contains(cause), "{excluded:?}");
        }

        let transaction = resolved.transaction;
        assert_eq!(transaction.wanted, self.ids(&["lab-app"], 2));
        let builds: BTreeSet<_> = transaction.packages().cloned().collect();
        assert_eq!(builds, self.ids(&["lab-app", "lab-extra"], 2));
        Ok(())
    }

    /// An installation makes exactly the planned changes, or no changes.
    async fn check_installation(&self) -> Result<()> {
        let Self { host, manager, .. } = self;
        let before = self.installed().await?;
        let transaction = self.download("lab-app", 2).await?;

        let mut other = transaction.clone();
        other.changes.retain(|change| change.from.is_some());
        let refusal = manager.install(host, &other).await.unwrap_err();
        assert_eq!(refusal.kind, ErrorKind::Refused);
        assert!(refusal.message.contains("lab-extra"), "{refusal}");
        assert_eq!(self.installed().await?, before);

        manager.install(host, &transaction).await?;
        let after =
            &(&before - &self.ids(&["lab-app"], 1)) | &self.ids(&["lab-app", "lab-extra"], 2);
        assert_eq!(self.installed().await?, after);

        let outdated = manager.install(host, &transaction).await.unwrap_err();
        assert_eq!(outdated.kind, ErrorKind::Refused);
        manager.recover(host, Some(&transaction)).await?;
        assert_eq!(self.installed().await?, after);
        Ok(())
    }

    async fn check_failed_script(&self) -> Result<()> {
        let Self {
            host,
            manager,
            fixture,
        } = self;
        fixture.publish(&[Package {
            fails_once: true,
            ..package("lab-flaky", 2)
        }]);
        let transaction = self.download("lab-flaky", 2).await?;

        let error = manager.install(host, &transaction).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Failed);
        // zypper reports the failure in XML.
        assert!(
            error.chain().contains("lab-flaky") && !error.chain().contains("</"),
            "{error}"
        );

        // rpm and pacman list the build as installed, and their recovery runs no script again.
        let is_listed = self
            .installed()
            .await?
            .contains(&fixture.id("lab-flaky", 2));
        let failed = manager.failed_scripts(host).await?;
        assert_eq!(failed.len(), usize::from(is_listed), "{failed:?}");

        manager.recover(host, Some(&transaction)).await?;
        assert_eq!(manager.unclean_packages(host).await?, [""; 0]);
        assert!(
            self.installed()
                .await?
                .contains(&fixture.id("lab-flaky", 2))
        );
        Ok(())
    }

    /// Updates a package like the update agent. Returns the update's ID and its rollback state.
    async fn update(&self, name: &str, version: u8) -> Result<(TransactionId, RecordState)> {
        let Self { host, manager, .. } = *self;
        let id = format!("{version:016}").parse().unwrap();
        let transaction = self.download(name, version).await?;

        rollback::fetch(host, manager, &transaction).await;
        rollback::prepare(host, manager, &id, &transaction).await?;
        manager.install(host, &transaction).await?;
        Ok((id, rollback::records(host)?.pop().unwrap().state))
    }

    /// A rollback needs the file of the old build. The host keeps the files that it has installed,
    /// and some tools rebuild any other file.
    async fn check_rollback(&self) -> Result<()> {
        let Self {
            host,
            manager,
            fixture,
        } = *self;
        let roll_back = async |id| {
            rollback::execute(host, manager, &id, RollbackTrigger::Controller, false).await
        };

        if manager.downgrader().is_some_and(Downgrader::can_rebuild) {
            let before = self.installed().await?;
            roll_back(self.update("lab-fix", 2).await?.0).await?;
            assert_eq!(self.installed().await?, before);
            manager
                .install(host, &self.download("lab-fix", 2).await?)
                .await?;
        } else {
            let (id, state) = self.update("lab-fix", 2).await?;
            let before = self.installed().await?;
            assert_eq!(state, RecordState::Unavailable);
            assert_eq!(roll_back(id).await.unwrap_err().kind, ErrorKind::Refused);
            assert_eq!(self.installed().await?, before);
        }
        let before = self.installed().await?;
        assert!(before.contains(&fixture.id("lab-fix", 2)));

        fixture.drop_build("lab-fix", 2);
        fixture.publish(&[needing("lab-fix", 3, "lab-added"), package("lab-added", 3)]);
        let (id, state) = self.update("lab-fix", 3).await?;
        assert_eq!(state, RecordState::Available);
        assert!(
            self.installed()
                .await?
                .contains(&fixture.id("lab-added", 3))
        );
        roll_back(id).await?;
        assert_eq!(self.installed().await?, before);

        // The host has installed version 2 without a record, but the repository still offers it.
        fixture.publish(&[package("lab-flaky", 4)]);
        let (id, state) = self.update("lab-flaky", 4).await?;
        assert_eq!(state, RecordState::Available);
        roll_back(id).await?;
        assert_eq!(self.installed().await?, before);
        Ok(())
    }
}
