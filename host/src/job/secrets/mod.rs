//! Jobs that rotate tokens, renew certificates and enable the encryption of Secrets.

mod certificate_renewal;
mod token_rotation;

use std::net::IpAddr;
use std::path::Path;

use config::Role;
use remote::protocol::WireSecret;
use serde::{Deserialize, Serialize};
use system::{HostLock, Result};

pub use self::certificate_renewal::{
    CertificateState, CertificateSurvey, RenewCertificates, SurveyCertificates,
};
pub use self::token_rotation::{AdoptTokens, BeginRotation, FinishRotation, SurveyTokens};
use super::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::disruption::admin_client;
use crate::secrets::encryption::{self, EncryptionSurvey};
use crate::secrets::join_token::{admit, issue_join_token, issuing_server};
use crate::snapshot::server_membership;

/// A job that creates a join token on a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateJoinToken {
    /// The role of the node that joins with the token.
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
            k3s::list_nodes(&admin_client(k3s, None).await?).await?;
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

/// A job that revokes the join tokens for agent nodes.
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

/// A job that reports whether the server encrypts Secrets, and returns the prepared encryption key,
/// if any.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SurveyEncryption;

impl Job for SurveyEncryption {
    type Output = EncryptionSurvey;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        server_membership(&context.k3s)?;
        let _lock = HostLock::acquire(&context.k3s, Path::new(HostLock::PATH))?;
        Ok(EncryptionSurvey {
            state: k3s::check_secrets_encryption(&context.k3s).await?,
            key: k3s::prepared_key(&context.k3s)?.map(WireSecret),
        })
    }
}

/// A job that runs one phase of enabling the encryption of Secrets on a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ChangeEncryption {
    /// Writes the encryption key for Secrets for the next start of k3s. With `None`, k3s reads the
    /// key from etcd.
    Prepare(Option<WireSecret>),
    /// Makes k3s encrypt the Secrets that are written from now on. All servers must have the
    /// encryption key.
    Enable,
    /// Rewrites the unencrypted Secrets in etcd, so that they are stored encrypted.
    Rewrite,
    /// Records that all Secrets are encrypted.
    Finish,
}

impl Job for ChangeEncryption {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let membership = server_membership(&context.k3s)?;
        let _lock = HostLock::acquire(&context.k3s, Path::new(HostLock::PATH))?;
        match self {
            Self::Prepare(key) => encryption::prepare(&context.k3s, &host, key.as_ref()).await,
            Self::Enable => {
                k3s::enable_secrets_encryption(&context.k3s, membership.node_ip, membership.port)
                    .await
            }
            Self::Rewrite => k3s::encrypt_stored_secrets(&context.k3s, &host).await,
            Self::Finish => encryption::finish(&context.k3s),
        }
    }
}
