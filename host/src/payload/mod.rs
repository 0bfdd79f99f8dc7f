//! The steps that deliver `env` and `files` from cluster.yaml to this host.

mod env;
mod files;

use config::HostPayload;
use k3s::K3sHost;
use kubernetes::http_client::HttpProxy;
use system::{Host, Result, StepPlan};

use crate::Membership;

/// The maximum combined size of the old and the new content for which a diff is shown, in bytes.
/// A diff travels to the workstation in a single protocol message.
const MAX_DIFF_INPUT: usize = 1 << 20;

/// Returns the steps that write the `env` and `files` of cluster.yaml to this host,
/// and that remove the items that cluster.yaml no longer lists.
///
/// The steps must run after the unit file and the record of the k3s data exist, and before k3s
/// starts. A changed variable or file marks the k3s unit for a restart.
///
/// # Errors
/// Returns `Invalid` for an unknown file owner, for a symbolic link, for a path that smartup manages
/// in another way, and for a variable that a k3s setting overrides. Fails if a file is unreadable.
pub async fn payload_plan(
    planned: &K3sHost,
    host: &Host,
    membership: &Membership,
    payload: &HostPayload,
) -> Result<StepPlan> {
    let installation = planned.of_role(membership.role);
    let mut plan = env::plan(host, membership, &installation, &payload.env)?;
    plan.append(files::plan(host, &installation, &payload.files).await?);
    Ok(plan)
}

/// Returns the proxy that k3s has after the steps of [`payload_plan`] have run.
///
/// # Errors
/// Fails if the k3s settings of the host are unreadable or invalid.
pub fn planned_proxy(
    planned: &K3sHost,
    host: &Host,
    membership: &Membership,
    payload: &HostPayload,
) -> Result<HttpProxy> {
    let installation = planned.of_role(membership.role);
    env::proxy(host, membership, &installation, &payload.env)
}
