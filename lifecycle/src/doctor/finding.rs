//! The doctor's checks in their order, and their findings.

use serde::{Deserialize, Serialize};

/// Part of the whole that a check looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckScope {
    /// The host by itself.
    Host,
    /// The host's part in the cluster.
    Membership,
    /// The cluster, as one host sees it.
    Cluster,
    /// Several hosts, compared with each other.
    BetweenHosts,
}

/// A check of `smartup doctor`.
#[derive(Debug, Clone, Copy)]
pub struct DoctorCheck {
    /// Name of the check, in findings and after `--only`.
    pub name: &'static str,
    /// Subject of the check.
    pub scope: CheckScope,
    /// Description for `docs/reference/doctor.md`, in Markdown.
    pub fine_when: &'static str,
}

/// All checks, in the order in which they are shown: the host, its part in the cluster, the
/// cluster, what lies between hosts.
pub const CHECKS: &[DoctorCheck] = &[
    DoctorCheck {
        name: "ssh",
        scope: CheckScope::Host,
        fine_when: "with `-f`: the host can be reached, and smartup runs there",
    },
    DoctorCheck {
        name: "root",
        scope: CheckScope::Host,
        fine_when: "smartup runs as root",
    },
    DoctorCheck {
        name: "systemd",
        scope: CheckScope::Host,
        fine_when: "systemd runs this host",
    },
    DoctorCheck {
        name: "hostname",
        scope: CheckScope::Host,
        fine_when: "Kubernetes takes the name for a node",
    },
    DoctorCheck {
        name: "default-route",
        scope: CheckScope::Host,
        fine_when: "there is one",
    },
    DoctorCheck {
        name: "memory",
        scope: CheckScope::Host,
        fine_when: "fails under 480 MiB, warns under 1.9 GiB (k3s's requirements)",
    },
    DoctorCheck {
        name: "disk",
        scope: CheckScope::Host,
        fine_when: "fails under 1 GiB free in `/var/lib`, warns under 5 GiB",
    },
    DoctorCheck {
        name: "fsync",
        scope: CheckScope::Host,
        fine_when: "99 of 100 small writes to `/var/lib` are synced within 10 ms (etcd's \
            hardware page); not on agents. It writes for a second at most, to a file without a \
            name",
    },
    DoctorCheck {
        name: "clock",
        scope: CheckScope::Host,
        fine_when: "chrony, ntpd, ptp4l or systemd-timesyncd runs",
    },
    DoctorCheck {
        name: "selinux",
        scope: CheckScope::Host,
        fine_when: "where it enforces: k3s's policy is installed",
    },
    DoctorCheck {
        name: "foreign-k3s",
        scope: CheckScope::Host,
        fine_when: "no other Kubernetes, and no k3s that somebody else configured",
    },
    DoctorCheck {
        name: "role",
        scope: CheckScope::Host,
        fine_when: "the host is not set up for the other role too",
    },
    DoctorCheck {
        name: "vendor-unit",
        scope: CheckScope::Host,
        fine_when: "the flags of a unit that a package ships go with smartup's",
    },
    DoctorCheck {
        name: "docker",
        scope: CheckScope::Host,
        fine_when: "with `--runtime docker`: docker is installed",
    },
    DoctorCheck {
        name: "ports",
        scope: CheckScope::Host,
        fine_when: "where k3s does not run: its ports are free",
    },
    DoctorCheck {
        name: "data-folder",
        scope: CheckScope::Host,
        fine_when: "where k3s does not run: no other cluster's data is there",
    },
    DoctorCheck {
        name: "leftovers",
        scope: CheckScope::Host,
        fine_when: "where smartup has set up nothing: no unit, filled folder or interface of an \
            earlier k3s is left, and no change of smartup's own that was not undone",
    },
    DoctorCheck {
        name: "units",
        scope: CheckScope::Membership,
        fine_when: "k3s, and keepalived on servers, run and start at boot, and systemd has read \
            their files as they are",
    },
    DoctorCheck {
        name: "files",
        scope: CheckScope::Membership,
        fine_when: "the files that smartup wrote are as it wrote them; an edited one is a \
            warning, a missing one a failure",
    },
    DoctorCheck {
        name: "firewall",
        scope: CheckScope::Host,
        fine_when: "no firewall beside firewalld filters what comes in",
    },
    DoctorCheck {
        name: "firewall-rules",
        scope: CheckScope::Membership,
        fine_when: "what the role needs is let in, now (else a failure) and after a reload (else \
            a warning). Unknown where firewalld does not run",
    },
    DoctorCheck {
        name: "keepalived",
        scope: CheckScope::Membership,
        fine_when: "version 2.0 or later",
    },
    DoctorCheck {
        name: "keepalived-config",
        scope: CheckScope::Membership,
        fine_when: "`/etc/keepalived/keepalived.conf` serves nobody else",
    },
    DoctorCheck {
        name: "vip",
        scope: CheckScope::Membership,
        fine_when: "exactly one host holds the VIP: it is on this host, or one other announces \
            it. Before the host is a member: nobody but the cluster has it",
    },
    DoctorCheck {
        name: "vip-duplicate",
        scope: CheckScope::Membership,
        fine_when: "nobody answers for the VIP (ARP, or neighbour discovery) who does not \
            announce it as well. A second host with the address splits the traffic",
    },
    DoctorCheck {
        name: "router-id",
        scope: CheckScope::Membership,
        fine_when: "no other router on this network uses the VRRP id (servers)",
    },
    DoctorCheck {
        name: "vrrp-match",
        scope: CheckScope::Membership,
        fine_when: "what other servers announce has this server's version, id, interval and \
            password",
    },
    DoctorCheck {
        name: "certificates",
        scope: CheckScope::Membership,
        fine_when: "of the certificates in k3s's `server/tls` and `agent` none has expired \
            (failure) or has less than 30 days (warning). k3s renews what has less than 90 days \
            whenever it starts (k3s, \"Certificate Management\"), so a warning means that it has \
            not been started for months. [Smart updates](../usage/updates.md#k3ss-certificates) \
            do that in time, [`certificates renew`](../usage/certificates.md) at once. An \
            authority's own is not renewed so",
    },
    DoctorCheck {
        name: "agent-secret",
        scope: CheckScope::Membership,
        fine_when: "agents are let in with another secret than servers: with one for all, root \
            on an agent has the cluster ([token rotate](../usage/token.md) mends that) (servers)",
    },
    DoctorCheck {
        name: "secrets-encryption",
        scope: CheckScope::Membership,
        fine_when: "no Secret is in the clear in etcd, as etcd itself has them (else a warning); \
            [`secretsEncryption: true`](../usage/apply.md#secrets-in-etcd) mends that (servers)",
    },
    DoctorCheck {
        name: "snapshots",
        scope: CheckScope::Membership,
        fine_when: "each [store](../usage/snapshot.md#away-from-the-servers) of the schedule has \
            a snapshot that is younger than twice the interval (the server that has the VIP)",
    },
    DoctorCheck {
        name: "restore",
        scope: CheckScope::Membership,
        fine_when: "no snapshot restore is incomplete on this host",
    },
    DoctorCheck {
        name: "identity",
        scope: CheckScope::Membership,
        fine_when: "the host still has the hostname with which it joined, and a server also has \
            the same address",
    },
    DoctorCheck {
        name: "cluster-settings",
        scope: CheckScope::Membership,
        fine_when: "the settings that k3s requires to match between servers are unchanged since \
            the server joined, both on the host and in cluster.yaml (servers)",
    },
    DoctorCheck {
        name: "api-certificate",
        scope: CheckScope::Membership,
        fine_when: "the certificate that this server itself shows on the API's port names the \
            VIP, is signed by the cluster's CA and good now; asked by a TLS handshake at the \
            node's own address (servers)",
    },
    DoctorCheck {
        name: "api",
        scope: CheckScope::Cluster,
        fine_when: "`/readyz` answers 200 through the VIP, with a certificate that names it",
    },
    DoctorCheck {
        name: "clock-offset",
        scope: CheckScope::Cluster,
        fine_when: "this clock and that of the API's answers agree within 5 s; HTTP tells whole \
            seconds only",
    },
    DoctorCheck {
        name: "nodes",
        scope: CheckScope::Cluster,
        fine_when: "all nodes are Ready, none is cordoned (warning), and this host's is among \
            them",
    },
    DoctorCheck {
        name: "vip-not-a-node",
        scope: CheckScope::Cluster,
        fine_when: "no node has the VIP as its `InternalIP` or in flannel's annotation \
            `public-ip`: its pods would be cut off whenever the VIP moves",
    },
    DoctorCheck {
        name: "system-pods",
        scope: CheckScope::Cluster,
        fine_when: "no pod in `kube-system` is in ImagePullBackOff, ErrImagePull, \
            ErrImageNeverPull, CrashLoopBackOff or CreateContainerConfigError, or has \
            been Pending or in ContainerCreating for more than 5 minutes. Completed and \
            terminating pods are ignored (servers that run the API)",
    },
    DoctorCheck {
        name: "etcd-members",
        scope: CheckScope::Cluster,
        fine_when: "every member is a voter and healthy; a member that is not, or is silent for \
            4 s, is a failure, with the sum; a learner is a warning (servers)",
    },
    DoctorCheck {
        name: "etcd-space",
        scope: CheckScope::Cluster,
        fine_when: "no database has reached 80 % of the quota (warning), and etcd has no NOSPACE \
            alarm (failure). The quota is 2 GiB unless `--etcd-arg=quota-backend-bytes` is set",
    },
    DoctorCheck {
        name: "etcd-defrag",
        scope: CheckScope::Cluster,
        fine_when: "of no database above 100 MiB less than half is in use",
    },
    DoctorCheck {
        name: "same-cluster",
        scope: CheckScope::BetweenHosts,
        fine_when: "all hosts are members of one cluster, and it is the file's: VIP, port, role, \
            the CA, and what servers say by VRRP. A host that is no member yet beside others \
            that are is a warning",
    },
    DoctorCheck {
        name: "clocks",
        scope: CheckScope::BetweenHosts,
        fine_when: "no clock is more than 1 s away from the middle one: etcd warns of peers \
            beyond that. Each clock is read four times over the connection, and the quickest \
            answer counts; it may be wrong by half of its round trip, which is allowed for. A \
            round trip of 2 s and more makes it unknown",
    },
    DoctorCheck {
        name: "reach",
        scope: CheckScope::BetweenHosts,
        fine_when: "each port that a host needs of another one lets it in",
    },
];

