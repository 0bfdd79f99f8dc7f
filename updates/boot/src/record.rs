//! The durable record of smartup's override, and the state that follows from the record.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use system::{Context as _, Machine, Result};

const DIRECTORY: &str = "/var/lib/smartup/boot";
pub(crate) const RECORD: &str = "/var/lib/smartup/boot/state.json";
/// Exists if the latest trial has reached userspace.
pub(crate) const STARTED: &str = "/var/lib/smartup/boot/started";
/// Exists if the timer must not reboot the host during this boot.
pub(crate) const DISARMED: &str = "/run/smartup-trial-boot-disarmed";

/// The protection of a host against an unconfirmed kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The host's own boot configuration applies.
    Unprotected,
    /// The last confirmed kernel is the default.
    Protected,
    /// The last confirmed kernel is the default, and another kernel has or had a trial boot.
    TrialBoot { kernel: String, stage: Stage },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The next boot starts the kernel.
    Armed,
    Running,
    /// The kernel is running, and the timer is stopped.
    Disarmed,
    /// The host has fallen back before the kernel reached userspace.
    BootFailed,
    /// The host has fallen back without evidence against the kernel.
    Unconfirmed,
}

/// Exists for as long as smartup may have changed the boot configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    /// The release of the kernel that boots by default.
    pub confirmed: String,
    /// The ID of the boot during which `confirmed` was chosen.
    pub confirmed_in: String,
    /// The releases that get no trial boot. A fallback or a rollback adds its kernel, until the next
    /// [`crate::withhold`] replaces the set.
    #[serde(default)]
    pub withheld: BTreeSet<String>,
    pub trial_boot: Option<TrialBoot>,
    pub own_default: crate::loader::OwnDefault,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TrialBoot {
    pub kernel: String,
    /// The ID of the boot before the trial boot, which also identifies the trial boot.
    pub armed_in: String,
    /// True if the boot loader has certainly been told to start the trial boot.
    pub is_selected: bool,
}

impl TrialBoot {
    /// Returns the kernel parameter that only this trial boot has.
    pub fn parameter(&self) -> String {
        format!("smartup.trial_boot={}", self.armed_in)
    }
}

impl Record {
    pub fn load(machine: &Machine) -> Result<Option<Self>> {
        let text = machine.fs.read_text(RECORD)?;
        text.map(|text| serde_json::from_str(&text))
            .transpose()
            .context(format!("cannot parse {RECORD}"))
    }

    pub fn save(&self, machine: &Machine) -> Result<()> {
        let json = serde_json::to_vec(self).context(format!("cannot serialize {RECORD}"))?;
        let fs = &machine.fs;

        fs.create_private_dir_all(DIRECTORY)
            .and_then(|()| fs.sync_parent(DIRECTORY))
            .context(format!("cannot create {DIRECTORY}"))?;
        fs.write_atomically(RECORD, &json, 0o600)
    }

    pub fn remove(machine: &Machine) -> Result<()> {
        machine.fs.remove_file(RECORD)?;
        machine.fs.remove_file(STARTED)?;
        machine.fs.remove_empty_directory(DIRECTORY)
    }

    /// Returns `None` if no trial boot has started or will start.
    pub fn stage(&self, machine: &Machine) -> Result<Option<Stage>> {
        let Some(trial_boot) = &self.trial_boot else {
            return Ok(None);
        };

        let fs = &machine.fs;
        let parameters = fs
            .read_to_string("/proc/cmdline")
            .context("cannot read /proc/cmdline")?;

        Ok(if parameters.contains(&trial_boot.parameter()) {
            Some(if fs.exists(DISARMED)? {
                Stage::Disarmed
            } else {
                Stage::Running
            })
        } else if trial_boot.armed_in == machine.boot_id()? {
            trial_boot.is_selected.then_some(Stage::Armed)
        } else if machine.kernel_release() == trial_boot.kernel {
            // The administrator has selected the kernel's ordinary entry.
            None
        } else if fs.exists(STARTED)? || crate::loader::has_skipped_trial_boot(machine)? {
            Some(Stage::Unconfirmed)
        } else {
            trial_boot.is_selected.then_some(Stage::BootFailed)
        })
    }

    /// Returns the record with the conclusions from the boots since the record was written.
    pub fn current(mut self, machine: &Machine) -> Result<Self> {
        match self.stage(machine)? {
            Some(Stage::Running | Stage::Disarmed | Stage::Armed) => return Ok(self),
            Some(Stage::BootFailed | Stage::Unconfirmed) => {
                self.withheld.extend(
                    self.trial_boot
                        .as_ref()
                        .map(|trial_boot| trial_boot.kernel.clone()),
                );
            }
            None => {}
        }

        // Outside a trial boot, only the administrator can start another kernel than the default.
        if self.confirmed_in != machine.boot_id()? && self.confirmed != machine.kernel_release() {
            self.accept_running_kernel(machine)?;
        }
        Ok(self)
    }

    pub fn accept_running_kernel(&mut self, machine: &Machine) -> Result<()> {
        self.confirmed = machine.kernel_release();
        self.confirmed_in = machine.boot_id()?;
        self.withheld.remove(&self.confirmed);
        self.trial_boot = None;
        Ok(())
    }
}

/// Returns the state of the host. A fallback is reported until the next [`crate::protect`],
/// [`crate::arm`] or [`crate::withhold`], or until [`crate::release`]
/// finds that the failed kernel is removed.
///
/// # Errors
/// Fails if the record or the identity of the current boot cannot be read.
pub fn state(machine: &Machine) -> Result<State> {
    let Some(record) = Record::load(machine)? else {
        return Ok(State::Unprotected);
    };

    Ok(match (record.stage(machine)?, record.trial_boot) {
        (Some(stage), Some(TrialBoot { kernel, .. })) => State::TrialBoot { kernel, stage },
        _ => State::Protected,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_record_loads_whole() {
        for sample in integration_formats::samples("boot-state") {
            let root = sample.on_host("/var/lib/smartup/boot/state.json");
            sample.assert_whole(&Record::load(&Machine::at(root.path())).unwrap());
        }
    }
}
