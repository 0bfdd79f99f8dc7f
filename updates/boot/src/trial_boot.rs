//! The operations that change which kernel boots next.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use system::{Context as _, Error, Machine, Result};
use templates::boot::KernelHook;

use crate::kernel::{flavor, supersedes};
use crate::loader::{DefaultEntry, Menu, OwnDefault, quote};
use crate::record::{DISARMED, RECORD, Record, STARTED, Stage, TrialBoot};
use crate::setup::read_menu;
use crate::{initramfs, units};

/// The hooks for Debian's kernel packages and for kernel-install(8).
const KERNEL_HOOKS: [&str; 2] = [
    "/etc/kernel/postinst.d/zzz-smartup",
    "/etc/kernel/install.d/99-smartup.install",
];

/// Keeps the running kernel as the default, whichever kernels are installed later. During a trial boot
/// and after [`revert`], the previous kernel stays the default instead.
///
/// # Errors
/// Fails if the kernel has no boot entry, or if the boot configuration cannot be changed.
pub async fn protect(machine: &Machine) -> Result<()> {
    let mut boot = Override::begin(machine)?.ok_or_else(no_loader)?;
    if !boot.is_in_trial_boot() {
        boot.forget_trial_boot().await?;
    }
    boot.apply().await
}

/// Makes the next boot, and only that boot, start `kernel`. The host returns to the confirmed kernel
/// after a panic, or `timeout` after the start of `kernel` unless [`disarm`] is called.
///
/// systemd first runs the command line `extend`. If that command exits with 0 within 30 seconds, the
/// trial continues, and systemd runs the command again after 5 minutes.
///
/// # Errors
/// Fails if either kernel has no complete boot entry, or if the boot configuration cannot be
/// changed. The caller must not reboot then.
pub async fn arm(machine: &Machine, kernel: &str, timeout: Duration, extend: &str) -> Result<()> {
    let mut boot = Override::begin(machine)?.ok_or_else(no_loader)?;
    boot.forget_trial_boot().await?;
    boot.apply().await?;
    boot.check_complete(kernel)?;

    let mut trial_boot = TrialBoot {
        kernel: kernel.to_owned(),
        armed_in: machine.boot_id()?,
        is_selected: false,
    };
    machine.fs.remove_file(STARTED)?;
    boot.record.withheld.remove(kernel);
    boot.record.trial_boot = Some(trial_boot.clone());
    boot.record.save(machine)?;

    units::install(machine, &trial_boot, timeout, extend)?;
    boot.menu
        .boot_once(
            machine,
            &boot.record.confirmed,
            kernel,
            &trial_boot.parameter(),
        )
        .await?;

    trial_boot.is_selected = true;
    boot.record.trial_boot = Some(trial_boot);
    boot.record.save(machine)
}

/// Stops the timer if a trial boot is running. The previous kernel stays the default. Runs no command,
/// and therefore also works from a pod.
///
/// # Errors
/// Fails if the timer can still reboot the host.
pub async fn disarm(machine: &Machine) -> Result<()> {
    let Some(record) = Record::load(machine)? else {
        return Ok(());
    };
    if record.stage(machine)? != Some(Stage::Running) {
        return Ok(());
    }

    // The file alone prevents the reboot, also if systemd starts the timer again. A running
    // service must not be stopped, because systemd would count the signal as its failure.
    machine.fs.write_atomically(DISARMED, b"", 0o644)?;
    if let Err(e) = machine.systemd.stop_unit(units::TIMER).await {
        tracing::debug!("{}", e.chain());
    }
    Ok(())
}

/// Accepts the kernel that is running on trial, and then acts like [`release`].
///
/// # Errors
/// Fails if the boot configuration cannot be read or changed.
pub async fn confirm(machine: &Machine) -> Result<()> {
    disarm(machine).await?;

    if let Some(mut boot) = Override::load(machine)?.filter(Override::is_in_trial_boot) {
        // After `revert` and `restore`, the running kernel must not become the default again.
        if !boot.record.withheld.contains(&machine.kernel_release()) {
            boot.record.accept_running_kernel(machine)?;
        }
        boot.record.trial_boot = None;
        boot.record.save(machine)?;
    }
    release(machine).await
}

/// Returns true if smartup can change the default kernel of the host's boot loader.
///
/// # Errors
/// Fails if the boot configuration cannot be read.
pub fn can_revert(machine: &Machine) -> Result<bool> {
    let menu = read_menu(machine, Record::load(machine)?.as_ref())?;
    Ok(menu.as_ref().is_some_and(Menu::can_override))
}

