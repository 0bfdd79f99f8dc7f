//! Classifies the impact of a package update by package name. The name predicts a drain. The files
//! that an installation changes determine the reboot.

use serde::{Deserialize, Serialize};

use crate::values::wildcard::matches_wildcard;

/// Name prefixes of kernel packages that have several flavors.
const KERNEL_STEMS: &[&str] = &[
    "linux-image",
    "linux-binary",
    "linux-modules",
    "kernel-core",
    "kernel-modules",
    "kernel-rt-core",
    "kernel-rt-modules",
    "kernel-default",
    "kernel-uek",
    "kernel-64k-core",
    "kernel-64k-modules",
    "kernel-lt-core",
    "kernel-lt-modules",
    "kernel-ml-core",
    "kernel-ml-modules",
];
/// Name prefixes that denote a kernel only if a version follows, unlike `proxmox-kernel-helper`.
const VERSIONED_KERNEL_PREFIXES: &[&str] = &["proxmox-kernel-", "pve-kernel-"];
const KERNEL_PACKAGES: &[&str] = &[
    "kernel",
    "kernel-rt",
    "kernel-azure",
    "kernel-64k",
    "kernel-lt",
    "kernel-ml",
    "vzkernel",
    "proxmox-default-kernel",
    "raspberrypi-kernel",
    "linux",
    "linux-lts",
    "linux-zen",
    "linux-hardened",
    "linux-rt",
    "linux-rt-lts",
    "linux-aarch64",
    "linux-rpi",
];
/// Packages with kernel modules, with libraries that must match a module, or with CPU microcode.
const DRIVER_PACKAGES: &[&str] = &[
    "*-dkms",
    "*-dkms-*",
    "*kmod-*",
    "*-kmod",
    "*-kmp-*",
    "*nvidia*",
    "*-microcode",
    "microcode_ctl",
    "*-ucode",
    "ucode-amd",
    "ucode-intel",
];
/// Exceptions to [`DRIVER_PACKAGES`], which many hosts without such a driver have.
const DRIVER_EXCEPTIONS: &[&str] = &["kmod-libs", "kmod-devel", "libkmod*", "*firmware*", "*-doc"];
const CONTAINERD_PACKAGES: &[&str] = &[
    "containerd",
    "containerd.io",
    "runc",
    "crun",
    "cri-o",
    "kubelet",
    "rke2-agent",
    "rke2-common",
    "rke2-server",
];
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
    Kernel,
    /// An update of a driver or of CPU microcode. The old version stays loaded until a reboot, and
    /// may not work with the new libraries.
    Driver,
    /// A k3s update, which affects Kubernetes on the node. On a server, the update also affects the
    /// API server and etcd.
    K3s,
    /// An update of the container runtime, such as containerd or runc, or of the kubelet that uses it.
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
        } else if matches_any(DRIVER_PACKAGES, package) && !matches_any(DRIVER_EXCEPTIONS, package)
        {
            Some(Self::Driver)
        } else if package == "k3s-certificates" {
            // Renewing the certificates only restarts k3s, which leaves the pods running.
            None
        } else if is_flavour_of(package, "k3s") {
            Some(Self::K3s)
        } else if CONTAINERD_PACKAGES.contains(&package) {
            Some(Self::Containerd)
        } else if DOCKER_PACKAGES.contains(&package) {
            Some(Self::Docker)
        } else if matches_any(NETWORK_PACKAGES, package) {
            Some(Self::Network)
        } else if STORAGE_PACKAGES.contains(&package) {
            Some(Self::Storage)
        } else {
            None
        }
    }
}

fn matches_any(patterns: &[&str], package: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| matches_wildcard(pattern, package))
}

/// Returns true if a package contains the kernel. Returns false for related packages such as
/// headers, tools and macros.
pub(super) fn is_kernel(package: &str) -> bool {
    KERNEL_STEMS.iter().any(|stem| is_flavour_of(package, stem))
        || KERNEL_PACKAGES.contains(&package)
        || package.starts_with("linux-generic")
        || package.starts_with("linux-virtual")
        || VERSIONED_KERNEL_PREFIXES
            .iter()
            .filter_map(|prefix| package.strip_prefix(prefix))
            .any(|rest| {
                rest.starts_with(|c: char| c.is_ascii_digit()) && !rest.ends_with("-dbgsym")
            })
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
            (
                "proxmox-default-kernel proxmox-kernel-6.14 proxmox-kernel-6.14.8-2-pve-signed kernel-ml-core",
                Some(UpdateImpact::Kernel),
            ),
            (
                "zfs-dkms nvidia-dkms-580 libnvidia-ml1 kmod-zfs drbd-kmp-default intel-microcode microcode_ctl amd-ucode",
                Some(UpdateImpact::Driver),
            ),
            (
                "proxmox-kernel-helper kmod kmod-libs nvidia-gpu-firmware",
                None,
            ),
            ("k3s k3s-selinux", Some(UpdateImpact::K3s)),
            (
                "containerd containerd.io runc",
                Some(UpdateImpact::Containerd),
            ),
            (
                "cri-o kubelet rke2-agent rke2-common rke2-server",
                Some(UpdateImpact::Containerd),
            ),
            ("cri-tools cri-o-doc kubeadm kubectl rke2-selinux", None),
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
                "libsystemd0 systemd-timesyncd libnftables1 frr-doc ceph-common",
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
