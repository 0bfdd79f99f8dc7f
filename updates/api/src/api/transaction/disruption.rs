//! Decides whether an update reboots or drains its node. The planner and all previews share these rules.

use serde::Serialize;

use crate::api::listing::AvailableUpdate;
use crate::api::settings::Reboots;
use crate::{PackageId, UpdateImpact};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlannedReboot {
    /// The update does not reboot the host.
    No,
    /// The update reboots the host only if the installation turns out to require a reboot.
    IfNeeded,
    /// The update reboots the host in any case.
    Yes,
}

impl PlannedReboot {
    /// Applies the reboot policy to an update. `is_required` is true if the host needs a reboot.
    pub fn of(policy: Reboots, has_packages: bool, is_required: bool) -> Self {
        match policy {
            Reboots::Never => Self::No,
            _ if is_required => Self::Yes,
            _ if !has_packages => Self::No,
            Reboots::Always => Self::Yes,
            Reboots::WhenNeeded => Self::IfNeeded,
        }
    }
}

/// Whether an update drains its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drain {
    No,
    /// The installation can turn out to need a reboot.
    IfNeeded,
    Yes,
}

/// What an update is known to do to its node before the update starts. The host can add a drain after the
/// download, and a reboot after the installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disruption {
    /// True if the installation itself affects the pods. A new kernel affects no pod until the reboot.
    pub drains_first: bool,
    pub reboot: PlannedReboot,
}

impl Disruption {
    /// Returns the disruption by listed builds. `is_reboot_required` is true if the host needs a reboot anyway.
    pub fn of<'a>(
        builds: impl IntoIterator<Item = &'a AvailableUpdate<PackageId>>,
        policy: Reboots,
        is_reboot_required: bool,
    ) -> Self {
        let packages = builds
            .into_iter()
            .map(|build| (&build.name, build.disruptive_trigger));
        Self::with_triggers(packages, policy, is_reboot_required)
    }

    /// Returns the disruption by packages that the host no longer lists.
    pub fn of_installed<'a>(
        packages: impl Iterator<Item = &'a PackageId>,
        has_rebooted: bool,
    ) -> Self {
        let packages = packages.map(|package| (package, false));
        Self::with_triggers(packages, Reboots::WhenNeeded, has_rebooted)
    }

    fn with_triggers<'a>(
        packages: impl Iterator<Item = (&'a PackageId, bool)>,
        policy: Reboots,
        mut is_reboot_required: bool,
    ) -> Self {
        let (mut has_packages, mut drains_first) = (false, false);
        for (package, has_trigger) in packages {
            has_packages = true;
            match UpdateImpact::of_package(package.name()) {
                Some(UpdateImpact::Kernel) => is_reboot_required = true,
                impact => drains_first |= has_trigger || impact.is_some(),
            }
        }

        Self {
            drains_first,
            reboot: PlannedReboot::of(policy, has_packages, is_reboot_required),
        }
    }

    pub fn drain(self) -> Drain {
        match self.reboot {
            _ if self.drains_first => Drain::Yes,
            PlannedReboot::Yes => Drain::Yes,
            PlannedReboot::IfNeeded => Drain::IfNeeded,
            PlannedReboot::No => Drain::No,
        }
    }
}
