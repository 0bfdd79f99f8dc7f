//! Decides how to handle a service that still uses replaced binaries or libraries.

use updates::ServiceName;
use updates::api::{HostRules, ServiceRestarts};

/// Name prefixes of login sessions, and of services that smartup updates by other means.
const UNMANAGED: &[&str] = &["getty@", "serial-getty@", "user@", "k3s", "smartup-"];

/// Name prefixes of services whose restart would disrupt the node's workloads.
const DISRUPTIVE: &[&str] = &[
    // The system bus, containers and virtual machines
    "containerd",
    "dbus",
    "docker",
    "libvirt",
    "lxcfs",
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

/// The handling of an outdated service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartPolicy {
    /// Restart the service after the installation, without a drain.
    Restart,
    /// Require a reboot, which drains the node first.
    Reboot,
    /// Only report the service as outdated.
    Keep,
    /// Do not report the service.
    Ignore,
}

/// The facts about a host that apply to all of its services.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestartContext<'a> {
    pub rules: &'a HostRules,
    /// The units of k3s. The unit of an adopted host can have any name.
    pub k3s_units: &'a [String],
    /// True if smartup manages keepalived on this host, and the host does not hold the VIP.
    pub is_vip_backup: bool,
}

/// Returns the policy for an outdated service. A oneshot service is ignored, because a restart
/// would interrupt or repeat a job such as a backup.
pub(super) fn restart_policy(
    service: &ServiceName,
    is_oneshot: bool,
    context: &RestartContext<'_>,
) -> RestartPolicy {
    let name = service.as_str();
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    if is_oneshot || has_prefix(UNMANAGED) || context.k3s_units.iter().any(|unit| unit == name) {
        return RestartPolicy::Ignore;
    }
    let short_name = name.strip_suffix(".service").unwrap_or(name);
    let mut exclusions = context.rules.excluded_services.iter();
    if exclusions.any(|pattern| pattern.matches(name) || pattern.matches(short_name)) {
        return RestartPolicy::Keep;
    }
    let is_idle_keepalived = context.is_vip_backup && name == keepalived::paths::UNIT;
    if has_prefix(DISRUPTIVE) && !is_idle_keepalived {
        return RestartPolicy::Reboot;
    }
    match context.rules.service_restarts {
        ServiceRestarts::Automatic => RestartPolicy::Restart,
        ServiceRestarts::Never => RestartPolicy::Keep,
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
            k3s_units: &["kube.service".to_owned()],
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
            ("k3s-agent", [Ignore, Ignore]),
            ("kube", [Ignore, Ignore]),
            ("postgresql@17-main", [Keep, Keep]),
            ("nginx", [Keep, Keep]),
            ("redis", [Keep, Keep]),
            ("postgresql", [Reboot, Reboot]),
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
