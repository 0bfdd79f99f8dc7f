//! Stores the requests of this command next to those of other commands.

use std::time::{Duration, Instant};

use serde_json::json;
use system::{BasicConsole, Error, Result};
use updates_api::api::{FixRollout, FixRollouts};
use updates_api::names::{INSTANCE, NAMESPACE};

use crate::objects::UpdateObjects;

/// The time within which the controller passes a request to the first node. The time covers a change of
/// the controller's leader.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies `change` to the valid requests in the annotation `key`, and returns the last result of `change`.
pub(super) async fn edit<T>(
    objects: &UpdateObjects,
    key: &str,
    change: impl Fn(&mut FixRollouts) -> T,
) -> Result<T> {
    let now = objects.api_time().await?;
    loop {
        let metadata = objects.read_manager().await?.metadata;
        let mut rollouts = FixRollouts::read(&metadata.annotations.unwrap_or_default(), key);
        rollouts.remove_expired(now);
        let result = change(&mut rollouts);

        let annotations = json!({ key: rollouts.to_annotation() });
        let version = metadata.resource_version;
        let patch =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        let patched = objects.patch(&objects.managers, INSTANCE, &patch).await?;
        if patched.is_some() {
            return Ok(result);
        }
    }
}

/// Removes `own` from the annotation `key`. A failure is only shown, so that the caller can still return
/// its result.
pub(super) async fn withdraw(
    objects: &UpdateObjects,
    key: &str,
    own: &FixRollout,
    console: &dyn BasicConsole,
) {
    let removal = edit(objects, key, |rollouts| {
        if let Some(index) = rollouts.0.iter().position(|other| other.is_same(own)) {
            rollouts.0.remove(index);
        }
    });

    if let Err(e) = removal.await {
        let message = "cannot withdraw the request, which stays valid for up to 24h";
        let hint = format!(
            "to withdraw this request and all that have joined it, run \
             `kubectl -n {NAMESPACE} annotate updatemanager {INSTANCE} {key}-`"
        );
        console.error(&Error::failed(message).because(e).hint(hint));
    }
}

/// Detects an operator that ignores a request, for example because an earlier release does not know it.
pub(super) struct Delivery {
    /// `None` after a node has received the request.
    awaited_since: Option<Instant>,
}

impl Delivery {
    pub(super) fn start() -> Self {
        Self {
            awaited_since: Some(Instant::now()),
        }
    }

    /// Records a poll. Fails if no node has received the request in time.
    pub(super) fn check(&mut self, has_arrived: bool) -> Result<()> {
        if has_arrived {
            self.awaited_since = None;
        }
        match self.awaited_since {
            Some(since) if since.elapsed() > DELIVERY_TIMEOUT => Err(Error::failed(
                "the operator has passed the request to no node",
            )
            .hint(
                "run `smartup updates status`; if the operator is older than this binary, \
                     upgrade the operator",
            )),
            _ => Ok(()),
        }
    }
}
