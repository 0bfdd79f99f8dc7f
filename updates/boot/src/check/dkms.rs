//! Finds DKMS modules that a new kernel would lack. DKMS skips a kernel without headers, and still
//! reports success to the package manager.

use std::collections::BTreeSet;
use std::time::Duration;

use system::{Error, Machine, Result};

use super::BootProblem;

const STATUS_TIMEOUT: Duration = Duration::from_secs(50);

/// Returns a finding for each DKMS module that the running kernel has, and that the installed
/// kernel `release` lacks.
pub async fn missing_dkms_modules(machine: &Machine, release: &str) -> Result<Vec<BootProblem>> {
    let status = status(machine).await?;
    let before = installed_modules(&status, &machine.kernel_release())?;
    let after = installed_modules(&status, release)?;

    let finding = |module| BootProblem {
        problem: format!("the DKMS module {module} is not installed for the kernel {release}"),
        remedy: format!("install the kernel's headers, and run `dkms autoinstall -k {release}`"),
    };
    Ok(before.difference(&after).map(finding).collect())
}

/// Returns a finding if the running kernel has DKMS modules, and the host has no headers for the
/// kernel `release`, which is not installed yet.
pub async fn missing_headers(machine: &Machine, release: &str) -> Result<Vec<BootProblem>> {
    if machine.fs.exists(format!("/lib/modules/{release}/build"))? {
        return Ok(Vec::new());
    }

    let status = status(machine).await?;
    let finding = |module| BootProblem {
        problem: format!("the DKMS module {module} cannot be built without headers for {release}"),
        remedy: "install the metapackage for the kernel's headers".into(),
    };
    let modules = installed_modules(&status, &machine.kernel_release())?;
    Ok(modules.iter().map(finding).collect())
}

/// Returns the output of `dkms status`, which is empty on a host without DKMS.
async fn status(machine: &Machine) -> Result<String> {
    if !machine.fs.exists("/var/lib/dkms")? || machine.which("dkms").is_none() {
        return Ok(String::new());
    }

    let output = machine.run("dkms", &["status"], STATUS_TIMEOUT).await?;
    if !output.success() {
        let reason = output.last_lines(2);
        return Err(Error::failed(format!("`dkms status` failed: {reason}")));
    }
    Ok(output.stdout)
}

/// Returns the modules of a kernel. A line is `NAME/VERSION, KERNEL, ARCH: STATE`. DKMS 2 has a
/// comma instead of the slash.
///
/// # Errors
/// Fails if a line names the kernel, but has no known state.
pub(super) fn installed_modules<'a>(status: &'a str, release: &str) -> Result<BTreeSet<&'a str>> {
    let names_kernel = |line: &&str| line.split([' ', ',', ':']).any(|word| word == release);

    let mut modules = BTreeSet::new();
    for line in status.lines().filter(names_kernel) {
        match line.split_once(": ") {
            // The state `installed-weak` names the kernel for which the module was built.
            Some((build, state)) if state.starts_with("installed") => {
                if names_kernel(&build) {
                    modules.extend(build.split(['/', ',']).next());
                }
            }
            Some((_, state)) if state.starts_with("built") => {}
            _ => {
                return Err(Error::failed(format!(
                    "cannot parse the output of `dkms status`: '{line}'"
                )));
            }
        }
    }
    Ok(modules)
}
