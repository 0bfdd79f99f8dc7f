//! Node passwords, with which a host proves ownership of a node name. The cluster stores the hash
//! of each password in the Secret `<node>.node-password.k3s`.

use crate::layout::write;
use crate::security::token::{hash, random_hex};
use anyhow::Result;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use std::path::Path;

const FILE: &str = "/etc/rancher/node/password";

/// Returns the node password of this host. Generates the password on first use.
///
/// # Errors
/// Fails if the password file cannot be read or written.
pub fn load_or_generate() -> Result<String> {
    let path = Path::new(FILE);
    if !path.exists() {
        write(path, format!("{}\n", random_hex(16)?).as_bytes(), 0o600)?;
    }
    Ok(std::fs::read_to_string(path)?.trim().to_owned())
}

/// The result of checking a node password against the hash in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordCheck {
    /// The node password matches the stored hash, or the node was unknown and the hash is now
    /// stored.
    Accepted,
    /// The node password does not match the stored hash, so the node name belongs to another host.
    Rejected,
}

/// Checks the password of a node. Stores the password hash if the node is unknown.
///
/// # Errors
/// Fails if an API request fails.
pub async fn check(client: &Client, node: &str, password: &str) -> Result<PasswordCheck> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let name = format!("{node}.node-password.k3s");
    if let Some(secret) = api.get_opt(&name).await? {
        let known = secret
            .data
            .and_then(|mut d| d.remove("hash"))
            .and_then(|h| String::from_utf8(h.0).ok());
        return Ok(if known.is_some_and(|k| matches(&k, password)) {
            PasswordCheck::Accepted
        } else {
            PasswordCheck::Rejected
        });
    }
    let mut secret = Secret::default();
    secret.metadata.name = Some(name);
    secret.immutable = Some(true);
    secret.string_data = Some([("hash".to_owned(), hashed(&random_hex(8)?, password))].into());
    api.create(&PostParams::default(), &secret).await?;
    Ok(PasswordCheck::Accepted)
}

/// Deletes the password Secret of a deleted node.
///
/// # Errors
/// Fails if the API request fails or the Secret does not exist.
pub async fn delete(client: &Client, node: &str) -> Result<()> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    api.delete(
        &format!("{node}.node-password.k3s"),
        &kube::api::DeleteParams::default(),
    )
    .await?;
    Ok(())
}

fn hashed(salt: &str, password: &str) -> String {
    format!("$1:{salt}:{}", hash(format!("{salt}{password}").as_bytes()))
}

fn matches(known: &str, password: &str) -> bool {
    known
        .split(':')
        .nth(1)
        .is_some_and(|salt| hashed(salt, password) == known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_matches_only_its_password() {
        let known = hashed("aa", "secret");
        assert!(matches(&known, "secret"));
        assert!(!matches(&known, "other"));
        assert!(!matches("", "other"));
    }
}
