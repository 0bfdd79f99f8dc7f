//! Predicts the reboots from the code that the running services have loaded.

use std::collections::{BTreeMap, BTreeSet};

use system::{Machine, Result};
use updates_api::api::HostRules;
use updates_api::{FoundUpdate, PackageId};
use updates_packages::{PackageManager, ReplacedFiles, packaged_paths};

use crate::node_runtime::K3sHost;
use crate::outdated_services::OutdatedServices;

/// Marks each update whose installed build is in use by a service that only a reboot restarts.
///
/// # Errors
/// Fails if the processes, their units or the owners of their files cannot be read.
pub(super) async fn predict_reboots(
    host: &K3sHost,
    manager: &dyn PackageManager,
    rules: &HostRules,
    found: &mut [FoundUpdate<PackageId>],
) -> Result<()> {
    let has_upgrade = found.iter().any(|update| update.installed.is_some());
    if !has_upgrade || !host.runs_systemd()? {
        return Ok(());
    }

    let mut services = Box::pin(OutdatedServices::predict(host, rules)).await?;
    services
        .files
        .retain(|service, _| services.reboot_only.contains(service));
    mark_updates(host, manager, &services.files, found).await
}

async fn mark_updates(
    host: &Machine,
    manager: &dyn PackageManager,
    loaded: &ReplacedFiles,
    found: &mut [FoundUpdate<PackageId>],
) -> Result<()> {
    if loaded.is_empty() {
        return Ok(());
    }

    // One query rules out most updates. Only the rest needs a query for each service.
    let installed: BTreeSet<_> = found.iter().filter_map(|u| u.installed.clone()).collect();
    let files = loaded.values().flatten();
    let paths = files.flat_map(|file| packaged_paths(file)).collect();
    let mut open = BTreeSet::from_iter(manager.owners(host, &paths, &installed).await?);

    let mut users = BTreeMap::new();
    for (service, files) in loaded {
        if open.is_empty() {
            break;
        }
        let paths = files.iter().flat_map(|file| packaged_paths(file)).collect();
        let owners = manager.owners(host, &paths, &open).await?;
        for build in owners {
            open.remove(&build);
            users.insert(build, service);
        }
    }

    for update in found {
        let user = update.installed.as_ref().and_then(|build| users.get(build));
        update.reboot_service = user.map(|service| (*service).clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use system::{CommandOutput, Commands};

    use super::*;

    /// A `dpkg-query` for which the package NAME owns `/usr/lib/NAME`.
    struct DpkgQuery;

    #[async_trait]
    impl Commands for DpkgQuery {
        async fn run(&self, _: &str, args: &[&OsStr], _: Duration) -> Result<CommandOutput> {
            let owners: Vec<_> = args
                .iter()
                .filter_map(|arg| arg.to_str()?.strip_prefix("/usr/lib/"))
                .collect();
            Ok(CommandOutput {
                code: Some(0),
                stdout: owners.join("\n"),
                stderr: String::new(),
            })
        }

        fn which(&self, _: &OsStr) -> Option<PathBuf> {
            None
        }
    }

    #[tokio::test]
    async fn an_update_names_a_service_that_has_loaded_its_installed_build() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path()).with_commands(Arc::new(DpkgQuery));
        let mut managers = updates_packages::supported_managers().into_iter();
        let apt = managers.find(|manager| manager.name() == "apt").unwrap();

        let loaded: ReplacedFiles = [("dbus.service", "libexpat"), ("frr.service", "libssl")]
            .map(|(unit, file)| {
                let files = ["libc", file].map(|name| format!("/usr/lib/{name}"));
                (unit.parse().unwrap(), BTreeSet::from(files))
            })
            .into();
        let mut found = ["libc", "libssl", "vim"].map(|name| FoundUpdate {
            installed: Some(format!("{name}=1").parse().unwrap()),
            ..FoundUpdate::from(format!("{name}=2").parse::<PackageId>().unwrap())
        });

        mark_updates(&host, &*apt, &loaded, &mut found)
            .await
            .unwrap();

        let services = found.map(|update| update.reboot_service.map_or_default(|s| s.to_string()));
        assert_eq!(services, ["dbus.service", "frr.service", ""]);
    }
}
