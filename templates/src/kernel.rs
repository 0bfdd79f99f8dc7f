//! Templates of the files that persist kernel modules and sysctls across reboots.

use serde::Serialize;

use crate::{RenderError, render_template};

/// A file in `/etc/modules-load.d`, which lists the kernel modules to load at boot.
#[derive(Debug, Serialize)]
pub struct KernelModules<'a> {
    /// The names of the kernel modules to load at boot.
    pub modules: &'a [String],
}

impl KernelModules<'_> {
    /// Renders the file that lists the kernel modules to load at boot, with a single trailing
    /// newline.
    pub fn render(&self) -> Result<String, RenderError> {
        Ok(render_template(
            "kernel/modules.conf",
            include_str!("../kernel/modules.conf.tera"),
            self,
        )?
        .trim_end()
        .to_owned()
            + "\n")
    }
}

#[derive(Debug, Serialize)]
pub struct SysctlSetting<'a> {
    /// The sysctl key, for example `net.ipv4.ip_forward`.
    pub key: &'a str,
    pub value: &'a str,
}

/// A file in `/etc/sysctl.d`, which lists the sysctls to set at boot.
///
/// # Examples
/// ```
/// use templates::kernel::{SysctlFile, SysctlSetting};
///
/// let forwarding = SysctlSetting { key: "net.ipv4.ip_forward", value: "1" };
/// let text = SysctlFile { settings: vec![forwarding] }.render()?;
/// assert!(text.starts_with("# Managed by smartup."));
/// assert!(text.ends_with("\nnet.ipv4.ip_forward = 1\n"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Serialize)]
pub struct SysctlFile<'a> {
    /// The sysctls, in the order in which the file lists them.
    pub settings: Vec<SysctlSetting<'a>>,
}

impl SysctlFile<'_> {
    /// Renders the sysctl file, with a single trailing newline.
    pub fn render(&self) -> Result<String, RenderError> {
        Ok(render_template(
            "kernel/sysctl.conf",
            include_str!("../kernel/sysctl.conf.tera"),
            self,
        )?
        .trim_end()
        .to_owned()
            + "\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules() {
        insta::assert_snapshot!(
            KernelModules {
                modules: &["overlay".into(), "br_netfilter".into()]
            }
            .render()
            .unwrap()
        );
    }

    #[test]
    fn sysctl() {
        insta::assert_snapshot!(
            SysctlFile {
                settings: vec![SysctlSetting {
                    key: "net.ipv4.ip_forward",
                    value: "1"
                }]
            }
            .render()
            .unwrap()
        );
    }
}
