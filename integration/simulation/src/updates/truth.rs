//! The builds in the repository, and the harm that the bad builds cause. smartup cannot see these values.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use strum::EnumString;

/// The package name with which a script publishes a kernel.
pub(super) const KERNEL: &str = "kernel";

/// The version of each package of a script. The first version of every package is 1.
pub(super) type Versions = BTreeMap<String, u32>;

/// The harm that a bad build causes on its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumString, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Effect {
    /// The pods cannot exchange packets with other nodes.
    PodNetwork,
    /// The pods cannot resolve names.
    Dns,
    /// No container starts.
    NewPods,
    /// The host cannot reach any other host.
    Api,
    /// The host does not boot.
    Boot,
    /// The script of the package fails.
    Script,
    /// The applications that use the host are unready.
    Application,
}

/// A version of a package.
#[derive(Debug, Clone, Default)]
pub(super) struct Build {
    pub name: String,
    pub version: u32,
    pub published: Timestamp,
    pub is_security_fix: bool,
    /// True if the package creates `/run/reboot-required`.
    pub requests_reboot: bool,
    /// The package and its lowest version that this build depends on.
    pub needs: Option<(String, u32)>,
    /// `None` for a good build.
    pub effect: Option<Effect>,
    /// True if the effect starts and ends only with a boot.
    pub acts_at_boot: bool,
    /// The one installation on any host that has no effect, counted from 1.
    pub harmless_installation: Option<usize>,
    /// The number of installations so far.
    pub installations: usize,
    /// The time that a host needs for a boot while this build is installed.
    pub boot_time: Option<Duration>,
}

impl Build {
    pub fn is_kernel(&self) -> bool {
        self.name == KERNEL
    }

    pub fn needs_reboot(&self) -> bool {
        self.is_kernel() || self.requests_reboot
    }

    pub fn needs_drain(&self) -> bool {
        self.needs_reboot() || self.name == "containerd"
    }

    /// Returns true if a host can return from this build without a person.
    pub fn is_reversible(&self) -> bool {
        self.effect != Some(Effect::Boot) || self.is_kernel()
    }

    /// Returns true if the build harms a host that has `installed` now, and had `booted` at its boot.
    pub fn harms(&self, installed: &Versions, booted: &Versions) -> bool {
        let versions = match self.effect {
            None => return false,
            Some(Effect::Script) => installed,
            Some(Effect::Boot) => booted,
            Some(_) if self.acts_at_boot || self.is_kernel() => booted,
            Some(_) => installed,
        };
        versions.get(&self.name) == Some(&self.version)
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.version)
    }
}

/// Returns the release of the kernel with this version.
pub(super) fn kernel_release(version: u32) -> String {
    format!("6.12.{version}-amd64")
}

/// Returns the version of the kernel with this release.
pub(super) fn kernel_version(release: &str) -> u32 {
    release
        .trim_start_matches("6.12.")
        .trim_end_matches("-amd64")
        .parse()
        .unwrap()
}
