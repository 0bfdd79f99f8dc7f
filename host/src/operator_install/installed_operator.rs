//! Determines which build of smartup the installed operator runs.

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::{Api, Client, ResourceExt as _};
use updates_api::names;

const VERSION_LABEL: &str = "app.kubernetes.io/version";

/// Returns the build of the update agents, as `VERSION-ID` or `VERSION`. Returns `None` if smartup's
/// operator is not installed, or if a user has removed the label to allow a downgrade.
///
/// # Errors
/// Fails if the API request fails.
pub async fn installed_build(client: &Client) -> kube::Result<Option<String>> {
    let api = Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE);
    let agents = api.get_opt(updates_api::names::AGENT_DAEMON_SET).await?;

    Ok(agents.and_then(|agents| agents.labels().get(VERSION_LABEL).cloned()))
}

/// Returns the container image of the update agents, or `None` if smartup's operator is not
/// installed.
///
/// # Errors
/// Fails if the API request fails.
pub async fn installed_image(client: &Client) -> kube::Result<Option<String>> {
    let api = Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE);
    let agents = api.get_opt(names::AGENT_DAEMON_SET).await?;

    let pod = agents.and_then(|agents| agents.spec?.template.spec);
    Ok(pod.and_then(|pod| pod.containers.into_iter().next()?.image))
}
