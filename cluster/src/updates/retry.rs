//! Releases the versions that a failed update has stopped.

use serde_json::json;
use system::Result;
use updates_api::names::{INSTANCE, RETRY_ANNOTATION};

use super::client::{UpdateObjects, missing_manager};

/// Releases all stopped versions to a new canary. `report` receives a line for each failed update.
///
/// # Errors
/// Fails if the `UpdateManager` does not exist, or if an API request fails.
pub async fn retry_stopped(objects: &UpdateObjects, report: impl Fn(&str)) -> Result<()> {
    let manager = objects.read_manager().await?;
    let canary = &manager.status()?.standings.canary;
    if canary.active_stops().next().is_none() {
        report("No versions are stopped.");
        return Ok(());
    }

    // The annotation names the failures that were read, so the patch needs no `resourceVersion`.
    let annotations = json!({ RETRY_ANNOTATION: canary.retry_annotation() });
    let patch = json!({ "metadata": { "annotations": annotations } });
    objects
        .patch(&objects.managers, INSTANCE, &patch)
        .await?
        .ok_or_else(missing_manager)?;

    for stop in canary.active_stops() {
        report(&objects.describe_change(&format!(
            "released {}, which failed on node {}",
            stop.describe_versions(),
            stop.node
        )));
    }
    Ok(())
}
