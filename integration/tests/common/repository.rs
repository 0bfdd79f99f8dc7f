//! Builds test packages for each package manager, and a local repository on the lab host.

use anyhow::{Context as _, Result};
use integration::Host;

/// Builds the packages in `table` for `apt`, `dnf`, `zypper` or `pacman`. Installs version 1 of
/// each package, and publishes the other versions in the repository. `repository.sh` describes the
/// table format.
pub fn packages(host: &Host, manager: &str, table: &str) -> Result<()> {
    host.write(
        "/usr/local/bin/repository.sh",
        0o755,
        include_str!("repository.sh"),
    )?;
    host.exec_with(["repository.sh", manager], table.as_bytes())?
        .checked()
        .map(drop)
        .with_context(|| format!("{}: cannot build the packages for {manager}", host.name()))
}

/// Installs packages from the local repository of a `Plain` host.
pub fn install(host: &Host, packages: &[&str]) -> Result<()> {
    host.sh(&format!(
        "apt-get -qq update
         DEBIAN_FRONTEND=noninteractive apt-get -qq -y install --no-install-recommends {}",
        packages.join(" ")
    ))
    .map(drop)
}
