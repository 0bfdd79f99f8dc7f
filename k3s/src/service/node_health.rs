//! Evidence that the current k3s process is healthy.
//!
//! A Node stays Ready for 50 s after its kubelet has stopped, so the Ready condition alone does not
//! show that a restart succeeded.

use std::time::Duration;

use config::Role;
use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use kubernetes::api_failure;
use system::{Result, UnitUptime};
use tokio::time::Instant;

use crate::{K3sHost, effective_settings, paths};

/// The time for which a restarted k3s must stay active. k3s reports readiness before it has started
/// the kubelet and flannel, and exits within a few seconds if either rejects the configuration.
pub const MIN_UPTIME: Duration = Duration::from_secs(10);

/// The taint of a node that no cloud controller has initialized yet.
const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// Returns a message that describes the missing evidence that this host's k3s is healthy, or `None`
/// if k3s is healthy.
///
/// The kubelet must have renewed its Lease since k3s started. If k3s started after `planned_at`,
/// k3s must also have been active for [`MIN_UPTIME`]. `client` must be allowed to read the
/// Lease.
pub(crate) async fn missing_evidence(
    k3s: &K3sHost,
    role: Role,
    node: &Node,
    client: Client,
    planned_at: Option<Instant>,
) -> Result<Option<String>> {
    let Some(uptime) = k3s_uptime(k3s, role, node).await? else {
        return Ok(Some("k3s is not active".into()));
    };
    if is_unproven(uptime, planned_at.map(|at| at.elapsed())) {
        let seconds = MIN_UPTIME.as_secs();
        return Ok(Some(format!("k3s must stay active for {seconds}s")));
    }
    Ok(match lease_age(k3s, client).await {
        Ok(age) if is_fresh(age, uptime) => None,
        Ok(_) => Some("the kubelet has not renewed its Lease since k3s started".into()),
        Err(error) => Some(error.chain()),
    })
}

/// Returns the uptime of k3s, or `None` if k3s is not active.
///
/// An agent node that waits for an external cloud controller counts as active. k3s reports readiness
/// only after the controller has initialized the node (`pkg/agent/netpol`), but `apply` installs the
/// controller after the setup of all hosts.
async fn k3s_uptime(k3s: &K3sHost, role: Role, node: &Node) -> Result<Option<UnitUptime>> {
    let unit = paths::unit(k3s, role);
    let uptime = k3s.systemd.uptime(&unit).await?;
    if uptime.is_some() || role == Role::Server || !awaits_cloud_controller(k3s, node)? {
        return Ok(uptime);
    }

    let starting = k3s.systemd.time_starting(&unit).await?;
    Ok(starting.map(|time| UnitUptime {
        since_start: time,
        since_active: time,
    }))
}

fn awaits_cloud_controller(k3s: &K3sHost, node: &Node) -> Result<bool> {
    if !node
        .spec
        .iter()
        .flat_map(|spec| &spec.taints)
        .flatten()
        .any(|taint| taint.key == UNINITIALIZED_TAINT)
    {
        return Ok(false);
    }

    // The embedded controller of k3s uses the same taint, but needs no kubelet argument.
    let arguments = effective_settings(k3s, Role::Agent)?.values("kubelet-arg");
    Ok(arguments
        .iter()
        .any(|arg| arg.trim_start_matches('-') == "cloud-provider=external"))
}

fn is_unproven(uptime: UnitUptime, plan_age: Option<Duration>) -> bool {
    plan_age.is_some_and(|age| uptime.since_start <= age) && uptime.since_active < MIN_UPTIME
}

fn is_fresh(lease_age: Option<SignedDuration>, uptime: UnitUptime) -> bool {
    lease_age.is_some_and(|age| age.unsigned_abs() < uptime.since_start)
}

/// Returns the time since the kubelet renewed its Lease, or `None` if the Lease or its renewal time
/// is missing. The kubelet sets the renewal time from this host's clock, so the clocks of other
/// hosts do not matter.
async fn lease_age(k3s: &K3sHost, client: Client) -> Result<Option<SignedDuration>> {
    let lease = Api::<Lease>::namespaced(client, "kube-node-lease")
        .get_opt(k3s.node_name()?.as_str())
        .await
        .map_err(|e| api_failure("cannot read the Lease of the node", &e))?;
    let renewed = lease.and_then(|lease| lease.spec?.renew_time);
    Ok(renewed.map(|time| k3s.now().duration_since(time.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uptime(since_start: u64, since_active: u64) -> UnitUptime {
        UnitUptime {
            since_start: Duration::from_secs(since_start),
            since_active: Duration::from_secs(since_active),
        }
    }

    #[test]
    fn a_lease_from_before_the_restart_is_not_evidence() {
        let age = |seconds| Some(SignedDuration::from_secs(seconds));
        assert!(is_fresh(age(3), uptime(20, 12)));
        assert!(!is_fresh(age(25), uptime(20, 12)));
        assert!(!is_fresh(None, uptime(20, 12)));
    }

    #[test]
    fn only_a_restart_during_the_run_requires_the_minimum_uptime() {
        let plan_age = |seconds| Some(Duration::from_secs(seconds));
        assert!(is_unproven(uptime(8, 2), plan_age(9)));
        assert!(!is_unproven(uptime(18, 12), plan_age(19)));
        assert!(!is_unproven(uptime(8, 2), plan_age(1)));
        assert!(!is_unproven(uptime(8, 2), None));
    }
}
