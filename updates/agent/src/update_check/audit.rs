//! The results with which a host reports its missing updates to a command. They need no operator.

use config::K3sVersion;
use serde::{Deserialize, Serialize};
use updates_api::api::{FixBuilds, UpdateListing};
use updates_api::{Distribution, PackageId};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PackageCheck {
    /// The updates that the host lacks.
    pub listing: UpdateListing<PackageId>,
    /// The builds that fix each requested vulnerability.
    pub cves: Vec<FixBuilds>,
    /// The command with which an administrator installs the fixes. `None` if the host runs the
    /// update agent, or if the package manager does not know which updates are fixes.
    pub install_command: Option<String>,
    /// True if the host is known to require a reboot, so that an installed fix may not be running.
    pub needs_reboot: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostReleases {
    /// The release of the distribution. `None` for a rolling release.
    pub distribution: Option<Distribution>,
    /// The version of the k3s binary. `None` if the host has no k3s binary that runs.
    pub k3s: Option<K3sVersion>,
    /// The latest k3s release of each minor version. Empty if the release server is unreachable.
    pub latest_patches: Vec<K3sVersion>,
}
