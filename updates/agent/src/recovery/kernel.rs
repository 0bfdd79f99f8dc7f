//! Applies the `trialBoot` setting to the boot loader.

use std::time::Duration;

use kubernetes::quorum::StopPurpose;
use system::{Error, Machine, Result};
use updates_api::api::{
    BootCheck, HostRules, TrialBoot, TrialBootPolicy, TrialBootState, WithheldKernels,
};
use updates_boot::{Stage, State};
use updates_packages::{PackageManager, PackageTransaction};

use crate::node_runtime::{K3sHost, describe_node, etcd, next_boot};
use crate::state_dir::{StateDir, binary_path};
use crate::task::{BootTarget, RebootBlockers, shorten_text};

/// The state file that records whether the only server's API failed to start in the last trial.
const API_FAILURE_FILE: &str = "trial-boot-api-failed.json";
/// The volatile state file with the reason why the timer of the trial boot has not rebooted the host.
const POSTPONEMENT_FILE: &str = "trial-boot-postponed.json";

pub(super) fn trial_boot(machine: &Machine) -> Result<Option<TrialBoot>> {
    let State::TrialBoot { kernel, stage } = updates_boot::state(machine)? else {
        return Ok(None);
    };

    let state = match stage {
        Stage::Armed => TrialBootState::Armed,
        Stage::Running => TrialBootState::Running,
        Stage::Disarmed => TrialBootState::Disarmed,
        Stage::Unconfirmed if !has_api_failed(machine)? => TrialBootState::Unconfirmed,
        Stage::Unconfirmed | Stage::BootFailed => TrialBootState::BootFailed,
    };
    let fallback_postponed = match state {
        TrialBootState::Running => StateDir::of(machine).read_volatile(POSTPONEMENT_FILE)?,
        _ => None,
    };
    Ok(Some(TrialBoot {
        kernel,
        state,
        fallback_postponed,
    }))
}

/// Runs all boot checks that `rules` do not skip.
pub(crate) async fn reboot_blockers(
    host: &K3sHost,
    manager: Option<&dyn PackageManager>,
    rules: &HostRules,
) -> Result<RebootBlockers> {
    let skipped = &rules.skip_boot_checks;
    let runtime = describe_node(host).await;
    if let Some(reason) = &runtime.unknown_directories
        && !skipped.contains(&BootCheck::Fstab)
    {
        return Err(Error::failed(reason.clone()));
    }

    let directories: Vec<_> = runtime.data_directories.iter().cloned().collect();
    Ok(RebootBlockers {
        host: updates_packages::reboot_blocker(host, manager, &directories, skipped).await?,
        kubernetes: next_boot::obstacle(host, &runtime, skipped).await,
    })
}

/// Returns the reason why a reboot without the controller would cost etcd its quorum.
pub(super) async fn quorum_obstacle(host: &K3sHost) -> Option<String> {
    etcd::stop_obstacle(host, &describe_node(host).await, StopPurpose::Repair).await
}

/// Decides whether a trial boot continues after its time limit.
///
/// # Errors
/// Fails if the host must return to its previous kernel now. systemd then reboots the host.
pub async fn extend_trial_boot(host: &K3sHost) -> Result<()> {
    if let Some(reason) = quorum_obstacle(host).await {
        tracing::warn!("postponing the return to the previous kernel: {reason}");
        if let Err(e) = StateDir::of(host).write_volatile(POSTPONEMENT_FILE, &reason) {
            tracing::warn!("cannot report the postponement: {}", e.chain());
        }
        return Ok(());
    }

    // The node may have passed its checks during the queries.
    match updates_boot::state(host)? {
        State::TrialBoot {
            stage: Stage::Disarmed,
            ..
        } => Ok(()),
        _ => Err(Error::failed("the trial boot was not confirmed in time")),
    }
}

fn has_api_failed(machine: &Machine) -> Result<bool> {
    let state_dir = StateDir::of(machine);
    Ok(state_dir.read_or_quarantine(API_FAILURE_FILE)? == Some(true))
}

