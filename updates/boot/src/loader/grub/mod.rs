//! GRUB. The override is a block in `custom.cfg`, which `grub.cfg` reads last. Neither
//! grub-mkconfig(8) nor a kernel package that sets `saved_entry` affects that file.

pub(super) mod menu;

use std::path::{Path, PathBuf};

use system::{Context as _, Machine, Result, if_found};
use templates::boot::GrubOverride;

use super::bls;
use super::command::{flush, quote, run};
use super::entry::{Entry, TRIAL_BOOT_ID, split_key, values};

const BEGIN: &str = "### BEGIN smartup ###";
const END: &str = "### END smartup ###";

/// The file systems on which `save_env` works, as grub-probe(8) names them. `ext2` includes ext4.
const WRITABLE_FILE_SYSTEMS: [&str; 3] = ["ext2", "xfs", "fat"];

pub(super) struct Grub {
    /// `grub` or `grub2`: the prefix of the commands.
    name: &'static str,
    directory: PathBuf,
    /// `grub.cfg`, followed by the administrator's part of `custom.cfg`.
    script: String,
    is_signed: bool,
}

impl Grub {
    pub fn detect(machine: &Machine) -> Result<Option<Self>> {
        let fs = &machine.fs;
        for name in ["grub2", "grub"] {
            // On RHEL 8 with UEFI, the environment is a link to the directory that GRUB uses.
            let link = Path::new("/boot").join(name).join("grubenv");
            let target = if_found(fs.canonicalize(&link))
                .context(format!("cannot resolve {}", link.display()))?;
            let mut directory = target.unwrap_or(link);
            directory.pop();

            let Some(config) = fs.read_optional(directory.join("grub.cfg"))? else {
                continue;
            };
            // GRUB adds this parameter. A hypervisor that loads the kernel directly does not.
            if !fs
                .read_text("/proc/cmdline")?
                .is_some_and(|line| line.contains("BOOT_IMAGE="))
            {
                break;
            }

            let custom = fs
                .read_text(directory.join("custom.cfg"))?
                .unwrap_or_default();
            return Ok(Some(Self {
                name,
                script: format!(
                    "{}\n{}",
                    String::from_utf8_lossy(&config.content),
                    without_block(&custom)
                ),
                is_signed: fs.exists(directory.join("grub.cfg.sig"))?,
                directory,
            }));
        }
        Ok(None)
    }

    pub fn uses_bls(&self) -> bool {
        self.script
            .lines()
            .any(|line| split_key(line).0 == "blscfg")
    }

    /// Returns the entries, and the kernel that boots without the override.
    pub fn menu(&self, machine: &Machine) -> Result<(Vec<Entry>, Option<String>)> {
        let mut default = menu::default_setting(&self.script).unwrap_or_default();
        if default == "${saved_entry}" {
            default = self.variable(machine, "saved_entry")?;
        }
        if !self.uses_bls() {
            return Ok((
                menu::entries(&self.script),
                menu::selected_kernel(&self.script, &default),
            ));
        }

        let entries = bls::read(machine, Path::new("/boot"), "")?;
        let named = match default.parse::<usize>() {
            Ok(number) => entries.get(number),
            Err(_) => entries.iter().find(|e| {
                e.id == default || values(&e.text, "title").any(|title| title == default)
            }),
        };
        let kernel = named.or(entries.first()).map(|entry| entry.kernel.clone());
        Ok((entries, kernel))
    }

    /// Returns the reason why the override would be ignored, or would stop the boot.
    pub fn override_obstacle(&self, entries: &[Entry]) -> Option<&'static str> {
        // kernel-install(8) starts an ID with the machine ID. Unlike RHEL's `grub2`, upstream GRUB
        // misreads it. See integration/findings/grub-default-id-starts-with-digit.sh.
        let is_misread = |entry: &Entry| entry.id.starts_with(|c: char| c.is_ascii_digit());

