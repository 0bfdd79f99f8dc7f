//! Decides how to handle a service that still uses replaced binaries or libraries.

use std::collections::BTreeSet;

use updates_api::ServiceName;
use updates_api::api::{HostRules, ServiceRestarts};

use crate::node_runtime::{KEEPALIVED_UNIT, NodeRuntime};

/// The name prefixes of the services that are never restarted or reported as outdated: login
/// sessions, and smartup's own services.
const UNMANAGED: &[&str] = &["getty@", "serial-getty@", "user@", "smartup-"];

/// The name prefixes of the services whose restart would disrupt the node's workloads, in addition to
/// the supporting services that the host shows. Such a service requires a reboot if it is outdated.
const DISRUPTIVE: &[&str] = &[
    // The system bus, containers and virtual machines
    "containerd",
    "crio",
    "dbus",
    "docker",
    "k3s",
    "kubelet",
    "libvirt",
    "lxcfs",
    "rke2-",
    "virt",
    // Networking. firewalld deletes the rules of pods when it starts.
    "NetworkManager",
    "bird",
    "dhclient",
    "dhcpcd",
    "firewalld",
    "frr",
    "ifup@",
    "ipsec",
    "keepalived",
    "network.",
    "networking",
    "openvpn",
    "openvswitch",
    "ovs",
    "strongswan",
    "systemd-networkd",
    "systemd-resolved",
    "tailscaled",
    "wg-quick@",
    "wicked",
    "wpa_supplicant",
    // Storage
    "ceph",
    "drbd",
    "gluster",
    "iscsi",
    "lvm2",
    "multipathd",
    "nfs",
    "rpc",
    "vstorage",
    "zfs",
    // Databases
    "mariadb",
    "mysql",
    "postgresql",
];

/// The way in which the update agent handles a service that still uses replaced binaries or
/// libraries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartPolicy {
    /// The outdated service is restarted after the installation, without a drain.
    Restart,
    /// The outdated service requires a reboot of the host, which drains the node first.
    Reboot,
    /// The outdated service keeps running, and is only reported.
    Keep,
    /// The outdated service is neither restarted nor reported.
    Ignore,
}

/// The facts about a host that determine the restart policy of each outdated service.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestartContext<'a> {
    pub rules: &'a HostRules,
    pub runtime: &'a NodeRuntime,
    /// The services that support the network, the storage or the units of the node, and those units.
    pub supporting: &'a BTreeSet<ServiceName>,
    /// The services that the host's configuration of needrestart exempts from restarts.
    pub exempt: &'a BTreeSet<ServiceName>,
    /// True if smartup manages keepalived on this host, and the host does not hold the VIP.
    pub is_vip_backup: bool,
}

/// Returns true if a restart of `service` needs a drain.
pub(super) fn is_disruptive(service: &ServiceName, supporting: &BTreeSet<ServiceName>) -> bool {
    has_prefix(service.as_str(), DISRUPTIVE) || supporting.contains(service)
}

fn has_prefix(name: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the policy for an outdated service. A oneshot service is ignored, because a restart
/// would interrupt or repeat a job such as a backup.
pub(super) fn restart_policy(
    service: &ServiceName,
    is_oneshot: bool,
    context: &RestartContext<'_>,
) -> RestartPolicy {
    let name = service.as_str();
    if is_oneshot || has_prefix(name, UNMANAGED) || context.runtime.own_units.contains(service) {
        return RestartPolicy::Ignore;
    }

    let short_name = name.strip_suffix(".service").unwrap_or(name);
    if context
        .rules
        .excluded_services
        .iter()
        .any(|pattern| pattern.matches(name) || pattern.matches(short_name))
    {
        return RestartPolicy::Keep;
    }

    // An exemption forbids a restart, but not the reboot that a disruptive service requires.
    let is_exempt = context.exempt.contains(service);
    let is_idle_keepalived = context.is_vip_backup && name == KEEPALIVED_UNIT && !is_exempt;
    if is_disruptive(service, context.supporting) && !is_idle_keepalived {
        return RestartPolicy::Reboot;
    }

    match context.rules.service_restarts {
        ServiceRestarts::Automatic if !is_exempt => RestartPolicy::Restart,
        ServiceRestarts::Automatic | ServiceRestarts::Never => RestartPolicy::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::RestartPolicy::{Ignore, Keep, Reboot, Restart};
    use super::*;

    fn policy(
        name: &str,
        rules: &HostRules,
        is_oneshot: bool,
        is_vip_backup: bool,
    ) -> RestartPolicy {
        let context = RestartContext {
            rules,
            runtime: &NodeRuntime {
                own_units: ["kube.service".parse().unwrap()].into(),
                ..NodeRuntime::default()
            },
            supporting: &["members.service".parse().unwrap()].into(),
            exempt: &["ci-runner.service", "dbus.service"]
                .map(|unit| unit.parse().unwrap())
                .into(),
            is_vip_backup,
        };
        let service = format!("{name}.service").parse().unwrap();
        restart_policy(&service, is_oneshot, &context)
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let automatic = HostRules {
            excluded_services: ["postgresql@*", "nginx", "redis.service", "getty@*"]
                .map(|pattern| pattern.parse().unwrap())
                .into(),
            ..HostRules::default()
        };
        let never = HostRules {
            service_restarts: ServiceRestarts::Never,
            ..automatic.clone()
        };
        for (name, expected) in [
            ("getty@tty1", [Ignore, Ignore]),
            ("k3s-exporter", [Reboot, Reboot]),
            ("kube", [Ignore, Ignore]),
            ("postgresql@17-main", [Keep, Keep]),
            ("nginx", [Keep, Keep]),
            ("redis", [Keep, Keep]),
            ("ci-runner", [Keep, Keep]),
            ("postgresql", [Reboot, Reboot]),
            ("kubelet", [Reboot, Reboot]),
            ("members", [Reboot, Reboot]),
            ("dbus", [Reboot, Reboot]),
            ("frr", [Reboot, Reboot]),
            ("ifup@eth0", [Reboot, Reboot]),
            ("network", [Reboot, Reboot]),
            ("ceph-osd@1", [Reboot, Reboot]),
            ("iscsid", [Reboot, Reboot]),
            ("networkd-dispatcher", [Restart, Keep]),
            ("nginx-exporter", [Restart, Keep]),
            ("ssh", [Restart, Keep]),
        ] {
            let actual = [&automatic, &never].map(|rules| policy(name, rules, false, true));
            assert_eq!(actual, expected, "{name}");
            assert_eq!(policy(name, &automatic, true, true), Ignore, "{name}");
        }
    }

    #[test]
    fn keepalived_restarts_only_on_a_backup_server() {
        let mut rules = HostRules::default();
        assert_eq!(policy("keepalived", &rules, false, true), Restart);
        assert_eq!(policy("keepalived", &rules, false, false), Reboot);
        assert_eq!(policy("keepalived-ingress", &rules, false, true), Reboot);
        rules.service_restarts = ServiceRestarts::Never;
        assert_eq!(policy("keepalived", &rules, false, true), Keep);
    }
}
