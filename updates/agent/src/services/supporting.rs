//! Finds the services that support the network, the storage or the units of the node.

use std::collections::BTreeSet;
use std::path::Path;

use system::{Machine, Result};
use updates_api::ServiceName;
use updates_boot::check::related_units;

use crate::node_runtime::NodeRuntime;
use crate::processes::process_ids;

/// Packet filters, network services and the providers of block devices start before these targets
/// (systemd.special(7)).
const TARGETS: [&str; 4] = [
    "local-fs-pre.target",
    "network-pre.target",
    "network.target",
    "remote-fs-pre.target",
];
/// The dependencies along which systemd propagates a restart (systemd.unit(5)).
const RESTARTED_WITH: &str = "BindsTo,PartOf,Requires";
/// A tunnel or a FUSE mount ends with the process that has opened its device.
const DEVICES: [&str; 2] = ["/dev/fuse", "/dev/net/tun"];

/// Returns the services whose restart would interrupt the network, the storage or a unit of the node.
///
/// # Errors
/// Fails if systemd does not respond, or if the processes cannot be listed.
pub(crate) async fn supporting_services(
    host: &Machine,
    runtime: &NodeRuntime,
) -> Result<BTreeSet<ServiceName>> {
    let mut units = related_units(host, "After", &TARGETS).await?;
    for process in device_users(host)? {
        units.extend(host.systemd.unit_of_process(process).await?);
    }

    let mut found: BTreeSet<ServiceName> =
        runtime.units.union(&runtime.own_units).cloned().collect();
    found.extend(services(&units));
    let mut pending: Vec<_> = found.iter().cloned().collect();
    while !pending.is_empty() {
        let names: Vec<_> = pending.iter().map(ServiceName::as_str).collect();
        let required = related_units(host, RESTARTED_WITH, &names).await?;
        pending = services(&required);
        pending.retain(|service| found.insert(service.clone()));
    }
    Ok(found)
}

fn services(units: &[String]) -> Vec<ServiceName> {
    units.iter().filter_map(|unit| unit.parse().ok()).collect()
}

/// Returns the processes of system services that have opened one of the [`DEVICES`].
fn device_users(host: &Machine) -> Result<Vec<u32>> {
    let is_device = |target: &Path| DEVICES.iter().any(|device| target == Path::new(device));
    // A process can exit, or close a file, at any time.
    let uses_device = |process: &u32| {
        let cgroup = host.fs.read_to_string(format!("/proc/{process}/cgroup"));
        if !cgroup.is_ok_and(|cgroup| cgroup.contains("/system.slice/")) {
            return false;
        }

        let files = host.fs.entries(format!("/proc/{process}/fd"));
        (files.unwrap_or_default().iter()).any(|file| {
            host.fs
                .read_link(file)
                .is_ok_and(|target| is_device(&target))
        })
    };
    Ok(process_ids(host)?.filter(uses_device).collect())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use system::{CommandOutput, Commands};

    use super::*;

    /// A `systemctl show` with a unit, a property and its value in each entry.
    struct Systemctl(&'static [[&'static str; 3]]);

    #[async_trait]
    impl Commands for Systemctl {
        async fn run(&self, _: &str, args: &[&OsStr], _: Duration) -> Result<CommandOutput> {
            let words: Vec<_> = (args.iter())
                .flat_map(|arg| arg.to_str().unwrap().split(','))
                .collect();
            let values: Vec<_> = (self.0.iter())
                .filter(|[unit, property, _]| words.contains(unit) && words.contains(property))
                .map(|[_, _, value]| *value)
                .collect();
            Ok(CommandOutput {
                code: Some(0),
                stdout: values.join("\n"),
                stderr: String::new(),
            })
        }

        fn which(&self, _: &OsStr) -> Option<PathBuf> {
            None
        }
    }

    #[tokio::test]
    async fn the_order_and_the_requirements_of_units_identify_supporting_services() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path()).with_commands(Arc::new(Systemctl(&[
            ["network.target", "After", "mesh.service network-pre.target"],
            ["kube.service", "Requires", "vault.service sysinit.target"],
            ["kube.service", "After", "cron.service"],
            ["vault.service", "PartOf", "kube.service keys.service"],
        ])));
        let runtime = NodeRuntime {
            units: ["kube.service".parse().unwrap()].into(),
            ..NodeRuntime::default()
        };

        let found = supporting_services(&host, &runtime).await.unwrap();

        let found: Vec<_> = found.iter().map(ServiceName::as_str).collect();
        assert_eq!(
            found.join(" "),
            "keys.service kube.service mesh.service vault.service"
        );
    }

    #[test]
    fn finds_the_services_with_a_tunnel_or_a_fuse_mount() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        for (process, cgroup, file) in [
            (2, "0::/system.slice/mesh.service", "/dev/net/tun"),
            (3, "0::/system.slice/bucket.service", "/dev/fuse"),
            (4, "0::/system.slice/cron.service", "/dev/null"),
            (5, "0::/kubepods.slice/pod.scope", "/dev/net/tun"),
        ] {
            host.fs
                .create_dir_all(format!("/proc/{process}/fd"))
                .unwrap();
            host.fs
                .write(format!("/proc/{process}/cgroup"), cgroup)
                .unwrap();
            host.fs
                .symlink(file, format!("/proc/{process}/fd/3"))
                .unwrap();
        }

        assert_eq!(device_users(&host).unwrap(), [2, 3]);
    }
}
