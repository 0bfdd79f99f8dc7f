//! Services of the host that have to run after an update as before it.

use std::fmt;

use updates::ServiceName;
use updates::api::HostRules;

/// The critical services in addition to k3s: container runtimes, keepalived, the health endpoint,
/// SSH, firewalls, time synchronization and D-Bus.
const CRITICAL: [&str; 16] = [
    "containerd.service",
    "docker.service",
    "keepalived.service",
    "smartup-health.service",
    "ssh.service",
    "sshd.service",
    "firewalld.service",
    "ufw.service",
    "nftables.service",
    "iptables.service",
    "chronyd.service",
    "chrony.service",
    "ntpd.service",
    "ntpsec.service",
    "systemd-timesyncd.service",
    "dbus.service",
];

/// All that count: ours, the storage services that are enabled, and those that the user names.
pub(super) fn critical_services(rules: &HostRules, storage: &[String]) -> Vec<ServiceName> {
    let k3s_units = k3s::paths::known_units();
    let ours = CRITICAL
        .iter()
        .copied()
        .chain(k3s_units.iter().chain(storage).map(String::as_str))
        .filter_map(|name| name.parse().ok());
    let mut all: Vec<ServiceName> = ours
        .chain(rules.critical_services.iter().cloned())
        .collect();
    all.sort();
    all.dedup();
    all
}

/// State of a service, in systemd's word.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceState {
    pub name: ServiceName,
    pub active: String,
}

impl fmt::Display for ServiceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.active)
    }
}

impl ServiceState {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.active.as_str(), "active" | "reloading")
    }
}

/// Those that have failed.
pub(super) fn failed_services(now: &[ServiceState]) -> Vec<ServiceName> {
    now.iter()
        .filter(|s| s.active == "failed")
        .map(|s| s.name.clone())
        .collect()
}

/// Those that ran before and do not now. What is not critical any more does not count.
pub(super) fn stopped_services<'a>(
    before: &[ServiceName],
    now: &'a [ServiceState],
) -> Vec<&'a ServiceState> {
    now.iter()
        .filter(|s| !s.is_running() && before.contains(&s.name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ran_before_counts_and_what_did_not_does_not() {
        let service = |name: &str, active: &str| ServiceState {
            name: name.parse().unwrap(),
            active: active.into(),
        };
        let before = ["k3s-agent.service", "ssh.service"].map(|name| name.parse().unwrap());
        let now = [
            service("chrony.service", "inactive"),
            service("k3s-agent.service", "activating"),
            service("ssh.service", "active"),
        ];
        let stopped = stopped_services(&before, &now);
        let stopped: Vec<_> = stopped.iter().map(ToString::to_string).collect();
        assert_eq!(stopped, ["k3s-agent.service (activating)"]);
        assert!(failed_services(&now).is_empty());
        let now = [
            service("chrony.service", "failed"),
            service("k3s-agent.service", "reloading"),
            service("ssh.service", "active"),
        ];
        assert!(stopped_services(&before, &now).is_empty());
        assert_eq!(
            failed_services(&now),
            ["chrony.service".parse().unwrap()],
            "also one that did not run before"
        );
    }

    #[test]
    fn the_users_and_storage_services_count_too() {
        let rules = HostRules {
            critical_services: vec![
                "db.service".parse().unwrap(),
                "ssh.service".parse().unwrap(),
            ],
            ..HostRules::default()
        };
        let all = critical_services(&rules, &["vstorage-mdsd.service".into()]);
        let built_in = CRITICAL.len() + k3s::paths::known_units().len();
        assert_eq!(all.len(), built_in + 2, "{all:?}");
    }
}
