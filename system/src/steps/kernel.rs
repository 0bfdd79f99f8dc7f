//! Steps for kernel modules and kernel settings.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;

use crate::{Context as _, Error, Host, Machine, Result, StateChange, Step, StepState, UndoRecord};

/// A step that loads kernel modules into the running kernel. A separate file in
/// `/etc/modules-load.d` loads the modules at boot.
#[derive(Debug, Clone)]
pub struct ModulesStep {
    pub modules: Vec<String>,
}

#[async_trait(?Send)]
impl Step for ModulesStep {
    fn name(&self) -> String {
        "kernel modules".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let mut changes = Vec::new();
        for module in &self.modules {
            if !is_loaded(host, module)? {
                changes.push(StateChange::new(format!("load {module}")));
            }
        }
        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        for module in &self.modules {
            if is_loaded(host, module)? {
                continue;
            }

            host.journal.record(UndoRecord::Module {
                module: module.clone(),
            })?;

            let out = host
                .run("modprobe", &[module], Duration::from_secs(30))
                .await?;
            if !out.success() {
                return Err(Error::failed(format!(
                    "cannot load kernel module {module}: {}",
                    out.last_lines(2)
                ))
                .hint(
                    "install the extra kernel modules (kernel-modules-extra on RHEL 10), or \
                     reboot if the kernel was upgraded",
                ));
            }
        }

        Ok(())
    }
}

/// Returns true if the module is loaded or built in. A built-in module without parameters has no
/// directory in `/sys/module`.
fn is_loaded(machine: &Machine, module: &str) -> Result<bool> {
    let name = module.replace('-', "_");
    Ok(machine.fs.exists(Path::new("/sys/module").join(&name))?
        || feature_present(machine, &name)?
        || is_built_in(machine, &name)?)
}

/// Returns true if a module is built into the running kernel. Write `name` with underscores.
///
/// # Errors
/// Fails if `modules.builtin` exists but cannot be read.
pub fn is_built_in(machine: &Machine, name: &str) -> Result<bool> {
    let path = format!("/lib/modules/{}/modules.builtin", machine.kernel_release());
    let list = machine.fs.read_text(path)?.unwrap_or_default();

    Ok(list
        .lines()
        .filter_map(|l| Path::new(l).file_stem()?.to_str())
        .any(|l| l.replace('-', "_") == name))
}

/// Returns true if the kernel provides the module's feature. This check covers kernels that have
/// the module built in but do not ship `modules.builtin`.
fn feature_present(machine: &Machine, module: &str) -> Result<bool> {
    match module {
        "overlay" => Ok(machine
            .fs
            .read_text("/proc/filesystems")?
            .is_some_and(|f| f.lines().any(|l| l.ends_with("\toverlay")))),
        "br_netfilter" => machine
            .fs
            .exists("/proc/sys/net/bridge/bridge-nf-call-iptables"),
        _ => Ok(false),
    }
}

/// A step that sets sysctls in the running kernel. A separate file in `/etc/sysctl.d` sets the
/// values at boot.
#[derive(Debug, Clone)]
pub struct SysctlStep {
    /// The sysctl keys, such as `net.ipv4.ip_forward`, with their desired values.
    pub settings: Vec<(String, String)>,
}

impl SysctlStep {
    fn drifted_settings(&self, host: &Host) -> Result<Vec<(&String, &String, String)>> {
        let mut drifted = Vec::new();
        for (key, desired) in &self.settings {
            // A sysctl exists only after its module is loaded, which a dry run does not do.
            let current = read_sysctl(host, key)?;
            if current.as_ref() != Some(desired) {
                drifted.push((key, desired, current.unwrap_or_default()));
            }
        }
        Ok(drifted)
    }
}

#[async_trait(?Send)]
impl Step for SysctlStep {
    fn name(&self) -> String {
        "kernel settings".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(StepState::from_changes(
            self.drifted_settings(host)?
                .into_iter()
                .map(|(k, v, current)| {
                    StateChange::new(format!("change {k} from '{current}' to '{v}'"))
                })
                .collect(),
        ))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        for (key, desired, before) in self.drifted_settings(host)? {
            host.journal.record(UndoRecord::Sysctl {
                key: key.clone(),
                before,
            })?;
            host.fs
                .write(sysctl_path(key), desired)
                .context(format!("cannot set {key}"))?;
        }
        Ok(())
    }
}

/// Returns the value of a sysctl in the running kernel, or `None` if the sysctl does not exist.
///
/// # Errors
/// Fails if the sysctl exists but cannot be read.
pub fn read_sysctl(machine: &Machine, key: &str) -> Result<Option<String>> {
    let value = machine.fs.read_text(sysctl_path(key))?;
    Ok(value.map(|value| value.trim().to_owned()))
}

/// Exchanges dots and slashes, which converts between a sysctl key and its path below `/proc/sys`.
/// For example, the interface `eth0.100` is written as `eth0/100` in a key (sysctl.d(5)).
pub fn swap_sysctl_separators(name: &str) -> String {
    name.chars()
        .map(|c| match c {
            '.' => '/',
            '/' => '.',
            other => other,
        })
        .collect()
}

pub(crate) fn sysctl_path(key: &str) -> PathBuf {
    Path::new("/proc/sys").join(swap_sysctl_separators(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slash_in_a_key_is_a_dot_in_the_path() {
        assert_eq!(
            sysctl_path("net.ipv6.conf.eth0/100.accept_ra"),
            Path::new("/proc/sys/net/ipv6/conf/eth0.100/accept_ra")
        );
    }
}
