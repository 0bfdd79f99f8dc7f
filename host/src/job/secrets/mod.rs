//! Jobs that create and rotate tokens, and renew certificates.

mod certificate_renewal;
mod token_rotation;

use std::net::IpAddr;

use config::Role;
use remote::protocol::WireSecret;
use serde::{Deserialize, Serialize};
use system::Result;

pub use self::certificate_renewal::{
    CertificateState, CertificateSurvey, RenewCertificates, SurveyCertificates,
};
pub use self::token_rotation::{AdoptTokens, BeginRotation, FinishRotation, SurveyTokens};
use super::{Job, JobContext};
use crate::disruption::admin_client;
use crate::secrets::join_token::{admit, issue_join_token, issuing_server};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateJoinToken {
    pub role: Role,
    /// The addresses of new servers, which can then reach etcd for 24 hours.
    pub addresses: Vec<IpAddr>,
}

impl Job for CreateJoinToken {
    /// The join token, or `None` in a dry run.
    type Output = Option<WireSecret>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let k3s = &context.k3s;
        let membership = issuing_server(k3s)?;

        // A join token for a server contains only existing credentials.
        let token = if self.role == Role::Agent
            && k3s
                .dry_run
                .skips("create a bootstrap token for agent nodes, valid for 24h")
        {
            kubernetes::list_nodes(&admin_client(k3s, None).await?).await?;
            None
        } else {
            Some(WireSecret(
                issue_join_token(k3s, &membership, self.role)
                    .await?
                    .expose()?,
            ))
        };

        admit(k3s, &self.addresses).await?;
        Ok(token)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RevokeJoinTokens;

impl Job for RevokeJoinTokens {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let client = admin_client(&context.k3s, None).await?;
        if context.k3s.dry_run.skips("revoke all join tokens") {
            return Ok(());
        }

        k3s::revoke_bootstrap_tokens(&client).await.map(drop)
    }
}