/// Makes `kernel` the default instead of the running kernel, which is about to be rolled back. Needs
/// no one-time boot.
///
/// # Errors
/// Fails unless [`can_revert`] is true, if `kernel` has no boot entry, or if the boot configuration
/// cannot be changed.
pub async fn revert(machine: &Machine, kernel: &str) -> Result<()> {
    let Some(mut boot) = Override::begin(machine)?.filter(|boot| boot.menu.can_override()) else {
        return Err(
            Error::failed("cannot select a kernel with the host's boot loader")
                .hint(format!("boot kernel {kernel} manually")),
        );
    };
    if boot.stage == Some(Stage::Armed) {
        boot.forget_trial_boot().await?;
    }

    if machine.kernel_release() != kernel {
        boot.record.withheld.insert(machine.kernel_release());
    }
    kernel.clone_into(&mut boot.record.confirmed);
    boot.record.confirmed_in = machine.boot_id()?;
    boot.apply().await
}

/// Replaces the releases that get no trial boot, and ends the report of a fallback. The default kernel
/// does not change, because only a trial boot ends the override. Does nothing without an override, or
/// during a trial boot.
///
/// # Errors
/// Fails if the boot configuration cannot be read or changed.
pub async fn withhold(machine: &Machine, kernels: BTreeSet<String>) -> Result<()> {
    let Some(mut boot) = Override::load(machine)?.filter(|boot| !boot.is_in_trial_boot()) else {
        return Ok(());
    };
    boot.forget_trial_boot().await?;

    // The rollback of the running kernel is not complete before the reboot.
    let running = machine.kernel_release();
    boot.record.withheld.retain(|kernel| *kernel == running);
    boot.record.withheld.extend(kernels);
    boot.record.save(machine)
}

/// Makes the withheld releases for which `is_requested` returns true available for another trial boot.
///
/// # Errors
/// Fails if the boot configuration cannot be read or changed.
pub async fn readmit(machine: &Machine, is_requested: impl Fn(&str) -> bool) -> Result<()> {
    let Some(mut boot) = Override::load(machine)?.filter(|boot| !boot.is_in_trial_boot()) else {
        return Ok(());
    };
    if !boot
        .record
        .withheld
        .iter()
        .any(|kernel| is_requested(kernel))
    {
        return Ok(());
    }

    boot.forget_trial_boot().await?;
    boot.record.withheld.retain(|kernel| !is_requested(kernel));
    boot.record.save(machine)
}

/// Removes the override unless an untried or withheld kernel would become the default. Cancels a
/// trial that has not started, and leaves a running trial alone.
///
/// # Errors
/// Fails if the boot configuration cannot be read or changed.
pub async fn release(machine: &Machine) -> Result<()> {
    let Some(mut boot) = Override::load(machine)?.filter(|boot| !boot.is_in_trial_boot()) else {
        return Ok(());
    };

    let unconfirmed = boot.unconfirmed_kernels()?;
    let Record {
        withheld,
        trial_boot,
        ..
    } = &mut boot.record;
    withheld.retain(|kernel| unconfirmed.contains(kernel));
    let has_fallen_back = matches!(boot.stage, Some(Stage::BootFailed | Stage::Unconfirmed));
    let is_installed = trial_boot
        .as_ref()
        .is_some_and(|trial_boot| withheld.contains(&trial_boot.kernel));
    if !has_fallen_back || !is_installed {
        boot.forget_trial_boot().await?;
    }

    if unconfirmed.is_empty() {
        boot.remove().await
    } else {
        boot.apply().await
    }
}

/// Restores the host's own boot configuration, because smartup will run no further trial.
///
/// A kernel on trial has not passed its checks, and is withheld. Its timer no longer reboots the
/// host. If the newest kernel is withheld or incomplete, the confirmed kernel stays the default until
/// a later kernel is installed. The result is then a message for the administrator.
///
/// # Errors
/// Fails if the boot configuration cannot be read or changed.
pub async fn restore(machine: &Machine) -> Result<Option<String>> {
    if !machine.fs.exists(RECORD)? || machine.dry_run.skips("restore the boot configuration") {
        return Ok(None);
    }

    if let Some(mut boot) = Override::load(machine)?
        && (boot.is_in_trial_boot() || boot.stage == Some(Stage::Armed))
    {
        let record = &mut boot.record;
        let kernel = record
            .trial_boot
            .as_ref()
            .map(|trial_boot| trial_boot.kernel.clone());
        record.withheld.extend(kernel);
        // Otherwise, the running kernel would count as the administrator's choice after the trial boot.
        record.confirmed_in = machine.boot_id()?;
        record.save(machine)?;
    }

    confirm(machine).await?;
    let Some(boot) = Override::load(machine)? else {
        return Ok(None);
    };

    let Record {
        confirmed,
        withheld,
        ..
    } = &boot.record;
    let failed = boot
        .unconfirmed_kernels()?
        .pop()
        .filter(|newest| withheld.contains(newest) || boot.check_complete(newest).is_err());
    let Some(failed) = failed else {
        return boot.remove().await.map(|()| None);
    };

    let hook = KernelHook {
        failed: &quote(&failed),
        undo: &boot.menu.undo_command(),
        files: &format!("{RECORD} {STARTED} {}", KERNEL_HOOKS.join(" ")),
    };
    let hook = hook.render().context("cannot generate the kernel hook")?;
    for path in KERNEL_HOOKS {
        units::create_file(machine, Path::new(path), &hook, 0o755)?;
    }
    Ok(Some(format!(
        "kernel {failed} has not passed a trial boot, so kernel {confirmed} stays the default until \
         a later kernel is installed"
    )))
}

