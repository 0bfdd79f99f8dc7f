//! The ordered list of the checks of `smartup doctor`, and the type for their findings.

use serde::{Deserialize, Serialize};

/// The part of the system that a doctor check inspects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckScope {
    /// The doctor check inspects a single host, independent of any cluster.
    Host,
    /// The doctor check inspects the configuration of a host as a cluster member.
    Membership,
    /// The doctor check inspects the state of the cluster, as seen from a single host.
    Cluster,
    /// The doctor check inspects the consistency or the connectivity between several hosts.
    BetweenHosts,
}

/// The definition of a check of `smartup doctor`: its name, scope and description.
#[derive(Debug, Clone, Copy)]
pub struct DoctorCheck {
    /// The name of the check, as used in findings and in `--checks`.
    pub name: &'static str,
    pub scope: CheckScope,
    /// The description of the check for `docs/reference/doctor.md`, in Markdown.
    pub description: &'static str,
}

/// All doctor checks in display order: host, membership, cluster, and checks between hosts.
pub const CHECKS: &[DoctorCheck] = &[
    DoctorCheck {
        name: "ssh",
        scope: CheckScope::Host,
        description: "Checks that the host is reachable over SSH and can run smartup. This check \
            requires cluster.yaml.",
    },
    DoctorCheck {
        name: "root",
        scope: CheckScope::Host,
        description: "Checks that smartup runs as root.",
    },
    DoctorCheck {
        name: "systemd",
        scope: CheckScope::Host,
        description: "Checks that the init system is systemd.",
    },
    // A missing interface explains many of the later failures.
    DoctorCheck {
        name: "interface",
        scope: CheckScope::Membership,
        description: "Checks that the node's address is on the network interface of the last setup. \
            After a rename, fails if k3s or keepalived has the old name, and warns otherwise.",
    },
    DoctorCheck {
        name: "hostname",
        scope: CheckScope::Host,
        description: "Checks that the hostname is a valid Kubernetes node name.",
    },
    DoctorCheck {
        name: "default-route",
        scope: CheckScope::Host,
        description: "Checks that the host has a default route, which k3s requires.",
    },
    DoctorCheck {
        name: "network-overlap",
        scope: CheckScope::Host,
        description: "Checks that the pod and service networks do not overlap the addresses or \
            routes of the host. On a host that has joined, checks only the addresses, and reports \
            an overlap as a warning.",
    },
    DoctorCheck {
        name: "memory",
        scope: CheckScope::Host,
        description: "Checks that the host has enough memory for k3s. Warns below 1.9 GiB, and \
            fails below 480 MiB.",
    },
    DoctorCheck {
        name: "memory-cgroup",
        scope: CheckScope::Host,
        description: "Checks that the memory cgroup controller is enabled, which the kubelet \
            requires.",
    },
    DoctorCheck {
        name: "disk",
        scope: CheckScope::Host,
        description: "Checks that `/var/lib` has enough free space. Warns below 5 GiB, and fails \
            below 1 GiB.",
    },
    DoctorCheck {
        name: "fsync",
        scope: CheckScope::Host,
        description: "Checks that the fsync latency in `/var/lib` is at most 10 ms (99th \
            percentile), as etcd recommends. Skipped on agent nodes.",
    },
    DoctorCheck {
        name: "clock",
        scope: CheckScope::Host,
        description: "Checks that a time synchronization service is running: chrony, ntpd, ptp4l \
            or systemd-timesyncd.",
    },
    DoctorCheck {
        name: "selinux",
        scope: CheckScope::Host,
        description: "Checks that the k3s SELinux policy is installed. Without the policy, fails \
            if SELinux is enforcing now or after the next boot, and warns if SELinux is \
            permissive.",
    },
    DoctorCheck {
        name: "fapolicyd",
        scope: CheckScope::Host,
        description: "Checks whether fapolicyd is running, which can prevent k3s from starting.",
    },
    DoctorCheck {
        name: "existing-k3s",
        scope: CheckScope::Host,
        description: "Checks that no other tool manages k3s or Kubernetes on the host.",
    },
    DoctorCheck {
        name: "role",
        scope: CheckScope::Host,
        description: "Checks that the host is not configured as both a server and an agent node.",
    },
    DoctorCheck {
        name: "vendor-unit",
        scope: CheckScope::Host,
        description: "Checks that the flags in the k3s systemd unit are compatible with smartup's \
            flags. Applies only if the unit was installed by an OS package.",
    },
    DoctorCheck {
        name: "docker",
        scope: CheckScope::Host,
        description: "Checks that Docker is installed if the container runtime is `docker`.",
    },
    DoctorCheck {
        name: "ports",
        scope: CheckScope::Host,
        description: "Checks that the ports that k3s needs are free. Skipped while k3s is running.",
    },
    DoctorCheck {
        name: "data-dir",
        scope: CheckScope::Host,
        description: "Checks that the k3s data directory contains no data from another cluster. \
            Skipped while k3s is running.",
    },
    DoctorCheck {
        name: "leftovers",
        scope: CheckScope::Host,
        description: "Checks that a host that has not joined yet has no leftovers from an earlier \
            k3s or smartup installation.",
    },
    DoctorCheck {
        name: "units",
        scope: CheckScope::Membership,
        description: "Checks that the systemd units for k3s, keepalived, the node daemon \
            and scheduled backups are active and enabled, and do not need \
            `systemctl daemon-reload`.",
    },
    DoctorCheck {
        name: "files",
        scope: CheckScope::Membership,
        description: "Checks that the files that smartup manages are unchanged. Warns if a file \
            was modified, and fails if a file is missing.",
    },
    DoctorCheck {
        name: "kernel",
        scope: CheckScope::Membership,
        description: "Checks that the running kernel has the modules and sysctl values that \
            smartup set. Skipped on adopted hosts.",
    },
    DoctorCheck {
        name: "boot-settings",
        scope: CheckScope::Membership,
        description: "Warns if another configuration file will override a sysctl, a kernel module \
            or a NetworkManager setting of smartup at the next boot. Skipped on adopted hosts.",
    },
    DoctorCheck {
        name: "boot-fallback",
        scope: CheckScope::Membership,
        description: "Reports whether the host can boot a new kernel on trial. Warns if GRUB or \
            systemd-boot has no safe one-time boot, or if a failed kernel is still installed.",
    },
    DoctorCheck {
        name: "firewall",
        scope: CheckScope::Host,
        description: "Checks that the firewall of the host is compatible with the `firewall` mode. \
            Lists the required ports if a firewall that smartup does not configure filters \
            incoming traffic.",
    },
    DoctorCheck {
        name: "firewall-rules",
        scope: CheckScope::Membership,
        description: "Checks that firewalld or ufw allows the traffic that the host's role \
            requires. Fails if a runtime rule is missing, and warns if a permanent rule is \
            missing. Passes if smartup manages no firewall on the host.",
    },
    DoctorCheck {
        name: "node-filter",
        scope: CheckScope::Membership,
        description: "Checks that the kernel has the nftables rules that restrict the kubelet and \
            etcd to cluster nodes. Warns if the node filter is not installed.",
    },
    DoctorCheck {
        name: "host-ports",
        scope: CheckScope::Membership,
        description: "Checks that the iptables rules for the hostPorts of running pods exist, and \
            lists the affected pods. A firewall reload can delete these rules. Skipped if the \
            container runtime is `docker`.",
    },
    DoctorCheck {
        name: "health-endpoint",
        scope: CheckScope::Membership,
        description: "Checks that the health endpoint for load balancers (`/readyz` on port 9440) \
            returns HTTP 200. Runs on the API servers of a cluster with an `endpoint`.",
    },
    DoctorCheck {
        name: "keepalived",
        scope: CheckScope::Membership,
        description: "Checks that the keepalived version is 2.0 or later.",
    },
    DoctorCheck {
        name: "keepalived-config",
        scope: CheckScope::Membership,
        description: "Checks that `/etc/keepalived/keepalived.conf` contains no configuration for \
            other services. Warns if the setting that keeps systemd-networkd from removing the VIP \
            is not in effect.",
    },
    DoctorCheck {
        name: "vip",
        scope: CheckScope::Membership,
        description: "Checks that exactly one server holds the virtual IP (VIP). On a host that \
            has not joined yet, checks that no host outside the cluster uses the address. Skipped \
            on hosts outside the subnet of the VIP.",
    },
    DoctorCheck {
        name: "vip-duplicate",
        scope: CheckScope::Membership,
        description: "Checks that no other machine on the network uses the VIP as its address.",
    },
    DoctorCheck {
        name: "router-id",
        scope: CheckScope::Membership,
        description: "Checks that no other VRRP router on the network uses the same virtual \
            router ID. Servers only.",
    },
    DoctorCheck {
        name: "vrrp-match",
        scope: CheckScope::Membership,
        description: "Checks that the VRRP advertisements of other servers match this server's \
            VRRP version, router ID, interval and password.",
    },
    DoctorCheck {
        name: "certificates",
        scope: CheckScope::Membership,
        description: "Checks that the k3s certificates are valid. Fails if a certificate has \
            expired, and warns if a certificate expires within 30 days. To renew certificates \
            other than the CAs, run `smartup certificates renew`.",
    },
    DoctorCheck {
        name: "agent-token",
        scope: CheckScope::Membership,
        description: "Checks that agent nodes do not use the server token. With the server token, \
            root on any agent node can take control of the cluster. To create separate tokens, \
            run `smartup token rotate`. Servers only.",
    },
    DoctorCheck {
        name: "secrets-encryption",
        scope: CheckScope::Membership,
        description: "Warns if any Secret is stored unencrypted in etcd. Servers only.",
    },
    DoctorCheck {
        name: "snapshots",
        scope: CheckScope::Membership,
        description: "Checks that the newest snapshot in each backup target (`snapshots.targets`) \
            is at most two backup intervals old. Runs on the server that holds the VIP, or on \
            every API server of a cluster with an `endpoint`.",
    },
    DoctorCheck {
        name: "restore",
        scope: CheckScope::Membership,
        description: "Checks that the host has no incomplete snapshot restore.",
    },
    DoctorCheck {
        name: "identity",
        scope: CheckScope::Membership,
        description: "Checks that the hostname has not changed since the host joined. On a \
            server, also checks that the node IP address has not changed.",
    },
    DoctorCheck {
        name: "cluster-settings",
        scope: CheckScope::Membership,
        description: "Checks that cluster-wide k3s settings, such as `--cluster-cidr`, have not \
            changed since the server joined. Servers only.",
    },
    DoctorCheck {
        name: "api-certificate",
        scope: CheckScope::Membership,
        description: "Checks that the API server certificate is valid, is signed by the cluster \
            CA, and includes the VIP or the endpoint as a subject alternative name (SAN). Servers \
            only.",
    },
    DoctorCheck {
        name: "api",
        scope: CheckScope::Cluster,
        description: "Checks that `/readyz` returns HTTP 200 through the VIP or the endpoint, with \
            a certificate that is valid for that address.",
    },
    DoctorCheck {
        name: "clock-offset",
        scope: CheckScope::Cluster,
        description: "Checks that the clock of the host is within 5 seconds of the API server's \
            clock.",
    },
    DoctorCheck {
        name: "nodes",
        scope: CheckScope::Cluster,
        description: "Checks that all nodes are Ready, and that this host is registered as a node. \
            Warns if a node is cordoned. In a cluster without flannel, reports all nodes that have \
            no CNI plugin in one finding.",
    },
    DoctorCheck {
        name: "node-ip",
        scope: CheckScope::Cluster,
        description: "Checks that no node uses the VIP as its `InternalIP`, `ExternalIP` or \
            `advertise-address`, or in the flannel annotation `public-ip`. Only the server that \
            holds the VIP is reachable at that address.",
    },
    DoctorCheck {
        name: "system-pods",
        scope: CheckScope::Cluster,
        description: "Checks that the pods in `kube-system` can start. Reports pods in \
            ImagePullBackOff, ErrImagePull, ErrImageNeverPull, CrashLoopBackOff or \
            CreateContainerConfigError. Also reports pods that have been Pending or in \
            ContainerCreating for more than 5 minutes, unless the pods wait for a CNI plugin. \
            Warns if a pod has an address outside `cluster-cidr`. \
            Skipped on agent nodes and etcd-only servers.",
    },
    DoctorCheck {
        name: "redundancy",
        scope: CheckScope::Cluster,
        description: "Warns if CoreDNS or Traefik has one replica although several nodes could \
            run its pods, or if all CoreDNS pods run on one node. To scale CoreDNS, set \
            `availability.scaleDns` in cluster.yaml. Skipped on agent nodes and etcd-only servers.",
    },
    DoctorCheck {
        name: "patching",
        scope: CheckScope::Cluster,
        description: "Fails while updates need an administrator, or while no controller of the \
            operator runs. Warns if the operator has no UpdateManager. \
            Skipped on agent nodes and etcd-only servers.",
    },
    DoctorCheck {
        name: "update-checks",
        scope: CheckScope::Cluster,
        description: "Warns if a health check was skipped for the latest update of a node, because \
            the check already failed before the update, or if smartup cannot identify the kubelet \
            of a node. Notes lasting conditions, such as outdated services, a newer k3s or the end \
            of support. Skipped on agent nodes and etcd-only servers.",
    },
    DoctorCheck {
        name: "notifications",
        scope: CheckScope::Cluster,
        description: "Warns if the operator is installed, but no notification target is set. \
            Skipped on agent nodes and etcd-only servers.",
    },
    DoctorCheck {
        name: "etcd-members",
        scope: CheckScope::Cluster,
        description: "Checks that every etcd member is healthy and responds within 4 seconds. \
            Warns if a member is still a learner (non-voting), or if the server uses SQLite \
            instead of etcd. Servers only. On other distributions than k3s, uses the reports of the \
            update agents.",
    },
    DoctorCheck {
        name: "etcd-space",
        scope: CheckScope::Cluster,
        description: "Checks that etcd has enough space. Warns if a database reaches 80% of the \
            quota, and fails if etcd has a NOSPACE alarm. The quota is 2 GiB unless \
            `--etcd-arg=quota-backend-bytes` is set.",
    },
    DoctorCheck {
        name: "etcd-defrag",
        scope: CheckScope::Cluster,
        description: "Warns if an etcd member needs defragmentation: more than half of its \
            database is unused, and the unused space exceeds 100 MiB.",
    },
    DoctorCheck {
        name: "same-cluster",
        scope: CheckScope::BetweenHosts,
        description: "Checks that all hosts have the same cluster CA and VRRP settings, and that \
            their VIP or endpoint, port and role match cluster.yaml. Warns about hosts that have \
            not joined the existing cluster.",
    },
    DoctorCheck {
        name: "clock-skew",
        scope: CheckScope::BetweenHosts,
        description: "Checks that the clock of every host is within 1 second of the median of all \
            hosts. etcd warns about clock drift above that limit.",
    },
    DoctorCheck {
        name: "connectivity",
        scope: CheckScope::BetweenHosts,
        description: "Checks that every host can reach the required ports of the other hosts.",
    },
];

