//! Classifies the impact of a package update by package name.

use serde::{Deserialize, Serialize};

use crate::values::wildcard::matches_wildcard;

/// Name prefixes of kernel packages that have several flavors.
const KERNEL_STEMS: &[&str] = &[
    "linux-image",
    "linux-modules",
    "kernel-core",
    "kernel-modules",
    "kernel-rt-core",
    "kernel-rt-modules",
    "kernel-default",
    "kernel-uek",
];
/// Exact names of kernel packages.
const KERNEL_PACKAGES: &[&str] = &[
    "kernel",
    "kernel-rt",
    "kernel-azure",
    "kernel-64k",
    "vzkernel",
    "raspberrypi-kernel",
    "linux",
    "linux-lts",
    "linux-zen",
    "linux-hardened",
    "linux-rt",
    "linux-rt-lts",
];
const CONTAINERD_PACKAGES: &[&str] = &["containerd", "containerd.io", "runc", "crun"];
const DOCKER_PACKAGES: &[&str] = &[
    "docker",
    "docker.io",
    "docker-ce",
    "docker-engine",
    "docker-latest",
    "moby-engine",
];
/// Packages whose installation scripts can restart a network service or a packet filter. A `*`
/// matches any text.
const NETWORK_PACKAGES: &[&str] = &[
    "systemd",
    "systemd-networkd",
    "systemd-resolved",
    "ifupdown",
    "ifupdown2",
    "netplan.io",
    "network-manager",
    "NetworkManager",
    "wicked",
    "wpasupplicant",
    "wpa_supplicant",
    "dhcpcd",
    "keepalived",
    "nftables",
    "firewalld",
    "ufw",
    "iptables-persistent",
    "netfilter-persistent",
    "iptables-services",
    "frr",
    "bird",
    "bird2",
    "bird3",
    "strongswan*",
    "libreswan",
    "openvpn",
    "tailscale",
    "openvswitch*",
];
/// Packages whose installation scripts can restart a service that volumes depend on.
const STORAGE_PACKAGES: &[&str] = &[
    "open-iscsi",
    "iscsi-initiator-utils",
    "multipath-tools",
    "device-mapper-multipath",
    "lvm2",
    "nfs-common",
    "nfs-kernel-server",
    "nfs-utils",
    "rpcbind",
    "drbd-utils",
    "glusterfs-server",
    "ceph-base",
    "ceph-mds",
    "ceph-mgr",
    "ceph-mon",
    "ceph-osd",
    "zfs",
    "zfsutils-linux",
    "zfs-zed",
];

/// Impact of a package update on a node. A node should be drained before an update with any such
/// impact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateImpact {
    /// A kernel update, which requires a reboot.
    Kernel,
    /// A k3s update, which affects Kubernetes on the node. On a server, the update also affects the
    /// API server and etcd.
    K3s,
    /// An update of the container runtime, such as containerd or runc.
    Containerd,
    /// An update of Docker, which is the container runtime with `--runtime docker`.
    Docker,
    /// An update of a network service or a packet filter. A restart can interrupt the traffic of
    /// pods.
    Network,
    /// An update of a storage service. A restart can interrupt the I/O of volumes.
    Storage,
}

impl UpdateImpact {
    /// Returns the impact of updating the package with this name. Returns `None` if the update does
    /// not disrupt the node.
    pub fn of_package(package: &str) -> Option<Self> {
        if is_kernel(package) {
            Some(Self::Kernel)
        } else if package == "k3s-certificates" {
            // Renewing the certificates only restarts k3s, which leaves the pods running.
            None
        } else if is_flavour_of(package, "k3s") {
            Some(Self::K3s)
        } else if CONTAINERD_PACKAGES.contains(&package) {
            Some(Self::Containerd)
        } else if DOCKER_PACKAGES.contains(&package) {
            Some(Self::Docker)
        } else if NETWORK_PACKAGES
            .iter()
            .any(|pattern| matches_wildcard(pattern, package))
        {
            Some(Self::Network)
        } else if STORAGE_PACKAGES.contains(&package) {
            Some(Self::Storage)
        } else {
            None
        }
    }
}

/// Returns true if a package contains the kernel. Returns false for related packages such as
/// headers, tools and macros.
fn is_kernel(package: &str) -> bool {
    KERNEL_STEMS.iter().any(|stem| is_flavour_of(package, stem))
        || KERNEL_PACKAGES.contains(&package)
        || package.starts_with("linux-generic")
        || package.starts_with("linux-virtual")
}

/// Returns true if the package name is `stem`, or `stem` followed by a flavor suffix.
fn is_flavour_of(package: &str, stem: &str) -> bool {
    package.strip_prefix(stem).is_some_and(is_flavour_suffix)
}

/// Returns true if `rest`, the text after the prefix of a package name, is empty or a flavor
/// suffix. Suffixes of development, documentation and debug packages do not count.
fn is_flavour_suffix(rest: &str) -> bool {
    let auxiliary_suffixes = [
        "-devel",
        "-headers",
        "-doc",
        "-dbg",
        "-dbgsym",
        "-debuginfo",
    ];
    (rest.is_empty() || rest.starts_with('-'))
        && !auxiliary_suffixes.iter().any(|end| rest.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_packages_by_impact() {
        for (names, impact) in [
            (
                "kernel kernel-core kernel-rt-core kernel-modules-extra kernel-default vzkernel linux linux-lts",
                Some(UpdateImpact::Kernel),
            ),
            (
                "linux-image-amd64 linux-image-6.1.0-30-amd64 linux-modules-6.8.0-31-generic linux-generic-hwe-24.04",
                Some(UpdateImpact::Kernel),
            ),
            ("k3s k3s-selinux", Some(UpdateImpact::K3s)),
            (
                "containerd containerd.io runc",
                Some(UpdateImpact::Containerd),
            ),
            (
                "docker docker.io docker-ce moby-engine",
                Some(UpdateImpact::Docker),
            ),
            (
                "systemd NetworkManager keepalived nftables strongswan strongswan-charon openvswitch3.3",
                Some(UpdateImpact::Network),
            ),
            (
                "open-iscsi nfs-utils ceph-osd zfsutils-linux",
                Some(UpdateImpact::Storage),
            ),
            (
                "libsystemd0 systemd-timesyncd libnftables1 frr-doc ceph-common zfs-dkms",
                None,
            ),
            (
                "kernel-headers kernel-tools kernel-srpm-macros kernel-default-devel linux-libc-dev linux-firmware linux-image-6.1-dbg",
                None,
            ),
            (
                "util-linux bash docker-cli k3sup python3-docker kernelcare",
                None,
            ),
        ] {
            for name in names.split(' ') {
                assert_eq!(UpdateImpact::of_package(name), impact, "{name}");
            }
        }
    }
}