pub(super) fn record_api_failure(machine: &Machine, has_failed: bool) -> Result<()> {
    if has_api_failed(machine)? == has_failed {
        return Ok(());
    }
    StateDir::of(machine).write_json(API_FAILURE_FILE, &has_failed)
}

/// Returns the reason why a new kernel boots without a trial boot, or `None` if the host has a fallback.
pub(crate) async fn no_fallback(machine: &Machine, rules: &HostRules) -> Option<String> {
    if rules.trial_boot == TrialBootPolicy::Never {
        return Some("trialBoot is set to never".into());
    }

    let reason = match updates_boot::inspect(machine).await {
        Ok(setup) => setup.no_fallback(rules.trial_boot == TrialBootPolicy::Always)?,
        Err(e) => format!("cannot inspect the boot loader: {}", e.chain()),
    };
    Some(shorten_text(&reason))
}

/// Returns true if the node must be drained before `transaction` is installed. An additional kernel
/// needs no drain if [`protect`] keeps that kernel from booting until its trial.
pub(crate) async fn requires_drain(
    machine: &Machine,
    rules: &HostRules,
    transaction: &PackageTransaction,
) -> bool {
    if updates_packages::rollback::only_adds_kernel(transaction, &machine.kernel_release()) {
        no_fallback(machine, rules).await.is_some()
    } else {
        !transaction.impact().is_empty()
    }
}

/// Keeps the running kernel as the default during an installation.
pub(crate) async fn protect(machine: &Machine, rules: &HostRules) -> Result<()> {
    match no_fallback(machine, rules).await {
        None => updates_boot::protect(machine).await,
        Some(_) => Ok(()),
    }
}

/// Replaces the host's withheld kernels with the controller's. Also keeps a kernel that smartup has
/// not installed from becoming the default, if the host supports a trial boot of that kernel later.
pub(crate) async fn withhold(
    machine: &Machine,
    manager: Option<&dyn PackageManager>,
    rules: &HostRules,
    withheld: &WithheldKernels,
) -> Result<()> {
    let releases = updates_packages::withheld_releases(machine, manager, withheld).await?;
    if !releases.is_empty() && updates_boot::state(machine)? == State::Unprotected {
        protect(machine, rules).await?;
    }
    updates_boot::withhold(machine, releases).await
}

/// Configures the boot loader, so that the next boot starts `target`.
pub(crate) async fn select(
    machine: &Machine,
    rules: &HostRules,
    target: &BootTarget,
) -> Result<()> {
    let BootTarget::New {
        kernel,
        trial_boot_seconds,
    } = target
    else {
        return Ok(());
    };

    if let Some(reason) = no_fallback(machine, rules).await {
        tracing::info!("booting kernel {kernel} without a trial boot: {reason}");
        // The setting may have changed since the installation, or since a trial boot was armed.
        updates_boot::confirm(machine).await?;
        return updates_boot::restore(machine).await.map(drop);
    }

    record_api_failure(machine, false)?;
    let timeout = Duration::from_secs((*trial_boot_seconds).into());
    // SELinux only allows systemd to execute binaries in system directories.
    let extend = format!(
        "/usr/bin/env {} --verbose operator extend-trial-boot",
        binary_path().display()
    );
    updates_boot::arm(machine, kernel, timeout, &extend).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_api_failure_loads_whole() {
        for sample in integration_formats::samples("trial-boot-api-failed") {
            let root = sample.on_host("/var/lib/smartup/updates/trial-boot-api-failed.json");
            sample.assert_whole(&has_api_failed(&Machine::at(root.path())).unwrap());
        }
    }

    #[test]
    fn each_stored_postponement_loads_whole() {
        for sample in integration_formats::samples("trial-boot-postponed") {
            let root = sample.on_host("/run/smartup/trial-boot-postponed.json");
            let state_dir = StateDir::of(&Machine::at(root.path()));
            sample.assert_whole(
                &state_dir
                    .read_volatile::<String>(POSTPONEMENT_FILE)
                    .unwrap(),
            );
        }
    }
}
