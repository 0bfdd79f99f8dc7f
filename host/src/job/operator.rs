//! Jobs that install and uninstall the operator.

use std::time::Duration;

use config::ContainerRuntime;
use k3s::K3sHost;
use kube::Client;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Result, RunMode, StepPlan, StepRun, Waiter};
use updates_agent::auto_updates::{describe_takeover, held_services, release_services};
use updates_api::api::HostRules;
use updates_installer::image::ImageStep;

use super::{Job, JobContext};
use crate::disruption::admin_client;
use crate::lock::lock_host;
use crate::membership::Membership;
use crate::operator_image::{IMPORT_TIMEOUT, check_build, operator_image};
use crate::operator_install::{
    self, DISABLE_TIMEOUT, DisableResult, EnablePreview, EnableRequest, EnableResult,
    InstalledOperator,
};
use crate::version::Build;

/// A job that installs the operator's container image on the host. The job returns true if the
/// image was missing. The job refuses if the binary is dynamically linked, or if another smartup
/// run is in progress on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InstallImage {
    /// The container runtime that receives the operator's image. `None` selects the runtime of the
    /// host's setup, or otherwise containerd.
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
            .or(Membership::load(&context.k3s)?.and_then(|m| m.settings.runtime))
            .unwrap_or_default();
        let mut plan = StepPlan::default();
        plan.push(ImageStep {
            k3s: context.k3s.clone(),
            image: operator_image(&host)?,
            runtime,
        });
        let mut run = StepRun::new(&host, RunMode::Apply, plan.0.len());
        run.run_part(&plan).await?;

        Ok(run.summary().changed > 0 && !host.dry_run.skips("install the operator image"))
    }
}

/// A job that runs on a server and installs the operator in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EnableUpdates {
    /// The desired configuration of the operator installation.
    pub request: EnableRequest,
    /// The time limit for installing the operator.
    pub timeout: Duration,
    /// True if another server started the job and was lost. The cluster then gets time to recover.
    pub resumed: bool,
    /// True if nodes still wait for a CNI plugin. The job then applies the objects, but does not
    /// wait for the operator's pods.
    pub awaits_cni: bool,
    /// True if the job also waits a limited time for the operator's verdict.
    pub awaits_verdict: bool,
}

impl EnableUpdates {
    /// Installs the operator through `client`. `server` is `None` on a workstation. See
    /// [`operator_install::enable_updates`].
    pub async fn install(
        &self,
        client: Client,
        server: Option<&K3sHost>,
        waiter: &Waiter,
    ) -> Result<EnableResult> {
        let mut enabled = Box::pin(operator_install::enable_updates(
            client.clone(),
            server,
            waiter,
            &self.request,
            self.resumed,
            self.awaits_cni,
        ))
        .await?;

        if self.awaits_verdict && !waiter.dry_run.is_active() {
            enabled.verdict = Box::pin(operator_install::await_verdict(&client, waiter)).await;
        }
        Ok(enabled)
    }
}

impl Job for EnableUpdates {
    type Output = EnableResult;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(self.timeout).await?;
        let client = admin_client(&context.k3s, None).await?;
        Box::pin(self.install(client, Some(&context.k3s), &host.waiter())).await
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
        let client = admin_client(&context.k3s, None).await?;
        operator_install::preview_updates(client, &host.waiter(), &self.0).await
    }
}

/// A job that runs on a server and returns the build of the operator, in the form that
/// [`Build::parse`] accepts. The job returns `None` if smartup's operator is not installed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetOperatorBuild;

impl Job for GetOperatorBuild {
    type Output = Option<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let client = admin_client(&context.k3s, None).await?;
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
    type Output = Option<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        if !self.pilot_nodes.is_empty()
            && !self
                .pilot_nodes
                .contains(&context.k3s.node_name()?.to_string())
        {
            return Ok(None);
        }
        if !held_services(&context.k3s)?.is_empty() {
            return Ok(None);
        }
        let Ok(manager) = updates_packages::detect(&context.k3s) else {
            return Ok(None);
        };
        Ok(describe_takeover(&context.k3s, &*manager, &self.host).await)
    }
}

/// A job that runs on a server and uninstalls the operator from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DisableUpdates {
    /// The manifest with which the operator was installed. `None` selects the manifest on the
    /// server, or otherwise the built-in manifest.
    pub manifest: Option<String>,
    /// If true, the operator is uninstalled without waiting for the node updates that are in
    /// progress.
    pub now: bool,
}

impl Job for DisableUpdates {
    type Output = DisableResult;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let mut host = context.open_host(DISABLE_TIMEOUT).await?.waiter();
        let client = admin_client(&context.k3s, None).await?;
        operator_install::disable_updates(
            client,
            Some(&context.k3s),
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
