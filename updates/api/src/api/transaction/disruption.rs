//! Decides whether an update reboots or drains its node. The planner and all previews share these rules.

use serde::Serialize;

use crate::PackageId;
use crate::api::listing::AvailableUpdate;
use crate::api::settings::Reboots;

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

/// Returns true if an update is known to drain the node, for one of its `builds` or for its `reboot`.
pub fn needs_drain<'a>(
    builds: impl IntoIterator<Item = &'a AvailableUpdate<PackageId>>,
    reboot: PlannedReboot,
) -> bool {
    reboot == PlannedReboot::Yes || builds.into_iter().any(AvailableUpdate::disrupts_pods)
}
