//! The step that installs a package.

use std::path::Path;

use async_trait::async_trait;

use crate::os::packages::COMMAND_TIMEOUT;
use crate::{Error, Host, ImageTool, PackageInstaller, Result, Step, StepState, UndoRecord};

/// A step that installs a package. The step detects the package by one of its binaries, so a manual
/// installation also satisfies the step.
#[derive(Debug, Clone)]
pub struct PackageStep {
    /// The name of the OS package to install. The name must be the same for all package managers.
    pub package: &'static str,
    /// The name of a binary that the package provides. The package counts as installed if the
    /// binary exists.
    pub binary: &'static str,
    /// The systemd unit that the package provides, or `None` if there is no unit to track. Some
    /// distributions start the unit during the installation, so a reset also stops and disables the
    /// unit.
    pub unit: Option<&'static str>,
}

#[async_trait(?Send)]
impl Step for PackageStep {
    fn name(&self) -> String {
        format!("package {}", self.package)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        if is_installed(host, self.binary)? {
            return Ok(StepState::InSync);
        }
        if let Some(tool) = ImageTool::detect(host)? {
            return Err(tool.missing_package_error(self.package));
        }
        if let Some(manager) = host.facts.manager {
            manager.check_for_removals(host, self.package).await?;
        }
        Ok(StepState::drifted(format!("install {}", self.package)))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let hint = format!(
            "install {} manually, then run the command again",
            self.package
        );
        let manager = host
            .facts
            .manager
            .ok_or_else(|| PackageInstaller::not_found_error().hint(hint.clone()))?;

        // A refusal must precede the journal entries. Otherwise, `reset` would undo a later manual
        // installation.
        if !manager.check_for_removals(host, self.package).await? {
            update_apt_lists(host, &hint).await?;
            manager.check_for_removals(host, self.package).await?;
        }

        host.journal.record(UndoRecord::Package {
            package: self.package.into(),
        })?;
        if let Some(unit) = self.unit {
            host.journal.record(UndoRecord::Unit {
                unit: unit.into(),
                enabled: false,
                active: false,
            })?;
        }

        let mut out = manager.install_package(host, self.package).await?;

        if out.stderr.contains("dpkg was interrupted") {
            // A run that was killed during an installation leaves packages half-configured.
            host.run("dpkg", &["--configure", "-a"], COMMAND_TIMEOUT)
                .await?;
            out = manager.install_package(host, self.package).await?;
        }

        if !out.success() && manager == PackageInstaller::Apt {
            // The package lists may be outdated.
            update_apt_lists(host, &hint).await?;
            out = manager.install_package(host, self.package).await?;
        }

        if !out.success() {
            return Err(Error::failed(format!(
                "{} failed to install {}: {}",
                manager.binary_in_path(host),
                self.package,
                out.last_lines(5)
            ))
            .hint(hint));
        }
        Ok(())
    }
}

/// Downloads apt's package lists, which apt does not do automatically. Attaches `hint` to the error
/// if `apt-get update` exits with a non-zero code.
async fn update_apt_lists(host: &Host, hint: &str) -> Result<()> {
    let args = ["-q", "-o", "DPkg::Lock::Timeout=120", "update"];
    let output = host.run("apt-get", &args, COMMAND_TIMEOUT).await?;
    if output.success() {
        return Ok(());
    }
    Err(Error::failed(format!("`apt-get update` failed: {}", output.last_lines(5))).hint(hint))
}

/// Returns true if the binary is in `PATH` or in an `sbin` directory. A user's `PATH` may lack the
/// directories of daemons.
fn is_installed(host: &Host, binary: &str) -> Result<bool> {
    if host.which(binary).is_some() {
        return Ok(true);
    }

    for directory in ["/usr/sbin", "/sbin", "/usr/local/sbin"] {
        if host.fs.exists(Path::new(directory).join(binary))? {
            return Ok(true);
        }
    }
    Ok(false)
}
