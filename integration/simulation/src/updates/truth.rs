//! The builds in the repository, the state of the hosts, and the harm that the bad builds cause. smartup cannot see these values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use strum::{EnumString, VariantNames};

use crate::{HostId, K3S_VERSION};

/// The package name with which a script publishes a kernel.
pub(super) const KERNEL: &str = "kernel";
pub(super) const KUBELET: &str = "kubelet";
/// The version with which a script publishes the first kubelet that is newer than the API server. Each
/// further multiple starts another minor version.
pub(super) const NEXT_MINOR: u32 = 100;

/// The version of each package of a script. The first version of every package is 1.
pub(super) type Versions = BTreeMap<String, u32>;

/// The harm that a fault causes on its host.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumString, VariantNames, strum::Display,
)]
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
    /// The applications that use the host crash in a loop.
    Process,
    /// No volume mounts. Running pods keep their volumes.
    Volume,
    /// The host crashes and boots again.
    Uptime,
}

impl Effect {
    /// Returns true if the node checks pass, and only an application shows the effect.
    pub fn needs_application(self) -> bool {
        matches!(self, Self::Application | Self::Process | Self::Volume)
    }

    /// Returns true if a ready pod on the host cannot serve its clients while this many hosts are up.
    pub fn breaks_traffic(self, nodes: usize) -> bool {
        matches!(self, Self::Dns | Self::Api) || (self == Self::PodNetwork && nodes > 1)
    }
}

/// An effect, with the conditions that must all hold. A build or a host can have a fault.
#[derive(Debug, Clone)]
pub(super) struct Fault {
    pub effect: Effect,
    /// True if the effect starts only with a boot. The effect of a build also ends only with a boot.
    pub acts_at_boot: bool,
    /// True if the effect lasts only while the host runs an application that is not a `DaemonSet`.
    pub needs_load: bool,
    /// The package and its exact version that the host must also have.
    pub partner: Option<(String, u32)>,
    /// The time for which the other conditions must have held since the last boot.
    pub delay: Duration,
}

impl Fault {
    pub fn is_late(&self) -> bool {
        !self.delay.is_zero()
    }

    pub fn has_partner(&self, installed: &Versions, booted: &Versions) -> bool {
        self.partner
            .as_ref()
            .is_none_or(|(name, version)| self.active_version(name, installed, booted) == *version)
    }

    /// Returns the version of a package that matters for this fault.
    fn active_version(&self, name: &str, installed: &Versions, booted: &Versions) -> u32 {
        match self.effect {
            Effect::Script => installed[name],
            Effect::Boot => booted[name],
            _ if self.acts_at_boot || name == KERNEL => booted[name],
            _ => installed[name],
        }
    }
}

#[derive(Debug, Clone, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each flag is an independent option of a script"
)]
pub(super) struct Build {
    pub name: String,
    pub version: u32,
    pub published: Timestamp,
    pub is_security_fix: bool,
    /// True if the package creates `/run/reboot-required`.
    pub requests_reboot: bool,
    /// True if the package has no changelog that shows the fixes of its earlier versions.
    pub lacks_changelog: bool,
    /// The package and its lowest version that this build depends on.
    pub needs: Option<(String, u32)>,
    /// `None` for a good build.
    pub fault: Option<Fault>,
    /// The only hosts that can have the fault. Empty for all hosts.
    pub only_on: Vec<HostId>,
    /// The one installation on any host that has no effect, counted from 1.
    pub harmless_installation: Option<usize>,
    /// True if a host can neither download nor rebuild the previous version.
    pub lacks_predecessor: bool,
    pub installations: usize,
    /// True after a person has made the build harmless on all hosts.
    pub is_cured: bool,
    /// The time that a host needs for a boot while this build is installed.
    pub boot_time: Option<Duration>,
}

impl Build {
    pub fn is_kernel(&self) -> bool {
        self.name == KERNEL
    }

    pub fn is_kubelet(&self) -> bool {
        self.name == KUBELET
    }

    pub fn needs_reboot(&self) -> bool {
        self.is_kernel() || self.requests_reboot
    }

    pub fn is_bad(&self) -> bool {
        self.fault.is_some()
    }

    pub fn bad(&self) -> &Fault {
        self.fault.as_ref().expect("the build is bad")
    }

    pub fn breaks(&self, effect: Effect) -> bool {
        self.fault
            .as_ref()
            .is_some_and(|fault| fault.effect == effect)
    }

    /// Returns true if a host can return from this build without a person.
    pub fn is_reversible(&self) -> bool {
        let migrates_data = self.name.starts_with("postgresql");
        self.is_kernel() || !self.breaks(Effect::Boot) && !self.lacks_predecessor && !migrates_data
    }

    /// Returns the other half of a bad pair, in the form `name=version`.
    pub fn partner(&self) -> Option<String> {
        let (name, version) = self.fault.as_ref()?.partner.as_ref()?;
        Some(format!("{name}={version}"))
    }

