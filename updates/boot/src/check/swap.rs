//! Finds the swap that the next boot would activate.
//!
//! `/proc/swaps` cannot replace this check. Swap from `swapon` does not return after a reboot, and swap
//! that `swapoff` has turned off does.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use system::{Context as _, Machine, Result};

use super::BootProblem;
use super::device::{device_path, read_lossy, selects};
use super::fstab::FstabEntry;
use super::systemctl::{active_since, show};

const UNITS: &str = "/etc/systemd/system";
const SWAP_TARGET: &str = "swap.target";
/// The units of the swap partitions that systemd-gpt-auto-generator(8) has found without an entry.
const GPT_WANTS: &str = "/run/systemd/generator.late/swap.target.wants";
const ZRAM_GENERATOR: &str = "/usr/lib/systemd/system-generators/zram-generator";
const ZRAM_GENERATOR_MASK: &str = "/etc/systemd/system-generators/zram-generator";
/// The config files of zram-generator(8), from the lowest to the highest precedence. Each has a
/// directory of drop-ins.
const ZRAM_CONFIGS: [&str; 3] = [
    "/usr/lib/systemd/zram-generator.conf",
    "/usr/local/lib/systemd/zram-generator.conf",
    "/etc/systemd/zram-generator.conf",
];

struct Swap {
    unit: String,
    /// The swap and the setting that activates it, for a message.
    description: String,
    /// True if a mask of `swap.target` keeps the swap off.
    is_of_swap_target: bool,
}

/// Returns a finding for each swap device that would be active when `kubelet_unit` starts after the
/// next boot. The caller decides whether the kubelet tolerates swap.
pub async fn swap_at_boot(machine: &Machine, kubelet_unit: &str) -> Result<Vec<BootProblem>> {
    // systemd activates no swap in a container.
    if machine.fs.exists("/run/systemd/container")? {
        return Ok(Vec::new());
    }

    let mut swaps = enabled_units(machine)?;
    if !is_switched_off(machine, "systemd.swap")? {
        swaps.extend(of_fstab(machine)?);
    }
    if !is_switched_off(machine, "systemd.zram")? {
        swaps.extend(of_zram_generator(machine)?);
    }

    let is_target_masked = is_masked(machine, Path::new(UNITS).join(SWAP_TARGET))?;
    let mut findings = Vec::new();
    for swap in swaps {
        if (swap.is_of_swap_target && is_target_masked)
            || is_masked(machine, Path::new(UNITS).join(&swap.unit))?
            || was_turned_off_by_boot(machine, &swap.unit).await?
        {
            continue;
        }

        let command = if swap.is_of_swap_target {
            format!("systemctl mask {SWAP_TARGET}")
        } else {
            format!("systemctl disable '{}'", swap.unit)
        };
        findings.push(BootProblem {
            problem: format!(
                "the next boot would activate {}, and the kubelet does not start with swap",
                swap.description
            ),
            remedy: format!(
                "run `{command}`, or set failSwapOn to false in the kubelet's configuration"
            ),
        });
    }

    if !findings.is_empty() {
        let commands = show(machine, "ExecStartPre", &[kubelet_unit]).await?;
        if commands.contains("swapoff") {
            findings.clear();
        }
    }
    Ok(findings)
}

/// Returns the paths, other than `/etc/fstab`, whose modification can change the result of
/// [`swap_at_boot`].
pub fn swap_settings(machine: &Machine) -> Vec<PathBuf> {
    let units = Path::new(UNITS);
    let mut paths = vec![
        units.join(SWAP_TARGET),
        units.join("swap.target.wants"),
        units.join("swap.target.requires"),
    ];
    for config in ZRAM_CONFIGS {
        paths.extend([config.to_owned(), format!("{config}.d")].map(PathBuf::from));
    }
    // Other units change these directories too often.
    for directory in [units.to_owned(), units.join("multi-user.target.wants")] {
        let entries = machine.fs.entries(directory).unwrap_or_default();
        paths.extend((entries.into_iter()).filter(|path| has_extension(path, "swap")));
    }
    paths
}

fn of_fstab(machine: &Machine) -> Result<Vec<Swap>> {
    let mut swaps = Vec::new();
    for entry in FstabEntry::read_all(machine)? {
        if entry.is_swap
            && !selects(&entry.options, "noauto", "auto")
            && let Some(device) = device_path(&entry.source)
            && machine.fs.exists(&device)?
        {
            swaps.push(Swap {
                unit: unit_name(&device),
                description: format!("the swap {} in /etc/fstab", entry.source),
                is_of_swap_target: true,
            });
        }
    }
    Ok(swaps)
}

