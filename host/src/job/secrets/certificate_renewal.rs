//! The jobs that check and renew the k3s certificates of a host. `smartup certificates renew` or
//! the operator decides when to renew the certificates of each host.

use config::{NodeName, Role};
use jiff::Timestamp;
use k3s::{K3sHost, RenewableCertificates};
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Result};

use crate::job::{Job, JobContext};
use crate::membership::Membership;
use crate::restart::RestartK3s;

/// The file that exists from the start of a renewal until the node is healthy again. The certificates
/// cannot show that state, because k3s renews them early in its startup.
const RENEWAL_MARKER: &str = "/run/smartup-certificate-renewal";

/// The expiry state of the k3s certificates, which determines whether a renewal is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    /// No certificate is due for renewal.
    Valid,
    /// No certificate is due, but the last renewal ended before the node was verified.
    Unverified,
    /// At least one certificate expires soon.
    Expiring,
    /// At least one certificate has expired, so new connections are rejected.
    Expired,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateSurvey {
    pub node: NodeName,
    /// The k3s role of the host (server or agent).
    pub role: Role,
    pub state: CertificateState,
    /// The earliest expiry time of the certificates. `None` if k3s has no certificates on the host.
    pub expires_at: Option<Timestamp>,
}

/// A job that reports when the k3s certificates of the host expire.
///
/// The job refuses if smartup has not set up the host, and fails if a certificate is unreadable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SurveyCertificates;

impl Job for SurveyCertificates {
    type Output = CertificateSurvey;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let k3s = &context.k3s;
        let membership = Membership::require(k3s)?;
        let certificates = RenewableCertificates::read(k3s)?;

        let state = if certificates.have_expired() {
            CertificateState::Expired
        } else if certificates.due().next().is_some() {
            CertificateState::Expiring
        } else if k3s.fs.exists(RENEWAL_MARKER)? {
            CertificateState::Unverified
        } else {
            CertificateState::Valid
        };

        Ok(CertificateSurvey {
            node: membership.node_name(k3s)?,
            role: membership.role,
            state,
            expires_at: certificates.earliest_expiry(),
        })
    }
}

/// A job that restarts k3s to renew its certificates, and verifies that no certificate is still
/// expired.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RenewCertificates(pub RestartK3s);

impl Job for RenewCertificates {
    type Output = CertificateSurvey;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        begin_renewal(&context.k3s)?;
        self.0.run(context).await?;
        confirm_renewal(&context.k3s)?;
        SurveyCertificates.run(context).await
    }
}

/// Records that a renewal is in progress until [`confirm_renewal`] succeeds.
fn begin_renewal(k3s: &K3sHost) -> Result<()> {
    if k3s.dry_run.is_active() {
        return Ok(());
    }

    k3s.fs
        .write(RENEWAL_MARKER, "")
        .context(format!("cannot write {RENEWAL_MARKER}"))
}

/// Checks that no k3s certificate is still expired after a restart of k3s, and records the
/// certificates that k3s did not renew.
fn confirm_renewal(k3s: &K3sHost) -> Result<()> {
    if k3s.dry_run.is_active() {
        return Ok(());
    }

    if RenewableCertificates::read(k3s)?.have_expired() {
        let unit = k3s::paths::unit(k3s, Membership::require(k3s)?.role);
        return Err(
            Error::failed("the k3s certificates are still expired after a restart of k3s")
                .hint(format!("run these commands on the host: (1) `systemctl stop {unit}`, (2) `k3s certificate \
             rotate`, (3) `systemctl start {unit}`")),
        );
    }
    // Certificates that k3s did not renew are unused leftovers from an earlier release.
    k3s::record_unrenewed_certificates(k3s)?;
    k3s.fs.remove_file(RENEWAL_MARKER)
}
