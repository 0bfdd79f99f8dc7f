//! Creates and revokes bootstrap tokens (`k3s token`). A bootstrap token admits agent nodes for a
//! limited time, and can be revoked individually.

use std::time::Duration;

use config::JoinToken;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams};
use kubernetes::describe_api_error;
use system::{Error, Result};

use crate::{K3sHost, host_binary, paths};

/// Description that identifies the bootstrap tokens that smartup creates.
const DESCRIPTION: &str = "smartup token create";
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// The lifetime of a new bootstrap token, as a Go duration. kubeadm also uses 24 hours.
const LIFETIME: &str = "24h";
/// The timeout for `k3s token create`. The command calls the Kubernetes API, which may be failing
/// over to another server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a bootstrap token with the k3s binary of this server, and returns the token in the long
/// format.
///
/// # Errors
/// Fails if k3s cannot be run, or if the API server does not accept the token.
pub async fn create_bootstrap_token(k3s: &K3sHost) -> Result<JoinToken> {
    let binary = host_binary(k3s)?;

    // The command would otherwise follow `$KUBECONFIG`, which can name another cluster.
    let kubeconfig = format!("--kubeconfig={}", paths::KUBECONFIG);
    let data_dir = format!("--data-dir={}", paths::data(k3s).display());
    let args = [
        "token",
        "create",
        kubeconfig.as_str(),
        data_dir.as_str(),
        "--ttl",
        LIFETIME,
        "--description",
        DESCRIPTION,
    ];
    let out = k3s
        .run(&binary.to_string_lossy(), &args, COMMAND_TIMEOUT)
        .await?;

    if out.success() {
        return Ok(JoinToken::parse(&out.stdout)?);
    }
    Err(Error::failed(format!(
        "cannot create a bootstrap token for agent nodes: {}",
        out.last_lines(1)
    ))
    .hint("check the API with `smartup status`"))
}

/// Deletes the bootstrap tokens that smartup created, and returns how many were deleted. Agent nodes
/// that have already joined keep working, because they authenticate with their certificates.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request.
pub async fn revoke_bootstrap_tokens(client: &kube::Client) -> Result<usize> {
    let failed = |e: &kube::Error| {
        Error::failed(format!(
            "cannot revoke the join tokens for agent nodes: {}",
            describe_api_error(e)
        ))
        .hint("check the API with `smartup status`, then run the command again")
    };

    let secrets = Api::<Secret>::namespaced(client.clone(), "kube-system");
    let params = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
    let tokens = secrets.list(&params).await.map_err(|e| failed(&e))?;

    let mut deleted = 0;
    for token in tokens.items.iter().filter(|s| is_created_by_smartup(s)) {
        let name = token.name_any();
        match secrets.delete(&name, &DeleteParams::default()).await {
            Ok(_) => deleted += 1,
            // Kubernetes deletes expired tokens at any time.
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(e) => return Err(failed(&e)),
        }
    }
    Ok(deleted)
}

fn is_created_by_smartup(secret: &Secret) -> bool {
    let description = secret.data.as_ref().and_then(|d| d.get("description"));
    secret.type_.as_deref() == Some(SECRET_TYPE)
        && description.is_some_and(|text| text.0 == DESCRIPTION.as_bytes())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    const FIRST: &str = "/api/v1/namespaces/kube-system/secrets/bootstrap-token-aaaaaa";
    const SECOND: &str = "/api/v1/namespaces/kube-system/secrets/bootstrap-token-bbbbbb";

    fn put_secret(api: &FakeApi, path: &str, secret_type: &str, description: &str) {
        let data = json!({ "description": ByteString(description.as_bytes().to_vec()) });
        api.put(path, json!({ "type": secret_type, "data": data }));
    }

    #[tokio::test]
    async fn only_the_tokens_that_smartup_created_are_revoked() {
        let api = FakeApi::default();
        let path = |name: &str| format!("/api/v1/namespaces/kube-system/secrets/{name}");
        let kept = ["bootstrap-token-cccccc", "bootstrap-token-dddddd", "other"].map(path);
        put_secret(&api, FIRST, SECRET_TYPE, DESCRIPTION);
        put_secret(&api, SECOND, SECRET_TYPE, DESCRIPTION);
        put_secret(&api, &kept[0], SECRET_TYPE, "for the autoscaler");
        api.put(&kept[1], json!({ "type": SECRET_TYPE }));
        put_secret(&api, &kept[2], "Opaque", DESCRIPTION);

        assert_eq!(revoke_bootstrap_tokens(&api.client()).await.unwrap(), 2);
        assert_eq!(api.paths(), kept);
        assert_eq!(revoke_bootstrap_tokens(&api.client()).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_failed_deletion_is_an_error_unless_the_token_is_already_deleted() {
        let api = FakeApi::default();
        put_secret(&api, FIRST, SECRET_TYPE, DESCRIPTION);
        put_secret(&api, SECOND, SECRET_TYPE, DESCRIPTION);
        api.fail("DELETE", FIRST, 404);
        assert_eq!(revoke_bootstrap_tokens(&api.client()).await.unwrap(), 1);
        api.fail("DELETE", FIRST, 403);
        assert!(revoke_bootstrap_tokens(&api.client()).await.is_err());
    }
}
