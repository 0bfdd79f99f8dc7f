//! Moves a member of a cluster to another API address.
//!
//! The usual setup steps configure the new address. This module adds the checks, the wait for the
//! new address, and the retirement of the service behind the old address.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use config::{PreflightCheck, Role};
use k3s::K3sHost;
use keepalived::paths::UNIT as KEEPALIVED;
use system::{
    Error, Host, PreflightFinding, ProbeResult, RestoreFileStep, Result, RetryPolicy, Step,
    StepPlan, StepState,
};

use crate::health;
use crate::membership::Membership;

/// The time within which the API must respond at the new address after the service behind the old
/// address has stopped. The value is several times the duration of a VIP failover.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The move of this host from its recorded API address to the address in cluster.yaml.
pub(crate) struct AddressMove {
    /// The membership record with the old address.
    pub(crate) previous: Membership,
    /// True if another server has already moved to the new VIP.
    pub(crate) joins_vip: bool,
}

impl AddressMove {
    /// Checks that a new endpoint does not lead to another cluster, and warns if the administrator's
    /// k3s settings contain the old address. [`keepalived::move_preflight`] checks a new VIP.
    ///
    /// # Errors
    /// Fails if the CA or the settings of k3s are unreadable.
    pub(crate) async fn preflight(
        &self,
        k3s: &K3sHost,
        planned: &Membership,
    ) -> Result<Vec<PreflightFinding>> {
        let old_url = self.previous.api_url();
        let url = planned.api_url();
        let mut findings = Vec::new();

        if planned.serves_health()
            && let Some(own) = k3s.fs.read_text(k3s::paths::ca(k3s, Role::Server))?
        {
            match k3s::published_ca(k3s, &url).await {
                Ok(None) | Err(_) => findings.push(k3s::silent_endpoint_warning(&url)),
                Ok(Some(published)) if published == own.trim().as_bytes() => {}
                Ok(Some(_)) => {
                    let error = Error::refused(format!(
                        "cannot move the API address: another cluster already responds at {url}"
                    ))
                    .hint("use an endpoint that leads only to the servers of this cluster");
                    findings.push(PreflightFinding::fail(PreflightCheck::Cluster, &error));
                }
            }
        }

        if k3s.is_adopted() {
            let settings = k3s::effective_settings(k3s, planned.role)?;
            if settings.value("server") == Some(old_url.as_str()) {
                findings.push(PreflightFinding::warn(
                    PreflightCheck::Cluster,
                    format!("the k3s setting `server` of this adopted host remains {old_url}"),
                    format!("after the move, set `server` or K3S_URL to {url}, and restart k3s"),
                ));
            }
        }
        Ok(findings)
    }

    /// Returns the membership whose address leads to the cluster Lease: `planned` if the API
    /// already responds at the new address, and otherwise the previous record.
    pub(crate) async fn reachable(&self, k3s: &K3sHost, planned: &Membership) -> Membership {
        if planned.role == Role::Agent || check_api(k3s, planned).await.is_ok() {
            planned.clone()
        } else {
            self.previous.clone()
        }
    }
}

/// Checks that the API responds at the address in `membership`, with a certificate for that address.
async fn check_api(k3s: &K3sHost, membership: &Membership) -> Result<()> {
    let kubeconfig = k3s::paths::kubeconfig(k3s, membership.role);
    k3s::check_api(k3s, &kubeconfig, &membership.api_url()).await
}

/// The step that records a new API address. A host without an API server first waits until the API
/// responds there, because k3s forgets the addresses of the servers if its server URL changes.
pub(crate) struct MoveStep {
    pub(crate) k3s: K3sHost,
    pub(crate) planned: Membership,
}

