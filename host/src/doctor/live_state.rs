//! Checks of the state in the kernel and in running services, which can differ from the files that
//! smartup wrote.

use std::fmt::Display;

use config::{HEALTH_PORT, InterfaceName};
use system::{OptionSyntax, Result, StateChange};
use templates::daemon::UNIT;

use super::finding::DoctorFinding;

const KERNEL: &str = "kernel";
const FILTER: &str = "node-filter";
const HOST_PORTS: &str = "host-ports";
const HEALTH: &str = "health-endpoint";

/// Returns the findings of the doctor check `kernel`: a failure for each change in `drift` that the
/// running kernel needs, or one passing finding.
pub(super) fn check_kernel(syntax: OptionSyntax, drift: &[StateChange]) -> Vec<DoctorFinding> {
    if drift.is_empty() {
        let message = "the required kernel modules and sysctls are in effect";
        return vec![DoctorFinding::ok(KERNEL, message)];
    }
    let failure = |change: &StateChange| {
        DoctorFinding::fail(
            KERNEL,
            format!("the running kernel needs a change: {}", change.description),
            format!("run {} again to make the change", syntax.setup_command()),
        )
    };
    drift.iter().map(failure).collect()
}

/// Returns the doctor finding `node-filter`. `is_loaded` is true if the nftables rules of the node
/// filter are loaded, and `None` if the filter is not enabled.
pub(super) fn check_node_filter(is_loaded: Option<bool>) -> DoctorFinding {
    match is_loaded {
        Some(true) => DoctorFinding::ok(FILTER, "the node filter is loaded"),
        Some(false) => DoctorFinding::fail(
            FILTER,
            "the nftables rules of the node filter are missing, so the kubelet and etcd are not \
             restricted to cluster nodes",
            format!("check `journalctl -u {UNIT}`, and run `systemctl restart {UNIT}`"),
        ),
        None => DoctorFinding::warn(
            FILTER,
            "the node filter is not installed, so the kubelet and etcd are not restricted to \
             cluster nodes",
            "run `smartup apply` to install the node filter",
        ),
    }
}

/// Returns the doctor finding `host-ports`. `lost` lists the pods whose iptables rules for host
/// ports are missing.
pub(super) fn check_host_ports(syntax: OptionSyntax, lost: &[impl Display]) -> DoctorFinding {
    if lost.is_empty() {
        return DoctorFinding::ok(HOST_PORTS, "no pod has lost its hostPort rules");
    }
    let pods: Vec<String> = lost.iter().map(ToString::to_string).collect();
    DoctorFinding::fail(
        HOST_PORTS,
        format!(
            "the iptables rules for the hostPorts of {} are missing: {}",
            config::pluralize(pods.len(), "pod"),
            pods.join(", ")
        ),
        format!(
            "run {} again to restore the rules, or delete the pods. A recreated pod gets new rules",
            syntax.setup_command()
        ),
    )
}

pub(super) fn check_health_endpoint(is_ready: Result<bool>) -> DoctorFinding {
    let endpoint = format!("the health endpoint on port {HEALTH_PORT}");
    match is_ready {
        Ok(true) => DoctorFinding::ok(HEALTH, format!("{endpoint} reports a ready API server")),
        Ok(false) => DoctorFinding::fail(
            HEALTH,
            format!("{endpoint} reports that the API server is not ready or is stopping"),
            "run `smartup status --local`, and check the k3s log on this host",
        ),
        Err(error) => DoctorFinding::fail(
            HEALTH,
            format!("{endpoint} is unreachable: {}", error.chain()),
            format!("check `journalctl -u {UNIT}`, and run `systemctl restart {UNIT}`"),
        ),
    }
}

/// Returns the finding `keepalived-config` for a server on which the drop-in for systemd-networkd
/// is not in effect.
pub(super) fn networkd_warning(syntax: OptionSyntax, interface: &InterfaceName) -> DoctorFinding {
    DoctorFinding::warn(
        "keepalived-config",
        format!(
            "systemd-networkd can remove the VIP from {interface}, because smartup's setting \
             `KeepConfiguration=static` is not in effect"
        ),
        format!("run {} again to apply the setting", syntax.setup_command()),
    )
}

#[cfg(test)]
mod tests {
    use system::Error;

    use super::super::DoctorVerdict::{self, Fail, Warn};
    use super::*;

    #[test]
    fn each_drifted_kernel_setting_is_a_failure() {
        assert_eq!(
            check_kernel(OptionSyntax::Flag, &[])[0].verdict,
            DoctorVerdict::Ok
        );
        let found = check_kernel(
            OptionSyntax::Flag,
            &["load overlay", "load br_netfilter"].map(StateChange::new),
        );
        assert!(found.len() == 2 && found.iter().all(|f| f.verdict == Fail));
        assert!(found[1].message.contains("br_netfilter"));
    }

    #[test]
    fn a_flushed_filter_fails_and_a_missing_filter_warns() {
        let verdicts = [Some(true), Some(false), None].map(|s| check_node_filter(s).verdict);
        assert_eq!(verdicts, [DoctorVerdict::Ok, Fail, Warn]);
    }

    #[test]
    fn pods_without_hostport_rules_are_named() {
        assert_eq!(
            check_host_ports(OptionSyntax::Flag, &[""; 0]).verdict,
            DoctorVerdict::Ok
        );
        let pods = ["default/web (8080/tcp)", "dns/cache (53/udp)"];
        let found = check_host_ports(OptionSyntax::Flag, &pods);
        assert_eq!(found.verdict, Fail);
        assert!(pods.iter().all(|pod| found.message.contains(pod)));
    }

    #[test]
    fn the_health_endpoint_must_report_readiness() {
        let results = [Ok(true), Ok(false), Err(Error::failed("timed out"))];
        let verdicts = results.map(|result| check_health_endpoint(result).verdict);
        assert_eq!(verdicts, [DoctorVerdict::Ok, Fail, Fail]);
    }
}
