//! The jobs that compare the manifests of cluster.yaml with the cluster, and that apply them.

use std::time::Duration;

use config::{ManifestObject, ObjectRef};
use kube::Client;
use serde::{Deserialize, Serialize};
use system::{Error, ErrorReason, ProbeResult, Result};

use super::{Job, JobContext};
use crate::disruption::admin_client;
use crate::manifests::{self, ManifestDrift};

/// A job that compares the objects of the manifests with the cluster. The job changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CompareManifests {
    /// The objects of all manifests, in the order of cluster.yaml.
    pub objects: Vec<ManifestObject>,
    /// If true, the job refuses if pruning would also delete one of `objects`.
    pub prune: bool,
    /// The time for which the job waits for an unavailable API.
    pub timeout: Duration,
}

impl Job for CompareManifests {
    type Output = ManifestDrift;

    async fn run(self, context: &mut JobContext) -> Result<ManifestDrift> {
        retry(context, self.timeout, async |client| {
            manifests::find_drift(client, &self.objects, self.prune).await
        })
        .await
    }
}

/// A job that applies the objects of the manifests, and then deletes unlisted objects.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ApplyManifests {
    /// The objects of all manifests, in the order of cluster.yaml.
    pub objects: Vec<ManifestObject>,
    /// The objects whose deletion the user has confirmed. No other object is deleted.
    pub delete: Vec<ObjectRef>,
    /// The time for which the job waits for an unavailable API.
    pub timeout: Duration,
}

impl Job for ApplyManifests {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<()> {
        system::audit_changes(&context.k3s);
        retry(context, self.timeout, async |client| {
            manifests::apply(client, &self.objects, &self.delete).await
        })
        .await
    }
}

/// Repeats `work` while the API is unavailable, until `timeout` or an interruption.
async fn retry<T>(
    context: &JobContext,
    timeout: Duration,
    work: impl AsyncFn(&Client) -> Result<T>,
) -> Result<T> {
    let host = context.open_host(timeout).await?;
    let client = admin_client(&context.k3s, None).await?;

    host.wait_for("manifests", "the Kubernetes API", async || {
        match host.stop.run_until_cancelled(Box::pin(work(&client))).await {
            Some(Err(error)) if error.is(ErrorReason::ApiUnavailable) => {
                Ok(ProbeResult::Missing(error.chain()))
            }
            Some(result) => result.map(ProbeResult::Done),
            None => Err(
                Error::failed("interrupted before the manifests were applied")
                    .hint("run the same command again to resume"),
            ),
        }
    })
    .await
}
