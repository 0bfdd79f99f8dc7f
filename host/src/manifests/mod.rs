//! Applies the objects of `manifests` in cluster.yaml through the Kubernetes API.
//!
//! No server stores a manifest. k3s applies the files in its manifests directory at every start, so
//! a server that had missed a change would revert the change and delete the newer objects.

mod applied;
mod diff;
mod inventory;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use applied::{CHECKSUM, checksum};
use config::{ManifestObject, ObjectRef};
use diff::DiffRenderer;
use inventory::Inventory;
use kube::api::DynamicObject;
use kube::{Client, ResourceExt as _};
use kubernetes::ObjectClient;
use serde::{Deserialize, Serialize};
use system::{Error, Result, StateChange};
use tokio::time::Instant;

const FIELD_MANAGER: &str = "smartup-manifests";

/// The time for which failing objects are retried after the last success. An object can depend on a
/// CRD or an admission webhook that the same run has created.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestDrift {
    /// One change for each object that is missing, or that was applied with other content.
    pub pending: Vec<StateChange>,
    /// The objects that smartup has applied, and that no manifest contains anymore.
    pub unlisted: Vec<ObjectRef>,
}

impl ManifestDrift {
    /// Returns the differences for a cluster that does not exist yet.
    ///
    /// # Errors
    /// Fails if the redaction patterns are invalid.
    pub fn of_new_cluster(objects: &[ManifestObject]) -> Result<Self> {
        let mut renderer = DiffRenderer::new()?;
        Ok(Self {
            pending: objects.iter().map(|o| renderer.creation(o)).collect(),
            unlisted: Vec::new(),
        })
    }
}

/// The state of the listed and the unlisted objects in the cluster.
struct Comparison<'a> {
    /// The objects to apply, each with its present state.
    pending: Vec<(&'a ManifestObject, Option<DynamicObject>)>,
    unlisted: Vec<(ObjectRef, DynamicObject)>,
}

async fn compare<'a>(
    api: &ObjectClient,
    objects: &'a [ManifestObject],
    inventory: &BTreeSet<ObjectRef>,
) -> Result<Comparison<'a>> {
    let mut pending = Vec::new();
    let mut listed_uids = BTreeSet::new();
    for object in objects {
        let live = applied::get(api, &object.reference).await?;
        listed_uids.extend(live.iter().filter_map(|live| live.metadata.uid.clone()));
        let applied = live.as_ref().and_then(|l| l.annotations().get(CHECKSUM));
        if applied != Some(&checksum(object)) || !inventory.contains(&object.reference) {
            pending.push((object, live));
        }
    }

    // Several references can name one object, because a cluster-scoped kind ignores the namespace.
    let mut unlisted = Vec::new();
    for reference in inventory {
        if !objects.iter().any(|o| o.reference.names_same(reference))
            && let Some(live) = applied::get(api, reference).await?
            && live.annotations().contains_key(CHECKSUM)
            && live.uid().is_some_and(|uid| !listed_uids.contains(&uid))
        {
            unlisted.push((reference.clone(), live));
        }
    }

    Ok(Comparison { pending, unlisted })
}

/// Compares `objects` with the cluster. Changes nothing.
///
/// # Errors
/// Fails if any object cannot be read. If `prune` is true, refuses if the deletion of an unlisted
/// object would also delete a listed object.
pub(crate) async fn find_drift(
    client: &Client,
    objects: &[ManifestObject],
    prune: bool,
) -> Result<ManifestDrift> {
    let api = ObjectClient::new(client.clone(), FIELD_MANAGER);
    let inventory = Inventory::read(client).await?;
    let comparison = compare(&api, objects, &inventory.objects).await?;
    if prune {
        for (reference, live) in &comparison.unlisted {
            refuse_cascade(reference, live, objects)?;
        }
    }

    let mut renderer = DiffRenderer::new()?;
    let mut pending = Vec::new();
    for (object, live) in comparison.pending {
        pending.push(match live {
            None => renderer.creation(object),
            // The dry run only provides the diff. It can fail because of another pending object.
            Some(live) => {
                renderer.update(object, &live, applied::apply(&api, object, true).await.ok())
            }
        });
    }

    let unlisted = comparison.unlisted.into_iter().map(|(r, _)| r).collect();
    Ok(ManifestDrift { pending, unlisted })
}

/// Refuses to delete the Namespace or the CRD of a listed object, or the Namespace in which a listed
/// Helm chart is installed.
fn refuse_cascade(
    unlisted: &ObjectRef,
    live: &DynamicObject,
    objects: &[ManifestObject],
) -> Result<()> {
    let spec = &live.data["spec"];
    let depends = |object: &&ManifestObject| {
        let listed = &object.reference;
        match (unlisted.group(), unlisted.kind.as_str()) {
            ("", "Namespace") => {
                listed.namespace.as_ref() == Some(&unlisted.name)
                    || (listed.kind == "HelmChart"
                        && object.content["spec"]["targetNamespace"] == unlisted.name)
            }
            ("apiextensions.k8s.io", "CustomResourceDefinition") => {
                spec["group"] == listed.group() && spec["names"]["kind"] == listed.kind
            }
            _ => false,
        }
    };

    match objects.iter().find(depends).map(|o| &o.reference) {
        None => Ok(()),
        Some(listed) => Err(Error::refused(format!(
            "cannot delete {unlisted}: {listed} is in a manifest, and would be lost"
        ))
        .hint(format!(
            "add {unlisted} to a manifest again, or remove {listed} from its manifest"
        ))),
    }
}

/// Applies `objects`. Then deletes the objects in `confirmed` that are still unlisted.
///
/// # Errors
/// Fails if a request fails. Nothing is deleted unless all objects were applied.
pub(crate) async fn apply(
    client: &Client,
    objects: &[ManifestObject],
    confirmed: &[ObjectRef],
) -> Result<()> {
    let api = ObjectClient::new(client.clone(), FIELD_MANAGER);
    let mut inventory = Inventory::read(client).await?;
    let listed = || objects.iter().map(|object| object.reference.clone());

    // An object is recorded first, so that it can be pruned after an interrupted run.
    inventory.objects.extend(listed());
    inventory.write(client).await?;
    let before = compare(&api, objects, &inventory.objects).await?;
    apply_pending(&api, before.pending.iter().map(|(o, _)| *o).collect()).await?;

    let after = compare(&api, objects, &inventory.objects).await?;
    inventory.objects = listed().collect();
    for (reference, live) in after.unlisted {
        if confirmed.contains(&reference) {
            applied::delete(&api, &reference, &live).await?;
        } else {
            inventory.objects.insert(reference);
        }
    }

    inventory.write(client).await
}

/// Applies the objects in order, and retries the failed objects for [`FAILURE_TIMEOUT`].
async fn apply_pending(api: &ObjectClient, mut pending: Vec<&ManifestObject>) -> Result<()> {
    let mut last_success = Instant::now();
    loop {
        let mut failures = Vec::new();
        for object in std::mem::take(&mut pending) {
            match applied::apply(api, object, false).await {
                Ok(_) => last_success = Instant::now(),
                Err(error) => {
                    failures.push(error.chain());
                    pending.push(object);
                }
            }
        }

        if failures.is_empty() {
            return Ok(());
        }
        if last_success.elapsed() >= FAILURE_TIMEOUT {
            return Err(Error::failed(config::shorten_list(&failures, 5, "; ")).hint(
                "fix the manifest, then run the command again. If the manifest depends on a Helm \
                 chart, run the command again after the chart is installed",
            ));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