/// Returns the swap units that a target wants or requires.
fn enabled_units(machine: &Machine) -> Result<Vec<Swap>> {
    let mut directories = machine.fs.entries(UNITS)?;
    directories.retain(|path| {
        let is_list = has_extension(path, "wants") || has_extension(path, "requires");
        is_list && has_extension(&path.with_extension(""), "target")
    });
    directories.push(GPT_WANTS.into());

    let mut swaps = Vec::new();
    for directory in directories {
        for link in machine.fs.entries(&directory)? {
            if has_extension(&link, "swap")
                && machine.fs.exists(&link)?
                && let Some(unit) = link.file_name().and_then(|name| name.to_str())
            {
                swaps.push(Swap {
                    unit: unit.to_owned(),
                    description: format!("the unit {unit}"),
                    is_of_swap_target: directory.with_extension("").ends_with(SWAP_TARGET),
                });
            }
        }
    }
    Ok(swaps)
}

fn of_zram_generator(machine: &Machine) -> Result<Vec<Swap>> {
    if !machine.fs.exists(ZRAM_GENERATOR)? || is_masked(machine, ZRAM_GENERATOR_MASK)? {
        return Ok(Vec::new());
    }

    // A file replaces the files with the same name, and the main file comes first.
    let mut files = BTreeMap::new();
    for config in ZRAM_CONFIGS {
        if machine.fs.exists(config)? {
            files.insert(None, PathBuf::from(config));
        }
        for path in machine.fs.entries(format!("{config}.d"))? {
            if has_extension(&path, "conf") {
                files.insert(path.file_name().map(ToOwned::to_owned), path);
            }
        }
    }
    let mut texts = Vec::new();
    for path in files.values() {
        if !is_masked(machine, path)? {
            texts.push(read_lossy(machine, &path.to_string_lossy())?);
        }
    }

    let swap = |device: &str| Swap {
        unit: format!("dev-{device}.swap"),
        description: format!("the swap /dev/{device} of zram-generator"),
        is_of_swap_target: true,
    };
    Ok(zram_swaps(&texts).into_iter().map(swap).collect())
}

/// Returns the names of the swap devices in the given files of zram-generator.conf(5).
fn zram_swaps(texts: &[String]) -> Vec<&str> {
    let mut sections: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for text in texts {
        let mut section = "";
        for line in text.lines().map(str::trim) {
            let header = line.strip_prefix('[').and_then(|rest| rest.split_once(']'));
            section = header.map_or(section, |(name, _)| name);
            let settings = sections.entry(section).or_default();
            if let Some((key, value)) = line.split_once('=') {
                settings.insert(key.trim(), value.trim());
            }
        }
    }

    sections.retain(|name, settings| {
        name.starts_with("zram")
            && !settings.contains_key("mount-point")
            && settings.get("fs-type").is_none_or(|kind| *kind == "swap")
            && settings.get("zram-size").is_none_or(|size| *size != "0")
    });
    sections.into_keys().collect()
}

/// Returns true if the swap has failed or has been turned off before this boot was complete, for
/// example by a script. The next boot would do the same.
async fn was_turned_off_by_boot(machine: &Machine, unit: &str) -> Result<bool> {
    if show(machine, "ActiveState", &[unit]).await? == "active" {
        return Ok(false);
    }
    let off_at = show(machine, "InactiveEnterTimestampMonotonic", &[unit])
        .await?
        .parse::<u64>()
        .context(format!("cannot read the stop time of {unit}"))?;
    if off_at == 0 {
        return Ok(false);
    }

    let booted_at = active_since(machine, "multi-user.target").await?;
    Ok(booted_at == 0 || off_at <= booted_at)
}

/// Returns true if the kernel command line sets the boolean `parameter` to false.
fn is_switched_off(machine: &Machine, parameter: &str) -> Result<bool> {
    let line = read_lossy(machine, "/proc/cmdline")?;
    let value = (line.split_whitespace().rev())
        .find_map(|word| word.strip_prefix(parameter)?.strip_prefix('='));
    Ok(matches!(value, Some("0" | "no" | "false" | "off")))
}

fn is_masked(machine: &Machine, file: impl AsRef<Path>) -> Result<bool> {
    let target = machine.fs.link_target(file.as_ref())?;
    Ok(target.is_some_and(|target| target == Path::new("/dev/null")))
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own == extension)
}

/// Returns the name of the swap unit for a device or a file, like `systemd-escape --path`.
fn unit_name(path: &str) -> String {
    let mut name = String::new();
    for byte in path.trim_matches('/').bytes() {
        let is_plain = byte.is_ascii_alphanumeric() || b":_".contains(&byte);
        if byte == b'/' {
            name.push('-');
        } else if is_plain || (byte == b'.' && !name.is_empty()) {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "\\x{byte:02x}");
        }
    }
    name + ".swap"
}

#[cfg(test)]
mod tests;
