//! GRUB. The override is a block in `custom.cfg`, which `grub.cfg` reads last. Neither
//! grub-mkconfig(8) nor a kernel package that sets `saved_entry` affects that file.

mod interpreter;
mod menu;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use system::{Context as _, Error, Machine, Result, if_found};
use templates::boot::GrubOverride;

use super::bls;
use super::command::{flush, quote, run};
use super::entry::{DefaultEntry, Entry, TRIAL_BOOT_ID};
use interpreter::{CUSTOM, Content, Files, Outcome, SNAPSHOT_MENU};

const BEGIN: &str = "### BEGIN smartup ###";
const END: &str = "### END smartup ###";

const EFI_VENDORS: &str = "/boot/efi/EFI";

/// The file systems on which `save_env` works, as grub-probe(8) names them. `ext2` includes ext4.
const WRITABLE_FILE_SYSTEMS: [&str; 3] = ["ext2", "xfs", "fat"];

/// The variables of the environment block that affect only the next boot. Ubuntu adds the last two.
const ONE_TIME_VARIABLES: [&str; 3] = ["next_entry", "prev_entry", "initrdfail"];

pub(super) struct Grub {
    /// `grub` or `grub2`: the prefix of the commands.
    name: &'static str,
    directory: PathBuf,
    /// The result of `grub.cfg` without smartup's changes.
    ordinary: Outcome,
    /// The result of `grub.cfg` if the trial boot entry is selected for one boot.
    one_time: Outcome,
    is_signed: bool,
}

impl Grub {
    pub fn detect(machine: &Machine) -> Result<Option<Self>> {
        let fs = &machine.fs;
        for name in ["grub2", "grub"] {
            // On RHEL 8 with UEFI, the environment is a link to the directory that GRUB uses.
            let directory = if is_uefi(machine)? {
                environment_directory(machine, name)?
            } else {
                Path::new("/boot").join(name)
            };
            if !fs.exists(directory.join("grub.cfg"))? {
                continue;
            }
            // GRUB adds this parameter. A hypervisor that loads the kernel directly does not.
            if !fs
                .read_text("/proc/cmdline")?
                .is_some_and(|line| line.contains("BOOT_IMAGE="))
            {
                break;
            }

            let files = read_files(machine, &directory)?;
            return Ok(Some(Self {
                is_signed: fs.exists(directory.join("grub.cfg.sig"))?,
                ..Self::new(name, &files, read_environment(machine, &directory)?)
            }));
        }
        Ok(None)
    }

    fn new(name: &'static str, files: &Files, mut environment: BTreeMap<String, String>) -> Self {
        for variable in ONE_TIME_VARIABLES {
            environment.remove(variable);
        }
        let ordinary = interpreter::run(files, &environment);
        environment.insert("next_entry".into(), TRIAL_BOOT_ID.into());

        Self {
            name,
            directory: PathBuf::from(&files.directory),
            ordinary,
            one_time: interpreter::run(files, &environment),
            is_signed: false,
        }
    }

    pub fn uses_bls(&self) -> bool {
        self.ordinary
            .items
            .iter()
            .any(|item| matches!(item.content, Content::BlsEntries))
    }

    /// Returns the entries, and the entry that boots without the override.
    pub fn menu(&self, machine: &Machine) -> Result<(Vec<Entry>, DefaultEntry)> {
        if !self.uses_bls() {
            return Ok((menu::entries(&self.ordinary.items), self.default_entry(&[])));
        }

        let entries = bls::read(machine, Path::new("/boot"), "")?;
        let default = self.default_entry(&entries);
        Ok((entries, default))
    }

    fn default_entry(&self, bls: &[Entry]) -> DefaultEntry {
        self.ordinary
            .variable("default")
            .map_or(DefaultEntry::Unknown, |default| {
                menu::select(&self.ordinary.items, bls, default)
            })
    }

    fn has_one_time_boot(&self) -> bool {
        self.one_time.saves_next_entry && self.one_time.variable("default") == Some(TRIAL_BOOT_ID)
    }

    /// Returns the reason why the override would be ignored, or would stop the boot.
    pub fn override_obstacle(&self, entries: &[Entry]) -> Option<&'static str> {
        // kernel-install(8) starts an ID with the machine ID. Unlike RHEL's `grub2`, upstream GRUB
        // misreads it. See integration/findings/grub-default-id-starts-with-digit.sh.
        let is_misread = |entry: &Entry| entry.id.starts_with(|c: char| c.is_ascii_digit());

        if !self.ordinary.obeys_custom {
            Some("grub.cfg does not let custom.cfg select the default entry")
        } else if self.is_signed {
            Some("GRUB accepts only signed configuration files")
        } else if !self.uses_bls() && self.ordinary.variable("superusers") != Some("") {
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
        if !self.has_one_time_boot() {
            return Some("grub.cfg does not support a one-time boot".into());
        }

        self.storage_obstacle(machine).await.unwrap_or_else(|e| {
            Some(format!(
                "cannot determine whether GRUB can clear a one-time boot: {}",
                e.chain()
            ))
        })
    }

