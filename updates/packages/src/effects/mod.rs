//! Derives the effects of an installation from the files and the scripts of a package.
//!
//! The scripts are not run, and their conditions are not evaluated. Each command therefore counts,
//! even if an upgrade would skip that command.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::{PackageId, ServiceName, matches_wildcard};
use updates_boot::check::BootFiles;

/// The commands and dpkg triggers that write to a boot partition. Each entry also matches a longer
/// name such as `mkinitcpio-install`.
const BOOT_TOOLS: [(&str, BootFiles); 16] = [
    ("dkms", BootFiles::Initramfs),
    ("dracut", BootFiles::Initramfs),
    ("kernel-install", BootFiles::Initramfs),
    ("mkinitcpio", BootFiles::Initramfs),
    ("mkinitramfs", BootFiles::Initramfs),
    ("mkinitrd", BootFiles::Initramfs),
    ("regenerate-initrd", BootFiles::Initramfs),
    ("update-initramfs", BootFiles::Initramfs),
    ("weak-modules", BootFiles::Initramfs),
    ("bootctl", BootFiles::Loader),
    ("grub-install", BootFiles::Loader),
    ("grub-multi-install", BootFiles::Loader),
    ("grub2-install", BootFiles::Loader),
    ("grub-mkconfig", BootFiles::Entry),
    ("grub2-mkconfig", BootFiles::Entry),
    ("update-grub", BootFiles::Entry),
];
/// The commands that control a service. `init.d` is the directory of the init scripts.
const SERVICE_TOOLS: [&str; 7] = [
    "_systemctl",
    "deb-systemd-invoke",
    "init.d",
    "invoke-rc.d",
    "service",
    "systemctl",
    "systemd-update-helper",
];

/// The effects of each build.
pub type EffectsByBuild = BTreeMap<PackageId, PackageEffects>;

/// The effects that the installation or the replacement of a build can have on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackageEffects {
    pub boot_files: BTreeSet<BootFiles>,
    /// The services that a script stops or restarts. The host may lack some of these services.
    pub restarted_services: BTreeSet<ServiceName>,
    /// True if the build can disrupt pods regardless of the running services, because the build has
    /// kernel modules or activates a disruptive dpkg trigger.
    pub is_disruptive: bool,
}

impl PackageEffects {
    /// `paths` has one absolute path per line. `scripts` has the text of all scripts that an upgrade
    /// runs, including the triggers and hooks of other packages.
    pub(crate) fn of(paths: &str, scripts: &str) -> Self {
        let paths: Vec<_> = paths
            .lines()
            .map(|path| path.strip_prefix("/usr").unwrap_or(path))
            .collect();
        let mut effects = Self {
            boot_files: paths.iter().copied().filter_map(boot_file).collect(),
            restarted_services: BTreeSet::new(),
            is_disruptive: paths.iter().copied().any(is_driver),
        };

        let scripts = scripts.replace("\\\n", " ");
        for command in commands(&scripts) {
            let written = command.iter().copied().filter_map(written_by);
            effects.boot_files.extend(written);
            let restarted = restarted_by(&command, &paths);
            effects.restarted_services.extend(restarted);
        }
        effects
    }
}

fn boot_file(path: &str) -> Option<BootFiles> {
    if path.starts_with("/boot/vmlinu") || matches_wildcard("/lib/modules/*/vmlinuz*", path) {
        Some(BootFiles::Kernel)
    } else if path.starts_with("/boot/") && !path.ends_with('/') {
        Some(BootFiles::Loader)
    } else {
        None
    }
}

/// Returns true for a kernel module, and for the configuration from which DKMS builds one.
pub(crate) fn is_driver(path: &str) -> bool {
    let path = path.strip_prefix("/usr").unwrap_or(path);
    [
        "/lib/modules/*.ko",
        "/lib/modules/*.ko.*",
        "/src/*/dkms.conf",
    ]
    .iter()
    .any(|pattern| matches_wildcard(pattern, path))
}

/// Splits a shell script into the words of each command. A path yields one word per component.
fn commands(script: &str) -> impl Iterator<Item = Vec<&str>> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.@$".contains(c);
    script
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .flat_map(|line| line.split([';', '|', '&', '>']))
        .map(move |command| {
            let words = command.split(is_separator).filter(|word| !word.is_empty());
            words.collect::<Vec<_>>()
        })
        .filter(|words| words.first() != Some(&"echo"))
}

fn written_by(word: &str) -> Option<BootFiles> {
    BOOT_TOOLS.into_iter().find_map(|(tool, files)| {
        let rest = word.strip_prefix(tool)?;
        (rest.is_empty() || rest.starts_with('-')).then_some(files)
    })
}

/// Returns the services that `command` stops or restarts. A variable stands for all services whose
/// unit files are among the `paths`.
fn restarted_by(command: &[&str], paths: &[&str]) -> Vec<ServiceName> {
    let arguments = (command.iter().copied())
        .skip_while(|word| !SERVICE_TOOLS.contains(word))
        .skip(1)
        .filter(|word| !word.starts_with('-'));
    let (verbs, mut names): (Vec<&str>, Vec<&str>) = arguments.partition(|word| interrupts(word));
    if verbs.is_empty() {
        return Vec::new();
    }

    if names.iter().any(|name| name.contains('$')) {
        let units = paths.iter().copied();
        names.extend(units.filter_map(|path| path.strip_prefix("/lib/systemd/system/")));
    }
    names
        .into_iter()
        // A template is no unit, and systemd rejects a query for its state.
        .filter(|name| !name.ends_with('@') && !name.contains("@."))
        .filter_map(|name| {
            let suffix = if name.contains('.') { "" } else { ".service" };
            format!("{name}{suffix}").parse().ok()
        })
        .collect()
}

/// Returns true for a verb that interrupts a service. debhelper sets `$_dh_action` to `restart` in
/// an upgrade.
fn interrupts(verb: &str) -> bool {
    verb.ends_with("restart")
        || matches!(verb, "stop" | "$_dh_action" | "mark-restart-system-units")
}

#[cfg(test)]
mod tests;
