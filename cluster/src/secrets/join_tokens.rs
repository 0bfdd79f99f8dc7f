//! Creates join tokens.

use std::net::IpAddr;

use config::{JoinCredentials, Role};
use host::job::secrets::CreateJoinToken;
use system::{EventReporter, Result};

use crate::hosts::set::HostSet;

/// Creates a join token for `role`, and allows `addresses` to reach etcd for 24 hours. Returns
/// `None` in a dry run.
///
/// # Errors
/// Returns `Refused` if the host is not a server of a cluster that smartup manages.
pub async fn create_join_token(
    hosts: &dyn HostSet,
    role: Role,
    addresses: &[IpAddr],
) -> Result<Option<JoinCredentials>> {
    let job = |_| CreateJoinToken {
        role,
        addresses: addresses.to_vec(),
    };
    let token = hosts
        .change_on_a_server(job, &EventReporter::default())
        .await?;
    Ok(token
        .flatten()
        .map(|text| JoinCredentials::parse(&text.0))
        .transpose()?)
}
