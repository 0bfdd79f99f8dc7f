//! Commands that run on this machine, outside the lab.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// Runs a command and discards its output.
///
/// # Errors
/// Fails if the command cannot start or exits with an error. The error includes stderr.
pub fn run(command: &mut Command) -> Result<()> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
