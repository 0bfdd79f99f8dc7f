//! The supervisor process of a running host, which boots the host again after a reboot.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result};

use crate::layout::LabLayout;
use crate::sandbox::cgroup::{self, Hierarchies};
use crate::sandbox::net;
use crate::sandbox::nspawn;

/// Boots a host of the lab in `directory`, and runs until the host powers off. A power cut also
/// kills this process, because the process runs in the host's cgroup.
pub fn supervise(directory: &Path, host: &str) -> Result<()> {
    let layout = LabLayout::at(directory)?;
    let plan = layout.plan()?;
    let host = plan
        .hosts
        .iter()
        .find(|plan| plan.name() == host)
        .with_context(|| format!("no host {host}"))?;
    let name = host.name();
    let groups = Hierarchies::of_machine()?;
    let pid = std::process::id().to_string();
    for procs_file in groups.procs_files(&layout.id, &name, "reboot") {
        cgroup::write(&procs_file, &pid)?;
    }
    loop {
        net::attach(&layout, host)?;
        let status = nspawn::boot(&layout, &groups, &name)
            .stdin(Stdio::null()) // `--console=pipe` would otherwise wait for the end of stdin.
            .status()
            .context("cannot run systemd-nspawn")?;
        eprintln!("lab: {name}: systemd-nspawn exited: {status}");
        net::detach(&layout, &name)?;
        if status.code() != Some(nspawn::REBOOT_EXIT_CODE) {
            return Ok(());
        }
        groups.clear_boot(&layout.id, &name)?;
    }
}
