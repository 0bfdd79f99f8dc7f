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
    // The directory exists only if systemd is running (sd_booted(3)).
    if services.is_empty() || !host.fs.exists("/run/systemd/system")? {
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
    use updates_packages::PackageEffects;

    use super::*;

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
