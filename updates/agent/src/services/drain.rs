//! Decides from the files and scripts of packages whether their installation needs a drain.

use std::collections::BTreeSet;

use system::Result;
use updates_api::{FoundUpdate, PackageId, ServiceName, UpdateImpact};
use updates_packages::{EffectsByBuild, PackageManager, PackageTransaction};

use super::supporting::supporting_services;
use crate::node_runtime::{K3sHost, describe_node, reconnect};
use crate::restart_policy::is_disruptive;

/// Returns true if a downloaded transaction can disrupt pods, or if its effects are unknown.
pub(crate) async fn disrupts_pods(
    host: &K3sHost,
    manager: &dyn PackageManager,
    transaction: &PackageTransaction,
) -> bool {
    let builds = async {
        let replaced = manager.replaced_effects(host, transaction).await?;
        let builds = disruptive_builds(host, replaced).await?;
        if !builds.is_empty() {
            return Ok(builds);
        }
        disruptive_builds(host, manager.downloaded_effects(host, transaction).await?).await
    };
    match builds.await {
        Ok(builds) => !builds.is_empty(),
        Err(e) => {
            tracing::warn!("assuming that the update disrupts pods: {}", e.chain());
            true
        }
    }
}

/// Marks each update whose installed build can disrupt pods. The new build is not downloaded yet. Skips
/// the updates whose name already predicts their impact.
///
/// # Errors
/// Fails if a package cannot be read, or if systemd does not respond.
pub(crate) async fn predict_drains(
    host: &K3sHost,
    manager: &dyn PackageManager,
    found: &mut [FoundUpdate<PackageId>],
) -> Result<()> {
    let installed: BTreeSet<_> = (found.iter())
        .filter(|update| UpdateImpact::of_package(update.name.name()).is_none())
        .filter_map(|update| update.installed.clone())
        .collect();
    if installed.is_empty() {
        return Ok(());
    }

    let effects = manager.installed_effects(host, &installed).await?;
    let disruptive = disruptive_builds(host, effects).await?;
    for update in found {
        update.disruptive_trigger |=
            (update.installed.as_ref()).is_some_and(|build| disruptive.contains(build));
    }
    Ok(())
}

async fn disruptive_builds(host: &K3sHost, effects: EffectsByBuild) -> Result<BTreeSet<PackageId>> {
    let restarted = effects
        .values()
        .flat_map(|e| e.restarted_services.iter().cloned());
    let needed = Box::pin(needed_services(host, restarted.collect())).await?;
    Ok(select_disruptive(effects, &needed))
}

fn select_disruptive(
    effects: EffectsByBuild,
    needed: &BTreeSet<ServiceName>,
) -> BTreeSet<PackageId> {
    effects
        .into_iter()
        .filter(|(_, e)| e.is_disruptive || !e.restarted_services.is_disjoint(needed))
        .map(|(build, _)| build)
        .collect()
}

/// Returns the `services` that run, and whose restart would disrupt pods.
async fn needed_services(
    host: &K3sHost,
    services: BTreeSet<ServiceName>,
) -> Result<BTreeSet<ServiceName>> {
    let mut needed = BTreeSet::new();
    if services.is_empty() || !host.runs_systemd()? {
        return Ok(needed);
    }

    let host = &reconnect(host);
    let supporting = supporting_services(host, &describe_node(host).await).await?;
    for service in services {
        if is_disruptive(&service, &supporting) && host.systemd.is_running(service.as_str()).await?
        {
            needed.insert(service);
        }
    }
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use async_trait::async_trait;
    use system::{CommandOutput, Commands, Machine};
    use updates_packages::{PackageChange, PackageEffects};

    use super::*;

    /// A host on which the installed package `nic` has one file, and on which every command of apt fails.
    struct InstalledOnly {
        file: &'static str,
        has_sought_download: AtomicBool,
    }

    #[async_trait]
    impl Commands for InstalledOnly {
        async fn run(&self, binary: &str, _: &[&OsStr], _: Duration) -> Result<CommandOutput> {
            let (code, stdout) = match binary {
                "dpkg" => (0, "amd64".to_owned()),
                "dpkg-query" => (0, format!("nic\n {}\n", self.file)),
                _ => {
                    self.has_sought_download.store(true, Ordering::Relaxed);
                    (1, String::new())
                }
            };
            Ok(CommandOutput {
                code: Some(code),
                stdout,
                stderr: String::new(),
            })
        }

        fn which(&self, _: &OsStr) -> Option<PathBuf> {
            None
        }
    }

    #[tokio::test]
    async fn a_download_is_read_only_if_no_installed_build_requires_the_drain() {
        let root = tempfile::tempdir().unwrap();
        let plain = K3sHost::at(root.path());
        let mut managers = updates_packages::supported_managers().into_iter();
        let apt = managers.find(|manager| manager.name() == "apt").unwrap();
        let change = PackageChange {
            from: Some("nic=1".parse().unwrap()),
            to: "nic=2".parse().unwrap(),
        };
        let transaction = PackageTransaction {
            wanted: [change.to.clone()].into(),
            changes: [change].into(),
            ..PackageTransaction::default()
        };

        for (file, needs_download) in [
            ("/usr/lib/modules/7.1/extra/nic.ko", false),
            ("/usr/bin/nic", true),
        ] {
            let commands = Arc::new(InstalledOnly {
                file,
                has_sought_download: AtomicBool::new(false),
            });
            let machine = Machine::at(root.path()).with_commands(commands.clone());
            let host = K3sHost::new(machine, Arc::clone(plain.connector()));

            // An unreadable download also requires the drain.
            assert!(Box::pin(disrupts_pods(&host, &*apt, &transaction)).await);
            let has_sought = commands.has_sought_download.load(Ordering::Relaxed);
            assert_eq!(has_sought, needs_download, "{file}");
        }
    }

    #[test]
    fn a_build_is_disruptive_by_itself_or_through_a_needed_service() {
        let effects = [
            ("driver=1", "cron.service", true),
            ("editor=1", "cron.service", false),
            ("tunnel=1", "mesh.service", false),
        ]
        .map(|(build, service, is_disruptive)| {
            let effects = PackageEffects {
                restarted_services: [service.parse().unwrap()].into(),
                is_disruptive,
                ..PackageEffects::default()
            };
            (build.parse().unwrap(), effects)
        });

        let found = select_disruptive(effects.into(), &["mesh.service".parse().unwrap()].into());

        let names: Vec<_> = found.iter().map(PackageId::name).collect();
        assert_eq!(names, ["driver", "tunnel"]);
    }
}
