//! Applies the `trialBoot` setting to the boot loader.

use std::time::Duration;

use system::{Machine, Result};
use updates_api::api::{HostRules, Trial, TrialBoots, TrialState};
use updates_boot::{Stage, State};
use updates_packages::PackageTransaction;

use crate::state_dir::StateDir;
use crate::task::{BootTarget, shorten_text};

/// The state file that records whether the only server's API failed to start in the last trial.
const API_FAILURE_FILE: &str = "trial-api-failed.json";

/// Returns the trial boot that is in progress or has failed.
pub(super) fn trial(machine: &Machine) -> Result<Option<Trial>> {
    let State::Trial { kernel, stage } = updates_boot::state(machine)? else {
        return Ok(None);
    };

    let state = match stage {
        Stage::Armed => TrialState::Armed,
        Stage::Running => TrialState::Running,
        Stage::Disarmed => TrialState::Disarmed,
        Stage::Unconfirmed if !has_api_failed(machine)? => TrialState::Unconfirmed,
        Stage::Unconfirmed | Stage::BootFailed => TrialState::BootFailed,
    };
    Ok(Some(Trial { kernel, state }))
}

fn has_api_failed(machine: &Machine) -> Result<bool> {
    let state_dir = StateDir::of(machine);
    Ok(state_dir.read_or_quarantine(API_FAILURE_FILE)? == Some(true))
}

/// Records whether the API has failed to start with the kernel on trial.
pub(super) fn record_api_failure(machine: &Machine, has_failed: bool) -> Result<()> {
    if has_api_failed(machine)? == has_failed {
        return Ok(());
    }
    StateDir::of(machine).write_json(API_FAILURE_FILE, &has_failed)
}

/// Returns the reason why a new kernel boots without a trial, or `None` if the host has a fallback.
pub(crate) async fn no_fallback(machine: &Machine, rules: &HostRules) -> Option<String> {
    if rules.trial_boot == TrialBoots::Never {
        return Some("trialBoot is set to never".into());
    }

    let reason = match updates_boot::inspect(machine).await {
        Ok(setup) => setup.no_fallback(rules.trial_boot == TrialBoots::Always)?,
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

/// Configures the boot loader, so that the next boot starts `target`.
pub(crate) async fn select(
    machine: &Machine,
    rules: &HostRules,
    target: &BootTarget,
) -> Result<()> {
    let BootTarget::New {
        kernel,
        trial_seconds,
    } = target
    else {
        return Ok(());
    };

    if let Some(reason) = no_fallback(machine, rules).await {
        tracing::info!("booting kernel {kernel} without a trial: {reason}");
        // The setting may have changed since the installation.
        return updates_boot::restore(machine).await.map(drop);
    }

    record_api_failure(machine, false)?;
    updates_boot::arm(
        machine,
        kernel,
        Duration::from_secs((*trial_seconds).into()),
    )
    .await
}