        if !values(&self.script, "source").any(|file| file.contains("/custom.cfg")) {
            Some("grub.cfg does not read custom.cfg")
        } else if self.is_signed {
            Some("GRUB accepts only signed configuration files")
        } else if !self.uses_bls()
            && values(&self.script, "set").any(|v| v.starts_with("superusers="))
        {
            Some("GRUB's menu is protected by a password")
        } else if self.name == "grub" && self.uses_bls() && entries.iter().any(is_misread) {
            Some("GRUB cannot select a file in /boot/loader/entries whose name starts with a digit")
        } else {
            None
        }
    }

    /// Returns the reason why a one-time boot is not safe.
    pub async fn obstacle(&self, machine: &Machine, entries: &[Entry]) -> Option<String> {
        if let Some(reason) = self.override_obstacle(entries) {
            return Some(reason.into());
        }
        if !self.script.contains("save_env next_entry") {
            return Some("grub.cfg does not support a one-time boot".into());
        }

        match self.unwritable_storage(machine).await {
            Ok(storage) => storage.map(|storage| {
                format!(
                    "GRUB cannot clear a one-time boot, because {} is on {storage}",
                    self.directory.display()
                )
            }),
            Err(e) => Some(format!(
                "cannot determine whether GRUB can clear a one-time boot: {}",
                e.chain()
            )),
        }
    }

    /// See "The GRUB environment block" in GRUB's manual.
    async fn unwritable_storage(&self, machine: &Machine) -> Result<Option<String>> {
        let probe = self.tool("probe");
        let directory = self.directory.to_string_lossy();

        let layers = run(machine, &probe, &["--target=abstraction", &directory]).await?;
        if let Some(layer) = layers.split_whitespace().next() {
            let name = match layer {
                "lvm" => "LVM",
                "diskfilter" => "RAID",
                "cryptodisk" => "an encrypted volume",
                other => other,
            };
            return Ok(Some(name.into()));
        }

        let kind = run(machine, &probe, &["--target=fs", &directory]).await?;
        Ok((!WRITABLE_FILE_SYSTEMS.contains(&kind.as_str())).then_some(kind))
    }

    pub fn untested(&self) -> Option<&'static str> {
        if self.uses_bls() {
            Some("this distribution's GRUB and its Boot Loader Specification entries")
        } else if self.name == "grub2" {
            Some("this distribution's GRUB")
        } else if self.script.contains("set partuuid=") {
            Some("GRUB_FORCE_PARTUUID")
        } else {
            None
        }
    }

    /// Writes the override, or removes the override if `default` is `None`. `trial` contains the
    /// commands of the trial boot entry, or is empty.
    pub async fn write_override(
        &self,
        machine: &Machine,
        default: Option<&Entry>,
        trial_boot: &str,
    ) -> Result<()> {
        let path = self.directory.join("custom.cfg");
        let old = machine.fs.read_text(&path)?.unwrap_or_default();

        let mut new = without_block(&old);
        if let Some(entry) = default {
            let block = GrubOverride {
                default: &quote(&entry.id),
                trial_boot_id: TRIAL_BOOT_ID,
                trial_boot,
            };
            let block = block.render().context("cannot generate custom.cfg")?;
            let separator = if new.is_empty() || new.ends_with('\n') {
                ""
            } else {
                "\n"
            };
            new = format!("{new}{separator}{BEGIN}\n{}\n{END}\n", block.trim_end());
        }

        if new.is_empty() {
            machine.fs.remove_file(&path)?;
        } else if new != old {
            let mode = machine
                .fs
                .read_optional(&path)?
                .map_or(0o600, |file| file.mode);
            machine.fs.write_atomically(&path, new.as_bytes(), mode)?;
        }
        flush(machine, &self.directory).await
    }

    pub fn undo_command(&self) -> String {
        let path = self.directory.join("custom.cfg");
        format!(
            "sed -i '/^{BEGIN}/,/^{END}/d' {}",
            quote(&path.to_string_lossy())
        )
    }

    pub async fn select_trial_boot(&self, machine: &Machine) -> Result<()> {
        run(machine, &self.tool("reboot"), &[TRIAL_BOOT_ID]).await?;
        flush(machine, &self.directory).await
    }

    pub fn is_trial_boot_selected(&self, machine: &Machine) -> Result<bool> {
        Ok(self.variable(machine, "next_entry")? == TRIAL_BOOT_ID)
    }

    pub async fn deselect_trial_boot(&self, machine: &Machine) -> Result<()> {
        // Ubuntu repeats a one-time boot from `prev_entry` after an attempt without an initramfs.
        for name in ["next_entry", "prev_entry"] {
            if self.variable(machine, name)? == TRIAL_BOOT_ID {
                run(machine, &self.tool("editenv"), &["-", "unset", name]).await?;
                flush(machine, &self.directory).await?;
            }
        }
        Ok(())
    }

    /// Returns a variable of the environment block. An unset variable is empty.
    fn variable(&self, machine: &Machine, name: &str) -> Result<String> {
        let block = machine
            .fs
            .read_text(self.directory.join("grubenv"))?
            .unwrap_or_default();
        let value = block
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        Ok(value.unwrap_or_default().to_owned())
    }

    fn tool(&self, name: &str) -> String {
        format!("{}-{name}", self.name)
    }
}

/// Returns the administrator's part of `custom.cfg`.
fn without_block(custom: &str) -> String {
    let parts = custom
        .split_once(BEGIN)
        .and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    match parts {
        Some((before, after)) => before.to_owned() + after.strip_prefix('\n').unwrap_or(after),
        None => custom.to_owned(),
    }
}
