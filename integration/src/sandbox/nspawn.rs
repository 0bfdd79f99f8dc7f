//! Boots a host with systemd-nspawn, with the privileges that Kubernetes needs.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::layout::LabLayout;
use crate::sandbox::cgroup::Hierarchies;
use crate::sandbox::disk;

/// The exit code of systemd-nspawn when the host reboots.
pub(crate) const REBOOT_EXIT_CODE: i32 = 133;

/// A shell script that writes its PID to the files in the first argument, and then executes the
/// remaining arguments as a command.
const JOIN_CGROUPS_SCRIPT: &str =
    r#"files=$1; shift; for file in $files; do echo $$ > "$file" || exit 125; done; exec "$@""#;

/// Builds a command that starts in the host's cgroups. `part` names a child cgroup, as listed in
/// [`crate::sandbox::cgroup`].
pub(crate) fn in_groups(
    layout: &LabLayout,
    groups: &Hierarchies,
    host: &str,
    part: &str,
) -> Command {
    let files: Vec<String> = groups
        .procs_files(&layout.id, host, part)
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    command_in_cgroups(&files.join(" "))
}

/// Builds a command that first writes its PID to each of the space-separated `cgroup.procs` files.
pub(crate) fn command_in_cgroups(files: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", JOIN_CGROUPS_SCRIPT, "sh", files]);
    command
}

/// Returns the systemd-nspawn machine name of a host. Unlike the host name, the machine name is
/// unique across labs.
fn machine(layout: &LabLayout, host: &str) -> String {
    format!("lab.{}.{host}", layout.id)
}

/// Removes the directories that systemd-nspawn leaves behind for the lab's hosts when
/// systemd-nspawn is killed.
pub(crate) fn remove(layout: &LabLayout) -> Result<()> {
    let prefix = machine(layout, "");
    let Ok(entries) = fs::read_dir("/run/systemd/nspawn/propagate") else {
        return Ok(());
    };
    for entry in entries {
        let entry = entry.context("cannot list systemd-nspawn's directories")?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            disk::remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Builds the systemd-nspawn command that boots a lab host and runs until the host is down.
pub(crate) fn boot(layout: &LabLayout, groups: &Hierarchies, host: &str) -> Command {
    let mut command = in_groups(layout, groups, host, "boot");
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        // Use the machine's cgroup version, make /proc/sys and /sys writable, and allow all system
        // calls.
        .envs([
            (
                "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY",
                if groups.is_v1() { "0" } else { "1" },
            ),
            ("SYSTEMD_NSPAWN_API_VFS_WRITABLE", "1"),
            ("SYSTEMD_SECCOMP", "0"),
            // Locking would leave a file behind for each host. The lab already ensures that no host
            // runs twice.
            ("SYSTEMD_NSPAWN_LOCK", "0"),
        ])
        .args([
            "systemd-nspawn",
            "--quiet",
            "--register=no",
            "--keep-unit",
            "--console=pipe",
        ])
        .arg(format!(
            "--directory={}",
            disk::root(layout, host).display()
        ))
        .arg(format!("--machine={}", machine(layout, host)))
        .arg(format!("--hostname={host}"))
        .arg(format!(
            "--network-namespace-path={}",
            layout.namespace_file(host).display()
        ))
        // The host must not change the clock or the kernel, which belong to the machine.
        .args([
            "--capability=all",
            "--drop-capability=CAP_SYS_TIME,CAP_SYS_MODULE,CAP_SYS_RAWIO",
        ])
        .args([
            "--resolv-conf=off",
            "--timezone=off",
            "--link-journal=no",
            "--kill-signal=SIGRTMIN+4",
        ]);
    for name in disk::DIRECT {
        command.arg(format!(
            "--bind={}:/var/lib/{name}",
            disk::direct(layout, host, name).display()
        ));
    }
    if Path::new("/lib/modules").exists() {
        command.arg("--bind-ro=/lib/modules"); // modprobe needs the list of built-in modules.
    }
    command.arg("/usr/lib/lab/init");
    command
}
