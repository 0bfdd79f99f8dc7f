//! One interface to the supported boot loaders.

mod bls;
mod command;
mod entry;
#[cfg(fuzzing)]
pub mod fuzzing;
mod grub;
mod systemd_boot;

use std::fmt;

use system::{Error, Machine, Result};
use uapi_version::strverscmp;

use crate::kernel::{image_release, supersedes};
pub(crate) use command::quote;
pub(crate) use entry::DefaultEntry;
use entry::Entry;
use grub::Grub;
pub(crate) use systemd_boot::OwnDefault;
use systemd_boot::SystemdBoot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loader {
    /// GRUB with a generated menu, as on Debian and Ubuntu.
    Grub,
    /// GRUB with Boot Loader Specification entries, as on RHEL.
    GrubBls,
    SystemdBoot,
}

impl fmt::Display for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Grub | Self::GrubBls => "GRUB",
            Self::SystemdBoot => "systemd-boot",
        })
    }
}

enum Backend {
    Grub(Grub),
    SystemdBoot(SystemdBoot),
}

/// The boot menu of a host, without smartup's changes.
pub(crate) struct Menu {
    backend: Backend,
    entries: Vec<Entry>,
    pub default: DefaultEntry,
}

impl Menu {
    /// Returns `None` if no supported boot loader has started the host.
    pub fn read(machine: &Machine, recorded: Option<&OwnDefault>) -> Result<Option<Self>> {
        let ((entries, default), backend) =
            if let Some(loader) = SystemdBoot::detect(machine, recorded)? {
                (loader.menu(machine)?, Backend::SystemdBoot(loader))
            } else if let Some(grub) = Grub::detect(machine)? {
                (grub.menu(machine)?, Backend::Grub(grub))
            } else {
                return Ok(None);
            };
        Ok(Some(Self {
            backend,
            entries,
            default,
        }))
    }

    pub fn loader(&self) -> Loader {
        match &self.backend {
            Backend::Grub(grub) if grub.uses_bls() => Loader::GrubBls,
            Backend::Grub(_) => Loader::Grub,
            Backend::SystemdBoot(_) => Loader::SystemdBoot,
        }
    }

    pub fn entry(&self, kernel: &str) -> Result<&Entry> {
        self.entries
            .iter()
            .find(|entry| entry.kernel == kernel)
            .ok_or_else(|| {
                Error::failed(format!(
                    "{} has no separate entry for kernel {kernel}",
                    self.loader()
                ))
                .hint("reinstall the kernel package to create the entry")
            })
    }

    /// Returns the default kernel if the menu has a newer one. A default that names the newest
    /// kernel is not a pin yet, because RHEL moves such a default with each installation.
    pub fn pinned(&self) -> Option<&str> {
        let default = self.default.kernel()?;
        self.entries
            .iter()
            .any(|entry| supersedes(&entry.kernel, default))
            .then_some(default)
    }

    /// Returns the releases in the menu and in `/boot`, oldest first. The image of a partially
    /// installed kernel gets an entry as soon as any package regenerates the menu.
    pub fn installed_kernels(&self, machine: &Machine) -> Result<Vec<String>> {
        let files = machine.fs.entries("/boot")?;
        let images = files
            .iter()
            .filter_map(|path| image_release(path.to_str()?));
        let listed = self.entries.iter().map(|entry| entry.kernel.as_str());

        let mut kernels: Vec<_> = images.chain(listed).map(str::to_owned).collect();
        kernels.sort_by(|a, b| strverscmp(a, b));
        Ok(kernels)
    }

    /// Returns a file that the entry of `kernel` names, and that does not exist.
    pub fn missing_file(&self, machine: &Machine, kernel: &str) -> Result<Option<&str>> {
        bls::missing_file(machine, self.entry(kernel)?)
    }

    pub fn can_override(&self) -> bool {
        let is_prevented = match &self.backend {
            Backend::Grub(grub) => grub.override_obstacle(&self.entries).is_some(),
            Backend::SystemdBoot(_) => false,
        };
        !is_prevented && !self.entries.is_empty()
    }

    /// Returns the reason why a one-time boot is not safe.
    pub async fn obstacle(&self, machine: &Machine) -> Result<Option<String>> {
        match &self.backend {
            Backend::Grub(grub) => Ok(grub.obstacle(machine, &self.entries).await),
            Backend::SystemdBoot(_) => systemd_boot::obstacle(machine),
        }
    }

    /// Names the part of the setup that `integration/tests/vm/` does not cover.
    pub fn untested(&self, machine: &Machine) -> Result<Option<&'static str>> {
        let is_x86 = cfg!(target_arch = "x86_64");
        let is_arm_with_uefi = cfg!(target_arch = "aarch64") && grub::is_uefi(machine)?;

        Ok(match &self.backend {
            Backend::Grub(grub) if is_x86 || is_arm_with_uefi => grub.untested(),
            Backend::SystemdBoot(_) if is_x86 => None,
            _ => Some("this boot loader on this CPU architecture"),
        })
    }

    /// Returns the value to record before `next` becomes the default.
    pub fn own_default(&self, next: &Entry) -> OwnDefault {
        match &self.backend {
            Backend::Grub(_) => OwnDefault::default(),
            Backend::SystemdBoot(loader) => loader.own_default(next),
        }
    }

    /// Removes the trial boot entry, and overrides the default. `None` restores the host's own default.
    pub async fn set_default(&self, machine: &Machine, default: Option<&Entry>) -> Result<()> {
        // If the one-time entry does not exist, GRUB boots the first entry instead of the default.
        self.cancel_boot_once(machine).await?;
        bls::remove_trial_boot(machine, &self.entries)?;

        match &self.backend {
            Backend::Grub(grub) => grub.write_override(machine, default, "").await,
            Backend::SystemdBoot(loader) => loader.write_override(machine, default).await,
        }
    }

    /// Returns a shell command that restores the host's own default.
    pub fn undo_command(&self) -> String {
        match &self.backend {
            Backend::Grub(grub) => grub.undo_command(),
            Backend::SystemdBoot(loader) => loader.undo_command(),
        }
    }

    /// Selects a copy of the entry of `kernel` with `parameter` for the next boot. The kernel
    /// `default` must already be the default.
    pub async fn boot_once(
        &self,
        machine: &Machine,
        default: &str,
        kernel: &str,
        parameter: &str,
    ) -> Result<()> {
        let entry = self.entry(kernel)?;
        if let Some(file) = &entry.file {
            bls::write_trial_boot(machine, file, &entry.text, parameter)?;
            command::flush(machine, file).await?;
        }

        let Backend::Grub(grub) = &self.backend else {
            return systemd_boot::select_trial_boot(machine).await;
        };
        if !grub.uses_bls() {
            grub.write_trial_boot(machine, self.entry(default)?, entry, parameter)
                .await?;
        }
        grub.select_trial_boot(machine).await
    }

    /// Cancels smartup's one-time boot, but not a one-time boot of the administrator.
    pub async fn cancel_boot_once(&self, machine: &Machine) -> Result<()> {
        match &self.backend {
            Backend::Grub(grub) => grub.deselect_trial_boot(machine).await,
            Backend::SystemdBoot(_) => systemd_boot::deselect_trial_boot(machine).await,
        }
    }
}

/// After a reboot, returns true if GRUB could not clear the one-time entry, and so did not use it.
pub(crate) fn has_skipped_trial_boot(machine: &Machine) -> Result<bool> {
    Grub::detect(machine)?.map_or(Ok(false), |grub| grub.is_trial_boot_selected(machine))
}
