//! Type 1 entries of the Boot Loader Specification, which systemd-boot and RHEL's GRUB read.

use std::path::Path;

use system::{Machine, Result};
use uapi_version::strverscmp;

use super::entry::{
    Entry, TRIAL_BOOT_ID, split_key, values, with_trial_boot_parameters,
    without_trial_boot_parameters,
};
use crate::kernel::image_release;

/// Returns the entries on a partition, newest kernel first. An ID is the name of the file, without
/// its boot counter and with `suffix` instead of `.conf`.
pub(super) fn read(machine: &Machine, partition: &Path, suffix: &str) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for file in machine.fs.entries(partition.join("loader/entries"))? {
        let name = file
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(".conf"));
        let Some(name) = name.filter(|name| *name != TRIAL_BOOT_ID) else {
            continue;
        };

        let id = format!("{}{suffix}", without_counter(name));
        let text = machine.fs.read_text(&file)?.unwrap_or_default();
        let kernel = values(&text, "linux")
            .find_map(|image| image_release(image).or_else(|| values(&text, "version").next()));
        if let Some(kernel) = kernel.map(str::to_owned) {
            let loads_initramfs = values(&text, "initrd").next().is_some();
            entries.push(Entry {
                id,
                kernel,
                text,
                file: Some(file),
                loads_initramfs,
            });
        }
    }

    // A variant of an entry, for example for debugging, has a longer name.
    entries.sort_by(|a, b| strverscmp(&b.kernel, &a.kernel).then(a.id.len().cmp(&b.id.len())));
    Ok(entries)
}

/// Removes a boot counter, such as `+3` or `+2-1`.
fn without_counter(name: &str) -> &str {
    match name.rsplit_once('+') {
        Some((id, counter)) if counter.split('-').all(|n| n.parse::<u32>().is_ok()) => id,
        _ => name,
    }
}

/// Returns an image or initramfs of `entry` that does not exist.
pub(super) fn missing_file<'a>(machine: &Machine, entry: &'a Entry) -> Result<Option<&'a str>> {
    let Some(partition) = entry.file.as_ref().and_then(|file| file.ancestors().nth(3)) else {
        return Ok(None);
    };

    let lines = values(&entry.text, "linux").chain(values(&entry.text, "initrd"));
    for path in lines
        .flat_map(str::split_whitespace)
        .filter(|path| path.starts_with('/'))
    {
        // If `/boot` is not a partition, the path starts at the root directory.
        if !machine
            .fs
            .exists(partition.join(path.trim_start_matches('/')))?
            && !machine.fs.exists(path)?
        {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Writes the trial boot entry as a copy of the entry `file`, which contains `text`.
pub(super) fn write_trial_boot(
    machine: &Machine,
    file: &Path,
    text: &str,
    parameter: &str,
) -> Result<()> {
    let text = without_trial_boot_parameters(text);
    let options = values(&text, "options").collect::<Vec<_>>().join(" ");
    // RHEL's GRUB ignores the text after an empty line.
    let kept: Vec<_> = text
        .lines()
        .filter(|line| !matches!(split_key(line).0, "" | "title" | "options" | "id"))
        .collect();
    let trial_boot = format!(
        "title Trial boot (smartup)\n{}\noptions {}\n",
        kept.join("\n"),
        with_trial_boot_parameters(&options, parameter)
    );
    machine.fs.write_atomically(
        file.with_file_name(format!("{TRIAL_BOOT_ID}.conf")),
        trial_boot.as_bytes(),
        0o600,
    )
}

/// Removes the trial boot entry. Also removes the parameters of a trial boot from the other entries, because
/// kernel-install(8) copies `/proc/cmdline` on a host without `/etc/kernel/cmdline`.
pub(super) fn remove_trial_boot(machine: &Machine, entries: &[Entry]) -> Result<()> {
    for entry in entries {
        let Some(file) = &entry.file else { continue };
        machine
            .fs
            .remove_file(file.with_file_name(format!("{TRIAL_BOOT_ID}.conf")))?;

        let text = without_trial_boot_parameters(&entry.text);
        if text != entry.text {
            machine.fs.write_atomically(file, text.as_bytes(), 0o644)?;
        }
    }
    Ok(())
}