fn no_loader() -> Error {
    Error::failed(
        "cannot select a kernel, because the host was not started by GRUB or systemd-boot",
    )
    .hint("set `trialBoot: never` to update the host without a fallback")
}

/// smartup's override of the default entry, during one operation.
struct Override<'a> {
    machine: &'a Machine,
    menu: Menu,
    record: Record,
    stage: Option<Stage>,
}

impl<'a> Override<'a> {
    fn load(machine: &'a Machine) -> Result<Option<Self>> {
        if machine.fs.exists(RECORD)? {
            Self::begin(machine)
        } else {
            Ok(None)
        }
    }

    /// Returns the existing override, or an unsaved override for the running kernel. Returns `None`
    /// without a supported boot loader.
    fn begin(machine: &'a Machine) -> Result<Option<Self>> {
        let record = Record::load(machine)?;
        let Some(menu) = read_menu(machine, record.as_ref())? else {
            return Ok(None);
        };

        let record = match record {
            Some(record) => record.current(machine)?,
            None => Record {
                confirmed: machine.kernel_release(),
                confirmed_in: machine.boot_id()?,
                withheld: BTreeSet::new(),
                trial_boot: None,
                own_default: OwnDefault::default(),
            },
        };
        let stage = record.stage(machine)?;

        Ok(Some(Self {
            machine,
            menu,
            record,
            stage,
        }))
    }

    fn is_in_trial_boot(&self) -> bool {
        matches!(self.stage, Some(Stage::Running | Stage::Disarmed))
    }

    /// Fails if the entry of `kernel` lacks a file.
    fn check_complete(&self, kernel: &str) -> Result<()> {
        let (machine, confirmed) = (self.machine, &self.record.confirmed);
        let file = match self.menu.missing_file(machine, kernel)? {
            Some(file) => file,
            None if initramfs::is_missing(machine, Some(&self.menu), kernel, confirmed)? => {
                "an initramfs"
            }
            None => return Ok(()),
        };
        Err(
            Error::failed(format!("the boot entry of kernel {kernel} lacks {file}"))
                .hint("reinstall the kernel package"),
        )
    }

    /// Returns the kernels that the override keeps from booting, oldest first. The administrator's
    /// choice of an older kernel or of another flavor takes precedence over the override.
    fn unconfirmed_kernels(&self) -> Result<Vec<String>> {
        let confirmed = &self.record.confirmed;
        let follows_updates = match &self.menu.default {
            DefaultEntry::Kernel(default) => {
                self.menu.pinned().is_none() && flavor(default) == flavor(confirmed)
            }
            DefaultEntry::Other => false,
            // The default can be a withheld kernel.
            DefaultEntry::Unknown => true,
        };
        if !follows_updates || self.menu.entry(confirmed).is_err() {
            return Ok(Vec::new());
        }

        let mut kernels = self.menu.installed_kernels(self.machine)?;
        kernels.retain(|kernel| supersedes(kernel, confirmed));
        Ok(kernels)
    }

    /// Cancels a trial boot. A reboot at any point neither counts as a failure of the kernel, nor starts
    /// a timer that the record does not explain.
    async fn forget_trial_boot(&mut self) -> Result<()> {
        if let Some(trial_boot) = &mut self.record.trial_boot {
            trial_boot.is_selected = false;
            self.record.save(self.machine)?;
            self.menu.cancel_boot_once(self.machine).await?;
        }
        self.record.trial_boot = None;
        Ok(())
    }

    /// Saves the record, and makes the confirmed kernel the default.
    async fn apply(&mut self) -> Result<()> {
        let entry = self.menu.entry(&self.record.confirmed)?;
        self.record.own_default = self.menu.own_default(entry);
        self.record.save(self.machine)?;

        // The removal of the one-time entry destroys the evidence that GRUB has skipped the trial boot.
        if self.stage == Some(Stage::Unconfirmed) {
            self.machine.fs.write_atomically(STARTED, b"", 0o600)?;
        }
        self.menu.set_default(self.machine, Some(entry)).await?;
        self.remove_files()
    }

    async fn remove(&self) -> Result<()> {
        self.menu.set_default(self.machine, None).await?;
        self.remove_files()?;
        Record::remove(self.machine)
    }

    fn remove_files(&self) -> Result<()> {
        if !self.is_in_trial_boot() {
            units::remove(self.machine)?;
        }
        KERNEL_HOOKS
            .iter()
            .try_for_each(|path| self.machine.fs.remove_file(path))
    }
}
