//! Checks the k3s certificates on a host before and after a renewal. `smartup certificates renew`
//! or the operator decides when to renew the certificates of each host.

use cluster::{NodeName, Role};
use engine::{Error, Host, Result};
use jiff::Timestamp;
use k3s::RenewableCertificates;
use serde::{Deserialize, Serialize};

use crate::membership::Membership;

/// The expiry state of the k3s certificates, which determines whether a renewal is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateState {
    /// No certificate is due for renewal.
    Valid,
    /// At least one certificate expires soon.
    Expiring,
    /// At least one certificate has expired, so new connections are rejected.
    Expired,
}

/// A report on the k3s certificates of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateSurvey {
    /// The node name of the host.
    pub node: NodeName,
    /// The k3s role of the host (server or agent).
    pub role: Role,
    /// The expiry state of the host's k3s certificates: valid, expiring or expired.
    pub state: CertificateState,
    /// The earliest expiry time of the certificates. `None` if k3s has no certificates on the host.
    pub expires_at: Option<Timestamp>,
}

/// Returns the state and the earliest expiry time of the k3s certificates on this host.
///
/// # Errors
/// Returns `Refused` if smartup has not set up this host.
pub fn survey_certificates(host: &Host) -> Result<CertificateSurvey> {
    let membership = Membership::require()?;
    let certificates = RenewableCertificates::read();
    let state = if certificates.have_expired() {
        CertificateState::Expired
    } else if certificates.due().next().is_some() {
        CertificateState::Expiring
    } else {
        CertificateState::Valid
    };
    Ok(CertificateSurvey {
        node: membership.node_name(&host.facts)?,
        role: membership.role,
        state,
        expires_at: certificates.earliest_expiry(),
    })
}

/// Checks that no k3s certificate is still expired after a restart of k3s, and records the
/// certificates that k3s did not renew.
pub(crate) fn confirm_renewal() -> Result<()> {
    if RenewableCertificates::read().have_expired() {
        return Err(
            Error::failed("the k3s certificates are still expired after a restart of k3s")
                .hint("(1) stop k3s, (2) run `k3s certificate rotate`, (3) start k3s again"),
        );
    }
    // Certificates that k3s did not renew are unused leftovers from an earlier release.
    k3s::record_unrenewed_certificates()
}
