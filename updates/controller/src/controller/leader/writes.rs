//! Writes the results of a reconcile pass to the Kubernetes API.

use futures::{StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::Resource as _;
use kube::api::{Api, Patch, PatchParams, PostParams, Request};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;
use updates_api::api::{NodeUpdate, UpdateManager, UpdateManagerStatus};
use updates_api::names;
use updates_api::upgrade_plan::UpgradePlan;
use updates_planner::spec_patch;
use updates_runtime::PodContext;

use super::LeadingController;
use crate::controller::executor::{ExecutionResult, UpdateEvent};
use crate::controller::observed::ObservedCluster;
use crate::controller::reconcile::{
    EventRecord, PendingWrites, PlanStatusWrite, SpecChange, StatusWrite,
};
use crate::controller::status_patch::StatusPatch;
use crate::controller::status_throttle::{StatusThrottle, json_size};

/// The maximum number of concurrent writes to the Kubernetes API.
const MAX_CONCURRENT_WRITES: usize = 16;

/// A pending creation or spec change of a node's `NodeUpdate`.
enum PendingWrite<'a> {
    Create(&'a NodeUpdate),
    Change(&'a SpecChange),
}

impl LeadingController {
    /// Reports the events of node updates as Kubernetes Events and Prometheus metrics.
    pub(super) async fn announce_events(
        &self,
        cluster: &ObservedCluster,
        executed: &ExecutionResult,
    ) {
        for event in &executed.update_events {
            self.heartbeat.beat();
            self.metrics.count_event(event.reason);

            let UpdateEvent {
                node, reason, note, ..
            } = event;
            self.write_event(
                cluster,
                &EventRecord {
                    node: Some(node.clone()),
                    reason: (*reason).to_owned(),
                    is_warning: event.is_warning,
                    note: note.clone(),
                },
            )
            .await;
        }
    }

    /// Writes the pending changes of a reconcile pass to the Kubernetes API, and returns the first
    /// error. Stops writing `NodeUpdate` objects after a transient API error.
    pub(super) async fn write_changes(
        &self,
        cluster: &ObservedCluster,
        plan: &PendingWrites,
        throttle: &mut StatusThrottle,
        executed: &mut ExecutionResult,
    ) -> kube::Result<()> {
        let mut status_result = match &plan.status_write {
            Some(write) => self.write_status(cluster, write, throttle).await.map(|()| {
                executed
                    .update_events
                    .extend_from_slice(&write.new_suspects);
            }),
            None => Ok(()),
        };
        for plan in &plan.plans {
            status_result = status_result.and(self.write_plan_status(plan).await);
        }

        let writes = plan
            .create
            .iter()
            .map(PendingWrite::Create)
            .chain(plan.change.iter().map(PendingWrite::Change));
        let results = futures::stream::iter(writes.map(|write| self.write_one(cluster, write)))
            .buffer_unordered(MAX_CONCURRENT_WRITES);
        let others = results.map(|result| match result {
            Err(e) if kubernetes::is_transient(&e) => Err(e),
            result => Ok(result),
        });
        let others = others
            .try_fold(Ok(()), |first, result| {
                std::future::ready(Ok(first.and(result)))
            })
            .await;

        status_result.and(others.and_then(|result| result))
    }

    pub(super) async fn write_status(
        &self,
        cluster: &ObservedCluster,
        write: &StatusWrite,
        throttle: &mut StatusThrottle,
    ) -> kube::Result<()> {
        let api = Request::new(UpdateManager::url_path(&(), Some(names::NAMESPACE)));
        let manager = cluster.manager.as_ref();
        let unknown = UpdateManagerStatus::default();
        let before = manager.map_or(&unknown, |m| &m.status);

        let params = PatchParams::apply(names::CONTROLLER_MANAGER);
        let patch = StatusPatch::new(before, &write.status).map_err(kube::Error::SerdeError)?;
        let request = api
            .patch_subresource("status", names::INSTANCE, &params, &Patch::Merge(patch))
            .map_err(kube::Error::BuildRequest)?;

        // Ignore the response, which is as large as the status. The watch delivers the same object.
        self.count_write(self.client.request::<IgnoredAny>(request).await.map(drop))?;
        throttle.record_write(json_size(&write.status), Instant::now());

        futures::stream::iter(&write.events)
            .for_each_concurrent(MAX_CONCURRENT_WRITES, |record| {
                self.write_event(cluster, record)
            })
            .await;
        Ok(())
    }

    async fn write_plan_status(&self, write: &PlanStatusWrite) -> kube::Result<()> {
        let PlanStatusWrite { plan, status } = write;
        let api = Api::<UpgradePlan>::namespaced(self.client.clone(), &plan.namespace);
        let params = PatchParams::apply(names::CONTROLLER_MANAGER);
        let patch = Patch::Merge(json!({ "status": status }));
        self.count_write(
            api.patch_status(&plan.name, &params, &patch)
                .await
                .map(drop),
        )
    }

    async fn write_one(
        &self,
        cluster: &ObservedCluster,
        write: PendingWrite<'_>,
    ) -> kube::Result<()> {
        let result = match write {
            PendingWrite::Create(update) => {
                let params = PostParams {
                    field_manager: Some(names::CONTROLLER_MANAGER.into()),
                    ..PostParams::default()
                };
                self.node_updates.create(&params, update).await.map(drop)
            }
            PendingWrite::Change(SpecChange { node, spec, .. }) => {
                // The transaction is equal in both specs, so the patch does not include the
                // transaction.
                let Some(patch) = cluster
                    .updates
                    .get(node)
                    .and_then(|before| spec_patch(&before.spec, spec))
                else {
                    return Ok(());
                };
                let params = PatchParams::apply(names::CONTROLLER_MANAGER);
                self.node_updates
                    .patch_metadata(node, &params, &Patch::Merge(&patch))
                    .await
                    .map(drop)
            }
        };

        self.heartbeat.beat();
        self.count_write(result)?;

        if let PendingWrite::Change(SpecChange {
            event: Some(record),
            ..
        }) = write
        {
            self.write_event(cluster, record).await;
        }
        Ok(())
    }

    /// Counts a successful or failed API write in the metrics, and returns the result. HTTP 404 and
    /// 409 are not counted and become `Ok`, because the watch will report the deleted or existing
    /// object.
    fn count_write(&self, result: kube::Result<()>) -> kube::Result<()> {
        match result {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            Ok(()) => {
                self.metrics.writes.inc();
                Ok(())
            }
            Err(e) => {
                self.metrics.failures.inc();
                Err(e)
            }
        }
    }

    /// Creates an Event for a node or for the `UpdateManager`. Failures are only logged.
    async fn write_event(&self, cluster: &ObservedCluster, record: &EventRecord) {
        tracing::info!(
            node = record.node,
            reason = record.reason,
            "{}",
            record.note
        );
        let event = build_event(record, cluster, &self.pod, self.clock.now());
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let api = Api::namespaced(self.client.clone(), &namespace);
        if let Err(e) = api.create(&PostParams::default(), &event).await {
            tracing::warn!(
                "cannot create an Event: {}",
                kubernetes::describe_api_error(&e)
            );
        }
    }
}

/// Builds the Kubernetes Event for a record. Uses the core API, like the kubelet.
fn build_event(
    record: &EventRecord,
    cluster: &ObservedCluster,
    pod: &PodContext,
    now: Timestamp,
) -> Event {
    let involved_object = match &record.node {
        // `kubectl describe` finds the Events of a node by using the node name as the UID.
        Some(node) => ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Node".into()),
            name: Some(node.clone()),
            uid: Some(node.clone()),
            ..ObjectReference::default()
        },
        None => ObjectReference {
            api_version: Some(format!("{}/{}", names::GROUP, names::VERSION)),
            kind: Some("UpdateManager".into()),
            name: Some(names::INSTANCE.into()),
            namespace: Some(names::NAMESPACE.into()),
            uid: cluster.manager.as_ref().and_then(|m| m.uid.clone()),
            ..ObjectReference::default()
        },
    };
    let name = involved_object.name.as_deref().unwrap_or_default();
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{name}.{:x}", now.as_nanosecond())),
            // Events for nodes are stored in the namespace `default`.
            namespace: Some(
                involved_object
                    .namespace
                    .clone()
                    .unwrap_or_else(|| "default".into()),
            ),
            ..ObjectMeta::default()
        },
        involved_object,
        type_: Some(
            if record.is_warning {
                "Warning"
            } else {
                "Normal"
            }
            .into(),
        ),
        reason: Some(record.reason.clone()),
        message: Some(record.note.chars().take(1000).collect()),
        count: Some(1),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        source: Some(EventSource {
            component: Some("smartup-controller".into()),
            host: Some(pod.node.clone()),
        }),
        ..Event::default()
    }
}
