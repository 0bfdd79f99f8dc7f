//! New certificates for k3s on a host. Which host has them renewed when is decided by `smartup
//! certificates renew`, or by the maintenance operator.

use std::path::Path;
use std::time::Duration;

use cluster::Role;
use engine::{Context as _, Error, Host, HostLock, Result, run_plans};
use fleet::certificates::CertificateJob;
use jiff::Timestamp;
use k3s::RenewableCertificates;
use serde::{Deserialize, Serialize};

use crate::disruption::Disruption;
use crate::membership::Membership;

/// Time that k3s may take to work again after its restart.
pub const LIMIT: Duration = Duration::from_secs(600);

/// State of k3s's certificates, which says whether they have to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    /// Good for long enough.
    Good,
    /// One ends soon.
    Due,
    /// Expired: nobody new is let in.
    Ended,
}

/// A host's report on its certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateSurvey {
    /// Name of its node.
    pub node: String,
    /// Server or agent.
    pub role: Role,
    /// True if it has the VIP.
    pub holds_vip: bool,
    /// State of the certificates.
    pub state: CertificateState,
    /// Time at which the first of them ends; None where k3s has none.
    pub until: Option<Timestamp>,
}

/// Does a job of another host's smartup.
///
/// # Errors
/// Those of the job.
pub async fn run_job(
    job: CertificateJob,
    open: impl AsyncFnOnce(Duration) -> Result<Host>,
) -> Result<serde_json::Value> {
    let host = open(LIMIT).await?;
    if let CertificateJob::Renew { together } = job {
        renew_certificates(&host, together).await?;
    }
    serde_json::to_value(survey_certificates(&host)?).context("cannot write JSON")
}

/// Says until when this host's certificates are good.
///
/// # Errors
/// Refused on a host that smartup has not set up.
pub fn survey_certificates(host: &Host) -> Result<CertificateSurvey> {
    let membership = Membership::require()?;
    let certificates = RenewableCertificates::read();
    let state = if certificates.have_ended() {
        CertificateState::Ended
    } else if certificates.due().next().is_some() {
        CertificateState::Due
    } else {
        CertificateState::Good
    };
    Ok(CertificateSurvey {
        node: host.facts.hostname.clone(),
        role: membership.role,
        holds_vip: host.facts.has_address(membership.vip.addr()),
        state,
        until: certificates.end(),
    })
}

/// Restarts k3s for new certificates, and waits until it works. `together`: as in
/// [`CertificateJob`].
///
/// # Errors
/// Refused when another operation is under way, or etcd does not bear it; failed when k3s does not
/// work afterwards, or has not renewed them.
pub async fn renew_certificates(host: &Host, together: bool) -> Result<()> {
    let membership = Membership::require()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    if together {
        let url = membership.api_url();
        let plan = k3s::outage_restart_plan(membership.role, &url);
        engine::mark_changed(&k3s::paths::unit(membership.role))?;
        run_plans(host, &[&plan]).await?;
    } else {
        let doing = format!("restarting k3s on {}", host.facts.hostname);
        let disruption = Disruption::begin(host, &membership, &doing).await?;
        disruption.restart_k3s(host, true).await?;
    }
    if RenewableCertificates::read().have_ended() {
        return Err(
            Error::failed("k3s has restarted, and has not renewed its certificates")
                .hint("k3s certificate rotate, with k3s stopped, makes all of them anew"),
        );
    }
    // what an earlier release has left behind is nobody's any more
    k3s::note_renewal()
}
