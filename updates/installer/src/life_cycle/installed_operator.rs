//! Determines what the installed operator runs, and who has installed it.

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::{Api, Client, ResourceExt as _};
use updates_api::names;

const VERSION_LABEL: &str = "app.kubernetes.io/version";
const HELM_RELEASE_ANNOTATION: &str = "meta.helm.sh/release-name";

/// The operator, as the `DaemonSet` of the update agents describes it. All fields are `None` if
/// smartup's operator is not installed.
#[derive(Debug, Default)]
pub struct InstalledOperator {
    /// `VERSION-ID` for an imported image, or `VERSION` for an image in a registry. Also `None` if a
    /// user has removed the label to allow a downgrade.
    pub build: Option<String>,
    /// The container image.
    pub image: Option<String>,
    /// The name of the Helm release that contains the operator, if any.
    pub helm_release: Option<String>,
}

impl InstalledOperator {
    /// Reads the operator from the cluster.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn read(client: &Client) -> kube::Result<Self> {
        let api = Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE);
        let Some(agents) = api.get_opt(names::AGENT_DAEMON_SET).await? else {
            return Ok(Self::default());
        };

        let pod = agents.spec.as_ref().and_then(|s| s.template.spec.as_ref());
        Ok(Self {
            build: agents.labels().get(VERSION_LABEL).cloned(),
            image: pod.and_then(|pod| pod.containers.first()?.image.clone()),
            helm_release: agents.annotations().get(HELM_RELEASE_ANNOTATION).cloned(),
        })
    }
}
