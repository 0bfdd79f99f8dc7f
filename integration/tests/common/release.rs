//! Files of the repository, and of a release.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// The repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs a script of `deploy/package` with the program under test.
pub fn pack(script: &str, arguments: &[&str], folder: &Path) -> Result<()> {
    let root = root();
    let tools = root.join("target/tools/bin");
    let path = std::env::var("PATH")?;
    let packed = Command::new(root.join("deploy/package").join(script))
        .arg(root.join("target/debug/smartup"))
        .args(arguments)
        .arg(folder)
        .env("PATH", format!("{}:{path}", tools.display()))
        .status()?;
    ensure!(packed.success(), "{script} failed: {packed}");
    Ok(())
}
