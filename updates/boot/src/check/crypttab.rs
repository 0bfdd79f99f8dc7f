//! Finds encrypted volumes for which the boot would wait for a passphrase.

use std::time::Duration;

use system::{Error, Machine, Result, unescape_mount_field};

use super::BootProblem;
use super::device::{device_path, is_optional, option, read_lossy, rows};
use super::fstab::FstabEntry;

const HEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// An entry of crypttab(5).
struct Volume<'a> {
    name: &'a str,
    source: &'a str,
    key_file: Option<&'a str>,
    options: &'a str,
}

/// Returns a finding for each required volume in `/etc/crypttab` that has no device, or that only a
/// person can unlock. The check does not try the keys.
pub async fn locked_volumes(machine: &Machine) -> Result<Vec<BootProblem>> {
    let crypttab = read_lossy(machine, "/etc/crypttab")?;
    let fstab = FstabEntry::read_all(machine)?;

    let mut findings = Vec::new();
    for volume in rows(&crypttab).filter_map(|row| Volume::parse(&row)) {
        if volume.is_required(&fstab) {
            findings.extend(volume.examine(machine).await?);
        }
    }
    Ok(findings)
}

impl<'a> Volume<'a> {
    fn parse(row: &[&'a str]) -> Option<Self> {
        Some(Self {
            name: row.first()?,
            source: row.get(1)?,
            key_file: row
                .get(2)
                .copied()
                .filter(|key| !matches!(*key, "none" | "-")),
            options: row.get(3).copied().unwrap_or(""),
        })
    }

    /// A required file system pulls in its volume, regardless of the volume's options.
    fn is_required(&self, fstab: &[FstabEntry]) -> bool {
        let blocks_boot =
            |options: &str| !is_optional(options) && option(options, "_netdev").is_none();
        let mapped = format!("/dev/mapper/{}", self.name);

        blocks_boot(self.options)
            || fstab
                .iter()
                .any(|entry| entry.source == mapped && blocks_boot(&entry.options))
    }

    async fn examine(&self, machine: &Machine) -> Result<Option<BootProblem>> {
        let Self { name, source, .. } = self;
        let device =
            device_path(&unescape_mount_field(source)).unwrap_or_else(|| (*source).to_owned());
        if !machine.fs.exists(&device)? {
            return Ok(Some(BootProblem {
                problem: format!("/etc/crypttab requires the missing device {source} for {name}"),
                remedy: "attach the device, or add the option nofail to the entry".into(),
            }));
        }

        if self.prompts_in_grub(machine)? {
            return Ok(Some(BootProblem {
                problem: format!("GRUB needs a passphrase for the volume {name} at boot"),
                remedy: "move /boot to a partition without encryption".into(),
            }));
        }

        let header = option(self.options, "header").unwrap_or(&device);
        if self.has_key(machine)? || has_unattended_token(machine, header).await? {
            return Ok(None);
        }
        Ok(Some(BootProblem {
            problem: format!("the volume {name} in /etc/crypttab needs a passphrase at boot"),
            remedy: "add a key file, or enroll a TPM with systemd-cryptenroll".into(),
        }))
    }

    /// Returns true if GRUB opens the volume without a key. A key file in the initramfs then only
    /// prevents a second prompt.
    fn prompts_in_grub(&self, machine: &Machine) -> Result<bool> {
        // SUSE's GRUB can unseal a key before it reads `grub.cfg`.
        let has_sealed_key = read_lossy(machine, "/etc/default/grub")?
            .lines()
            .filter_map(|line| line.strip_prefix("GRUB_TPM2_SEALED_KEY="))
            .any(|key| !key.trim_matches('"').is_empty());
        if has_sealed_key || !read_lossy(machine, "/proc/cmdline")?.contains("BOOT_IMAGE=") {
            return Ok(false);
        }

        let source = self.source.replace('-', "");
        for path in ["/boot/grub/grub.cfg", "/boot/grub2/grub.cfg"] {
            let script = read_lossy(machine, path)?;
            if rows(&script).any(|row| match row[..] {
                ["cryptomount", "-u", uuid] => source.contains(&uuid.replace('-', "")),
                _ => false,
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if the entry has a key outside the volume's header.
    fn has_key(&self, machine: &Machine) -> Result<bool> {
        if let Some(script) = option(self.options, "keyscript") {
            // These scripts of Debian's cryptsetup prompt for a passphrase or a PIN.
            let prompts = [
                "decrypt_keyctl",
                "decrypt_gnupg",
                "decrypt_opensc",
                "decrypt_ssl",
            ];
            return Ok(!prompts.iter().any(|name| script.contains(name)));
        }
        if option(self.options, "try-empty-password")
            .is_some_and(|v| !matches!(v, "no" | "false" | "0"))
        {
            return Ok(true);
        }

        let default = format!("/etc/cryptsetup-keys.d/{}.key", self.name);
        let key = self.key_file.unwrap_or(&default);
        // `FILE:DEVICE` names a key on another device.
        let device = key.split_once(':').and_then(|(_, on)| device_path(on));
        machine.fs.exists(device.as_deref().unwrap_or(key))
    }
}

async fn has_unattended_token(machine: &Machine, header: &str) -> Result<bool> {
    if machine.which("cryptsetup").is_none() {
        return Ok(false);
    }

    let dump = machine
        .run("cryptsetup", &["luksDump", header], HEADER_TIMEOUT)
        .await?;
    match dump.code {
        Some(0) => Ok(unlocks_unattended(&dump.stdout)),
        // A plain volume has no LUKS header.
        Some(1) => Ok(false),
        _ => Err(Error::failed(format!(
            "cannot read the LUKS header of {header}: {}",
            dump.last_lines(1)
        ))),
    }
}

/// Returns true if the output of `cryptsetup luksDump` lists Clevis, or a TPM without a PIN.
pub(super) fn unlocks_unattended(dump: &str) -> bool {
    let tokens = dump.split_once("\nTokens:").map_or("", |(_, rest)| rest);
    let pins = rows(tokens).filter(|row| row[..] == ["tpm2-pin:", "true"]);

    tokens.contains(": clevis") || tokens.matches(": systemd-tpm2").count() > pins.count()
}
