//! Creates join tokens on this server.

use std::net::IpAddr;

use cluster::{JoinCredentials, Role};
use engine::{Error, Result};
use lifecycle::Membership;
use lifecycle::job::cluster::ListNodes;
use lifecycle::secrets::join_token::{HINT, admit, issue_join_token};

use crate::hosts::local;

/// Creates a join token for `role`, and allows `addresses` to reach etcd for 24 hours.
///
/// # Errors
/// Returns `Refused` if this host is not a server of a cluster that smartup manages.
pub async fn create_join_token(role: Role, addresses: &[IpAddr]) -> Result<JoinCredentials> {
    let membership = server_membership()?;
    let join_token = issue_join_token(&membership, role).await?;
    if !addresses.is_empty() {
        admit(addresses).await?;
    }
    Ok(join_token)
}

/// Runs the checks, and returns the changes that [`create_join_token`] would make.
pub async fn preview_join_token(role: Role, addresses: &[IpAddr]) -> Result<Vec<String>> {
    let membership = server_membership()?;
    let mut changes = Vec::new();
    if role == Role::Server {
        // A join token for a server contains only existing credentials.
        issue_join_token(&membership, role).await?;
    } else {
        local::query(ListNodes).await?;
        changes.push("create a bootstrap token for agent nodes, valid for 24h".to_owned());
    }
    changes.extend(
        addresses
            .iter()
            .map(|address| format!("allow {address} to reach etcd for 24h")),
    );
    Ok(changes)
}

fn server_membership() -> Result<Membership> {
    Membership::load()?
        .filter(|m| m.role == Role::Server)
        .ok_or_else(|| {
            Error::refused("this host is not a server of a cluster that smartup manages").hint(HINT)
        })
}