    /// Returns true if a ban of `bad`, or of its other half, can withhold this build.
    pub fn depends_on(&self, bad: &Self) -> bool {
        let partner = bad.bad().partner.iter().map(|(name, _)| name);
        let mut withheld = partner.chain([&bad.name]);
        withheld.any(|name| {
            *name == self.name
                || self
                    .needs
                    .as_ref()
                    .is_some_and(|(needed, _)| needed == name)
        })
    }

    /// Returns true if a bad build and its other half are in use on a host that has `installed` now, and had
    /// `booted` at its boot.
    pub fn is_active(&self, installed: &Versions, booted: &Versions) -> bool {
        self.fault.as_ref().is_some_and(|fault| {
            fault.active_version(&self.name, installed, booted) == self.version
                && fault.has_partner(installed, booted)
        })
    }

    /// Returns true if a host has the fault of this build, which can still wait for load or time.
    pub fn affects(&self, host: HostId, installed: &Versions, booted: &Versions) -> bool {
        self.is_active(installed, booted)
            && !self.is_cured
            && (self.only_on.is_empty() || self.only_on.contains(&host))
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.version)
    }
}

pub(super) fn kernel_release(version: u32) -> String {
    format!("6.12.{version}-amd64")
}

pub(super) fn kernel_version(release: &str) -> u32 {
    release
        .trim_start_matches("6.12.")
        .trim_end_matches("-amd64")
        .parse()
        .unwrap()
}

/// Returns the name of a build in the repository. Only a kubelet needs a real version, for the version skew.
pub(super) fn package_id(name: &str, version: u32) -> String {
    if name != KUBELET {
        return format!("{name}={version}");
    }
    let (minor, patch) = (api_minor() + version / NEXT_MINOR, version % NEXT_MINOR);
    format!("{name}=1.{minor}.{patch}")
}

/// Reverts [`package_id`] for the version.
pub(super) fn script_version(version: &str) -> u32 {
    let numbers: Vec<u32> = version.split('.').map(|n| n.parse().unwrap()).collect();
    match numbers[..] {
        [1, minor, patch] => (minor - api_minor()) * NEXT_MINOR + patch,
        _ => version.parse().unwrap(),
    }
}

fn api_minor() -> u32 {
    K3S_VERSION.split('.').nth(1).unwrap().parse().unwrap()
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Power {
    #[default]
    On,
    /// The host stays off until the script turns it on.
    Off,
    /// The boot loader starts a kernel at this time.
    Booting(Timestamp),
    /// The boot has failed, and the host waits for a person.
    Hung,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// The build with this index.
    Build(usize),
    Host,
}

/// The truth about a host.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub(super) struct Host {
    /// The time at which the host has joined the cluster. The Unix epoch for the first hosts.
    pub joined: Timestamp,
    pub power: Power,
    /// The time for which each shutdown hangs after the services have stopped.
    pub shutdown_time: Duration,
    pub is_partitioned: bool,
    /// The fault that no update has caused.
    pub own_fault: Option<Fault>,
    /// The effect of `own_fault`, while that fault acts.
    pub own_effect: Option<Effect>,
    /// The time from which each fault acts, if its other conditions keep holding.
    pub onsets: BTreeMap<Source, Timestamp>,
    /// The indexes of the bad builds that are installed, but have no effect on this host.
    pub immune_to: BTreeSet<usize>,
    pub is_suspended: bool,
    pub installed: Versions,
    /// The versions at the last boot, with the kernel that the boot loader started.
    pub booted: Versions,
    /// The indexes of the builds that harm the host now.
    pub harmed_by: BTreeSet<usize>,
    pub is_cordoned: bool,
    /// True if the script has set the cordon.
    pub has_manual_cordon: bool,
    /// The last start of the unit that changes the packages.
    pub task_started: Timestamp,
}

impl Host {
    pub fn with_versions(versions: Versions) -> Self {
        Self {
            booted: versions.clone(),
            installed: versions,
            ..Self::default()
        }
    }

    /// Returns true if the script has taken the host away, or if the host needs a person.
    pub fn is_out(&self) -> bool {
        let fails_checks = self
            .own_effect
            .is_some_and(|effect| !effect.needs_application());
        self.is_partitioned || fails_checks || matches!(self.power, Power::Off | Power::Hung)
    }

    pub fn has_own_problem(&self) -> bool {
        self.is_out() || self.own_effect.is_some()
    }

    /// Returns true if the host has `build` or a later version. A build that needs a reboot counts
    /// only after that reboot.
    pub fn has(&self, build: &Build) -> bool {
        let versions = if build.needs_reboot() {
            &self.booted
        } else {
            &self.installed
        };
        versions[&build.name] >= build.version
    }
}

/// Returns the name that a script uses for a banned build. A kernel has two packages.
pub(super) fn script_name(ban: &str) -> String {
    match ban.split_once('=') {
        Some((name, version)) if name.starts_with("linux-image-") => format!("{KERNEL}={version}"),
        Some((KUBELET, version)) => format!("{KUBELET}={}", script_version(version)),
        _ => ban.to_owned(),
    }
}
