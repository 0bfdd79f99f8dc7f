//! Jobs that install and uninstall the operator.

use std::time::Duration;

use async_trait::async_trait;
use config::{ContainerRuntime, NodeName};
use k3s::K3sHost;
use kubernetes::MemberState;
use serde::{Deserialize, Serialize};
use system::version::Build;
use system::{Context as _, Error, Result, RunMode, StepPlan, StepRun};
use updates_agent::auto_updates::{describe_takeover, held_services, release_services};
use updates_agent::describe_node;
use updates_api::api::HostRules;
use updates_installer::image::operator_image;
use updates_installer::life_cycle::{
    self, DISABLE_TIMEOUT, DisableResult, DisableUpdates, EnablePreview, EnableRequest,
    EnableResult, EnableUpdates, InstalledOperator, Server,
};
use updates_installer::takeovers::Takeover;

use super::{Job, JobContext};
use crate::distribution::{control_plane_client, is_other_distribution, node_name};
use crate::lock::lock_host;
use crate::membership::Membership;
use crate::operator_image::{IMPORT_TIMEOUT, ImageStep, ImageStore, ImageStoreStep, check_build};

/// A job that installs the operator's container image on the host. The job returns true if the
/// image was missing. The job refuses if the binary is dynamically linked, or if another smartup
/// run is in progress on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InstallImage {
    /// The container runtime that receives the operator's image. `None` selects the runtime of the
    /// host's setup, or of the kubelet on another distribution, or otherwise the containerd of k3s.
    pub runtime: Option<ContainerRuntime>,
    /// The build ID of the smartup binary that sends the job.
    pub build: String,
}

impl InstallImage {
    /// Creates a job that installs the operator's image, with the build ID of this binary.
    pub fn new(runtime: Option<ContainerRuntime>) -> Self {
        Self {
            runtime,
            build: Build::own().id.to_owned(),
        }
    }
}

impl Job for InstallImage {
    type Output = bool;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        check_build(&self.build)?;

        let host = context.open_host(IMPORT_TIMEOUT).await?;
        let _lock = lock_host(&host, false)?;

        let runtime = self
            .runtime
            .or(Membership::load(&context.k3s)?.and_then(|m| m.settings.runtime));
        let image = operator_image(&host)?;
        let mut plan = StepPlan::default();
        if runtime.is_none()
            && let Some(store) = ImageStore::find(&context.k3s).await?
        {
            plan.push(ImageStoreStep { store, image });
        } else {
            plan.push(ImageStep {
                k3s: context.k3s.clone(),
                image,
                runtime: runtime.unwrap_or_default(),
            });
        }
        let mut run = StepRun::new(&host, RunMode::Apply, plan.0.len());
        run.run_part(&plan).await?;

        Ok(run.summary().changed > 0 && !host.dry_run.skips("install the operator image"))
    }
}

/// This host, as the server that installs or uninstalls the operator.
struct ThisServer<'a> {
    k3s: &'a K3sHost,
    name: Result<NodeName>,
}

impl<'a> ThisServer<'a> {
    async fn of(k3s: &'a K3sHost) -> Self {
        let name = node_name(k3s).await;
        Self { k3s, name }
    }
}

#[async_trait(?Send)]
impl Server for ThisServer<'_> {
    fn node_name(&self) -> Result<NodeName> {
        self.name.clone()
    }

    async fn etcd_members(&self) -> Result<Vec<MemberState>> {
        let k3s = self.k3s;
        // A cluster that smartup did not create may use another datastore than embedded etcd.
        if k3s.fs.exists(k3s::paths::etcd(k3s))? && !k3s.uses_sqlite()? {
            k3s::etcd_members(k3s).await
        } else {
            Ok(Vec::new())
        }
    }
}

impl Job for EnableUpdates {
    type Output = EnableResult;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(self.timeout).await?;
        let client = control_plane_client(&context.k3s).await?;
        let server = ThisServer::of(&context.k3s).await;
        Box::pin(self.install(client, Some(&server), &host.waiter())).await
    }
}

/// A job that reports the changes that an installation of the operator with [`EnableUpdates`] would
/// make.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PreviewUpdates(pub EnableRequest);

impl Job for PreviewUpdates {
    type Output = EnablePreview;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        const PREVIEW_TIMEOUT: Duration = Duration::from_secs(60);
        let host = context.open_host(PREVIEW_TIMEOUT).await?;
        let client = control_plane_client(&context.k3s).await?;
        life_cycle::preview_updates(client, &host.waiter(), &self.0).await
    }
}

/// A job that runs on a server and returns the build of the operator, in the form that
/// [`Build::parse`] accepts. The job returns `None` if smartup's operator is not installed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetOperatorBuild;

impl Job for GetOperatorBuild {
    type Output = Option<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let client = control_plane_client(&context.k3s).await?;
        InstalledOperator::read(&client)
            .await
            .map(|operator| operator.build)
            .context("cannot read the operator's version")
    }
}

/// A job that describes the automatic updater that the operator would replace on the host. The job
/// returns `None` if no updater is enabled, or if the operator has already replaced the updater.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PreviewTakeover {
    /// The field `host` of the `UpdateManager` spec.
    pub host: HostRules,
    /// The field `pilotNodes` of the `UpdateManager` spec.
    pub pilot_nodes: Vec<String>,
}

impl Job for PreviewTakeover {
    type Output = Option<Takeover>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        if !self.pilot_nodes.is_empty()
            && !self
                .pilot_nodes
                .contains(&node_name(&context.k3s).await?.to_string())
        {
            return Ok(None);
        }
        if !held_services(&context.k3s)?.is_empty() {
            return Ok(None);
        }
        if is_other_distribution(&context.k3s)
            && let Some(fact) = Box::pin(describe_node(&context.k3s)).await.missing_fact
        {
            return Ok(Some(Takeover::LacksFact(fact)));
        }
        let Ok(manager) = updates_packages::detect(&context.k3s) else {
            return Ok(None);
        };
        let updater = describe_takeover(&context.k3s, &*manager, &self.host).await;
        Ok(updater.map(Takeover::Replaces))
    }
}

impl Job for DisableUpdates {
    type Output = DisableResult;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let mut host = context.open_host(DISABLE_TIMEOUT).await?.waiter();
        let client = control_plane_client(&context.k3s).await?;
        let server = ThisServer::of(&context.k3s).await;
        life_cycle::disable_updates(
            client,
            Some(&server),
            &mut host,
            self.manifest.as_deref(),
            self.now,
        )
        .await
    }
}

/// A job that restores the automatic updates of the host's operating system, in case the update
/// agent did not. The job needs root privileges, and returns a description of each change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReleaseHost;

impl Job for ReleaseHost {
    type Output = Vec<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(DISABLE_TIMEOUT).await?;
        if !host.facts.root {
            return Err(Error::failed("smartup must run as root").hint("run the command with sudo"));
        }

        updates_agent::remove_recovery_files(&host)?;
        let released = release_services(&host).await?;
        if let Some(kept) = updates_boot::restore(&host).await? {
            host.reporter.warn(kept, None);
        }

        Ok(released
            .iter()
            .map(|service| format!("override that disabled {service}"))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn a_host_refuses_the_image_of_another_build() {
        let mut job = InstallImage::new(None);
        check_build(&job.build).unwrap();
        job.build = "0123456789ab".into();
        let error = check_build(&job.build).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }
}
