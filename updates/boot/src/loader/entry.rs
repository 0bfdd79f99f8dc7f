//! A boot entry, and the kernel parameters of a trial boot.

use std::path::PathBuf;

pub(super) const TRIAL_BOOT_ID: &str = "smartup-trial-boot";

/// Makes the kernel, initramfs-tools(7) and dracut (dracut.cmdline(7)) reboot after a failure,
/// instead of waiting at the console. The times are in seconds.
const REBOOT_ON_FAILURE: &str = "panic=10 rd.shell=0 rd.emergency=reboot rd.timeout=300";

/// The ordinary boot entry of one kernel release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The value that selects the entry in the boot loader.
    pub id: String,
    pub kernel: String,
    /// The commands of a GRUB entry, or the content of `file`.
    pub text: String,
    pub file: Option<PathBuf>,
    pub loads_initramfs: bool,
}

/// The entry that boots without smartup's override.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DefaultEntry {
    Kernel(String),
    /// The entry names no kernel release.
    Other,
    /// The choice depends on something that only the boot loader can evaluate.
    Unknown,
}

impl DefaultEntry {
    pub fn kernel(&self) -> Option<&str> {
        match self {
            Self::Kernel(release) => Some(release),
            Self::Other | Self::Unknown => None,
        }
    }
}

/// Splits a line into its first word and the remainder.
pub(super) fn split_key(line: &str) -> (&str, &str) {
    let line = line.trim();
    let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    (key, value.trim_start())
}

pub(super) fn values<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines()
        .map(split_key)
        .filter_map(move |(found, value)| (found == key).then_some(value))
}

/// Adds the parameters of a trial boot to a kernel command line. Words after `--` belong to init.
pub(super) fn with_trial_boot_parameters(line: &str, parameter: &str) -> String {
    let (kernel, init) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
    format!("{kernel} {REBOOT_ON_FAILURE} {parameter}{init}")
}

pub(super) fn without_trial_boot_parameters(text: &str) -> String {
    match text.split_once(&format!(" {REBOOT_ON_FAILURE} smartup.trial_boot=")) {
        Some((before, after)) => {
            before.to_owned() + after.trim_start_matches(|c: char| !c.is_whitespace())
        }
        None => text.to_owned(),
    }
}
