//! Impact of a package's update, by its name.

use serde::{Deserialize, Serialize};

use crate::wildcard::matches_wildcard;

/// Beginnings of the names of kernels that come in flavours.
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
/// Whole names of kernels.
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

/// Impact of a package's update on its node, which had better be drained before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateImpact {
    /// The kernel: a reboot.
    Kernel,
    /// k3s: the node's Kubernetes, and on a server the API and etcd.
    K3s,
    /// containerd or runc: what pods run in.
    Containerd,
    /// Docker: what pods run in with `--runtime docker`.
    Docker,
    /// A network service or a packet filter. A restart can interrupt the traffic of pods.
    Network,
    /// A storage service. A restart can interrupt the I/O of volumes.
    Storage,
}

impl UpdateImpact {
    /// Impact of an update of the package of this name; None: nothing of the node's.
    pub fn of_package(package: &str) -> Option<Self> {
        if is_kernel(package) {
            Some(Self::Kernel)
        } else if package == "k3s-certificates" {
            // a restart leaves the pods running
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

/// True if a package is the kernel itself, and not only named after it (headers, tools, macros).
fn is_kernel(package: &str) -> bool {
    KERNEL_STEMS.iter().any(|stem| is_flavour_of(package, stem))
        || KERNEL_PACKAGES.contains(&package)
        || package.starts_with("linux-generic")
        || package.starts_with("linux-virtual")
}

/// True if a package is `stem` itself, or one of its flavours.
fn is_flavour_of(package: &str, stem: &str) -> bool {
    package.strip_prefix(stem).is_some_and(is_word_edge)
}

/// True if a name may end or go on like this after a whole word of it.
fn is_word_edge(rest: &str) -> bool {
    let after = [
        "-devel",
        "-headers",
        "-doc",
        "-dbg",
        "-dbgsym",
        "-debuginfo",
    ];
    (rest.is_empty() || rest.starts_with('-')) && !after.iter().any(|end| rest.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_disturbs_a_node() {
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
