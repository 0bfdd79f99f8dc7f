//! Dry runs of the jobs that change a host or the cluster.

use cluster::JoinCredentials;
use engine::Result;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::operator::{DisableUpdates, InstallImage, ReleaseHost};
use super::removal::{LeaveCluster, RemoveNode, ResetHost};
use super::secrets::{AdoptTokens, BeginRotation};
use super::snapshot::{BackUp, RejoinCluster, SaveSnapshot, StopForRestore};
use super::{DEFAULT_TIMEOUT, Job, JobContext, NamedJob};
use crate::removal::{node, reset};
use crate::restart::RestartK3s;
use crate::secrets::token_rotation;
use crate::{operator_image, operator_install, snapshot};

/// A job that runs the checks of the job `J`, and returns the changes that `J` would make. A dry
/// run takes no lock and no Lease, so a dry run never blocks another operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DryRun<J>(pub J);

/// A job that supports [`DryRun`].
pub trait Preview: Serialize + DeserializeOwned {
    /// Returns the changes that the job would make, as one imperative line per change. Must not
    /// change anything.
    ///
    /// # Errors
    /// Fails if a check of the job fails.
    fn preview(self, context: &JobContext) -> impl Future<Output = Result<Vec<String>>>;
}

impl<J: Preview> Job for DryRun<J>
where
    Self: NamedJob,
{
    type Output = Vec<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        self.0.preview(context).await
    }
}

impl Preview for RestartK3s {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        self.check(&host).await?;
        Ok(vec!["restart k3s".into()])
    }
}

impl Preview for ResetHost {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        reset::preview_reset(&host, self.mode, self.packages).await
    }
}

impl Preview for LeaveCluster {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        node::preview_leave(&host, self.0).await
    }
}

/// Previews the complete removal of the node, regardless of the `part` that the job specifies.
impl Preview for RemoveNode {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        node::preview_removal(&host, &self.identifiers, self.options).await
    }
}

impl Preview for BeginRotation {
    async fn preview(self, _: &JobContext) -> Result<Vec<String>> {
        token_rotation::preview_rotation(snapshot::parse_token(self.token)?.as_ref()).await
    }
}

impl Preview for AdoptTokens {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        token_rotation::check_join_token(&host, &JoinCredentials::parse(&self.join_token.0)?)?;
        Ok(vec!["install the new tokens".into()])
    }
}

impl Preview for SaveSnapshot {
    async fn preview(self, _: &JobContext) -> Result<Vec<String>> {
        snapshot::preview_save(&self.name)
    }
}

impl Preview for BackUp {
    async fn preview(self, _: &JobContext) -> Result<Vec<String>> {
        snapshot::preview_backup(self.if_due).await
    }
}

impl Preview for StopForRestore {
    async fn preview(self, _: &JobContext) -> Result<Vec<String>> {
        snapshot::server_membership()?;
        Ok(vec![
            "stop k3s until this server rejoins the restored cluster".into(),
        ])
    }
}

impl Preview for RejoinCluster {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(self.timeout).await?;
        let token = self.join_token.map(|text| JoinCredentials::parse(&text.0));
        snapshot::preview_rejoin(&host, token.transpose()?).await
    }
}

impl Preview for InstallImage {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        operator_image::check_build(&self.build)?;
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let missing = operator_image::is_operator_image_missing(&host, self.runtime).await?;
        let change = missing.then(|| "install the operator image".to_owned());
        Ok(change.into_iter().collect())
    }
}

impl Preview for DisableUpdates {
    async fn preview(self, context: &JobContext) -> Result<Vec<String>> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        operator_install::preview_disable(&host, self.manifest.as_deref()).await
    }
}

impl Preview for ReleaseHost {
    async fn preview(self, _: &JobContext) -> Result<Vec<String>> {
        let held = operator::auto_updates::held_services(std::path::Path::new("/"));
        Ok(held.map(|service| format!("re-enable {service}")).collect())
    }
}
