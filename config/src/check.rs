//! Names and descriptions of the preflight checks.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr, VariantArray};

use crate::InvalidInput;
use crate::nearest_word;

/// A preflight check, which runs before smartup changes a host.
///
/// The flag `--ignore` and the config key `ignore` refer to checks by name. [`Self::description`]
/// describes each check.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Serialize,
    Deserialize,
    Display,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PreflightCheck {
    Root,
    Systemd,
    Hostname,
    DefaultRoute,
    NetworkOverlap,
    Memory,
    MemoryCgroup,
    Disk,
    Writable,
    Clock,
    Selinux,
    Fapolicyd,
    ExistingK3s,
    K3sVersion,
    Cgroups,
    Role,
    VendorUnit,
    Docker,
    Ports,
    Fsync,
    DataDir,
    Restore,
    Token,
    ClusterSettings,
    Cluster,
    ClockOffset,
    BootSettings,
    Firewall,
    SourceAddress,
    Keepalived,
    KeepalivedConfig,
    Vip,
    RouterId,
    VrrpMatch,
}

impl PreflightCheck {
    /// All preflight checks, in reporting order.
    pub const ALL: &'static [Self] = Self::VARIANTS;

    /// Returns the kebab-case name by which users refer to the preflight check, for example
    /// `default-route`.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the two Markdown table cells of the preflight check for `docs/reference/checks.md`:
    /// the requirement that the check verifies, and the result if the requirement is not met.
    pub fn description(self) -> (&'static str, &'static str) {
        match self {
            Self::Root => ("Checks that smartup runs as root", "Fails"),
            Self::Systemd => ("Checks that the init system is systemd", "Fails"),
            Self::Hostname => (
                "Checks that the hostname is a valid Kubernetes node name and is not `localhost`",
                "Fails",
            ),
            Self::DefaultRoute => (
                "Checks that the host has a default route, even on an air-gapped network",
                "Fails",
            ),
            Self::NetworkOverlap => (
                "Checks that the pod and service networks do not overlap an address or a route of \
                 the host",
                "Refuses. Warns on a host that has already joined",
            ),
            Self::Memory => (
                "Checks that the host has enough memory",
                "Fails below 480 MiB, warns below 1900 MiB",
            ),
            Self::MemoryCgroup => (
                "Checks that the kernel has enabled the memory cgroup controller, which Raspberry \
                 Pi OS disables by default",
                "Fails",
            ),
            Self::Disk => (
                "Checks that `/var/lib` has enough free disk space",
                "Fails below 1 GiB, warns below 5 GiB",
            ),
            Self::Writable => (
                "Checks that the binaries and scripts that smartup installs in `/usr` are not on a \
                 read-only file system. With a VIP, the check includes `/usr/libexec`",
                "Fails. Warns if the installed files need no change",
            ),
            Self::Clock => (
                "Checks that a time synchronization service is running: chrony, ntpd, ptp4l or \
                 systemd-timesyncd",
                "Warns",
            ),
            Self::Selinux => (
                "Checks that the k3s SELinux policy is installed if SELinux is enabled",
                "Fails if SELinux is enforcing now or after the next boot. Otherwise warns",
            ),
            Self::Fapolicyd => (
                "Checks whether fapolicyd is running, which can prevent k3s from starting",
                "Warns",
            ),
            Self::ExistingK3s => (
                "Checks that no other tool has installed k3s or Kubernetes",
                "Refuses",
            ),
            Self::K3sVersion => (
                "Checks that smartup supports the k3s version, that an existing node keeps its version, \
                 and that a new node's version is compatible with the servers. \
                 To change versions, run `smartup upgrade`",
                "Refuses",
            ),
            Self::Cgroups => (
                "Checks that the host uses cgroup v2. cgroup v1 requires k3s older than 1.35, or \
                 `--kubelet-arg=fail-cgroupv1=false`",
                "Refuses",
            ),
            Self::Role => (
                "Checks that a server does not become an agent node, or the reverse. Also rejects \
                 `init` on a server that joined a cluster, and `join` on the first server",
                "Refuses",
            ),
            Self::VendorUnit => (
                "Checks that the flags in the k3s systemd unit do not conflict with the requested \
                 settings. Applies only if the unit was installed by an OS package",
                "Fails",
            ),
            Self::Docker => (
                "Checks that Docker is installed if the container runtime is `docker`",
                "Fails",
            ),
            Self::Ports => (
                "Checks that no process other than k3s listens on the API port or on ports 2379, \
                 2380 and 10250. With an endpoint, also checks the health port 9440",
                "Refuses and names the listening process",
            ),
            Self::Fsync => (
                "Checks that a server's fsync latency is at most 10 ms (99th percentile)",
                "Warns",
            ),
            Self::DataDir => (
                "Checks that `/var/lib/rancher/k3s` contains no data from another cluster. Before \
                 the first setup, also checks that its disks in `/etc/fstab` are mounted",
                "Refuses",
            ),
            Self::Restore => ("Checks that no snapshot restore is in progress", "Refuses"),
            Self::Token => (
                "Checks that the token that you specify for an existing server is the cluster's \
                 server token",
                "Refuses",
            ),
            Self::ClusterSettings => (
                "Checks that cluster-wide k3s settings, such as `--cluster-cidr`, have not changed \
                 since the server joined, and that a joining server does not contradict them",
                "Refuses",
            ),
            Self::Cluster => (
                "Checks that a new node can reach the cluster, that the cluster CA matches the \
                 hash in the token, and that the cluster accepts the token. A new server must \
                 also reach etcd. The endpoint of a new cluster must not lead to another cluster",
                "Fails. Warns if no server responds at a new endpoint",
            ),
            Self::ClockOffset => (
                "Checks that the clock of a new node is within 5 seconds of the server's clock",
                "Warns",
            ),
            Self::BootSettings => (
                "Checks that no other configuration file overrides the sysctls, kernel modules or \
                 NetworkManager settings of smartup at the next boot",
                "Warns",
            ),
            Self::Firewall => (
                "Checks that the firewall mode suits the host's firewall, and that \
                 `firewall.allow` does not restrict the SSH, API or health port to nodes",
                "Refuses such a restriction, and refuses the mode `firewalld` if another firewall \
                 is active. Warns if you must open ports yourself",
            ),
            Self::SourceAddress => (
                "Checks that the host connects to the other nodes from an address that the node \
                 filter accepts. A host that cannot list the nodes checks only the route to the VIP",
                "Fails and stops the run if the host has joined and would get the node filter. \
                 Otherwise warns",
            ),
            Self::Keepalived => (
                "Checks that keepalived, if installed, is version 2.0 or later. An image-based OS \
                 (rpm-ostree, bootc, transactional-update) must already include keepalived",
                "Fails",
            ),
            Self::KeepalivedConfig => (
                "Checks that `/etc/keepalived/keepalived.conf` configures only the cluster's \
                 virtual IP. The VRRP settings in that file must match the settings that you pass \
                 to smartup",
                "Refuses",
            ),
            Self::Vip => (
                "Checks that no host outside the cluster uses the virtual IP (VIP)",
                "Refuses and names the other host",
            ),
            Self::RouterId => (
                "Checks that no other VRRP router on the network uses the same router ID",
                "Refuses and names the other router",
            ),
            Self::VrrpMatch => (
                "Checks that a new server uses the same VRRP version, router ID, interval and \
                 password as the existing servers. An existing server cannot switch between \
                 multicast and unicast",
                "Refuses",
            ),
        }
    }
}

impl FromStr for PreflightCheck {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        Self::ALL
            .iter()
            .find(|check| check.name() == s)
            .copied()
            .ok_or_else(|| {
                let names: Vec<_> = Self::ALL.iter().map(|check| check.name()).collect();
                let hint = nearest_word(s, names.iter().copied()).map_or_else(
                    || format!("must be one of {}", names.join(", ")),
                    |suggestion| format!("did you mean '{suggestion}'?"),
                );
                InvalidInput::new("check", s, hint)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_names_parse_and_typos_get_a_suggestion() {
        for &check in PreflightCheck::ALL {
            assert_eq!(check.name().parse(), Ok(check));
            assert_eq!(serde_json::to_value(check).unwrap(), check.name());
        }
        assert_eq!(
            "prots".parse::<PreflightCheck>().unwrap_err().to_string(),
            "invalid check 'prots': did you mean 'ports'?"
        );
        assert!(
            "".parse::<PreflightCheck>()
                .unwrap_err()
                .reason
                .contains("must be one of root, systemd")
        );
    }
}