/// The verdict of a doctor check: ok, note, warning, failure or unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DoctorVerdict {
    Ok,
    /// The check found a lasting condition that is worth knowing, but is not a problem.
    Note,
    /// The check found a condition that needs attention or can soon cause a failure.
    Warn,
    /// The doctor check found a problem that counts as a failure.
    Fail,
    /// The doctor check is inconclusive, because it timed out or could not run.
    Unknown,
}

impl DoctorVerdict {
    /// Returns the label of the verdict for text output: `ok`, `note`, `warn`, `FAIL` or `unknown`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
            Self::Unknown => "unknown",
        }
    }
}

/// A result of a doctor check, with a message and an optional hint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DoctorFinding {
    /// The name of the check, as listed in [`CHECKS`].
    pub check: String,
    /// The verdict of the check: ok, warning, failure or unknown.
    pub verdict: DoctorVerdict,
    /// The message that describes what the doctor check found, or why the check could not run.
    pub message: String,
    /// The instructions for resolving the problem, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl DoctorFinding {
    fn new(
        check: &str,
        verdict: DoctorVerdict,
        message: impl Into<String>,
        hint: Option<String>,
    ) -> Self {
        Self {
            check: check.to_owned(),
            verdict,
            message: message.into(),
            hint,
        }
    }

    pub fn ok(check: &str, message: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Ok, message, None)
    }

    /// Creates a note, which the default output shows although nothing is wrong.
    pub fn note(check: &str, message: impl Into<String>, hint: Option<String>) -> Self {
        Self::new(check, DoctorVerdict::Note, message, hint)
    }

    pub fn warn(check: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Warn, message, Some(hint.into()))
    }

    pub fn fail(check: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Fail, message, Some(hint.into()))
    }

    /// Creates a finding for a check that timed out or could not run.
    pub fn unknown(check: &str, reason: impl Into<String>, hint: Option<String>) -> Self {
        Self::new(check, DoctorVerdict::Unknown, reason, hint)
    }

    /// Returns the index of the finding's check in [`CHECKS`]. Unlisted checks sort last.
    pub fn rank(&self) -> usize {
        CHECKS
            .iter()
            .position(|c| c.name == self.check)
            .unwrap_or(CHECKS.len())
    }
}

impl From<system::PreflightFinding> for DoctorFinding {
    fn from(f: system::PreflightFinding) -> Self {
        let verdict = match f.outcome {
            system::PreflightOutcome::Ok => DoctorVerdict::Ok,
            system::PreflightOutcome::Warn => DoctorVerdict::Warn,
            system::PreflightOutcome::Fail => DoctorVerdict::Fail,
        };
        Self::new(f.check.name(), verdict, f.message, f.hint)
    }
}
