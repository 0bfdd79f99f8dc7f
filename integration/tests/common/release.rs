//! Helpers for repository paths, release packages and build IDs.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use integration::Host;

/// Returns the root directory of the smartup source repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs a packaging script from `deploy/package` with the smartup binary under test, and passes
/// `directory` as the last argument.
pub fn pack(script: &str, arguments: &[&str], directory: &Path) -> Result<()> {
    let root = root();
    let tools = root.join("target/tools/bin");
    let path = std::env::var("PATH")?;
    let status = Command::new(root.join("deploy/package").join(script))
        .arg(integration::smartup()?)
        .args(arguments)
        .arg(directory)
        .env("PATH", format!("{}:{path}", tools.display()))
        .status()?;
    ensure!(status.success(), "{script} failed: {status}");
    Ok(())
}

/// Returns the build ID of the host's smartup, which ends the tag of the operator's image.
pub fn build_id(host: &Host) -> Result<String> {
    let line = host.sh("smartup operator manifest | grep smartup.local/operator: | tail -n 1")?;
    let (_, id) = line.trim().rsplit_once('-').context("no build ID")?;
    Ok(id.to_owned())
}

/// Copies the host's smartup to `path` with another build ID, like a build of other sources.
pub fn copy_as_other_build(host: &Host, path: &str) -> Result<()> {
    let id = build_id(host)?;
    let other = "0".repeat(id.len());
    host.sh(&format!(
        "LC_ALL=C sed s/{id}/{other}/g $(command -v smartup) > {path} && chmod 755 {path}"
    ))
    .map(drop)
}

/// Copies the host's smartup to `path` as a later release with another build ID, and returns the
/// version of the copy. The copy differs only in the constant `BUILD` of `cli/src/main.rs`.
pub fn copy_as_newer_release(host: &Host, path: &str) -> Result<String> {
    let (own, id) = (env!("CARGO_PKG_VERSION"), build_id(host)?);
    // The replacement must have the same length.
    let newer = own.replacen(|c: char| c.is_ascii_digit(), "9", 1);
    let other = "0".repeat(id.len());

    host.sh(&format!(
        "LC_ALL=C sed s/{own}-{id}/{newer}-{other}/g $(command -v smartup) > {path} && chmod 755 {path}"
    ))?;
    Ok(newer)
}
