//! The kernel modules that lab hosts need. The hosts share the machine's kernel.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::util::run::feed;

/// Loads the modules on the machine. Fails if a module is neither built in nor loadable.
pub(crate) fn load() -> Result<()> {
    let output = feed(
        Command::new("bash").arg("-s"),
        include_bytes!("../../scripts/load-modules"),
    )?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
