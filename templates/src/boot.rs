//! Templates of the files that boot a kernel on trial.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The systemd units of one trial boot.
#[derive(Debug, Serialize)]
pub struct TrialBootUnits<'a> {
    /// The kernel parameter that only this trial has.
    pub parameter: &'a str,
    /// The seconds from the start of the kernel until the host reboots.
    pub seconds: u64,
    /// The path of the file that records that the trial has reached userspace.
    pub started: &'a str,
    /// The path of the file that prevents the reboot.
    pub disarmed: &'a str,
    /// The command line that postpones the reboot by exiting with 0.
    pub extend: &'a str,
}

impl TrialBootUnits<'_> {
    /// Renders the timer that limits the trial.
    pub fn timer(&self) -> Result<String, RenderError> {
        render_template(
            "boot/trial-boot.timer",
            include_str!("../boot/trial-boot.timer.tera"),
            self,
        )
    }

    /// Renders the service that reboots the host unless `extend` succeeds.
    pub fn reboot_service(&self) -> Result<String, RenderError> {
        render_template(
            "boot/trial-boot.service",
            include_str!("../boot/trial-boot.service.tera"),
            self,
        )
    }

    /// Renders the service that records the start of the trial.
    pub fn started_service(&self) -> Result<String, RenderError> {
        render_template(
            "boot/trial-boot-started.service",
            include_str!("../boot/trial-boot-started.service.tera"),
            self,
        )
    }

    /// Renders the drop-in that suspends `purge-kernels.service`.
    pub fn purge_drop_in(&self) -> Result<String, RenderError> {
        render_template(
            "boot/purge-kernels.conf",
            include_str!("../boot/purge-kernels.conf.tera"),
            self,
        )
    }
}

/// smartup's part of GRUB's `custom.cfg`.
#[derive(Debug, Serialize)]
pub struct GrubOverride<'a> {
    /// The default entry, quoted as a shell word.
    pub default: &'a str,
    /// The ID of the trial entry.
    pub trial_boot_id: &'a str,
    /// The commands of the trial entry. If empty, the file defines no entry.
    pub trial_boot: &'a str,
}

impl GrubOverride<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "boot/custom.cfg",
            include_str!("../boot/custom.cfg.tera"),
            self,
        )
    }
}

/// A kernel installation hook that removes smartup's default entry without smartup.
#[derive(Debug, Serialize)]
pub struct KernelHook<'a> {
    /// The release of the failed kernel, quoted as a shell word.
    pub failed: &'a str,
    /// The shell command that restores the host's own default.
    pub undo: &'a str,
    /// The files to delete afterwards, as shell words.
    pub files: &'a str,
}

impl KernelHook<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "boot/kernel-hook.sh",
            include_str!("../boot/kernel-hook.sh.tera"),
            self,
        )
    }
}
