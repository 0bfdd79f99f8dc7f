//! Names of the checks that are made before anything is changed.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::nearest_word;

/// A check that is made before anything is changed on a host, as `--ignore` and `ignore:` name it;
/// [`Self::description`] says what is looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "`description` describes each")]
pub enum PreflightCheck {
    Root,
    Systemd,
    Hostname,
    DefaultRoute,
    Memory,
    Disk,
    Clock,
    Selinux,
    ForeignK3s,
    K3sVersion,
    ControlGroups,
    Role,
    VendorUnit,
    Docker,
    Ports,
    Fsync,
    DataFolder,
    Restore,
    Token,
    ClusterSettings,
    Cluster,
    ClockOffset,
    Firewall,
    Keepalived,
    KeepalivedConfig,
    Vip,
    RouterId,
    VrrpMatch,
}

impl PreflightCheck {
    /// All, as they are reported.
    pub const ALL: [Self; 28] = [
        Self::Root,
        Self::Systemd,
        Self::Hostname,
        Self::DefaultRoute,
        Self::Memory,
        Self::Disk,
        Self::Clock,
        Self::Selinux,
        Self::ForeignK3s,
        Self::K3sVersion,
        Self::ControlGroups,
        Self::Role,
        Self::VendorUnit,
        Self::Docker,
        Self::Ports,
        Self::Fsync,
        Self::DataFolder,
        Self::Restore,
        Self::Token,
        Self::ClusterSettings,
        Self::Cluster,
        Self::ClockOffset,
        Self::Firewall,
        Self::Keepalived,
        Self::KeepalivedConfig,
        Self::Vip,
        Self::RouterId,
        Self::VrrpMatch,
    ];

    /// Name of the check, as users write it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Systemd => "systemd",
            Self::Hostname => "hostname",
            Self::DefaultRoute => "default-route",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Clock => "clock",
            Self::Selinux => "selinux",
            Self::ForeignK3s => "foreign-k3s",
            Self::K3sVersion => "k3s-version",
            Self::ControlGroups => "control-groups",
            Self::Role => "role",
            Self::VendorUnit => "vendor-unit",
            Self::Docker => "docker",
            Self::Ports => "ports",
            Self::Fsync => "fsync",
            Self::DataFolder => "data-folder",
            Self::Restore => "restore",
            Self::Token => "token",
            Self::ClusterSettings => "cluster-settings",
            Self::Cluster => "cluster",
            Self::ClockOffset => "clock-offset",
            Self::Firewall => "firewall",
            Self::Keepalived => "keepalived",
            Self::KeepalivedConfig => "keepalived-config",
            Self::Vip => "vip",
            Self::RouterId => "router-id",
            Self::VrrpMatch => "vrrp-match",
        }
    }

    /// Description for `docs/reference/checks.md`, in Markdown: what is looked at, and what happens
    /// when it is not so.
    pub fn description(self) -> (&'static str, &'static str) {
        match self {
            Self::Root => ("runs as root", "fails"),
            Self::Systemd => ("systemd runs this host", "fails"),
            Self::Hostname => (
                "a name that Kubernetes takes for a node, not `localhost`",
                "fails",
            ),
            Self::DefaultRoute => (
                "there is one, even if it leads nowhere: k3s needs it",
                "fails",
            ),
            Self::Memory => (
                "512 MiB; 2 GiB for a server",
                "fails under 480 MiB, warns under 1.9 GiB",
            ),
            Self::Disk => (
                "free space in `/var/lib`",
                "fails under 1 GiB, warns under 5 GiB",
            ),
            Self::Clock => (
                "chrony, ntpd, ptp4l or systemd-timesyncd keeps the time",
                "warns",
            ),
            Self::Selinux => ("where it enforces: k3s's policy is installed", "warns"),
            Self::ForeignK3s => (
                "no other Kubernetes, and no k3s that somebody else configured",
                "refused",
            ),
            Self::K3sVersion => (
                "the k3s that is asked for is the version that runs here, on a host that is in a \
                 cluster: another one comes with [upgrade](../usage/upgrade.md); on a joiner it \
                 goes with the servers'",
                "refused",
            ),
            Self::ControlGroups => (
                "they are of v2, or k3s is older than 1.35, or told \
                 `--kubelet-arg=fail-cgroupv1=false`",
                "refused",
            ),
            Self::Role => (
                "this host is not something else already (agent, joined, first server)",
                "refused",
            ),
            Self::VendorUnit => ("a packaged unit's flags go with what is asked", "fails"),
            Self::Docker => ("with `--runtime docker`: docker is installed", "fails"),
            Self::Ports => (
                "the API's port, 2379, 2380, 10250 are free, or k3s's own",
                "refused, with the program that listens",
            ),
            Self::Fsync => (
                "99 of 100 syncs of the disk take 10 ms at most (servers)",
                "warns",
            ),
            Self::DataFolder => ("`/var/lib/rancher/k3s` is not another cluster's", "refused"),
            Self::Restore => ("no restore from a snapshot is under way here", "refused"),
            Self::Token => ("the token is the one this server's cluster has", "refused"),
            Self::ClusterSettings => (
                "servers: the settings that k3s requires to match between servers, such as \
                 `--cluster-cidr`, are unchanged since the server joined",
                "refused",
            ),
            Self::Cluster => (
                "joiners: the cluster answers, its CA is the pinned one, it takes the token",
                "fails",
            ),
            Self::ClockOffset => (
                "joiners: the server's clock and this one agree within 5 s",
                "warns",
            ),
            Self::Firewall => (
                "no firewall of somebody else's, or `--no-firewall`",
                "refused",
            ),
            Self::Keepalived => (
                "version 2.0 or later; on a host whose system is an image (rpm-ostree, bootc, \
                 transactional-update): it is in it",
                "fails",
            ),
            Self::KeepalivedConfig => (
                "`/etc/keepalived/keepalived.conf` is not somebody else's; one made by hand for \
                 this VIP is taken over",
                "refused",
            ),
            Self::Vip => (
                "nobody but this cluster answers for the VIP",
                "refused, with who does",
            ),
            Self::RouterId => (
                "nobody else uses the VRRP id on this network",
                "refused, with what was heard",
            ),
            Self::VrrpMatch => (
                "joiners: the servers' adverts have the ticket's version and interval; servers: \
                 they go on to speak by multicast, or to named peers",
                "refused",
            ),
        }
    }
}

impl fmt::Display for PreflightCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for PreflightCheck {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        Self::ALL
            .into_iter()
            .find(|check| check.name() == s)
            .ok_or_else(|| {
                let names = Self::ALL.map(Self::name);
                let known = nearest_word(s, names).map_or_else(
                    || format!("there are {}", names.join(", ")),
                    |near| format!("did you mean '{near}'?"),
                );
                InvalidInput::new("check", s, format!("there is no such check; {known}"))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_read() {
        for check in PreflightCheck::ALL {
            assert_eq!(check.name().parse(), Ok(check));
            assert_eq!(serde_json::to_value(check).unwrap(), check.name());
        }
        assert_eq!(
            "prots".parse::<PreflightCheck>().unwrap_err().to_string(),
            "check 'prots': there is no such check; did you mean 'ports'?"
        );
        assert!(
            "".parse::<PreflightCheck>()
                .unwrap_err()
                .why
                .contains("there are root, systemd")
        );
    }
}
