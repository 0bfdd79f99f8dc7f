//! The process beside each running host, which boots the host again when it reboots itself.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result};

use crate::cgroup::{self, Hierarchies};
use crate::layout::LabLayout;
use crate::net;
use crate::nspawn;

/// Boots the host in the lab at `folder`, and lasts until the host powers itself off. Whoever cuts
/// its power kills this process as well: it is in the host's control group.
pub fn keep(folder: &Path, host: &str) -> Result<()> {
    let layout = LabLayout::at(folder)?;
    let plan = layout.plan()?;
    let host = plan
        .hosts
        .iter()
        .find(|plan| plan.name() == host)
        .with_context(|| format!("no host {host}"))?;
    let name = host.name();
    let groups = Hierarchies::of_machine()?;
    let own = std::process::id().to_string();
    for entrance in groups.entrances(&layout.id, &name, "reboot") {
        cgroup::write(&entrance, &own)?;
    }
    loop {
        net::attach(&layout, host)?;
        let status = nspawn::boot(&layout, &groups, &name)
            .stdin(Stdio::null()) // --console=pipe would wait for the end of it
            .status()
            .context("cannot run systemd-nspawn")?;
        eprintln!("lab: {name}: systemd-nspawn ended: {status}");
        net::detach(&layout, &name)?;
        if status.code() != Some(nspawn::REBOOT) {
            return Ok(());
        }
        groups.clear_boot(&layout.id, &name)?;
    }
}