    async fn storage_obstacle(&self, machine: &Machine) -> Result<Option<String>> {
        let directory = self.directory.display();
        let resolved = machine
            .fs
            .canonicalize(&self.directory)
            .context(format!("cannot resolve {directory}"))?;
        let environment = environment_directory(machine, self.name)?;
        if environment != resolved && environment != self.directory {
            return Ok(Some(format!(
                "GRUB cannot follow the link {directory}/grubenv to another partition"
            )));
        }
        if let Some(other) = self.other_menu(machine)? {
            return Ok(Some(format!(
                "GRUB may read {} instead of {directory}/grub.cfg",
                other.display()
            )));
        }

        let storage = self.unwritable_storage(machine).await?;
        Ok(storage.map(|storage| {
            format!("GRUB cannot clear a one-time boot, because {directory} is on {storage}")
        }))
    }

    /// Returns a `grub.cfg` on the EFI system partition that has a menu of its own. Since RHEL 9, that
    /// file should only load the file in `/boot/grub2`, but `grub2-mkconfig` can overwrite it.
    fn other_menu(&self, machine: &Machine) -> Result<Option<PathBuf>> {
        if !self.uses_bls() || !is_uefi(machine)? || self.directory.starts_with(EFI_VENDORS) {
            return Ok(None);
        }

        for directory in machine.fs.entries(EFI_VENDORS)? {
            if machine.fs.is_dir(&directory)?
                && Self::new(
                    self.name,
                    &read_files(machine, &directory)?,
                    BTreeMap::new(),
                )
                .uses_bls()
            {
                return Ok(Some(directory.join("grub.cfg")));
            }
        }
        Ok(None)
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
        if self.name == "grub" && self.uses_bls() {
            Some("this distribution's GRUB and its Boot Loader Specification entries")
        } else if self.name == "grub2" && !self.uses_bls() {
            Some("this distribution's GRUB")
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
        let path = self.directory.join(CUSTOM);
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
        let path = self.directory.join(CUSTOM);
        format!(
            "sed -i '/^{BEGIN}/,/^{END}/d' {}",
            quote(&path.to_string_lossy())
        )
    }

    /// Like [`Self::write_override`], and adds a copy of `entry` with the kernel parameter `parameter`.
    pub async fn write_trial_boot(
        &self,
        machine: &Machine,
        default: &Entry,
        entry: &Entry,
        parameter: &str,
    ) -> Result<()> {
        let commands = menu::trial_boot_commands(&entry.text, parameter).ok_or_else(|| {
            Error::failed(format!(
                "cannot parse GRUB's entry of kernel {}",
                entry.kernel
            ))
        })?;
        self.write_override(machine, Some(default), &commands).await
    }

    pub async fn select_trial_boot(&self, machine: &Machine) -> Result<()> {
        // After a boot without an initramfs, Ubuntu ignores `next_entry` until a service removes this mark.
        if !self.variable(machine, "initrdfail")?.is_empty() {
            run(
                machine,
                &self.tool("editenv"),
                &["-", "unset", "initrdfail"],
            )
            .await?;
        }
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
        let mut environment = read_environment(machine, &self.directory)?;
        Ok(environment.remove(name).unwrap_or_default())
    }

    fn tool(&self, name: &str) -> String {
        format!("{}-{name}", self.name)
    }
}

pub(super) fn is_uefi(machine: &Machine) -> Result<bool> {
    machine.fs.exists("/sys/firmware/efi")
}

/// Returns the directory of the environment block that GRUB's commands edit.
fn environment_directory(machine: &Machine, name: &str) -> Result<PathBuf> {
    let link = Path::new("/boot").join(name).join("grubenv");
    let target = if_found(machine.fs.canonicalize(&link))
        .context(format!("cannot resolve {}", link.display()))?;
    let mut directory = target.unwrap_or(link);
    directory.pop();
    Ok(directory)
}

fn read_files(machine: &Machine, directory: &Path) -> Result<Files> {
    let mut paths = machine.fs.entries(directory)?;
    paths.push(PathBuf::from(SNAPSHOT_MENU));

    let mut scripts = BTreeMap::new();
    for path in paths {
        let name = path.strip_prefix(directory).unwrap_or(&path);
        let name = name.to_string_lossy();
        if !interpreter::is_script(&name) || !machine.fs.is_file(&path)? {
            continue;
        }

        let content = machine
            .fs
            .read(&path)
            .context(format!("cannot read {}", path.display()))?;
        let text = without_block(&String::from_utf8_lossy(&content));
        scripts.insert(name.into_owned(), text);
    }

    Ok(Files {
        directory: directory.to_string_lossy().into_owned(),
        scripts,
    })
}

fn read_environment(machine: &Machine, directory: &Path) -> Result<BTreeMap<String, String>> {
    let block = machine.fs.read_text(directory.join("grubenv"))?;
    Ok(parse_environment(&block.unwrap_or_default()))
}

fn parse_environment(block: &str) -> BTreeMap<String, String> {
    block
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Reads `text` as `grub.cfg`, and generates the trial boot entries.
#[cfg(fuzzing)]
pub(super) fn read_config(text: &str, parameter: &str) {
    let files = Files {
        directory: "/boot/grub".into(),
        scripts: [("grub.cfg".to_owned(), text.to_owned())].into(),
    };
    let grub = Grub::new("grub", &files, BTreeMap::new());

    grub.default_entry(&[]);
    for entry in menu::entries(&grub.ordinary.items) {
        assert!(menu::trial_boot_commands(&entry.text, parameter).is_some());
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
