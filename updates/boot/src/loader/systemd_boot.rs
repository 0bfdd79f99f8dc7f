//! systemd-boot. The override is the EFI variable `LoaderEntryDefault`, which takes precedence over
//! loader.conf(5). Boot counting is not used, because it accepts a kernel that has no network.

use std::path::Path;

use serde::{Deserialize, Serialize};
use system::{Machine, Result};

use super::bls;
use super::command::{quote, run};
use super::entry::{DefaultEntry, Entry, TRIAL_BOOT_ID, values};

const VARIABLES: &str = "/sys/firmware/efi/efivars";
/// The vendor of the variables of systemd's Boot Loader Interface.
const VENDOR: &str = "4a67b082-0a4c-41cf-b6c7-440b29bb8c4f";
/// The mount points at which bootctl(1) looks for the boot partitions.
const PARTITIONS: [&str; 3] = ["/efi", "/boot", "/boot/efi"];

/// The administrator's value of `LoaderEntryDefault`. GRUB's override replaces no value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnDefault {
    /// Empty if the variable was unset.
    value: String,
    /// The values that smartup may have written. Any other value is the administrator's.
    overrides: Vec<String>,
}

pub(super) struct SystemdBoot {
    own: OwnDefault,
}

impl SystemdBoot {
    pub fn detect(machine: &Machine, recorded: Option<&OwnDefault>) -> Result<Option<Self>> {
        if !variable(machine, "LoaderInfo")?.starts_with("systemd-boot") {
            return Ok(None);
        }

        let value = variable(machine, "LoaderEntryDefault")?;
        let recorded = recorded.filter(|own| own.overrides.contains(&value));
        let own = recorded.cloned().unwrap_or(OwnDefault {
            value,
            overrides: Vec::new(),
        });
        Ok(Some(Self { own }))
    }

    /// Returns the entries, and the entry that boots without the override.
    pub fn menu(&self, machine: &Machine) -> Result<(Vec<Entry>, DefaultEntry)> {
        let mut entries = Vec::new();
        let mut patterns = vec![self.own.value.clone()];
        for partition in PARTITIONS.map(Path::new) {
            entries.extend(bls::read(machine, partition, ".conf")?);
            let config = machine
                .fs
                .read_text(partition.join("loader/loader.conf"))?
                .unwrap_or_default();
            patterns.extend(values(&config, "default").last().map(str::to_owned));
        }

        let named = patterns.iter().find_map(|pattern| {
            entries.iter().find(|entry| match pattern.as_str() {
                "@saved" => entry.kernel == machine.kernel_release(),
                _ => matches_pattern(&pattern.to_lowercase(), &entry.id.to_lowercase()),
            })
        });
        let default = named
            .or(entries.first())
            .map_or(DefaultEntry::Other, |entry| {
                DefaultEntry::Kernel(entry.kernel.clone())
            });
        Ok((entries, default))
    }

    pub fn own_default(&self, next: &Entry) -> OwnDefault {
        let mut own = self.own.clone();
        if !own.overrides.contains(&next.id) {
            own.overrides.push(next.id.clone());
        }
        own
    }

    /// Writes the override, or removes the override if `default` is `None`.
    pub async fn write_override(&self, machine: &Machine, default: Option<&Entry>) -> Result<()> {
        let value = default.map_or(&self.own.value, |entry| &entry.id);
        if variable(machine, "LoaderEntryDefault")? != *value {
            run(machine, "bootctl", &["set-default", value]).await?;
        }
        Ok(())
    }

    pub fn undo_command(&self) -> String {
        format!("bootctl set-default {}", quote(&self.own.value))
    }
}

/// Returns the reason why a one-time boot is not possible.
pub(super) fn obstacle(machine: &Machine) -> Result<Option<String>> {
    let mounts = machine.fs.mounts()?;
    // In a pod, the mount point starts with the directory at which the host is mounted.
    let is_read_only = mounts.iter().any(|mount| {
        mount.point.ends_with(VARIABLES) && mount.fs_type == "efivarfs" && mount.is_read_only
    });

    Ok(if machine.which("bootctl").is_none() {
        Some("bootctl is not installed".into())
    } else if is_read_only {
        Some("the EFI variables are read-only".into())
    } else {
        None
    })
}

pub(super) async fn select_trial_boot(machine: &Machine) -> Result<()> {
    run(
        machine,
        "bootctl",
        &["set-oneshot", &format!("{TRIAL_BOOT_ID}.conf")],
    )
    .await
    .map(drop)
}

pub(super) async fn deselect_trial_boot(machine: &Machine) -> Result<()> {
    if variable(machine, "LoaderEntryOneShot")?.starts_with(TRIAL_BOOT_ID) {
        run(machine, "bootctl", &["set-oneshot", ""]).await?;
    }
    Ok(())
}

/// Returns an EFI variable. An unset variable is empty. The file contains four bytes of attributes
/// and a NUL-terminated UTF-16 string.
fn variable(machine: &Machine, name: &str) -> Result<String> {
    let file = machine
        .fs
        .read_optional(format!("{VARIABLES}/{name}-{VENDOR}"))?
        .unwrap_or_default();
    let units = file
        .content
        .as_chunks()
        .0
        .iter()
        .skip(2)
        .map(|pair| u16::from_le_bytes(*pair));
    Ok(String::from_utf16_lossy(
        &units.take_while(|unit| *unit != 0).collect::<Vec<_>>(),
    ))
}

/// Matches an ID against a pattern in which `*` stands for any text.
fn matches_pattern(pattern: &str, id: &str) -> bool {
    let mut parts = pattern.split('*');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else {
        return pattern == id;
    };

    id.strip_prefix(first)
        .and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some_and(|rest| rest.ends_with(last))
}
