//! GRUB as Debian configures it. `integration/tests/vm/loaders.rs` runs the real boot loaders.

use std::fmt::Write as _;

use crate::{Disk, HostId, State};

const MENU: &str = "/boot/grub/grub.cfg";
const CUSTOM: &str = "/boot/grub/custom.cfg";
const ENVIRONMENT: &str = "/boot/grub/grubenv";
const CMDLINE: &str = "/proc/cmdline";

pub(crate) struct BootEntry {
    pub release: String,
    pub parameters: String,
}

/// Returns the releases of the installed kernels, newest first.
fn installed_kernels(disk: &Disk) -> Vec<String> {
    let files = disk.list("/boot");
    let releases = files
        .iter()
        .filter_map(|path| path.to_str()?.strip_prefix("/boot/vmlinuz-"));

    let mut releases: Vec<_> = releases.map(str::to_owned).collect();
    releases.sort_by_key(|release| std::cmp::Reverse((release.len(), release.clone())));
    releases
}

/// Generates the menu from the kernels in `/boot`, like update-grub(8).
pub(crate) fn update_grub(disk: &Disk) {
    let kernels = installed_kernels(disk);
    let entry = |release: &str, id: &str| {
        format!(
            "menuentry 'Linux {release}' $menuentry_id_option 'gnulinux-{id}' {{\n\
             linux /boot/vmlinuz-{release} ro\ninitrd /boot/initrd.img-{release}\n}}\n"
        )
    };

    let mut menu =
        "if [ \"${next_entry}\" ]; then\nset default=\"${next_entry}\"\nsave_env next_entry\n\
                    else\nset default=\"0\"\nfi\n"
            .to_owned();
    menu.extend(kernels.first().map(|newest| entry(newest, "simple")));
    let advanced: String = kernels
        .iter()
        .map(|release| entry(release, &format!("{release}-advanced")))
        .collect();
    writeln!(
        menu,
        "submenu 'Advanced' --id advanced {{\n{advanced}}}\nsource $prefix/custom.cfg"
    )
    .unwrap();

    if disk.read(MENU).as_ref() != Some(&menu) {
        disk.write(MENU, menu);
    }
    if !disk.exists(ENVIRONMENT) {
        disk.write(ENVIRONMENT, "");
    }
}

/// Returns the entry that starts without a one-time selection.
fn default_entry(disk: &Disk) -> BootEntry {
    let (kernels, custom) = (
        installed_kernels(disk),
        disk.read(CUSTOM).unwrap_or_default(),
    );
    let default = custom
        .lines()
        .find(|line| line.trim().starts_with("set default="));
    let named = kernels
        .iter()
        .find(|release| default.is_some_and(|line| line.contains(&format!("-{release}-"))));

    BootEntry {
        release: named
            .or(kernels.first())
            .expect("the host has a kernel")
            .clone(),
        parameters: "ro".into(),
    }
}

/// Returns the entry in custom.cfg that grub-reboot(8) has selected.
fn selected_entry(disk: &Disk) -> Option<BootEntry> {
    let (environment, custom) = disk.read(ENVIRONMENT).zip(disk.read(CUSTOM))?;
    let id = environment.trim().strip_prefix("next_entry=")?;
    let (_, body) = custom.split_once(&format!("--id {id} {{"))?;

    let (_, command) = body.split_once("/boot/vmlinuz-")?;
    let (release, parameters) = command.split([';', '\n']).next()?.split_once(' ')?;
    Some(BootEntry {
        release: release.into(),
        parameters: parameters.into(),
    })
}

/// Runs one of GRUB's tools. Returns `None` for any other command.
pub(super) fn run_tool(disk: &Disk, binary: &str, args: &[&str]) -> Option<String> {
    match (binary, args) {
        ("grub-reboot", [id]) => disk.write(ENVIRONMENT, format!("next_entry={id}\n")),
        ("grub-editenv", ["-", "unset", "next_entry"]) => disk.write(ENVIRONMENT, ""),
        ("grub-probe", ["--target=fs", _]) => return Some("ext2".into()),
        ("grub-probe", ["--target=abstraction", _]) => {}
        _ => return None,
    }
    Some(String::new())
}

impl State {
    /// Selects the kernel for the next boot of a host, and clears a one-time selection.
    pub(crate) fn run_boot_loader(&mut self, host: HostId) -> BootEntry {
        let disk = &self.hosts[host].disk;
        let entry = selected_entry(disk).unwrap_or_else(|| default_entry(disk));
        let BootEntry {
            release,
            parameters,
        } = &entry;

        disk.write(ENVIRONMENT, "");
        disk.write(
            CMDLINE,
            format!("BOOT_IMAGE=/boot/vmlinuz-{release} {parameters}\n"),
        );
        self.hosts[host].machine.kernel = Some(release.clone());
        entry
    }

    /// Returns true if a host has booted a one-time entry whose kernel is not the default.
    pub(crate) fn is_in_trial_boot(&self, host: HostId) -> bool {
        let host = &self.hosts[host];
        let is_one_time = host
            .disk
            .read(CMDLINE)
            .is_some_and(|line| !line.ends_with(" ro\n"));
        is_one_time && host.machine.kernel != Some(default_entry(&host.disk).release)
    }
}
