//! Installs and uninstalls the operator with only a kubeconfig. The workstation runs the code that
//! a server otherwise runs as a job.

use std::time::Duration;

use kube::Client;
use kubernetes::NodeInfo;
use system::version::Build;
use system::{BasicConsole, Error, EventReporter, Machine, Result, Waiter};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::image::{ImageReference, operator_image};
use crate::life_cycle::{
    DISABLE_TIMEOUT, DisableResult, DisableUpdates, EnablePreview, EnableRequest, EnableResult,
    EnableUpdates, InstalledOperator, disable_updates, preview_updates,
};
use crate::outcome::{require_released, warnings};
use crate::supported::require_controller_node;

const PREVIEW_TIMEOUT: Duration = Duration::from_secs(60);

/// Access to the Kubernetes API of a cluster whose hosts are out of reach.
pub struct ApiInstaller<'a> {
    client: Client,
    machine: Machine,
    console: &'a dyn BasicConsole,
}

impl<'a> ApiInstaller<'a> {
    pub fn new(
        client: Client,
        machine: &Machine,
        console: &'a dyn BasicConsole,
        dry_run: bool,
    ) -> Self {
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

    /// Predicts the changes of [`Self::enable`], and shows the warnings. Adds an image to `request`
    /// as [`prefer_registry`] does.
    ///
    /// # Errors
    /// Fails if the API is unreachable, or if the request needs an image that the hosts may lack.
    pub async fn prepare(
        &self,
        request: &mut EnableRequest,
        released: Option<&str>,
    ) -> Result<EnablePreview> {
        let installed = read_operator(&self.client).await?;
        prefer_registry(request, &installed, released, self.console)?;

        if request.needs_imported_image() {
            let own = operator_image(&self.machine)?;
            if installed.build.as_deref() != Some(own.reference().version()) {
                let current = installed
                    .image
                    .map(|image| format!(", which would replace {image},"));
                let nodes = kubernetes::list_nodes(&self.client).await?;
                require_controller_node(&nodes)?;
                return Err(Error::invalid(format!(
                    "cannot import the operator's image{} on the hosts through a kubeconfig",
                    current.unwrap_or_default()
                ))
                .hint(import_hint(&nodes, own.reference())));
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
        read_operator(&self.client).await?;

        let mut waiter = self.waiter(reporter, self.console.stop_token()?, DISABLE_TIMEOUT);
        Box::pin(disable_updates(
            self.client.clone(),
            None,
            &mut waiter,
            job.manifest.as_deref(),
            job.now,
        ))
        .await
        .and_then(|done| require_released(done, self.machine.dry_run.is_active()))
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

/// Returns the ways to give the nodes the image `own`.
fn import_hint(nodes: &[NodeInfo], own: &ImageReference) -> String {
    let server = nodes
        .iter()
        .find(|node| node.runs_api() && !node.address.is_empty());
    let host = server.map_or("HOST", |node| node.address.as_str());
    let config = if NodeInfo::show_other_distribution(nodes) {
        ""
    } else {
        " or `-f FILE`"
    };
    format!(
        "to import the image over SSH, pass `--server root@{host}`{config} instead of the \
         kubeconfig. Or pass `--image IMAGE` with an image of this version in a registry. If every \
         host already has the image, pass `--image {own}`"
    )
}

/// Reads the version of the installed operator.
///
/// # Errors
/// Unlike later requests, this request is not retried, so that a wrong kubeconfig fails at once.
pub async fn read_operator(client: &Client) -> Result<InstalledOperator> {
    InstalledOperator::read(client)
        .await
        .map_err(|e| kubernetes::api_failure("cannot read the operator's version", &e))
}

/// Adds an image in a registry to a `request` that names no image, if the cluster can use one.
/// `released` is the image of this release. Call this function if smartup cannot import its own image.
///
/// # Errors
/// Fails if `released` is not an image reference.
pub fn prefer_registry(
    request: &mut EnableRequest,
    installed: &InstalledOperator,
    released: Option<&str>,
    console: &dyn BasicConsole,
) -> Result<()> {
    if !request.needs_imported_image() {
        return Ok(());
    }

    let released = released.map(str::parse).transpose()?;
    if let Some(image) = choose_image(installed, released) {
        console.notice(&format!("The nodes pull the operator's image {image}."));
        request.image = Some(image.to_string());
    }
    Ok(())
}

/// Keeps an installed image of this version from a registry. Otherwise, `released` replaces only an image
/// of its own repository, because the nodes may be unable to reach the registry of the release.
fn choose_image(
    installed: &InstalledOperator,
    released: Option<ImageReference>,
) -> Option<ImageReference> {
    let Some(image) = &installed.image else {
        return released;
    };
    let image: ImageReference = image.parse().ok()?;

    let is_current = installed.build.as_deref() == Some(Build::own().version);
    released
        .filter(|released| image.has_repository_of(released))
        .or(is_current.then_some(image))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "example.com/operator:new";
    const MIRRORED: &str = "mirror.example.com/operator:new";

    fn choice(installed: Option<(&str, &str)>, released: Option<&str>) -> Option<String> {
        let operator = InstalledOperator {
            image: installed.map(|(image, _)| image.into()),
            build: installed.map(|(_, build)| build.into()),
            helm_release: None,
        };
        let released = released.map(|image| image.parse().unwrap());
        choose_image(&operator, released).map(|image| image.to_string())
    }

    #[test]
    fn the_released_image_replaces_only_an_image_of_its_repository() {
        assert_eq!(choice(None, Some(RELEASED)).as_deref(), Some(RELEASED));

        for (image, expected) in [
            ("example.com/operator:old", Some(RELEASED)),
            ("example.com/operator:old@sha256:00ff", None),
            ("mirror.example.com/operator:old", None),
            ("smartup.local/operator:0.0.1-1a2b3c4d5e6f", None),
        ] {
            let chosen = choice(Some((image, "0.0.1")), Some(RELEASED));
            assert_eq!(chosen.as_deref(), expected, "{image}");
        }
    }

    #[test]
    fn an_image_of_this_version_in_a_registry_is_kept() {
        let version = Build::own().version;
        let build = format!("{version}-1a2b3c4d5e6f");
        let imported = format!("smartup.local/operator:{build}");

        for released in [Some(RELEASED), None] {
            let chosen = choice(Some((MIRRORED, version)), released);
            assert_eq!(chosen.as_deref(), Some(MIRRORED));
            assert_eq!(choice(Some((&imported, &build)), released), None);
        }
    }

    #[test]
    fn the_hint_names_a_control_plane_node() {
        let node = serde_json::json!({
            "metadata": { "labels": { "node-role.kubernetes.io/control-plane": "" } },
            "status": { "addresses": [{ "type": "InternalIP", "address": "10.0.0.11" }] },
        });
        let node = NodeInfo {
            version: "v1.34.3".into(),
            ..NodeInfo::from_node(&serde_json::from_value(node).unwrap())
        };

        let hint = import_hint(&[node], &RELEASED.parse().unwrap());
        assert!(hint.contains("`--server root@10.0.0.11` instead"), "{hint}");
    }
}
