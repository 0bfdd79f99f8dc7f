//! The services of the host. A critical service must run after an update if it ran before the update.

pub(crate) mod drain;
pub(crate) mod needrestart;
pub(crate) mod supporting;

use derive_more::Display;
use system::ActiveState;
use updates_api::ServiceName;
use updates_api::api::HostRules;

use crate::node_runtime::NodeRuntime;

/// The critical services in addition to those of the node: container runtimes, keepalived, the node daemon,
/// SSH, firewalls, time synchronization and D-Bus.
const CRITICAL: [&str; 16] = [
    "containerd.service",
    "docker.service",
    "keepalived.service",
    "smartup-node.service",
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

/// Returns the sorted names of all critical services: the built-in list, the node's units, the enabled storage
/// services, and the services that the user configured.
pub(super) fn critical_services(
    runtime: &NodeRuntime,
    rules: &HostRules,
    storage: &[String],
) -> Vec<ServiceName> {
    let built_in = CRITICAL
        .iter()
        .copied()
        .chain(storage.iter().map(String::as_str))
        .filter_map(|name| name.parse().ok());

    let mut all: Vec<ServiceName> = built_in
        .chain(runtime.own_units.union(&runtime.units).cloned())
        .chain(rules.critical_services.iter().cloned())
        .collect();
    all.sort();
    all.dedup();
    all
}

#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{name} ({active})")]
pub(super) struct ServiceState {
    pub name: ServiceName,
    pub active: ActiveState,
}

impl ServiceState {
    pub(super) fn is_running(&self) -> bool {
        matches!(self.active, ActiveState::Active | ActiveState::Reloading)
    }
}

pub(super) fn failed_services(now: &[ServiceState]) -> Vec<ServiceName> {
    now.iter()
        .filter(|s| s.active == ActiveState::Failed)
        .map(|s| s.name.clone())
        .collect()
}

/// Returns the services that ran before the update and are not running now. Ignores services that
/// are no longer critical.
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
    fn only_previously_running_services_count_as_stopped() {
        let service = |name: &str, active: &str| ServiceState {
            name: name.parse().unwrap(),
            active: active.parse().unwrap(),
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
            "a failed service is reported even if it did not run before"
        );
    }

    #[test]
    fn configured_and_storage_services_are_critical() {
        let rules = HostRules {
            critical_services: vec![
                "db.service".parse().unwrap(),
                "ssh.service".parse().unwrap(),
            ],
            ..HostRules::default()
        };
        let runtime = NodeRuntime {
            own_units: ["k3s.service".parse().unwrap()].into(),
            units: ["etcd.service".parse().unwrap()].into(),
            ..NodeRuntime::default()
        };
        let all = critical_services(&runtime, &rules, &["vstorage-mdsd.service".into()]);
        assert_eq!(all.len(), CRITICAL.len() + 4, "{all:?}");
    }
}
