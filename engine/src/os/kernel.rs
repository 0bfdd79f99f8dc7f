//! Steps for kernel modules and kernel settings.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;

use crate::{
    Context as _, Error, Host, Result, StateChange, Step, StepState, UndoRecord, run_command,
};

/// A step that loads kernel modules into the running kernel. A separate file in
/// `/etc/modules-load.d` loads the modules at boot.
#[derive(Debug, Clone)]
pub struct ModulesStep {
    /// The names of the kernel modules to load.
    pub modules: Vec<String>,
}

#[async_trait(?Send)]
impl Step for ModulesStep {
    fn name(&self) -> String {
        "kernel modules".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(StepState::from_changes(
            self.modules
                .iter()
                .filter(|m| !is_loaded(m))
                .map(|m| StateChange::new(format!("load {m}")))
                .collect(),
        ))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        for module in self.modules.iter().filter(|m| !is_loaded(m)) {
            host.journal.record(UndoRecord::Module {
                module: module.clone(),
            })?;
            let out = run_command("modprobe", &[module], Duration::from_secs(30)).await?;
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
pub(crate) fn is_loaded(module: &str) -> bool {
    let name = module.replace('-', "_");
    Path::new("/sys/module").join(&name).exists() || feature_present(&name) || is_built_in(&name)
}

/// Returns true if a module is built into the running kernel. Write `name` with underscores.
pub fn is_built_in(name: &str) -> bool {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let list =
        fs::read_to_string(format!("/lib/modules/{release}/modules.builtin")).unwrap_or_default();
    list.lines()
        .filter_map(|l| Path::new(l).file_stem()?.to_str())
        .any(|l| l.replace('-', "_") == name)
}

/// Returns true if the kernel provides the module's feature. This check covers kernels that have
/// the module built in but do not ship `modules.builtin`.
fn feature_present(module: &str) -> bool {
    match module {
        "overlay" => fs::read_to_string("/proc/filesystems")
            .is_ok_and(|f| f.lines().any(|l| l.ends_with("\toverlay"))),
        "br_netfilter" => Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables").exists(),
        _ => false,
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
    fn drifted_settings(&self) -> Result<Vec<(&String, &String, String)>> {
        let mut drifted = Vec::new();
        for (key, desired) in &self.settings {
            let path = sysctl_path(key);
            match fs::read_to_string(&path) {
                Ok(current) if current.trim() == desired => {}
                Ok(current) => drifted.push((key, desired, current.trim().to_owned())),
                // A sysctl exists only after its module is loaded, which a dry run does not do.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                    drifted.push((key, desired, String::new()));
                }
                Err(e) => return Err(e).context(format!("cannot read {}", path.display())),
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

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(StepState::from_changes(
            self.drifted_settings()?
                .into_iter()
                .map(|(k, v, current)| {
                    StateChange::new(format!("change {k} from '{current}' to '{v}'"))
                })
                .collect(),
        ))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        for (key, desired, before) in self.drifted_settings()? {
            host.journal.record(UndoRecord::Sysctl {
                key: key.clone(),
                before,
            })?;
            fs::write(sysctl_path(key), desired).context(format!("cannot set {key}"))?;
        }
        Ok(())
    }
}

/// Returns the value of a sysctl in the running kernel, or `None` if the sysctl cannot be read.
pub fn read_sysctl(key: &str) -> Option<String> {
    let value = fs::read_to_string(sysctl_path(key)).ok()?;
    Some(value.trim().to_owned())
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
