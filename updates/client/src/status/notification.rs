//! Tests the notification webhook from the controller, which sends the real notifications.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::json;
use system::{Error, Result};
use updates_api::names::{INSTANCE, NAMESPACE, TEST_NOTIFICATION_ANNOTATION};

use crate::objects::{UpdateObjects, missing_manager};

/// The maximum time to wait for the result, which covers a leader election and one delivery.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Requests a test notification, and waits for the result. `report` receives the outcome.
///
/// # Errors
/// Fails if no target is set, if the delivery fails, or if the controller does not respond.
pub async fn test_notification(objects: &UpdateObjects, report: impl Fn(&str)) -> Result<()> {
    let request = Timestamp::now().to_string();
    let patch = json!({ "metadata": { "annotations": { TEST_NOTIFICATION_ANNOTATION: request } } });
    objects
        .patch(&objects.managers, INSTANCE, &patch)
        .await?
        .ok_or_else(missing_manager)?;
    if objects.dry_run {
        report(&objects.describe_change("requested a test notification"));
        return Ok(());
    }

    let started_at = Instant::now();
    while started_at.elapsed() < RESULT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let manager = objects.read_manager().await?;
        let test = manager.status()?.notification_test.as_ref();
        let Some(test) = test.filter(|test| test.request == request) else {
            continue;
        };

        if let Some(error) = &test.error {
            return Err(
                Error::failed(format!("cannot deliver the test notification: {error}"))
                    .hint("set the URL with `smartup enable-updates --notify FILE`"),
            );
        }
        report("The webhook accepted the test notification.");
        return Ok(());
    }

    Err(Error::failed(format!(
        "the controller reported no result for the test notification within {}s",
        RESULT_TIMEOUT.as_secs()
    ))
    .hint(format!(
        "run `kubectl -n {NAMESPACE} get pods` to check the controller"
    )))
}