#[async_trait(?Send)]
impl Step for MoveStep {
    fn name(&self) -> String {
        "API address".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let old = Membership::require(host)?.api;
        let new = &self.planned.api;
        Ok(if old == *new {
            StepState::InSync
        } else {
            StepState::drifted(format!(
                "move from the {} {old} to the {} {new}",
                old.kind(),
                new.kind()
            ))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        if !self.planned.runs_api() {
            let awaited = format!("the API at {}", self.planned.api_url());
            host.wait_for(&self.name(), &awaited, async || {
                Ok(match check_api(&self.k3s, &self.planned).await {
                    Ok(()) => ProbeResult::Done(()),
                    Err(error) => ProbeResult::still_missing(error.chain()),
                })
            })
            .await?;
        }
        self.planned.write_step()?.apply(host).await
    }
}

/// Returns the step that retires the health endpoint after a move to a VIP. The plan is empty if this
/// host has never had a health endpoint. The endpoint closes at the next restart of the node daemon.
pub(crate) fn health_retirement_plan(host: &Host, k3s_unit: &str) -> StepPlan {
    let path = PathBuf::from(health::paths::k3s_drop_in(k3s_unit));

    let mut plan = StepPlan::default();
    if host.journal.has_written(&path) {
        let read_by = templates::daemon::UNIT.to_owned();
        plan.push(RetireHealthStep(RestoreFileStep { path, read_by }));
    }
    plan
}

/// The step that removes the drop-in of the health endpoint from the k3s unit.
struct RetireHealthStep(RestoreFileStep);

#[async_trait(?Send)]
impl Step for RetireHealthStep {
    fn affected_unit(&self) -> Option<&str> {
        self.0.affected_unit()
    }

    fn name(&self) -> String {
        self.0.name()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.0.check(host).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        // The new address is verified, and the previous files would not work without the drop-in.
        host.checkpoint.discard()?;

        self.0.apply(host).await?;
        host.systemd.daemon_reload().await
    }
}

/// Returns the step that retires keepalived after a move to an endpoint. The plan is empty if smartup
/// has never set up keepalived on this host.
pub(crate) fn keepalived_retirement_plan(
    k3s: &K3sHost,
    host: &Host,
    membership: &Membership,
) -> StepPlan {
    // An edited config is never restored, but the drop-in still shows that smartup runs the unit.
    let files: Vec<RestoreFileStep> = [keepalived::paths::CONFIG, keepalived::paths::DROP_IN]
        .into_iter()
        .map(PathBuf::from)
        .filter(|path| host.journal.has_written(path))
        .map(|path| RestoreFileStep {
            path,
            read_by: KEEPALIVED.to_owned(),
        })
        .collect();

    let mut plan = StepPlan::default();
    if membership.vip().is_none() && !files.is_empty() {
        plan.push(RetireKeepalivedStep {
            k3s: k3s.clone(),
            planned: membership.clone(),
            files,
        });
    }
    plan
}

/// The step that stops and disables keepalived, and then removes smartup's files for that unit.
/// Without the files, the step does nothing, so the administrator can use keepalived for another
/// purpose.
struct RetireKeepalivedStep {
    k3s: K3sHost,
    planned: Membership,
    files: Vec<RestoreFileStep>,
}

impl RetireKeepalivedStep {
    /// Stops the unit, and starts the unit again if the new address stops responding. A DNS name or
    /// a load balancer that leads to the old VIP passes all earlier checks.
    async fn stop_if_unused(&self, host: &Host) -> Result<()> {
        host.systemd.stop_unit(KEEPALIVED).await?;
        let response = RetryPolicy::every(RETRY_DELAY)
            .with_timeout(RETIREMENT_TIMEOUT)
            .run(|| check_api(&self.k3s, &self.planned), |_: &Error| true);
        let Err(cause) = response.await else {
            return Ok(());
        };

        host.systemd.start_unit(KEEPALIVED).await?;
        let message = format!(
            "the API at {} did not respond without {KEEPALIVED}, so smartup started that unit again",
            self.planned.api_url()
        );
        Err(Error::failed(message).because(cause).hint(
            "make sure that the new address leads to the servers, and not to the previous API \
             address. Then run the same command again",
        ))
    }
}

#[async_trait(?Send)]
impl Step for RetireKeepalivedStep {
    fn name(&self) -> String {
        format!("unit {KEEPALIVED}")
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        for file in &self.files {
            if file.check(host).await? != StepState::InSync {
                return Ok(StepState::drifted(format!(
                    "stop and disable {KEEPALIVED}, which served the previous API address"
                )));
            }
        }
        Ok(StepState::InSync)
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        // The new address is verified, and the previous files would not work without the unit.
        host.checkpoint.discard()?;

        let state = host.systemd.unit_state(KEEPALIVED).await?;
        if state.is_running() {
            self.stop_if_unused(host).await?;
        }
        if state.is_enabled() {
            host.systemd.disable_unit(KEEPALIVED).await?;
        }

        for file in &self.files {
            if file.check(host).await? != StepState::InSync {
                file.apply(host).await?;
            }
        }
        host.systemd.daemon_reload().await
    }
}