/// Result of a check. What could not be found out is not a no.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DoctorVerdict {
    /// Fine.
    Ok,
    /// Worth knowing, or soon a failure.
    Warn,
    /// Not as it must be.
    Fail,
    /// The check took too long, or could not be made.
    Unknown,
}

impl DoctorVerdict {
    /// In a word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
            Self::Unknown => "unknown",
        }
    }
}

/// Finding of a check.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DoctorFinding {
    /// Name of one of [`CHECKS`].
    pub check: String,
    /// Result of the check.
    pub verdict: DoctorVerdict,
    /// Text for the user: what was found, or why nothing was.
    pub what: String,
    /// Advice on what to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl DoctorFinding {
    fn new(
        check: &str,
        verdict: DoctorVerdict,
        what: impl Into<String>,
        hint: Option<String>,
    ) -> Self {
        Self {
            check: check.to_owned(),
            verdict,
            what: what.into(),
            hint,
        }
    }

    /// Fine.
    pub fn ok(check: &str, what: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Ok, what, None)
    }

    /// Worth knowing.
    pub fn warn(check: &str, what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Warn, what, Some(hint.into()))
    }

    /// Not as it must be.
    pub fn fail(check: &str, what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::new(check, DoctorVerdict::Fail, what, Some(hint.into()))
    }

    /// A finding for what could not be found out.
    pub fn unknown(check: &str, why: impl Into<String>, hint: Option<String>) -> Self {
        Self::new(check, DoctorVerdict::Unknown, why, hint)
    }

    /// Place of the check among [`CHECKS`].
    pub fn rank(&self) -> usize {
        CHECKS
            .iter()
            .position(|c| c.name == self.check)
            .unwrap_or(CHECKS.len())
    }
}

impl From<engine::PreflightFinding> for DoctorFinding {
    fn from(f: engine::PreflightFinding) -> Self {
        let verdict = match f.verdict {
            engine::CheckVerdict::Ok => DoctorVerdict::Ok,
            engine::CheckVerdict::Warn => DoctorVerdict::Warn,
            engine::CheckVerdict::Fail => DoctorVerdict::Fail,
        };
        Self::new(f.check.name(), verdict, f.what, f.hint)
    }
}
