//! Installs and uninstalls the operator with only a kubeconfig. The workstation runs the code that
//! a server otherwise runs as a job.

use std::time::Duration;

use host::job::operator::{DisableUpdates, EnableUpdates};
use host::operator_image::operator_image;
use host::operator_install::{
    DISABLE_TIMEOUT, DisableResult, EnablePreview, EnableRequest, EnableResult, disable_updates,
    installed_build, installed_image, preview_updates,
};
use kube::Client;
use system::{Error, EventReporter, Machine, Result, Waiter};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use updates_installer::image::ImageReference;

use super::enable::warnings;
use crate::console::Console;

const PREVIEW_TIMEOUT: Duration = Duration::from_secs(60);

/// Access to the Kubernetes API of a cluster whose hosts are out of reach.
pub struct ApiInstaller<'a> {
    client: Client,
    machine: Machine,
    console: &'a dyn Console,
}

impl<'a> ApiInstaller<'a> {
    pub fn new(client: Client, machine: &Machine, console: &'a dyn Console, dry_run: bool) -> Self {
        let machine = if dry_run {
            machine.for_dry_run()
        } else {
            machine.clone()
        };
        Self {
            client,
            machine,
            console,
        }
    }

    /// Returns the changes that a dry run has skipped.
    pub fn planned(&self) -> Vec<String> {
        self.machine.dry_run.skipped()
    }

    /// Returns true if the operator may run `released` although the user has named no image.
    ///
    /// # Errors
    /// Fails if the API is unreachable.
    pub async fn may_use_release(&self, released: &ImageReference) -> Result<bool> {
        let installed = installed_image(&self.client)
            .await
            .map_err(|e| k3s::api_failure("cannot read the operator's image", &e))?;
        Ok(keeps_registry(installed.as_deref(), released))
    }

    /// Predicts the changes of [`Self::enable`], and shows the warnings.
    ///
    /// # Errors
    /// Fails if the API is unreachable, or if the request needs an image that the hosts may lack.
    pub async fn prepare(&self, request: &EnableRequest) -> Result<EnablePreview> {
        let installed = self.read_build().await?;
        if request.needs_imported_image() {
            let own = operator_image(&self.machine)?;
            if installed.as_deref() != Some(own.reference().version()) {
                return Err(Error::invalid(
                    "cannot import the operator's image on the hosts through a kubeconfig",
                )
                .hint(format!(
                    "pass `--image IMAGE` with an image in a registry, or pass `--server HOST` or \
                     `-f FILE` to import the image over SSH. If every host already has the image, \
                     pass `--image {}`",
                    own.reference()
                )));
            }
        }

        // The console's token would handle SIGINT, which must still cancel the prompt that follows.
        let waiter = self.waiter(
            EventReporter::default(),
            CancellationToken::new(),
            PREVIEW_TIMEOUT,
        );
        let preview = Box::pin(preview_updates(self.client.clone(), &waiter, request)).await?;
        for warning in warnings(request, &preview) {
            self.console.warn(&warning);
        }
        Ok(preview)
    }

    /// Installs the operator. See [`EnableUpdates::install`].
    pub async fn enable(
        &self,
        job: &EnableUpdates,
        reporter: EventReporter,
    ) -> Result<EnableResult> {
        let waiter = self.waiter(reporter, self.console.stop_token()?, job.timeout);
        Box::pin(job.install(self.client.clone(), None, &waiter)).await
    }

    /// Uninstalls the operator. See [`disable_updates`].
    pub async fn disable(
        &self,
        job: &DisableUpdates,
        reporter: EventReporter,
    ) -> Result<DisableResult> {
        if self.read_build().await?.is_some() {
            self.console.warn(
                "a host gets its own automatic updates back only if its update \
                 agent is running, so all nodes must be Ready",
            );
        }

        let mut waiter = self.waiter(reporter, self.console.stop_token()?, DISABLE_TIMEOUT);
        Box::pin(disable_updates(
            self.client.clone(),
            None,
            &mut waiter,
            job.manifest.as_deref(),
            job.now,
        ))
        .await
    }

    /// Unlike later requests, this request is not retried, so that a wrong kubeconfig fails at once.
    async fn read_build(&self) -> Result<Option<String>> {
        installed_build(&self.client)
            .await
            .map_err(|e| k3s::api_failure("cannot read the operator's version", &e))
    }

    fn waiter(
        &self,
        reporter: EventReporter,
        stop: CancellationToken,
        timeout: Duration,
    ) -> Waiter {
        Waiter {
            machine: self.machine.clone(),
            reporter,
            stop,
            deadline: Instant::now() + timeout,
        }
    }
}

/// Returns false if `released` would replace an imported image or an image from a mirror. The nodes
/// of such a cluster may be unable to reach the registry of the release.
fn keeps_registry(installed: Option<&str>, released: &ImageReference) -> bool {
    installed.is_none_or(|image| {
        image
            .parse::<ImageReference>()
            .is_ok_and(|image| image.has_repository_of(released))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_image_replaces_only_an_image_of_its_repository() {
        let released = "example.com/operator:v0.2.0".parse().unwrap();
        for (installed, expected) in [
            (None, true),
            (Some("example.com/operator:v0.2.0"), true),
            (Some("example.com/operator:v0.1.0"), true),
            (Some("example.com/operator:v0.1.0@sha256:00ff"), false),
            (Some("mirror.example.com/operator:v0.2.0"), false),
            (Some("smartup.local/operator:0.2.0-1a2b3c4d5e6f"), false),
        ] {
            let result = keeps_registry(installed, &released);
            assert_eq!(result, expected, "{installed:?}");
        }
    }
}
